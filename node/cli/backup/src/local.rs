//! Operations on the files of a backup that the standard library lacks. None follows a symbolic link at the
//! end of its path.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{
    FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc::{O_NOFOLLOW, S_IRWXU};
use quorumfs_local::file_errors::if_exists;
use quorumfs_local::output::printable;
use quorumfs_local::tree::Directory;
use quorumfs_proto::FileKind;
pub(super) use quorumfs_runtime::directories::create_private_dirs;
use rustix::fs::{CWD, FileType, Mode};
use rustix::io::Errno;

/// An aligned block of this many zeros is stored as a hole.
pub(super) const BLOCK_BYTES: usize = 64 << 10;
pub(super) static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

pub(super) fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK_BYTES).all(|block| ZEROS.starts_with(block))
}

pub(super) fn is_disk_full(error: &anyhow::Error) -> bool {
    let cause = error.root_cause().downcast_ref().map(io::Error::kind);
    matches!(cause, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
}

/// Returns the place of the relative `path`, which may be empty, without the trailing slash that would follow
/// a symbolic link.
pub(super) fn below(top: &Path, path: &[u8]) -> PathBuf {
    match path {
        [] => top.to_path_buf(),
        _ => top.join(OsStr::from_bytes(path)),
    }
}

pub(super) fn child(directory: &[u8], name: &[u8]) -> Vec<u8> {
    match directory {
        [] => name.to_vec(),
        _ => [directory, b"/", name].concat(),
    }
}

/// Returns a path in the backup as text for a message.
pub(super) fn shown(path: &[u8]) -> String {
    format!("/{}", printable(&String::from_utf8_lossy(path)))
}

pub(super) fn kind_of(found: &fs::Metadata) -> FileKind {
    match found.file_type() {
        kind if kind.is_file() => FileKind::File,
        kind if kind.is_dir() => FileKind::Directory,
        kind if kind.is_symlink() => FileKind::Symlink,
        kind if kind.is_fifo() => FileKind::Fifo,
        kind if kind.is_char_device() => FileKind::CharacterDevice,
        kind if kind.is_block_device() => FileKind::BlockDevice,
        _ => FileKind::Socket,
    }
}

/// Whether `dir/files` is a mount point, so that nothing can be renamed or linked into it from `dir`.
pub(super) fn has_own_filesystem(dir: &Path) -> bool {
    // rename(2) reports EXDEV before it looks up the source. No file has a name of this length.
    let absent = "x".repeat(256);
    fs::rename(dir.join("files").join(&absent), dir.join(&absent))
        .is_err_and(|error| error.kind() == ErrorKind::CrossesDevices)
}

/// Makes all changes to the filesystem of `directory` durable.
pub(super) fn sync(directory: &File) -> io::Result<()> {
    rustix::fs::syncfs(directory)?;
    // Linux does not forward syncfs(2) to a QuorumFS mount, where the fsync of a directory commits all closed
    // files instead.
    directory.sync_all()
}

/// Closes a file that was written. A network filesystem may report a failed write only now.
pub(super) fn close(file: File) -> io::Result<()> {
    Ok(nix::unistd::close(file)?)
}

/// Creates a file that must not exist, and that only its owner can read.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
}

/// Creates a symbolic link, a FIFO or a device. Returns `false` if the FIFO or device is refused.
pub(super) fn create_special(
    path: &Path,
    kind: FileKind,
    target: &[u8],
    device: (u32, u32),
) -> io::Result<bool> {
    let kind = match kind {
        FileKind::Symlink => {
            return std::os::unix::fs::symlink(OsStr::from_bytes(target), path).map(|()| true);
        }
        FileKind::Fifo => FileType::Fifo,
        FileKind::CharacterDevice => FileType::CharacterDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
        FileKind::File | FileKind::Directory | FileKind::Socket => return Ok(false),
    };
    let device = rustix::fs::makedev(device.0, device.1);
    if_supported(rustix::fs::mknodat(CWD, path, kind, Mode::empty(), device).map_err(Into::into))
}

/// Returns `false` for the errors with which a filesystem or a user namespace refuses an owner, mode, time or
/// device. sshfs reports each refusal as EACCES.
pub(super) fn if_supported(result: io::Result<()>) -> io::Result<bool> {
    match result.as_ref().map_err(Errno::from_io_error) {
        Err(Some(Errno::PERM | Errno::ACCESS | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL)) => Ok(false),
        _ => result.map(|()| true),
    }
}

/// Lets the owner list and change a directory. Returns its earlier permissions, if they have changed.
pub(super) fn open_up(directory: &Path, found: &fs::Metadata) -> io::Result<Option<Permissions>> {
    if found.mode() & S_IRWXU == S_IRWXU {
        return Ok(None);
    }
    // The owner of its parent may have replaced it with a symbolic link.
    let directory = Directory::at(directory)?;
    let open = Permissions::from_mode(found.mode() | S_IRWXU);
    Ok(if_supported(fs::set_permissions(directory.entry().path(), open))?.then(|| found.permissions()))
}

/// Opens a file that this user owns, temporarily granting read permission if necessary.
pub(super) fn open_own(path: &Path) -> io::Result<File> {
    let open = || File::options().read(true).custom_flags(O_NOFOLLOW).open(path);
    match open() {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let permissions = path.metadata()?.permissions();
            fs::set_permissions(path, Permissions::from_mode(permissions.mode() | 0o400))?;
            let opened = open();
            fs::set_permissions(path, permissions).and(opened)
        }
        opened => opened,
    }
}

/// Recursively removes `path`, including read-only directories and paths beyond `PATH_MAX`.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    let Some(found) = if_exists(path.symlink_metadata())? else {
        return Ok(());
    };
    if !found.is_dir() {
        return fs::remove_file(path);
    }
    open_up(path, &found)?;
    let top = Directory::at(path)?;
    // Subdirectories wait by their paths, so that a deep tree needs no more descriptors than a flat one.
    let mut left = vec![(Vec::new(), false)];
    while let Some((below, is_emptied)) = left.pop() {
        if is_emptied {
            remove_emptied(&top.place(&below)?)?;
            continue;
        }
        let directory = top.below(&below)?;
        for entry in directory.entry().path().read_dir()? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                open_up(&entry.path(), &entry.metadata()?)?;
                let below = child(&below, entry.file_name().as_bytes());
                left.extend([(below.clone(), true), (below, false)]);
            } else {
                if_exists(fs::remove_file(entry.path()))?;
            }
        }
    }
    remove_emptied(path)
}

/// NFS and FUSE keep a removed file under a hidden name until they learn that it is closed, which may be a
/// moment after close(2).
fn remove_emptied(directory: &Path) -> io::Result<()> {
    for pause_ms in [10, 100, 1_000] {
        match fs::remove_dir(directory) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
                std::thread::sleep(Duration::from_millis(pause_ms));
            }
            removed => return removed,
        }
    }
    fs::remove_dir(directory)
}

/// Returns the first range from `offset` on that is not a hole.
pub(super) fn data_from(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    use rustix::fs::SeekFrom::{Data, Hole};

    match rustix::fs::seek(file, Data(offset)) {
        Err(Errno::NXIO) => Ok(None),
        start => Ok(Some(start?..rustix::fs::seek(file, Hole(start?))?)),
    }
}

/// Copies `ranges` to the same offsets. On filesystems with reflinks, the two files may share the blocks.
pub(super) fn copy_ranges(mut from: &File, mut to: &File, ranges: &[Range<u64>]) -> io::Result<()> {
    for range in ranges {
        from.seek(SeekFrom::Start(range.start))?;
        to.seek(SeekFrom::Start(range.start))?;
        let bytes = range.end - range.start;
        if io::copy(&mut from.take(bytes), &mut to)? != bytes {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

/// Copies the data of `from` to the new file `to`, preserving holes. A failure leaves no file.
pub(super) fn copy_sparse(from: &Path, to: &Path) -> io::Result<File> {
    let source = open_own(from)?;
    let copy = create_private(to)?;
    let fill = || {
        let mut end = 0;
        while let Some(range) = data_from(&source, end)? {
            end = range.end;
            copy_ranges(&source, &copy, &[range])?;
        }
        copy.set_len(source.metadata()?.len())
    };
    fill().inspect_err(|_| drop(fs::remove_file(to)))?;
    Ok(copy)
}

/// Replaces `range` of a file with a hole, or with zeros if the filesystem has no holes.
pub(super) fn punch(file: &File, range: Range<u64>) -> io::Result<()> {
    use rustix::fs::FallocateFlags as Flags;

    if range.is_empty() {
        return Ok(());
    }
    let flags = Flags::PUNCH_HOLE | Flags::KEEP_SIZE;
    match rustix::fs::fallocate(file, flags, range.start, range.end - range.start) {
        Err(Errno::OPNOTSUPP) => range.clone().step_by(BLOCK_BYTES).try_for_each(|offset| {
            let length = (range.end - offset).min(BLOCK_BYTES as u64);
            file.write_all_at(&ZEROS[..length as usize], offset)
        }),
        punched => Ok(punched?),
    }
}
