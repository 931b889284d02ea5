//! Which names and inodes operations concern.

use super::{Condition, Operation, Target};
use crate::ids::InodeNumber;
use crate::name::Name;

/// Returns the inodes whose change programs of the sender have seen before the command, because it was held back.
pub fn held_back_inodes(operations: &[Operation]) -> Vec<InodeNumber> {
    let mut held_back = Vec::new();
    for (operation, next) in operations.iter().zip(operations.iter().skip(1)) {
        if let Operation::HeldBack { inode, other, .. } = operation {
            held_back.push(*inode);
            held_back.extend(other);
            held_back.extend(next.targets().filter_map(Target::number));
        }
    }
    held_back
}

impl Operation {
    /// Whether it moves or removes directories that it finds by name.
    pub fn moves_directories(&self) -> bool {
        matches!(
            self,
            Operation::Rename { .. } | Operation::RemoveDirectory { .. } | Operation::Remove { .. }
        )
    }

    /// Returns the names that the operation may change, with their directories.
    pub fn names(&self) -> impl Iterator<Item = (&Target, &Name)> {
        let names = match self {
            Operation::Create { parent, name, .. }
            | Operation::Link { parent, name, .. }
            | Operation::Unlink { parent, name, .. }
            | Operation::RemoveDirectory { parent, name }
            | Operation::Remove { parent, name } => [Some((parent, name)), None],
            Operation::Rename {
                from_parent,
                from_name,
                to_parent,
                to_name,
                ..
            } => [Some((from_parent, from_name)), Some((to_parent, to_name))],
            Operation::CreateUnlinked { .. }
            | Operation::ReleaseUnlinked { .. }
            | Operation::Locks { .. }
            | Operation::HeldBack { .. }
            | Operation::SetAttributes { .. }
            | Operation::Write { .. }
            | Operation::Append { .. }
            | Operation::SetXattr { .. }
            | Operation::RemoveXattr { .. }
            | Operation::Allocate { .. }
            | Operation::CopyRange { .. }
            | Operation::Accessed { .. }
            | Operation::SetQuota { .. }
            | Operation::CreateApart { .. }
            | Operation::Require(_)
            | Operation::Snapshot(_)
            | Operation::LockPath { .. } => [None, None],
        };
        names.into_iter().flatten()
    }

    /// Returns the inodes that the operation refers to, except those that it finds by a name.
    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        let inodes = match self {
            Operation::Link { inode, .. }
            | Operation::SetAttributes { inode, .. }
            | Operation::Write { inode, .. }
            | Operation::Append { inode, .. }
            | Operation::SetXattr { inode, .. }
            | Operation::RemoveXattr { inode, .. }
            | Operation::Allocate { inode, .. } => [Some(inode), None],
            Operation::CopyRange { from, to, .. } => [Some(from), Some(to)],
            Operation::CreateApart { parent, .. } | Operation::Require(Condition::Entry { parent, .. }) => {
                [Some(parent), None]
            }
            Operation::Create { .. }
            | Operation::CreateUnlinked { .. }
            | Operation::ReleaseUnlinked { .. }
            // Locks are no part of what leases keep true.
            | Operation::Locks { .. }
            // It is told by the operation that follows.
            | Operation::HeldBack { .. }
            // Nobody is told of times of access.
            | Operation::Accessed { .. }
            // Its attributes stay as they are.
            | Operation::SetQuota { .. }
            | Operation::Unlink { .. }
            | Operation::RemoveDirectory { .. }
            | Operation::Remove { .. }
            | Operation::Rename { .. }
            // No mount keeps them.
            | Operation::Require(Condition::Unlocked { .. })
            | Operation::Snapshot(_)
            | Operation::LockPath { .. } => [None, None],
        };
        let inodes = inodes.into_iter().flatten();
        self.names().map(|(parent, _)| parent).chain(inodes)
    }
}
