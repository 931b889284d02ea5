//! The limits that `apply` consults besides the rows. They are part of the state machine: every node must decide alike,
//! so a change needs a feature level.

pub use quorumfs_proto::level;

use super::fault::StorageFault;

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
