//! Finds the *saved queues* of this user: the uncommitted changes that mounts have left on the local disk.
//!
//! Each is a directory. This module knows only its small files of text, and `quorumfs_fs` has the rest.
//! Invariant: a directory without [`QUEUE`] is debris of an interrupted save or removal, and has no changes.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use quorumfs_proto::Sha256;

use crate::directories::state_directory;

/// Names another directory for the saved queues, for a machine whose `/var/lib` does not outlast a reboot.
pub const VARIABLE: &str = "QUORUMFS_QUEUES";

/// The file with the changes.
pub const QUEUE: &str = "queue";
/// The file with the path of the mount point.
pub const MOUNT_POINT: &str = "mount-point";
/// The file with the [`credential`] of the mount.
pub const CREDENTIAL: &str = "credential";
/// The file with the reason why the changes will never be applied in place.
pub const REFUSAL: &str = "refusal";
/// The [`REFUSAL`] of a damaged queue whose intact parts have been recovered.
pub const SALVAGED: &str = "their file on the local disk is damaged. What is intact has been recovered already, \
    so you may remove this directory";

/// Returns the directory that has the saved queues of this user.
pub fn location() -> Option<PathBuf> {
    let chosen = std::env::var_os(VARIABLE).map(PathBuf::from);
    chosen
        .filter(|path| path.is_absolute())
        .or_else(|| Some(state_directory()?.join("quorumfs-queues")))
}

/// Identifies the mount token of a mount, without revealing it.
pub fn credential(token: Option<&str>) -> String {
    token.map_or_else(String::new, |token| Sha256::of(token.as_bytes()).to_string())
}

/// A directory of a saved queue.
#[derive(Clone, Debug)]
pub struct SavedQueue {
    /// Its path.
    pub path: PathBuf,
    /// Where the mount was.
    pub mount_point: PathBuf,
    /// See [`CREDENTIAL`].
    pub credential: String,
    /// See [`REFUSAL`].
    pub refusal: Option<String>,
}

impl SavedQueue {
    /// Returns the directories in `location`, including debris, oldest first. Blocking.
    pub fn all_in(location: &Path) -> Vec<SavedQueue> {
        let entries = fs::read_dir(location).into_iter().flatten().flatten();
        let mut all = Vec::from_iter(entries.filter_map(|entry| {
            let path = entry.path();
            Some(SavedQueue {
                mount_point: OsString::from_vec(fs::read(path.join(MOUNT_POINT)).ok()?).into(),
                credential: fs::read_to_string(path.join(CREDENTIAL)).unwrap_or_default(),
                refusal: fs::read_to_string(path.join(REFUSAL)).ok(),
                path,
            })
        }));
        all.sort_by(|one, other| one.path.cmp(&other.path));
        all
    }

    /// Returns the saved queues of this user, oldest first. Blocking.
    pub fn all() -> Vec<SavedQueue> {
        let mut all = location().map_or_else(Vec::new, |location| SavedQueue::all_in(&location));
        all.retain(|saved| saved.path.join(QUEUE).exists());
        all
    }

    /// Whether the next mount on `mount_point` with this `credential` will try to commit the changes.
    pub fn awaits(&self, mount_point: &Path, credential: &str) -> bool {
        self.mount_point == mount_point && self.credential == credential && self.refusal.is_none()
    }
}
