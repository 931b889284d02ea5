//! Keeps the known state of files that are open for writing or locked current while the mount is in contact.
//!
//! An idle handle hears no recall. After an absence, [`crate::write::validation`] would take everything that
//! other clients have done to its file since the last use for a conflict. Change times cannot replace
//! this: a late change sets the time of its call, which may precede the absence.
//!
//! Invariant: a reply is used only if it comes from the tenure in which it was requested.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorumfs_client::ClusterExt as _;
use quorumfs_proto::limits::KEEP_ALIVE_INTERVAL_MS;
use quorumfs_proto::{InodeNumber, Query, Timestamp};

use crate::mount::Mount;

pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A file is queried after this time without news, so that a change is known within a keep-alive interval.
const AGE_MAX: Duration = Duration::from_millis(KEEP_ALIVE_INTERVAL_MS).saturating_sub(CHECK_INTERVAL);
/// The maximum number of queries per check. The idle files of a large database take turns.
const QUERIES_MAX: usize = 64;

/// The known change time of each such file, and when that was last confirmed.
#[derive(Default)]
pub(crate) struct Confirmations(HashMap<InodeNumber, (Timestamp, Instant)>);

impl Mount {
    pub(crate) async fn refresh_bases(&self, confirmations: &mut Confirmations) {
        let Ok(Some(tenure)) = self.validated() else {
            return;
        };
        let now = Instant::now();
        let earlier = std::mem::take(&mut confirmations.0);
        for (_, file) in self.open.handles() {
            let inode = file.open_inode.inode;
            // The lock of a file that is not known to be removed would be reclaimed in vain, and take the
            // other locks of its process with it.
            let is_relied_on = file.flags.write || file.history.lock().locker.is_some();
            if is_relied_on && let Some(ctime) = file.open_inode.ctime_if_named() {
                let same = earlier.get(&inode).filter(|(known, _)| *known == ctime);
                confirmations
                    .0
                    .insert(inode, same.copied().unwrap_or((ctime, now)));
            }
        }
        let mut due = Vec::from_iter(
            confirmations
                .0
                .iter_mut()
                .filter(|(_, (_, at))| now - *at >= AGE_MAX),
        );
        // A removed file goes first, because the cluster has said that there is news.
        let removed = HashSet::<_>::from_iter(self.unlinked.all().1);
        due.sort_unstable_by_key(|(inode, (_, at))| (!removed.contains(*inode), *at, **inode));
        // Nobody else can change a file with a write lease, and a reply would lack the queued changes.
        let is_own = |inode: InodeNumber| {
            self.cluster.write_lease(inode).is_some() || self.leases.lock().queue.changes(inode)
        };
        due.retain(|(inode, _)| !is_own(**inode));
        let queries = due
            .into_iter()
            .take(QUERIES_MAX)
            .map(|(inode, (ctime, at))| async move {
                *at = now;
                if let Ok(found) = self.cluster.ask(Query::attributes(*inode)).await
                    && self.validated() == Ok(Some(tenure))
                {
                    *ctime = found.ctime;
                    self.open.update(&[found]);
                }
            });
        join_all(queries).await;
    }
}
