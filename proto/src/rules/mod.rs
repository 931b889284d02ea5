//! The POSIX rules for operations on names and attributes, shared by nodes and mounts.
//!
//! A node runs the rules on its tables when it applies a command. A mount runs them on its leased cache, so
//! that a system call can return before the change is committed. Both implement [`Rows`], and therefore reach
//! the same result.
//!
//! The rules are part of the replicated state machine: any change to a result or to a written row needs a new
//! feature level.
//!
//! This module is synchronous, and knows nothing about storage, sessions or file data.

pub mod attributes;
pub mod names;
mod rename;
pub mod team;
pub mod xattrs;

use crate::command::{NewInode, OpenBySender, Target};
use crate::{
    Attributes, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Timestamp, XattrName,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// An entry of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The inode that the name refers to.
    pub inode: InodeNumber,
    /// Its kind.
    pub kind: FileKind,
}

/// The state that one operation reads and modifies. After an error, the caller must roll back all changes.
pub trait Rows {
    /// A filesystem error, or a failure to obtain a row: a storage fault on a node, or a cache miss on a
    /// mount.
    type Error: From<FsError>;

    /// Returns the time of the operation.
    fn now(&self) -> Timestamp;
    /// Returns the feature level of the cluster.
    fn level(&self) -> u32;
    /// Returns the number of the inode that an operation refers to.
    fn number(&self, target: Target) -> Result<InodeNumber, Self::Error>;
    /// Returns the attributes of an inode.
    fn attributes(&mut self, inode: InodeNumber) -> Result<&Attributes, Self::Error>;
    /// Returns the attributes of an inode for modification, and updates its ctime ([`attributes::stamp`]).
    fn change(&mut self, inode: InodeNumber) -> Result<&mut Attributes, Self::Error>;
    /// Returns the entry of a name; `None` if there is none.
    fn entry(&mut self, directory: InodeNumber, name: &Name) -> Result<Option<Entry>, Self::Error>;
    /// Sets or removes the entry of a name.
    fn set_entry(&mut self, directory: InodeNumber, name: &Name, entry: Option<Entry>);
    /// Creates an inode that is about to be linked into `directory`.
    fn add_inode(&mut self, new: &NewInode, directory: InodeNumber) -> Result<InodeNumber, Self::Error>;
    /// Returns the value of an extended attribute; `None` if there is none.
    fn xattr(&mut self, inode: InodeNumber, name: &XattrName) -> Result<Option<Bytes>, Self::Error>;
    /// Stores the value of an extended attribute, if the inode has room for it. Returns whether the attribute
    /// existed.
    fn put_xattr(&mut self, inode: InodeNumber, name: &XattrName, value: &Bytes)
    -> Result<bool, Self::Error>;
    /// Deletes the value of an extended attribute. Returns whether it existed.
    fn take_xattr(&mut self, inode: InodeNumber, name: &XattrName) -> Result<bool, Self::Error>;

    /// Performs a check or update that needs state which only the nodes have. A mount returns an error
    /// whenever that state could affect the result or the attributes.
    fn account(&mut self, accounting: Accounting<'_>) -> Result<(), Self::Error>;
}

/// A check or update that an operation needs in addition to attributes and directory entries.
#[derive(Clone, Copy, Debug)]
pub enum Accounting<'a> {
    /// This name is being created, and must not be a reserved name.
    NewName(&'a Name),
    /// This directory is being linked, which is allowed only if the sender created it detached.
    LinkedDirectory(InodeNumber),
    /// This inode gets its first name.
    FirstName(InodeNumber),
    /// This inode has lost its last name.
    LastName(InodeNumber, OpenBySender),
    /// An inode gets a name in a directory, and counts towards the quota there.
    CountsIn {
        /// The inode.
        inode: InodeNumber,
        /// The directory.
        directory: InodeNumber,
        /// The number of names that the inode keeps elsewhere.
        names_left: u32,
    },
    /// A directory moves to a new parent, which must not be one of its descendants.
    Moves {
        /// The directory.
        directory: InodeNumber,
        /// The new parent.
        into: InodeNumber,
    },
    /// This file is truncated or extended to the given size.
    Resized(InodeNumber, u64),
    /// The file capabilities of this inode must be removed.
    LosesCapability(InodeNumber),
}

/// Runs `operation` on `rows`. Returns `None` for operations that this module does not implement.
pub fn apply<R: Rows>(rows: &mut R, operation: &Operation) -> Option<Result<OperationResult, R::Error>> {
    Some(match operation {
        Operation::Create {
            parent,
            name,
            inode,
            existing,
        } => names::create(rows, *parent, name, inode, *existing),
        Operation::Link {
            inode,
            parent,
            name,
            existing,
        } => names::link(rows, *inode, *parent, name, *existing),
        Operation::Unlink { parent, name, held } => names::unlink(rows, *parent, name, *held),
        Operation::RemoveDirectory { parent, name } => names::remove_directory(rows, *parent, name),
        Operation::Rename {
            from_parent,
            from_name,
            to_parent,
            to_name,
            mode,
            held,
        } => rename::rename(rows, *from_parent, from_name, *to_parent, to_name, *mode, *held),
        Operation::SetAttributes { inode, changes } => attributes::set(rows, *inode, changes),
        Operation::SetXattr {
            inode,
            name,
            value,
            mode,
        } => xattrs::set(rows, *inode, name, value, *mode),
        Operation::RemoveXattr { inode, name } => xattrs::remove(rows, *inode, name),
        _ => return None,
    })
}
