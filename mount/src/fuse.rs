//! The FUSE adapter: decodes each kernel request, calls [`quorumfs_fs::Filesystem`] and encodes the reply.
//!
//! - A request's future is first polled on fuser's thread, because a cache hit costs less than a thread
//!   switch. If it must wait, it moves to tokio. A fuser thread thus never waits for the cluster, and only
//!   the kernel limits concurrent requests.
//! - Every request gets exactly one reply. A panic drops the reply, which then sends EIO; the thread
//!   survives.
//! - The kernel caches names and attributes only while leases cover them (`kernel_caches`). It keeps a file's
//!   pages only if the reply to OPEN says that they are still valid, and drops them when it sees a different
//!   size.
//! - FORGET and BATCH_FORGET are ignored. Counting lookups would cost memory for every cached inode, but only
//!   unlinked inodes matter, and `inode_use` queries the kernel about those.

mod activity;
mod adapter;
mod append_order;
mod cached_acls;
mod convert;
mod credentials;
mod delegated_ids;
mod dentries;
mod full_disks;
mod inode_map;
mod inode_use;
mod kernel_caches;
mod known_root;
mod lock_calls;
mod lock_owners;
mod name_times;
mod notifications;
mod owner_map;
mod past;
mod payloads;
mod places;
pub(crate) mod raw;
mod readers;
mod replies;
mod rollbacks;
mod session;
mod size_probe;
mod small_offsets;
mod snapshot_inodes;
mod status_calls;
mod syncfs;
mod system_call;
#[cfg(test)]
pub(crate) mod tests;
mod waiting;

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use fuser::{
    Errno, FallocateFlags, FileHandle, FileType, FopenFlags, INodeNo, IoctlFlags, KernelConfig, LockOwner,
    LockType, Mode, Owner, PollEvents, PollNotifier, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek,
    ReplyOpen, ReplyPoll, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId,
    SecurityContext, SetAttr, StatxMask, Whence, WriteFlags, XattrFlags,
};
use quorumfs_proto::command::{AttributeChanges, FileRange, NewKind, Privileges};
use quorumfs_proto::lock::{self, LockRange};
use quorumfs_proto::permissions::{READ, SEARCH};
use quorumfs_proto::query::EntryDetail;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotId, SnapshotKind};
use quorumfs_proto::{AclKind, Attributes, FsError, Name, SymlinkTarget};
use quorumfs_reports::load::{ACTIVITY_ATTRIBUTE, SYNC_LISTENER_ATTRIBUTE};
use quorumfs_runtime::processes::is_32_bit;

use crate::quota_text;
use crate::statistics::{ATTRIBUTE, Verb, attribute_value};
use crate::sync_listener::COMMIT_TIME_MAX;
use crate::unmount::{LEAVING, LEAVING_UNCHECKED, SHUTDOWN, SYNC};
use adapter::{AdapterSlot, Call, Yield, close, name_bytes};
use credentials::Credentials;
use known_root::KnownRoot;
use lock_calls::LockArguments;
use owner_map::OwnerMap;
use places::EntryLocation;

use quorumfs_fs::interrupt::InterruptedBy;
use quorumfs_fs::{
    AccessTime, DirectoryItem, MovedDirectories, NewFile, OpenFlags, Opened, Order, Reader, Safety, Sought,
    Transfer, WritePosition, spawn_commit,
};
use replies::{
    GENERATION, open_flags, reply_attr, reply_entries, reply_entry, reply_made, reply_names, reply_ok,
    reply_statx, reply_xattr,
};
use syncfs::Opening;

pub use adapter::FuseAdapter;
pub use session::KernelSession;

/// Size of one batch of directory entries. This matches the C library's buffer; older kernels accept only one
/// page of it.
const LISTING_BYTES: usize = 32 << 10;
/// Maximum size of one copy_file_range(2), whose reply has a 32-bit length before Linux 6.18.
const COPY_BYTES_MAX: u64 = 1 << 30;

/// The flag with which the kernel opens a program for execve(2).
const FMODE_EXEC: i32 = 0x20;

impl fuser::Filesystem for AdapterSlot {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.capabilities = session::negotiate(config, self.access)?;
        Ok(())
    }

    fn interrupt(&self, _request: &Request, target: RequestId) -> Result<(), Errno> {
        // After EAGAIN, fuser retries until the request is either registered as waiting or finished.
        self.callers.interrupt(target.0).ok_or(Errno::EAGAIN)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let call = (Verb::Lookup, request, parent, reply);
        let caller = request.pid();
        let name = name_bytes(name);
        let list = (name == "..")
            .then(|| self.view.entrances.list_above(parent))
            .flatten();
        let place = EntryLocation::of(parent, &name);
        let parent = self.cluster_inode(parent);
        let enters_snapshot = parent.is_ok_and(|parent| parent.snapshot() == Some(SnapshotId::LIST))
            && name != "."
            && name != "..";
        let visitor = self.caller(request);
        self.serve(
            call,
            move |fs| async move {
                let found = match list {
                    Some(list) => fs.attributes(list, None).await?,
                    None => fs.lookup_for(caller, parent?, &name).await?,
                };
                if enters_snapshot {
                    Box::pin(past::require_entrance(&fs, visitor, &found)).await?;
                }
                Ok(found)
            },
            reply_entry(self.view.clone(), place),
        );
    }

    fn getattr(&self, request: &Request, inode: INodeNo, _handle: Option<FileHandle>, reply: ReplyAttr) {
        self.get_attributes(request, reply, inode, reply_attr);
    }

    fn statx(
        &self,
        request: &Request,
        inode: INodeNo,
        _handle: Option<FileHandle>,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        self.get_attributes(request, reply, inode, reply_statx);
    }

    fn setattr(
        &self,
        request: &Request,
        inode: INodeNo,
        wanted: SetAttr,
        handle: Option<FileHandle>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let call = (Verb::SetAttributes, request, inode, reply);
        let mut changes = AttributeChanges {
            mode: wanted.mode.map(|mode| mode.bits()),
            uid: wanted.uid,
            gid: wanted.gid,
            size: wanted.size,
            atime: wanted.atime.map(convert::set_time),
            mtime: wanted.mtime.map(convert::set_time),
            privileges: None,
        };
        changes.privileges = convert::privileges_after(&changes, kill_suid_gid);
        let caller = self.caller(request);
        let inode = self.cluster_inode(inode);
        let view = self.view.clone();
        let owners = self.view.owners;
        let may_clear_setgid = changes.size.is_some() && changes.privileges == Some(Privileges::Drop);
        let thread = request.pid();
        let truncated = if changes.size.is_some() { handle } else { None };
        let expected_size = truncated.and_then(|handle| self.rollbacks.take(handle.0, thread));
        self.serve(
            call,
            move |fs| async move {
                let inode = inode?;
                let handle = handle.map(u64::from);
                if owners.is_fixed() && changes.uid.or(changes.gid).is_some() {
                    let current = Box::pin(fs.attributes(inode, handle)).await?;
                    changes.uid = changes.uid.and_then(|uid| owners.users.changed(current.uid, uid));
                    changes.gid = changes
                        .gid
                        .and_then(|gid| owners.groups.changed(current.gid, gid));
                }
                fs.require_unfenced(inode, || caller.process())?;
                if changes.size.is_some() && handle.is_none() {
                    fs.require_truncatable(thread, inode).await?;
                }
                if let Some((handle_id, expected)) = handle.zip(expected_size) {
                    let expected = expected.min(fs.reported_size(handle_id).unwrap_or(u64::MAX));
                    let current = Box::pin(fs.attributes(inode, handle)).await?;
                    if Box::pin(rollbacks::is_rollback(thread, current.size > expected)).await {
                        return Err(FsError::Io);
                    }
                }
                let changed = fs.set_attributes(inode, handle, changes).await?;
                if !may_clear_setgid {
                    return Ok(changed);
                }
                fs.changed_by(inode, |gid| caller.is_in(gid)).await?;
                fs.attributes(inode, handle).await
            },
            // The attributes are not cached, for the same reason as in `reply_made`.
            move |reply, attributes| {
                let attr = view.attr(&attributes);
                if attr.ino == INodeNo::ROOT {
                    view.root.changed(&attributes);
                }
                reply.attr(&Duration::ZERO, &attr);
            },
        );
    }

    fn readlink(&self, request: &Request, inode: INodeNo, reply: ReplyData) {
        let call = (Verb::ReadLink, request, inode, reply);
        let visit = self.visit(request, inode);
        let inode = self.cluster_inode(inode);
        self.serve(
            call,
            move |fs| async move {
                if let Some(visit) = visit {
                    Box::pin(visit.require(&fs, READ)).await?;
                }
                fs.read_link(inode?).await
            },
            |reply, target: SymlinkTarget| reply.data(target.as_bytes()),
        );
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let kind = convert::node_kind(kind, rdev);
        let new = self.new_file(mode, umask, owner);
        self.make((Verb::Mknod, request, parent, reply), parent, name, kind, new);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let kind = Ok(NewKind::Directory);
        let new = self.new_file(mode, umask, owner);
        self.make((Verb::Mkdir, request, parent, reply), parent, name, kind, new);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let target = SymlinkTarget::new(name_bytes(target.as_os_str()));
        let kind = target.map(NewKind::Symlink);
        let new = self.new_file(Mode::from_bits_retain(0o777), Mode::empty(), owner);
        self.make((Verb::Symlink, request, parent, reply), parent, name, kind, new);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let call = (Verb::Unlink, request, parent, reply);
        let parent = self.cluster_inode(parent);
        let name = name_bytes(name);
        let thread = request.pid();
        let caller = self.caller(request);
        self.serve(
            call,
            move |fs| async move {
                fs.require_removable(thread, || caller.process(), parent?, &name)
                    .await?;
                fs.unlink(parent?, &name).await
            },
            reply_ok,
        );
    }

    /// In `.snapshots`, this deletes a snapshot.
    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let call = (Verb::Rmdir, request, parent, reply);
        let parent = self.cluster_inode(parent);
        let name = name_bytes(name);
        self.serve(
            call,
            move |fs| async move {
                if fs.snapshots().manages_snapshots_in(parent?) {
                    let delete = SnapshotAction::Delete(Name::new(name)?);
                    fs.snapshots().change_snapshots(delete).await.map(drop)
                } else {
                    fs.remove_directory(parent?, &name).await
                }
            },
            reply_ok,
        );
    }

    fn rename(
        &self,
        request: &Request,
        from_parent: INodeNo,
        from_name: &OsStr,
        to_parent: INodeNo,
        to_name: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let call = (Verb::Rename, request, from_parent, reply);
        let from_name = name_bytes(from_name);
        let to_name = name_bytes(to_name);
        let (from, to) = ((from_parent, from_name.clone()), (to_parent, to_name.clone()));
        let view = self.view.clone();
        self.view.caches.may_move(from_parent, &from_name);
        self.view.caches.may_move(to_parent, &to_name);
        let from_parent = self.cluster_inode(from_parent);
        let to_parent = self.cluster_inode(to_parent);
        let thread = request.pid();
        let caller = self.caller(request);
        self.serve(
            call,
            move |fs| async move {
                let mode = convert::rename_mode(flags)?;
                for (parent, name) in [(from_parent?, &from_name), (to_parent?, &to_name)] {
                    fs.require_removable(thread, || caller.process(), parent, name)
                        .await?;
                }
                fs.rename(from_parent?, &from_name, to_parent?, &to_name, mode)
                    .await
            },
            move |reply, moved: MovedDirectories| {
                for (directory, parent) in [(moved.renamed, to.0), (moved.exchanged, from.0)] {
                    if let Some(directory) = directory {
                        view.places.moved(view.inodes.to_kernel(directory), parent);
                    }
                }
                view.dentries.rename((from.0, &from.1), (to.0, &to.1), flags);
                reply.ok();
            },
        );
    }

    fn link(&self, request: &Request, inode: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let call = (Verb::Link, request, parent, reply);
        let name = name_bytes(name);
        let place = EntryLocation::In(parent, name.clone());
        let inode = self.cluster_inode(inode);
        let parent = self.cluster_inode(parent);
        self.serve(
            call,
            move |fs| async move { fs.link(inode?, parent?, &name).await },
            reply_made(self.view.clone(), place),
        );
    }

    fn open(
        &self,
        request: &Request,
        inode: INodeNo,
        flags: fuser::OpenFlags,
        _kill: bool,
        reply: ReplyOpen,
    ) {
        let call = (Verb::Open, request, inode, reply);
        let flags = flags.0;
        let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
        let place = writes.then(|| self.place_of(inode)).flatten();
        let effective = self.effective_flags(request, flags);
        let caller = request.pid();
        let visit = self.visit(request, inode);
        let inode = self.cluster_inode(inode);
        let maps_direct = self.capabilities.maps_direct_handles;
        let candidate = self.syncfs_candidate(request, Opening::File, flags);
        self.serve_yielding(
            call,
            Yield::Handle(close),
            move |fs| async move {
                if let Some(visit) = visit {
                    let wanted = if flags & FMODE_EXEC != 0 { SEARCH } else { READ };
                    Box::pin(visit.require(&fs, wanted)).await?;
                }
                if flags & FMODE_EXEC != 0 {
                    Box::pin(fs.snapshots().require_executable(inode?)).await?;
                }
                if let Some((parent, name)) = place {
                    fs.recovery().note_name(inode?, parent, name);
                }
                if let Some(candidate) = candidate {
                    Box::pin(candidate.serve(&fs)).await?;
                }
                fs.open_for(caller, inode?, effective).await
            },
            move |reply, opened: Opened| {
                reply.opened(FileHandle(opened.handle), open_flags(&opened, maps_direct))
            },
        );
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: fuser::OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let call = (Verb::Create, request, parent, reply);
        let new = self.new_file(mode, umask, owner);
        let name = name_bytes(name);
        let place = EntryLocation::In(parent, name.clone());
        let parent = self.cluster_inode(parent);
        let caller = request.pid();
        let flags = self.effective_flags(request, flags.0);
        let view = self.view.clone();
        let maps_direct = self.capabilities.maps_direct_handles;
        self.serve_yielding(
            call,
            Yield::Handle(|fs, (_, opened)| close(fs, opened)),
            move |fs| async move { fs.create_for(caller, parent?, &name, new, flags).await },
            move |reply, (attributes, opened): (Attributes, Opened)| {
                let replying = view.caches.begin_reply();
                let (attr, _, _) = view.entry(&replying, &attributes, place);
                // The kernel does not check this reply against concurrent invalidations (`reply_made`), so it
                // must not cache it.
                let keep = Duration::ZERO;
                let handle = FileHandle(opened.handle);
                reply.created(&keep, &attr, GENERATION, handle, open_flags(&opened, maps_direct));
            },
        );
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: fuser::OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let call = (Verb::Create, request, parent, reply);
        let new = self.new_file(mode, umask, owner);
        let parent = self.cluster_inode(parent);
        let flags = self.effective_flags(request, flags.0);
        let view = self.view.clone();
        let maps_direct = self.capabilities.maps_direct_handles;
        self.serve_yielding(
            call,
            Yield::Handle(|fs, (_, opened)| close(fs, opened)),
            move |fs| async move { fs.tmpfile(parent?, new, flags).await },
            move |reply, (attributes, opened): (Attributes, Opened)| {
                let mut attr = view.attr(&attributes);
                let handle = FileHandle(opened.handle);
                // The kernel subtracts one link from this reply (`d_tmpfile`).
                attr.nlink = 1;
                reply.created(
                    &Duration::ZERO,
                    &attr,
                    GENERATION,
                    handle,
                    open_flags(&opened, maps_direct),
                );
            },
        );
    }

    fn read(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        flags: fuser::OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // Only a read into an application's buffer has an owner.
        if lock_owner.is_none() {
            self.filesystem.note_cached_read(handle.0);
        }
        let transfer = transfer(request, flags);
        let (interrupted_by, process) = self.transfer_interrupted_by(handle.0, flags);
        self.serve_until(
            interrupted_by,
            process,
            (Verb::Read, request, inode, reply),
            Yield::Data(|bytes: &Bytes| bytes.len() as u64),
            move |fs| async move { fs.read(handle.0, offset, size, transfer).await },
            |reply, bytes: Bytes| reply.data(&bytes),
        );
    }

    fn write(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: fuser::OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let range = offset..offset.saturating_add(data.len() as u64);
        let file = self.view.inodes.to_cluster(inode);
        if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            // Pages of a shared mapping; the process that changed them is unknown.
            return self.serve_write(
                InterruptedBy::FatalSignals,
                0,
                (Verb::Write, request, inode, reply),
                data,
                move |fs, payload| async move {
                    let (data, _permit) = payload.bytes().await?;
                    let written = fs.write_pages(handle.0, offset, data).await;
                    if let (Err(_), Ok(file)) = (written, file) {
                        // These pages cannot be dropped before the reply, which ends their write-back.
                        quorumfs_runtime::spawn(async move { fs.forget_failed_write(file, range).await });
                    }
                    written
                },
            );
        }
        let transfer = transfer(request, flags);
        let thread = request.pid();
        let (position, privileges) = convert::write_terms(offset, flags.0, write_flags);
        let caller = self.caller(request);
        let mut part = (position != WritePosition::At(offset))
            .then(|| self.appends.arrive((inode, thread), offset, transfer.order.0));
        let rollbacks = (flags.0 & (libc::O_DIRECT | libc::O_APPEND) != 0).then(|| self.rollbacks.clone());
        let (interrupted_by, process) = self.transfer_interrupted_by(handle.0, flags);
        self.serve_write(
            interrupted_by,
            process,
            (Verb::Write, request, inode, reply),
            data,
            move |fs, payload| async move {
                let write = async {
                    // This comes first, because waiting parts must not hold the memory that their predecessor
                    // needs.
                    if let Some(part) = &mut part {
                        part.wait_for_turn(|| fs.reported_size(handle.0)).await?;
                    }
                    let (data, _permit) = payload.bytes().await?;
                    let position = system_call::with_rest(position, thread, data.len()).await;
                    let written = fs.write(handle.0, position, data, privileges, transfer).await?;
                    fs.sync_after_write(handle.0, position, flags.0.into()).await?;
                    fs.written_by(handle.0, |gid| caller.keeps_setgid(gid)).await?;
                    Ok(written)
                };
                let written = write.await;
                match (written, rollbacks) {
                    (Err(error), Some(rollbacks)) => {
                        part.iter().for_each(|part| part.fail(error));
                        rollbacks.note_failure(handle.0, thread, part.as_ref().map_or(u64::MAX, |_| offset));
                    }
                    // The parts of an append end in order, so this one belongs to a later call.
                    (Ok(_), Some(rollbacks)) if part.is_some() => drop(rollbacks.take(handle.0, thread)),
                    _ => {}
                }
                if let (Err(_), Ok(file)) = (written, file) {
                    Box::pin(fs.forget_failed_write(file, range)).await;
                }
                written
            },
        );
    }

    /// A process loses its locks on a file when it closes any descriptor of that file.
    fn flush(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        self.lock_owners.closed(handle.0, owner.0);
        let owner = lock::LockOwner::Process(owner.0);
        self.serve(
            (Verb::Flush, request, inode, reply),
            move |fs| async move {
                // The unlock must not wait for the flush. A killed process does not wait either, after which
                // its handle is released and a new process may get its owner id.
                let unlock = fs.locks().unlock(handle.0, owner, LockRange::WHOLE);
                let (flushed, unlocked) = futures::future::join(fs.flush(handle.0), unlock).await;
                flushed.and(unlocked)
            },
            reply_ok,
        );
    }

    fn getlk(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        let lock = LockArguments::new(handle, Some(owner), (first, last), kind, 0);
        self.get_lock(request, inode, lock, reply);
    }

    fn setlk(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: LockType,
        process: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = LockArguments::new(handle, Some(owner), (first, last), kind, process);
        self.set_lock(request, inode, lock, waits, reply);
    }

    fn flock(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _owner: LockOwner,
        kind: LockType,
        process: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        self.set_lock(
            request,
            inode,
            LockArguments::new(handle, None, (0, u64::MAX), kind, process),
            waits,
            reply,
        );
    }

    /// Only a kernel with FUSE_HAS_SYNCFS sends this, for sync(2) and syncfs(2) alike.
    fn syncfs(&self, request: &Request, root: INodeNo, reply: ReplyEmpty) {
        self.serve(
            (Verb::Syncfs, request, root, reply),
            // sync(2) ignores an error, so `timeout=` must not end the wait.
            |fs| async move { spawn_commit(async move { fs.make_safe(COMMIT_TIME_MAX).await }).await },
            reply_ok,
        );
    }

    fn fsync(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.serve(
            (Verb::Fsync, request, inode, reply),
            move |fs| async move { fs.fsync(handle.0).await },
            reply_ok,
        );
    }

    fn release(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _flags: fuser::OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let owners = self.lock_owners.released(handle.0);
        self.rollbacks.released(handle.0);
        self.serve(
            (Verb::Release, request, inode, reply),
            move |fs| async move {
                for owner in owners {
                    // A failed unlock is retried in the background.
                    let _ = fs.locks().unlock(handle.0, owner, LockRange::WHOLE).await;
                }
                fs.release(handle.0).await
            },
            reply_ok,
        );
    }

    fn opendir(&self, request: &Request, inode: INodeNo, flags: fuser::OpenFlags, reply: ReplyOpen) {
        let candidate = self.syncfs_candidate(request, Opening::Directory, flags.0);
        let small_offsets = is_32_bit(request.pid()).then(|| Arc::clone(&self.small_offsets));
        let call = (Verb::OpenDirectory, request, inode, reply);
        let root = (inode == INodeNo::ROOT).then(|| (self.view.root.clone(), request.pid()));
        let visit = self.visit(request, inode);
        let inode = self.cluster_inode(inode);
        self.serve_yielding(
            call,
            Yield::Handle(|fs, handle| {
                let _ = fs.directories().release_directory(handle);
            }),
            move |fs| async move {
                if let Some(visit) = visit {
                    Box::pin(visit.require(&fs, READ)).await?;
                }
                if let Some(candidate) = candidate {
                    Box::pin(candidate.serve(&fs)).await?;
                }
                fs.directories().open_directory(inode?).await
            },
            move |reply, handle: u64| {
                if let Some((root, thread)) = root {
                    root.opened(thread, handle);
                }
                small_offsets.inspect(|offsets| offsets.opened(handle));
                reply.opened(FileHandle(handle), FopenFlags::empty());
            },
        );
    }

    fn readdir(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        self.serve(
            (Verb::ReadDirectory, request, inode, reply),
            |fs| self.list(fs, handle, offset, EntryDetail::Name),
            reply_names(self.view.clone(), offset),
        );
    }

    fn readdirplus(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        self.serve(
            (Verb::ReadDirectory, request, inode, reply),
            |fs| self.list(fs, handle, offset, EntryDetail::Attributes),
            reply_entries(self.view.clone(), inode, offset),
        );
    }

    fn releasedir(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _flags: fuser::OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.view.root.closed(handle.0);
        self.small_offsets.closed(handle.0);
        self.serve(
            (Verb::ReleaseDirectory, request, inode, reply),
            move |fs| async move { fs.directories().release_directory(handle.0) },
            reply_ok,
        );
    }

    fn fsyncdir(
        &self,
        request: &Request,
        inode: INodeNo,
        _handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let call = (Verb::FsyncDirectory, request, inode, reply);
        let inode = self.cluster_inode(inode);
        let caller = self.caller(request);
        self.serve(
            call,
            move |fs| async move { fs.fsync_directory_for(inode?, || caller.process()).await },
            reply_ok,
        );
    }

    fn statfs(&self, request: &Request, inode: INodeNo, reply: ReplyStatfs) {
        self.get_space(request, inode, reply);
    }

    fn setxattr(
        &self,
        request: &Request,
        inode: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let call = (Verb::SetXattr, request, inode, reply);
        let inode = self.cluster_inode(inode);
        let caller = self.caller(request);
        if name == quota_text::ATTRIBUTE {
            let limits = require_root(caller).and_then(|()| {
                quota_text::parse(value).map_err(|reason| {
                    tracing::warn!("rejected a quota: {reason}");
                    FsError::InvalidArgument
                })
            });
            return self.serve(
                call,
                move |fs| async move { fs.set_quota(inode?, Some(limits?)).await },
                reply_ok,
            );
        }
        let name = convert::xattr_name(name.as_bytes());
        let value = self.view.owners.swap_in_xattr(
            name.as_ref().ok().and_then(AclKind::of),
            Bytes::copy_from_slice(value),
        );
        self.serve(
            call,
            move |fs| async move {
                let inode = inode?;
                let name = name?;
                let mode = convert::xattr_mode(flags.bits())?;
                fs.require_unfenced(inode, || caller.process())?;
                fs.set_xattr(inode, name.as_bytes(), value, mode).await?;
                // The kernel sets the flag for a default ACL too, which leaves the mode alone.
                if kill_sgid && AclKind::of(&name) == Some(AclKind::Access) {
                    fs.changed_by(inode, |_| false).await?;
                }
                Ok(())
            },
            reply_ok,
        );
    }

    /// Also serves the virtual attributes for statistics, activity, quotas, syncing and unmounting.
    fn getxattr(&self, request: &Request, inode: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        if inode == INodeNo::ROOT && name == ATTRIBUTE {
            let fs = &self.filesystem;
            let report =
                self.statistics
                    .report(fs.cache_statistics(), fs.request_statistics(), fs.dirty_bytes());
            return reply_xattr(size)(reply, attribute_value(&report).into());
        }
        if inode == INodeNo::ROOT && name == SYNC_LISTENER_ATTRIBUTE {
            let is_on = self.has_sync_listener.load(Ordering::SeqCst);
            return reply_xattr(size)(reply, Bytes::from(if is_on { "on" } else { "off" }));
        }
        let caller = Credentials::of(request, OwnerMap::default());
        if inode == INodeNo::ROOT && name == ACTIVITY_ATTRIBUTE {
            if !caller.is_root_or_owner() {
                return reply.error(Errno::EPERM);
            }
            let requests = self.filesystem.request_statistics().total();
            return reply_xattr(size)(reply, self.activity.read(Instant::now(), requests));
        }
        let call = (Verb::GetXattr, request, inode, reply);
        let visit = name
            .as_bytes()
            .starts_with(b"user.")
            .then(|| self.visit(request, inode))
            .flatten();
        let is_root = inode == INodeNo::ROOT;
        let name = name.as_bytes();
        let is_leaving = is_root && [LEAVING, LEAVING_UNCHECKED].map(CStr::to_bytes).contains(&name);
        let is_shutdown = is_root && name == SHUTDOWN.to_bytes() && caller.is_root_or_owner();
        let inode = self.cluster_inode(inode);
        let checked_name = convert::xattr_name(name);
        let (acl, owners) = (checked_name.as_ref().ok().and_then(AclKind::of), self.view.owners);
        if let (Ok(inode), Some(AclKind::Access)) = (inode, acl) {
            self.view.acls.note_read(inode);
        }
        let root = is_root.then(|| (self.view.root.clone(), request.pid()));
        self.serve(
            call,
            move |fs| async move {
                if is_shutdown {
                    fs.write_back().stop_deferring();
                    return match Box::pin(fs.commit_or_save(COMMIT_TIME_MAX)).await {
                        Safety::InMemory => Err(FsError::Io),
                        Safety::Committed | Safety::Saved => Ok(Bytes::new()),
                    };
                }
                if is_leaving {
                    fs.write_back()
                        .prepare_to_leave(caller.is_root_or_owner())
                        .await?;
                    return Ok(Bytes::new());
                }
                let inode = inode?;
                let name = checked_name?;
                if let Some(visit) = visit {
                    Box::pin(visit.require(&fs, READ)).await?;
                }
                if let Some((root, thread)) = root {
                    if KnownRoot::answers_xattr(&name) {
                        return Box::pin(root.xattr(&fs, thread, name)).await;
                    }
                    // The other attributes need a permission. A sync reveals nothing, and may not need the
                    // cluster.
                    if name.as_bytes() != SYNC.to_bytes()
                        && let Some(shown) = root.admission(thread)
                    {
                        Box::pin(shown.confirm(fs.clone())).await?;
                    }
                }
                match name.as_bytes() {
                    name if name == SYNC.to_bytes() => {
                        let may_unmount = is_root && caller.is_root_or_owner();
                        spawn_commit(async move { fs.sync_all(may_unmount).await }).await?
                    }
                    name if name == quota_text::ATTRIBUTE.as_bytes() => {
                        return Ok(quota_text::format(&fs.quota(inode).await?).into());
                    }
                    name => return fs.get_xattr(inode, name).await,
                }
                Ok(Bytes::new())
            },
            move |reply, value| reply_xattr(size)(reply, owners.swap_in_xattr(acl, value)),
        );
    }

    fn listxattr(&self, request: &Request, inode: INodeNo, size: u32, reply: ReplyXattr) {
        let call = (Verb::ListXattrs, request, inode, reply);
        let root = (inode == INodeNo::ROOT).then(|| (self.view.root.clone(), request.pid()));
        let inode = self.cluster_inode(inode);
        self.serve(
            call,
            move |fs| async move {
                let names = match root {
                    Some((root, thread)) => Box::pin(root.xattr_names(&fs, thread)).await?,
                    None => fs.list_xattrs(inode?).await?,
                };
                Ok(Bytes::from(convert::joined_xattr_names(&names)))
            },
            reply_xattr(size),
        );
    }

    fn removexattr(&self, request: &Request, inode: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let call = (Verb::RemoveXattr, request, inode, reply);
        let caller = self.caller(request);
        let inode = self.cluster_inode(inode);
        let is_quota = name == quota_text::ATTRIBUTE;
        let name = convert::xattr_name(name.as_bytes());
        self.serve(
            call,
            move |fs| async move {
                if is_quota {
                    require_root(caller)?;
                    return fs.set_quota(inode?, None).await;
                }
                fs.remove_xattr(inode?, name?.as_bytes()).await
            },
            reply_ok,
        );
    }

    fn lseek(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        self.serve(
            (Verb::Seek, request, inode, reply),
            move |fs| async move {
                let sought = match whence {
                    Whence::Data => Sought::Data,
                    Whence::Hole => Sought::Hole,
                };
                fs.seek(handle.0, offset, sought).await
            },
            ReplyLseek::offset,
        );
    }

    fn fallocate(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let caller = self.caller(request);
        let privileges = privileges_of(caller);
        self.serve(
            (Verb::Allocate, request, inode, reply),
            move |fs| async move {
                let how = convert::allocation(mode.bits())?;
                fs.allocate(handle.0, FileRange { offset, length }, how, privileges)
                    .await?;
                fs.written_by(handle.0, |gid| caller.keeps_setgid(gid)).await
            },
            reply_ok,
        );
    }

    fn copy_file_range(
        &self,
        request: &Request,
        _inode_in: INodeNo,
        handle_in: FileHandle,
        offset: u64,
        inode_out: INodeNo,
        handle_out: FileHandle,
        offset_out: u64,
        length: u64,
        _flags: fuser::CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let caller = self.caller(request);
        let privileges = privileges_of(caller);
        self.serve_yielding(
            (Verb::CopyRange, request, inode_out, reply),
            Yield::Data(|copied| *copied),
            move |fs| async move {
                let length = length.min(COPY_BYTES_MAX);
                let range = FileRange { offset, length };
                let copied = fs
                    .copy_range(handle_in.0, range, handle_out.0, offset_out, privileges)
                    .await?;
                fs.written_by(handle_out.0, |gid| caller.keeps_setgid(gid))
                    .await?;
                Ok(copied)
            },
            ReplyCopyFileRange::copied,
        );
    }

    // The calls below are not supported. After ENOSYS, the kernel stops sending that kind of request.

    fn ioctl(
        &self,
        _request: &Request,
        _inode: INodeNo,
        _handle: FileHandle,
        _flags: IoctlFlags,
        _command: u32,
        _in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    fn poll(
        &self,
        _request: &Request,
        _inode: INodeNo,
        _handle: FileHandle,
        _events: PollEvents,
        _notifier: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }
}

impl FuseAdapter {
    /// Returns the next entries of an open directory.
    fn list(
        &self,
        fs: Arc<quorumfs_fs::Filesystem>,
        handle: FileHandle,
        offset: u64,
        detail: EntryDetail,
    ) -> impl Future<Output = Result<Vec<DirectoryItem>, FsError>> + use<> {
        let admission = self.view.root.admission_of(handle.0);
        let offsets = Arc::clone(&self.small_offsets);
        async move {
            if let Some(shown) = admission {
                Box::pin(shown.confirm(fs.clone())).await?;
            }
            let after = offsets.cookie(handle.0, offset)?;
            let mut items = fs
                .directories()
                .read_directory(handle.0, after, detail, LISTING_BYTES)
                .await?;
            offsets.translate(handle.0, &mut items);
            Ok(items)
        }
    }

    /// Serves mknod, mkdir and symlink. In `.snapshots`, mkdir creates a snapshot.
    fn make(
        &self,
        call: Call<'_, ReplyEntry>,
        parent: INodeNo,
        name: &OsStr,
        kind: Result<NewKind, FsError>,
        new: NewFile,
    ) {
        let name = name_bytes(name);
        let place = EntryLocation::In(parent, name.clone());
        let parent = self.cluster_inode(parent);
        self.serve(
            call,
            move |fs| async move {
                if fs.snapshots().manages_snapshots_in(parent?) && kind == Ok(NewKind::Directory) {
                    fs.snapshots()
                        .change_snapshots(SnapshotAction::Create(
                            Name::new(name.clone())?,
                            SnapshotKind::Manual,
                        ))
                        .await?;
                    return fs.lookup(parent?, &name).await;
                }
                let inode = new.inode(kind?);
                fs.make_node(parent?, &name, inode, new.umask, &[]).await
            },
            reply_made(self.view.clone(), place),
        );
    }

    /// Converts the flags of open(2), and applies the mount's access time option unless they include
    /// O_NOATIME.
    fn effective_flags(&self, request: &Request, flags: i32) -> OpenFlags {
        let mut flags = OpenFlags::from(flags);
        if flags.write || flags.direct {
            flags.process = self.caller(request).process();
        }
        if flags.access_time != AccessTime::Never {
            flags.access_time = *self.access_time.lock();
        }
        flags
    }

    fn new_file(&self, mode: Mode, umask: Mode, owner: Owner) -> NewFile {
        NewFile {
            mode: mode.bits(),
            umask: umask.bits(),
            uid: self.view.owners.users.stored(owner.uid),
            gid: self.view.owners.groups.stored(owner.gid),
        }
    }
}

fn transfer(request: &Request, flags: fuser::OpenFlags) -> Transfer {
    Transfer {
        order: Order(request.request_id().0),
        thread: Reader(request.pid()),
        direct: Some(flags.0 & libc::O_DIRECT != 0),
    }
}

/// Decides whether setuid and setgid survive FALLOCATE or COPY_FILE_RANGE, for which the kernel sends no
/// `kill_suid_gid` flag.
fn privileges_of(caller: Credentials) -> Privileges {
    if caller.is_root() {
        Privileges::Keep
    } else {
        Privileges::Drop
    }
}

/// Only root may change quotas.
fn require_root(caller: Credentials) -> Result<(), FsError> {
    caller.is_root().ok_or(FsError::NotPermitted)
}
