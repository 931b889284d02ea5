//! Connects [`quorumfs_rules`] to the tables, and implements the accounting hooks that only a node can perform.

use quorumfs_proto::command::{NewInode, NewKind, Privileges, Target};
use quorumfs_proto::key_listing::UPLOADS_DIRECTORY;
use quorumfs_proto::{Attributes, FsError, InodeNumber, Name, Timestamp, level};
use quorumfs_rules::{Accounting, Entry, Rows};

use super::super::fault::{Failure, StorageFault};
use super::super::tables::{DirentKey, Dirents, Symlinks, UploadBuckets};
use super::transaction::Transaction;

impl Rows for Transaction<'_> {
    type Error = Failure;

    fn now(&self) -> Timestamp {
        self.now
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
        self.write_entry(&DirentKey::new(directory, name), entry);
    }

    fn add_inode(&mut self, new: &NewInode, directory: InodeNumber) -> Result<InodeNumber, Failure> {
        self.make_inode(new, Some(directory))
    }

    fn account(&mut self, accounting: Accounting<'_>) -> Result<(), Failure> {
        match accounting {
            Accounting::NewName(name) => Ok(self.require_unreserved(name)?),
            Accounting::LinkedDirectory(inode) => self.require_detached(inode),
            Accounting::FirstName(inode) => self.prepare_first_link(inode),
            Accounting::LastName(inode, held) => self.make_orphan(inode, held),
            Accounting::CountsIn {
                inode,
                directory,
                names_left,
            } => {
                self.inherit_exclusion(inode, directory, names_left)?;
                self.count_in(inode, directory, names_left)
            }
            Accounting::Moves { directory, into } => self.require_no_cycle(directory, into),
            Accounting::Resized(inode, size) => {
                self.truncate(inode, size)?;
                self.lose_privileges(inode, Privileges::Keep)
            }
            Accounting::LosesCapability(inode) => self.drop_capability(inode),
            Accounting::NewMode(inode) => self.follow_mode(inode),
        }
    }
}

impl Transaction<'_> {
    /// Writes or removes the row of a directory entry, and keeps [`UploadBuckets`] in step with it.
    pub(super) fn write_entry(&mut self, key: &DirentKey, entry: Option<Entry>) {
        match entry {
            Some(entry) => self.writer.put::<Dirents>(key, &entry),
            None => self.writer.remove::<Dirents>(key),
        }
        if key.name.as_bytes() == UPLOADS_DIRECTORY.as_bytes()
            && self.writer.summary.feature_level >= level::OBJECTS
        {
            match entry {
                Some(_) => self.writer.put::<UploadBuckets>(&key.directory, &()),
                None => self.writer.remove::<UploadBuckets>(&key.directory),
            }
        }
    }

    /// Creates an inode that inherits from `directory`, if one is given, and returns its number.
    pub(super) fn make_inode(
        &mut self,
        new: &NewInode,
        directory: Option<InodeNumber>,
    ) -> Result<InodeNumber, Failure> {
        let now = self.now;
        let directory = match directory {
            Some(directory) => Some(self.inode(directory)?.attributes.clone()),
            None => None,
        };
        let inode = match self.deferred {
            Some(deferred) => {
                self.use_reservation(deferred.inode)?;
                deferred.inode
            }
            None => self.take_numbers(1)?,
        };
        let attributes = new.attributes(inode, directory.as_ref(), now);
        match self.deferred.is_none() || self.is_reserved(inode)? {
            true => self.add_record(attributes),
            false => self.adopt_unnamed(attributes)?,
        }
        if let NewKind::Symlink(target) = &new.kind {
            self.writer.put::<Symlinks>(&inode, target);
        }
        if let Some(directory) = directory {
            self.inherit_exclusion(inode, directory.inode, 0)?;
            self.count_in(inode, directory.inode, 0)?;
        }
        Ok(inode)
    }

    /// Checks that `directory` does not move into itself or below itself.
    ///
    /// # Errors
    /// [`FsError::InvalidArgument`] if it would, [`FsError::NameTooLong`] if the path to the root is longer than one
    /// command may walk.
    fn require_no_cycle(&mut self, directory: InodeNumber, into: InodeNumber) -> Result<(), Failure> {
        let mut ancestor = into;
        // No path is longer than the number of inodes.
        for _ in 0..=self.writer.summary.inode_count {
            if ancestor == directory {
                return Err(FsError::InvalidArgument.into());
            }
            if ancestor == InodeNumber::ROOT {
                return Ok(());
            }
            self.ancestors_left = self.ancestors_left.checked_sub(1).ok_or(FsError::NameTooLong)?;
            ancestor = match self.peek(ancestor)? {
                Some(record) => record.attributes.parent,
                // `into` is deep in a removed tree whose top has been freed already.
                None if self.writer.summary.feature_level >= level::MOUNT_TOKENS => {
                    return Err(FsError::NotFound.into());
                }
                None => {
                    return Err(
                        StorageFault::inconsistent(format!("directory {ancestor} is missing")).into(),
                    );
                }
            };
        }
        Err(StorageFault::inconsistent(format!("directory {into} does not lead to the root")).into())
    }
}
