//! Piggybacking: mounts of 0.5.0 send a synchronous operation in the same command as the deferred writes that
//! were queued before it. Only the leader uses this module, and only for those mounts.
//!
//! Deferred writes must never wait for another session. The leader therefore drops the piggybacked operation
//! if it cannot be proposed immediately, and the sender detects this from the missing result.

use super::{Command, Operation, Target};

impl Operation {
    /// Whether the operation sets an ACL that a piggybacked creation inherits. Such operations follow the
    /// deferred writes, and are dropped with the creation.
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
        matches!(
            &self.operations[..],
            [
                Operation::Create { .. } | Operation::Rename { .. },
                Operation::DeferredWrite { .. },
                ..
            ]
        )
    }
}
