//! What operations do to names and attributes.
//!
//! A node runs these rules on its tables when it applies a command. A mount runs them on what it knows under its leases, to
//! answer a program before the cluster has heard of the change. Both give them their [`Rows`], so both decide alike.
//!
//! The rules are part of the state machine: a change of a verdict or of a row needs a feature level.
//!
//! This crate does not know tables, sessions, content or async.

pub mod attributes;
pub mod names;
mod rename;

use quorumfs_proto::command::{Held, NewInode, Target};
use quorumfs_proto::{
    Attributes, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Timestamp,
};
use serde::{Deserialize, Serialize};

/// An entry of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The inode that has the name.
    pub inode: InodeNumber,
    /// Its kind.
    pub kind: FileKind,
}

/// The state that one operation reads and changes. After an error the caller takes all changes back.
pub trait Rows {
    /// A verdict, or why there is none: a node cannot read a row, a mount does not know it.
    type Error: From<FsError>;

    /// Returns the time of the operation.
    fn now(&self) -> Timestamp;
    /// Returns the number of the inode that an operation refers to.
    fn number(&self, target: Target) -> Result<InodeNumber, Self::Error>;
    /// Returns the attributes of an inode.
    fn attributes(&mut self, inode: InodeNumber) -> Result<&Attributes, Self::Error>;
    /// Returns them for a change, with the new ctime ([`attributes::stamp`]).
    fn change(&mut self, inode: InodeNumber) -> Result<&mut Attributes, Self::Error>;
    /// Returns the entry of a name; `None` if there is none.
    fn entry(&mut self, directory: InodeNumber, name: &Name) -> Result<Option<Entry>, Self::Error>;
    /// Sets or removes the entry of a name.
    fn set_entry(&mut self, directory: InodeNumber, name: &Name, entry: Option<Entry>);
    /// Makes an inode that is about to get its name in `directory`.
    fn add_inode(&mut self, new: &NewInode, directory: InodeNumber) -> Result<InodeNumber, Self::Error>;

    /// Does what is the cluster's business alone. A mount refuses all that could change the verdict or the attributes.
    fn account(&mut self, accounting: Accounting<'_>) -> Result<(), Self::Error>;
}

/// What an operation needs beyond attributes and entries.
#[derive(Clone, Copy, Debug)]
pub enum Accounting<'a> {
    /// This name is new: it must not be reserved.
    NewName(&'a Name),
    /// This directory is linked: its sender must have made it apart.
    LinkedDirectory(InodeNumber),
    /// This inode gets its first name.
    FirstName(InodeNumber),
    /// This inode has lost its last name.
    LastName(InodeNumber, Held),
    /// An inode gets a name in a directory, and counts towards the quota there.
    CountsIn {
        /// The inode.
        inode: InodeNumber,
        /// The directory.
        directory: InodeNumber,
        /// How many names it keeps elsewhere.
        names_left: u32,
    },
    /// A directory gets another parent, which must not lie below it.
    Moves {
        /// The directory.
        directory: InodeNumber,
        /// The new parent.
        into: InodeNumber,
    },
    /// This file gets that size.
    Resized(InodeNumber, u64),
    /// This inode loses the file capabilities that it has.
    LosesCapability(InodeNumber),
    /// This inode has extended attributes and a new mode, with which its access control list must agree.
    NewMode(InodeNumber),
}

/// Runs `operation` on `rows`; `None` if it is not one of names or attributes.
pub fn apply<R: Rows>(rows: &mut R, operation: &Operation) -> Option<Result<OperationResult, R::Error>> {
    Some(match operation {
        Operation::Create {
            parent,
            name,
            inode,
            existing,
        } => names::create(rows, (*parent, name), inode, *existing),
        Operation::Link {
            inode,
            parent,
            name,
            existing,
        } => names::link(rows, *inode, (*parent, name), *existing),
        Operation::Unlink { parent, name, held } => names::unlink(rows, (*parent, name), *held),
        Operation::RemoveDirectory { parent, name } => names::remove_directory(rows, (*parent, name)),
        Operation::Rename {
            from_parent,
            from_name,
            to_parent,
            to_name,
            mode,
            held,
        } => rename::rename(
            rows,
            (*from_parent, from_name),
            (*to_parent, to_name),
            *mode,
            *held,
        ),
        Operation::SetAttributes { inode, changes } => attributes::set(rows, *inode, changes),
        _ => return None,
    })
}
