//! Examines the mount point, mounts on it and unmounts it.
//!
//! fuser's own mounting is not used, because stopping a mount needs control over when a busy mount is
//! detached, and must never block a thread of this process on its own mount.

mod bare_directory;
mod child_calls;
mod dead_mount;

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags};
use parking_lot::Mutex;
use quorumfs_fs::AccessTime;
use tokio::io::{Interest, unix::AsyncFd};

pub(crate) use self::bare_directory::BareDirectory;
use self::child_calls::{is_abandoned, is_dead, unmount_in_child};
use self::dead_mount::DeadMount;
use crate::fusermount;
use crate::options::{Access, KERNEL_FLAGS, Stacking};
use quorumfs_runtime::mount_table::{self, Mount, topmost};

/// The filesystem type that the kernel and `findmnt` show.
pub(crate) const FILESYSTEM_TYPE: &str = "fuse.quorumfs";

/// The kernel's readahead for sequential readers. The default of 128 KiB is only a fraction of a chunk. The
/// mount itself reads further ahead, and from several nodes.
const READ_AHEAD_KIB: u32 = 1024;

/// Why a directory cannot be mounted on or unmounted. Each message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum MountPointError {
    /// The directory does not exist.
    #[error("mount point {0} does not exist")]
    Missing(PathBuf),
    /// The path is not a directory.
    #[error("mount point {0} is not a directory")]
    NotDirectory(PathBuf),
    /// A running QuorumFS mount is already there.
    #[error(
        "mount point {path} is busy: {source_name} is mounted on it (umount {} first, or cover it with -o stack)",
 quorumfs_text::operands([path])
    )]
    Busy {
        /// The mount point.
        path: PathBuf,
        /// The source of the existing mount.
        source_name: String,
    },
    /// The kernel reports that the mount point is busy.
    #[error("mount point {0} is busy")]
    InUse(PathBuf),
    /// This process lacks the privilege to mount or unmount, and `fusermount3` failed.
    #[error("cannot mount on {0} without root: {1}")]
    NotPermitted(PathBuf, io::Error),
    /// FUSE is not available.
    #[error(
        "cannot open /dev/fuse: {0}; the fuse module must be loaded, and this user needs read and write access"
    )]
    NoFuse(io::Error),
    /// Another mount hides this one.
    #[error("{0} is covered by another mount")]
    Covered(PathBuf),
    /// Any other error of the kernel.
    #[error("cannot {doing} {path}: {error}")]
    Kernel {
        /// The action that failed.
        doing: &'static str,
        /// Path of the mount point or mount.
        path: PathBuf,
        /// The cause of the failure.
        error: io::Error,
    },
}

/// Returns the conversion of an error that the kernel reports while `doing` something to `path`.
fn cannot(doing: &'static str, path: &Path) -> impl Fn(io::Error) -> MountPointError + Copy {
    move |error| MountPointError::Kernel {
        doing,
        path: path.to_owned(),
        error,
    }
}

/// A directory that can be mounted on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountPoint {
    path: PathBuf,
    /// The number of mounts that dead processes have left on the directory.
    dead: usize,
}

impl MountPoint {
    /// Examines `directory` without changing it. Fails if it is missing, is not a directory, or has a live
    /// QuorumFS mount that `stacking` does not allow to be covered.
    pub fn find(directory: &Path, stacking: Stacking) -> Result<MountPoint, MountPointError> {
        let path = match directory.canonicalize() {
            Ok(path) => path,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(MountPointError::Missing(directory.to_owned()));
            }
            Err(error) if is_dead(&error) => {
                std::path::absolute(directory).map_err(cannot("resolve", directory))?
            }
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                return Err(MountPointError::NotDirectory(directory.to_owned()));
            }
            Err(error) => return Err(cannot("resolve", directory)(error)),
        };
        let mounts = mounts()?;
        let mut dead = 0;
        let mut covers = false;
        // Start with the topmost mount, because mounts beneath a live one do not matter.
        for mount in mounts.iter().rev().filter(|mount| mount.path == path) {
            if mount.kind != FILESYSTEM_TYPE {
                break;
            }
            // A mount that will be covered needs no probe, and might not respond to one.
            if stacking == Stacking::Cover {
                covers = true;
                break;
            }
            // Only the topmost mount can be probed. `clear` examines the ones beneath it again.
            let is_dead = dead > 0 || is_abandoned(&path).map_err(cannot("examine the mount on", &path))?;
            if is_dead {
                dead += 1;
                continue;
            }
            return Err(MountPointError::Busy {
                path,
                source_name: mount.source.clone(),
            });
        }
        // The root of a QuorumFS mount is a directory.
        if dead == 0 && !covers {
            let metadata = path.metadata().map_err(cannot("examine", &path))?;
            if !metadata.is_dir() {
                return Err(MountPointError::NotDirectory(path));
            }
        }
        Ok(MountPoint { path, dead })
    }

    /// Returns the absolute path. Symbolic links are resolved unless a dead mount prevented that.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether [`MountPoint::mount`] will replace the mount of a process that has died.
    pub fn has_dead_mount(&self) -> bool {
        self.dead > 0
    }

    /// Returns this mount point as it is after a crash of its mount process.
    pub(crate) fn after_crash(&self) -> MountPoint {
        MountPoint {
            path: self.path.clone(),
            dead: 1,
        }
    }

    /// Removes the mounts that killed processes have left here, and returns their number. Root keeps the last
    /// one, which hides the directory until it is replaced; `fusermount3` cannot do that. Fails if it
    /// uncovers a live QuorumFS mount.
    pub fn clear(self, stacking: Stacking) -> Result<(MountPoint, usize), MountPointError> {
        let mut current = self;
        let is_root = nix::unistd::geteuid().is_root();
        let mut cleared = 0;
        // Each round removes one mount, and `find` counted them.
        while current.dead > usize::from(is_root) {
            unmount(&current.path, MntFlags::MNT_DETACH).map_err(|error| {
                if is_root {
                    cannot("unmount the dead mount on", &current.path)(error)
                } else {
                    MountPointError::NotPermitted(current.path.clone(), error)
                }
            })?;
            cleared += 1;
            current = MountPoint::find(&current.path, stacking)?;
        }
        Ok((current, cleared))
    }

    /// Mounts, through `fusermount3` if this process lacks the privilege. Returns the FUSE device, on which
    /// INIT is waiting.
    pub fn mount(
        &self,
        source: &str,
        flags: MsFlags,
        access: Access,
    ) -> Result<(Mounted, OwnedFd), MountPointError> {
        let device = File::options()
            .read(true)
            .write(true)
            .open("/dev/fuse")
            .map_err(MountPointError::NoFuse)?;
        let options = match access {
            Access::Everyone | Access::Idmapped => "default_permissions,allow_other",
            Access::Owner => "default_permissions",
        };
        let (uid, gid) = (nix::unistd::geteuid(), nix::unistd::getegid());
        let fd = device.as_raw_fd();
        let mode = libc::S_IFDIR;
        let path = self.path.clone();
        let data = format!("fd={fd},rootmode={mode:o},user_id={uid},group_id={gid},{options}");
        let cannot_replace = cannot("replace the dead mount on", &self.path);
        let dead = self
            .has_dead_mount()
            .then(|| DeadMount::open(&path, FILESYSTEM_TYPE));
        let dead = dead.transpose().map_err(cannot_replace)?;
        let target = dead.as_ref().map_or(&*self.path, DeadMount::path);
        let device = match nix::mount::mount(Some(source), target, Some(FILESYSTEM_TYPE), flags, Some(&*data))
        {
            Ok(()) => device.into(),
            Err(Errno::EPERM) => {
                // `relatime` is the kernel's default, and older versions of fusermount3 reject the option.
                let flags = flags - MsFlags::MS_RELATIME;
                let set = KERNEL_FLAGS.iter().filter(|(.., flag)| flags.contains(*flag));
                let options: Vec<_> = set.map(|(name, ..)| *name).chain([options]).collect();
                fusermount::mount(&path, source, &options.join(","))
                    .map_err(|error| MountPointError::NotPermitted(path, error))?
            }
            Err(Errno::EBUSY) => return Err(MountPointError::InUse(path)),
            Err(Errno::ENOTDIR) => return Err(MountPointError::NotDirectory(path)),
            Err(errno) => return Err(cannot("mount on", &path)(errno.into())),
        };
        let device_number = topmost(&mounts()?, &self.path).map(|mount| mount.device.clone());
        let covers_dead = match dead {
            Some(dead) => !dead.remove_from_below(&self.path).map_err(cannot_replace)?,
            None => false,
        };
        let mounted = Mounted {
            covers_dead,
            path: self.path.clone(),
            // The mount may already be gone again: `unmount` then has nothing to do.
            device_number: device_number.unwrap_or_default(),
        };
        Ok((mounted, device))
    }
}

/// A mount that this process made.
#[derive(Debug, Clone)]
pub struct Mounted {
    path: PathBuf,
    device_number: String,
    /// Whether a dead mount had to stay below this one.
    covers_dead: bool,
}

/// The result of an attempt to unmount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unmounting {
    /// The mount has been removed from the directory tree.
    Done,
    /// A process has an open file or its working directory in the mount.
    Busy,
}

/// How to treat a busy mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Leave it mounted.
    Polite,
    /// Detach it immediately. The connection ends when the mount is no longer in use.
    Detach,
}

impl Mounted {
    /// Keeps `access_time` in line with the options of this mount. FUSE does not report remounts, so this
    /// watches the mount table.
    pub async fn follow_remounts(self, access_time: Arc<Mutex<AccessTime>>) -> io::Result<()> {
        let file = File::open(mount_table::PATH)?;
        // SAFETY: `table` owns the file, so the descriptor stays open and unchanged while it is registered.
        let table = unsafe { AsyncFd::register_with_interest(file, Interest::PRIORITY) }?;
        loop {
            let mounts = quorumfs_runtime::blocking(mount_table::read).await??;
            if let Some(own) = mounts.iter().find(|mount| mount.device == self.device_number) {
                *access_time.lock() = match own.option("ro").or(own.option("noatime")) {
                    Some(_) => AccessTime::Never,
                    None if own.option("relatime").is_some() => AccessTime::Relative,
                    None => AccessTime::Strict,
                };
            }
            table.ready(Interest::PRIORITY).await?.clear_ready();
        }
    }

    /// Changes the flags of this mount.
    pub(crate) fn set_flags(&self, flags: MsFlags) -> Result<(), MountPointError> {
        if topmost(&mounts()?, &self.path).is_none_or(|top| top.device != self.device_number) {
            return Err(MountPointError::Covered(self.path.clone()));
        }
        let same = None::<&str>;
        nix::mount::mount(same, &self.path, same, flags | MsFlags::MS_REMOUNT, same)
            .map_err(io::Error::from)
            .map_err(cannot("remount", &self.path))
    }

    /// Returns the number by which the kernel knows the FUSE connection.
    pub fn connection(&self) -> Option<u32> {
        self.device_number.split_once(':')?.1.parse().ok()
    }

    /// Returns the mount point, and [`Mounted::connection`].
    pub fn location(&self) -> (PathBuf, u32) {
        (self.path.clone(), self.connection().unwrap_or(0))
    }

    /// Raises the kernel's readahead. Fails if sysfs is missing or not writable, in which case the mount
    /// still works.
    pub fn raise_read_ahead(&self) -> io::Result<()> {
        let file = format!("/sys/class/bdi/{}/read_ahead_kb", self.device_number);
        std::fs::write(file, READ_AHEAD_KIB.to_string())
    }

    /// Unmounts this mount, but never another one on the same directory. Blocks while the kernel writes back
    /// dirty pages, so requests must be served meanwhile. If they are not, this process can still exit (see
    /// [`unmount_in_child`]).
    pub fn unmount(&self, urgency: Urgency) -> Result<Unmounting, MountPointError> {
        let result = self.unmount_own(urgency)?;
        if self.covers_dead && result == Unmounting::Done {
            remove_dead_mounts(&self.path);
        }
        Ok(result)
    }

    fn unmount_own(&self, urgency: Urgency) -> Result<Unmounting, MountPointError> {
        let mounts = mounts()?;
        match topmost(&mounts, &self.path) {
            Some(top) if top.device == self.device_number => {}
            _ if mounts
                .iter()
                .any(|mount| mount.path == self.path && mount.device == self.device_number) =>
            {
                return Err(MountPointError::Covered(self.path.clone()));
            }
            _ => return Ok(Unmounting::Done),
        }
        let flags = match urgency {
            Urgency::Polite => MntFlags::empty(),
            Urgency::Detach => MntFlags::MNT_DETACH,
        };
        match unmount(&self.path, flags) {
            Ok(()) => Ok(Unmounting::Done),
            // It was unmounted by another process.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(Unmounting::Done),
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(Unmounting::Busy),
            Err(error) => Err(cannot("unmount", &self.path)(error)),
        }
    }
}

/// Removes the dead mounts that an unmount of `path` has uncovered. Restarts leave them before Linux 6.5.
pub(crate) fn remove_dead_mounts(path: &Path) {
    while DeadMount::open(path, FILESYSTEM_TYPE)
        .and_then(DeadMount::remove)
        .is_ok()
    {}
}

/// Unmounts `path`, through `fusermount3` if this process lacks the privilege.
fn unmount(path: &Path, flags: MntFlags) -> io::Result<()> {
    match unmount_in_child(path, flags | MntFlags::UMOUNT_NOFOLLOW) {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => fusermount::unmount(path, flags),
        result => result,
    }
}

fn mounts() -> Result<Vec<Mount>, MountPointError> {
    mount_table::read().map_err(cannot("read", Path::new(mount_table::PATH)))
}

/// Returns the flags that the mount table shows for `mount`.
pub(crate) fn shown_flags(mount: &Mount) -> MsFlags {
    let shown = KERNEL_FLAGS
        .iter()
        .filter(|(name, ..)| mount.option(name).is_some());
    shown.map(|(.., flag)| *flag).collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_mount_point_that_is_no_directory_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        std::fs::write(&file, b"").unwrap();
        let find = |path: &Path| MountPoint::find(path, Stacking::Refuse);
        assert_matches!(
            find(&directory.path().join("none")),
            Err(MountPointError::Missing(_))
        );
        assert_matches!(find(&file), Err(MountPointError::NotDirectory(_)));
        assert_matches!(find(&file.join("below")), Err(MountPointError::NotDirectory(_)));
        let found = find(directory.path()).unwrap();
        assert_eq!(found.path(), directory.path().canonicalize().unwrap());
    }

    #[test]
    fn the_mount_of_a_killed_process_is_detected_and_cleared() {
        let directory = tempfile::tempdir().unwrap();
        let free = MountPoint::find(directory.path(), Stacking::Refuse).unwrap();
        // A process that dies closes its descriptors; the mount stays.
        for _ in 0..2 {
            let (_, device) = free.mount("test", MsFlags::empty(), Access::Everyone).unwrap();
            drop(device);
        }
        assert!(directory.path().metadata().is_err_and(|error| is_dead(&error)));
        let dead = MountPoint::find(directory.path(), Stacking::Refuse).unwrap();
        let (found, cleared) = dead.clear(Stacking::Refuse).unwrap();
        assert_eq!(cleared, 1);
        let (mounted, _device) = found.mount("test", MsFlags::empty(), Access::Everyone).unwrap();
        assert_eq!(mounted.unmount(Urgency::Detach).unwrap(), Unmounting::Done);
        assert!(directory.path().metadata().unwrap().is_dir());
    }

    #[test]
    fn a_living_mount_is_busy_even_if_it_does_not_answer() {
        let directory = tempfile::tempdir().unwrap();
        let free = MountPoint::find(directory.path(), Stacking::Refuse).unwrap();
        let (mounted, device) = free.mount("h:1", MsFlags::MS_RDONLY, Access::Everyone).unwrap();
        let refused = MountPoint::find(directory.path(), Stacking::Refuse).unwrap_err();
        assert!(refused.to_string().contains("h:1 is mounted on it"), "{refused}");
        assert!(MountPoint::find(directory.path(), Stacking::Cover).is_ok());
        assert!(mounted.raise_read_ahead().is_ok());

        let (above, other) = free.mount("h:2", MsFlags::empty(), Access::Everyone).unwrap();
        assert_matches!(mounted.unmount(Urgency::Polite), Err(MountPointError::Covered(_)));
        assert_eq!(above.unmount(Urgency::Polite).unwrap(), Unmounting::Done);
        assert_eq!(
            above.unmount(Urgency::Polite).unwrap(),
            Unmounting::Done,
            "already"
        );
        drop(other);
        assert_eq!(mounted.unmount(Urgency::Detach).unwrap(), Unmounting::Done);
        drop(device);
        assert_eq!(
            MountPoint::find(directory.path(), Stacking::Refuse).unwrap(),
            free
        );
    }
}
