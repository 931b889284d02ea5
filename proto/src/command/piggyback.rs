//! Piggybacking: mounts of 0.5.0 send a synchronous operation in the same command as the deferred writes that
//! were queued before it. Only the leader uses this module, and only for those mounts.
//!
//! The leader drops that operation. The sender detects this from the missing result, and sends it again
//! alone.

use super::{Command, Operation, Target};

impl Command {
    /// Removes the piggybacked operation, if there is one, and the ACLs that it would inherit.
    pub fn drop_piggyback(&mut self) {
        use Operation::{Create, DeferredWrite, Rename, SetXattr};
        if let [Create { .. } | Rename { .. }, DeferredWrite { .. }, ..] = &self.operations[..] {
            self.operations.remove(0);
            let created = Target::Created(0);
            self.operations
                .retain(|operation| !matches!(operation, SetXattr { inode, .. } if *inode == created));
        }
    }
}
