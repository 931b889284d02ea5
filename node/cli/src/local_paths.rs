//! Catches a common mistake: passing a local path such as `/mnt/shared/a` where a command expects the cluster
//! path `/a`.
//!
//! Such a path is rejected with a suggested correction. It is not translated automatically, because the mount
//! may belong to another cluster and the mounted directory may have been renamed.
//!
//! Invariants: a relative path into a mount is accepted only if it means the same from the filesystem's root.
//! An absolute path into a mount is taken literally if the mount point's path exists in the cluster or in a
//! snapshot, if the token does not permit checking that, or if the command creates a token. Mounts are
//! identified from the mount table, so a hung mount does not block the command. The exception is a mount
//! whose source is hidden by `fsname` or a token; it must be accessed to find out whether it shows the
//! cluster's root.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::ensure;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::files::FileEntry;
use quorumfs_api_client::files;
use quorumfs_api_client::files::is_or_was_there;
use quorumfs_api_client::{Node, unless};
use quorumfs_local::output::say_aside;
use quorumfs_runtime::mount_table;

use crate::arguments::Command;
use crate::commands::backup::BackupAction;
use crate::commands::du::DuArgs;
use crate::commands::get::GetArgs;
use crate::commands::group::GroupAction;
use crate::commands::history::HistoryArgs;
use crate::commands::log::LogArgs;
use crate::commands::public::PublicAction;
use crate::commands::put::PutArgs;
use crate::commands::quota::QuotaAction;
use crate::commands::rm::RmArgs;
use crate::commands::snapshot::{PurgeArgs, SnapshotAction};
use crate::commands::token::TokenAction;
use crate::commands::user::UserAction;
use crate::commands::verify::VerifyArgs;

/// The maximum number of symbolic links on the way to a mount.
const LINKS_MAX: usize = 40;

/// A QuorumFS mount on this machine.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    point: PathBuf,
    /// The cluster directory that is mounted; `None` if the `fsname` option hides it.
    directory: Option<PathBuf>,
}

/// A local path that leads into a mount.
struct Inside<'a> {
    mount: &'a Mount,
    /// The prefix of the path that leads to the mount.
    entrance: PathBuf,
    /// The path relative to the mount point.
    below: PathBuf,
}

/// Checks every argument of `command` that is a cluster path.
pub fn check(command: &Command, node: impl Fn() -> anyhow::Result<Node>) -> anyhow::Result<()> {
    let table = mount_table::read().unwrap_or_default();
    let mounts = Vec::from_iter(table.iter().filter_map(Mount::of));
    // Unlike getcwd(3), this also names a directory that has been deleted.
    let current = std::fs::read_link("/proc/self/cwd").unwrap_or_default();
    let mut shows_root = BTreeMap::new();
    for path in paths_of(command) {
        if path.is_empty() || mounts.is_empty() {
            continue;
        }
        let Some(inside) = locate(&mounts, &current.join(path), LINKS_MAX) else {
            continue;
        };
        let mount = inside.mount;
        let entrance = inside.entrance;
        if mount.directory.is_none() && !shows_root.contains_key(&mount.point) {
            shows_root.insert(&mount.point, mount.shows_root(&node()?)?);
        }
        let directory = match &mount.directory {
            None if shows_root[&mount.point] => Some(Path::new("/")),
            known => known.as_deref(),
        };
        let from_root = normalized(Path::new(path));
        let advice = match directory.map(|directory| normalized(&directory.join(inside.below))) {
            Some(meant) if meant == from_root && !path.starts_with("../") => continue,
            Some(meant) => format!("you probably mean '{}'", meant.display()),
            None => format!(
                "{} may be a mount of a different directory",
                mount.point.display()
            ),
        };
        let literal = from_root.strip_prefix("/")?.display();
        let is_absolute = path.starts_with('/');
        // Only warn: a token may name a directory that does not exist yet, and creating it modifies no files.
        if is_absolute && matches!(command, Command::Token { .. }) {
            say_aside!("'{path}' means '/{literal}' in the cluster; {advice}.");
            continue;
        }
        let remedy = match is_absolute {
            true => format!("write '{literal}' in a directory from which that leads into no mount"),
            false => format!("write '/{literal}'"),
        };
        ensure!(
            is_absolute && is_or_was_there(&node()?, entrance.to_string_lossy().trim_start_matches('/'))?,
            "'{path}' is in a mount, but paths begin at the root of the filesystem, not at the current directory or \
             the root of this machine; {advice} (for '/{literal}' in the cluster, {remedy})"
        );
    }
    Ok(())
}

/// Returns the arguments that are paths in the cluster.
fn paths_of(command: &Command) -> Vec<&String> {
    match command {
        Command::Verify(VerifyArgs { path })
        | Command::Get(GetArgs { path, .. })
        | Command::Put(PutArgs { path, .. })
        | Command::History(HistoryArgs { path })
        | Command::Log(LogArgs { path, .. })
        | Command::Du(DuArgs { directory: path, .. })
        | Command::Snapshot {
            action:
                Some(
                    SnapshotAction::Exclude { path }
                    | SnapshotAction::Include { path }
                    | SnapshotAction::Purge(PurgeArgs { path, .. }),
                ),
        }
        | Command::Public {
            action: Some(PublicAction::Add { path } | PublicAction::Remove { path }),
        }
        | Command::Quota {
            action:
                QuotaAction::List { path }
                | QuotaAction::Get { path }
                | QuotaAction::Set { path, .. }
                | QuotaAction::Remove { path },
        } => vec![path],
        Command::Snapshot {
            action: Some(SnapshotAction::RestoreS3Metadata(options)),
        } => options.to.iter().collect(),
        Command::Backup(backup) => match &backup.action {
            Some(BackupAction::Add(job)) => job.directory.iter().collect(),
            Some(BackupAction::Restore(restore)) => restore.to.iter().collect(),
            _ => Vec::new(),
        },
        Command::Invite(invite) => invite.directory.iter().collect(),
        Command::User {
            action: Some(UserAction::Add { home: path, .. }),
        }
        | Command::Group {
            action: Some(GroupAction::Add { directory: path, .. }),
        } => path.iter().collect(),
        Command::Share(share) => vec![&share.path],
        Command::Ls(listing) => vec![&listing.prefix],
        Command::Rm(RmArgs { paths, .. }) => paths.iter().collect(),
        Command::Restore(restore) => std::iter::once(&restore.path).chain(&restore.to).collect(),
        Command::Token {
            action: TokenAction::Create { directory, .. } | TokenAction::Forget { directory },
        } => directory.iter().collect(),
        Command::Token {
            action: TokenAction::Grant { directory, .. },
        } => vec![directory],
        _ => Vec::new(),
    }
}

impl Mount {
    /// Whether the mount point contains the first entry of the cluster's root, judged by its inode number.
    /// Also true if the root is empty, and false if the token may not list it.
    fn shows_root(&self, node: &Node) -> anyhow::Result<bool> {
        let is_here = |entry: &FileEntry| {
            let found = self.point.join(&entry.path).symlink_metadata();
            found.is_ok_and(|found| entry.inode == found.ino())
        };
        let first = unless(ErrorCode::NotPermitted, node.call(files::first_entry(b"")))?;
        Ok(first.is_some_and(|first| first.iter().all(is_here)))
    }

    /// Interprets a line of the mount table; `None` for other filesystems.
    fn of(line: &mount_table::Mount) -> Option<Mount> {
        let source = line.source.trim_start_matches("quorumfs://");
        let (members, subdirectory) = source.split_once('/').unwrap_or((source, ""));
        let has_port = members
            .trim_end_matches([':', ','])
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        // A bind mount shows only a part of its source.
        let directory = format!("{subdirectory}{}", line.root);
        (line.kind == "fuse.quorumfs").then(|| Mount {
            directory: has_port.then(|| normalized(Path::new(&directory))),
            point: line.path.clone(),
        })
    }
}

/// Follows the absolute `path` until it enters a mount.
fn locate<'a>(mounts: &'a [Mount], path: &Path, links_left: usize) -> Option<Inside<'a>> {
    let path = normalized(path);
    // Of several mounts at one point, the last one is visible.
    let around = mounts.iter().filter(|mount| path.starts_with(&mount.point));
    if let Some(mount) = around.max_by_key(|mount| mount.point.as_os_str().len()) {
        return Some(Inside {
            entrance: mount.point.clone(),
            mount,
            below: path.strip_prefix(&mount.point).ok()?.into(),
        });
    }
    let mut beginnings = Vec::from_iter(path.ancestors()).into_iter().rev();
    let (link, target) = beginnings.find_map(|link| Some((link, link.read_link().ok()?)))?;
    let followed = link.parent()?.join(target).join(path.strip_prefix(link).ok()?);
    let inside = locate(mounts, &followed, links_left.checked_sub(1)?)?;
    // The link leads either to a directory above the mount point, or into the mount.
    let point = path.ancestors().nth(inside.below.iter().count());
    Some(Inside {
        entrance: point
            .filter(|point| point.starts_with(link))
            .unwrap_or(link)
            .into(),
        ..inside
    })
}

/// Makes `path` absolute and resolves `.` and `..` lexically.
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
        let parse = |line: &str| Mount::of(&mount_table::parse_mounts(line.as_bytes())[0]);
        for source in ["a:1,[::1]:2:/my\\040work", "quorumfs://a:1/my\\040work/"] {
            let line = format!("40 22 0:57 /bound /mnt/a\\040b rw shared:5 - fuse.quorumfs {source} rw");
            let mounts = [parse(&line).unwrap()];
            assert_eq!(mounts[0].directory, Some("/my work/bound".into()));
            let below = |path| locate(&mounts, Path::new(path), 0).map(|inside| inside.below);
            assert_eq!(below("/mnt/a b/x/../y"), Some("y".into()));
            assert_eq!(below("/mnt/a bc"), None);
        }
        assert_eq!(parse("22 1 8:1 / / rw - ext4 /dev/root rw"), None);
    }
}
