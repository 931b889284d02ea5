//! Controls when the kernel learns the new size of an open file, so that its page cache never shows bytes
//! that nobody wrote.
//!
//! A cached page is zero beyond the old end of the file, so a larger size is reported only after that page is
//! dropped ([`crate::caches::page_tail`]). Every reply with attributes passes through
//! [`KernelPages::present`] or one of its variants.
//!
//! - Pages are dropped on tokio's blocking pool, because the kernel first waits for reads in flight. For the
//!   same reason, reads and writes through the page cache must not block on a drop. Replies with attributes
//!   may wait for a drop.
//! - The kernel ignores the size in a reply whose request is older than the drop. Until its next query, reads
//!   and mappings would end at the old size. The last byte of the file is therefore stored in the page cache,
//!   which extends the size. This is skipped if an application on this mount can write through the page
//!   cache, because the byte could overwrite a newer one.
//! - When a reply's attributes increase the size, the kernel zeroes the part of the page beyond the new end.
//!   By then, another append may have happened. Storing the last byte has no such effect, so it is done
//!   before the reply.
//! - The reply to an append has no offset, so the kernel adds its length to the size that it knew. If another
//!   mount has appended too, that sum may lie within a record, and readers would stop there. The append's
//!   last byte is therefore stored before the reply.

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use quorumfs_proto::lease::{ChangedInode, ContentChange};
use quorumfs_proto::{Attributes, InodeNumber};
use quorumfs_runtime::Blocking;
use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::caches::page_tail::{PageTail, Reader};
use crate::handles::LastByte;
use crate::mount::Mount;
use crate::read::Reads;
use crate::{Cluster, OpenInode};

/// Maximum time that a reply waits for the last byte of the file.
const LAST_BYTE_TIMEOUT: Duration = Duration::from_millis(1000);

/// Maximum time that the reply to a write waits for the drop of a page. The kernel may keep that page locked
/// until it gets the reply, which blocks the drop. Timing out is safe in that case, because applications
/// cannot see the zeros in a locked page.
const WRITTEN_TIMEOUT: Duration = Duration::from_millis(10);

/// Maximum time that a direct write waits for the drop of pages. The holder of a page's lock may be waiting
/// for this very reply: the writer itself, or a reader behind the kernel's limit of background requests.
const OVERWRITTEN_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum time that a recall waits for the drop of pages.
const RECALLED_TIMEOUT: Duration = Duration::from_millis(20);

/// How long the kernel keeps the pages of a file without a lease. The reader needs this time to copy from
/// them.
const UNLEASED_PAGES_TIME: Duration = Duration::from_millis(5);

/// The kernel's cache of file pages. All calls may block until reads in progress have completed.
pub trait PageCache: Send + Sync {
    /// Drops the page of `inode` that contains the offset `from`, and all later pages.
    fn drop_from(&self, inode: InodeNumber, from: u64);
    /// Drops the pages of `inode` that contain any byte of `range`.
    fn drop_range(&self, inode: InodeNumber, range: Range<u64>);
    /// Waits until none of `readers`, whose reads have completed, is still copying from a page that was
    /// dropped before this call.
    fn wait_for_readers(&self, readers: &[Reader]);
    /// Stores `byte` at the offset `at` of `inode` and extends the inode to it if it is shorter.
    fn store_last_byte(&self, inode: InodeNumber, at: u64, byte: u8);
}

/// Keeps the kernel's page cache consistent with the sizes and versions that replies report.
pub struct KernelPages<C: Cluster> {
    mount: Arc<Mount<C>>,
    reads: Arc<Reads<C>>,
    page_cache: OnceLock<Arc<dyn PageCache>>,
}

impl<C: Cluster> KernelPages<C> {
    pub(crate) fn new(mount: Arc<Mount<C>>, reads: Arc<Reads<C>>) -> Self {
        KernelPages {
            reads,
            page_cache: OnceLock::default(),
            mount,
        }
    }

    /// Connects the kernel's page cache. Only the first call has an effect. Without a page cache, replies
    /// never wait.
    pub fn set_page_cache(&self, pages: Arc<dyn PageCache>) {
        let _ = self.page_cache.set(pages);
    }

    /// Returns `attributes`, just received from the cluster, adjusted for uncommitted writes. Waits until the
    /// result can safely be reported to the kernel.
    pub(crate) async fn present(&self, attributes: Attributes) -> Attributes {
        let (seen, open_inode) = self.present_now(attributes, |_, _| ());
        let Some(open_inode) = open_inode else { return seen };
        self.drop_outdated(&open_inode, seen.content_version).await;
        if !open_inode.state.lock().tail.try_report_attributes(seen.size) {
            self.drop_and_report(&open_inode, seen.size, PageTail::try_report_attributes)
                .await;
        }
        seen
    }

    /// Drops the pages of an open file if some may be older than `version`. Usually a recall has done that,
    /// but no mount gets a lease on a file that several mounts keep changing.
    async fn drop_outdated(&self, open_inode: &OpenInode<C>, version: u64) {
        open_inode.await_own_change(version).await;
        if self.page_cache.get().is_none() || self.mount.open.page_versions.are_of(open_inode.inode, version)
        {
            return;
        }
        open_inode.state.lock().extents.clear();
        self.drop_pages(open_inode, 0).await;
        self.mount
            .open
            .page_versions
            .none_before(open_inode.inode, version);
    }

    /// Drops the file's pages shortly after a read if this mount has no lease on it, because no recall would
    /// announce a change.
    pub(crate) fn expire_unleased(self: &Arc<Self>, open_inode: &OpenInode<C>) {
        if self.page_cache.get().is_none() {
            return;
        }
        // Check the lease without holding the state lock, which a recall takes.
        let committed = open_inode.state.lock().committed.clone();
        let is_leased = committed.is_none_or(|committed| !self.mount.leases.lease_on(&committed).is_zero());
        if is_leased || std::mem::replace(&mut open_inode.state.lock().pages_expire, true) {
            return;
        }
        let (pages, open_inode) = (Arc::clone(self), Arc::clone(open_inode));
        quorumfs_runtime::spawn(async move {
            tokio::time::sleep(UNLEASED_PAGES_TIME).await;
            {
                let mut state = open_inode.state.lock();
                state.pages_expire = false;
                state.extents.clear();
            }
            pages.drop_pages(&open_inode, 0).await;
        });
    }

    /// Like [`Self::present`], but reports the previous size instead of waiting. Also returns whether the
    /// size is the newest.
    pub(crate) fn present_in_listing(&self, attributes: Attributes) -> (Attributes, bool) {
        let mut is_newest = true;
        let (seen, _) = self.present_now(attributes, |tail, seen| {
            is_newest = tail.try_report_attributes(seen.size);
            if !is_newest {
                seen.size = tail.reported_size().unwrap_or(seen.size);
            }
        });
        (seen, is_newest)
    }

    /// Like [`KernelPages::present`], for the reply to a change of the size. Does not wait: the kernel drops
    /// the pages itself, and delays writes until the reply, so waiting for a drop here could deadlock.
    pub(crate) fn present_resized(&self, attributes: Attributes) -> Attributes {
        self.present_now(attributes, |tail, seen| tail.report(seen.size))
            .0
    }

    /// Adjusts `attributes` for uncommitted writes. If their file is open, calls `report` under its lock and
    /// returns the file too.
    fn present_now(
        &self,
        mut attributes: Attributes,
        report: impl FnOnce(&mut PageTail, &mut Attributes),
    ) -> (Attributes, Option<OpenInode<C>>) {
        self.mount.access_times.complete(&mut attributes);
        let Some(open_inode) = self.mount.open.find(attributes.inode) else {
            return (attributes, None);
        };
        let mut state = open_inode.state.lock();
        state.update_attributes(&attributes);
        let mut seen = state.attributes().unwrap_or(attributes);
        report(&mut state.tail, &mut seen);
        drop(state);
        (seen, Some(open_inode))
    }

    /// Waits until `size` may be reported for `open_inode`. The caller holds neither the commit lock nor
    /// anything that a read waits for.
    pub(crate) async fn prepare_size(&self, open_inode: &OpenInode<C>, size: u64) {
        if !open_inode.state.lock().tail.try_report(size) {
            Box::pin(self.drop_and_report(open_inode, size, PageTail::try_report)).await;
        }
    }

    /// Like [`KernelPages::prepare_size`], for the reply to an append that the kernel believes to end at
    /// `end`. The kernel holds the inode's lock until that reply, so the stored byte cannot undo a later
    /// write or truncation on this mount.
    pub(crate) async fn prepare_append_reply(&self, open_inode: &OpenInode<C>, end: u64) {
        let last = {
            let state = open_inode.state.lock();
            // A held or deferred append has no offset yet.
            state
                .last_appended
                .filter(|last| state.is_clean() && (end..state.size()).contains(&last.at))
        };
        self.prepare_size(open_inode, last.map_or(end, |last| last.at + 1))
            .await;
        if let Some(last) = last
            && let Some(page_cache) = self.page_cache.get().cloned()
        {
            let open_inode = Arc::clone(open_inode);
            let stored = quorumfs_runtime::blocking(move || {
                page_cache.store_last_byte(open_inode.inode, last.at, last.byte);
                // Another mount may have overwritten the byte since.
                if open_inode.state.lock().committed_version() != Some(last.version) {
                    page_cache.drop_range(open_inode.inode, last.at..last.at + 1);
                }
            });
            let _ = stored.await;
        }
    }

    /// Drops the pages that prevent reporting `size`, unless `try_report` succeeds meanwhile.
    async fn drop_and_report(
        &self,
        open_inode: &OpenInode<C>,
        size: u64,
        try_report: fn(&mut PageTail, u64) -> bool,
    ) {
        let lock = Arc::clone(&open_inode.page_drop_lock).lock_owned().await;
        if try_report(&mut open_inode.state.lock().tail, size) {
            return;
        }
        let Some(page_cache) = self.page_cache.get().cloned() else {
            let mut state = open_inode.state.lock();
            state.tail.begin_drop(size);
            state.tail.end_drop(Instant::now());
            state.tail.report(size);
            return;
        };
        let last = tokio::time::timeout(LAST_BYTE_TIMEOUT, self.reads.last_byte(open_inode)).await;
        let last = last.ok().flatten();
        let (_, done) = spawn_drop::<C>(open_inode, lock, page_cache, size, DropScope::FromZeros { last });
        // This fails only when the runtime shuts down, and then no reply is sent.
        let _ = done.await;
    }

    /// Like [`KernelPages::prepare_size`], for the reply to a page-cache write that ends at offset `end`.
    /// Only one page may need to be dropped: the page that a short read padded with zeros after the write was
    /// sent. The kernel may hold the locks of other pages of the write until the reply.
    pub(crate) async fn prepare_write_reply(&self, open_inode: &OpenInode<C>, end: u64) {
        let page_cache = {
            let tail = &mut open_inode.state.lock().tail;
            match self.page_cache.get() {
                Some(page_cache) if tail.has_zeros_below(end) => Arc::clone(page_cache),
                _ => return tail.report_write(end),
            }
        };
        let page_drop = async {
            let lock = Arc::clone(&open_inode.page_drop_lock).lock_owned().await;
            if !open_inode.state.lock().tail.has_zeros_below(end) {
                return None;
            }
            let (dropped, done) = spawn_drop::<C>(open_inode, lock, page_cache, end, DropScope::OnePage);
            dropped.await.ok().map(|()| done)
        };
        if let Ok(Some(done)) = tokio::time::timeout(WRITTEN_TIMEOUT, page_drop).await {
            let _ = done.await;
        }
        open_inode.state.lock().tail.report_write(end);
    }

    /// Invalidates the data of open files that another session has changed. The future waits for the kernel
    /// to drop their pages, but only briefly, because a read of such a page may itself be waiting for this
    /// recall.
    pub fn recall_content(
        self: &Arc<Self>,
        recalled: &[ChangedInode],
    ) -> impl Future<Output = ()> + Send + use<C> {
        let changed = recalled
            .iter()
            .filter(|recalled| recalled.content == ContentChange::Changed);
        let open: Vec<_> = changed
            .filter_map(|recalled| self.mount.open.find(recalled.inode))
            .collect();
        for open_inode in &open {
            open_inode.state.lock().extents.clear();
        }
        let pages = Arc::clone(self);
        async move {
            for open_inode in open {
                let pages = Arc::clone(&pages);
                let dropped = quorumfs_runtime::spawn(async move { pages.drop_pages(&open_inode, 0).await });
                // The drop continues after a timeout.
                let _ = tokio::time::timeout(RECALLED_TIMEOUT, dropped).await;
            }
        }
    }

    /// Drops the pages that a direct write has outdated. The kernel has done so before the write, but may
    /// have read them again since.
    pub(crate) async fn drop_overwritten(&self, open_inode: &OpenInode<C>, range: Range<u64>) {
        let has_cached_reads = open_inode.state.lock().has_cached_reads;
        if has_cached_reads && let Some(page_cache) = self.page_cache.get().cloned() {
            let inode = open_inode.inode;
            let dropped = quorumfs_runtime::blocking(move || page_cache.drop_range(inode, range));
            // The drop continues after a timeout.
            let _ = tokio::time::timeout(OVERWRITTEN_TIMEOUT, dropped).await;
        }
    }

    /// Drops pages of `open_inode` from the offset `from` on, because they may be stale.
    pub(crate) async fn drop_pages(&self, open_inode: &OpenInode<C>, from: u64) {
        if let Some(page_cache) = self.page_cache.get().cloned() {
            let inode = open_inode.inode;
            let _ = quorumfs_runtime::blocking(move || page_cache.drop_from(inode, from)).await;
        }
    }
}

enum DropScope {
    /// The page in which the zero padding after the old end of the file begins, and all later pages. Then the
    /// size is reported, and the last byte of the file is stored, if known.
    FromZeros { last: Option<LastByte> },
    /// Only the page in which the zero padding begins. The caller reports the size.
    OnePage,
}

/// Drops pages of `open_inode`, and waits for readers that may still copy from them. With
/// `DropScope::FromZeros`, ends the drop and records `size` as reported under one lock, so no other size can
/// be reported between those two steps. Runs to completion on a thread that may wait for the kernel, even if
/// no caller waits any more. Returns a receiver that resolves when the pages are dropped, and the handle of
/// the whole task.
fn spawn_drop<C: Cluster>(
    open_inode: &OpenInode<C>,
    lock: OwnedMutexGuard<()>,
    page_cache: Arc<dyn PageCache>,
    size: u64,
    scope: DropScope,
) -> (oneshot::Receiver<()>, Blocking<()>) {
    let open_inode = Arc::clone(open_inode);
    let (dropped, is_dropped) = oneshot::channel();
    let done = quorumfs_runtime::blocking(move || {
        let (from, readers) = {
            let mut state = open_inode.state.lock();
            let newest = state.size().max(size);
            (
                state.tail.begin_drop(newest),
                state.tail.take_readers(Instant::now()),
            )
        };
        match scope {
            DropScope::FromZeros { .. } => page_cache.drop_from(open_inode.inode, from),
            DropScope::OnePage => page_cache.drop_range(open_inode.inode, from..from + 1),
        }
        // The caller may have timed out.
        let _ = dropped.send(());
        page_cache.wait_for_readers(&readers);
        if let DropScope::FromZeros { last: Some(last) } = &scope {
            let is_newest = {
                let state = open_inode.state.lock();
                state.page_writers == 0
                    && state.pending.buffer().truncation().is_none()
                    && state.committed_version() == Some(last.version)
            };
            if is_newest {
                page_cache.store_last_byte(open_inode.inode, last.at, last.byte);
            }
        }
        {
            let mut state = open_inode.state.lock();
            state.tail.end_drop(Instant::now());
            if let DropScope::FromZeros { .. } = scope {
                state.tail.report(size);
            }
        }
        drop(lock);
    });
    (is_dropped, done)
}
