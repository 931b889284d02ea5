//! The chunk stores of a node, presented as one.

mod status;

use std::sync::Arc;

use quorumfs_content::ContentStore;

pub use self::status::{DiskState, DiskStatus};

/// The chunk stores of a node.
pub struct Disks {
    home: Arc<ContentStore>,
}

impl Disks {
    /// Returns the disks of a node that has only the store in its data directory.
    pub fn single(home: ContentStore) -> Arc<Disks> {
        Arc::new(Disks { home: Arc::new(home) })
    }

    /// Returns the store in the data directory.
    pub fn home(&self) -> &Arc<ContentStore> {
        &self.home
    }

    /// Returns the status of each disk other than that of the data directory.
    pub fn list(&self) -> Vec<DiskStatus> {
        Vec::new()
    }
}

impl std::ops::Deref for Disks {
    type Target = ContentStore;

    fn deref(&self) -> &ContentStore {
        &self.home
    }
}
