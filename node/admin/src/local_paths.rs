//! Catches arguments that name a place in a mount on this machine, where a command expects a path from the root of the filesystem.
//!
//! Such a path is rejected with the one that was probably meant. It is not translated, because the mount may belong to another cluster
//! and its directory may have been renamed.
//!
//! Invariants: a plain relative path always begins at the root, as scripts expect. An absolute one does so if the cluster has a directory
//! at the path of the mount point. No mount is accessed, so a mount that hangs does not stop the command.

use std::io::{self, IsTerminal as _};
use std::path::{Component, Path, PathBuf};

use anyhow::{bail, ensure};

use crate::arguments::{Command, QuotaAction, TokenAction};
use crate::node::Node;
use crate::output::{complain, confirm};
use crate::undo::is_or_was_there;

/// The maximum number of symbolic links on the way to a mount.
const LINKS_MAX: usize = 40;

/// A QuorumFS mount on this machine.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    point: PathBuf,
    /// The directory of the cluster that it shows. With the option `fsname`, a subdirectory is taken for the root.
    directory: PathBuf,
}

/// A local path that leads into a mount.
struct Inside {
    /// The beginning of the path that reaches the mount.
    entrance: PathBuf,
    /// Its path from the root of the filesystem.
    meant: PathBuf,
}

/// Checks all paths of the cluster in `command`.
pub fn check(command: &Command, node: impl Fn() -> anyhow::Result<Node>) -> anyhow::Result<()> {
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mounts = Vec::from_iter(String::from_utf8_lossy(&table).lines().filter_map(Mount::parse));
    let current = std::env::current_dir().unwrap_or_default();
    for path in paths_of(command)
        .into_iter()
        .filter(|path| !path.is_empty() && !mounts.is_empty())
    {
        let from_root = normalized(Path::new(path));
        let Some(Inside { entrance, meant }) =
            locate(&mounts, &current.join(path), LINKS_MAX).filter(|inside| inside.meant != from_root)
        else {
            continue;
        };
        let (meant, from_root) = (meant.display(), from_root.display());
        let is_local = match Path::new(path).components().next() {
            Some(Component::Normal(_)) => false,
            Some(Component::RootDir) => {
                !is_or_was_there(&node()?, entrance.to_string_lossy().trim_start_matches('/'))?
            }
            _ => true,
        };
        if is_local {
            bail!(
                "'{path}' is in a mount, but paths begin at the root of the filesystem, not at the current directory or the root \
                 of this machine; you probably mean '{meant}'"
            );
        }
        if io::stdin().is_terminal() && io::stderr().is_terminal() {
            let warning = format!(
                "'{path}' means '{from_root}' of the filesystem, not '{meant}', which the mount shows there."
            );
            if matches!(
                command,
                Command::Rm { .. }
                    | Command::Restore {
                        dry_run: false,
                        to: None,
                        ..
                    }
            ) {
                ensure!(confirm(&warning)?, "nothing was changed");
            } else {
                complain!("{warning}");
            }
        }
    }
    Ok(())
}

/// Returns the arguments that are paths in the cluster.
fn paths_of(command: &Command) -> Vec<&String> {
    match command {
        Command::Verify { path }
        | Command::Get { path, .. }
        | Command::Put { path, .. }
        | Command::History { path }
        | Command::Du { directory: path, .. }
        | Command::Quota {
            action: QuotaAction::Get { path } | QuotaAction::Set { path, .. } | QuotaAction::Remove { path },
        } => vec![path],
        Command::Ls(listing) => vec![&listing.prefix],
        Command::Rm { paths, .. } => paths.iter().collect(),
        Command::Restore { path, to, .. } => std::iter::once(path).chain(to).collect(),
        Command::Token {
            action: TokenAction::Create { directory, .. },
        } => directory.iter().collect(),
        _ => Vec::new(),
    }
}

impl Mount {
    /// Parses a line of proc_pid_mountinfo(5); `None` for other filesystems.
    fn parse(line: &str) -> Option<Mount> {
        let unescaped = |field: &str| {
            let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
            escapes
                .iter()
                .fold(field.to_string(), |text, (from, to)| text.replace(from, to))
        };
        let (place, filesystem) = line.split_once(" - fuse.quorumfs ")?;
        let source = filesystem.split(' ').next()?.trim_start_matches("quorumfs://");
        let subdirectory = source.split_once('/').map_or("", |(_, path)| path);
        let mut fields = place.split(' ').skip(3);
        // A bind mount shows only a part of its source.
        let directory = unescaped(&format!("{subdirectory}{}", fields.next()?));
        Some(Mount {
            directory: normalized(Path::new(&directory)),
            point: unescaped(fields.next()?).into(),
        })
    }
}

/// Follows the absolute `path` until it enters a mount.
fn locate(mounts: &[Mount], path: &Path, links_left: usize) -> Option<Inside> {
    let path = normalized(path);
    // Of several mounts at one point, the last one is visible.
    let around = mounts.iter().filter(|mount| path.starts_with(&mount.point));
    if let Some(mount) = around.max_by_key(|mount| mount.point.as_os_str().len()) {
        return Some(Inside {
            entrance: mount.point.clone(),
            meant: normalized(&mount.directory.join(path.strip_prefix(&mount.point).ok()?)),
        });
    }
    let mut beginnings = Vec::from_iter(path.ancestors()).into_iter().rev();
    let (link, target) = beginnings.find_map(|link| Some((link, link.read_link().ok()?)))?;
    let followed = link.parent()?.join(target).join(path.strip_prefix(link).ok()?);
    let inside = locate(mounts, &followed, links_left.checked_sub(1)?)?;
    Some(Inside {
        entrance: link.to_path_buf(),
        ..inside
    })
}

/// Returns `path` from the root, with `.` and `..` resolved by their text.
fn normalized(path: &Path) -> PathBuf {
    let mut result = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => result.push(name),
            Component::ParentDir => drop(result.pop()),
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subdirectories_and_bind_mounts_are_part_of_the_path() {
        for source in ["a:1,[::1]:2:/my\\040work", "quorumfs://a:1/my\\040work/"] {
            let line = format!("40 22 0:57 /bound /mnt/a\\040b rw shared:5 - fuse.quorumfs {source} rw");
            let mounts = [Mount::parse(&line).unwrap()];
            let meant = |path| locate(&mounts, Path::new(path), 0).map(|inside| inside.meant);
            assert_eq!(meant("/mnt/a b/x/../y"), Some("/my work/bound/y".into()));
            assert_eq!(meant("/mnt/a bc"), None);
        }
        assert_eq!(Mount::parse("22 1 8:1 / / rw - ext4 /dev/root rw"), None);
    }
}
