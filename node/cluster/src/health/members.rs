//! The members' status reports, and the check that the leader still has a majority.
//!
//! Reports are requested about every two seconds, more often while there is a problem, and on demand. A
//! follower cannot tell that its leader has lost the other nodes, because heartbeats keep arriving. So
//! whenever the reports do not show a leader with a majority, the leader must confirm its leadership with a
//! quorum. A node whose disk hangs still takes part in that, so the commit index must advance too.
//!
//! `node/status` interprets the results.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_proto::{Member, NodeId};
use quorumfs_runtime::Step;
use quorumfs_wire as wire;

use super::{HealthMonitor, REQUEST_TIMEOUT};
use crate::config::Profile;
use crate::replication::report::{MemberReport, MemberState, decode_disk, host_of};
use crate::replication::rpc;
use crate::replication::view::IndexProgress;
use quorumfs_consensus::transport::Purpose;

/// Pause between rounds of status requests while there is a leader, every member participates, and none has
/// just begun to catch up.
pub(super) const CALM_INTERVAL: Duration = Duration::from_secs(2);
/// The same with more than three members, whose polls of each other are a large part of the idle traffic.
/// After a longer pause, the connections would need pings.
const LARGE_CALM_INTERVAL: Duration = Duration::from_millis(3_600);
/// Pause between rounds of status requests when `CALM_INTERVAL` does not apply.
const TROUBLED_INTERVAL: Duration = Duration::from_millis(500);
/// Lengthens that pause in a large cluster, where every node polls all others and some node is often down.
const INTERVAL_PER_MEMBER: Duration = Duration::from_millis(70);
/// Time within which a working follower applies a committed entry.
const APPLIED_WITHIN: Duration = Duration::from_secs(1);
/// A member whose log has not advanced for this long does not participate. The largest batch takes half as
/// long at 2 Mbit/s.
const STUCK_AFTER: Duration = Duration::from_secs(16);
/// After replaying the log, a node assumes that all missing chunks are in transit. It needs this long to find
/// those that are not.
const REPLAY_DOUBT: Duration = Duration::from_secs(3);

/// Returns [`MemberReport::catches_up_since`] for the `report` of a node; `previous` is its report in the
/// round before.
fn catches_up_since(previous: Option<&MemberReport>, report: &MemberReport) -> Option<Instant> {
    let status = &report.said;
    let previous = previous.filter(|previous| previous.unwritable_disks() >= report.unwritable_disks());
    let since = match previous {
        Some(previous) if previous.participates() && previous.said.uptime_ms <= status.uptime_ms => {
            previous.catches_up_since?
        }
        _ => Instant::now(),
    };
    // While applications write, some chunk is always in transit.
    let lacks_nothing_old =
        status.chunks_missing == 0 || (status.misses_only_new && since.elapsed() >= REPLAY_DOUBT);
    (status.is_counting_missing || !lacks_nothing_old).then_some(since)
}

/// Recent commit indexes. A member that has not reached the `due` index is behind.
#[derive(Default)]
pub(super) struct Committed {
    due: Option<u64>,
    next: Option<(Instant, Option<u64>)>,
    progress: IndexProgress,
}

/// Why commands cannot be committed through this node, each with the details.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outage {
    /// This node knows of no leader that has a majority.
    NoLeader(String),
    /// A majority follows the leader, but too few voters write the log.
    CommitsStuck(String),
}

/// The latest leadership confirmation. A failure holds only until a new term or commit shows that there is a
/// majority again.
pub(super) struct Confirmation {
    began: Instant,
    failure: Option<Outage>,
    term: u64,
    committed: Option<u64>,
}

impl HealthMonitor {
    /// Returns the pause before the next round of status requests.
    pub(super) fn next_survey(&self) -> Step {
        let is_calm = self.why_no_leader().is_none() && self.members().iter().all(MemberState::is_settled);
        match self.context.consensus.members().len() as u32 {
            ..=3 if is_calm => Step::Idle,
            _ if is_calm => Step::Rest(LARGE_CALM_INTERVAL),
            members => Step::Rest((INTERVAL_PER_MEMBER * members).clamp(TROUBLED_INTERVAL, CALM_INTERVAL)),
        }
    }

    /// Requests every member's status now, and confirms the leader if the reports leave doubt. Takes at most
    /// 4 s.
    #[quorumfs_macros::compiled_once]
    pub async fn refresh(&self) {
        let began = Instant::now();
        let due = self.index_due();
        let logged = self.last_logged();
        let members = self.context.consensus.members();
        let requests = members
            .iter()
            .map(|member| async move { (member.id, self.request_status(member, due, logged).await) });
        let round = futures::future::join_all(requests).await;
        self.context.placement.view.publish(began, round);
        self.reported.notify_waiters();
        let mut sound = self.members();
        sound.retain(MemberState::participates);
        let is_sound = |id: &NodeId| sound.iter().any(|member| member.id == *id);
        let looks_led = sound.iter().any(|member| member.leader)
            && self.context.consensus.voter_sets().is_quorum(is_sound);
        if self.observe_commits() >= STUCK_AFTER || !looks_led || self.why_no_leader().is_some() {
            self.confirm_leader().await;
        }
    }

    /// Returns an index that every working follower has applied by now; `None` until this node has followed
    /// long enough to know one.
    fn index_due(&self) -> Option<u64> {
        let consensus = &self.context.consensus;
        let follows = consensus.why_not_participating().is_none();
        let now = consensus.status().committed.filter(|_| follows);
        let mut committed = self.committed.lock();
        if committed
            .next
            .is_none_or(|(since, _)| since.elapsed() >= APPLIED_WITHIN)
        {
            committed.due = committed
                .next
                .replace((Instant::now(), now))
                .and_then(|(_, index)| index);
        }
        committed.due
    }

    /// Returns the last index in this node's log, committed or not, if this node follows the leader.
    fn last_logged(&self) -> Option<u64> {
        let consensus = &self.context.consensus;
        let follows = consensus.why_not_participating().is_none();
        consensus.status().last_log.filter(|_| follows)
    }

    /// Records the commit index, and returns for how long entries have waited for a majority.
    fn observe_commits(&self) -> Duration {
        let reached = self.context.consensus.status().committed.unwrap_or(0);
        // The time without a leader does not count.
        let due = self.last_logged().unwrap_or(0);
        let progress = &mut self.committed.lock().progress;
        progress.note(reached, Some(due));
        progress.stuck_for()
    }

    /// Returns why a confirmed leader commits nothing. Full disks have their own message.
    fn why_no_commits(&self) -> Option<String> {
        (self.observe_commits() >= STUCK_AFTER && self.space.quorum_has_space()).then(|| {
            let mut reason = "too few voters write the log".to_string();
            for MemberState { id, report, .. } in self.members() {
                if let Some(why) = report
                    .as_ref()
                    .and_then(|report| report.not_participating.as_ref())
                {
                    reason += &format!("; node {}: {why}", id.slot);
                }
            }
            reason
        })
    }

    /// Asks the leader to confirm its leadership with a quorum, within 2 s. [`Self::why_no_leader`] returns
    /// the result.
    #[quorumfs_macros::compiled_once]
    pub async fn confirm_leader(&self) {
        let began = Instant::now();
        let term = self.context.consensus.term();
        let failure = match self.context.consensus.why_not_participating() {
            Some(reason) => Some(Outage::NoLeader(reason)),
            None => match self.request_confirmation().await {
                Ok(()) => self.why_no_commits().map(Outage::CommitsStuck),
                Err(reason) => Some(Outage::NoLeader(reason)),
            },
        };
        let committed = self.context.consensus.status().committed;
        let mut last = self.confirmation.lock();
        // An attempt that timed out may finish after a newer one.
        if last.as_ref().is_none_or(|last| last.began < began) {
            *last = Some(Confirmation {
                began,
                failure,
                term,
                committed,
            });
        }
    }

    /// Returns why commands cannot be committed through this node, or `None` if they can.
    pub fn why_no_leader(&self) -> Option<Outage> {
        self.context
            .consensus
            .why_not_participating()
            .map(Outage::NoLeader)
            .or_else(|| {
                let now = self.context.consensus.status();
                let last = self.confirmation.lock();
                let holds = |last: &&Confirmation| (last.term, last.committed) == (now.term, now.committed);
                last.as_ref().filter(holds)?.failure.clone()
            })
    }

    /// Returns the current members in slot order, with their latest reports.
    pub fn members(&self) -> Vec<MemberState> {
        let leader = self.context.consensus.leader().map(|leader| leader.id);
        let voters = self.context.consensus.voters();
        let mut members = self.context.consensus.members();
        members.sort_by_key(|member| member.id);
        let table = &self.context.placement.view;
        let results = table.collect(|known| Some(known.status.as_ref()?.1.clone()));
        let responds = |slot| {
            results
                .iter()
                .any(|(id, result)| id.slot == slot && result.is_ok())
        };
        let state = |member: Member| {
            let id = member.id;
            let result = results.get(&id).cloned();
            let report = result.clone().and_then(Result::ok);
            MemberState {
                id,
                host: (!super::is_loopback(&member.addresses.grpc)).then(|| host_of(&member)),
                http_address: member.addresses.http,
                voter: voters.contains(&id),
                leader: leader == Some(id),
                replaced: report.is_none() && responds(id.slot),
                report,
                failure: result.and_then(Result::err),
            }
        };
        members.into_iter().map(state).collect()
    }

    async fn request_status(
        &self,
        member: &Member,
        index_due: Option<u64>,
        last_logged: Option<u64>,
    ) -> Result<Arc<MemberReport>, String> {
        let previous = self
            .context
            .placement
            .view
            .get(member.id, |known| known.report().cloned());
        let peer = self.context.transport.member(member, Purpose::Control);
        let (status, space) = rpc::call(peer, REQUEST_TIMEOUT, |peer| async move {
            let transport = &self.context.transport;
            if let Ok(anyone) = transport.peer(member, Purpose::Control) {
                transport.require_supported(member.id, anyone).await?;
            }
            let request = wire::NodeStatusRequest { brief: false };
            self.space
                .poll(member.id, peer, request)
                .await
                .map(tonic::Response::new)
        })
        .await?;
        let (reached, due) = match status.flushed_index {
            // If the majority depends on this member, the entries that it fails to flush are never committed.
            Some(flushed) if Some(status.applied_index) >= index_due => (flushed, last_logged),
            flushed => (status.applied_index.min(flushed.unwrap_or(u64::MAX)), index_due),
        };
        let stuck_for = self.context.placement.view.update(member.id, |known| {
            known.log.note(reached, due);
            known.log.stuck_for()
        });
        let is_bulk_blocked = status.bulk_blocked_term == self.context.consensus.term().max(1);
        let not_participating = match status.aside.clone() {
            Some(reason) if !reason.is_empty() => Some(reason),
            _ if is_bulk_blocked => Some(
                "large packets do not pass between it and the leader: check the MTU of their links"
                    .to_string(),
            ),
            _ => (stuck_for >= STUCK_AFTER).then(|| {
                format!(
                    "its log has not advanced for {} s: check its disk and its link",
                    stuck_for.as_secs()
                )
            }),
        };
        let usable_bytes = status.usable_bytes;
        let profile = status.profile.clone().map(Profile::from);
        let previous = previous.as_deref();
        let lacked = previous.and_then(|previous| previous.lacks_since);
        let mut report = MemberReport {
            space,
            usable_bytes,
            disks: status.disks.iter().map(decode_disk).collect(),
            not_participating,
            begins_table: profile.as_ref().is_some_and(|profile| profile.begins_table),
            first_record: profile
                .filter(|_| !space.awaits_disk)
                .map(|profile| profile.first_record(usable_bytes.max(1))),
            catches_up_since: None,
            is_bulk_blocked,
            entries_behind: index_due.unwrap_or(0).saturating_sub(status.applied_index),
            is_stalled: Some(status.applied_index) < index_due
                && previous.is_some_and(|previous| previous.said.applied_index == status.applied_index),
            lacks_since: (status.chunks_missing > 0 && !status.misses_only_new)
                .then(|| lacked.unwrap_or_else(Instant::now)),
            said: status,
        };
        report.catches_up_since = catches_up_since(previous, &report);
        Ok(Arc::new(report))
    }
}
