//! File system calls. Every path that a simulated thread uses refers to a filesystem of its machine. There is
//! no /proc or /etc.

use std::ffi::{CStr, OsStr, c_char, c_int, c_uint, c_void};
use std::mem::zeroed;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::slice::{from_raw_parts, from_raw_parts_mut};
use std::time::Duration;

use libc::iovec;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::{gathered, is_simulated};
use crate::disk::{Health, Inode, PAGE_BYTES};
use crate::scheduler::Call;
use crate::world::{Listing, Object, OpenFile, Reply, World};

/// The permission bits that a node's umask allows.
const PERMISSIONS: u32 = 0o700;
/// The share of flushes that take many times as long as usual, up to a limit.
const STALLING_SHARE: f64 = 0.03;
const STALL_FACTOR: u32 = 20;
const STALL_MAX: Duration = Duration::from_millis(100);

replace! {
    // A simulated process must not change the user of the real one.
    fn setuid(user: libc::uid_t) -> c_int => |_| Ok(0);
    fn setgid(group: libc::gid_t) -> c_int => |_| Ok(0);
    fn open64(name: *const c_char, flags: c_int, mode: u32) -> c_int => |call| {
        let (host, (disk, path)) = (call.caller.host, locate(call, path(name))?);
        let inode = call.disks[disk].open(&path, flags, mode & PERMISSIONS)?;
        Ok(call.open(host, Object::File(OpenFile { disk, inode, offset: 0, flags })) as usize)
    };
    fn mkdir(name: *const c_char, mode: u32) -> c_int => |call| {
        let (disk, path) = locate(call, path(name))?;
        call.disks[disk].create(&path, libc::S_IFDIR | mode & PERMISSIONS).and(Ok(0))
    };
    fn unlink(name: *const c_char) -> c_int => |call| remove(call, path(name));
    fn rmdir(name: *const c_char) -> c_int => |call| remove(call, path(name));
    fn rename(from: *const c_char, to: *const c_char) -> c_int => |call| {
        let ((disk, from), (target, to)) = (locate(call, path(from))?, locate(call, path(to))?);
        if disk == target { call.disks[disk].rename(&from, &to).and(Ok(0)) } else { Err(libc::EXDEV) }
    };
    fn chmod(name: *const c_char, mode: u32) -> c_int => |call| find(call, path(name)).and(Ok(0));
    fn readlink(name: *const c_char, target: *mut c_char, room: usize) -> isize => |call| find(call, path(name)).and(Err(libc::EINVAL));
    fn realpath(name: *const c_char, into: *mut c_char) -> *mut c_void where into.is_null() =>
        |call| find(call, path(name)).map(|_| libc::strdup(name) as usize);
    fn statx(at: c_int, name: *const c_char, flags: c_int, mask: c_uint, status: *mut libc::statx) -> c_int where !name.is_null() => |call| {
        status.write(zeroed());
        describe(call, at, path(name), &mut *status)
    };
    fn statvfs(name: *const c_char, space: *mut libc::statvfs) -> c_int => |call| {
        let (disk, _) = locate(call, path(name))?;
        tell_space(call, disk, space)
    };
    fn fstatvfs(of: c_int, space: *mut libc::statvfs) -> c_int where is_simulated(of) => |call| {
        let (disk, _) = find_open(call, of)?;
        tell_space(call, disk, space)
    };
    // Like tmpfs, a simulated disk frees every page of a hole, and has no quota.
    fn fstatfs64(of: c_int, status: *mut libc::statfs64) -> c_int where is_simulated(of) => |_| {
        status.write(zeroed());
        (*status).f_type = libc::TMPFS_MAGIC;
        Ok(0)
    };

    // A directory stream is represented by its descriptor.
    fn opendir(name: *const c_char) -> *mut c_void => |call| list(call, libc::AT_FDCWD, path(name));
    // Only for directories, as `remove_dir_all` needs it.
    fn openat64(at: c_int, name: *const c_char, flags: c_int, mode: u32) -> c_int => |call| list(call, at, path(name));
    fn fdopendir(directory: c_int) -> *mut c_void => |_| Ok(directory as usize);
    fn unlinkat(at: c_int, name: *const c_char, flags: c_int) -> c_int => |call| {
        let whole = whole_path(call, at, path(name));
        remove(call, &whole)
    };
    fn readdir64(stream: *mut c_void) -> *mut c_void => |call| next_entry(call, stream as c_int);
    fn dirfd(stream: *mut c_void) -> c_int => |_| Ok(stream as usize);
    fn closedir(stream: *mut c_void) -> c_int => |call| call.close(stream as c_int);

    fn pread64(from: c_int, buffer: *mut u8, length: usize, offset: u64) -> isize where is_simulated(from) =>
        |call| read_at(call, from, offset, from_raw_parts_mut(buffer, length));
    fn preadv2(from: c_int, part: *const iovec, count: c_int, offset: u64, flags: c_int) -> isize where is_simulated(from) =>
        |call| read_at(call, from, offset, from_raw_parts_mut((*part).iov_base.cast(), (*part).iov_len));
    fn pwrite64(to: c_int, bytes: *const u8, length: usize, offset: u64) -> isize where is_simulated(to) =>
        |call| write_at(call, to, offset, from_raw_parts(bytes, length));
    fn pwritev(to: c_int, parts: *const iovec, count: c_int, offset: u64) -> isize where is_simulated(to) =>
        |call| write_at(call, to, offset, &gathered(parts, count));
    fn lseek(of: c_int, offset: i64, whence: c_int) -> isize where is_simulated(of) => |call| seek(call, of, offset, whence);
    fn lseek64(of: c_int, offset: i64, whence: c_int) -> isize where is_simulated(of) => |call| seek(call, of, offset, whence);
    fn ftruncate64(of: c_int, length: u64) -> c_int where is_simulated(of) => |call| {
        inode(call, of)?.set_length(length);
        Ok(0)
    };
    fn fallocate(of: c_int, mode: c_int, offset: u64, length: u64) -> c_int where is_simulated(of) => |call| {
        let ((disk, number), bytes) = (find_open(call, of)?, offset..offset + length);
        match mode {
            0 => call.disks[disk].allocate(number, &bytes)?,
            _ if mode & libc::FALLOC_FL_PUNCH_HOLE != 0 => call.disks[disk].inode(number).punch(bytes),
            _ => return Err(libc::EOPNOTSUPP),
        }
        Ok(0)
    };
    fn futimens(of: c_int, times: *const libc::timespec) -> c_int where is_simulated(of) => |call| {
        inode(call, of)?.touch();
        Ok(0)
    };
    fn fsync(of: c_int) -> c_int where is_simulated(of) => |call| {
        let (disk, number) = find_open(call, of)?;
        let modified_s = call.disks[disk].inode(number).modified_s;
        flush(call, of, move |world| world.disks[disk].inode(number).flushed_modified_s = modified_s)
    };
    fn fdatasync(of: c_int) -> c_int where is_simulated(of) => |call| flush(call, of, |_| {});
    // A machine has only one process, so locks never conflict.
    fn flock(of: c_int, operation: c_int) -> c_int where is_simulated(of) => |_| Ok(0);
    // These calls give no guarantees, so they can be ignored.
    fn sync_file_range(of: c_int, offset: u64, length: u64, flags: c_uint) -> c_int where is_simulated(of) => |_| Ok(0);
    fn posix_fadvise(of: c_int, offset: u64, length: u64, advice: c_int) -> c_int where is_simulated(of) => |_| Ok(0);
}

unsafe fn path<'a>(name: *const c_char) -> &'a Path {
    // SAFETY: paths end with a zero, and live as long as their call.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes()))
}

fn wait_while(call: &mut Call, disk: usize, health: Health) {
    while call.disks[disk].health == health {
        let thread = call.caller.thread;
        call.disks[disk].blocked_threads.push(thread);
        call.wait(None);
    }
}

/// Waits while a filesystem hangs, and fails if it has failed.
fn reach(call: &mut Call, disk: usize) -> Reply<()> {
    wait_while(call, disk, Health::Hung);
    if call.disks[disk].health == Health::Failed {
        return Err(libc::EIO);
    }
    Ok(())
}

/// Returns the filesystem of a path, and the path within it.
fn locate(call: &mut Call, path: &Path) -> Reply<(usize, PathBuf)> {
    let (disk, path) = call.resolve(call.caller.host, path);
    reach(call, disk).and(Ok((disk, path)))
}

/// Returns the filesystem and the inode of a path.
fn find(call: &mut Call, path: &Path) -> Reply<(usize, u64)> {
    let (disk, path) = locate(call, path)?;
    Ok((disk, call.disks[disk].find(&path)?))
}

/// Returns the filesystem and the inode of an open file.
fn find_open(call: &mut Call, descriptor: c_int) -> Reply<(usize, u64)> {
    let OpenFile { disk, inode, .. } = *file(call, descriptor)?;
    reach(call, disk).and(Ok((disk, inode)))
}

fn remove(call: &mut Call, path: &Path) -> Reply {
    let (disk, path) = locate(call, path)?;
    if path.parent().is_none() {
        return Err(libc::EBUSY);
    }
    call.disks[disk].remove(&path).and(Ok(0))
}

fn file(call: &mut Call, descriptor: c_int) -> Reply<&mut OpenFile> {
    match call.object(descriptor)? {
        Object::File(file) => Ok(file),
        _ => Err(libc::EINVAL),
    }
}

fn inode(call: &mut Call, descriptor: c_int) -> Reply<&mut Inode> {
    let (disk, number) = find_open(call, descriptor)?;
    Ok(call.disks[disk].inode(number))
}

fn whole_path(call: &mut Call, at: c_int, name: &Path) -> PathBuf {
    match call.object(at) {
        Ok(Object::Listing(listing)) => listing.path.join(name),
        _ => name.to_owned(),
    }
}

fn list(call: &mut Call, at: c_int, name: &Path) -> Reply {
    let host = call.caller.host;
    let path = whole_path(call, at, name);
    let (disk, within) = locate(call, &path)?;
    let number = call.disks[disk].find(&within)?;
    if !call.disks[disk].inode(number).is_directory() {
        return Err(libc::ENOTDIR);
    }
    let mut left = call.disks[disk].list(&within);
    left.shuffle(&mut call.random);
    // SAFETY: the struct contains only integers.
    let entry = Box::new(unsafe { zeroed() });
    Ok(call.open(host, Object::Listing(Listing { path, left, entry })) as usize)
}

fn describe(call: &mut Call, at: c_int, name: &Path, status: &mut libc::statx) -> Reply {
    let (disk, number) = match call.object(at) {
        Ok(Object::File(_)) => find_open(call, at)?,
        _ => {
            let whole = whole_path(call, at, name);
            find(call, &whole)?
        }
    };
    let inode = call.disks[disk].inode(number);
    status.stx_ino = number;
    status.stx_dev_minor = disk as u32 + 1;
    status.stx_mask = libc::STATX_BASIC_STATS;
    status.stx_mode = inode.mode as u16;
    status.stx_nlink = inode.has_name.into();
    status.stx_size = inode.length;
    status.stx_mtime.tv_sec = inode.modified_s;
    status.stx_blksize = PAGE_BYTES as u32;
    status.stx_blocks = inode.allocated_pages * PAGE_BYTES as u64 / 512;
    Ok(0)
}

unsafe fn tell_space(world: &World, disk: usize, space: *mut libc::statvfs) -> Reply {
    // SAFETY: as for statvfs(3); zeros are valid in it.
    let space = unsafe {
        space.write(zeroed());
        &mut *space
    };
    space.f_fsid = disk as u64 + 1;
    let disk = &world.disks[disk];
    let page = PAGE_BYTES as u64;
    space.f_bsize = page;
    space.f_frsize = page;
    space.f_blocks = disk.capacity_bytes / page;
    space.f_bfree = disk.free_bytes() / page;
    space.f_bavail = space.f_bfree;
    Ok(0)
}

fn next_entry(call: &mut Call, descriptor: c_int) -> Reply {
    let Object::Listing(Listing { left, entry, .. }) = call.object(descriptor)? else {
        return Err(libc::EBADF);
    };
    let Some((name, inode)) = left.pop() else {
        return Ok(0);
    };
    entry.d_ino = inode;
    entry.d_name = std::array::from_fn(|at| name.as_bytes().get(at).map_or(0, |byte| *byte as c_char));
    Ok(&raw const **entry as usize)
}

fn seek(call: &mut Call, descriptor: c_int, offset: i64, whence: c_int) -> Reply {
    let found = match whence {
        libc::SEEK_SET => offset as u64,
        libc::SEEK_CUR => file(call, descriptor)?.offset.saturating_add_signed(offset),
        libc::SEEK_END => inode(call, descriptor)?.length.saturating_add_signed(offset),
        libc::SEEK_DATA => inode(call, descriptor)?
            .next_data(offset as u64)
            .ok_or(libc::ENXIO)?,
        libc::SEEK_HOLE => inode(call, descriptor)?
            .next_hole(offset as u64)
            .ok_or(libc::ENXIO)?,
        _ => return Err(libc::EINVAL),
    };
    file(call, descriptor)?.offset = found;
    Ok(found as usize)
}

pub fn read_on(call: &mut Call, from: c_int, buffer: &mut [u8]) -> Reply {
    let offset = file(call, from)?.offset;
    let length = read_at(call, from, offset, buffer)?;
    file(call, from)?.offset += length as u64;
    Ok(length)
}

pub fn write_on(call: &mut Call, to: c_int, bytes: &[u8]) -> Reply {
    let whence = if file(call, to)?.flags & libc::O_APPEND != 0 {
        libc::SEEK_END
    } else {
        libc::SEEK_CUR
    };
    let offset = seek(call, to, 0, whence)?;
    let length = write_at(call, to, offset as u64, bytes)?;
    file(call, to)?.offset += length as u64;
    Ok(length)
}

fn read_at(call: &mut Call, from: c_int, offset: u64, buffer: &mut [u8]) -> Reply {
    call.lag();
    let (disk, number) = find_open(call, from)?;
    call.disks[disk].read(number, offset, buffer)
}

fn write_at(call: &mut Call, to: c_int, offset: u64, bytes: &[u8]) -> Reply {
    call.lag();
    let (disk, number) = find_open(call, to)?;
    wait_while(call, disk, Health::Frozen);
    call.disks[disk].write(number, offset, bytes)
}

fn flush(call: &mut Call, descriptor: c_int, then: impl FnOnce(&mut World) + Send + 'static) -> Reply {
    let thread = call.caller.thread;
    begin_flush(call, descriptor, 0..u64::MAX, move |world| {
        then(world);
        world.wake(thread);
    })?;
    call.wait(None);
    Ok(0)
}

/// Flushes of one file end in the order in which they began; those of different files overtake each other.
fn begin_flush(
    call: &mut Call,
    descriptor: c_int,
    bytes: Range<u64>,
    then: impl FnOnce(&mut World) + Send + 'static,
) -> Reply<()> {
    let (disk, number) = find_open(call, descriptor)?;
    wait_while(call, disk, Health::Frozen);
    if call.disks[disk].health == Health::FailingFlushes {
        return Err(libc::EIO);
    }
    let longest = call.disks[disk].flush_time;
    let stall = match (
        call.disks[disk].stalls(number),
        call.random.random_bool(STALLING_SHARE),
    ) {
        (true, _) => STALL_MAX,
        (false, true) => STALL_MAX.min(longest * STALL_FACTOR),
        (false, false) => Duration::ZERO,
    };
    let end = (call.now + call.about(longest.max(stall))).max(call.disks[disk].inode(number).busy_until);
    call.disks[disk].inode(number).busy_until = end;
    let flush = call.disks[disk].begin_flush(number, &bytes);
    let outages = call.disks[disk].outages;
    call.at(end, move |world| {
        if world.disks[disk].outages == outages {
            world.disks[disk].end_flush(flush);
            then(world);
        }
    });
    Ok(())
}

/// io_submit(2) of one write; it is flushed if the file was opened with O_DSYNC.
pub unsafe fn submit(call: &mut Call, context: c_int, request: &libc::iocb) -> Reply {
    let to = request.aio_fildes as c_int;
    let waker = request.aio_resfd as c_int;
    let offset = request.aio_offset as u64;
    // SAFETY: as for io_submit(2).
    let bytes = unsafe { from_raw_parts(request.aio_buf as *const u8, request.aio_nbytes as usize) };
    let result =
        write_at(call, to, offset, bytes).map_or_else(|errno| -i64::from(errno), |length| length as i64);
    let flushed = if file(call, to)?.flags & libc::O_DSYNC == 0 {
        0..0
    } else {
        offset..offset + request.aio_nbytes
    };
    begin_flush(call, to, flushed, move |world| {
        if let Ok(Object::Completions(results)) = world.object(context) {
            results.push_back(result);
            world.notify(waker, libc::EPOLLIN);
        }
    })?;
    Ok(1)
}

/// io_getevents(2) of one event, without waiting. Its third word is the result.
pub fn completion(call: &mut Call, context: c_int, event: &mut [i64; 4]) -> Reply {
    let Object::Completions(results) = call.object(context)? else {
        return Err(libc::EINVAL);
    };
    let Some(result) = results.pop_front() else {
        return Ok(0);
    };
    *event = [0, 0, result, 0];
    Ok(1)
}
