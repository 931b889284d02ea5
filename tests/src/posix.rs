//! System calls that std does not offer.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use nix::fcntl::{AT_FDCWD, PosixFadviseAdvice, RenameFlags, posix_fadvise, renameat2};

fn c_string(text: &OsStr) -> CString {
    CString::new(text.as_bytes()).expect("paths and names have no NUL")
}

fn checked(result: libc::ssize_t) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// The error number of a call that must have failed.
#[track_caller]
pub fn errno<T>(result: io::Result<T>) -> i32 {
    result
        .err()
        .and_then(|error| error.raw_os_error())
        .expect("an error of the system")
}

/// renameat2(2).
pub fn rename(from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
    Ok(renameat2(AT_FDCWD, from, AT_FDCWD, to, flags)?)
}

/// lsetxattr(2).
pub fn set_xattr(path: &Path, name: &str, value: &[u8], flags: libc::c_int) -> io::Result<()> {
    let path = c_string(path.as_os_str());
    let name = c_string(OsStr::new(name));
    // SAFETY: both strings end in NUL, and the value has the length that is passed.
    let result = unsafe {
        libc::lsetxattr(
            path.as_ptr(),
            name.as_ptr(),
            value.as_ptr().cast(),
            value.len(),
            flags,
        )
    };
    checked(result as libc::ssize_t).map(drop)
}

/// lgetxattr(2).
pub fn get_xattr(path: &Path, name: &str) -> io::Result<Vec<u8>> {
    let path = c_string(path.as_os_str());
    let name = c_string(OsStr::new(name));
    let mut value = vec![0; 64 << 10];
    // SAFETY: both strings end in NUL, and the buffer has the length that is passed.
    let result = unsafe {
        libc::lgetxattr(
            path.as_ptr(),
            name.as_ptr(),
            value.as_mut_ptr().cast(),
            value.len(),
        )
    };
    value.truncate(checked(result)?);
    Ok(value)
}

/// llistxattr(2), sorted.
pub fn list_xattrs(path: &Path) -> io::Result<Vec<String>> {
    let path = c_string(path.as_os_str());
    let mut names = vec![0u8; 64 << 10];
    // SAFETY: the string ends in NUL, and the buffer has the length that is passed.
    let result = unsafe { libc::llistxattr(path.as_ptr(), names.as_mut_ptr().cast(), names.len()) };
    names.truncate(checked(result)?);
    let mut names: Vec<String> = names
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
        .map(|name| String::from_utf8_lossy(name).into_owned())
        .collect();
    names.sort();
    Ok(names)
}

/// lremovexattr(2).
pub fn remove_xattr(path: &Path, name: &str) -> io::Result<()> {
    let path = c_string(path.as_os_str());
    let name = c_string(OsStr::new(name));
    // SAFETY: both strings end in NUL.
    checked(unsafe { libc::lremovexattr(path.as_ptr(), name.as_ptr()) } as libc::ssize_t).map(drop)
}

/// Takes or releases a lock on `bytes` bytes of a file from `first` on (0: all to the end), with `F_SETLK` or
/// another such command of fcntl(2). `kind` is `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
pub fn lock_range(
    file: &File,
    command: libc::c_int,
    kind: libc::c_int,
    first: i64,
    bytes: i64,
) -> io::Result<()> {
    // SAFETY: all zeros is a valid value for this C struct.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = kind as libc::c_short;
    lock.l_whence = libc::SEEK_SET as libc::c_short;
    lock.l_start = first;
    lock.l_len = bytes;
    // SAFETY: the descriptor is open, and the struct lives longer than the call.
    checked(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } as libc::ssize_t).map(drop)
}

/// flock(2).
pub fn flock(file: &File, operation: libc::c_int) -> io::Result<()> {
    // SAFETY: the descriptor is open.
    checked(unsafe { libc::flock(file.as_raw_fd(), operation) } as libc::ssize_t).map(drop)
}

/// Replaces the status flags of an open file, such as O_APPEND and O_DIRECT, with fcntl(2).
pub fn set_status_flags(file: &File, flags: libc::c_int) -> io::Result<()> {
    // SAFETY: the descriptor is open.
    checked(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags) } as libc::ssize_t).map(drop)
}

/// Reads the first `length` bytes of a file through a shared mapping. The kernel copies them, so the result
/// is short, or EFAULT, where a program would get SIGBUS.
pub fn read_mapped(file: &File, length: usize) -> io::Result<Vec<u8>> {
    if length == 0 {
        return Ok(Vec::new());
    }
    let copy = tempfile::tempfile()?;
    let anywhere = std::ptr::null_mut();
    let descriptor = file.as_raw_fd();
    // SAFETY: a new mapping affects no existing memory.
    let mapping = unsafe { libc::mmap(anywhere, length, libc::PROT_READ, libc::MAP_SHARED, descriptor, 0) };
    if mapping == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the mapping has this length, and only the kernel reads it.
    let copied = checked(unsafe { libc::write(copy.as_raw_fd(), mapping, length) });
    // SAFETY: nothing refers to the mapping.
    unsafe { libc::munmap(mapping, length) };
    let mut bytes = vec![0; copied?];
    std::os::unix::fs::FileExt::read_exact_at(&copy, &mut bytes, 0)?;
    Ok(bytes)
}

/// Runs `calls` in a thread that accesses files with the user and group `id`.
pub fn as_user<T: Send>(id: u32, calls: impl FnOnce() -> T + Send) -> T {
    let run = move || {
        nix::unistd::setfsgid(nix::unistd::Gid::from_raw(id));
        nix::unistd::setfsuid(nix::unistd::Uid::from_raw(id));
        calls()
    };
    std::thread::scope(|scope| scope.spawn(run).join()).expect("the user's calls do not panic")
}

/// fsync(2) of a directory.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Like [`std::fs::write`], but also returns the error of close(2).
pub fn write_closed(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    io::Write::write_all(&mut file, content)?;
    close(file)
}

/// Like [`std::fs::write`], followed by fsync(2).
pub fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    io::Write::write_all(&mut file, content)?;
    file.sync_all()
}

/// close(2), whose error std drops.
pub fn close(file: File) -> io::Result<()> {
    use std::os::fd::IntoRawFd as _;
    // SAFETY: the descriptor was taken from the file, and has no other owner.
    checked(unsafe { libc::close(file.into_raw_fd()) } as libc::ssize_t).map(drop)
}

/// Makes the kernel forget the clean pages of a file, so that the next read asks the filesystem. Other tests
/// keep theirs.
pub fn drop_pages(file: &File) {
    posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).expect("posix_fadvise");
}

/// Opens a file and drops its cached pages.
pub fn open_uncached(path: &Path) -> File {
    let file = File::open(path).expect("open");
    drop_pages(&file);
    file
}

/// Opens or creates a file in a mode that allows both shared and exclusive locks.
pub fn open_to_lock(path: &Path) -> File {
    File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .unwrap_or_else(|error| panic!("open {}: {error}", path.display()))
}

/// Allocates the file `path` so that `left_bytes` stay available on its filesystem.
pub fn fill_disk(path: &Path, left_bytes: u64) {
    let file = File::create(path).expect("create");
    let space = nix::sys::statvfs::fstatvfs(&file).expect("statvfs");
    let bytes = space.blocks_available() * space.fragment_size() - left_bytes;
    nix::fcntl::posix_fallocate(&file, 0, bytes as i64).expect("fallocate");
}
