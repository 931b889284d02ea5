//! An operation that is not deferred, but shares the command of deferred content that must precede it.
//!
//! Deferred content must never wait for another session. So the leader drops such an operation if it cannot be proposed immediately,
//! and the sender learns that from its missing result.

use super::{Command, Operation};

impl Operation {
    /// Whether the operation may share the command of deferred content.
    pub fn may_be_piggybacked(&self) -> bool {
        matches!(self, Operation::Create { .. } | Operation::Rename { .. })
    }
}

impl Command {
    /// Whether the first operation is a piggybacked one.
    pub fn has_piggyback(&self) -> bool {
        matches!(&self.operations[..], [first, Operation::DeferredWrite { .. }, ..] if first.may_be_piggybacked())
    }
}
