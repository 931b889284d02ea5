//! Ties a home, a team folder or an API token to the inode of its directory.
//!
//! Unlike the root of a mount token, an anchored directory is no boundary, so the filesystem knows nothing of
//! it. The order of the fields is part of the encoding.

use quorumfs_proto::{InodeNumber, Timestamp};
use serde::{Deserialize, Serialize};

/// The maximum number of inodes in an anchor. It gains one whenever its directory is deleted and restored.
const INODES_MAX: usize = 64;

/// The identity of a directory. It is ignored below [`level::FOLDERS`](crate::level::FOLDERS).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchor {
    /// The inode, followed by those that restores have replaced. It is empty if the path did not exist.
    pub(crate) inodes: Vec<InodeNumber>,
    /// When the path was resolved.
    pub(crate) resolved: Timestamp,
}

impl Anchor {
    /// Returns the inode, which may have been deleted.
    pub fn inode(&self) -> Option<InodeNumber> {
        self.inodes.first().copied()
    }

    /// Makes the restored `copy` the directory.
    pub(crate) fn move_to(&mut self, copy: InodeNumber) {
        self.inodes.insert(0, copy);
        self.inodes.truncate(INODES_MAX);
    }
}
