//! `/backups`: backup jobs, and the reports of their runs.

use quorumfs_proto::name::is_plain;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The rule for the name of a job, which becomes part of the names of snapshots, directories and systemd
/// units.
pub const NAME_RULE: &str =
    "a job's name has 1 to 32 letters, digits, `-` and `_`, and begins with a letter or digit";

/// Whether `text` follows [`NAME_RULE`].
pub fn is_job_name(text: &str) -> bool {
    text.len() <= 32 && text.starts_with(|first: char| first.is_ascii_alphanumeric()) && is_plain(text, b"-_")
}

/// The settings of a new backup job.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupJobRequest {
    /// The job's name: at most 32 letters, digits, `-` and `_`.
    pub name: String,
    /// The time between backups, in seconds. The job is overdue after twice this time without a success.
    pub interval_s: u32,
    /// The directory to back up; the default is the root.
    #[serde(default)]
    pub directory: String,
    /// Whether runs may mount that directory, which makes it a boundary for renames and hard links. The root
    /// may always be mounted.
    #[serde(default)]
    pub allow_mount: bool,
}

/// A backup job.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct BackupJobView {
    /// The job's name.
    pub name: String,
    /// The directory that is backed up, without slashes around it; empty for the root.
    pub directory: String,
    /// The time between backups, in seconds.
    pub interval_s: u32,
    /// When the job was added.
    pub created: String,
    /// The name of the snapshot that the destination has last stored; null if there is none.
    pub base: Option<String>,
    /// The name of the snapshot of the unfinished run; null if there is none.
    pub pending: Option<String>,
    /// When the unfinished run began; null if there is none.
    pub running_since: Option<String>,
    /// When a run last succeeded; null if none has.
    pub last_success: Option<String>,
    /// The same, in seconds since 1970.
    pub last_success_unix_s: Option<i64>,
    /// When `quorumfs backup verify` last found the backup intact; null if it never has.
    pub last_verification: Option<String>,
    /// The last error that the destination has reported since the last success.
    pub last_error: Option<String>,
    /// When that error was reported.
    pub last_error_time: Option<String>,
    /// Whether two intervals have passed without a success. Long outages of the cluster do not count.
    pub overdue: bool,
}

/// The beginning of a job's last error while its destination has corrupt generations. The backup machine
/// reports it again after each run.
pub const CORRUPT_GENERATIONS: &str = "the backup has corrupt generations";

impl BackupJobView {
    /// Whether the backup machine reports [`CORRUPT_GENERATIONS`].
    pub fn is_corrupt(&self) -> bool {
        self.last_error
            .as_ref()
            .is_some_and(|error| error.starts_with(CORRUPT_GENERATIONS))
    }
}

/// A job, and how its destination reaches the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct BackupContact {
    /// The job.
    pub job: BackupJobView,
    /// The ID of the filesystem, which survives a disaster recovery.
    pub filesystem: String,
    /// The `host:port` of each member's HTTP service.
    pub http_addresses: Vec<String>,
    /// The `host:port` of each member's gRPC service.
    pub grpc_addresses: Vec<String>,
    /// The certificates of the CAs, in PEM format; null if the cluster does not use TLS.
    pub certificates: Option<String>,
    /// The names of the generations that unfinished restores need.
    #[serde(default)]
    #[schema(required)]
    pub needed_generations: Vec<String>,
}

/// A backup job that has just been added.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NewBackupJob {
    /// The job's token. It is shown only once.
    pub token: String,
    /// The job and the cluster.
    pub contact: BackupContact,
}

/// The beginning of a run.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupBegin {
    /// A random number that identifies the run. Repeating the request with it has no further effect.
    pub run: u64,
    /// A random text. From now on, its SHA-256 is the key of `/backup-authority`.
    pub contact_secret: String,
    /// Whether the job's token also works as a read-only mount token until the run finishes.
    #[serde(default)]
    pub mount: bool,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupFinish {
    /// The number of the run; null for an error that has prevented a run.
    pub run: Option<u64>,
    /// Whether the destination has durably stored the pending snapshot, and needs it as the base of the next
    /// run.
    #[serde(default)]
    pub stored: bool,
    /// Why the run has failed or is incomplete; null if it has succeeded. Only the first 500 bytes are kept.
    pub error: Option<String>,
}

/// The cluster's CAs, for a destination that was not in contact while they were replaced.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct BackupAuthority {
    /// The certificates, in PEM format.
    pub certificates: String,
    /// The HMAC-SHA256 of the nonce, a line break and the certificates, in hexadecimal.
    pub mac: String,
}
