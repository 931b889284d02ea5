//! The limits that `apply` consults besides the rows. They are part of the state machine: every node must decide alike,
//! so a change needs a feature level.

use super::fault::StorageFault;

/// The feature levels, each with what it brought. A cluster has the highest that all its members know, and does nothing of those
/// above: every node must decide alike. The newest is the last.
pub mod level {
    /// Everything up to [`LogBody::Refuse`](crate::LogBody::Refuse). A new cluster has it until its leader raises it, at once.
    pub const FIRST: u32 = 1;
    /// [`LogBody::SetReplicas`](crate::LogBody::SetReplicas), [`LogBody::Audit`](crate::LogBody::Audit), and a root directory whose
    /// times are not those of 1970.
    pub const AUDITS: u32 = 2;
    /// The work of every command is bounded ([`ApplyResult::Crowded`](crate::ApplyResult::Crowded)); fragmented files are noted and
    /// rewritten ([`LogBody::Rewrite`](crate::LogBody::Rewrite)); every write drops file capabilities; names of extended attributes
    /// must be in a known namespace; [`LogBody::OpenSessionWithKey`](crate::LogBody::OpenSessionWithKey) to
    /// [`LogBody::NoteSilences`](crate::LogBody::NoteSilences), with an unlink that writes no row for each session; the time of a
    /// write is not after the stamp of its command.
    pub const BOUNDED_WORK: u32 = 3;
    /// [`Operation::Locks`](quorumfs_proto::Operation::Locks) and [`Operation::HeldBack`](quorumfs_proto::Operation::HeldBack); a
    /// write changes ctime to the time of the program's write.
    pub const LOCKS: u32 = 4;
    /// [`Operation::Allocate`](quorumfs_proto::Operation::Allocate), [`Operation::CopyRange`](quorumfs_proto::Operation::CopyRange)
    /// and [`Operation::Accessed`](quorumfs_proto::Operation::Accessed),
    /// [`RenameMode::Whiteout`](quorumfs_proto::command::RenameMode::Whiteout), and access control lists.
    pub const RANGES: u32 = 5;
    /// Quotas ([`Operation::SetQuota`](quorumfs_proto::Operation::SetQuota)), and
    /// [`Operation::Allocate`](quorumfs_proto::Operation::Allocate) sets space aside.
    pub const QUOTAS: u32 = 6;
    /// Tokens ([`LogBody::SetToken`](crate::LogBody::SetToken)).
    pub const TOKENS: u32 = 7;
    /// [`Operation::Remove`](quorumfs_proto::Operation::Remove), [`Operation::CreateApart`](quorumfs_proto::Operation::CreateApart),
    /// [`Operation::Require`](quorumfs_proto::Operation::Require) and [`Operation::LockPath`](quorumfs_proto::Operation::LockPath).
    pub const CONDITIONS: u32 = 8;
    /// Snapshots ([`Operation::Snapshot`](quorumfs_proto::Operation::Snapshot)); no new entry is called `.snapshots`.
    pub const SNAPSHOTS: u32 = 9;
    /// [`Operation::ReserveInodes`](quorumfs_proto::Operation::ReserveInodes) and
    /// [`Operation::HeldBackWrite`](quorumfs_proto::Operation::HeldBackWrite).
    pub const JOURNALS: u32 = 10;
    /// [`Operation::SetDurability`](quorumfs_proto::Operation::SetDurability); a cluster that is founded at this level has `fsync`.
    pub const DURABILITY: u32 = 11;
    /// The highest that this program knows.
    pub const NEWEST: u32 = DURABILITY;
}

/// Most locks on paths: taking one looks at all, to remove those that have ended.
pub(super) const PATH_LOCKS_MAX: usize = if cfg!(test) { 4 } else { 4096 };

/// Most tokens: a command that sets one reads the keys of all.
pub(super) const TOKENS_MAX: usize = if cfg!(test) { 3 } else { 10_000 };

/// Most quotas: all are in memory.
pub(super) const QUOTAS_MAX: usize = if cfg!(test) { 4 } else { 10_000 };

/// Most extents (or pins, or extended attributes) that one command may free beyond those it overwrites; the rest is
/// left to [`LogBody::ReclaimUnlinked`](crate::LogBody::ReclaimUnlinked). A few milliseconds of work. (The tests of
/// this crate set it so low that the steps are needed.)
pub const COMMAND_FREED_EXTENTS_MAX: u32 = if cfg!(test) { 3 } else { 4096 };

/// Most cuts of a file: a further truncation waits until the older ones have been processed.
pub(super) const CUTS_MAX: usize = if cfg!(test) { 3 } else { 64 };

/// Refuses a feature level that this program does not know: it would not know all of the state.
pub(super) fn check_feature_level(level: u32) -> Result<(), StorageFault> {
    match level <= level::NEWEST {
        true => Ok(()),
        false => Err(StorageFault::UnknownFeatures {
            found: level,
            known: level::NEWEST,
        }),
    }
}
