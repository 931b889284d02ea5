//! Backup jobs: who may pull a backup, which snapshots are kept for that, and when it last succeeded.
//!
//! The cluster knows nothing about a job's destination, and has no credential for it.

mod apply;
mod queries;
pub mod restores;
pub(crate) mod state;
mod tables;

use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Name, Sha256, Timestamp};
use serde::{Deserialize, Serialize};

/// Maximum number of jobs. Each has two snapshots, and its own lines in the status.
pub const JOBS_MAX: usize = 64;

/// The part of a job that an administrator sets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSettings {
    /// A name that no other job has.
    pub name: String,
    /// Digest of the secret of the job's token.
    pub secret: Sha256,
    /// The path of the directory that is backed up. Empty for the root.
    pub directory: Vec<Name>,
    /// The intended time between backups.
    pub interval_s: u32,
    /// Whether a run may mount the directory.
    pub may_mount: bool,
}

/// A job. It is identified by the ID of its token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The administrator's settings.
    pub settings: JobSettings,
    /// When the job was added.
    pub created: Timestamp,
    /// The key with which the destination can recognize a new CA. Each run replaces it, so that a stolen copy
    /// soon becomes useless.
    pub contact_key: Sha256,
    /// The snapshot that the destination has last stored. It may have been deleted.
    pub base: Option<SnapshotId>,
    /// The run that has begun and not finished.
    pub run: Option<Run>,
    /// The ID of the last run that has finished, which makes it safe to repeat its report.
    pub finished_run: Option<u64>,
    /// When a run last succeeded.
    pub last_success: Option<Timestamp>,
    /// The observed time of the last success, or else of the job's creation.
    pub waiting_since_s: i64,
    /// When a verification last found the backup intact.
    pub last_verification: Option<Timestamp>,
    /// The last error since the last success, and its time.
    pub last_error: Option<(Timestamp, String)>,
}

impl Job {
    /// Whether two intervals have passed without a success, at the observed time `now_s`.
    pub fn is_overdue(&self, now_s: i64) -> bool {
        now_s.saturating_sub(self.waiting_since_s) > 2 * i64::from(self.settings.interval_s)
    }
}

/// A run of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// A random number, chosen by the destination.
    pub id: u64,
    /// The pending snapshot. It may have been deleted.
    pub snapshot: SnapshotId,
    /// When the run began.
    pub began: Timestamp,
}

/// A change of a job. Each may be repeated. The order of the variants is part of the encoding: append, never
/// reorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobChange {
    /// Adds the job. Fails with `Exists` if its name is taken, with `NoSpace` if there are too many, and if
    /// its directory is missing.
    Add(JobSettings),
    /// Removes the job and its snapshots.
    Remove,
    /// Begins a run with a new snapshot, and abandons any earlier run. Fails with `TooManyLinks` if there are
    /// too many snapshots, and with `Range` if half of the snapshot IDs have been used.
    Begin {
        /// The new [`Run::id`].
        run: u64,
        /// The new [`Job::contact_key`].
        contact_key: Sha256,
    },
    /// Ends a run. Fails with `Stale` if another one has begun since.
    Finish {
        /// The ID of the run.
        run: u64,
        /// Whether the destination has durably stored the snapshot, which then becomes the base.
        is_stored: bool,
        /// Why the run has failed or is incomplete. `None` means success.
        error: Option<String>,
    },
    /// Records an error that belongs to no run.
    Fail(String),
    /// Records that a verification has found the backup intact.
    Verified,
}
