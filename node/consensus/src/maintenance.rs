//! Periodic maintenance: bounds the log's length, checks free disk space, and transfers leadership away from
//! a slow disk.
//!
//! The free space below [`reserve::needed_for_commands`] is the metadata reserve. Deletions may use all of
//! it. Restores may use it while a new log file and a flush of the metadata would still fit, so that
//! deletions can always become durable.
//!
//! The log is purged in whole files: a `Purge` record is flushed, and then the files that contain only purged
//! entries are removed, oldest first and never the newest. The bounds are multiples of a unit, which is 1/64
//! of the disk, from 8 to 64 MiB.
//!
//! - A snapshot is built after 50,000 entries, or when the log has grown by more than 4 units plus one file
//!   since the last snapshot.
//! - One unit is kept before a snapshot, so that a follower can catch up from the log after a short outage.
//! - A log of more than 32 MiB that has hardly grown for 10 s is shortened: a snapshot is built, and the log
//!   that is kept before it is limited to a quarter of the size of the metadata database.
//! - The log that [`laggards`](super::laggards) need is kept while there is room for it: it may take half of
//!   the space that can be used before space is low, or 16 units if space is low anyway. Its index and its
//!   open files are limited too.
//! - If a purge has waited 1 s for a follower, and there is no room, or the log has reached 16 units and that
//!   follower has no claim to it, the leader sends the follower a snapshot instead.
//! - While the log's reserve or the metadata reserve is used up, or the log is larger than the space that is
//!   left for file data, every file that the snapshot covers may be purged.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit};
use openraft::async_runtime::WatchReceiver;
use quorumfs_blocks::disk::reserve::Reserve;
use quorumfs_blocks::disk::{Disk, reserve};
use quorumfs_metadata::LogCommand;
use quorumfs_planner::thresholds::spare_bytes;
use quorumfs_runtime::{Step, StepResult};

use super::{Consensus, Ordering};

/// Interval of the maintenance while the log is in use. It also bounds the delay until a hanging flush is
/// noticed.
const TICK: Duration = Duration::from_millis(200);

/// Interval while it is not. Other programs may still fill the disk.
pub(super) const IDLE_TICK: Duration = Duration::from_secs(1);
/// Minimum time between two requests for a snapshot or a purge.
const REQUEST_INTERVAL: Duration = Duration::from_secs(5);
/// Replaces [`REQUEST_INTERVAL`] while the log's reserve is used up and a snapshot would free space.
const PRESSED_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time that a purge may wait for a follower that streams from the log, if the log is too long or its
/// disk too full.
const PURGE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Minimum time between two leadership transfers: if all disks are slow, leadership would move in circles.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(30);
/// A log is shortened if it has grown by less than [`QUIET_GROWTH_BYTES`] in this time, and exceeds
/// [`QUIET_LOG_BYTES`].
const QUIET_INTERVAL: Duration = Duration::from_secs(10);
const QUIET_GROWTH_BYTES: u64 = 256 << 10;
const QUIET_LOG_BYTES: u64 = 32 << 20;
/// The most entries that are kept for followers. Their index takes 160 MB.
const KEPT_ENTRIES_MAX: u64 = 4_000_000;

/// The time of the last action.
#[derive(Default)]
struct Last(Option<Instant>);

impl Last {
    /// Whether the action is due. If so, its time is set to now.
    fn due(&mut self, interval: Duration) -> bool {
        let due = self.0.is_none_or(|last| last.elapsed() >= interval);
        if due {
            self.0 = Some(Instant::now());
        }
        due
    }
}

/// The requests to openraft that bound the log's length.
#[derive(Default)]
struct LogRequests {
    snapshot: Last,
    /// The entry up to which a purge was requested.
    purge_upto: u64,
    /// The time since which a purge has been waiting for a follower.
    waits_since: Option<Instant>,
    quiet_check: Last,
    /// The length of the log at the last such check.
    checked_bytes: u64,
    /// While the log is quiet and long: the bytes to keep behind the snapshot.
    quiet_keep_bytes: Option<u64>,
    /// Whether the log is larger than the space that is left for file data, so that writes may soon fail
    /// because of it.
    displaces_data: bool,
    /// The estimated size of a snapshot.
    snapshot_bytes: u64,
    /// Whether the disk and the memory allow keeping the log for followers.
    may_keep: bool,
    /// The entry after which followers need the log.
    needed_after: Option<u64>,
}

/// What the maintenance keeps between its steps.
#[derive(Default)]
pub(super) struct Maintenance {
    requests: LogRequests,
    last_transfer: Last,
    disk: Option<Arc<Disk>>,
    /// The last operation of the log that was complete at the previous step.
    ticket: u64,
}

impl Consensus {
    pub(super) async fn maintain(self, state: &mut Maintenance) -> StepResult {
        let flushed = self.0.log.index().ticket_flushed;
        let queued = self.0.log.index().ticket_last;
        let is_active =
            std::mem::replace(&mut state.ticket, flushed) != queued || self.0.elections.is_awaited();
        self.update_election_switch();
        if state.disk.is_none() {
            state.disk = Disk::of(&self.0.options.directory).ok().map(Arc::new);
        }
        let (data_bytes, capacity_bytes) = self.check_free_space(state.disk.clone()).await;
        state.requests.displaces_data = data_bytes < self.0.log.status().bytes;
        // A node with unreliable metadata does not purge its log, which may be all that it has left (see
        // `StateMachine::stall_or_fail`). Only the disk's capacity bounds the log then.
        if self.trouble().is_none() {
            self.check_quiet(&mut state.requests).await;
            self.keep_for_laggards(&mut state.requests, spare_bytes(data_bytes, capacity_bytes));
            self.bound_log(&mut state.requests).await;
            self.end_streams_that_block_purge(&mut state.requests);
            self.transfer_if_slow(&mut state.last_transfer).await;
        }
        Ok(if is_active || !self.has_room() {
            Step::Rest(TICK)
        } else {
            Step::Idle
        })
    }

    /// Returns the space that even an empty log occupies: the current file and the reserve.
    pub fn empty_log_bytes(&self) -> u64 {
        2 * self.0.options.wal.file_bytes
    }

    /// Whether enough of the metadata reserve is left for restores and for completing multipart uploads.
    pub fn has_metadata_reserve(&self) -> bool {
        self.0.has_metadata_reserve.load(Ordering::Relaxed)
    }

    /// Sets what the node's other disks, less any reservations, add to the [`spare_bytes`] of the log's disk.
    pub fn set_other_spare_bytes(&self, bytes: i64) {
        self.0.other_spare_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Whether `command` is admitted although only the metadata reserve is free.
    pub(super) fn may_use_metadata_reserve(&self, command: &LogCommand, is_granted: bool) -> bool {
        let has_snapshots = || self.0.metadata.view().snapshots().next().is_some();
        match command.body.mutation() {
            _ if is_granted && self.has_metadata_reserve() => true,
            Some(call) if call.command.may_use_metadata_reserve() => {
                call.command.frees_space() || self.has_metadata_reserve()
            }
            Some(call) if call.command.adds_history() && has_snapshots() => false,
            _ => !command.takes_space(),
        }
    }

    /// Returns the space that is left for file data on the log's disk, and the size of that disk.
    async fn check_free_space(&self, disk: Option<Arc<Disk>>) -> (u64, u64) {
        let status = self.0.log.status();
        if !status.reserve_held {
            // Not awaited: creating the reserve can take a long time on a slow disk, and must not delay the
            // check below.
            let log = self.0.log.clone();
            drop(quorumfs_runtime::blocking(move || log.ensure_reserve()));
        }
        if let Some(disk) = disk.clone().filter(|disk| disk.take_refresh_due()) {
            drop(quorumfs_runtime::blocking(move || disk.refresh()));
        }
        let file_bytes = self.0.options.wal.file_bytes;
        let needed_bytes =
            reserve::needed_for_commands(file_bytes, self.0.metadata.unflushed_overlay_bytes());
        let free = quorumfs_runtime::blocking(move || disk?.space().ok());
        // If the free space is unknown, assume there is enough. A failed write then reveals a full disk; the
        // reserve covers that case.
        let (free_bytes, reserved_bytes, capacity_bytes) = match free.await {
            Ok(Some(space)) => (
                space.available_bytes,
                Reserve::of(&space, reserve::BYTES_MAX).after_writes,
                space.capacity_bytes,
            ),
            _ => (u64::MAX, 0, 0),
        };
        self.0
            .flusher
            .set_free_bytes(free_bytes.saturating_sub(file_bytes));
        let can_log = status.reserve_held && !status.disk_full;
        let room = can_log && free_bytes >= needed_bytes;
        let has_reserve = room
            || can_log
                && {
                    let metadata = self.0.metadata.clone();
                    let unflushed = quorumfs_runtime::blocking(move || metadata.unflushed_bytes_max()).await;
                    matches!(unflushed, Ok(Ok(bytes)) if free_bytes >= reserve::needed_for_restores(file_bytes, bytes))
                };
        self.0.has_metadata_reserve.store(has_reserve, Ordering::Relaxed);
        if self.0.has_room.swap(room, Ordering::Relaxed) && !room {
            tracing::warn!(
                free_bytes,
                "the log's disk is nearly full: only commands that free space are admitted"
            );
        }
        (free_bytes.saturating_sub(reserved_bytes), capacity_bytes)
    }

    /// Notices when a burst of writes has ended, so that its entries do not occupy the disk until the next
    /// burst.
    async fn check_quiet(&self, requests: &mut LogRequests) {
        if !requests.quiet_check.due(QUIET_INTERVAL) {
            return;
        }
        let bytes = self.0.log.status().bytes;
        let before = std::mem::replace(&mut requests.checked_bytes, bytes);
        requests.quiet_keep_bytes = None;
        if bytes <= QUIET_LOG_BYTES {
            return;
        }
        let metadata = self.0.metadata.clone();
        if let Ok(Ok(file_bytes)) = quorumfs_runtime::blocking(move || metadata.file_bytes()).await {
            // A snapshot is a fraction of the database file.
            requests.snapshot_bytes = file_bytes / 4;
        }
        if bytes.abs_diff(before) < QUIET_GROWTH_BYTES {
            // A follower gains nothing from a log that is larger than a snapshot.
            requests.quiet_keep_bytes = Some(self.0.options.keep_log_bytes.min(requests.snapshot_bytes));
        }
    }

    /// Decides how much of the log is kept for followers. Its disk has `spare_bytes` until space is low.
    fn keep_for_laggards(&self, requests: &mut LogRequests, spare_bytes: i64) {
        let metrics = self.metrics();
        let hold_bytes = self.0.options.hold_log_bytes_max;
        let spare_bytes = spare_bytes.saturating_add(self.0.other_spare_bytes.load(Ordering::Relaxed));
        let files_max = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft / 8);
        let log = self.0.log.index();
        let log_bytes = log.wal_bytes();
        let is_low_anyway = spare_bytes.saturating_add_unsigned(log_bytes) < 0;
        let bytes_max = if is_low_anyway {
            hold_bytes
        } else {
            spare_bytes.max(0).unsigned_abs()
        };
        requests.may_keep = log_bytes < bytes_max
            && log.range().end - log.range().start < KEPT_ENTRIES_MAX
            && (log.files.len() as u64) < files_max;
        requests.needed_after =
            self.0
                .network
                .laggards
                .needed_after(&metrics, &log, hold_bytes + requests.snapshot_bytes);
    }

    /// Requests a snapshot when the log has grown enough since the last one, and purges the files that a
    /// snapshot covers. If the disk is nearly full, does both as soon as they can free any space.
    async fn bound_log(&self, requests: &mut LogRequests) {
        let raft = &self.0.raft;
        let taken = self.0.watched.borrow_watched().snapshot;
        let is_out_of_reserve =
            self.0.log.is_out_of_reserve() || !self.has_metadata_reserve() || requests.displaces_data;
        let grown = self.0.log.index().bytes_after(taken.map(|id| id.index));
        // A new burst ends the quiet state immediately.
        let is_quiet = self.0.log.status().bytes < requests.checked_bytes + QUIET_GROWTH_BYTES;
        let quiet_keep_bytes = if is_quiet { requests.quiet_keep_bytes } else { None };
        let allowed_bytes = quiet_keep_bytes.map_or(self.0.options.snapshot_log_bytes, |_| 0);
        let is_large = grown > allowed_bytes + self.0.options.wal.file_bytes;
        let gives_space = is_out_of_reserve
            && self.purgeable_behind(self.0.metadata.durable_position().index, 0) > requests.purge_upto;
        let is_behind = taken.map_or(0, |id| id.index) < self.0.metadata.durable_position().index;
        if is_large && requests.snapshot.due(REQUEST_INTERVAL)
            || gives_space && is_behind && requests.snapshot.due(PRESSED_REQUEST_INTERVAL)
        {
            // An error means that openraft has stopped, which is reported elsewhere.
            let _ = raft.trigger().snapshot().await;
        }
        let Some(taken) = taken else { return };
        let upto = if is_out_of_reserve {
            self.purgeable_behind(taken.index, 0)
        } else {
            let kept_after = requests.needed_after.filter(|_| requests.may_keep);
            let index = taken.index.min(kept_after.unwrap_or(u64::MAX));
            self.purgeable_behind(index, quiet_keep_bytes.unwrap_or(self.0.options.keep_log_bytes))
        };
        if upto > requests.purge_upto {
            if requests.needed_after.is_some_and(|index| index < upto) {
                tracing::warn!(
                    "there is no room to keep the log for a node that is catching up: free space, or write less for a while"
                );
            }
            requests.purge_upto = upto;
            let _ = raft.trigger().purge_log(upto).await;
        }
    }

    /// openraft does not purge entries that it is still sending to a follower, so a lagging follower delays
    /// the purge. If the log becomes too long or the disk too full, this ends the follower's stream, and the
    /// follower gets a snapshot instead.
    fn end_streams_that_block_purge(&self, requests: &mut LogRequests) {
        let purged = self.metrics().purged.map_or(0, |log_id| log_id.index);
        if purged >= requests.purge_upto || !self.is_leader() {
            requests.waits_since = None;
            return;
        }
        let waits_since = *requests.waits_since.get_or_insert_with(Instant::now);
        let is_long = self.0.log.index().weight_bytes() >= self.0.options.hold_log_bytes_max;
        let is_claimed = requests
            .needed_after
            .is_some_and(|index| index < requests.purge_upto);
        let lacks_room = !requests.may_keep || self.0.log.is_out_of_reserve();
        if waits_since.elapsed() >= PURGE_WAIT_MAX && (lacks_room || is_long && !is_claimed) {
            self.0.network.cutoff.raise(requests.purge_upto);
        }
    }

    /// Returns the index up to which whole files can be purged, given a snapshot at `index`; 0 if there are
    /// none. Keeps `keep_bytes` of log, and all entries whose chunks did not fit into the chunk store.
    fn purgeable_behind(&self, index: u64, keep_bytes: u64) -> u64 {
        let limit = self.0.flusher.purge_limit(index);
        let upto = limit.and_then(|limit| self.0.log.index().purgeable(limit, keep_bytes));
        upto.unwrap_or(0)
    }

    /// Transfers leadership if this leader's disk is slow, since every call waits for it, and another voter
    /// has all entries.
    async fn transfer_if_slow(&self, last_transfer: &mut Last) {
        let slowest_ms = self.0.log.counters().take_slowest_flush_ms();
        if slowest_ms < self.0.options.slow_flush_ms {
            return;
        }
        self.0.succession.note_slow_flush();
        if !self.is_leader() {
            return;
        }
        let candidates = self.voters_up_to_date();
        if candidates.is_empty() || !last_transfer.due(TRANSFER_INTERVAL) {
            return;
        }
        match self.transfer_to_any(candidates).await {
            Ok(to) => tracing::warn!(slowest_ms, %to, "flushing the log is slow: transferring leadership"),
            Err(error) => {
                tracing::warn!(slowest_ms, %error, "flushing the log is slow, and leadership cannot be transferred")
            }
        }
    }
}
