//! The new directories that were created in the recovery directory, because another mount had taken their
//! names.
//!
//! A process that has such a directory as its working directory would go on writing there, with every call
//! succeeding and no result at the path that it chose. Its calls must fail with ESTALE instead. Merging the
//! two directories would expose private files, and break the use of `mkdir` as a lock.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::RwLock;
use quorumfs_proto::limits::QUEUE_ENTRIES_MAX;
use quorumfs_proto::{FsError, InodeNumber};

/// Maximum number of remembered directories: the contents of eight full queues. Beyond that, the oldest are
/// forgotten.
const DIRECTORIES_MAX: usize = 8 * QUEUE_ENTRIES_MAX;

/// The diverted directories of a mount. Clones share the set.
#[derive(Clone, Debug, Default)]
pub struct DivertedDirectories(Arc<RwLock<BTreeSet<InodeNumber>>>);

impl DivertedDirectories {
    /// Whether `directory` is not where its application created it.
    pub fn contains(&self, directory: InodeNumber) -> bool {
        self.0.read().contains(&directory)
    }

    /// Records that `directory` was diverted.
    pub fn add(&self, directory: InodeNumber) {
        let mut directories = self.0.write();
        if directories.len() == DIRECTORIES_MAX {
            directories.pop_first();
        }
        directories.insert(directory);
    }

    /// Returns a check that fails with [`FsError::Stale`] if `directory` is diverted from now on, for a call
    /// that may wait for the queue. A caller that names a directory which is diverted already has found it in
    /// the recovery directory.
    pub(crate) fn watch(&self, directory: InodeNumber) -> impl Fn() -> Result<(), FsError> + Send + Sync {
        let was_diverted = self.contains(directory);
        move || match self.contains(directory) {
            true if !was_diverted => Err(FsError::Stale),
            _ => Ok(()),
        }
    }
}
