//! A node's consensus options and their defaults.
//!
//! Pre-vote is enabled. A restarted leader must be elected again, and a restarted follower neither votes nor
//! campaigns for 400 ms. A node serves nothing until it has recovered its state.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use openraft::{Config, SnapshotPolicy};
use quorumfs_blocks::disk::reserve::{LOG_FILE_BYTES_MAX, log_unit_bytes};
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::{Attributes, ClusterId, InodeNumber, NodeId, SessionId};

use super::wal::{WalOptions, WriterContext};
use quorumfs_metadata::Position;
use quorumfs_runtime::Tasks;

/// Maximum number of entries in one message to a follower. The log reader limits the message's size in bytes.
const REPLICATION_ENTRIES_MAX: u64 = 1024;

/// Heartbeat and election timeouts.
///
/// A follower waits for the leader's lease (`election_ms_max`), then for a random time between the two
/// bounds, and for another two `election_ms_max` if it has seen a longer log. A failover therefore takes up
/// to five times `election_ms_max`: with 1,000 ms, 4.7 s was measured, while P6 allows 3 s. A follower that
/// is merely starved of CPU causes no election, because voters that hear the leader reject its pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timings {
    /// Interval of a leader's heartbeats, which cause most of the wake-ups of an idle node. Four fit into the
    /// shortest silence that starts an election, and two into the lease.
    pub heartbeat_ms: u64,
    /// Lower bound of the random time without a heartbeat after which a follower campaigns.
    pub election_ms_min: u64,
    /// Upper bound of that time.
    pub election_ms_max: u64,
}

impl Default for Timings {
    fn default() -> Timings {
        Timings {
            heartbeat_ms: 150,
            election_ms_min: 200,
            election_ms_max: 400,
        }
    }
}

/// Receives notifications of applied changes. Must not block.
pub trait Observer: fmt::Debug + Send + Sync {
    /// Reports that an entry has changed these inodes, before readers can see the change. The session `by`
    /// learns of the change from its command's outcome, which has the `touched` attributes.
    fn changed(&self, index: u64, by: Option<SessionId>, inodes: &[ChangedInode], touched: &[Attributes]);

    /// The locks on these files have changed, and these sessions must recheck them.
    fn locks_changed(&self, news: &[(SessionId, InodeNumber)]);
}

/// An observer that ignores all notifications.
#[derive(Debug)]
pub struct NoObserver;

impl Observer for NoObserver {
    fn changed(
        &self,
        _index: u64,
        _by: Option<SessionId>,
        _inodes: &[ChangedInode],
        _touched: &[Attributes],
    ) {
    }

    fn locks_changed(&self, _news: &[(SessionId, InodeNumber)]) {}
}

/// Options of the consensus.
#[derive(Clone, Debug)]
pub struct ConsensusOptions {
    /// This node's id.
    pub id: NodeId,
    /// The id of its cluster.
    pub cluster: ClusterId,
    /// Directory of the log.
    pub directory: PathBuf,
    /// Whether this incarnation has had a log before. If so, an empty log means that it was lost.
    pub had_log: bool,
    /// Set if this node's metadata is lost or unusable. The node then keeps its log and votes, but applies
    /// nothing. The value is the last known position of the lost metadata, which an empty placeholder store
    /// takes over.
    pub log_only: Option<Position>,
    /// Options of the log.
    pub wal: WalOptions,
    /// Timings of the elections.
    pub timings: Timings,
    /// Maximum total size of the commands in flight.
    pub admission_bytes_max: usize,
    /// Maximum time until an applied change is on disk; it bounds what a restart replays.
    pub flush_age_ms: u64,
    /// A snapshot is built after this many entries …
    pub snapshot_entries: u64,
    /// … or after this many bytes of log.
    pub snapshot_log_bytes: u64,
    /// Bytes of log kept behind a snapshot, so that a follower that was away briefly needs no snapshot.
    pub keep_log_bytes: u64,
    /// How much further a follower may fall behind before it gets a snapshot, in addition to the size of that
    /// snapshot. Also the most log that is kept for followers while space is low anyway.
    pub hold_log_bytes_max: u64,
    /// A leader transfers leadership if its log flush takes longer than this.
    pub slow_flush_ms: u64,
    /// Supervisor of this crate's background tasks.
    pub tasks: Arc<Tasks>,
    /// Notified when applied entries change inodes or locks.
    pub observer: Arc<dyn Observer>,
}

impl ConsensusOptions {
    /// Returns the defaults, for a log in `directory`.
    pub fn new(id: NodeId, cluster: ClusterId, directory: PathBuf) -> ConsensusOptions {
        let wal = WalOptions {
            place: WriterContext::Runtime,
            ..WalOptions::default()
        };
        let file_bytes = wal.file_bytes;
        let mut options = ConsensusOptions {
            id,
            cluster,
            directory,
            had_log: false,
            log_only: None,
            wal,
            timings: Timings::default(),
            admission_bytes_max: 64 << 20,
            flush_age_ms: 2_000,
            snapshot_entries: 50_000,
            snapshot_log_bytes: 0,
            keep_log_bytes: 0,
            hold_log_bytes_max: 0,
            slow_flush_ms: 1_000,
            tasks: Arc::default(),
            observer: Arc::new(NoObserver),
        };
        options.scale_log(file_bytes);
        options
    }

    /// Sets the election timeout to between `ms` and twice `ms`, and adjusts the heartbeat interval and
    /// `slow_flush_ms` if necessary.
    pub fn set_elections_after(&mut self, ms: u64) {
        self.timings.heartbeat_ms = self.timings.heartbeat_ms.min(ms * 3 / 4);
        self.timings.election_ms_min = ms;
        self.timings.election_ms_max = 2 * ms;
        // A leadership transfer is worthwhile only if a flush takes longer than the election.
        self.slow_flush_ms = self.slow_flush_ms.max(2 * ms);
    }

    /// Sizes the log for a disk of `capacity_bytes`.
    pub fn fit_log_to_disk(&mut self, capacity_bytes: u64) {
        self.scale_log(log_unit_bytes(capacity_bytes));
    }

    /// Sets all bounds of the log in proportion to `unit_bytes`: a small disk gets a small log, so that it
    /// has space for data.
    fn scale_log(&mut self, unit_bytes: u64) {
        self.wal.file_bytes = unit_bytes.min(LOG_FILE_BYTES_MAX);
        self.keep_log_bytes = unit_bytes;
        self.snapshot_log_bytes = 4 * unit_bytes;
        self.hold_log_bytes_max = 16 * unit_bytes;
    }

    pub(super) fn raft_config(&self) -> Config {
        Config {
            cluster_name: self.cluster.to_string(),
            heartbeat_interval: self.timings.heartbeat_ms,
            election_timeout_min: self.timings.election_ms_min,
            election_timeout_max: self.timings.election_ms_max,
            enable_pre_vote: Some(true),
            // A node without metadata cannot lead.
            enable_elect: self.log_only.is_none(),
            // A restarted leader has not committed the entries in its log; it campaigns like every voter.
            enable_leader_restore: Some(false),
            // A leader that cannot reach a quorum pauses its heartbeats, so that the followers it still
            // reaches can elect a new leader.
            quorum_loss_probe_interval: Some(2 * self.timings.election_ms_max),
            // A follower whose disk lost acknowledged entries must not stop the leader.
            allow_log_reversion: Some(true),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_entries),
            // Disable openraft's automatic purging: `maintenance` purges by size, in whole files.
            max_in_snapshot_log_to_keep: u64::MAX,
            max_payload_entries: REPLICATION_ENTRIES_MAX,
            replication_lag_threshold: 4 * self.snapshot_entries,
            ..Config::default()
        }
    }
}
