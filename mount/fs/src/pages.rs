//! Controls when the kernel learns the new size of an open file, and when it drops pages, so that its page
//! cache never shows bytes that the file does not have.
//!
//! A cached page is zero beyond the old end of the file, so a larger size is reported only after that page is
//! dropped ([`crate::caches::page_tail`]). Every reply with attributes passes through
//! [`KernelPages::present`] or one of its variants.
//!
//! - Pages are dropped on tokio's blocking pool, because the kernel first waits for reads in flight. For the
//!   same reason, reads and writes through the page cache must not block on a drop. Replies with attributes
//!   may wait for a drop.
//! - The kernel ignores the size in a reply whose request is older than a drop. Until its next query, reads,
//!   mappings and lseek(2) would use the old size. A drop is therefore followed by [`PageCache::extend`].
//! - The kernel may ignore a smaller size for the same reason, and would then fill a short read with zeros up
//!   to its old size. Such a reply waits until [`PageCache::shrink`] has seen the size change.
//! - When a reply's attributes increase the size, the kernel zeroes the part of the page beyond the new end.
//!   By then, another append may have happened. An extension has no such effect, so it is done before the
//!   reply.
//! - The reply to an append has no offset, so the kernel adds its length to the size that it knew. If another
//!   mount has appended too, that sum may lie within a record, and readers would stop there. The file is
//!   therefore extended to the end of the append before the reply.
//! - The kernel copies a write into its pages before it sends the request, and may keep them after an error.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use quorumfs_proto::lease::{ChangedInode, ContentChange};
use quorumfs_proto::{Attributes, FileKind, InodeNumber};
use quorumfs_runtime::{Blocking, Retry};
use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::caches::kernel_sizes::KernelSizes;
use crate::caches::page_tail::{PAGE_BYTES, PageTail, Reader};
use crate::handles::OpenFile;
use crate::mount::Mount;
use crate::{OpenInode, Put};

/// Maximum time that the reply to a write waits for the drop of a page. The kernel may keep that page locked
/// until it gets the reply, which blocks the drop. Timing out is safe in that case, because applications
/// cannot see the zeros in a locked page.
const WRITTEN_TIMEOUT: Duration = Duration::from_millis(10);

/// Maximum time that a direct write waits for the drop of pages. The holder of a page's lock may be waiting
/// for this very reply: the writer itself, or a reader behind the kernel's limit of background requests.
const OVERWRITTEN_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum time that a recall waits for the drop of pages.
const RECALLED_TIMEOUT: Duration = Duration::from_millis(20);

/// Time within which an extension has raised the kernel's size. It may then still wait for the lock of a
/// page.
const EXTENSION_TIME_MAX: Duration = Duration::from_millis(50);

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
    /// Raises the size of `inode` to `size`, which is not 0, if it is smaller. Changes no page.
    fn extend(&self, inode: InodeNumber, size: u64);
    /// Makes the kernel query the size of `inode`, which `user` has open, until that is at most `wanted`.
    /// Returns the kernel's size, unless it cannot be observed. Waits for no read.
    fn shrink(&self, inode: InodeNumber, user: Reader, wanted: &dyn Fn() -> u64) -> Option<u64>;
    /// Whether `process` may have a shared mapping of `inode`.
    fn may_map(&self, inode: InodeNumber, process: u32) -> bool;
}

/// Keeps the kernel's page cache consistent with the sizes and versions that replies report.
pub struct KernelPages {
    mount: Arc<Mount>,
    page_cache: OnceLock<Arc<dyn PageCache>>,
}

impl KernelPages {
    pub(crate) fn new(mount: Arc<Mount>) -> Self {
        KernelPages {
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
        let has_dropped = self.drop_outdated(&open_inode, seen.content_version).await;
        if !open_inode.state.lock().tail.try_report_attributes(seen.size) {
            self.drop_and_report(&open_inode, seen.size, PageTail::try_report_attributes)
                .await;
        } else if has_dropped {
            self.extend(&open_inode, seen.size).await;
        }
        seen
    }

    /// Drops the pages of an open file if some may be older than `version`. Usually a recall has done that,
    /// but no mount gets a lease on a file that several mounts keep changing. Returns whether it has
    /// dropped them.
    async fn drop_outdated(&self, open_inode: &OpenInode, version: u64) -> bool {
        open_inode.await_own_change(version).await;
        if self.page_cache.get().is_none() || self.mount.open.page_versions.are_of(open_inode.inode, version)
        {
            return false;
        }
        open_inode.state.lock().extents.clear();
        self.drop_pages(open_inode, 0).await;
        self.mount
            .open
            .page_versions
            .none_before(open_inode.inode, version);
        true
    }

    /// Drops the file's pages shortly after a read if this mount has no lease on it, because no recall would
    /// announce a change.
    pub(crate) fn expire_unleased(&self, open_inode: &OpenInode) {
        let Some(page_cache) = self.page_cache.get() else {
            return;
        };
        // Check the lease without holding the state lock, which a recall takes.
        let committed = open_inode.state.lock().committed.clone();
        let is_leased = committed.is_none_or(|committed| !self.mount.leases.lease_on(&committed).is_zero());
        if is_leased || std::mem::replace(&mut open_inode.state.lock().pages_expire, true) {
            return;
        }
        let page_cache = Arc::clone(page_cache);
        let open_inode = Arc::clone(open_inode);
        quorumfs_runtime::spawn(async move {
            tokio::time::sleep(UNLEASED_PAGES_TIME).await;
            {
                let mut state = open_inode.state.lock();
                state.pages_expire = false;
                state.extents.clear();
            }
            let _ = quorumfs_runtime::blocking(move || page_cache.drop_from(open_inode.inode, 0)).await;
        });
    }

    /// Whether the kernel would pad a read that ends at the end of the file, `size`, with zeros.
    pub(crate) fn may_exceed(&self, inode: InodeNumber, size: u64) -> bool {
        self.page_cache.get().is_some() && self.sizes().of(inode).now > size
    }

    /// Called before `attributes` are reported to `caller`, who may be in lseek(2) and then uses the kernel's
    /// size instead.
    #[quorumfs_macros::compiled_once]
    pub async fn prepare_smaller_size(&self, attributes: &Attributes, caller: Reader) {
        if let Some(open_inode) = self.mount.open.find(attributes.inode)
            && self.sizes().of(attributes.inode).settled > attributes.size
        {
            Box::pin(self.shrink(&open_inode, caller)).await;
        }
    }

    /// Waits until the kernel's size of the file is at most the newest known one. Returns false if that
    /// cannot be ensured.
    pub(crate) async fn shrink(&self, open_inode: &OpenInode, user: Reader) -> bool {
        let Some(page_cache) = self.page_cache.get().cloned() else {
            return false;
        };
        let lock = Arc::clone(&open_inode.size_lock).lock_owned().await;
        let (file, sizes) = (Arc::clone(open_inode), Arc::clone(self.sizes()));
        let observing = quorumfs_runtime::blocking(move || {
            let _lock = lock;
            if sizes.of(file.inode).now <= newest_size(&file) {
                return true;
            }
            sizes.begin_observation(file.inode);
            let retry = Retry::every(Duration::from_millis(1)).within(EXTENSION_TIME_MAX);
            while Arc::strong_count(&file.extensions) > 1 && retry.again_blocking() {}
            let size = page_cache.shrink(file.inode, user, &|| newest_size(&file));
            size.inspect(|size| sizes.end_observation(file.inode, *size))
                .is_some()
        });
        observing.await.unwrap_or(false)
    }

    /// Returns the reply to a query that [`PageCache::shrink`] has caused. It cannot wait, so it never shows
    /// that the file has grown.
    pub fn present_shrunk(&self, inode: InodeNumber) -> Option<Attributes> {
        let open_inode = self.mount.open.find(inode)?;
        let mut state = open_inode.state.lock();
        let mut seen = state.attributes()?;
        seen.size = seen.size.min(state.tail.reported_size().unwrap_or(u64::MAX));
        state.tail.report(seen.size);
        self.sizes().raise(inode, seen.size);
        Some(seen)
    }

    /// Makes the kernel write back what applications have stored in shared mappings of these `files`. FUSE
    /// can only do so by dropping the pages, so files that nobody maps are left alone.
    pub(crate) async fn write_back_mappings(&self, files: Vec<Arc<OpenFile<Put>>>) {
        let Some(page_cache) = self.page_cache.get().cloned() else {
            return;
        };
        let writable = files.iter().filter(|file| file.flags.read && file.flags.write);
        let mappable = BTreeSet::from_iter(writable.map(|file| file.open_inode.inode));
        let mut users = BTreeSet::new();
        for file in files
            .iter()
            .filter(|file| mappable.contains(&file.open_inode.inode))
        {
            let opener = file.flags.write.then_some(file.flags.process);
            let processes = opener.into_iter().chain(file.history.lock().locker);
            users.extend(processes.map(|process| (file.open_inode.inode, process)));
        }
        if !users.is_empty() {
            let _ = quorumfs_runtime::blocking(move || {
                let mapped = users
                    .into_iter()
                    .filter(|(inode, process)| page_cache.may_map(*inode, *process));
                for inode in BTreeSet::from_iter(mapped.map(|(inode, _)| inode)) {
                    page_cache.drop_from(inode, 0);
                }
            })
            .await;
        }
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.page_cache.get().is_some()
    }

    fn sizes(&self) -> &Arc<KernelSizes> {
        &self.mount.open.kernel_sizes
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
        let (seen, _) = self.present_now(attributes, |tail, seen| tail.report(seen.size));
        self.sizes().resized(seen.inode, seen.size);
        seen
    }

    /// Adjusts `attributes` for uncommitted writes. If their file is open, calls `report` under its lock and
    /// returns the file too.
    fn present_now(
        &self,
        mut attributes: Attributes,
        report: impl FnOnce(&mut PageTail, &mut Attributes),
    ) -> (Attributes, Option<OpenInode>) {
        self.mount.access_times.complete(&mut attributes);
        let Some(open_inode) = self.mount.open.find(attributes.inode) else {
            if attributes.kind == FileKind::File && self.is_attached() {
                self.sizes().raise(attributes.inode, attributes.size);
            }
            return (attributes, None);
        };
        let mut state = open_inode.state.lock();
        state.update_attributes(&attributes);
        let mut seen = state.attributes().unwrap_or(attributes);
        report(&mut state.tail, &mut seen);
        self.sizes().raise(seen.inode, seen.size);
        drop(state);
        (seen, Some(open_inode))
    }

    /// Waits until `size` may be reported for `open_inode`. The caller holds neither the commit lock nor
    /// anything that a read waits for.
    pub(crate) async fn prepare_size(&self, open_inode: &OpenInode, size: u64) {
        self.sizes().raise(open_inode.inode, size);
        if !open_inode.state.lock().tail.try_report(size) {
            Box::pin(self.drop_and_report(open_inode, size, PageTail::try_report)).await;
        }
    }

    /// Like [`KernelPages::prepare_size`], for the reply to an append that the kernel believes to end at
    /// `end`.
    pub(crate) async fn prepare_append_reply(&self, open_inode: &OpenInode, end: u64) {
        let true_end = {
            let state = open_inode.state.lock();
            // A held or deferred append has no offset yet.
            state
                .appended_end
                .filter(|true_end| state.is_clean() && (end + 1..=state.size()).contains(true_end))
        };
        self.prepare_size(open_inode, true_end.unwrap_or(end)).await;
        if let Some(size) = true_end {
            self.extend(open_inode, size).await;
        }
    }

    async fn extend(&self, open_inode: &OpenInode, size: u64) {
        if let Some(page_cache) = self.page_cache.get().cloned() {
            let (file, sizes) = (Arc::clone(open_inode), Arc::clone(self.sizes()));
            let _ = quorumfs_runtime::blocking(move || extend(&file, &*page_cache, &sizes, size)).await;
        }
    }

    /// Drops the pages that prevent reporting `size`, unless `try_report` succeeds meanwhile.
    async fn drop_and_report(
        &self,
        open_inode: &OpenInode,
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
        let (_, done) = self.spawn_drop(open_inode, lock, page_cache, size, DropScope::FromZeros);
        // This fails only when the runtime shuts down, and then no reply is sent.
        let _ = done.await;
    }

    /// Like [`KernelPages::prepare_size`], for the reply to a page-cache write that ends at offset `end`.
    /// Only one page may need to be dropped: the page that a short read padded with zeros after the write was
    /// sent. The kernel may hold the locks of other pages of the write until the reply.
    pub(crate) async fn prepare_write_reply(&self, open_inode: &OpenInode, end: u64) {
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
            let (dropped, done) = self.spawn_drop(open_inode, lock, page_cache, end, DropScope::OnePage);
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
    ) -> impl Future<Output = ()> + Send + use<> {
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
    pub(crate) async fn drop_overwritten(&self, open_inode: &OpenInode, range: Range<u64>) {
        if open_inode.state.lock().has_cached_reads {
            self.drop_range(open_inode.inode, range, OVERWRITTEN_TIMEOUT)
                .await;
        }
    }

    /// Drops the pages into which the kernel has copied a write that has failed or has gone elsewhere. Until
    /// the reply, it may keep the lock of a last, partly written page, but only of one that is not valid and
    /// must be read anyway.
    pub(crate) async fn drop_unwritten(&self, inode: InodeNumber, range: Range<u64>) {
        self.mount.open.page_versions.forget(inode);
        let last_page = (range.end - range.end % PAGE_BYTES).max(range.start);
        self.drop_range(inode, range.start..last_page, OVERWRITTEN_TIMEOUT)
            .await;
        self.drop_range(inode, last_page..range.end, WRITTEN_TIMEOUT)
            .await;
    }

    /// Drops the pages of `range`, and waits at most `patience` for the kernel. The drop continues
    /// afterwards.
    async fn drop_range(&self, inode: InodeNumber, range: Range<u64>, patience: Duration) {
        let Some(page_cache) = self.page_cache.get().filter(|_| !range.is_empty()).cloned() else {
            return;
        };
        let (begun, has_begun) = oneshot::channel::<()>();
        let dropped = quorumfs_runtime::blocking(move || {
            drop(begun);
            page_cache.drop_range(inode, range);
        });
        // On a busy machine, the thread may need longer than `patience` to get a CPU.
        let _ = has_begun.await;
        let _ = tokio::time::timeout(patience, dropped).await;
    }

    /// Drops pages of `open_inode` from the offset `from` on, because they may be stale.
    pub(crate) async fn drop_pages(&self, open_inode: &OpenInode, from: u64) {
        if let Some(page_cache) = self.page_cache.get().cloned() {
            let inode = open_inode.inode;
            let _ = quorumfs_runtime::blocking(move || page_cache.drop_from(inode, from)).await;
        }
    }
}

fn newest_size(open_inode: &OpenInode) -> u64 {
    open_inode.attributes().map_or(0, |file| file.size)
}

/// Tells the kernel that `open_inode` has at least `size` bytes, unless it has been truncated since. No page
/// may have zeros below that size.
fn extend(open_inode: &OpenInode, page_cache: &dyn PageCache, sizes: &KernelSizes, size: u64) {
    let extending = Arc::clone(&open_inode.extensions);
    let size = size.min(newest_size(open_inode));
    if size == 0 {
        return;
    }
    sizes.raise(open_inode.inode, size);
    page_cache.extend(open_inode.inode, size);
    drop(extending);
    // A truncation on this mount may have overtaken the extension. The drop makes the kernel query the size.
    let current = newest_size(open_inode);
    if current < size {
        page_cache.drop_from(open_inode.inode, current);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DropScope {
    /// The page in which the zero padding after the old end of the file begins, and all later pages. Then the
    /// file is extended.
    FromZeros,
    /// Only the page in which the zero padding begins. The caller reports the size.
    OnePage,
}

impl KernelPages {
    /// Drops pages of `open_inode`, and waits for readers that may still copy from them. With
    /// `DropScope::FromZeros`, records `size` as reported before the drop ends. Runs to completion on a
    /// thread that may wait for the kernel, even if no caller waits any more. Returns a receiver that
    /// resolves when the pages are dropped, and the handle of the whole task.
    fn spawn_drop(
        &self,
        open_inode: &OpenInode,
        lock: OwnedMutexGuard<()>,
        page_cache: Arc<dyn PageCache>,
        size: u64,
        scope: DropScope,
    ) -> (oneshot::Receiver<()>, Blocking<()>) {
        let open_inode = Arc::clone(open_inode);
        let sizes = Arc::clone(self.sizes());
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
                DropScope::FromZeros => page_cache.drop_from(open_inode.inode, from),
                DropScope::OnePage => page_cache.drop_range(open_inode.inode, from..from + 1),
            }
            // The caller may have timed out.
            let _ = dropped.send(());
            page_cache.wait_for_readers(&readers);
            if scope == DropScope::FromZeros {
                open_inode.state.lock().tail.report(size);
                extend(&open_inode, &*page_cache, &sizes, size);
            }
            open_inode.state.lock().tail.end_drop(Instant::now());
            drop(lock);
        });
        (is_dropped, done)
    }
}
