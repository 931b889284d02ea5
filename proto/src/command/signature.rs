//! What operations name. What they find by these names, and change, is known when they have run.

use super::{Command, Condition, Operation, Target};
use crate::ids::InodeNumber;
use crate::name::Name;

impl Command {
    /// Returns the operations, each with the inode that was stated before it if it was held back.
    pub fn with_held_back(&self) -> impl Iterator<Item = (Option<InodeNumber>, &Operation)> {
        let stated = self.operations.iter().map(|before| match before {
            Operation::HeldBack { inode, .. } | Operation::HeldBackWrite { inode, .. } => Some(*inode),
            _ => None,
        });
        std::iter::once(None).chain(stated).zip(&self.operations)
    }

    /// Whether programs of the sender have seen a change before the command.
    pub fn is_held_back(&self) -> bool {
        self.with_held_back().any(|(held, _)| held.is_some())
    }

    /// Returns the inodes of these changes.
    pub fn held_back_inodes(&self) -> Vec<InodeNumber> {
        let mut inodes = Vec::new();
        for (held, operation) in self.with_held_back() {
            if let Operation::HeldBack { other, .. } = operation {
                inodes.extend(other);
            } else if let Some(held) = held {
                inodes.push(held);
                inodes.extend(operation.targets().filter_map(Target::number));
            }
        }
        inodes
    }

    /// Whether the command moves or removes directories that it finds by name: which these are, is known when it is applied.
    /// Of an operation that was held back it is certain before.
    pub fn finds_directories(&self) -> bool {
        self.with_held_back()
            .any(|(held, operation)| held.is_none() && operation.moves_directories())
    }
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
            _ => [None, None],
        };
        names.into_iter().flatten()
    }

    /// Returns the file whose content the operation changes.
    pub fn written_file(&self) -> Option<InodeNumber> {
        match self {
            Operation::Write { inode, .. }
            | Operation::Append { inode, .. }
            | Operation::Allocate { inode, .. }
            | Operation::CopyRange { to: inode, .. } => inode.number(),
            Operation::SetAttributes { inode, changes } if changes.size.is_some() => inode.number(),
            _ => None,
        }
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
            | Operation::ReserveInodes { .. }
            | Operation::ReleaseUnlinked { .. }
            // Locks are no part of what leases keep true.
            | Operation::Locks { .. }
            // It is told by the operation that follows.
            | Operation::HeldBack { .. }
            | Operation::HeldBackWrite { .. }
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
            | Operation::SetDurability(_)
            | Operation::LockPath { .. } => [None, None],
        };
        let inodes = inodes.into_iter().flatten();
        self.names().map(|(parent, _)| parent).chain(inodes)
    }
}
