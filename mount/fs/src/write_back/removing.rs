//! Gets write leases for `rm -r`, which lists a directory and then removes what is in it.
//!
//! The leader grants leases on a directory and its subdirectories with a listing, if the session is removing names, and on the
//! directories that follow if it is removing a tree. A listing from memory does not reach the leader, and the first removal in each
//! directory would then wait for the whole journal.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use quorumfs_proto::limits::{DIRECTORY_REPLY_BYTES_MAX, REMOVING_MS};
use quorumfs_proto::query::{DirectoryPage, EntryDetail};
use quorumfs_proto::{FileKind, InodeNumber, Query};

use crate::call_time::Awaited;
use crate::interrupt::interruptible;
use crate::{Cluster, Durability, Filesystem};

impl<C: Cluster> Filesystem<C> {
    /// Notes that a program removes a name.
    pub(crate) fn note_removal(&self) {
        if self.options.durability == Durability::Fsync {
            self.leased.lock().queue.removed_at = Some(Instant::now());
        }
    }

    /// Lists `directory` at the leader, whose first `page` was known here, if that brings write leases for a program that removes names.
    pub(crate) async fn lease_for_removals(&self, directory: InodeNumber, page: &DirectoryPage) {
        let (has_own, has_all) = {
            let queue = &self.leased.lock().queue;
            let is_removing = |at: Instant| at.elapsed() < Duration::from_millis(REMOVING_MS);
            if !queue.removed_at.is_some_and(is_removing) || directory.is_past() {
                return;
            }
            let is_own = |inode| self.own_quota(queue, inode).is_some();
            let mut below = page
                .entries
                .iter()
                .filter(|entry| entry.kind == FileKind::Directory);
            (is_own(directory), below.all(|entry| is_own(entry.inode)))
        };
        let cluster = Arc::clone(&self.cluster);
        let list = Query::read_directory(directory, 0, DIRECTORY_REPLY_BYTES_MAX / 16, EntryDetail::Name);
        // The leases come with the response. Without them the removals are only slower.
        let listing = async move { drop(cluster.ask(list).await) };
        if !has_own {
            let _ = self
                .within_call_time(|| Awaited::Only(Vec::new()), interruptible(listing.map(Ok)))
                .await;
        } else if !has_all {
            quorumfs_runtime::spawn(listing);
        }
    }
}
