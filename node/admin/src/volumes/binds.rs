//! Finds the bind mounts of volumes in all mount namespaces. The kernel thus tells who uses a volume, which the engines' requests do not:
//! `docker cp` unmounts with the ID of a running container, and a killed engine never unmounts.
//!
//! Invariant: this reads only /proc, so it cannot hang on a mount.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use quorumfs_runtime::mount_table::{self, Mount};

use crate::client::FILESYSTEM_TYPE;

pub struct Bind {
    pub device: String,
    pub source: String,
    /// The path by which this process reaches it.
    pub path: PathBuf,
}

/// Returns all mounts of QuorumFS, except those inside the directory `state`. Other namespaces have copies of these, perhaps at another
/// path, which are no sign of use.
pub fn outside(state: &Path) -> anyhow::Result<Vec<Bind>> {
    let own = mount_table::read().context("cannot read the mount table")?;
    let (state_device, state_path) =
        location(&own, &state.join("any")).context("the state directory is on no mount")?;
    let state_path = state_path.parent().unwrap_or(&state_path);
    let processes = fs::read_dir("/proc")
        .context("cannot list the processes")?
        .flatten();
    let processes = processes.filter(|entry| entry.file_name().as_encoded_bytes()[0].is_ascii_digit());
    let (mut seen, mut binds) = (HashSet::new(), Vec::new());
    for process in std::iter::once("/proc/self".into()).chain(processes.map(|entry| entry.path())) {
        let namespace = fs::read_link(process.join("ns/mnt")).ok();
        if namespace
            .as_ref()
            .is_some_and(|namespace| seen.contains(namespace))
        {
            continue;
        }
        let table = table_of(&process);
        if !table.is_empty() {
            seen.extend(namespace);
        }
        for mount in table.iter().filter(|mount| mount.kind == FILESYSTEM_TYPE) {
            if location(&table, &mount.path)
                .is_none_or(|(device, path)| device != state_device || !path.starts_with(state_path))
            {
                binds.push(Bind {
                    device: mount.device.clone(),
                    source: mount.source.clone(),
                    path: process.join("root").join(mount.path.strip_prefix("/")?),
                });
            }
        }
    }
    Ok(binds)
}

/// Returns the mounts that the process with this directory in /proc sees; none if it has ended.
pub fn table_of(process: &Path) -> Vec<Mount> {
    mount_table::parse_mounts(&fs::read(process.join("mountinfo")).unwrap_or_default())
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
