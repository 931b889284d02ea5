//! The calls that return names and data, each with its check.
//!
//! Invariants:
//! - A client names files only by paths, so an inode reaches a handler only through the lookups and listings
//!   here, which check the way to it.
//! - The match in [`Access::query`] has no wildcard, so a new query does not compile until it is classified.

use std::ops::Range;

use bytes::Bytes;
use quorumfs_client::without_time_limit;
use quorumfs_fs::readahead::ReadaheadLimits;
use quorumfs_fs::{FreeSpace, OpenFlags};
use quorumfs_proto::key_listing::{KeyPage, KeyQuery, KeyReader};
use quorumfs_proto::object::{ObjectDetail, ObjectLookup};
use quorumfs_proto::path_lock::LockedPath;
use quorumfs_proto::permissions::{LIST, READ, SEARCH};
use quorumfs_proto::query::{DirectoryPage, EntryDetail, FileUser, PastQuery, TypedQuery};
use quorumfs_proto::quota::Quota;
use quorumfs_proto::snapshot::{DeletedEntries, Version};
use quorumfs_proto::{
    Acl, Attributes, FileKind, FsError, InodeNumber, Name, Query, SymlinkTarget, XattrName,
};
use quorumfs_text::printable;

use super::{Access, OpenFile, Xattrs, if_exists, if_present, if_visible};
use crate::files::error::{ApiError, CallError, ErrorCode};
use crate::files::rights::Actor;

/// A mount's use of a file, in words for the client.
pub(crate) struct FileUse {
    pub(crate) description: String,
    /// The end of a hint. It is empty unless the client is an administrator.
    pub(crate) advice: String,
}

impl Access {
    /// Sends a query. Those that return names or data are only for requests that may read everything in their
    /// directory; all others use the methods below.
    pub(crate) async fn query<A: Send + 'static>(&self, query: TypedQuery<A>) -> Result<A, CallError> {
        match query.query() {
            Query::Attributes { .. }
            | Query::Identify { .. }
            | Query::ListXattrs { .. }
            | Query::Quotas { .. }
            | Query::Space
            | Query::SpaceAdvice
            | Query::Settings
            | Query::Durability
            | Query::WriteBack
            | Query::DefersRewrites
            | Query::Past(PastQuery::List | PastQuery::Details | PastQuery::Omissions(_)) => {}
            Query::Lookup { .. }
            | Query::LookupAll(..)
            | Query::Resolve { .. }
            | Query::Object { .. }
            | Query::ReadDirectory { .. }
            | Query::ListKeys(_)
            | Query::ListKeysFor(..)
            | Query::ReadLink { .. }
            | Query::GetXattr { .. }
            | Query::Extents { .. }
            | Query::Unchanged { .. }
            | Query::Locks { .. }
            | Query::PathLocks { .. }
            | Query::Prefetch(_)
            | Query::FileUser(_)
            | Query::Fate { .. }
            | Query::Journal(_)
            | Query::Past(PastQuery::Renamed { .. })
            | Query::Past(PastQuery::Versions { .. } | PastQuery::Deleted(_) | PastQuery::Purge(_)) => {
                if self.caller.rights.is_restricted() {
                    return Err(self.denial());
                }
            }
        }
        self.ask(query).await
    }

    /// Returns a mount that has one of `files` locked or open for writing. Each has its path, for the
    /// description.
    pub(crate) async fn use_of(&self, files: &[(InodeNumber, String)]) -> Result<Option<FileUse>, CallError> {
        if files.is_empty() {
            return Ok(None);
        }
        let inodes = Vec::from_iter(files.iter().map(|(inode, _)| *inode));
        let Some(user) = self.user_of(inodes).await? else {
            return Ok(None);
        };
        let mut advice = String::new();
        let mut mount = "a mount".to_string();
        if !self.caller.rights.is_restricted() {
            mount = format!("the mount on {}", printable(&user.location));
            advice = format!("; `quorumfs mounts fence {}` shuts that mount out", user.session);
        }
        let description = match files.iter().find(|(inode, _)| Some(*inode) == user.file) {
            Some((_, path)) => format!("{mount} has '/{}' locked or open for writing", printable(path)),
            None => format!("{mount} does not tell whether it uses the files"),
        };
        Ok(Some(FileUse { description, advice }))
    }

    /// Like [`Access::use_of`], without a description. Only an administrator may learn which mount it is.
    pub(crate) async fn user_of(&self, files: Vec<InodeNumber>) -> Result<Option<FileUser>, CallError> {
        let query = Query::file_user(files);
        let patient = self.outlasting_eviction();
        let asked = patient
            .call(|filesystem| async move { without_time_limit(filesystem.metadata().ask(query)).await });
        asked.await
    }

    /// Fails if a mount uses one of the `files` that a restore would replace.
    pub(crate) async fn require_unused(&self, files: &[(InodeNumber, String)]) -> Result<(), ApiError> {
        let Some(FileUse { description, advice }) = self.use_of(files).await? else {
            return Ok(());
        };
        Err(ErrorCode::FileInUse
            .because(format!("{description}, so nothing was restored"))
            .hint(format!(
                "stop the application that uses the files, and repeat the restore{advice}"
            )))
    }

    /// Looks up `name` in `parent`, which is `depth` names away from the root, or with `None` somewhere in
    /// the client's directory.
    pub(crate) async fn lookup(
        &self,
        depth: Option<usize>,
        parent: InodeNumber,
        name: &Name,
    ) -> Result<Attributes, CallError> {
        if depth.is_none_or(|depth| depth >= self.caller.rights.granted_depth()) {
            self.require_on(parent, SEARCH).await?;
        }
        let wanted = name.clone();
        let found = self
            .call(|filesystem| async move { filesystem.lookup(parent, wanted.as_bytes()).await })
            .await?;
        self.admit(parent, name, &found).await?;
        self.seen.lock().note_entry(parent, name, Some(&found));
        Ok(found)
    }

    pub(crate) async fn attributes(&self, inode: InodeNumber) -> Result<Attributes, CallError> {
        self.call(|filesystem| async move { filesystem.attributes(inode, None).await })
            .await
    }

    /// Returns the attributes of the inode at `path` from the root; symbolic links are not followed.
    pub(crate) async fn resolve(&self, path: &[Name]) -> Result<Attributes, CallError> {
        let rights = &self.caller.rights;
        let hides_snapshots = !rights.home.is_empty() || rights.horizon.is_some();
        let is_checked =
            rights.is_restricted() || (hides_snapshots && path.iter().any(Name::is_of_snapshots));
        if !is_checked {
            let path = path.to_vec();
            return self
                .call(|filesystem| async move { filesystem.resolve(&path).await })
                .await;
        }
        let mut lookup = self.object(InodeNumber::ROOT, path.to_vec()).await?;
        let mut at = match (lookup.found.take(), lookup.directories.pop()) {
            (Some(found), _) => return Ok(found.attributes),
            _ if lookup.blocked_by.is_some() => return Err(CallError::Rejected(FsError::NotDirectory)),
            (_, Some(last)) if path[lookup.directories.len()].is_of_snapshots() => last.attributes,
            _ => return Err(CallError::Rejected(FsError::NotFound)),
        };
        for (depth, name) in path.iter().enumerate().skip(lookup.directories.len()) {
            if at.kind != FileKind::Directory {
                return Err(CallError::Rejected(FsError::NotDirectory));
            }
            at = Box::pin(self.lookup(Some(depth), at.inode, name)).await?;
        }
        Ok(at)
    }

    /// Returns the directory at `path`, if there is one.
    pub(crate) async fn find_directory(&self, path: &[Name]) -> Result<Option<Attributes>, ApiError> {
        Ok(if_exists(self.resolve(path).await)?.filter(|found| found.kind == FileKind::Directory))
    }

    /// Whether a listing of the first `depth` names of `path` would lead the request to its last name.
    pub(crate) async fn would_list(&self, depth: usize, path: &[Name]) -> Result<bool, CallError> {
        if !self.caller.rights.is_restricted() {
            return Ok(true);
        }
        for end in depth..=path.len() {
            match if_visible(self.resolve(&path[..end]).await)? {
                Some(found) if end == path.len() || self.may(&found, LIST).await? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Follows `path` from the directory `from` as far as it exists, with the S3 record of its end.
    pub(crate) async fn object(
        &self,
        from: InodeNumber,
        path: Vec<Name>,
    ) -> Result<Box<ObjectLookup>, CallError> {
        let (lookup, _) = self.object_with(from, path, ObjectDetail::default()).await?;
        Ok(lookup)
    }

    /// Like [`Access::object`], with `detail`. It opens a file whose extents are requested.
    pub(crate) async fn object_with(
        &self,
        from: InodeNumber,
        path: Vec<Name>,
        detail: ObjectDetail,
    ) -> Result<(Box<ObjectLookup>, Option<OpenFile>), CallError> {
        let names = self.caller.rights.is_restricted().then(|| path.clone());
        let (mut lookup, file) = if detail.extents {
            let opened = self.call(|filesystem| async move {
                let (lookup, handle) = filesystem.open_object(from, path, detail.parts).await?;
                Ok((lookup, handle.map(|handle| OpenFile::new(filesystem, handle))))
            });
            opened.await?
        } else {
            (self.ask(Query::object(from, path, detail)).await?, None)
        };
        if let Some(names) = names {
            Box::pin(self.check_lookup(from, &names, &mut lookup, file.is_some())).await?;
        }
        Ok((lookup, file))
    }

    async fn check_lookup(
        &self,
        from: InodeNumber,
        path: &[Name],
        lookup: &mut ObjectLookup,
        is_opened: bool,
    ) -> Result<(), CallError> {
        let granted_depth = match from {
            InodeNumber::ROOT => self.caller.rights.granted_depth(),
            _ => 0,
        };
        let inodes = Vec::from_iter(lookup.attributes());
        for (depth, (directory, name)) in lookup.directories.iter().zip(path).enumerate() {
            let (directory, found) = (&directory.attributes, inodes.get(depth + 1).copied());
            if depth >= granted_depth {
                self.require(directory, SEARCH).await?;
            }
            match found {
                Some(found) => self.admit(directory.inode, name, found).await?,
                None => self.require_reached(directory.inode, name, None)?,
            }
            if depth + 1 == lookup.directories.len() {
                let mut seen = self.seen.lock();
                seen.note(directory);
                seen.note_entry(directory.inode, name, found);
            }
        }
        // A record has a digest of the data and the user's metadata, or the key of an unfinished upload.
        if let Some(found) = &mut lookup.found
            && let is_file = found.attributes.kind == FileKind::File
            && (is_opened
                || found
                    .record
                    .as_ref()
                    .is_some_and(|record| is_file || record.upload.is_some()))
            && !self.may(&found.attributes, READ).await?
        {
            if is_opened {
                return Err(self.denial());
            }
            found.record = None;
            lookup.parts = Vec::new();
        }
        Ok(())
    }

    /// Returns entries with their attributes, after the cookie `after`. Without `bytes_max`, the page has the
    /// usual size. Only the last page can be empty.
    pub(crate) async fn page(
        &self,
        inode: InodeNumber,
        mut after: u64,
        bytes_max: Option<u32>,
    ) -> Result<DirectoryPage, CallError> {
        self.require_on(inode, LIST).await?;
        loop {
            let mut page = match bytes_max.filter(|_| !inode.is_list()) {
                Some(bytes) => {
                    self.ask(Query::read_directory(
                        inode,
                        after,
                        bytes,
                        EntryDetail::Attributes,
                    ))
                    .await?
                }
                None => {
                    self.call(|filesystem| async move {
                        filesystem.directories().list_directory(inode, after).await
                    })
                    .await?
                }
            };
            after = page.entries.last().map_or(after, |last| last.cookie);
            self.retain_admitted(inode, &mut page).await?;
            if page.end || !page.entries.is_empty() {
                return Ok(page);
            }
        }
    }

    /// Returns names after the cookie `after`. They include those that the request may not see, so only
    /// [`Access::lookup_all`] may pass them on.
    pub(in crate::files) async fn names(
        &self,
        inode: InodeNumber,
        after: u64,
    ) -> Result<DirectoryPage, CallError> {
        self.require_on(inode, LIST).await?;
        self.ask(Query::read_directory(inode, after, 64 << 10, EntryDetail::Name))
            .await
    }

    /// Returns the entries with these `names` as [`Access::page`] would.
    pub(crate) async fn lookup_all(
        &self,
        inode: InodeNumber,
        names: Vec<Name>,
    ) -> Result<DirectoryPage, CallError> {
        self.require_on(inode, LIST).await?;
        let mut page = self.ask(Query::lookup_all(inode, names)).await?;
        self.retain_admitted(inode, &mut page).await?;
        Ok(page)
    }

    /// Removes the entries that the request may not see from a page of the directory `inode`.
    async fn retain_admitted(&self, inode: InodeNumber, page: &mut DirectoryPage) -> Result<(), CallError> {
        let is_filtered = inode == InodeNumber::ROOT || self.is_above_reach(inode);
        if !inode.is_past() && !is_filtered {
            return Ok(());
        }
        for entry in std::mem::take(&mut page.entries) {
            // The leader omits attributes only for clients that take leases, and the gateway takes none.
            let Some(found) = &entry.attributes else { continue };
            match self.admit(inode, &entry.name, found).await {
                Ok(()) => page.entries.push(entry),
                Err(CallError::Rejected(FsError::NotFound)) if self.is_withdrawn(found.inode) => {}
                // A restore would take any other missing entry for a deleted one.
                Err(CallError::Denied(_) | CallError::Rejected(FsError::NotFound | FsError::Stale))
                    if inode.is_list() || is_filtered => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns a page of S3 keys, without those that the permissions in the listed tree hide.
    pub(crate) async fn keys(&self, query: KeyQuery) -> Result<KeyPage, CallError> {
        let rights = &self.caller.rights;
        // The leader knows no reach. An empty path begins at an inode that has been checked.
        let granted_depth = match &rights.reach {
            Some(reach) if query.from == InodeNumber::ROOT => {
                reach.depth_of(&query.path).ok_or_else(|| self.denial())?
            }
            _ => rights.granted_depth(),
        };
        let user = rights.user().cloned();
        let reader = user.map(|user| KeyReader { user, granted_depth });
        if reader.is_none() && rights.is_restricted() && !query.path.is_empty() {
            self.object(query.from, query.path.clone()).await?;
        }
        match self.ask(Query::list_keys(query, reader)).await {
            Err(CallError::Rejected(FsError::AccessDenied)) => Err(self.denial()),
            page => page,
        }
    }

    /// Opens a file for reading. Returns `None` if it no longer exists.
    pub(crate) async fn open(&self, inode: InodeNumber) -> Result<Option<OpenFile>, CallError> {
        let opened = self.call(|filesystem| async move {
            let opened = filesystem.open(inode, OpenFlags::from(libc::O_RDONLY)).await?;
            Ok(OpenFile::new(filesystem, opened.handle))
        });
        let Some(file) = if_present(opened.await)? else {
            return Ok(None);
        };
        if self.caller.rights.actor != Actor::Unchecked {
            let attributes = file.attributes().map_err(CallError::Rejected)?;
            if if_present(self.require(&attributes, READ).await)?.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(file))
    }

    /// Reads `range` of an open file, provided that the range is still as in the content `version`.
    pub(crate) async fn read(
        &self,
        file: &OpenFile,
        version: u64,
        range: Range<u64>,
        ahead: ReadaheadLimits,
    ) -> Result<Bytes, CallError> {
        let (handle, length) = (file.handle, (range.end - range.start) as u32);
        let progress = self.filesystem.cluster().read_progress();
        let reading = self.call_while(&progress, |filesystem| async move {
            filesystem
                .read_version(handle, version..=u64::MAX, range.start, length, ahead)
                .await
        });
        let bytes = reading.await?;
        let now = file.attributes().map_err(CallError::Rejected)?;
        // This follows the read, so it also holds for the version that was read.
        if now.content_version != version && !self.ask(Query::unchanged(now.inode, version, range)).await? {
            return Err(CallError::Rejected(FsError::Stale));
        }
        Ok(bytes)
    }

    pub(crate) async fn read_link(&self, inode: InodeNumber) -> Result<SymlinkTarget, CallError> {
        self.call(|filesystem| async move { filesystem.read_link(inode).await })
            .await
    }

    /// Returns the extended attributes with their values. As on a mount, those of users need read permission.
    pub(crate) async fn xattrs(&self, of: &Attributes) -> Result<Xattrs, CallError> {
        let mut all = self.xattrs_to_keep(of).await?;
        if !all.is_empty() && (self.is_above_reach(of.inode) || !self.may(of, READ).await?) {
            all.retain(|(name, _)| !name.as_bytes().starts_with(b"user."));
        }
        Ok(all)
    }

    /// Returns all extended attributes, for a file that takes the place and the permissions of `of`.
    pub(crate) async fn xattrs_to_keep(&self, of: &Attributes) -> Result<Xattrs, CallError> {
        if of.xattr_count == 0 {
            return Ok(Vec::new());
        }
        let inode = of.inode;
        self.call(|filesystem| async move { filesystem.xattrs(inode).await })
            .await
    }

    /// Returns a setting of a bucket, which applies also to those who may not read it.
    pub(crate) async fn setting(&self, directory: InodeNumber, name: XattrName) -> Result<Bytes, CallError> {
        self.ask(Query::xattr(directory, name)).await
    }

    /// Returns the default access control list of `directory`.
    pub(crate) async fn default_acl(&self, directory: &Attributes) -> Result<Option<Acl>, CallError> {
        if directory.xattr_count == 0 {
            return Ok(None);
        }
        let inode = directory.inode;
        self.call(|filesystem| async move { filesystem.metadata().default_acl(inode).await })
            .await
    }

    /// Returns the locks that affect `path`. The client may be unable to see those below it.
    pub(crate) async fn path_locks(&self, path: Vec<Name>) -> Result<Vec<LockedPath>, CallError> {
        self.call(|filesystem| async move { filesystem.path_locks(path).await })
            .await
    }

    pub(crate) async fn free_space(&self, inode: InodeNumber) -> Result<FreeSpace, CallError> {
        self.call(|filesystem| async move { filesystem.free_space(inode).await })
            .await
    }

    pub(crate) async fn quota(&self, inode: InodeNumber) -> Result<Quota, CallError> {
        if self.is_above_reach(inode) {
            return Err(self.denial());
        }
        self.require_on(inode, LIST).await?;
        self.call(|filesystem| async move { filesystem.quota(inode).await })
            .await
    }

    /// Looks up `path` in every snapshot, newest first, using only the `.snapshots` directories that are at
    /// least `depth` components deep. A version that the request may not read counts as missing.
    pub(crate) async fn versions(&self, path: &[Name], depth: usize) -> Result<Vec<Version>, CallError> {
        let rights = &self.caller.rights;
        let depth = depth.max(rights.top_depth(path).min(path.len()));
        let mut versions = self.ask(Query::versions(path.to_vec(), depth as u16)).await?;
        for version in versions.iter_mut().filter(|version| version.found.is_some()) {
            let is_visible = if rights.is_restricted() {
                match if_visible(self.resolve(&version.path(path)).await)? {
                    Some(found) => self.may(&found, READ).await?,
                    None => false,
                }
            } else if rights.home.is_empty() {
                self.is_after_horizon(version.snapshot.id).await?
            } else {
                let directory = self
                    .resolve(&path[..path.len().min(version.depth.into())])
                    .await?;
                self.may_see(directory.inode, version.snapshot.id).await?
            };
            version.found.take_if(|_| !is_visible);
        }
        Ok(versions)
    }

    /// Returns the deleted entries of `directory`, which is at `path`, that the request could list in their
    /// snapshots.
    pub(crate) async fn deleted(
        &self,
        path: &[Name],
        directory: InodeNumber,
    ) -> Result<DeletedEntries, CallError> {
        let mut deleted = self.ask(Query::deleted(directory)).await?;
        let snapshots = deleted
            .entries
            .iter()
            .map(|entry| (entry.snapshot.id, entry.snapshot.name.clone()));
        for (id, name) in std::collections::BTreeMap::from_iter(snapshots) {
            let is_visible = if self.caller.rights.is_restricted() {
                match if_visible(
                    self.resolve(&[path, &[Name::of_snapshots(), name]].concat())
                        .await,
                )? {
                    Some(then) => self.may(&then, LIST).await?,
                    None => false,
                }
            } else {
                self.may_see(directory, id).await?
            };
            if !is_visible {
                deleted.entries.retain(|entry| entry.snapshot.id != id);
                // The entries that did not fit into the reply are older, and may be hidden too.
                deleted.total = deleted.entries.len() as u64;
            }
        }
        self.drop_withdrawn(directory, &mut deleted).await?;
        Ok(deleted)
    }
}
