//! Signatures describe what an operation may touch, for code that must know this before the operation is
//! applied.
//!
//! The leader uses them to recall write leases, check free space and check the feature level. A mount uses
//! them to decide what it must not serve from its cache while the command is in flight. The actual changes
//! are reported in the outcome. The state machine's tests check every applied command against its signatures.

use super::{Command, Condition, Operation, RenameMode, Target};
use crate::ids::InodeNumber;
use crate::level;
use crate::name::Name;
use crate::object::ObjectChange;

impl Operation {
    /// Returns the operation's signature.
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
            Operation::ReplaceContent { inode, extents, .. } => {
                let it = it.content(inode, Content::Reshaped).since(level::REWRITES);
                // Emptying a file must work on full disks.
                if extents.is_empty() { it } else { it.grows() }
            }
            Operation::Allocate { inode, .. } => it.content(inode, Content::Reshaped).since(level::RANGES),
            Operation::CopyRange { from, to, .. } => {
                let it = it.on(from).content(to, Content::Reshaped);
                it.grows().since(level::RANGES)
            }
            Operation::CreateDetached { parent, .. } => it.on(parent).grows().since(level::CONDITIONS),
            // The version check must include the deferred writes of other sessions.
            Operation::Require(Condition::Entry { parent, seen, .. }) => {
                let it = it.on(parent).since(level::CONDITIONS);
                seen.map_or(it, |seen| it.on(&Target::Inode(seen.inode)))
            }
            Operation::Require(
                Condition::Implicit { directory }
                | Condition::Plain { directory }
                | Condition::Completing {
                    upload: directory, ..
                },
            ) => it.on(&Target::Inode(*directory)).since(level::OBJECTS),
            Operation::SetObject {
                inode,
                change: ObjectChange::Record { .. },
            } => it.on(inode).grows().since(level::OBJECTS),
            // Deleting a folder marker must work on full disks.
            Operation::SetObject { inode, .. } => it.on(inode).since(level::OBJECTS),
            Operation::Require(Condition::Version { inode, .. }) => {
                it.on(&Target::Inode(*inode)).since(level::FAILOVER)
            }
            Operation::Require(Condition::Permissions { inode, .. }) => {
                it.on(&Target::Inode(*inode)).since(level::ACTORS)
            }
            Operation::Deferred { inode, .. } => it.shown(inode).since(level::LOCKS),
            Operation::DeferredWriteV1 { inode, .. } => it.shown(inode).since(level::WRITE_BACK),
            Operation::DeferredPermissions { inode, .. } => it.shown(inode).since(level::PERMISSIONS),
            Operation::DeferredCreation { inode, .. } | Operation::DeferredAccess { inode, .. } => {
                it.shown(inode).since(level::TEAMS)
            }
            Operation::DeferredRemovalV1 { inode, .. } | Operation::DeferredWrite { inode, .. } => {
                it.shown(inode).since(level::WRITE_LEASES)
            }
            Operation::DeferredRemoval { inode, .. } => it.shown(inode).since(level::CONFLICTS),
            // The remaining operations change nothing that leases cover.
            Operation::ReleaseUnlinked { .. } => it,
            Operation::Locks { .. } => it.since(level::LOCKS),
            Operation::ReclaimLocks { .. } => it.since(level::ABSENCES),
            Operation::ReclaimSharedLocks { .. } => it.since(level::FAILOVER),
            Operation::Resume(_) => it.since(level::RESUMPTION),
            Operation::Withdraw(_) => it.since(level::PLACES),
            Operation::Accessed { .. } => it.since(level::RANGES),
            Operation::SetQuota { .. } => it.since(level::QUOTAS),
            Operation::RebindScopes(_) | Operation::EndScope(_) => it.since(level::IDENTITIES),
            Operation::SetPublic { .. } => it.since(level::PUBLIC_BUCKETS),
            Operation::RebindPublicBuckets(_) => it.since(level::THEFT),
            Operation::Require(Condition::Unlocked { .. }) => it.since(level::CONDITIONS),
            Operation::Require(Condition::Restoring { .. }) => it.since(level::SPACE),
            Operation::Require(Condition::Tenure(_)) => it.since(level::FAILOVER),
            Operation::Require(Condition::Recovering) => it.since(level::CONFLICTS),
            Operation::Require(Condition::OnBehalfOf { .. }) => it.since(level::LINKED_NAMES),
            Operation::LockPath { .. } => it.grows().since(level::CONDITIONS),
            Operation::Snapshot(action) => it.since(action.level()),
            Operation::AdministerSnapshots(_) => it.since(level::SPACE),
            Operation::ReserveInodes { .. } => it.since(level::WRITE_BACK),
            Operation::SortNames(_) => it.grows().since(level::OBJECTS),
            Operation::ChangeSetting(setting, _) => it.since(setting.definition().level.max(level::SETTINGS)),
            Operation::SetDurability(_) => it.since(level::DURABILITY),
            Operation::SetDefersRewrites(_) => it.since(level::REWRITES),
            Operation::RecordWriteLeases { .. } | Operation::SetWriteBack { .. } => {
                it.since(level::WRITE_LEASES)
            }
        }
    }
}

/// The names, inodes and resources that an operation may use.
#[derive(Clone, Copy, Debug, Default)]
pub struct Signature<'a> {
    names: [Option<(Target, &'a Name, NameUse)>; 2],
    inodes: [Option<Target>; 2],
    /// The file whose data the operation changes.
    pub content: Option<(Target, ContentUse)>,
    /// Whether the operation may move or remove a directory that it finds by name.
    pub moves_directories: bool,
    /// Whether the operation needs significant space, and is therefore rejected when the disks are full.
    pub needs_space: bool,
    /// If this operation marks the next one as deferred, the inode of that next operation.
    pub deferred: Option<InodeNumber>,
    /// The feature [`level`] that introduced the operation, or 0 if it has always existed.
    pub level: u32,
}

/// The effect of an operation on a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameUse {
    /// The name refers to a new inode, or keeps its existing inode.
    New,
    /// The name is given to an existing inode.
    Given,
    /// The name is removed.
    Removed,
    /// The name receives the inode of the operation's other name.
    Exchanged,
    /// The name refers to a new whiteout inode, which the result does not identify.
    Whiteout,
}

/// The effect of an operation on a file's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentUse {
    /// The operation's extents are written at their offsets.
    Written,
    /// The operation's extents are appended.
    Appended,
    /// The size or extents change in a way that a mount cannot predict.
    Reshaped,
}

impl<'a> Signature<'a> {
    /// Returns the names that the operation may change, with their directories.
    pub fn names(self) -> impl Iterator<Item = (Target, &'a Name, NameUse)> {
        self.names.into_iter().flatten()
    }

    /// Returns the parent directories and other inodes that the operation refers to directly. Inodes found by
    /// name are excluded.
    pub fn inodes(self) -> impl Iterator<Item = Target> {
        let directories = self.names().map(|(directory, ..)| directory);
        directories.chain(self.inodes.into_iter().flatten())
    }

    /// Whether the operation changes a file's size or extents in a way that a mount cannot predict.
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
    /// Returns the signatures of the command's operations.
    pub fn signatures(&self) -> impl Iterator<Item = Signature<'_>> {
        self.operations.iter().map(Operation::signature)
    }

    /// Returns each operation together with the inode from its deferral marker, if it has one.
    pub fn with_deferred(&self) -> impl Iterator<Item = (Option<InodeNumber>, &Operation)> {
        let stated = self.signatures().map(|before| before.deferred);
        std::iter::once(None).chain(stated).zip(&self.operations)
    }

    /// Returns [`InodeNumber::of_locks`] for each file that the command may lock.
    pub fn changed_locks(&self) -> Vec<InodeNumber> {
        let mut files = Vec::new();
        for operation in &self.operations {
            match operation {
                Operation::Locks { inode, .. } => files.push(*inode),
                Operation::ReclaimLocks { inodes, .. } => files.extend(inodes),
                Operation::ReclaimSharedLocks { files: shared, .. } => {
                    files.extend(shared.iter().map(|(inode, _)| inode))
                }
                _ => {}
            }
        }
        files.into_iter().map(InodeNumber::of_locks).collect()
    }

    /// Whether the command contains a deferred operation.
    pub fn is_deferred(&self) -> bool {
        self.with_deferred().any(|(held, _)| held.is_some())
    }

    /// Returns the inodes that the deferred operations use.
    pub fn deferred_inodes(&self) -> Vec<InodeNumber> {
        let mut inodes = Vec::new();
        for (held, operation) in self.with_deferred() {
            if let Operation::Deferred { other, .. }
            | Operation::DeferredRemovalV1 { other, .. }
            | Operation::DeferredRemoval { other, .. } = operation
            {
                inodes.extend(other);
            } else if let Some(held) = held {
                inodes.push(held);
                inodes.extend(operation.signature().inodes().filter_map(Target::number));
            }
        }
        inodes
    }

    /// Whether every operation that needs space was deferred, and is therefore covered by the allowance of
    /// the sender's write leases.
    pub fn is_within_allowance(&self) -> bool {
        let mut operations = self.with_deferred();
        self.is_deferred()
            && operations.all(|(held, operation)| held.is_some() || !operation.signature().needs_space)
    }
}
