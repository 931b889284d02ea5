//! Finds the bind mounts of volumes in all mount namespaces. The kernel thus tells who uses a volume, which
//! the engines' requests do not: `docker cp` unmounts with the ID of a running container, and a killed engine
//! never unmounts.
//!
//! Invariant: this reads only mount tables, so it cannot hang on a mount.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use nix::errno::Errno;
use quorumfs_local::joined_mounts::FILESYSTEM_TYPE;
use quorumfs_runtime::mount_table::{self, Mount};
use quorumfs_runtime::processes;
use rustix::fs::{Mode, OFlags};

pub struct Bind {
    pub device: String,
    pub source: String,
    /// A process in its namespace, as a directory in /proc.
    pub process: PathBuf,
    /// The mount point in that namespace.
    pub point: PathBuf,
    /// Whether another filesystem is mounted on top.
    is_covered: bool,
    root: Arc<OwnedFd>,
}

impl Bind {
    /// The path by which this process reaches the mount, for as long as `self` lives. A covered mount has
    /// none, because the path would lead to the upper filesystem.
    pub fn path(&self) -> Option<PathBuf> {
        let below = self.point.strip_prefix("/").unwrap_or(&self.point);
        let root = PathBuf::from(format!("/proc/self/fd/{}", self.root.as_raw_fd()));
        (!self.is_covered).then(|| root.join(below))
    }
}

/// Returns all mounts of QuorumFS, except those inside the directory `state`. Other namespaces have copies of
/// these, perhaps at another path, which are no sign of use.
pub fn outside(state: &Path) -> anyhow::Result<Vec<Bind>> {
    let own = mount_table::read().context("cannot read the mount table")?;
    let (state_device, state_path) =
        location(&own, &state.join("any")).context("the state directory is on no mount")?;
    let state_path = state_path.parent().unwrap_or(&state_path);
    let processes = processes::all().context("cannot list the processes")?;
    let mut seen = HashSet::new();
    let mut binds = Vec::new();
    for process in processes.map(|id| PathBuf::from(format!("/proc/{id}"))) {
        let namespace = fs::read_link(process.join("ns/mnt")).ok();
        if namespace
            .as_ref()
            .is_some_and(|namespace| seen.contains(namespace))
        {
            continue;
        }
        let Some((table, root)) = namespace_of(&process)? else {
            continue;
        };
        seen.extend(namespace);
        let root = Arc::new(root);
        for mount in table.iter().filter(|mount| mount.kind == FILESYSTEM_TYPE) {
            if location(&table, &mount.path)
                .is_none_or(|(device, path)| device != state_device || !path.starts_with(state_path))
            {
                binds.push(Bind {
                    device: mount.device.clone(),
                    source: mount.source.clone(),
                    process: process.clone(),
                    point: mount.path.clone(),
                    is_covered: mount_table::topmost(&table, &mount.path)
                        .is_some_and(|top| top.device != mount.device),
                    root: root.clone(),
                });
            }
        }
    }
    Ok(binds)
}

/// Returns the mounts and the root of the namespace of a process, which is given as its directory in /proc.
/// Returns `None` if the process has ended, or lies outside the container in which the plugin runs.
pub fn namespace_of(process: &Path) -> anyhow::Result<Option<(Vec<Mount>, OwnedFd)>> {
    // The process's own table omits the mounts outside its root directory, so a thread enters the namespace
    // instead.
    let enter = || -> io::Result<_> {
        let proc = File::open("/proc")?;
        let namespace = File::open(process.join("ns/mnt"))?;
        // SAFETY: the calls take no pointers, and change only this thread, which then ends.
        unsafe {
            Errno::result(libc::unshare(libc::CLONE_FS))?;
            Errno::result(libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNS))?;
        }
        let mut table = Vec::new();
        File::from(rustix::fs::openat(
            proc,
            "thread-self/mountinfo",
            OFlags::CLOEXEC,
            Mode::empty(),
        )?)
        .read_to_end(&mut table)?;
        let root = rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        Ok((mount_table::parse_mounts(&table), root))
    };
    let entered = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, enter)?;
        thread.join().expect("it does not panic")
    });
    // Without the capability to enter namespaces, the process's own view must do.
    let entered = entered.or_else(|error| match error.raw_os_error() {
        Some(libc::EPERM) => {
            let root = rustix::fs::open(
                process.join("root"),
                OFlags::PATH | OFlags::CLOEXEC,
                Mode::empty(),
            )?;
            Ok((
                mount_table::parse_mounts(&fs::read(process.join("mountinfo"))?),
                root,
            ))
        }
        _ => Err(error),
    });
    match entered {
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(libc::ENOENT | libc::ESRCH | libc::EACCES | libc::EINVAL)
            ) =>
        {
            Ok(None)
        }
        entered => entered
            .map(Some)
            .with_context(|| format!("cannot read the mounts of {}", process.display())),
    }
}

/// Returns the filesystem that contains the name `path`, and the path within that filesystem.
fn location<'a>(table: &'a [Mount], path: &Path) -> Option<(&'a str, PathBuf)> {
    let parent = path
        .ancestors()
        .skip(1)
        .find_map(|above| mount_table::topmost(table, above))?;
    let rest = path.strip_prefix(&parent.path).ok()?;
    Some((&parent.device, Path::new(&parent.root).join(rest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_has_the_original_location() {
        let table = mount_table::parse_mounts(
            b"1 0 0:1 / / rw - overlay overlay rw
2 1 0:2 /volumes /host rw - tmpfs tmpfs rw
3 2 0:3 / /host/data/mount rw - fuse.quorumfs data rw
4 1 0:3 / /data/mount rw - fuse.quorumfs data rw",
        );
        let of = |path: &str| location(&table, path.as_ref()).unwrap();
        assert_eq!(of("/host/data/mount"), ("0:2", "/volumes/data/mount".into()));
        assert_eq!(of("/data/mount"), ("0:1", "/data/mount".into()));
    }
}
