//! Serves the requests that open, create, write, resize or copy files.

use std::ffi::OsStr;
use std::time::Duration;

use fuser::{
    FileHandle, INodeNo, ReplyAttr, ReplyCreate, ReplyEmpty, ReplyLseek, ReplyOpen, ReplyWrite, Request,
    WriteFlags,
};
use quorumfs_fs::{AccessTime, Cluster, NewFile, OpenFlags, Opened, Order, Sought};
use quorumfs_proto::command::{AttributeChanges, FileRange, Privileges};
use quorumfs_proto::{Attributes, FsError, Name};

use super::adapter::{FuseAdapter, close, name_bytes};
use super::credentials::Credentials;
use super::places::EntryLocation;
use super::replies::{GENERATION, open_flags, reply_changed, reply_ok};
use super::{convert, write_call};
use crate::statistics::Verb;

/// Maximum size of one copy_file_range(2), whose reply has a 32-bit length.
const COPY_BYTES_MAX: u64 = 1 << 30;

/// The flag with which the kernel opens a program for execve(2).
const FMODE_EXEC: i32 = 0x20;

impl<C: Cluster> FuseAdapter<C> {
    /// Converts the flags of open(2), and applies the mount's access time option unless they include O_NOATIME.
    fn effective_flags(&self, flags: i32) -> OpenFlags {
        let mut flags = OpenFlags::from(flags);
        if flags.access_time != AccessTime::Never {
            flags.access_time = *self.access_time.lock();
        }
        flags
    }

    /// Serves open(2) of an existing file.
    pub(super) fn open_file(&self, request: &Request, inode: INodeNo, flags: i32, reply: ReplyOpen) {
        let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
        let place = writes.then(|| self.view.dentries.latest_name(inode)).flatten();
        let place = place.and_then(|(parent, name)| {
            Some((self.cluster_inode(parent).ok()?, Name::new(name.into_vec()).ok()?))
        });
        let effective = self.effective_flags(flags);
        let (caller, inode) = (request.pid(), self.cluster_inode(inode));
        self.serve_opening(
            (Verb::Open, request, reply),
            move |fs| async move {
                if flags & FMODE_EXEC != 0 {
                    Box::pin(fs.snapshots().require_executable(inode?)).await?;
                }
                if let Some((parent, name)) = place {
                    fs.recovery().note_name(inode?, parent, name);
                }
                fs.open_for(caller, inode?, effective).await
            },
            |reply, opened: Opened| reply.opened(FileHandle(opened.handle), open_flags(&opened)),
            close,
        );
    }

    /// Serves open(2) with O_CREAT.
    pub(super) fn create_file(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new: NewFile,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let name = name_bytes(name);
        let (place, parent) = (
            EntryLocation::In(parent, name.clone()),
            self.cluster_inode(parent),
        );
        let (caller, flags) = (request.pid(), self.effective_flags(flags));
        let view = self.view.clone();
        self.serve_opening(
            (Verb::Create, request, reply),
            move |fs| async move { fs.create_for(caller, parent?, &name, new, flags).await },
            move |reply, (attributes, opened): (Attributes, Opened)| {
                let replying = view.caches.begin_reply();
                let (attr, _, _) = view.entry(&replying, &attributes, place);
                // The kernel does not check this reply against concurrent invalidations (`reply_made`), so it must not cache it.
                let (keep, handle) = (Duration::ZERO, FileHandle(opened.handle));
                reply.created(&keep, &attr, GENERATION, handle, open_flags(&opened));
            },
            |fs, (_, opened)| close(fs, opened),
        );
    }

    /// Serves open(2) with O_TMPFILE.
    pub(super) fn create_unnamed(
        &self,
        request: &Request,
        parent: INodeNo,
        new: NewFile,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let (parent, flags) = (self.cluster_inode(parent), self.effective_flags(flags));
        let view = self.view.clone();
        self.serve_opening(
            (Verb::Create, request, reply),
            move |fs| async move { fs.tmpfile(parent?, new, flags).await },
            move |reply, (attributes, opened): (Attributes, Opened)| {
                let (mut attr, handle) = (view.attr(&attributes), FileHandle(opened.handle));
                // The kernel subtracts one link from this reply (`d_tmpfile`).
                attr.nlink = 1;
                reply.created(&Duration::ZERO, &attr, GENERATION, handle, open_flags(&opened));
            },
            |fs, (_, opened)| close(fs, opened),
        );
    }

    /// Serves chmod(2), chown(2), truncate(2) and utimensat(2).
    pub(super) fn change_attributes(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: Option<FileHandle>,
        changes: AttributeChanges,
        reply: ReplyAttr,
    ) {
        let (caller, inode) = (
            Credentials::of(request, self.view.owners),
            self.cluster_inode(inode),
        );
        let owners = self.view.owners;
        let may_clear_setgid = changes.size.is_some() && changes.privileges == Some(Privileges::Drop);
        self.serve(
            (Verb::SetAttributes, request, reply),
            move |fs| async move {
                let (inode, handle) = (inode?, handle.map(u64::from));
                let mut changes = changes;
                if owners.is_fixed() && changes.uid.or(changes.gid).is_some() {
                    let current = Box::pin(fs.attributes(inode, handle)).await?;
                    changes.uid = changes.uid.and_then(|uid| owners.users.changed(current.uid, uid));
                    changes.gid = changes
                        .gid
                        .and_then(|gid| owners.groups.changed(current.gid, gid));
                }
                let changed = fs.set_attributes(inode, handle, changes).await?;
                if !may_clear_setgid {
                    return Ok(changed);
                }
                fs.changed_by(inode, |gid| caller.is_in(gid)).await?;
                fs.attributes(inode, handle).await
            },
            reply_changed(self.view.clone()),
        );
    }

    /// Writes `data` at an offset of an open file.
    pub(super) fn write_file(
        &self,
        request: &Request,
        (handle, offset): (FileHandle, u64),
        data: &[u8],
        (write_flags, flags): (WriteFlags, fuser::OpenFlags),
        reply: ReplyWrite,
    ) {
        if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            // Pages of a shared mapping; the process that changed them is unknown.
            return self.serve_write((request, reply), data, move |fs, data| async move {
                fs.write_pages(handle.0, offset, data).await
            });
        }
        let (order, thread) = (Order(request.request_id().0), request.pid());
        let (position, privileges) = convert::write_terms(offset, flags.0, write_flags);
        let caller = Credentials::of(request, self.view.owners);
        self.serve_write((request, reply), data, move |fs, data| async move {
            let position = write_call::with_rest(position, thread, data.len()).await;
            let written = fs.write(handle.0, position, data, privileges, order).await?;
            fs.sync_after_write(handle.0, position, flags.0.into()).await?;
            fs.written_by(handle.0, |gid| caller.keeps_setgid(gid)).await?;
            Ok(written)
        });
    }

    /// Serves lseek(2) with SEEK_DATA or SEEK_HOLE.
    pub(super) fn seek_in_file(
        &self,
        request: &Request,
        handle: FileHandle,
        (offset, whence): (i64, i32),
        reply: ReplyLseek,
    ) {
        self.serve(
            (Verb::Seek, request, reply),
            move |fs| async move {
                let sought = match whence {
                    libc::SEEK_DATA => Sought::Data,
                    libc::SEEK_HOLE => Sought::Hole,
                    // The kernel handles the other modes itself.
                    _ => return Err(FsError::InvalidArgument),
                };
                let from = u64::try_from(offset).map_err(|_| FsError::BeyondEnd)?;
                fs.seek(handle.0, from, sought).await
            },
            // A file has at most i64::MAX bytes.
            |reply, found: u64| reply.offset(i64::try_from(found).unwrap_or(i64::MAX)),
        );
    }

    /// Serves fallocate(2).
    pub(super) fn allocate_range(
        &self,
        request: &Request,
        handle: FileHandle,
        range: FileRange,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let caller = Credentials::of(request, self.view.owners);
        let privileges = privileges_of(caller);
        self.serve(
            (Verb::Allocate, request, reply),
            move |fs| async move {
                let how = convert::allocation(mode)?;
                fs.allocate(handle.0, range, how, privileges).await?;
                fs.written_by(handle.0, |gid| caller.keeps_setgid(gid)).await
            },
            reply_ok,
        );
    }

    /// Serves copy_file_range(2).
    pub(super) fn share_range(
        &self,
        request: &Request,
        (from, range): (FileHandle, FileRange),
        (to, to_offset): (FileHandle, u64),
        reply: ReplyWrite,
    ) {
        let caller = Credentials::of(request, self.view.owners);
        let privileges = privileges_of(caller);
        self.serve_moving(
            (Verb::CopyRange, request, reply),
            |copied| *copied,
            move |fs| async move {
                let length = range.length.min(COPY_BYTES_MAX);
                let range = FileRange { length, ..range };
                let copied = fs
                    .copy_range((from.0, range), (to.0, to_offset), privileges)
                    .await?;
                fs.sync_after_copy(to.0).await?;
                fs.written_by(to.0, |gid| caller.keeps_setgid(gid)).await?;
                Ok(copied)
            },
            |reply, copied: u64| reply.written(u32::try_from(copied).unwrap_or(u32::MAX)),
        );
    }
}

/// Decides whether setuid and setgid survive FALLOCATE or COPY_FILE_RANGE, for which the kernel sends no `kill_suid_gid` flag.
fn privileges_of(caller: Credentials) -> Privileges {
    if caller.is_root() {
        Privileges::Keep
    } else {
        Privileges::Drop
    }
}
