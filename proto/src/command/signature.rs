//! What is known of an operation before it runs: one line for each, which all ask who must decide something before `apply` has.
//!
//! They are the leader (whose write leases are recalled, whether the disks have room, whether all nodes know the operation) and a
//! mount (what it must not answer from memory meanwhile). What an operation has found and changed, its outcome says. The tests of the
//! state machine hold each command that they apply against its signature.

use super::{Command, Condition, Operation, RenameMode, Target};
use crate::ids::InodeNumber;
use crate::level;
use crate::name::Name;

impl Operation {
    /// Returns what is known of it before it runs.
    pub fn signature(&self) -> Signature<'_> {
        use {ContentUse as Content, NameUse as Named};
        let it = Signature::default();
        match self {
            Operation::Create { parent, name, .. } => it.name(parent, name, Named::New).grows(),
            Operation::CreateUnlinked { .. } => it.grows(),
            Operation::Link {
                inode, parent, name, ..
            } => it.name(parent, name, Named::Given).on(inode).grows(),
            Operation::Unlink { parent, name, .. } => it.name(parent, name, Named::Removed),
            Operation::RemoveDirectory { parent, name } => it.name(parent, name, Named::Removed).moves(),
            Operation::Remove { parent, name } => {
                let it = it.name(parent, name, Named::Removed);
                it.moves().since(level::CONDITIONS)
            }
            Operation::Rename {
                from_parent,
                from_name,
                to_parent,
                to_name,
                mode,
                ..
            } => {
                let left = match mode {
                    RenameMode::Replace | RenameMode::NoReplace => Named::Removed,
                    RenameMode::Exchange => Named::Exchanged,
                    RenameMode::Whiteout => Named::Whiteout,
                };
                let it = it.name(from_parent, from_name, left);
                it.name(to_parent, to_name, Named::Given).moves()
            }
            Operation::SetAttributes { inode, changes } if changes.size.is_some() => {
                it.content(inode, Content::Reshaped)
            }
            Operation::SetAttributes { inode, .. } | Operation::RemoveXattr { inode, .. } => it.on(inode),
            Operation::SetXattr { inode, .. } => it.on(inode).grows(),
            Operation::Write { inode, .. } => it.content(inode, Content::Written).grows(),
            Operation::Append { inode, .. } => it.content(inode, Content::Appended).grows(),
            Operation::Allocate { inode, .. } => it.content(inode, Content::Reshaped).since(level::RANGES),
            Operation::CopyRange { from, to, .. } => {
                let it = it.on(from).content(to, Content::Reshaped);
                it.grows().since(level::RANGES)
            }
            Operation::CreateDetached { parent, .. } => it.on(parent).grows().since(level::CONDITIONS),
            // The content that was seen must be the one with what its writer holds back.
            Operation::Require(Condition::Entry { parent, seen, .. }) => {
                let it = it.on(parent).since(level::CONDITIONS);
                seen.map_or(it, |seen| it.on(&Target::Inode(seen.inode)))
            }
            Operation::Deferred { inode, .. } => it.shown(inode).since(level::LOCKS),
            Operation::DeferredWriteV1 { inode, .. } => it.shown(inode).since(level::WRITE_BACK),
            Operation::DeferredPermissions { inode, .. } => it.shown(inode).since(level::PERMISSIONS),
            Operation::DeferredRemoval { inode, .. } | Operation::DeferredWrite { inode, .. } => {
                it.shown(inode).since(level::WRITE_LEASES)
            }
            // The others change nothing that leases keep true.
            Operation::ReleaseUnlinked { .. } => it,
            Operation::Locks { .. } => it.since(level::LOCKS),
            Operation::Accessed { .. } => it.since(level::RANGES),
            Operation::SetQuota { .. } => it.since(level::QUOTAS),
            Operation::Require(Condition::Unlocked { .. }) => it.since(level::CONDITIONS),
            Operation::LockPath { .. } => it.grows().since(level::CONDITIONS),
            Operation::Snapshot(_) => it.since(level::SNAPSHOTS),
            Operation::ReserveInodes { .. } => it.since(level::WRITE_BACK),
            Operation::SetDurability(_) => it.since(level::DURABILITY),
            Operation::RecordWriteLeases { .. } | Operation::SetWriteBack { .. } => {
                it.since(level::WRITE_LEASES)
            }
        }
    }
}

/// See the module documentation.
#[derive(Clone, Copy, Debug, Default)]
pub struct Signature<'a> {
    names: [Option<(Target, &'a Name, NameUse)>; 2],
    inodes: [Option<Target>; 2],
    /// The file whose content it changes.
    pub content: Option<(Target, ContentUse)>,
    /// Whether it moves or removes directories that it finds by name.
    pub moves_directories: bool,
    /// Whether it uses more than next to no space, so that full disks refuse it.
    pub needs_space: bool,
    /// If it states that the next operation was held back: the inode of that.
    pub deferred: Option<InodeNumber>,
    /// The feature [`level`] that brought it; 0 if it is as old as the first.
    pub level: u32,
}

/// What an operation does to a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameUse {
    /// It refers to an inode that is made, or that had it already.
    New,
    /// It is given to an inode that exists.
    Given,
    /// It is removed.
    Removed,
    /// It refers to the inode that had the other name of the operation.
    Exchanged,
    /// It refers to an inode that the result does not tell.
    Whiteout,
}

/// What an operation does to the content of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentUse {
    /// It writes its extents.
    Written,
    /// It adds them at the end.
    Appended,
    /// It changes size or extents in a way that only the cluster knows.
    Reshaped,
}

impl<'a> Signature<'a> {
    /// Returns the names that the operation may change, with their directories.
    pub fn names(self) -> impl Iterator<Item = (Target, &'a Name, NameUse)> {
        self.names.into_iter().flatten()
    }

    /// Returns the directories of these names, and the other inodes that it refers to; not those that it finds by a name.
    pub fn inodes(self) -> impl Iterator<Item = Target> {
        let directories = self.names().map(|(directory, ..)| directory);
        directories.chain(self.inodes.into_iter().flatten())
    }

    /// Whether it changes size or extents of a file in a way that only the cluster knows.
    pub fn reshapes(self) -> bool {
        matches!(self.content, Some((_, ContentUse::Reshaped)))
    }

    fn name(mut self, directory: &Target, name: &'a Name, used: NameUse) -> Self {
        self.names[usize::from(self.names[0].is_some())] = Some((*directory, name, used));
        self
    }

    fn on(mut self, inode: &Target) -> Self {
        self.inodes[usize::from(self.inodes[0].is_some())] = Some(*inode);
        self
    }

    fn content(mut self, file: &Target, used: ContentUse) -> Self {
        self.content = Some((*file, used));
        self.on(file)
    }

    fn moves(mut self) -> Self {
        self.moves_directories = true;
        self
    }

    fn grows(mut self) -> Self {
        self.needs_space = true;
        self
    }

    fn shown(mut self, inode: &InodeNumber) -> Self {
        self.deferred = Some(*inode);
        self
    }

    fn since(self, level: u32) -> Self {
        Signature { level, ..self }
    }
}

impl Command {
    /// Returns those of its operations.
    pub fn signatures(&self) -> impl Iterator<Item = Signature<'_>> {
        self.operations.iter().map(Operation::signature)
    }

    /// Returns the operations, each with the inode that was stated before it if it was held back.
    pub fn with_deferred(&self) -> impl Iterator<Item = (Option<InodeNumber>, &Operation)> {
        let stated = self.signatures().map(|before| before.deferred);
        std::iter::once(None).chain(stated).zip(&self.operations)
    }

    /// Whether programs of the sender have seen a change before the command.
    pub fn is_deferred(&self) -> bool {
        self.with_deferred().any(|(held, _)| held.is_some())
    }

    /// Returns the inodes of these changes.
    pub fn deferred_inodes(&self) -> Vec<InodeNumber> {
        let mut inodes = Vec::new();
        for (held, operation) in self.with_deferred() {
            if let Operation::Deferred { other, .. } | Operation::DeferredRemoval { other, .. } = operation {
                inodes.extend(other);
            } else if let Some(held) = held {
                inodes.push(held);
                inodes.extend(operation.signature().inodes().filter_map(Target::number));
            }
        }
        inodes
    }

    /// Whether all that needs space in the command was deferred, and so admitted against the allowance of the sender's write leases.
    pub fn is_within_allowance(&self) -> bool {
        let mut operations = self.with_deferred();
        self.is_deferred()
            && operations.all(|(held, operation)| held.is_some() || !operation.signature().needs_space)
    }
}
