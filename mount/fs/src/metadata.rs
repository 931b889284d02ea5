//! Routes metadata queries and changes to the cache, the write-back queue or the cluster.
//!
//! A query is served from the cache if a lease covers it. Otherwise it goes to the cluster, after the
//! deferred changes that affect it are committed; while they wait for disk space, they are applied to the
//! reply instead ([`overlay`]). Under a lease, listings are fetched in large pages with attributes, so that
//! later calls for the individual files need no request.
//!
//! A change is deferred if possible, and otherwise sent after the entries that must precede it.

mod acl;
pub(crate) mod directory;
mod overlay;
pub(crate) mod quota;
pub(crate) mod reclaim;
pub(crate) mod snapshots;

use std::mem::DropGuard;
use std::sync::Arc;

use futures::FutureExt as _;
use parking_lot::Mutex;
use quorumfs_client::FreshChunk;
use quorumfs_client::take_reply;
use quorumfs_proto::limits::DIRECTORY_REPLY_BYTES_MAX;
use quorumfs_proto::query::{DirectoryPage, EntryDetail, Reply, TypedQuery};
use quorumfs_proto::{Attributes, Command, FsError, InodeNumber, Operation, Outcome, Query};

use self::overlay::Overlay;
use self::quota::RecentSpace;
use crate::kernel::interrupt::interruptible;
use crate::mount::Mount;
use crate::prefetch::{Kind, Prefetcher};
use crate::state::queue::Deferral;
use crate::state::tenure::Period;
use crate::write_back::WriteBack;

/// Queries and changes metadata, consistently with the cache and the deferred changes.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Metadata {
    mount: Arc<Mount>,
    write_back: Arc<WriteBack>,
    pub(crate) prefetcher: Arc<Prefetcher>,
    recent_space: Mutex<Option<RecentSpace>>,
}

impl Metadata {
    pub(crate) fn new(mount: Arc<Mount>, write_back: Arc<WriteBack>) -> Self {
        Metadata {
            prefetcher: Arc::new(Prefetcher::new(mount.clone())),
            recent_space: Mutex::default(),
            write_back,
            mount,
        }
    }

    /// Queries the cluster, or the cache; ends early if the caller is interrupted.
    pub async fn ask<A>(&self, query: TypedQuery<A>) -> Result<A, FsError> {
        let (query, take) = query.into_parts();
        take_reply(take, self.query(query).await?)
    }

    /// Returns the attributes of `inode`, without the effect of uncommitted writes.
    pub(crate) async fn attributes(&self, inode: InodeNumber) -> Result<Attributes, FsError> {
        self.ask(Query::attributes(inode)).await
    }

    #[quorumfs_macros::compiled_once]
    pub(crate) async fn query(&self, query: Query) -> Result<Reply, FsError> {
        self.query_in_pages(query, DIRECTORY_REPLY_BYTES_MAX).await
    }

    /// Like [`Self::query`]. A listing that is not cached is fetched in a page of `page_bytes`, if a lease
    /// lets the cache keep that.
    async fn query_in_pages(&self, query: Query, page_bytes: u32) -> Result<Reply, FsError> {
        let mut cached = self.mount.leases.cached_reply(&query);
        if cached.is_none()
            && let Query::Lookup { parent: inode, .. } | Query::ReadDirectory { inode, .. } = query
            && self.prefetcher.wait_for(Kind::Listings, inode).await
        {
            cached = self.mount.leases.cached_reply(&query);
        }
        let was_cached = cached.is_some();
        let reply = match cached {
            Some(known) => known,
            // Boxed, so that a cache hit does not have to move this large future.
            None => Box::pin(self.query_cluster(query.clone(), page_bytes)).await,
        };
        self.prefetcher.note_reply(query, &reply, was_cached);
        reply
    }

    async fn query_cluster(&self, query: Query, page_bytes: u32) -> Result<Reply, FsError> {
        self.prefetcher.note_query(&query);
        loop {
            match self.query_after_queue(query.clone(), page_bytes).await {
                Err(FsError::NoSpace) => {}
                replied => return replied,
            }
            let (decided, changes) = {
                let queue = &self.mount.leases.lock().queue;
                (queue.decided(), queue.queued_changes())
            };
            let cluster = &*self.mount.cluster;
            let replied = Box::pin(interruptible(Overlay { cluster, changes }.answer(&query))).await;
            // If the queue has moved on, data may have been committed to a file that the reply shows as
            // empty.
            if self.mount.leases.lock().queue.decided() == decided {
                return replied;
            }
        }
    }

    /// Commits the queue for a query. Fails immediately if the queue is waiting for space, because it is
    /// retried anyway.
    async fn commit_queue(&self) -> Result<(), FsError> {
        if self.write_back.is_stalled() {
            return Err(FsError::NoSpace);
        }
        self.write_back.commit_queue().await
    }

    /// Fails with [`FsError::NoSpace`] if the reply depends on entries that cannot be committed.
    async fn query_after_queue(&self, mut query: Query, page_bytes: u32) -> Result<Reply, FsError> {
        let is_concerned = {
            let leased = self.mount.leases.lock();
            leased.queue.concerns(&leased.view, &query)
        };
        if is_concerned {
            self.commit_queue().await?;
            if let Some(known) = self.mount.leases.cached_reply(&query) {
                return known;
            }
        }
        let undecided = self.mount.leases.undecided();
        let mut wanted = None;
        let mut _listing = None;
        if let Query::ReadDirectory {
            inode,
            after,
            bytes_max,
            detail,
        } = &mut query
            && let Some(lease) = self.mount.leases.lease_number()
        {
            wanted = Some((*bytes_max as usize, *detail));
            *detail = EntryDetail::Attributes;
            if !self.mount.leases.lock().view.begin_listing(lease, *inode, *after) {
                *bytes_max = page_bytes;
            }
            _listing = Some(DropGuard::new(*inode, |inode| {
                self.mount.leases.lock().view.end_listing(inode)
            }));
        }
        let ask = || interruptible(self.mount.cluster.query_covered(query.clone()).map(Ok));
        let mut replied = ask().await?;
        if self.mount.leases.lock().is_ahead_of(&replied.value) {
            self.commit_queue().await?;
            replied = ask().await?;
        }
        self.mount.leases.keep_reply(&query, &replied, undecided);
        Ok(match (replied.value?, wanted) {
            (Reply::Entries(page), Some((bytes_max, detail))) => {
                Reply::Entries(shortened(page, bytes_max, detail))
            }
            (answer, _) => answer,
        })
    }

    /// Makes a change that carries no file data. It is deferred if possible.
    pub(crate) async fn mutate(&self, operation: Operation) -> Result<Outcome, FsError> {
        self.mutate_with(operation, &[], Deferral::IfAllowed).await
    }

    /// Applies `operation` followed by `then`, atomically. Only a single operation can be deferred, apart
    /// from a creation with the ACLs that it inherits.
    pub(crate) async fn mutate_with(
        &self,
        operation: Operation,
        then: &[Operation],
        how: Deferral,
    ) -> Result<Outcome, FsError> {
        self.mutate_for(&self.mount.tenures.period(), operation, then, how)
            .await
    }

    /// Like [`Self::mutate_with`], for a call that `began` in this period and may have waited since.
    pub(crate) async fn mutate_for(
        &self,
        began: &Arc<Period>,
        operation: Operation,
        then: &[Operation],
        how: Deferral,
    ) -> Result<Outcome, FsError> {
        self.prefetcher.before_name_change(&operation).await;
        if !began.has_ended()
            && let Some(outcome) = self.write_back.defer(&operation, then, how)
        {
            return Ok(outcome);
        }
        let mut command = Command::single(operation);
        command.operations.extend_from_slice(then);
        Box::pin(self.mutate_since(began, command, &[])).await
    }

    /// Sends `command` and updates the attributes of open files. `stored` lists its chunks, which have
    /// already been put.
    pub(crate) async fn mutate_all(
        &self,
        command: Command,
        stored: &[FreshChunk],
    ) -> Result<Outcome, FsError> {
        self.mutate_since(&self.mount.tenures.period(), command, stored)
            .await
    }

    /// Like [`Self::mutate_all`], for a call that `began` in this period.
    pub(crate) async fn mutate_since(
        &self,
        began: &Period,
        command: Command,
        stored: &[FreshChunk],
    ) -> Result<Outcome, FsError> {
        self.write_back
            .commit_before_operations(&command.operations)
            .await?;
        let outcome = interruptible(self.mount.send_change(command, stored, began)).await?;
        self.mount.open.update(&outcome.touched);
        Ok(outcome)
    }
}

/// Returns the first entries of `page`, about `bytes_max` bytes of them, without attributes unless they are
/// wanted.
fn shortened(mut page: DirectoryPage, bytes_max: usize, detail: EntryDetail) -> DirectoryPage {
    let mut bytes = 0;
    let mut last_cookie = None;
    let kept = page.entries.iter().take_while(|entry| {
        let fits = bytes < bytes_max || last_cookie == Some(entry.cookie);
        bytes += entry.reply_bytes(EntryDetail::Attributes);
        last_cookie = Some(entry.cookie);
        fits
    });
    let kept = kept.count();
    page.end &= kept == page.entries.len();
    page.entries.truncate(kept);
    if detail == EntryDetail::Name {
        for entry in &mut page.entries {
            entry.attributes = None;
        }
    }
    page
}
