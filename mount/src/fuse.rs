//! The FUSE adapter: decodes each kernel request, calls [`quorumfs_fs::Filesystem`] and encodes the reply.
//!
//! - A request's future is first polled on fuser's thread, because a cache hit costs less than a thread switch. If it must wait,
//!   it moves to tokio. A fuser thread thus never waits for the cluster, and only the kernel limits concurrent requests.
//! - Every request gets exactly one reply. A panic drops the reply, which then sends EIO; the thread survives.
//! - The kernel caches names and attributes only while leases cover them (`kernel_caches`). It keeps a file's pages only if the
//!   reply to OPEN says that they are still valid, and drops them when it sees a different size.
//! - FORGET and BATCH_FORGET are ignored. Counting lookups would cost memory for every cached inode, but only unlinked inodes
//!   matter, and `inode_use` queries the kernel about those.

mod adapter;
mod convert;
mod credentials;
mod dentries;
mod file_calls;
mod full_disks;
mod inode_map;
mod inode_use;
mod kernel_caches;
mod lock_calls;
mod lock_owners;
mod name_calls;
mod name_times;
mod notifications;
mod owner_map;
mod payloads;
mod places;
mod readers;
mod replies;
mod session;
mod snapshot_inodes;
mod status_calls;
mod system_call;
#[cfg(test)]
pub(crate) mod tests;
mod waiting;
mod write_call;
mod xattr_calls;

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use fuser::{
    BsdFileFlags, Errno, FileHandle, FopenFlags, INodeNo, IoctlFlags, KernelConfig, LockOwner, Owner,
    PollEvents, PollFlags, PollNotifier, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyPoll,
    ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId, StatxMask, TimeOrNow, WriteFlags,
};
use quorumfs_proto::SymlinkTarget;
use quorumfs_proto::command::{FileRange, NewKind};
use quorumfs_proto::query::EntryDetail;

use crate::statistics::Verb;
use adapter::{AdapterSlot, name_bytes};
use convert::SetAttrFields;

use lock_calls::LockArguments;

use quorumfs_fs::{Cluster, Order, Reader, spawn_commit};
use replies::{reply_attr, reply_entries, reply_names, reply_ok, reply_statx, reply_xattr};

pub use adapter::FuseAdapter;
pub use session::KernelSession;

/// Size of one batch of directory entries. This matches the C library's buffer; older kernels accept only one page of it.
const LISTING_BYTES: usize = 32 << 10;

impl<C: Cluster> fuser::Filesystem for AdapterSlot<C> {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        session::negotiate(config, self.access)
    }

    fn interrupt(&self, _request: &Request, target: RequestId) -> Result<(), Errno> {
        // After EAGAIN, fuser retries until the request is either registered as waiting or finished.
        self.callers
            .interrupt(target.0)
            .then_some(())
            .ok_or(Errno::EAGAIN)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.find(request, parent, name, reply);
    }

    fn getattr(&self, request: &Request, inode: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        self.get_attributes((request, reply), (inode, handle), reply_attr(self.view.clone()));
    }

    fn statx(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: Option<FileHandle>,
        _flags: u32,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        self.get_attributes((request, reply), (inode, handle), reply_statx(self.view.clone()));
    }

    fn setattr(
        &self,
        request: &Request,
        inode: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        handle: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let fields = SetAttrFields {
            mode,
            uid,
            gid,
            size,
            atime,
            mtime,
        };
        let changes = convert::attribute_changes(fields, kill_suid_gid);
        self.change_attributes(request, inode, handle, changes, reply);
    }

    fn readlink(&self, request: &Request, inode: INodeNo, reply: ReplyData) {
        let inode = self.cluster_inode(inode);
        self.serve(
            (Verb::ReadLink, request, reply),
            move |fs| async move { fs.read_link(inode?).await },
            |reply, target: SymlinkTarget| reply.data(target.as_bytes()),
        );
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let (kind, new) = (convert::node_kind(mode, rdev), self.new_file(mode, umask, owner));
        self.make((Verb::Mknod, request, reply), parent, name, kind, new);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let (kind, new) = (Ok(NewKind::Directory), self.new_file(mode, umask, owner));
        self.make((Verb::Mkdir, request, reply), parent, name, kind, new);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let target = SymlinkTarget::new(name_bytes(target.as_os_str()));
        let (kind, new) = (target.map(NewKind::Symlink), self.new_file(0o777, 0, owner));
        self.make((Verb::Symlink, request, reply), parent, name, kind, new);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (parent, name) = (self.cluster_inode(parent), name_bytes(name));
        self.serve(
            (Verb::Unlink, request, reply),
            move |fs| async move { fs.unlink(parent?, &name).await },
            reply_ok,
        );
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove_directory(request, parent, name, reply);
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
        self.move_name(
            request,
            (from_parent, from_name),
            (to_parent, to_name),
            flags,
            reply,
        );
    }

    fn link(&self, request: &Request, inode: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.add_name(request, inode, parent, name, reply);
    }

    fn open(
        &self,
        request: &Request,
        inode: INodeNo,
        flags: fuser::OpenFlags,
        _kill: bool,
        reply: ReplyOpen,
    ) {
        self.open_file(request, inode, flags.0, reply);
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let new = self.new_file(mode, umask, owner);
        self.create_file(request, parent, name, new, flags, reply);
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        self.create_unnamed(request, parent, self.new_file(mode, umask, owner), flags, reply);
    }

    fn read(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: fuser::OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let (order, reader) = (Order(request.request_id().0), Reader(request.pid()));
        self.serve_moving(
            (Verb::Read, request, reply),
            |bytes: &Bytes| bytes.len() as u64,
            move |fs| async move { fs.read(handle.0, offset, size, order, reader).await },
            |reply, bytes: Bytes| reply.data(&bytes),
        );
    }

    fn write(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: fuser::OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.write_file(request, (handle, offset), data, (write_flags, flags), reply);
    }

    fn flush(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        self.close_descriptor(request, handle, owner, reply);
    }

    fn getlk(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: i32,
        process: u32,
        reply: ReplyLock,
    ) {
        let lock = LockArguments::fcntl(handle, owner, (first, last), kind, process);
        self.get_lock(request, lock, reply);
    }

    fn setlk(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: i32,
        process: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = LockArguments::fcntl(handle, owner, (first, last), kind, process);
        self.set_lock(request, lock, waits, reply);
    }

    fn flock(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        _owner: LockOwner,
        kind: i32,
        process: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        self.set_lock(request, LockArguments::flock(handle, kind, process), waits, reply);
    }

    // So far, Linux sends SYNCFS only to `fuseblk` mounts. QuorumFS does not use that type, which needs root and a block device.
    fn syncfs(&self, request: &Request, _root: INodeNo, reply: ReplyEmpty) {
        self.serve(
            (Verb::Syncfs, request, reply),
            |fs| async { spawn_commit(async move { fs.commit_all().await }).await },
            reply_ok,
        );
    }

    fn fsync(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.serve(
            (Verb::Fsync, request, reply),
            move |fs| async move { fs.fsync(handle.0).await },
            reply_ok,
        );
    }

    fn release(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        _flags: fuser::OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.release_file(request, handle, reply);
    }

    fn opendir(&self, request: &Request, inode: INodeNo, _flags: fuser::OpenFlags, reply: ReplyOpen) {
        let inode = self.cluster_inode(inode);
        self.serve_opening(
            (Verb::OpenDirectory, request, reply),
            move |fs| async move { fs.directories().open_directory(inode?).await },
            |reply, handle: u64| reply.opened(FileHandle(handle), FopenFlags::empty()),
            |fs, handle| {
                let _ = fs.directories().release_directory(handle);
            },
        );
    }

    fn readdir(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let view = self.view.clone();
        self.serve(
            (Verb::ReadDirectory, request, reply),
            move |fs| async move {
                fs.directories()
                    .read_directory(handle.0, offset, EntryDetail::Name, LISTING_BYTES)
                    .await
            },
            reply_names(view, offset),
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
        let view = self.view.clone();
        self.serve(
            (Verb::ReadDirectory, request, reply),
            move |fs| async move {
                fs.directories()
                    .read_directory(handle.0, offset, EntryDetail::Attributes, LISTING_BYTES)
                    .await
            },
            reply_entries(view, inode, offset),
        );
    }

    fn releasedir(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        _flags: fuser::OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.serve(
            (Verb::ReleaseDirectory, request, reply),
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
        let inode = self.cluster_inode(inode);
        self.serve(
            (Verb::FsyncDirectory, request, reply),
            move |fs| async move { fs.fsync_directory(inode?).await },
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
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        self.set_attribute(request, inode, (name, value), flags, reply);
    }

    fn getxattr(&self, request: &Request, inode: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        self.get_attribute(request, inode, name, size, reply);
    }

    fn listxattr(&self, request: &Request, inode: INodeNo, size: u32, reply: ReplyXattr) {
        let inode = self.cluster_inode(inode);
        self.serve(
            (Verb::ListXattrs, request, reply),
            move |fs| async move {
                let names = fs.list_xattrs(inode?).await?;
                Ok(Bytes::from(convert::joined_xattr_names(&names)))
            },
            reply_xattr(size),
        );
    }

    fn removexattr(&self, request: &Request, inode: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove_attribute(request, inode, name, reply);
    }

    fn lseek(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        self.seek_in_file(request, handle, (offset, whence), reply);
    }

    fn fallocate(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        self.allocate_range(request, handle, FileRange { offset, length }, mode, reply);
    }

    fn copy_file_range(
        &self,
        request: &Request,
        _inode_in: INodeNo,
        handle_in: FileHandle,
        offset: u64,
        _inode_out: INodeNo,
        handle_out: FileHandle,
        offset_out: u64,
        length: u64,
        _flags: fuser::CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let range = FileRange { offset, length };
        self.share_range(request, (handle_in, range), (handle_out, offset_out), reply);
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
        _notifier: PollNotifier,
        _events: PollEvents,
        _flags: PollFlags,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }
}
