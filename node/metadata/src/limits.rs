//! The limits that `apply` enforces. They are part of the replicated state machine, so changing one needs a
//! new feature level.

pub use quorumfs_proto::level;

use super::fault::StorageFault;

/// Maximum number of path locks. Acquiring a lock scans all of them to delete those that have ended.
pub(super) const PATH_LOCKS_MAX: usize = if cfg!(test) { 4 } else { 4096 };

/// Maximum number of tokens. It is limited because a command that sets a token reads the keys of all tokens.
/// From level 43 on, a user's account is added regardless.
pub(super) const TOKENS_MAX: usize = if cfg!(test) { 3 } else { 10_000 };
/// Maximum number of share links of one token.
pub(super) const LINKS_MAX: usize = if cfg!(test) { 5 } else { 10_000 };
/// Maximum number of rows that the move of a directory into a trash reads to end the share links in it.
pub(super) const TRASHED_ROWS_MAX: usize = 16_384;

/// How far the deferred changes of confined sessions may exceed a quota: the full queues of eight evicted
/// mounts.
pub(super) const OVERDRAFT_BYTES_MAX: u64 = 64 << 20;
pub(super) const OVERDRAFT_INODES_MAX: u64 = if cfg!(test) { 2 } else { 16_384 };

/// Maximum number of live sessions of one mount token, and of all mount tokens. The rest is left for other
/// mounts and the nodes.
pub(super) const TOKEN_SESSIONS_MAX: usize = if cfg!(test) { 3 } else { 1024 };
pub(super) const CONFINED_SESSIONS_MAX: usize = if cfg!(test) { 5 } else { 3584 };

/// A mount token with this many blocks of unused inode numbers gets no more. A mount leaves one or two behind
/// when it ends.
pub(super) const RESERVED_BLOCKS_MAX: usize = if cfg!(test) { 4 } else { 16_384 };
/// From [`level::IDENTITIES`] on, one of those blocks stops counting in this time. At that rate, the numbers
/// last for three centuries.
pub(super) const RESERVED_BLOCK_S: u64 = 10;

/// A step of a recount ends early after it has read this many ancestors of its directories.
pub(super) const COUNTED_ANCESTORS_MAX: u32 = if cfg!(test) { 100 } else { 16_384 };

/// Maximum number of quotas. It is limited because all quotas are kept in memory.
pub(super) const QUOTAS_MAX: usize = if cfg!(test) { 4 } else { 10_000 };

/// Maximum number of extents, pins or extended attributes that one command may free beyond those it
/// overwrites, which is a few milliseconds of work.
/// [`LogBody::ReclaimUnlinked`](crate::LogBody::ReclaimUnlinked) frees the rest. Unit tests use a low value
/// to exercise those steps.
pub const COMMAND_FREED_EXTENTS_MAX: u32 = if cfg!(test) { 3 } else { 4096 };

/// From [`level::FULL_DISKS`] on, a client's command frees at most this many extents beyond those it
/// overwrites. The row of each one's chunk may be on a page of its own, and all these pages must fit the
/// reserve of a full disk.
pub const CALL_FREED_EXTENTS_MAX: u32 = if cfg!(test) { 3 } else { 512 };

/// The number of rows that one step of freeing inodes may take on, so that its flush fits the reserve of a
/// full disk. The largest row is an extended attribute that moves to the history, and takes 128 KiB there.
/// From [`level::FULL_DISKS`] on, this also limits the release of unlinked inodes.
pub const RECLAIM_WORK_MAX: u32 = 32;

/// Maximum number of entries of a directory that a listing sorts in memory. Only a larger directory can get
/// an index.
pub(super) const UNSORTED_ENTRIES_MAX: usize = if cfg!(test) { 4 } else { 4096 };

/// The number of entries that one command copies into an index, which is a few milliseconds of work.
pub(super) const SORTED_PER_STEP: usize = if cfg!(test) { 3 } else { 512 };

/// Maximum number of unfinished truncations of a file. A further truncation waits until the older ones have
/// been processed.
pub(super) const CUTS_MAX: usize = if cfg!(test) { 3 } else { 64 };

/// Rejects a feature level that this version does not support, since it could not interpret all of the state.
pub(super) fn check_feature_level(level: u32) -> Result<(), StorageFault> {
    match level <= level::NEWEST {
        true => Ok(()),
        false => Err(StorageFault::UnknownFeatures {
            found: level,
            known: level::NEWEST,
        }),
    }
}
