//! Piggybacking: a synchronous operation is sent in the same command as the deferred writes that were queued
//! before it.
//!
//! Deferred writes must never wait for another session. The leader therefore drops the piggybacked operation
//! if it cannot be proposed immediately, and the sender detects this from the missing result.

use super::{Command, Operation, Target};

impl Operation {
    /// Whether the operation may share a command with deferred writes.
    pub fn may_be_piggybacked(&self) -> bool {
        matches!(self, Operation::Create { .. } | Operation::Rename { .. })
    }

    /// Whether the operation sets an ACL that a piggybacked creation inherits. From [`crate::level::TEAMS`]
    /// on, such operations may follow the deferred writes, and are dropped with the creation.
    pub fn completes_piggyback(&self) -> bool {
        matches!(
            self,
            Operation::SetXattr {
                inode: Target::Created(0),
                ..
            }
        )
    }
}

impl Command {
    /// Whether the first operation is a piggybacked one.
    pub fn has_piggyback(&self) -> bool {
        matches!(&self.operations[..], [first, Operation::DeferredWrite { .. }, ..] if first.may_be_piggybacked())
    }
}
