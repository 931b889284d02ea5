//! Attributes and extended attributes.

use bytes::Bytes;
use quorumfs_proto::command::{AttributeChanges, Target, XattrMode};
use quorumfs_proto::{AclKind, Attributes, Command, FsError, InodeNumber, Operation, Query, XattrName};

use super::namespace::entry_of;
use super::{Cluster, Filesystem, Handle};

const SET_GROUP_ID: u16 = 0o2000;
const GROUP_EXECUTE: u16 = 0o0010;
/// File capabilities (capabilities(7)).
const CAPABILITY: &[u8] = b"security.capability";

impl<C: Cluster> Filesystem<C> {
    /// Returns the attributes of `inode` (stat(2)), including the effect of uncommitted writes of this mount.
    pub async fn attributes(
        &self,
        inode: InodeNumber,
        _handle: Option<Handle>,
    ) -> Result<Attributes, FsError> {
        let attributes = self.ask(Query::attributes(inode)).await?;
        Ok(self.present(attributes).await)
    }

    /// Changes mode, owner, size or times, in one command with the commit of earlier writes.
    pub async fn set_attributes(
        &self,
        inode: InodeNumber,
        _handle: Option<Handle>,
        changes: AttributeChanges,
    ) -> Result<Attributes, FsError> {
        self.writable()?;
        if changes == AttributeChanges::default() {
            return self.attributes(inode, None).await;
        }
        if changes.atime.is_some() {
            self.access_times.forget(inode);
        }
        let set = Operation::SetAttributes {
            inode: Target::Inode(inode),
            changes,
        };
        if let Some(attributes) = self
            .defer(&set)
            .and_then(|held| held.attributes_of(inode).cloned())
        {
            return Ok(self.present(attributes).await);
        }
        self.change(inode, set).await
    }

    /// Takes set-group-id from an inode that was changed by somebody who is not in its group, as `is_in` says.
    pub async fn changed_by(
        &self,
        inode: InodeNumber,
        is_in: impl FnOnce(u32) -> bool + Send,
    ) -> Result<(), FsError> {
        let attributes = self.attributes(inode, None).await?;
        if attributes.mode & SET_GROUP_ID == 0 || is_in(attributes.gid) {
            return Ok(());
        }
        let changes = AttributeChanges {
            mode: Some(attributes.mode & !SET_GROUP_ID),
            ..AttributeChanges::default()
        };
        self.set_attributes(inode, None, changes).await.map(drop)
    }

    /// Like [`Filesystem::changed_by`], after the content of an open file was changed. Where the group may execute, the cluster
    /// takes the bit away itself.
    pub async fn written_by(
        &self,
        handle: Handle,
        is_in: impl FnOnce(u32) -> bool + Send,
    ) -> Result<(), FsError> {
        let inode = {
            let file = self.open.get(handle)?;
            let state = file.node.state.lock();
            let mode = state.committed.as_ref().map_or(0, |attributes| attributes.mode);
            (mode & (SET_GROUP_ID | GROUP_EXECUTE) == SET_GROUP_ID).then_some(file.node.inode)
        };
        match inode {
            Some(inode) => Box::pin(self.changed_by(inode, is_in)).await,
            None => Ok(()),
        }
    }

    /// Sends an operation on one inode together with the commit of earlier writes; returns the inode's new attributes.
    async fn change(&self, inode: InodeNumber, operation: Operation) -> Result<Attributes, FsError> {
        let resizes = operation.signature().reshapes();
        // Before the wait for the journal: what is held back from then on must know that this may overtake it.
        let changing = self.announce_change(inode);
        let outcome = match self.open.find(inode) {
            Some(node) => self.commit_with(&node, operation).await?,
            None => self.mutate_all(Command::single(operation), &[]).await?,
        };
        drop(changing);
        let attributes = match outcome.attributes_of(inode) {
            Some(attributes) => attributes.clone(),
            None => entry_of(&outcome)?.0,
        };
        match resizes {
            true => Ok(self.present_resized(attributes)),
            false => Ok(self.present(attributes).await),
        }
    }

    /// Returns the value of an extended attribute.
    pub async fn get_xattr(&self, inode: InodeNumber, name: &[u8]) -> Result<Bytes, FsError> {
        let name = XattrName::new(name.to_vec())?;
        // The kernel asks before it writes, even if nobody can answer. What is open for writing here cannot be executed here.
        if name.as_bytes() == CAPABILITY
            && let Some(node) = self.open.find(inode)
            && node.state.lock().has_no_attributes_for_writers()
        {
            return Err(FsError::NoAttribute);
        }
        self.ask(Query::xattr(inode, name)).await
    }

    /// Sets an extended attribute.
    pub async fn set_xattr(
        &self,
        inode: InodeNumber,
        name: &[u8],
        value: Bytes,
        mode: XattrMode,
    ) -> Result<(), FsError> {
        self.writable()?;
        let name = XattrName::new(name.to_vec())?;
        if let Some(mode) = self.mode_for_acl(inode, &name, &value).await? {
            let changes = AttributeChanges {
                mode: Some(mode),
                ..AttributeChanges::default()
            };
            return self.set_attributes(inode, None, changes).await.map(|_| ());
        }
        let set = Operation::SetXattr {
            inode: Target::Inode(inode),
            name,
            value,
            mode,
        };
        // With the commit of earlier writes: a write removes `security.capability`, and must not remove the one set
        // after it.
        self.change(inode, set).await.map(|_| ())
    }

    /// Returns the names of all extended attributes.
    pub async fn list_xattrs(&self, inode: InodeNumber) -> Result<Vec<XattrName>, FsError> {
        self.ask(Query::xattr_names(inode)).await
    }

    /// Removes an extended attribute.
    pub async fn remove_xattr(&self, inode: InodeNumber, name: &[u8]) -> Result<(), FsError> {
        self.writable()?;
        let name = XattrName::new(name.to_vec())?;
        if AclKind::of(&name).is_some() && self.attributes(inode, None).await?.xattr_count == 0 {
            // An access control list that is not there can be removed.
            return Ok(());
        }
        let inode = Target::Inode(inode);
        self.mutate(Operation::RemoveXattr { inode, name })
            .await
            .map(|_| ())
    }
}
