//! The endpoints of snapshots and version history.

use super::declaration::endpoints;
use super::description::{INVALID_REQUEST, NO_LEADER, NO_QUORUM, NO_SUCH_SNAPSHOT};
use crate::journal::{UndoRequest, Undone};
use crate::snapshots::{
    CreatedSnapshot, DetailedSnapshot, ExclusionsView, NewSnapshot, NewSnapshotLock, NewSnapshotSettings,
    PurgeProgress, PurgeRequest, Purged, RestoreRequest, Restored, ScheduleView, SnapshotSettingsView,
    SnapshotSpaceReport, SnapshotsView, VersionsView,
};

endpoints! {
    tag: "snapshots";

    /// Lists the snapshots, with their schedule and settings.
    ListSnapshots {
        route: Get "/snapshots",
        requires: Cluster(Read),
        response: SnapshotsView,
        statuses: [200 => "The snapshots", NO_QUORUM],
    }

    /// Creates a snapshot of the entire filesystem, including writes that mounts have deferred.
    CreateSnapshot<'a> {
        route: Post "/snapshots",
        requires: AllFiles(Admin),
        body: &'a NewSnapshot,
        response: CreatedSnapshot,
        statuses: [
            201 => "The snapshot was created",
            INVALID_REQUEST,
            409 => "The name is taken, or the limit of 4,096 snapshots has been reached",
            NO_QUORUM,
        ],
    }

    /// Returns one snapshot.
    GetSnapshot<'a> {
        route: Get "/snapshots/{name}",
        requires: Cluster(Read),
        backup_jobs: All,
        parameters: { name: &'a str = "The name of the snapshot" },
        response: DetailedSnapshot,
        statuses: [200 => "The snapshot", INVALID_REQUEST, NO_SUCH_SNAPSHOT, NO_QUORUM],
    }

    /// Deletes a snapshot. Data that nothing else references is freed in the background.
    DeleteSnapshot<'a> {
        route: Delete "/snapshots/{name}",
        requires: AllFiles(Admin),
        parameters: { name: &'a str = "The name of the snapshot" },
        statuses: [
            204 => "The snapshot was deleted",
            409 => "The snapshot is locked",
            INVALID_REQUEST,
            NO_SUCH_SNAPSHOT,
            NO_QUORUM,
        ],
    }

    /// Locks a snapshot, or extends its lock. Nobody can delete a locked snapshot or shorten its lock.
    LockSnapshot<'a> {
        route: Put "/snapshots/{name}/lock",
        requires: AllFiles(Admin),
        parameters: { name: &'a str = "The name of the snapshot" },
        body: &'a NewSnapshotLock,
        response: DetailedSnapshot,
        statuses: [
            200 => "The snapshot is locked",
            NO_SUCH_SNAPSHOT,
            409 => "The snapshot is locked until a later time",
            INVALID_REQUEST,
            NO_QUORUM,
        ],
    }

    /// Returns the space that a snapshot retains, by directory.
    GetSnapshotSpace<'a> {
        route: Get "/snapshots/{name}/space",
        requires: AllFiles(Read),
        parameters: { name: &'a str = "The name of the snapshot" },
        response: SnapshotSpaceReport,
        statuses: [200 => "The retained bytes", 400 => "The name is invalid", NO_SUCH_SNAPSHOT, NO_LEADER],
    }

    /// Sets the schedule of automatic snapshots. Automatic snapshots that it no longer retains are deleted
    /// within a minute.
    SetSnapshotSchedule<'a> {
        route: Put "/snapshot-schedule",
        requires: Cluster(Admin),
        body: &'a ScheduleView,
        statuses: [204 => "The schedule was set", INVALID_REQUEST, NO_QUORUM],
    }

    /// Returns the snapshot settings.
    GetSnapshotSettings {
        route: Get "/snapshot-settings",
        requires: Cluster(Read),
        response: SnapshotSettingsView,
        statuses: [200 => "The settings", NO_QUORUM],
    }

    /// Changes the snapshot settings.
    ChangeSnapshotSettings<'a> {
        route: Put "/snapshot-settings",
        requires: Cluster(Admin),
        body: &'a NewSnapshotSettings,
        statuses: [204 => "The settings were changed", INVALID_REQUEST, NO_QUORUM],
    }

    /// Lists the directories that are excluded from snapshots.
    ListExclusions {
        route: Get "/snapshot-exclusions",
        requires: AllFiles(Read),
        response: ExclusionsView,
        statuses: [200 => "The exclusions", NO_QUORUM],
    }

    /// Excludes a directory, which is empty in future snapshots and missing from their backups. Existing
    /// snapshots are not changed.
    AddExclusion<'a> {
        route: Put "/snapshot-exclusions/{*path}",
        empty_path: ["/"],
        requires: AllFiles(Admin),
        parameters: { path: &'a [u8] = "The directory" },
        statuses: [
            204 => "The directory is excluded",
            400 => "The path is invalid, or is the root",
            404 => "The directory does not exist",
            409 => "The path is not a directory, or there are too many exclusions",
            NO_QUORUM,
        ],
    }

    /// Includes an excluded directory in future snapshots again.
    RemoveExclusion<'a> {
        route: Delete "/snapshot-exclusions/{*path}",
        empty_path: ["/"],
        requires: AllFiles(Admin),
        parameters: { path: &'a [u8] = "The directory" },
        statuses: [
            204 => "The exclusion has ended",
            400 => "The path is invalid, or is the root",
            404 => "The directory does not exist, or has no exclusion of its own",
            409 => "The path is not a directory",
            NO_QUORUM,
        ],
    }

    /// Permanently removes a file or a directory tree from all snapshots and from the journal. The live
    /// filesystem is not changed.
    PurgePath<'a> {
        route: Post "/snapshot-purge/{*path}",
        empty_path: ["/"],
        requires: AllFiles(Admin),
        recorded: WithoutSubject,
        parameters: { path: &'a [u8] = "The file or directory, which may have been deleted" },
        body: &'a PurgeRequest,
        response: Purged,
        statuses: [
            200 => "The result of the dry run",
            202 => "The path was removed, and its data is being freed",
            INVALID_REQUEST,
            404 => "Neither a snapshot nor the journal contains the path",
            409 => "A locked snapshot contains the path, or there are too many purges",
            NO_QUORUM,
        ],
    }

    /// Reports whether the data of a purge is still being freed.
    GetPurgeProgress {
        route: Get "/snapshot-purge",
        requires: AllFiles(Read),
        response: PurgeProgress,
        statuses: [200 => "The state", NO_QUORUM],
    }

    /// Restores a file or directory tree from a snapshot.
    ///
    /// File data is shared with the snapshot, not copied. Before anything is replaced, a new snapshot is
    /// taken. `/copies` reports the progress. An administrator's restore to the original path also revives
    /// the mount tokens and the public access of deleted directories. No restore lifts a public access block,
    /// and a token with a fixed owner makes a copy with that user's permissions, which keeps the owner, mode
    /// and ACLs of existing entries.
    RestorePath<'a> {
        route: Post "/restore/{*path}",
        empty_path: ["/"],
        requires: Path(Write),
        parameters: {
            path: &'a [u8] = "The file or directory, which may have been deleted; empty for the root",
        },
        body: &'a RestoreRequest,
        response: Restored,
        statuses: [
            200 => "The result of the restore or dry run",
            INVALID_REQUEST,
            404 => "No matching snapshot contains the path",
            409 => "The destination conflicts with an existing entry, has uncommitted \
                changes or a file that is in use, or a version must be specified",
            423 => "The path is locked by a WebDAV client",
            NO_QUORUM,
            507 => "There is no space, or a quota is exceeded",
        ],
    }

    /// Reverts the changes that one user, machine or token has made at or below a path since a time.
    ///
    /// Everybody else's changes stay, and so do those of the actor that conflict with them or that no
    /// snapshot can revert; the response lists these. Before anything is changed, a new snapshot is taken.
    /// `/copies` reports the progress. A repeated request skips what is done.
    UndoChanges<'a> {
        route: Post "/undo/{*path}",
        empty_path: ["/"],
        requires: Path(Write),
        parameters: {
            path: &'a [u8] = "The file or directory, which may have been deleted; empty for the root",
        },
        body: &'a UndoRequest,
        response: Undone,
        statuses: [
            200 => "The result of the undo or dry run, which is complete if `kept_total` is 0",
            400 => "The request is invalid, the name is ambiguous, or there are more than 200,000 changes",
            404 => "Nobody of that name has made a change there since that time",
            409 => "A mount is still committing changes",
            501 => "The cluster has no journal yet",
            NO_QUORUM,
            507 => "There is no space",
        ],
    }

    /// Lists the earlier versions of a file or directory, and the entries deleted from a directory.
    ListVersions<'a> {
        route: Get "/versions/{*path}",
        empty_path: ["/"],
        requires: Path(Read),
        parameters: {
            path: &'a [u8] = "The file or directory, which may have been deleted; empty for the root",
            recursive: Option<bool> =
                "Whether to list the entries deleted from subdirectories too; false by default",
        },
        response: VersionsView,
        statuses: [
            200 => "The versions",
            INVALID_REQUEST,
            404 => "The path exists neither now nor in any snapshot",
            NO_QUORUM,
        ],
    }
}
