//! The mounts that `join` has set up. A machine that has such mounts and no node is a client.
//!
//! A client's token permits no HTTP requests, and only root can read it. Everything here therefore uses fstab
//! and ordinary system calls on the mounts, so it works for every user and shows only what that user may see.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use nix::errno::Errno;
use nix::sys::statvfs::{FsFlags, Statvfs};
use quorumfs_runtime::mount_table;
use quorumfs_runtime::processes;
use serde::Serialize;

use crate::mount_probe::{self, Contact};
use crate::output::quoted;
use crate::progress::in_background;
use crate::settings::{DEFAULT_FILE, Settings};

/// The file in which `join` lists its mounts.
pub const FSTAB: &str = "/etc/fstab";
/// The directory in which `join` saves mount tokens.
pub const TOKENS: &str = "/etc/quorumfs/mounts";
/// The type of a QuorumFS mount in the kernel's mount table.
pub const FILESYSTEM_TYPE: &str = "fuse.quorumfs";
/// A mount waits for its cluster forever. This is enough for an election.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const SEE_LOG: &str = "`journalctl -t quorumfs-mount` shows the mount's log";

/// The error of commands that need a node.
pub const NEEDS_NODE: &str = "this machine is a client, and its mount token does not permit this command; run it as root on a node, or \
    pass --node, --tls-ca and --token-file. Here, `status`, `top`, `du`, `history` and `doctor` work, and the files are in the mount";

/// A line of fstab that `join` has written.
#[derive(Debug, PartialEq, Eq)]
pub struct JoinedMount {
    /// The mount point.
    pub directory: PathBuf,
    /// The path of the mount's token, below [`TOKENS`].
    pub token_file: String,
    /// The name of `.snapshots`, unless it is turned off.
    pub snapshots_name: Option<String>,
}

/// The space of a mount: that of its quota, or else of the cluster.
#[derive(Serialize)]
pub struct Space {
    capacity_bytes: u64,
    available_bytes: u64,
    read_only: bool,
    /// False if this user may not read the mount, whose numbers may then be the last known ones.
    contact_checked: bool,
}

impl Space {
    fn new(space: &Statvfs, contact_checked: bool) -> Space {
        Space {
            capacity_bytes: space.blocks() * space.fragment_size(),
            available_bytes: space.blocks_available() * space.fragment_size(),
            read_only: space.flags().contains(FsFlags::ST_RDONLY),
            contact_checked,
        }
    }
}

impl std::fmt::Display for Space {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [available, capacity] = [self.available_bytes, self.capacity_bytes].map(bytesize::ByteSize);
        let mode = if self.read_only { ", read-only" } else { "" };
        let (state, note) = if self.contact_checked {
            ("connected", "")
        } else {
            (
                "mounted",
                "; only a user who may read it can check its connection",
            )
        };
        write!(f, "{state}{mode}, {available} of {capacity} free{note}")
    }
}

impl JoinedMount {
    /// Returns the joined mounts in fstab. An unreadable file has none.
    pub fn all() -> Vec<JoinedMount> {
        let fstab = std::fs::read(FSTAB).unwrap_or_default();
        String::from_utf8_lossy(&fstab)
            .lines()
            .filter_map(JoinedMount::parse)
            .collect()
    }

    /// Parses a line of fstab, if `join` has written it.
    pub fn parse(line: &str) -> Option<JoinedMount> {
        let [source, target, _, options, ..] = Vec::from_iter(line.split_ascii_whitespace())[..] else {
            return None;
        };
        let option = |prefix| options.rsplit(',').find_map(|option| option.strip_prefix(prefix));
        let token_file = option("token-file=")?;
        (!source.starts_with('#') && Path::new(token_file).starts_with(TOKENS)).then(|| JoinedMount {
            directory: target.replace("\\040", " ").replace("\\134", "\\").into(),
            token_file: token_file.into(),
            snapshots_name: option("nosnapdir")
                .is_none()
                .then(|| option("snapdir=").unwrap_or(".snapshots").into()),
        })
    }

    /// Asks the cluster through the mount, which also starts an automount. Fails with the cause and the
    /// remedy.
    pub fn check(&self) -> anyhow::Result<Space> {
        let directory = self.directory.clone();
        let reply = in_background(move || mount_probe::ask(&directory));
        let reply = reply.recv_timeout(REPLY_TIMEOUT).map_err(|_| {
            anyhow!(
                "no response within {} s, so applications wait; check the network, and `quorumfs status` on a node. {SEE_LOG}",
                REPLY_TIMEOUT.as_secs()
            )
        })?;
        let table = mount_table::read()?;
        let path = quoted(&self.directory);
        ensure!(
            mount_table::topmost(&table, &self.directory).is_some_and(|mount| mount.kind == FILESYSTEM_TYPE),
            "not mounted; run `mount {path}` as root. {SEE_LOG}"
        );
        match reply {
            Ok(Contact::NotYet) => bail!(
                "it has not reached the cluster yet, so applications wait; check the network, and `quorumfs status` on a node. {SEE_LOG}"
            ),
            Ok(Contact::Confirmed(space)) => Ok(Space::new(&space, true)),
            Ok(Contact::Unknown(space)) => Ok(Space::new(&space, false)),
            Err(Errno::EACCES) if !self.directory.with_file_name(".").exists() => {
                bail!("this user may not enter a directory above the mount; repeat the command as root")
            }
            Err(Errno::EACCES) => bail!(
                "access is denied. If this machine or mount was fenced, stop its applications, run `quorumfs machines unfence` \
                 on a node, and then unmount it and mount it again. If its token was revoked or has expired, run \
                 `quorumfs leave {path}` as root, and join with a new invitation. {SEE_LOG}, which has the cause"
            ),
            Err(Errno::ESTALE | Errno::ENOENT) => {
                bail!("its directory was deleted; ask an administrator to restore it, and mount it again")
            }
            Err(errno) => bail!("{}; unmount it, and mount it again. {SEE_LOG}", errno.desc()),
        }
    }
}

/// Returns the `identity-file` of the mount that has this token file.
pub fn identity_file(token_file: &str) -> PathBuf {
    Path::new(token_file).with_extension("identity")
}

/// Whether this machine has joined mounts, and no node that this user could find through the settings in
/// `file`.
pub fn is_client(file: &Path) -> bool {
    if file != DEFAULT_FILE || JoinedMount::all().is_empty() {
        return false;
    }
    match Settings::read(file).map(Option::unwrap_or_default) {
        Ok(own) => !own.name_node() && !runs_node(),
        Err(error) => error.downcast_ref().map(io::Error::kind) == Some(ErrorKind::PermissionDenied),
    }
}

/// Whether a node is running. It may have all its settings on its command line.
pub fn runs_node() -> bool {
    let mut names = processes::all().into_iter().flatten().filter_map(processes::name);
    names.any(|name| name == "quorumfs-node")
}

/// Returns the working mount that contains `path`, and the absolute path. A path that leads into no mount
/// begins at the root of the only one, as it would on a node.
pub fn locate(path: &Path) -> anyhow::Result<(JoinedMount, PathBuf)> {
    let mut mounts = JoinedMount::all();
    mounts.sort_by(|one, other| other.directory.cmp(&one.directory));
    let around = |path: &Path| mounts.iter().position(|mount| path.starts_with(&mount.directory));
    let check = |at: usize| {
        mounts[at]
            .check()
            .with_context(|| mounts[at].directory.display().to_string())
    };
    let local = std::path::absolute(Path::new(".").join(path))?;
    // Resolving the path would hang in a mount that does not respond.
    around(&local).map(check).transpose()?;
    // A symbolic link in a mount is an entry of its own.
    let local = match (around(&local), local.parent(), local.file_name()) {
        (Some(_), Some(parent), Some(name)) => resolved(parent)?.join(name),
        _ => resolved(&local)?,
    };
    let (at, local) = match (around(&local), &mounts[..]) {
        (Some(at), _) => (at, local),
        (None, [only]) => (0, only.directory.join(path.strip_prefix("/").unwrap_or(path))),
        (None, _) => bail!(
            "{} is not in a mount; `quorumfs status` lists the mounts",
            local.display()
        ),
    };
    check(at)?;
    Ok((mounts.swap_remove(at), local))
}

/// Resolves the symbolic links in an absolute path whose end may not exist.
pub fn resolved(path: &Path) -> anyhow::Result<PathBuf> {
    match (path.canonicalize(), path.parent().zip(path.file_name())) {
        (Err(_), Some((parent, name))) => Ok(resolved(parent)?.join(name)),
        (found, _) => found.with_context(|| format!("cannot resolve {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_of_join_count() {
        let line = "quorumfs /mnt/a\\040b quorumfs token-file=/etc/quorumfs/mounts/a.token,snapdir=past 0 0";
        let mount = JoinedMount::parse(line).unwrap();
        assert_eq!(mount.directory, Path::new("/mnt/a b"));
        assert_eq!(mount.snapshots_name.as_deref(), Some("past"));
        let with_colon = line.replacen("quorumfs", "quorumfs:/", 1);
        assert_eq!(JoinedMount::parse(&with_colon), Some(mount));
        for other in [
            &format!("#{line}"),
            &line.replace("mounts/", ""),
            "/dev/sda / ext4",
        ] {
            assert_eq!(JoinedMount::parse(other), None);
        }
    }
}
