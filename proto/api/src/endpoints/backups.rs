//! The endpoints of backup jobs, and of the transfers and restores of backups.

use super::declaration::endpoints;
use super::description::{
    ANY_OBJECT, BYTES, INVALID_REQUEST, NO_LEADER, NO_QUORUM, NO_SUCH_PATH, NO_SUCH_SNAPSHOT, STARTING, TAR,
};
use super::request::Raw;
use crate::backups::{
    BackupAuthority, BackupBegin, BackupContact, BackupFinish, BackupJobRequest, BackupJobView, NewBackupJob,
};
use crate::people::SavedPeople;
use crate::restores::{OverriddenFiles, ReplacedFiles, RestoreUpdate, RestoredDirectory, UnfinishedRestore};
use crate::snapshots::{EndedLock, RestoredMetadata, SavedMetadata};
use crate::transfer::PresentSettings;

endpoints! {
    tag: "snapshots";

    /// Returns entries of a snapshot to a backup, in a binary format. It changes nothing.
    FetchForBackup<'a> {
        route: Post "/snapshots/{name}/fetch",
        requires: AllFiles(Read),
        backup_jobs: All,
        parameters: {
            name: &'a str = "The name of the snapshot",
            since: Option<&'a str> = "A snapshot from which the backup has files; it need not exist",
        },
        raw_body: None,
        response: Raw as [BYTES],
        statuses: [200 => "The entries", INVALID_REQUEST, NO_SUCH_SNAPSHOT, NO_QUORUM],
    }

    /// Lists a snapshot for a backup, in a binary format.
    ListForBackup<'a> {
        route: Get "/snapshots/{name}/listing",
        requires: AllFiles(Read),
        backup_jobs: All,
        parameters: { name: &'a str = "The name of the snapshot" },
        response: Raw as [BYTES],
        statuses: [200 => "The listing", INVALID_REQUEST, NO_SUCH_SNAPSHOT, NO_QUORUM],
    }

    /// Returns a snapshot as a stream for `quorumfs snapshot receive`, or for tar.
    ///
    /// With `since` and `Accept: application/x-tar; format=2`, files are sent as deltas against their earlier
    /// versions, which tar cannot unpack.
    StreamSnapshot<'a> {
        route: Get "/snapshots/{name}/stream",
        requires: AllFiles(Read),
        parameters: {
            name: &'a str = "The name of the snapshot",
            since: Option<&'a str> =
                "Send only the changes since this snapshot, which the receiver must have",
        },
        response: Raw as [TAR],
        statuses: [200 => "The stream", INVALID_REQUEST, NO_SUCH_SNAPSHOT, NO_QUORUM],
    }

    /// Restores the S3 metadata of a file or directory that was copied from a backup.
    ///
    /// The node reads the whole file to check that the metadata belongs to it.
    RestoreS3Metadata<'a> {
        route: Put "/s3-metadata/{*path}",
        requires: Cluster(Admin),
        recorded: Never,
        parameters: { path: &'a [u8] = "The file or directory" },
        body: &'a SavedMetadata,
        response: RestoredMetadata,
        statuses: [
            200 => "The path has S3 metadata",
            400 => "The path or the metadata is invalid",
            NO_SUCH_PATH,
            409 => "The metadata belongs to other data",
            503 => "Timed out waiting for a quorum or for the file's data",
        ],
    }

    /// Returns the present quotas, exclusions, public buckets and snapshot settings, as a backup saves them.
    GetPresentSettings {
        route: Get "/restores/settings",
        requires: Cluster(Admin),
        response: PresentSettings as [ANY_OBJECT],
        statuses: [200 => "The settings", NO_QUORUM],
    }

    /// Checks that nobody uses the files that a restore is about to replace or remove.
    CheckReplacedFiles<'a> {
        route: Post "/restores/replaced-files",
        requires: Cluster(Admin),
        recorded: Never,
        body: &'a ReplacedFiles,
        statuses: [
            204 => "No mount writes or locks them",
            INVALID_REQUEST,
            409 => "A mount uses one of them, or does not respond",
            NO_QUORUM,
        ],
    }

    /// Ends the WebDAV locks on the files that a restore is about to replace or remove.
    OverrideLocks<'a> {
        route: Post "/restores/overridden-locks",
        requires: Cluster(Admin),
        body: &'a OverriddenFiles,
        response: Vec<EndedLock>,
        statuses: [200 => "The locks", INVALID_REQUEST, NO_QUORUM],
    }

    /// Gives the tokens, the user or the team of a deleted directory its restored copy. Does nothing if it
    /// had none.
    ReviveMountTokens<'a> {
        route: Post "/restores/mount-tokens",
        requires: Cluster(Admin),
        body: &'a RestoredDirectory,
        statuses: [204 => "Any such tokens have the copy", INVALID_REQUEST, NO_QUORUM],
    }

    /// Adds the users and groups of a backup that the cluster has never had, without passwords. Their
    /// directories are not changed.
    RestorePeople<'a> {
        route: Put "/restores/people",
        requires: Cluster(Admin),
        body: &'a SavedPeople,
        statuses: [
            204 => "They all exist",
            404 => "A user is a member of an unknown group",
            409 => "Somebody else has one of the names or IDs, so none was added",
            NO_LEADER,
        ],
    }

    /// Returns the unfinished restores from backups.
    ListRestores {
        route: Get "/restores",
        requires: Cluster(Admin),
        response: Vec<UnfinishedRestore>,
        statuses: [200 => "The restores, oldest first", NO_LEADER],
    }

    /// Records an attempt to restore a path from a backup, or the end of that restore.
    ///
    /// Until the end, the status reports the restore, and backups mark the path as half restored.
    UpdateRestore<'a> {
        route: Put "/restores",
        requires: Cluster(Admin),
        body: &'a RestoreUpdate,
        statuses: [
            204 => "The state was recorded",
            INVALID_REQUEST,
            409 => "Too many restores are unfinished",
            NO_LEADER,
        ],
    }

    /// Returns the backup jobs.
    ListBackupJobs {
        route: Get "/backups",
        requires: Cluster(Read),
        response: Vec<BackupJobView>,
        statuses: [200 => "The jobs, sorted by name", NO_LEADER],
    }

    /// Adds a backup job.
    ///
    /// Its token reads the snapshots of its directory, and begins and finishes the job's runs.
    AddBackupJob<'a> {
        route: Post "/backups",
        requires: Cluster(Admin),
        body: &'a BackupJobRequest,
        response: NewBackupJob,
        statuses: [
            201 => "The job was added",
            NO_SUCH_PATH,
            409 => "The name is taken, or there are too many jobs",
            NO_LEADER,
        ],
    }

    /// Returns a backup job, with the cluster's current addresses and CAs.
    GetBackupJob<'a> {
        route: Get "/backups/{name}",
        requires: Cluster(Read),
        backup_jobs: Named,
        parameters: {
            name: &'a str = "The name of the job",
            mount: Option<bool> = "Fail unless the job may mount its directory",
        },
        response: BackupContact,
        statuses: [
            200 => "The job",
            404 => "There is no such job",
            409 => "The job may not mount",
            NO_LEADER,
        ],
    }

    /// Removes a backup job, with its token and its snapshots.
    RemoveBackupJob<'a> {
        route: Delete "/backups/{name}",
        requires: Cluster(Admin),
        parameters: { name: &'a str = "The name of the job" },
        statuses: [204 => "The job was removed", 404 => "There is no such job", NO_LEADER],
    }

    /// Begins a run of a backup job with a new pending snapshot, and abandons any earlier run.
    BeginBackup<'a> {
        route: Post "/backups/{name}/begin",
        requires: Cluster(Admin),
        backup_jobs: Named,
        parameters: { name: &'a str = "The name of the job" },
        body: &'a BackupBegin,
        response: BackupJobView,
        statuses: [
            200 => "The job, with its pending snapshot",
            404 => "There is no such job, or its directory is missing",
            409 => "There are too many snapshots, or the job may not mount",
            NO_LEADER,
        ],
    }

    /// Reports the result of a run, or an error that has prevented one.
    FinishBackup<'a> {
        route: Post "/backups/{name}/finish",
        requires: Cluster(Admin),
        backup_jobs: Named,
        parameters: { name: &'a str = "The name of the job" },
        body: &'a BackupFinish,
        statuses: [
            204 => "The result was recorded",
            404 => "There is no such job",
            409 => "Another run has begun since",
            NO_LEADER,
        ],
    }

    /// Reports that a verification has found the backup intact.
    RecordBackupVerification<'a> {
        route: Post "/backups/{name}/verification",
        requires: Cluster(Admin),
        backup_jobs: Named,
        parameters: { name: &'a str = "The name of the job" },
        statuses: [204 => "The time was recorded", 404 => "There is no such job", NO_LEADER],
    }

    /// Returns the cluster's CAs to a backup machine or worker that cannot verify the node, and so must not
    /// send its token.
    ///
    /// The key of the MAC is the SHA-256 of the last run's `contact_secret` or, before the first run, of the
    /// token's last part. A worker sets its key with `/contact-key`.
    GetBackupAuthority<'a> {
        route: Get "/backup-authority/{id}/{nonce}",
        requires: Public,
        parameters: {
            id: &'a str = "The ID of the machine's token, in hexadecimal",
            nonce: &'a str = "Random letters and digits, which prevent a replay",
        },
        response: BackupAuthority,
        statuses: [
            200 => "The certificates",
            404 => "The token has no contact key, the nonce is invalid, or the cluster does not use TLS",
            STARTING,
        ],
    }
}
