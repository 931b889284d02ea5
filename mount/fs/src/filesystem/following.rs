//! Makes up for the reads of open files that the kernel serves without a request.
//!
//! sendfile(2), splice(2) and copy_file_range(2) stop at the size that the kernel has, and never ask for a
//! newer one. Reads from the page cache are not reported, so they would not update atime.

use std::collections::BTreeSet;

use futures::future::join_all;
use quorumfs_proto::InodeNumber;

use super::Filesystem;
use crate::OpenInode;
use crate::mount::access_times::is_outdated;

/// The maximum number of queries per call. Further files take turns.
const QUERIES_MAX: usize = 64;

impl Filesystem {
    /// Gives the kernel the sizes of the files that are open for reading and may have grown, beginning after
    /// the inode `last`. Such a file counts as read once a day.
    pub(super) async fn follow_open_files(&self, last: &mut u64) {
        if !self.pages.is_attached() || self.mount.cluster.lease().is_none() {
            return;
        }
        let now = self.mount.cluster.now();
        let mut due = BTreeSet::new();
        for (_, file) in self.mount.open.handles() {
            let open_inode = &file.open_inode;
            let (known, reported_size) = {
                let state = open_inode.state.lock();
                (state.committed.clone(), state.tail.reported_size())
            };
            let Some(known) = known.filter(|known| file.flags.read && !known.inode.is_past()) else {
                continue;
            };
            if is_outdated(known.atime, now) {
                self.note_access(open_inode, file.flags.access_time);
            }
            // A read learns the size and takes a lease, but cannot tell the kernel.
            let may_have_grown =
                reported_size < Some(known.size) || self.mount.leases.lease_on(&known).is_zero();
            if may_have_grown && !self.is_writing(open_inode) {
                due.insert((known.inode.0 <= *last, known.inode.0));
            }
        }
        let turn = Vec::from_iter(due.into_iter().map(|(_, inode)| inode).take(QUERIES_MAX));
        *last = turn.last().copied().unwrap_or(0);
        // After a failure, the file is still due.
        join_all(
            turn.into_iter()
                .map(|inode| self.attributes(InodeNumber(inode), None)),
        )
        .await;
    }

    /// Whether this mount is changing `file`, so that a query would only hasten its commits.
    fn is_writing(&self, file: &OpenInode) -> bool {
        !file.is_clean()
            || self.mount.cluster.write_lease(file.inode).is_some()
            || self.mount.leases.lock().queue.changes(file.inode)
    }
}
