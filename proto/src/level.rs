//! Feature levels, oldest first, each with the behavior that it introduces.
//!
//! A cluster runs at the highest level that all its members support, and at least at [`OLDEST`]. It uses no
//! feature of a higher level, because every node must apply the log identically. The levels below `OLDEST`
//! matter only for replaying old logs.

/// All log entries up to `LogBody::Refuse`. A new cluster starts here, and its first leader raises the level
/// immediately.
pub const FIRST: u32 = 1;
/// `LogBody::SetReplicas` and `LogBody::Audit`. The root directory gets real timestamps instead of the epoch.
pub const AUDITS: u32 = 2;
/// The work of every command is bounded (`ApplyResult::TooFragmented`), and fragmented files are rewritten
/// (`LogBody::Rewrite`). Every write drops file capabilities, and its mtime is capped at the time of its
/// command. Extended attributes must be in a known namespace. Adds `LogBody::OpenSessionWithKey` through
/// `LogBody::NoteSilences`, so an unlink no longer writes a row per session.
///
/// A command frees or replaces at most 4,096 extents beyond its own, a file has at most 64 cuts, and a rename
/// visits at most 16,384 ancestors. Freeing an orphan resumes where its last step ended. An inode has at most
/// 1,024 extended attributes, in the namespaces `user.`, `trusted.` and `security.`. A truncation also drops
/// file capabilities.
pub const BOUNDED_WORK: u32 = 3;
/// `Operation::Locks` and `Operation::Deferred`; a write changes ctime to the time of the application's
/// write. The ctime still always increases.
pub const LOCKS: u32 = 4;
/// `Operation::Allocate`, `Operation::CopyRange` and `Operation::Accessed`, `RenameMode::Whiteout`, and
/// access control lists.
pub const RANGES: u32 = 5;
/// Quotas (`Operation::SetQuota`). `Operation::Allocate` reserves space.
pub const QUOTAS: u32 = 6;
/// Tokens (`LogBody::SetToken`).
pub const TOKENS: u32 = 7;
/// `Operation::Remove`, `Operation::CreateDetached`, `Operation::Require` and `Operation::LockPath`. A
/// cluster that is upgraded from a level between 2 and 6 requires no REST token until its first token is
/// created.
pub const CONDITIONS: u32 = 8;
/// Snapshots (`Operation::Snapshot`). The name `.snapshots` is reserved. `Operation::CopyRange` can copy from
/// a snapshot.
pub const SNAPSHOTS: u32 = 9;
/// `Operation::ReserveInodes` and `Operation::DeferredWriteV1`. A deferred creation uses a reserved inode
/// number.
pub const WRITE_BACK: u32 = 10;
/// `Operation::SetDurability`. Clusters bootstrapped at this level or later default to `fsync`.
pub const DURABILITY: u32 = 11;
/// `Operation::DeferredPermissions`.
pub const PERMISSIONS: u32 = 12;
/// Write leases are recorded in the log (`Operation::RecordWriteLeases`, `LogBody::WriteLeases`), and none
/// are granted below this level. `Operation::DeferredRemovalV1`, `Operation::DeferredWrite` and
/// `Operation::SetWriteBack`. Quotas do not reject deferred changes. A new cluster allows deferred appends.
pub const WRITE_LEASES: u32 = 13;
/// A new entry may be called `.snapshots` again.
pub const UNRESERVED_NAMES: u32 = 14;
/// Inode rows are written in layout 2, which has separate fields for the quota directory and the removal
/// cursor. `Operation::CreateDetached` also accepts regular files.
pub const RECORDS: u32 = 15;
/// Compaction of partly dead chunks. Snapshot locks and settings, excluded directories and purging.
///
/// Adds `LogBody::Relocate`, `LogBody::WalkOmissions`, `LogBody::FinishPurge`, `LogBody::ObserveTime`,
/// `LogBody::SetTimeBack`, `Operation::AdministerSnapshots`, `Condition::Restoring`, `PastQuery::Details`,
/// the snapshot actions `Omit`, `Lock` and `ChangeSettings`, tables 31 to 33 and inode layout 3.
/// `Operation::CopyRange` writes the `copied` rows. In a new cluster, `Operation::Snapshot` only creates and
/// deletes manual snapshots. The digest covers all rows of `meta`.
pub const SPACE: u32 = 16;
/// The layout table (`LogBody::ChangeLayout`). The row `purge_horizon`.
pub const LAYOUT: u32 = 17;
/// Mount tokens (`LogBody::CreateMountToken`, `LogBody::RemoveMountToken`, `LogBody::OpenScopedSession`) and
/// the cluster key. A quota directory does not move into another quota during a recount.
///
/// Adds tables 34 to 37. During a recount, a new boundary is assigned to its enclosing one immediately, and a
/// step ends after reading 16,384 ancestors. Moving a directory into a removed tree whose top has been freed
/// fails with `NotFound`.
pub const MOUNT_TOKENS: u32 = 18;
/// S3: `Operation::SetObject`, the conditions `Implicit`, `Completing` and `Plain`, `LogBody::SetClusterKey`
/// and the index of sorted names.
///
/// Adds `Operation::SortNames`, tables 38 to 40 and the `uploads` rows of `meta`. A change of the mode, owner
/// or extended attributes of a directory prevents it from being implicit.
pub const OBJECTS: u32 = 19;
/// Dormant locks (`LogBody::ExpireSession`, `Operation::ReclaimLocks`), and the request with which a stopping
/// node has the mounts commit. A queued lock request that would downgrade a lock of its owner is woken
/// instead of granted.
pub const ABSENCES: u32 = 20;
/// Quotas limit the growth of files without a name. Adds layout 2 of `unlinked` and the `unnamed` rows of
/// `meta`.
pub const UNNAMED_QUOTAS: u32 = 21;
/// A layout table whose planner is paused (`LayoutChange::BeginPaused`, `LayoutChange::Resume`). Every
/// cluster gets a table.
pub const PAUSED_LAYOUT: u32 = 22;
/// `Operation::ReplaceContent`, `Operation::SetDefersRewrites` and the row `defers_rewrites`. A new cluster
/// allows deferred rewrites.
pub const REWRITES: u32 = 23;
/// Invitations, revoked keys and the CA's key (`LogBody::ChangeIdentities`).
/// Hard links across boundaries are tracked, and restores may create them. Reaching this level recounts the
/// existing boundaries. Scopes outlive their tokens (`Operation::RebindScopes`, `Operation::EndScope`).
/// During a recount, an emptied directory crosses no boundary. Adds the rows `reserving` and `dead_chunk`,
/// `HeldChunksRequest.digests` and `OperationResult::Unfinished`. A confined session's replies about unlinked
/// inodes may overlap.
pub const IDENTITIES: u32 = 24;
/// Public buckets (`Operation::SetPublic` and the `public` rows of `meta`). A directory that S3 created keeps
/// that mark when its permissions change, and is implicit whenever they add nothing to those of its parent.
pub const PUBLIC_BUCKETS: u32 = 25;
/// Tickets depend on the key that is replaced after a theft, and no longer on the cluster key.
pub const REPLACED_TICKETS: u32 = 26;
/// Services that move between machines.
/// `Condition::Tenure` and `Condition::Version`. A silent mount is evicted even if it holds no write lease.
/// A shared lock marks dormant locks instead of deleting them (`LockOwner::Mark`,
/// `Operation::ReclaimSharedLocks`). Mounts can be fenced (`LogBody::FenceMount`, `LogBody::CloseSession` and
/// the `absent_mount` rows of `meta`).
pub const FAILOVER: u32 = 27;
/// The row `lineage` of `meta` records where each term began. Raft requests carry it, so that nodes notice
/// diverged histories.
pub const LINEAGE: u32 = 28;
/// Backup jobs (`LogBody::ChangeBackupJob` and the `backup_job` rows of `meta`).
pub const BACKUP_JOBS: u32 = 29;
/// Extended attributes and inherited ACLs can be deferred (`Operation::DeferredCreation`,
/// `Operation::DeferredAccess`). API tokens can have an owner (`LogBody::SetTokenWithOwner`). A directory
/// that S3 has made group-writable in a team's directory stays implicit. A step of a recount reads each
/// ancestor once.
pub const TEAMS: u32 = 30;
/// Certificates, thefts and the creators of credentials are recorded (`LogBody::ChangeCredentials`,
/// `LogBody::SetProvenance`, and the rows `credentials` and `provenance` of `meta`).
/// A public bucket's row outlives its directory, and a restore moves it (`Operation::RebindPublicBuckets` and
/// the rows `former_public`). Every node enforces public access blocks.
/// Administrative requests travel in the RPC `Administer`.
pub const THEFT: u32 = 31;
/// `Operation::ChangeSetting`, `Query::Settings` and the `setting` rows of `meta`. The setting
/// `defer_xattrs`.
pub const SETTINGS: u32 = 32;
/// A probe (`Lock::is_probe`) leaves dormant locks as they are. `Condition::Recovering`. A late removal also
/// compares permissions (`Operation::DeferredRemoval`).
pub const CONFLICTS: u32 = 33;
/// Machines are recorded and can be fenced (`LogBody::NoteMachine`, `LogBody::FenceMachine`, and the rows
/// `machine_uses` and `machine_fence` of `meta`).
/// Workers have invitations like mounts, and contact keys (`LogBody::SetContactKey` and the `contact_key`
/// rows of `meta`).
pub const MACHINES: u32 = 34;
/// A deferred `Operation::SetAttributes` may extend a file that has no data. The setting `lock_timeout_s`.
/// The cluster's webhook (`LogBody::SetWebhook` and the row `webhook` of `meta`).
pub const SHARES: u32 = 35;
/// An absent mount keeps its unlinked files (`LogBody::DropDormantHolds`). Its next session takes them over,
/// and proves that no copy of the mount has gone on (`Operation::Resume` and the `successor` rows of `meta`).
pub const RESUMPTION: u32 = 36;
/// Nodes check permissions over HTTP (`Condition::Permissions`, `Query::ListKeysFor`). Tokens can be limited
/// to their own directories, and share links are stored (`LogBody::SetLimitedToken`, `LogBody::SetLink`, and
/// the rows `limited_token` and `share_link` of `meta`).
pub const ACTORS: u32 = 37;
/// Restores from backups are recorded (`LogBody::SetRestore` and the row `restores` of `meta`), and no
/// restore replaces a file that a mount uses (`Query::FileUser`).
pub const RESTORES: u32 = 38;
/// A recount visits only the subtree whose boundary has changed (the `uncounted` rows of `meta`). Listings
/// look up many names at once (`Query::LookupAll`).
pub const SUBTREES: u32 = 39;
/// A node returns the SHA-256 of a chunk that a client with a mount token has put without one.
pub const DIGESTS: u32 = 40;
/// There are users and groups, and the uses of tokens and links are recorded (`LogBody::ChangePeople`,
/// `LogBody::NoteUse`, and the rows `people` and `last_use` of `meta`).
pub const USERS: u32 = 41;
/// A download goes on while its file grows (`Query::Unchanged`, and layout 4 of `inodes`).
pub const GROWING_FILES: u32 = 42;
/// Unlinked inodes can be freed before the rest of a removed tree is unlinked (`LogBody::FreeUnlinked`). A
/// client's command frees so few rows itself that its flush fits the reserve of a full disk.
pub const FULL_DISKS: u32 = 43;
/// A token is one record (`LogBody::CreateCredential`, and layout 2 of `tokens` and `mount_tokens`).
pub const CREDENTIALS: u32 = FULL_DISKS;
/// Homes, team folders and the directories of API tokens are inodes, which reaching this level resolves. Each
/// user and group has a row (`LogBody::EditPeople`), and a membership has limits and a start.
pub const FOLDERS: u32 = FULL_DISKS;
/// The facts of a session's client are fields (`LogBody::OpenClientSession`, and layout 2 of `sessions` and
/// of the rows `absent_mount`).
pub const SESSION_FIELDS: u32 = FULL_DISKS;
/// An inode knows where its names are (layout 5 of `inodes`, table 41, `LogBody::FillPlaces`), and snapshots
/// know how it was deleted (table 42, `Operation::Withdraw`, `Query::Fate`, `PastQuery::Renamed`). A mount
/// token with a fixed owner copies no earlier version of another user's file that has left its scope.
pub const PLACES: u32 = FULL_DISKS;
/// A login can be ended (`LogBody::EndLogin`, and the `logouts` rows of `meta`), and a path lock ends with
/// its user. A user's invitation covers several tokens, whose snapshots begin with the user's access.
pub const LAPTOPS: u32 = FULL_DISKS;
/// A share link is a name in a directory (`Condition::OnBehalfOf`, and the rows `link_anchor` and
/// `linked_name` of `meta`). Reaching this level anchors the existing links.
pub const LINKED_NAMES: u32 = FULL_DISKS;
/// [`crate::rules::team`] applies to a member's mount of a team's folder.
pub const TEAM_FOLDERS: u32 = FULL_DISKS;
/// Changes are recorded with their actors (`LogBody::CallBy`, `LogBody::RecordAct`, `LogBody::TrimJournal`,
/// `Query::Journal` and tables 43 to 47), once every inode has its place.
pub const JOURNAL: u32 = FULL_DISKS;
/// The level of the previous release. A cluster serves nothing below it, and refuses the nodes that lack it.
pub const OLDEST: u32 = GROWING_FILES;
/// The highest level that this version supports.
pub const NEWEST: u32 = FULL_DISKS;
