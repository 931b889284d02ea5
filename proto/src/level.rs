//! The feature levels, each with what it brought. A cluster has the highest that all its members know, and does nothing of those
//! above: every node must decide alike. The newest is the last.

/// Everything up to `LogBody::Refuse`. A new cluster has it until its leader raises it, at once.
pub const FIRST: u32 = 1;
/// `LogBody::SetReplicas`, `LogBody::Audit`, and a root directory whose times are not those of 1970.
pub const AUDITS: u32 = 2;
/// The work of every command is bounded (`ApplyResult::TooFragmented`); fragmented files are noted and rewritten (`LogBody::Rewrite`);
/// every write drops file capabilities; names of extended attributes must be in a known namespace; `LogBody::OpenSessionWithKey`
/// to `LogBody::NoteSilences`, with an unlink that writes no row for each session; the time of a write is not after the stamp of
/// its command.
pub const BOUNDED_WORK: u32 = 3;
/// `Operation::Locks` and `Operation::Deferred`; a write changes ctime to the time of the program's write.
pub const LOCKS: u32 = 4;
/// `Operation::Allocate`, `Operation::CopyRange` and `Operation::Accessed`, `RenameMode::Whiteout`, and access control lists.
pub const RANGES: u32 = 5;
/// Quotas (`Operation::SetQuota`), and `Operation::Allocate` sets space aside.
pub const QUOTAS: u32 = 6;
/// Tokens (`LogBody::SetToken`).
pub const TOKENS: u32 = 7;
/// `Operation::Remove`, `Operation::CreateDetached`, `Operation::Require` and `Operation::LockPath`.
pub const CONDITIONS: u32 = 8;
/// Snapshots (`Operation::Snapshot`); no new entry is called `.snapshots`.
pub const SNAPSHOTS: u32 = 9;
/// `Operation::ReserveInodes` and `Operation::DeferredWriteV1`.
pub const WRITE_BACK: u32 = 10;
/// `Operation::SetDurability`; a cluster that is founded at this level has `fsync`.
pub const DURABILITY: u32 = 11;
/// `Operation::DeferredPermissions`.
pub const PERMISSIONS: u32 = 12;
/// Write leases are recorded in the log (`Operation::RecordWriteLeases`, `LogBody::WriteLeases`), and none are granted below this
/// level. `Operation::DeferredRemoval`, `Operation::DeferredWrite` and `Operation::SetWriteBack`. Quotas do not reject deferred changes.
pub const WRITE_LEASES: u32 = 13;
/// A new entry may be called `.snapshots` again.
pub const UNRESERVED_NAMES: u32 = 14;
/// Inode rows are written in layout 2, which has separate fields for the quota directory and the removal cursor.
/// `Operation::CreateDetached` also accepts regular files.
pub const RECORDS: u32 = 15;
/// The highest level that this version supports.
pub const NEWEST: u32 = RECORDS;
