//! Changes that take effect together or not at all, for callers whose protocol has conditions: WebDAV.
//!
//! The caller says what must be true ([`Operation::Require`]) in the same command. A directory that is filled before it gets its
//! name is [`Detached`]: what is in it appears at once, or, if the caller gives up or ends, never.

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::command::{NewInode, Target};
use quorumfs_proto::path_lock::LockedPath;
use quorumfs_proto::{
    Command, FsError, InodeNumber, Name, Operation, OperationResult, Outcome, Query, XattrName,
};

use super::namespace::entry_of;
use super::unlinked::UnlinkedBy;
use super::{Cluster, Filesystem};

/// A directory without a name that this filesystem fills. It is removed when this is dropped, unless it has got its name.
pub struct Detached<C: Cluster> {
    filesystem: Arc<Filesystem<C>>,
    /// Its number.
    pub inode: InodeNumber,
    has_name: bool,
}

impl<C: Cluster> Detached<C> {
    /// Notes that a command has named the directory.
    pub fn named(mut self) {
        self.has_name = true;
    }
}

impl<C: Cluster> Drop for Detached<C> {
    fn drop(&mut self) {
        let unlinked = &self.filesystem.unlinked;
        if !self.has_name {
            // It is released soon.
            unlinked.add(self.inode, UnlinkedBy::ThisMount);
        }
        unlinked.no_longer_detached(self.inode);
    }
}

impl<C: Cluster> Filesystem<C> {
    /// Makes `operations` take effect in one command.
    ///
    /// # Errors
    /// The first verdict; then none of them takes effect.
    pub async fn together(&self, operations: Vec<Operation>) -> Result<Outcome, FsError> {
        self.writable()?;
        let _pending = self.unlinked.begin_call();
        let command = Command {
            chunks: Vec::new(),
            operations,
        };
        let outcome = self.mutate_all(command, &[]).await?;
        for result in &outcome.results {
            match result {
                OperationResult::Removed { inode, last: true } => self.record_unlinked(*inode),
                OperationResult::Renamed {
                    other: Some(other), ..
                } if outcome
                    .attributes_of(*other)
                    .is_none_or(|attributes| attributes.links == 0) =>
                {
                    self.record_unlinked(*other);
                }
                _ => {}
            }
        }
        Ok(outcome)
    }

    /// Makes a directory that has no name yet, and is to have one in `parent`.
    ///
    /// # Errors
    /// [`FsError::NotSupported`] while some nodes run an earlier program.
    pub async fn create_detached(
        self: &Arc<Self>,
        parent: InodeNumber,
        inode: NewInode,
    ) -> Result<Detached<C>, FsError> {
        self.writable()?;
        let _pending = self.unlinked.begin_call();
        let create = Operation::CreateDetached {
            parent: Target::Inode(parent),
            inode,
        };
        let outcome = self.mutate_all(Command::single(create), &[]).await?;
        let (made, _) = entry_of(&outcome)?;
        self.unlinked.is_apart(made.inode);
        Ok(Detached {
            filesystem: Arc::clone(self),
            inode: made.inode,
            has_name: false,
        })
    }

    /// Returns the locks that concern the path with these names from the root.
    pub async fn path_locks(&self, path: Vec<Name>) -> Result<Vec<LockedPath>, FsError> {
        self.ask(Query::path_locks(path)).await
    }

    /// Returns the extended attributes of an inode, with their values.
    pub async fn xattrs(&self, inode: InodeNumber) -> Result<Vec<(XattrName, Bytes)>, FsError> {
        let mut found = Vec::new();
        for name in self.ask(Query::xattr_names(inode)).await? {
            match self.ask(Query::xattr(inode, name.clone())).await {
                Ok(value) => found.push((name, value)),
                // It was removed in between.
                Err(FsError::NoAttribute) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }
}
