//! Attributes, extended attributes and quotas. A change of attributes is ordered after the earlier writes to
//! its file.

use bytes::Bytes;
use quorumfs_proto::command::{AttributeChanges, Privileges, SetTime, Target, XattrMode};
use quorumfs_proto::name::CAPABILITY;
use quorumfs_proto::quota::{Quota, QuotaLimits};
use quorumfs_proto::settings::Setting;
use quorumfs_proto::{
    Acl, AclKind, Attributes, Command, FileKind, FsError, InodeNumber, Operation, Query, XattrName,
};

use super::Filesystem;
use crate::Durability;
use crate::handles::{Handle, WriteKind};
use crate::metadata::quota::FreeSpace;
use crate::prefetch::Kind;
use crate::state::queue::Deferral;
use crate::write::send::{Requester, entry_of};

const SET_GROUP_ID: u16 = 0o2000;
const GROUP_EXECUTE: u16 = 0o0010;

impl Filesystem {
    /// Returns the attributes of `inode` (stat(2)), including the effect of uncommitted writes of this mount.
    #[quorumfs_macros::compiled_once]
    pub async fn attributes(
        &self,
        inode: InodeNumber,
        _handle: Option<Handle>,
    ) -> Result<Attributes, FsError> {
        let attributes = self.metadata.attributes(inode).await?;
        Ok(self.pages.present(attributes).await)
    }

    /// Changes mode, owner, size or times. The change is deferred if possible, and otherwise sent in the
    /// command that commits earlier writes.
    #[quorumfs_macros::compiled_once]
    pub async fn set_attributes(
        &self,
        inode: InodeNumber,
        handle: Option<Handle>,
        changes: AttributeChanges,
    ) -> Result<Attributes, FsError> {
        let began = self.mount.tenures.period();
        // Like a write, a truncation must not go through a handle that is fenced.
        let file = match (handle, changes.size) {
            (Some(handle), Some(_)) => Some(self.locks.file_of_request(handle)?),
            _ => None,
        };
        if changes == AttributeChanges::default() {
            return self.attributes(inode, None).await;
        }
        if changes.atime.is_some() {
            self.mount.access_times.forget(inode);
        }
        let cached = self
            .mount
            .leases
            .lock()
            .view
            .peek_attributes(inode)
            .map(|cached| cached.kind);
        let lease = match cached {
            Some(FileKind::Directory) => Kind::DirectoryLeases,
            _ => Kind::FileLeases,
        };
        self.metadata.prefetcher.before_change(lease, inode).await;
        // The kernel sends `open(O_TRUNC)` like truncate(2), without a handle, after the open.
        if handle.is_none()
            && changes.size == Some(0)
            && only_resizes(&changes)
            && !began.has_ended()
            && let Some(open_inode) = self.mount.open.find(inode)
            && let Some(committed) = self
                .write_back
                .defer_truncation(&open_inode, changes.privileges.unwrap_or(Privileges::Keep))
        {
            return Ok(self.pages.present_resized(committed));
        }
        self.write_back.queue_rewrite(inode);
        // journald sets the length that its file already has after each entry, to wake the readers.
        if let Some(file) = file.as_ref().map(|file| &file.open_inode)
            && changes.size == Some(file.size())
            && only_resizes(&changes)
            && self.mount.options.durability == Durability::Fsync
            && !self.mount.open.failures.contains(inode)
            && let Some(touched) = self.defer_touch(file, changes.privileges.unwrap_or(Privileges::Keep))
            && changes.size == Some(touched.size)
        {
            return Ok(self.pages.present_resized(touched));
        }
        let empties = changes.size == Some(0);
        let resizes = changes.size.is_some();
        let set = Operation::SetAttributes {
            inode: Target::Inode(inode),
            changes,
        };
        if (!resizes || file.is_some())
            && let Some(outcome) = self.write_back.defer(&set, &[], Deferral::IfAllowed)
            && let Some(attributes) = outcome.attributes_of(inode).cloned()
        {
            if resizes {
                return Ok(self.pages.present_resized(attributes));
            }
            return Ok(self.pages.present(attributes).await);
        }
        let requester = match &file {
            Some(file) => Requester::Handle(file, WriteKind::Other),
            None => Requester::Path(&began),
        };
        let attributes = self.change(inode, set, requester).await?;
        if empties {
            self.mount.open.failures.forget(inode);
        }
        Ok(attributes)
    }

    /// Clears the setgid bit after a change by a user outside the inode's group. `is_in` tests the user's
    /// membership of a group.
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

    /// Like [`Filesystem::changed_by`], after a write to an open file. If the file is group-executable, the
    /// cluster clears the bit itself.
    pub async fn written_by(
        &self,
        handle: Handle,
        is_in: impl FnOnce(u32) -> bool + Send,
    ) -> Result<(), FsError> {
        let inode = {
            let file = self.mount.open.get(handle)?;
            let state = file.open_inode.state.lock();
            let mode = state.committed.as_ref().map_or(0, |attributes| attributes.mode);
            (mode & (SET_GROUP_ID | GROUP_EXECUTE) == SET_GROUP_ID).then_some(file.open_inode.inode)
        };
        match inode {
            Some(inode) => Box::pin(self.changed_by(inode, is_in)).await,
            None => Ok(()),
        }
    }

    /// Sends an operation on one inode together with the commit of earlier writes; returns the inode's new
    /// attributes.
    async fn change(
        &self,
        inode: InodeNumber,
        operation: Operation,
        requester: Requester<'_>,
    ) -> Result<Attributes, FsError> {
        let resizes = operation.signature().reshapes();
        // Announce before waiting for the queue, because this change may overtake changes that are deferred
        // meanwhile.
        let changing = self.mount.leases.announce_change(inode);
        let outcome = match (self.mount.open.find(inode), requester) {
            (Some(open_inode), _) => {
                self.committer
                    .commit_with(&open_inode, operation, requester)
                    .await?
            }
            (None, Requester::Path(began)) => {
                self.metadata
                    .mutate_since(began, Command::single(operation), &[])
                    .await?
            }
            (None, _) => self.metadata.mutate_all(Command::single(operation), &[]).await?,
        };
        drop(changing);
        let attributes = match outcome.attributes_of(inode) {
            Some(attributes) => attributes.clone(),
            None => entry_of(&outcome)?,
        };
        if resizes {
            Ok(self.pages.present_resized(attributes))
        } else {
            Ok(self.pages.present(attributes).await)
        }
    }

    /// Returns the value of an extended attribute.
    #[quorumfs_macros::compiled_once]
    pub async fn get_xattr(&self, inode: InodeNumber, name: &[u8]) -> Result<Bytes, FsError> {
        let name = XattrName::new(name.to_vec())?;
        // The kernel reads this before a write, even if the cluster is unreachable. A stale result is safe,
        // because a file that is open for writing here cannot be executed here.
        if name.as_bytes() == CAPABILITY
            && let Some(open_inode) = self.mount.open.find(inode)
            && open_inode.state.lock().has_no_capability_for_writers()
        {
            return Err(FsError::NoAttribute);
        }
        self.metadata.ask(Query::xattr(inode, name)).await
    }

    /// Sets an extended attribute.
    #[quorumfs_macros::compiled_once]
    pub async fn set_xattr(
        &self,
        inode: InodeNumber,
        name: &[u8],
        value: Bytes,
        mode: XattrMode,
    ) -> Result<(), FsError> {
        let name = XattrName::new(name.to_vec())?;
        if let Some(mode) = self.mode_for_acl(inode, &name, &value).await? {
            let changes = AttributeChanges {
                mode: Some(mode),
                ..AttributeChanges::default()
            };
            return self.set_attributes(inode, None, changes).await.map(drop);
        }
        let set = Operation::SetXattr {
            inode: Target::Inode(inode),
            name,
            value,
            mode,
        };
        self.change_xattr(inode, set).await
    }

    /// Sets or removes an extended attribute. The change is deferred if the inode has other deferred changes.
    async fn change_xattr(&self, inode: InodeNumber, operation: Operation) -> Result<(), FsError> {
        let terms = self.mount.cluster.write_terms();
        if terms.is_none_or(|terms| !terms.settings.is_on(Setting::DeferXattrs)) {
            return self.change(inode, operation, Requester::Nobody).await.map(drop);
        }
        // An attribute may mark a file as complete, so it must not overtake the writes before it.
        let is_in_order = self.mount.open.find(inode).is_none_or(|open_inode| {
            let has_queued_data = open_inode.has_queued_data();
            let has_changes = has_queued_data || self.mount.leases.lock().queue.changes(inode);
            has_changes && self.write_back.defer_content(&open_inode)
        });
        if is_in_order
            && self
                .write_back
                .defer(&operation, &[], Deferral::IfAllowed)
                .is_some()
        {
            return Ok(());
        }
        // Commit earlier writes first: a write removes `security.capability`, but must not remove a value
        // that was set later.
        self.change(inode, operation, Requester::Nobody).await.map(drop)
    }

    /// Returns the names of all extended attributes.
    #[quorumfs_macros::compiled_once]
    pub async fn list_xattrs(&self, inode: InodeNumber) -> Result<Vec<XattrName>, FsError> {
        self.metadata.ask(Query::xattr_names(inode)).await
    }

    /// Removes an extended attribute.
    #[quorumfs_macros::compiled_once]
    pub async fn remove_xattr(&self, inode: InodeNumber, name: &[u8]) -> Result<(), FsError> {
        let name = XattrName::new(name.to_vec())?;
        if let Some(kind) = AclKind::of(&name)
            && self.lacks_acl(inode, kind).await?
        {
            // Removing an ACL that does not exist succeeds.
            return Ok(());
        }
        let remove = Operation::RemoveXattr {
            inode: Target::Inode(inode),
            name,
        };
        self.change_xattr(inode, remove).await
    }

    /// Whether the cache shows that `inode` has no ACL of this `kind`.
    async fn lacks_acl(&self, inode: InodeNumber, kind: AclKind) -> Result<bool, FsError> {
        let has_none = self.metadata.attributes(inode).await?.xattr_count == 0;
        let query = Query::GetXattr {
            inode,
            name: kind.name(),
        };
        Ok(has_none || self.mount.leases.cached_reply(&query) == Some(Err(FsError::NoAttribute)))
    }

    /// Returns the extended attributes of an inode, with their values.
    #[quorumfs_macros::compiled_once]
    pub async fn xattrs(&self, inode: InodeNumber) -> Result<Vec<(XattrName, Bytes)>, FsError> {
        let mut found = Vec::new();
        for name in self.list_xattrs(inode).await? {
            match self.metadata.ask(Query::xattr(inode, name.clone())).await {
                Ok(value) => found.push((name, value)),
                // It was removed in between.
                Err(FsError::NoAttribute) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Returns the equivalent mode if the attribute is an access ACL that mode bits can express, and the
    /// inode has no access ACL. `cp -p` sets such an ACL on every file, and a mode change can be deferred
    /// more often than an ACL.
    async fn mode_for_acl(
        &self,
        inode: InodeNumber,
        name: &XattrName,
        value: &[u8],
    ) -> Result<Option<u16>, FsError> {
        if AclKind::of(name) != Some(AclKind::Access) {
            return Ok(None);
        }
        let Some(acl) = Acl::decode(value)?.filter(Acl::is_plain) else {
            return Ok(None);
        };
        let mode = acl.merged_into(self.attributes(inode, None).await?.mode);
        Ok(self.lacks_acl(inode, AclKind::Access).await?.then_some(mode))
    }

    /// Returns the quota of a directory.
    ///
    /// # Errors
    /// [`FsError::NoAttribute`] if it has none of its own.
    #[quorumfs_macros::compiled_once]
    pub async fn quota(&self, directory: InodeNumber) -> Result<Quota, FsError> {
        let quotas = self.metadata.ask(Query::quotas(directory)).await?;
        let innermost = quotas.into_iter().next();
        innermost
            .filter(|quota| quota.directory == directory)
            .ok_or(FsError::NoAttribute)
    }

    /// Sets the quota of a directory, or removes it if `limits` is `None`.
    ///
    /// # Errors
    /// [`FsError::NotDirectory`]; [`FsError::NoAttribute`] if there is no quota to remove;
    /// [`FsError::NoSpace`] if there are too many.
    #[quorumfs_macros::compiled_once]
    pub async fn set_quota(
        &self,
        directory: InodeNumber,
        limits: Option<QuotaLimits>,
    ) -> Result<(), FsError> {
        let set = Operation::SetQuota { directory, limits };
        self.metadata.mutate(set).await.map(drop)
    }

    /// Returns the space that statfs(2) reports for `inode`.
    #[quorumfs_macros::compiled_once]
    pub async fn free_space(&self, inode: InodeNumber) -> Result<FreeSpace, FsError> {
        self.metadata.free_space(inode).await
    }
}

/// Whether `changes` are those of a plain truncation.
fn only_resizes(changes: &AttributeChanges) -> bool {
    matches!(
        changes,
        AttributeChanges {
            size: Some(_),
            mode: None,
            uid: None,
            gid: None,
            atime: None,
            mtime: None | Some(SetTime::Now),
            privileges: _
        }
    )
}
