//! Evicts silent mounts while this node leads. It also asks the holders of write leases to return idle ones,
//! and removes returned leases from the log's record.
//!
//! Invariants:
//! - A holder's silence is timed only while this node is running and leads a quorum. A new leader counts from
//!   zero.
//! - An eviction takes effect only after the log has it, so that `apply` knows which changes are late.
//!
//! Idle leases are recalled about twice a second, and a recall of write leases that has been open for 2 s is
//! repeated. A successful put or command, and a response to such a recall, count as progress; a keep-alive
//! does not. Silence does not count while the leader is processing a request of the holder. For a mount
//! without write leases, every call counts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use quorumfs_metadata::{Failure, LeaseRecordChange, LogBody, View};
use quorumfs_proto::SessionId;
use quorumfs_proto::limits::LEASE_MS;
use quorumfs_runtime::{Step, StepResult};
use tracing::{info, warn};

use super::calls::LeaderCalls;
use crate::sessions::is_mount;

/// The interval between two checks while there are write leases. A check that comes later counts for no more
/// than two intervals, because this process may have been stopped while the holders were not.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The interval without write leases, when a check only repeats open recalls.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Returned leases are removed from the log's record once in this many checks.
const CHECKS_PER_TRIM: u64 = 2;
/// Eviction timeout for a holder whose host has closed the connection. A running mount never closes its
/// active connection, so either the process has exited, or something else reset the connection and the mount
/// will reconnect.
const CLOSED_TIME_MAX: Duration = Duration::from_millis(LEASE_MS as u64);

/// Starts to check the holders while this node leads.
pub fn start(leader: &Arc<LeaderCalls>) {
    leader
        .context
        .tasks
        .worker("write-leases", leader)
        .now_and_every(IDLE_INTERVAL)
        .on(|own| own.context.consensus.next_applied())
        .gathering(CHECK_INTERVAL)
        .while_leading(&leader.context.consensus)
        .start_with_state(step);
}

#[derive(Default)]
struct Progress {
    checks: u64,
    checked_at: Option<Instant>,
}

async fn step(leader: Arc<LeaderCalls>, progress: &mut Progress) -> StepResult {
    let Progress { checks, checked_at } = progress;
    let passed = checked_at
        .take()
        .map_or(Duration::ZERO, |at| at.elapsed().min(2 * CHECK_INTERVAL));
    *checks += 1;
    if leader.leases.has_entered(leader.context.consensus.term()) {
        check(&leader, passed, checks.is_multiple_of(CHECKS_PER_TRIM))
            .await
            .context("cannot check the write leases")?;
    }
    // A lease is recorded before it is granted, so an applied entry announces the next one.
    if leader.leases.writers().is_empty() && leader.context.view().write_leases()?.is_empty() {
        return Ok(Step::Idle);
    }
    *checked_at = Some(Instant::now());
    Ok(Step::Rest(CHECK_INTERVAL))
}

async fn check(leader: &LeaderCalls, step: Duration, trims: bool) -> Result<(), Failure> {
    let view = leader.context.view();
    // A session that is missing from the view does not count as ended, because it may have been opened since.
    let has_ended = |session| matches!(view.session(session), Ok(Some(record)) if record.ended.is_some());
    let holders = leader.leases.pass_time(step, has_ended);
    // Something other than this cluster may have filled the disks.
    if !holders.is_empty() && !leader.read_path.space.has_space_for_write_back(0) {
        leader.leases.recall_all_writes();
    }
    let eviction_time = Duration::from_secs(view.write_back()?.eviction_s.into());
    for &(session, silence) in &holders {
        let closed_for = leader.sessions.closed_for(session).unwrap_or_default();
        if silence >= eviction_time || silence.min(closed_for) >= CLOSED_TIME_MAX {
            evict(leader, &view, session, silence).await?;
        }
    }
    for (session, silence) in leader.sessions.presence.silent_for(eviction_time / 2) {
        if holders.iter().any(|(holder, _)| *holder == session) || !is_mount(&view, session)? {
            continue;
        }
        if silence >= eviction_time {
            evict(leader, &view, session, silence).await?;
        } else {
            // The eviction time may be shorter than the interval of keep-alives.
            leader.sessions.request_keep_alive(session);
        }
    }
    if trims {
        let view = leader.context.view();
        let through = view.index();
        for (session, inodes) in leader.leases.trim_records(&view.write_leases()?, through) {
            // If this fails, the next check finds the same difference.
            change(leader, session, LeaseRecordChange::Retain { through, inodes }).await;
        }
    }
    Ok(())
}

async fn evict(
    leader: &LeaderCalls,
    view: &View,
    session: SessionId,
    silence: Duration,
) -> Result<(), Failure> {
    let calls = leader.sessions.presence.calls(session);
    let had_leases = leader.leases.writers().contains(&session);
    if change(leader, session, LeaseRecordChange::Evict).await {
        leader.sessions.presence.evicted(session, calls);
        leader
            .leases
            .evict(session, leader.context.metadata.position().index);
        let description = view.session(session)?.map(|record| record.client.description);
        if !had_leases {
            info!(%session, description, "a mount is silent; it validates its open files when it returns");
            return Ok(());
        }
        warn!(
            %session,
            description,
            silent_s = silence.as_secs(),
            "evicted a mount that did not return its write leases; other mounts continue without its deferred changes"
        );
    }
    Ok(())
}

/// Returns whether the change was committed.
async fn change(leader: &LeaderCalls, session: SessionId, change: LeaseRecordChange) -> bool {
    let committed = leader
        .write_path
        .housekeep(LogBody::WriteLeases { session, change });
    committed.await.is_ok()
}
