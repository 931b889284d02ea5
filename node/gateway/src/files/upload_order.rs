//! Keeps an upload whose client has left from replacing a later file.
//!
//! Such an upload may be delayed, and its client may meanwhile have stored a newer version. The times of the
//! file tell that. They do not order the uploads of a client that never waits, because one may arrive before
//! its predecessor is stored. So the node remembers the last upload or deletion of each path.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Instant;

use quick_cache::sync::Cache;
use quorumfs_proto::{Attributes, Name, Timestamp};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::connections::Arrival;

const PATHS_MAX: usize = 4096;

/// An upload that this node has stored.
pub(super) struct LastUpload {
    /// `None` for a deletion.
    pub(super) file: Option<Attributes>,
    pub(super) arrival: Arrival,
    pub(super) stored: Instant,
}

/// The last uploads, by a hash of their paths.
pub(crate) struct UploadOrder {
    paths: Cache<u64, Arc<Mutex<Option<LastUpload>>>>,
    hasher: RandomState,
}

impl Default for UploadOrder {
    fn default() -> UploadOrder {
        UploadOrder {
            paths: Cache::new(PATHS_MAX),
            hasher: RandomState::new(),
        }
    }
}

impl UploadOrder {
    /// Records that a request with this `arrival` has removed `path`.
    pub(super) async fn note_removal(&self, path: &[Name], arrival: Arrival) {
        let mut last = self.turn(path).await;
        *last = Some(LastUpload {
            file: None,
            arrival,
            stored: Instant::now(),
        });
    }

    /// Waits until no other upload is being linked to `path`. Returns the last that was.
    pub(super) async fn turn(&self, path: &[Name]) -> OwnedMutexGuard<Option<LastUpload>> {
        let new = || Ok::<_, std::convert::Infallible>(Arc::default());
        let Ok(last) = self.paths.get_or_insert_with(&self.hasher.hash_one(path), new);
        last.lock_owned().await
    }
}

/// Whether the present state of a path, with `file` or without, is later than an upload with this `arrival`.
pub(super) fn is_later(file: Option<&Attributes>, last: Option<&LastUpload>, arrival: &Arrival) -> bool {
    let version = |of: &Attributes| (of.inode, of.content_version);
    match last.filter(|last| last.file.as_ref().map(version) == file.map(version)) {
        Some(last) => arrival.is_before(&last.arrival),
        // Clients can set any mtime, and a chmod changes the ctime.
        None => file.is_some_and(|file| {
            file.birth_time.max(file.mtime.min(file.ctime)) > Timestamp::from(arrival.time)
        }),
    }
}
