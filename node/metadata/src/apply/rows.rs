//! Connects [`quorumfs_proto::rules`] to the tables, and implements the accounting hooks that only a node can
//! perform.

use bytes::Bytes;
use quorumfs_proto::command::{NewInode, Privileges, Target};
use quorumfs_proto::rules::{Accounting, Entry, Rows};
use quorumfs_proto::{Attributes, FsError, InodeNumber, Name, Timestamp, XattrName, level};

use super::transaction::Transaction;
use crate::content::apply::truncate;
use crate::fault::{Failure, StorageFault};
use crate::namespace::apply::attributes::{drop_capability, lose_privileges, put_xattr, take_xattr};
use crate::namespace::apply::creation::make_inode;
use crate::namespace::apply::entries::{require_detached, write_entry};
use crate::omissions::apply::exclusions::inherit_exclusion;
use crate::quotas::apply::accounting::count_in;
use crate::snapshots::apply::catalog::require_unreserved;
use crate::tables::{DirentKey, Dirents, Xattrs};
use crate::unlinked::apply::{make_orphan, prepare_first_link};

impl Rows for Transaction<'_> {
    type Error = Failure;

    fn now(&self) -> Timestamp {
        self.now
    }

    fn level(&self) -> u32 {
        self.writer.summary.feature_level
    }

    fn number(&self, target: Target) -> Result<InodeNumber, Failure> {
        Ok(self.resolve(target)?)
    }

    fn attributes(&mut self, inode: InodeNumber) -> Result<&Attributes, Failure> {
        Ok(&self.inode(inode)?.attributes)
    }

    fn change(&mut self, inode: InodeNumber) -> Result<&mut Attributes, Failure> {
        Transaction::change(self, inode)
    }

    fn entry(&mut self, directory: InodeNumber, name: &Name) -> Result<Option<Entry>, Failure> {
        Ok(self.writer.get::<Dirents>(&DirentKey::new(directory, name))?)
    }

    fn set_entry(&mut self, directory: InodeNumber, name: &Name, entry: Option<Entry>) {
        let written = self.names.entry(directory).or_default();
        // Replacing a name removes it and sets it again; list it only once.
        if !written.iter().rev().take(2).any(|before| before == name) {
            written.push(name.clone());
        }
        write_entry(self, &DirentKey::new(directory, name), entry);
    }

    fn add_inode(&mut self, new: &NewInode, directory: InodeNumber) -> Result<InodeNumber, Failure> {
        make_inode(self, new, Some(directory))
    }

    fn xattr(&mut self, inode: InodeNumber, name: &XattrName) -> Result<Option<Bytes>, Failure> {
        Ok(self.writer.get::<Xattrs>(&(inode, name.clone()))?)
    }

    fn put_xattr(&mut self, inode: InodeNumber, name: &XattrName, value: &Bytes) -> Result<bool, Failure> {
        put_xattr(self, inode, name, value)
    }

    fn take_xattr(&mut self, inode: InodeNumber, name: &XattrName) -> Result<bool, Failure> {
        take_xattr(self, inode, name)
    }

    fn account(&mut self, accounting: Accounting<'_>) -> Result<(), Failure> {
        match accounting {
            Accounting::NewName(name) => Ok(require_unreserved(self, name)?),
            Accounting::LinkedDirectory(inode) => require_detached(self, inode),
            Accounting::FirstName(inode) => prepare_first_link(self, inode),
            Accounting::LastName(inode, held) => make_orphan(self, inode, held),
            Accounting::CountsIn {
                inode,
                directory,
                names_left,
            } => {
                inherit_exclusion(self, inode, directory, names_left)?;
                count_in(self, inode, directory, names_left)
            }
            Accounting::Moves { directory, into } => require_no_cycle(self, directory, into),
            Accounting::Resized(inode, size) => {
                truncate(self, inode, size)?;
                lose_privileges(self, inode, Privileges::Keep)
            }
            Accounting::LosesCapability(inode) => drop_capability(self, inode),
        }
    }
}

/// Checks that `directory` does not move into itself or below itself.
///
/// # Errors
/// [`FsError::InvalidArgument`] if it would, [`FsError::NameTooLong`] if the path to the root is longer than
/// one command may walk.
fn require_no_cycle(
    transaction: &mut Transaction,
    directory: InodeNumber,
    into: InodeNumber,
) -> Result<(), Failure> {
    let mut ancestor = into;
    // No path is longer than the number of inodes.
    for _ in 0..=transaction.writer.summary.inode_count {
        if ancestor == directory {
            return Err(FsError::InvalidArgument.into());
        }
        if ancestor == InodeNumber::ROOT {
            return Ok(());
        }
        transaction.ancestors_left = transaction
            .ancestors_left
            .checked_sub(1)
            .ok_or(FsError::NameTooLong)?;
        ancestor = match transaction.peek(ancestor)? {
            Some(record) => record.attributes.parent,
            // `into` is deep in a removed tree whose top has been freed already.
            None if transaction.writer.summary.feature_level >= level::MOUNT_TOKENS => {
                return Err(FsError::NotFound.into());
            }
            None => {
                return Err(StorageFault::inconsistent(format!("directory {ancestor} is missing")).into());
            }
        };
    }
    Err(StorageFault::inconsistent(format!("directory {into} does not lead to the root")).into())
}
