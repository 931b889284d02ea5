//! Snapshots with their schedule, locks and exclusions; versions, restores and backups.

use quorumfs_proto::snapshot::{Snapshot, SnapshotDetails, SnapshotKind, SnapshotSettings};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::fields::{known_fields, present};
use crate::files::FileEntry;
use crate::time::rfc3339;

/// A snapshot.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct SnapshotView {
    /// The name, as it appears in every directory's `.snapshots`.
    pub name: String,
    /// The creation time (RFC 3339).
    pub time: String,
    /// `manual`, `automatic` or `before_restore`. Manual snapshots are kept until a user deletes them; the
    /// other kinds expire.
    pub kind: String,
}

impl From<&Snapshot> for SnapshotView {
    fn from(snapshot: &Snapshot) -> SnapshotView {
        SnapshotView {
            name: snapshot.name.to_string(),
            time: rfc3339(snapshot.time),
            kind: match snapshot.kind {
                SnapshotKind::Manual => "manual",
                SnapshotKind::Automatic => "automatic",
                SnapshotKind::BeforeRestore => "before_restore",
            }
            .to_string(),
        }
    }
}

/// A new snapshot.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct CreatedSnapshot {
    /// The name, time and kind.
    #[serde(flatten)]
    pub snapshot: SnapshotView,
    /// The names of the mount tokens whose mounts were still committing. The snapshot lacks their latest
    /// changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfinished_tokens: Vec<String>,
}

/// A snapshot with its lock and space.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DetailedSnapshot {
    /// The name, time and kind.
    #[serde(flatten)]
    pub snapshot: SnapshotView,
    /// The time before which nobody can delete it (RFC 3339); null if it is not locked.
    pub locked_until: Option<String>,
    /// The reason why it is never deleted early to free space, as text; null if it may be.
    pub protection: Option<String>,
    /// The bytes that deleting only this snapshot would free, not counting replicas; null until they have
    /// been counted.
    pub unique_bytes: Option<u64>,
    /// The bytes of deleted or overwritten data that it shares with other snapshots; null until they have
    /// been counted.
    pub shared_bytes: Option<u64>,
}

impl DetailedSnapshot {
    /// Describes `snapshot`.
    pub fn new(snapshot: &Snapshot, details: &SnapshotDetails) -> DetailedSnapshot {
        let status = details.states.get(&snapshot.id).cloned().unwrap_or_default();
        DetailedSnapshot {
            snapshot: snapshot.into(),
            locked_until: status.locked_until.map(rfc3339),
            protection: status.protection,
            unique_bytes: status.unique_bytes,
            shared_bytes: status.shared_bytes,
        }
    }
}

/// The S3 metadata of one entry of a backup.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct SavedMetadata {
    /// The value of the pax record `QUORUMFS.s3`.
    pub metadata: String,
}

/// The result of restoring S3 metadata.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct RestoredMetadata {
    /// False if the path already had S3 metadata, or is a directory whose permissions have changed.
    pub restored: bool,
}

/// A request to lock a snapshot. It needs either `until` or `days`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSnapshotLock {
    /// The end of the lock (RFC 3339).
    pub until: Option<String>,
    /// The duration of the lock from now, at most 3,660 days.
    pub days: Option<u32>,
    /// Confirms a lock of more than 366 days.
    #[serde(default)]
    pub allow_long: bool,
}

/// The retention schedule of automatic snapshots. If all three counts are 0, no automatic snapshots are
/// created.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScheduleView {
    /// Keep a snapshot from the start of each minute, for this many minutes.
    pub minutes: u16,
    /// Keep a snapshot from the start of each hour, for this many hours.
    pub hours: u16,
    /// Keep a snapshot from the start of each day, for this many days.
    pub days: u16,
    /// The time zone for snapshot names and day boundaries, such as `Europe/Berlin`; null selects the
    /// present leader's system time zone, which is then recorded.
    pub time_zone: Option<String>,
}

/// All snapshots.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SnapshotsView {
    /// The snapshots, oldest first.
    pub snapshots: Vec<DetailedSnapshot>,
    /// The schedule of automatic snapshots.
    #[serde(deserialize_with = "known_fields")]
    pub schedule: ScheduleView,
    /// The settings.
    pub settings: SnapshotSettingsView,
}

/// A request to create a snapshot.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSnapshot {
    /// The snapshot's name; defaults to the current time in the schedule's time zone.
    pub name: Option<String>,
    /// Create a snapshot of the kind `before_restore`, which expires. It cannot be given a name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub before_restore: bool,
}

/// A directory that is excluded from snapshots.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ExclusionView {
    /// The current path from the root.
    pub path: String,
    /// The time at which it was excluded (RFC 3339).
    pub since: String,
}

/// All excluded directories.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ExclusionsView {
    /// The directories, sorted by path.
    pub exclusions: Vec<ExclusionView>,
    /// Whether an exclusion is still being applied to existing files. A snapshot taken meanwhile may retain
    /// some of their data.
    pub in_progress: bool,
}

/// The options of a purge.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PurgeRequest {
    /// Change nothing, and report what the purge would do.
    #[serde(default)]
    pub dry_run: bool,
    /// Leave the path in locked snapshots, instead of failing.
    #[serde(default)]
    pub skip_locked: bool,
}

/// The result of a purge.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Purged {
    /// The path from the root.
    pub path: String,
    /// Whether this was a dry run.
    pub dry_run: bool,
    /// The snapshots from which the path is removed, oldest first.
    pub snapshots: Vec<String>,
    /// The locked snapshots, which keep the path.
    pub locked: Vec<String>,
    /// Whether the journal has changes at or below the path, which are removed.
    #[serde(default)]
    pub in_journal: bool,
    /// Whether the path exists in the live filesystem, in which case future snapshots contain it again.
    pub live: bool,
    /// Other paths of the same files, which are not purged: hard links, and names before or after a rename.
    pub other_names: Vec<String>,
    /// False if the search for other names reached its limit.
    pub other_names_complete: bool,
}

/// The state of the background work of purges.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PurgeProgress {
    /// Whether the data of a purge is still being freed.
    pub in_progress: bool,
    /// Why the purge cannot be finished. Only the leader reports this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

/// The options of a restore. If neither `snapshot` nor `at` is given, the newest version that differs from
/// the current one is restored.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// The name of the snapshot.
    pub snapshot: Option<String>,
    /// Selects the newest snapshot taken at or before this time (RFC 3339).
    pub at: Option<String>,
    /// A new destination path from the root. Its parent must exist now or in the snapshot. By default, the
    /// path is restored in place.
    pub to: Option<String>,
    /// The number of components before `.snapshots` in the path at which the version was found. This
    /// identifies the version if directories have been renamed.
    #[schema(maximum = 65535)]
    pub depth: Option<u16>,
    /// Change nothing, and report what the restore would do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// A WebDAV lock that a restore overrides.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct EndedLock {
    /// The locked file or directory.
    pub path: String,
    /// The user who has taken the lock, or else the client's description of itself.
    pub holder: String,
}

/// The result of a restore.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Restored {
    /// The destination path.
    pub path: String,
    /// The source snapshot.
    pub snapshot: SnapshotView,
    /// The number of files and directories restored, excluding unchanged ones.
    pub entries: u64,
    /// The total size of those files, in bytes.
    pub bytes: u64,
    /// The number of entries removed because they are not in the snapshot. A directory tree counts as one.
    pub removed: u64,
    /// The snapshot that preserves the replaced version; null if nothing was replaced.
    pub replaced_in: Option<SnapshotView>,
    /// The directories whose contents are not restored, because they are excluded from snapshots.
    pub excluded: Vec<String>,
    /// The public buckets in and above the destination, and those of the source that are not served. Null if
    /// they are unknown, and with `dry_run`.
    #[schema(required)]
    pub public_buckets: Option<Vec<crate::files::StatusPublicBucket>>,
    /// The WebDAV locks that an administrator's restore has ended, or would end.
    #[serde(default)]
    pub ended_locks: Vec<EndedLock>,
    /// Only with `dry_run`: the first 1000 changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changes: Option<Vec<RestoreChange>>,
}

/// The action that a restore would take on an entry.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RestoreAction {
    /// The entry exists only in the snapshot. A directory's contents are not listed separately.
    Add,
    /// The entry differs from its version in the snapshot.
    Replace,
    /// The entry is not in the snapshot. A directory's contents are not listed separately.
    Remove,
    /// An action of a later release.
    #[serde(other, skip_serializing)]
    Unknown,
}

/// A change that a restore would make.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RestoreChange {
    /// The path from the root.
    pub path: String,
    /// The action that the restore would take.
    pub action: RestoreAction,
}

/// The snapshot settings.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SnapshotSettingsView {
    /// The number of days for which the schedule locks each daily snapshot; 0 for no locks.
    pub lock_days: u16,
    /// The percentage of the capacity that automatic snapshots may retain; null for no cap.
    pub cap_percent: Option<u8>,
    /// Whether root on a mount may delete automatic and before-restore snapshots.
    pub mounts_may_delete: bool,
}

impl From<SnapshotSettings> for SnapshotSettingsView {
    fn from(settings: SnapshotSettings) -> Self {
        SnapshotSettingsView {
            lock_days: settings.lock_days,
            cap_percent: settings.cap_percent,
            mounts_may_delete: settings.mounts_may_delete,
        }
    }
}

/// A change of the snapshot settings. Omitted settings keep their values.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSnapshotSettings {
    /// The number of days for which the schedule locks each daily snapshot; 0 for no locks. Existing locks
    /// are never shortened.
    #[schema(maximum = 366)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock_days: Option<u16>,
    /// The percentage of the capacity that automatic snapshots may retain; null removes the cap.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    #[schema(value_type = Option<u8>, minimum = 1, maximum = 100)]
    pub cap_percent: Option<Option<u8>>,
    /// Whether root on a mount may delete automatic and before-restore snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mounts_may_delete: Option<bool>,
}

/// A version of a file or directory in a snapshot.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct VersionView {
    /// The newest snapshot that contains this version.
    pub snapshot: SnapshotView,
    /// The entry, with the path through `.snapshots` at which it can be read.
    pub entry: FileEntry,
    /// Whether this is also the current version.
    pub is_present: bool,
    /// The file's path of that time, if it has been renamed or moved since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_path: Option<String>,
    /// Who last wrote this version of a file, or who removed or renamed a deleted entry. Absent if the
    /// journal does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<crate::actor::ActorView>,
    /// When a deleted entry was removed or renamed (RFC 3339); only together with `by`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_at: Option<String>,
}

/// The version history of a path.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct VersionsView {
    /// Whether the path currently exists.
    pub exists: bool,
    /// The versions, newest first. A file is listed once per distinct version, and a directory once per
    /// snapshot.
    pub versions: Vec<VersionView>,
    /// The last 1,000 entries that were deleted from the directory or renamed, newest first.
    pub deleted: Vec<VersionView>,
    /// The total number of deleted or renamed entries.
    pub deleted_total: u64,
    /// Whether the search has ended early, so that there may be more.
    #[serde(default)]
    pub deleted_is_partial: bool,
}

/// The deleted or overwritten data of the files directly in one directory.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RetainedInDirectory {
    /// The directory's path in the snapshot; empty for the root. Null stands for all other directories, and
    /// files without a name.
    pub path: Option<String>,
    /// The bytes that only this snapshot retains.
    pub unique_bytes: u64,
    /// The bytes that it retains together with other snapshots.
    pub shared_bytes: u64,
}

/// The response of `GET /snapshots/{name}/space`. Replicas are not counted.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SnapshotSpaceReport {
    /// The bytes that deleting only this snapshot would free.
    pub unique_bytes: u64,
    /// The bytes that it retains together with other snapshots.
    pub shared_bytes: u64,
    /// The 50 largest directories, followed by the remainder.
    pub directories: Vec<RetainedInDirectory>,
}
