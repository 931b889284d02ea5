//! Open, create, flush (close), fsync and release.

use std::sync::Arc;
use std::time::Instant;

use quorumfs_client::ClusterExt as _;
use quorumfs_proto::command::{AttributeChanges, IfExists, NewInode, NewKind, Target};
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::object::{ObjectDetail, ObjectLookup};
use quorumfs_proto::query::ExtentsPage;
use quorumfs_proto::{Attributes, Command, FileKind, FsError, InodeNumber, Name, Operation, Query};

use super::Filesystem;
use crate::caches::file_extents::EXTENTS_OF_FILE_MAX;
use crate::caches::page_versions::DropId;
use crate::handles::{Handle, OpenFile};
use crate::kernel::interrupt::{check_interrupted, interruptible};
use crate::kernel::open_flags::{AccessTime, OpenFlags};
use crate::prefetch::Kind;
use crate::state::buffer::Scope;
use crate::state::queue::Deferral;
use crate::state::recent_lookups::ThreadId;
use crate::write::send::entry_of;
use crate::{Durability, OpenInode, Put};

/// Maximum number of lookups of an object that is replaced and released each time before the reply arrives.
const OBJECT_LOOKUPS_MAX: u32 = 16;

/// The result of an open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opened {
    /// The handle for later operations.
    pub handle: Handle,
    /// Whether reads and writes must bypass the kernel's page cache (O_APPEND).
    pub direct_io: bool,
    /// Whether the handle is best served without the page cache, so that its writes can run concurrently
    /// (O_DIRECT). Readers gain nothing by that, and the kernel would no longer check the size of the file
    /// for their asynchronous reads.
    pub parallel_writes: bool,
    /// Whether the kernel's cached pages are of the current version and may be kept.
    pub keep_cache: bool,
}

/// Maximum number of attempts to create a file whose name exists during the creation, but is gone at the
/// following lookup.
const CREATE_ATTEMPTS_MAX: u32 = 16;

/// Owner and permissions of a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewFile {
    /// The requested permission bits.
    pub mode: u16,
    /// The bits to clear from `mode`, unless the directory has a default ACL.
    pub umask: u16,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
}

impl NewFile {
    /// Describes an inode with this owner and mode. The umask is not applied.
    pub fn inode(self, kind: NewKind) -> NewInode {
        let NewFile { mode, uid, gid, .. } = self;
        NewInode { kind, mode, uid, gid }
    }
}

impl Filesystem {
    /// Like [`Filesystem::open`], for a thread that may just have failed to create the file because it
    /// exists.
    #[quorumfs_macros::compiled_once]
    pub async fn open_for(
        &self,
        caller: ThreadId,
        inode: InodeNumber,
        flags: OpenFlags,
    ) -> Result<Opened, FsError> {
        self.mount.recent_lookups.forget_existing(caller);
        self.open(inode, flags).await
    }

    /// Opens a file at its current version (close-to-open).
    ///
    /// # Errors
    /// [`FsError::IsDirectory`]; [`FsError::InvalidArgument`] for other inodes that are not files;
    /// [`FsError::Stale`] if the inode is unlinked and not kept for this mount.
    #[quorumfs_macros::compiled_once]
    pub async fn open(&self, inode: InodeNumber, flags: OpenFlags) -> Result<Opened, FsError> {
        if flags.write && inode.is_past() {
            return Err(FsError::ReadOnly);
        }
        let open_inode = self.mount.open.acquire(inode);
        let drop_id = self
            .open_acquired(&open_inode, flags)
            .await
            .inspect_err(|_| self.mount.open.release(&open_inode))?;
        if drop_id.is_none() && flags.read && open_inode.size() > 0 {
            // The kernel keeps its pages, and does not report the reads that they serve.
            self.note_access(&open_inode, flags.access_time);
        }
        let opened = self.opened(open_inode, flags, drop_id);
        self.metadata
            .prefetcher
            .note_open(&*self.mount.open.get(opened.handle)?);
        Ok(opened)
    }

    /// Looks up a path for S3. If it leads to a regular file, opens that file for reading without a second
    /// query.
    #[quorumfs_macros::compiled_once]
    pub async fn open_object(
        &self,
        from: InodeNumber,
        path: Vec<Name>,
        with_parts: bool,
    ) -> Result<(Box<ObjectLookup>, Option<Handle>), FsError> {
        let detail = ObjectDetail {
            parts: with_parts,
            extents: true,
        };
        // Another session may unlink the file before it is acquired here.
        let _pending = self.mount.unlinked.begin_call();
        for _ in 0..OBJECT_LOOKUPS_MAX {
            let mut lookup = self
                .metadata
                .ask(Query::object(from, path.clone(), detail))
                .await?;
            let attributes = lookup.found.as_ref().map(|found| found.attributes.clone());
            let Some((attributes, (extents, known_to))) = attributes.zip(lookup.extents.take()) else {
                return Ok((lookup, None));
            };
            let open_inode = self.mount.open.acquire(attributes.inode);
            let version = attributes.content_version;
            // The guard does not keep this session from releasing a file that it has unlinked itself.
            if self.mount.recent_lookups.is_revoked(open_inode.inode) {
                // A new upload may be revoked too, because the cluster polled for it before it was linked. A
                // file that still has a name now that it is acquired is safe.
                let now = self.metadata.attributes(open_inode.inode).await;
                if !now.is_ok_and(|now| now.links > 0) {
                    self.mount.open.release(&open_inode);
                    continue;
                }
            }
            let page = ExtentsPage {
                attributes,
                extents,
                known_to,
            };
            self.reads
                .keep_extents(&open_inode, 0, Ok(page))
                .inspect_err(|_| self.mount.open.release(&open_inode))?;
            let drop_id = self.mount.open.page_versions.opened(open_inode.inode, version);
            let opened = self.opened(open_inode, OpenFlags::from(libc::O_RDONLY), drop_id);
            return Ok((lookup, Some(opened.handle)));
        }
        Err(FsError::Stale)
    }

    /// Returns the id of the page drop that must happen first, if any.
    async fn open_acquired(
        &self,
        open_inode: &OpenInode,
        flags: OpenFlags,
    ) -> Result<Option<DropId>, FsError> {
        if self.mount.recent_lookups.is_doubted(open_inode.inode) {
            // The leader holds this query back until it has decided the removal. After ESTALE, the kernel
            // repeats its lookup.
            let current = interruptible(self.mount.cluster.ask(Query::attributes(open_inode.inode)));
            if Box::pin(current).await?.links == 0 && !self.mount.unlinked.holds(open_inode.inode) {
                return Err(FsError::Stale);
            }
        }
        if flags.write {
            self.metadata
                .prefetcher
                .before_change(Kind::FileLeases, open_inode.inode)
                .await;
        }
        if flags.read {
            self.metadata.prefetcher.before_open(open_inode.inode).await;
            self.reads
                .look_up_extents(open_inode, 0, EXTENTS_OF_FILE_MAX)
                .await?;
        } else {
            let attributes = self.metadata.attributes(open_inode.inode).await?;
            open_inode.update_attributes(&attributes);
        }
        if flags.write {
            self.clear_absence(open_inode, flags.process).await?;
        }
        let committed = open_inode.state.lock().committed.clone().ok_or(FsError::Io)?;
        match committed.kind {
            FileKind::File => {}
            FileKind::Directory => return Err(FsError::IsDirectory),
            _ => return Err(FsError::InvalidArgument),
        }
        // An unlinked inode that is not held here may already be reported to the cluster as not in use.
        let may_open = || {
            self.mount.unlinked.holds(open_inode.inode)
                || self.mount.recent_lookups.may_open(open_inode.inode)
        };
        if committed.links == 0 && self.mount.open.use_count(open_inode.inode) == 1 && !may_open() {
            return Err(FsError::Stale);
        }
        let is_in_directory = || {
            self.mount
                .cluster
                .scope()
                .is_some_and(|scope| scope.root != InodeNumber::ROOT)
        };
        if flags.write && committed.links > 1 && is_in_directory() {
            Box::pin(self.require_unshared(open_inode.inode)).await?;
        }
        Ok(self
            .mount
            .open
            .page_versions
            .opened(open_inode.inode, committed.content_version))
    }

    /// Keeps a new write handle from sharing the fate of older ones, and from committing what they have left
    /// in the buffer or in the kernel's pages.
    async fn clear_absence(&self, open_inode: &OpenInode, process: u32) -> Result<(), FsError> {
        if open_inode.is_frozen() {
            Box::pin(interruptible(self.mount.validate())).await?;
        }
        if let Some((parent, name)) = self.recovery().name_of(open_inode.inode) {
            self.require_guarding_lock(parent, name.as_bytes(), Some(open_inode.inode), || process)
                .await?;
        }
        if open_inode.is_conflicting() {
            Box::pin(self.committer.commit_before_change(open_inode)).await?;
        }
        if self.mount.open.stale_mapper(open_inode.inode).is_some() {
            // The kernel writes dirty pages back before it drops them, which fails through a fenced handle.
            self.pages.drop_pages(open_inode, 0).await;
        }
        Ok(())
    }

    /// Fails if the file also has a name outside the token's directory, for which the nodes reject even an
    /// empty change. Otherwise only close(2) would report the lost writes, and shells ignore its result.
    async fn require_unshared(&self, file: InodeNumber) -> Result<(), FsError> {
        let nothing = Operation::SetAttributes {
            inode: Target::Inode(file),
            changes: AttributeChanges::default(),
        };
        self.metadata
            .mutate_all(Command::single(nothing), &[])
            .await
            .map(drop)
    }

    fn opened(&self, open_inode: OpenInode, flags: OpenFlags, drop_id: Option<DropId>) -> Opened {
        {
            let mut state = open_inode.state.lock();
            let size = state.size();
            state.tail.record_open(size);
            match drop_id {
                None if flags.append => {}
                None => state.tail.record_kept(size),
                Some(_) => state.tail.record_drop(Instant::now()),
            }
        }
        Opened {
            handle: self.mount.open.add(open_inode, flags, drop_id),
            direct_io: flags.append,
            parallel_writes: flags.direct && flags.write && !flags.append,
            // Reads from the page cache do not reach the mount, and would not update atime.
            keep_cache: drop_id.is_none() && flags.access_time != AccessTime::Strict,
        }
    }

    /// Returns the newest attributes known of an open file, without a query.
    pub fn known_attributes(&self, handle: Handle) -> Result<Attributes, FsError> {
        let file = self.mount.open.get(handle)?;
        file.open_inode.attributes().ok_or(FsError::Stale)
    }

    /// Creates a regular file and opens it.
    ///
    /// # Errors
    /// If the name exists by now (made by another mount after the lookup): [`FsError::Exists`] if `flags` are
    /// exclusive, otherwise [`FsError::Stale`], because the kernel has only permitted a creation and nothing
    /// has checked whether the application may open or truncate the existing file. The kernel then repeats
    /// the lookup as `caller`, receives the file found here ([`Filesystem::lookup_for`]), and sends an open.
    #[quorumfs_macros::compiled_once]
    pub async fn create_for(
        &self,
        caller: ThreadId,
        parent: InodeNumber,
        name: &[u8],
        new: NewFile,
        flags: OpenFlags,
    ) -> Result<(Attributes, Opened), FsError> {
        self.mount.recent_lookups.forget_existing(caller);
        let entry_name = Name::new(name.to_vec())?;
        self.require_guarding_lock(parent, name, None, || flags.process)
            .await?;
        let stays_in_place = self.write_back.diverted().watch(parent);
        let mut inode = new.inode(NewKind::File);
        let lists = self
            .metadata
            .inherit_permissions(parent, &mut inode, new.umask)
            .await?;
        let create = Operation::Create {
            parent: Target::Inode(parent),
            name: entry_name.clone(),
            inode,
            existing: IfExists::Refuse,
        };
        let mut attempt = 1;
        // Another mount may unlink the file before it is acquired here.
        let _pending = self.mount.unlinked.begin_call();
        let made = loop {
            let making = self
                .metadata
                .mutate_with(create.clone(), &lists, Deferral::UntilClose);
            match making.await {
                Err(FsError::Exists) if !flags.exclusive => {}
                made => break made,
            }
            match self.lookup(parent, name).await {
                Ok(found) => {
                    self.mount
                        .recent_lookups
                        .record_existing(caller, parent, name, found);
                    return Err(FsError::Stale);
                }
                Err(FsError::NotFound) if attempt < CREATE_ATTEMPTS_MAX => attempt += 1,
                Err(FsError::NotFound) => return Err(FsError::Stale),
                Err(error) => return Err(error),
            }
        };
        stays_in_place()?;
        // The creation itself may have waited out the absence.
        self.require_guarding_lock(parent, name, None, || flags.process)
            .await?;
        let attributes = entry_of(&made?)?;
        // The kernel may cache the name and later open the file without a lookup.
        self.mount.recent_lookups.add(attributes.inode);
        self.recovery().note_found(&attributes, parent, &entry_name);
        let opened = self.open_created(&attributes, flags);
        Ok((attributes, opened))
    }

    /// Opens a file that a command of this mount has just created.
    pub(super) fn open_created(&self, attributes: &Attributes, flags: OpenFlags) -> Opened {
        let open_inode = self.mount.open.acquire(attributes.inode);
        {
            let mut state = open_inode.state.lock();
            state.update_attributes(attributes);
            state
                .extents
                .store(attributes.content_version, 0..FILE_BYTES_MAX, Vec::new());
        }
        self.mount
            .open
            .page_versions
            .none_before(attributes.inode, attributes.content_version);
        self.mount
            .open
            .kernel_sizes
            .raise(attributes.inode, attributes.size);
        self.opened(open_inode, flags, None)
    }

    /// Handles the close of a descriptor: commits the written data, or defers it to the write-back queue.
    ///
    /// # Errors
    /// The failure of this commit, or of an earlier one that no `fsync` of this handle has reported
    /// ([`crate::state::failures`]).
    #[quorumfs_macros::compiled_once]
    pub async fn flush(&self, handle: Handle) -> Result<(), FsError> {
        let file = self.locks.file_of_request(handle)?;
        let open_inode = &file.open_inode;
        let is_strict = self.mount.options.durability == Durability::Close;
        if !file.flags.write {
            // Even a read-only open may have created the file.
            return if is_strict && self.write_back.follows_queue(open_inode.inode) {
                self.write_back
                    .commit_queue()
                    .await
                    .and(file.failures.report_to_close())
            } else {
                Ok(())
            };
        }
        let committed = if self.write_back.defer_content(open_inode) {
            Ok(())
        } else {
            self.committer.commit(open_inode, Scope::Everything).await
        };
        self.mount.leases.lock().queue.closed(open_inode.inode);
        file.failures.report_to_close().and(committed)
    }

    /// Commits all bytes that this mount has written to the file. On success they are on f + 1 disks, where f
    /// is the number of failures tolerated. There is no cheaper variant for fdatasync(2).
    ///
    /// # Errors
    /// The failure of this commit or of an earlier one that has not been reported to this handle.
    #[quorumfs_macros::compiled_once]
    pub async fn fsync(&self, handle: Handle) -> Result<(), FsError> {
        let file = self.locks.file_of_request(handle)?;
        if self.mount.prefers_inline(&file.open_inode) {
            self.mount.dirty.seal_inline(&file.open_inode);
        }
        let committed = self.committer.commit(&file.open_inode, Scope::Everything).await;
        if committed.is_ok() {
            file.note_sync();
        }
        // A caller that has been killed would consume the errors without seeing them.
        check_interrupted()?;
        file.failures
            .report_to_sync()
            .and(committed)
            .and(self.write_back.report_to_sync(file.open_inode.inode))
    }

    /// Releases a handle after its last descriptor is closed. Its locks stop conflicting as soon as this
    /// function returns, before the future is awaited: close(2) may already have returned, and a later lock
    /// request must not overtake the release.
    pub fn release(
        self: &Arc<Self>,
        handle: Handle,
    ) -> impl Future<Output = Result<(), FsError>> + Send + use<> {
        let file = self
            .mount
            .open
            .remove(handle)
            .inspect(|file| self.metadata.prefetcher.note_close(file));
        let filesystem = Arc::clone(self);
        async move { filesystem.finish_release(handle, file?).await }
    }

    async fn finish_release(&self, handle: Handle, file: Arc<OpenFile<Put>>) -> Result<(), FsError> {
        if !self.mount.dirty.is_empty() && self.mount.tenures.current().is_some() {
            self.mount.open.keep_closed(&file);
        }
        self.locks.release_locks_of(handle, file.open_inode.inode).await;
        let (is_dirty, is_unlinked) = {
            let state = file.open_inode.state.lock();
            // The release of another handle must not queue half of a rewrite.
            let is_rewritten = state.pending().buffer().truncation().is_some() && state.page_writers > 0;
            (!state.is_clean() && !is_rewritten, state.is_unlinked())
        };
        // Bytes written through a mapping may arrive after the close.
        if is_dirty && !self.write_back.defer_content(&file.open_inode) {
            self.committer
                .commit_in_background(&file.open_inode, Scope::Everything);
        }
        self.mount.leases.lock().queue.closed(file.open_inode.inode);
        self.mount.open.release(&file.open_inode);
        if is_unlinked && self.mount.open.use_count(file.open_inode.inode) == 0 {
            self.mount.unlinked.add_closed(file.open_inode.inode);
        }
        Ok(())
    }

    /// Waits until the entries of this directory are durable, and with `durability=fsync` all other changes
    /// too.
    ///
    /// # Errors
    /// The error of the commit; [`FsError::Io`] if a deferred change in this directory was rejected, or any
    /// change if it is the mounted directory.
    pub async fn fsync_directory(&self, inode: InodeNumber) -> Result<(), FsError> {
        self.fsync_directory_for(inode, || 0).await
    }

    /// Like [`Filesystem::fsync_directory`], for a known `process`. A database in the directory hears nothing
    /// of other files' conflicts.
    pub async fn fsync_directory_for(
        &self,
        inode: InodeNumber,
        process: impl FnOnce() -> u32 + Send,
    ) -> Result<(), FsError> {
        self.write_back.commit_before(inode).await?;
        check_interrupted()?;
        if self.write_back.has_report(inode) && self.is_database_in(inode, process()) {
            return Ok(());
        }
        self.write_back.report_to_sync(inode)
    }
}
