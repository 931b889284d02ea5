//! Decides whether a directory may serve as a disk of this node.
//!
//! Invariants:
//! - A store is opened only beside this node's marker. The sweeper would erase all chunks of another cluster.
//! - A marker is never created beside existing chunks, and on the root filesystem only by force, because that
//!   is where the directory of an unmounted disk lies.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::statfs::fstatfs;
use quorumfs_proto::ClusterId;
use quorumfs_runtime::mount_table::{self, Mount};

use super::records::{self, MARKER_FILE, Marker};

/// The subdirectory of a disk that has its chunk store.
pub(super) const STORE_DIRECTORY: &str = "content";
/// The seconds without progress after which nobody waits for a disk to open. A sleeping hard disk needs about
/// ten.
pub(super) const OPEN_SILENCE_S: u64 = 20;
/// The statfs(2) types of btrfs and ZFS, whose volumes have their own device numbers but share their space.
const POOLED_TYPES: [u32; 2] = [0x9123_683e, 0x2fc1_2fc1];

/// Why a disk cannot be used or changed. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The node has no such disk.
    #[error("{} is not a disk of this node; `quorumfs disk list` shows its disks", .0.display())]
    Unknown(PathBuf),
    /// The disk does not seem to be mounted.
    #[error("{0}")]
    Missing(String),
    /// Any other reason.
    #[error("{0}")]
    Refused(String),
}

impl DiskError {
    pub(super) fn io(path: &Path, error: &io::Error) -> DiskError {
        let path = path.display();
        let remedy = match error.kind() {
            ErrorKind::NotFound => {
                return DiskError::Missing(format!(
                    "{path} does not exist on the node; mount the disk there"
                ));
            }
            ErrorKind::PermissionDenied => {
                "make the node's user the owner of the directory (chown quorumfs: DIR), and run `quorumfs disk add`"
            }
            ErrorKind::ReadOnlyFilesystem => {
                "if `dmesg` shows that the disk has failed, unmount it and repair or replace it; otherwise check its mount \
                 options and the systemd unit's ReadWritePaths"
            }
            ErrorKind::NotADirectory => "name the directory at which the disk is mounted",
            _ if matches!(error.raw_os_error(), Some(nix::libc::EMFILE | nix::libc::ENFILE)) => {
                "raise the limit of open files"
            }
            _ => "check the disk",
        };
        DiskError::Refused(format!("cannot use {path}: {error}; {remedy}"))
    }
}

/// The node to which the disks belong.
pub struct Owner {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The node ID.
    pub slot: u16,
    /// The clusters that the node's cluster has replaced through a manual recovery.
    pub replaces: Vec<ClusterId>,
    /// Makes older versions, which would not find the chunks on other disks, refuse the data directory.
    /// Blocking.
    pub raise_version: Box<dyn Fn() -> io::Result<()> + Send + Sync>,
}

/// Whether a directory without a marker gets one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Initialize {
    Never,
    UnlessOnRoot,
    Anywhere,
}

impl Owner {
    /// Returns the marker in `path`, if it has one. Fails unless the disk is this node's, or may become so.
    /// Blocking.
    ///
    /// A disk among `known_ids` follows its data directory into a recovered cluster, just as the home store
    /// does.
    pub(super) fn examine(
        &self,
        path: &Path,
        initialize: Initialize,
        known_ids: &BTreeSet<String>,
    ) -> Result<Option<Marker>, DiskError> {
        let shown = path.display();
        let failed = |error| DiskError::io(path, &error);
        if let Some(marker) = records::read::<Marker>(path, MARKER_FILE).map_err(failed)? {
            let is_ours = |cluster| cluster == self.cluster || self.replaces.contains(&cluster);
            let is_of_cluster = ClusterId::from_hex(&marker.cluster).is_some_and(is_ours);
            if marker.slot == self.slot && (is_of_cluster || known_ids.contains(&marker.disk)) {
                return Ok(Some(marker));
            }
            return Err(DiskError::Refused(format!(
                "{shown} belongs to node {} of cluster {}, but this is node {} of cluster {}; it may have the only replica of \
                 some data, so use another disk, or first move {MARKER_FILE} and {STORE_DIRECTORY} away",
                marker.slot, marker.cluster, self.slot, self.cluster
            )));
        }
        if initialize == Initialize::Never {
            return Err(DiskError::Missing(format!(
                "{shown} has no {MARKER_FILE}; mount the disk, or run `quorumfs disk add` if it was replaced, or `quorumfs disk \
                 forget` if it is gone"
            )));
        }
        match std::fs::read_dir(path.join(STORE_DIRECTORY)).map(|mut entries| entries.next().is_some()) {
            Ok(true) => {
                return Err(DiskError::Refused(format!(
                    "{shown} has files in {STORE_DIRECTORY} but no {MARKER_FILE}, so their owner is unknown; use another directory"
                )));
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
        let filesystem = filesystem_of(path).map_err(failed)?;
        if initialize == Initialize::UnlessOnRoot
            && filesystem_of(Path::new("/")).is_ok_and(|root| root == filesystem)
        {
            return Err(DiskError::Missing(format!(
                "{shown} is on the root filesystem; mount the disk there, or run `quorumfs disk add --force` if that is intended"
            )));
        }
        Ok(None)
    }

    /// Writes this node's marker, unless it equals the one that was `found`. Returns the disk's ID. Blocking.
    pub(super) fn mark(&self, path: &Path, found: Option<&Marker>) -> io::Result<String> {
        let marker = Marker {
            cluster: self.cluster.to_string(),
            slot: self.slot,
            disk: found.map_or_else(
                || format!("{:016x}", rand::random::<u64>()),
                |found| found.disk.clone(),
            ),
        };
        if found != Some(&marker) {
            match records::write(path, MARKER_FILE, &marker) {
                // The disk list will recognize the disk by its ID.
                Err(error) if found.is_some() && error.kind() == ErrorKind::ReadOnlyFilesystem => {}
                written => written?,
            }
        }
        Ok(marker.disk)
    }
}

/// Returns the first of `paths` that has a marker. Disks that do not respond are skipped.
#[quorumfs_macros::compiled_once]
pub async fn first_marked(paths: &[PathBuf]) -> Option<PathBuf> {
    let checks = paths.iter().cloned().map(|path| {
        let check = quorumfs_runtime::blocking(move || path.join(MARKER_FILE).exists().then_some(path));
        tokio::time::timeout(Duration::from_secs(OPEN_SILENCE_S), check)
    });
    let found = futures::future::join_all(Vec::from_iter(checks)).await;
    found.into_iter().find_map(|found| found.ok()?.ok()?)
}

/// Returns a name that is equal for directories that share their free space. Blocking.
pub(super) fn filesystem_of(path: &Path) -> io::Result<String> {
    let device = std::fs::metadata(path)?.dev();
    let pool = || {
        let kind = fstatfs(&File::open(path).ok()?).ok()?.filesystem_type().0 as u32;
        if !POOLED_TYPES.contains(&kind) {
            return None;
        }
        pool_of(&path.canonicalize().ok()?, &mount_table::read().ok()?)
    };
    Ok(pool().unwrap_or_else(|| device.to_string()))
}

/// Returns the btrfs device or the ZFS pool of `path`.
pub(super) fn pool_of(path: &Path, mounts: &[Mount]) -> Option<String> {
    let mount = path
        .ancestors()
        .find_map(|above| mount_table::topmost(mounts, above))?;
    match mount.source.split_once('/') {
        Some((pool, _dataset)) if mount.kind == "zfs" => Some(pool.into()),
        _ => Some(mount.source.clone()),
    }
}
