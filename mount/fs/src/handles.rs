//! Open files: their handles, and one [`SharedInode`] for all handles of a file. Only [`dirty`] knows the
//! cluster.
//!
//! Invariants: an inode is in the table from before its open is sent until its last handle is released and
//! its last dirty byte is committed or lost, so an inode in use is never reported as unused. The table is
//! locked before the state of a file, and neither lock is held across an await.

pub(crate) mod dirty;
mod fencing;
mod transitions;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{JoinAll, join_all};
use parking_lot::Mutex;
use quorumfs_client::Author;
use quorumfs_proto::command::AttributeChanges;
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::{Attributes, FsError, InodeNumber};
use tokio::sync::{MutexGuard, Notify};

pub(crate) use self::fencing::WriteKind;
use crate::at_risk::RiskFlag;
use crate::caches::extent_cache::{ExtentBudget, ExtentCache};
use crate::caches::kernel_sizes::KernelSizes;
use crate::caches::page_tail::PageTail;
use crate::caches::page_versions::{DropId, PageVersions};
use crate::call_time::{Awaited, Uploads};
use crate::kernel::interrupt::interruptible;
use crate::kernel::open_flags::OpenFlags;
use crate::readahead::Readahead;
use crate::state::base::{Base, HandleHistory};
use crate::state::buffer::covers;
use crate::state::failures::{Failures, HandleFailures};
use crate::state::group::WaitingWrites;
use crate::state::pending::{PendingWrites, Waiting};

/// Time that a commit waits for a second part: longer than the kernel takes to send it. An `fsync` directly
/// after such a write waits as long.
const SECOND_PART_WAIT: Duration = Duration::from_millis(20);
/// The wait of a background commit, which can start at any moment. It exceeds the scheduling delays of a busy
/// machine.
const SECOND_PART_WAIT_BACKGROUND: Duration = Duration::from_millis(200);
/// The wait of any commit if a second part is known to follow. It is bounded because the writer may be killed
/// first.
const SECOND_PART_WAIT_KNOWN: Duration = Duration::from_secs(1);
/// Minimum number of times that a background commit checks for the second part.
const BACKGROUND_POLLS_MIN: u32 = 20;
/// Interval at which a background commit checks for the second part.
const SECOND_PART_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Maximum time by which the reply to a command is assumed to follow a reply that shows its effect.
const OWN_REPLY_WAIT: Duration = Duration::from_millis(100);

/// The number of an open file or directory of this mount.
pub type Handle = u64;

/// A file that is open or dirty.
#[derive(Debug)]
pub struct SharedInode<Put> {
    pub inode: InodeNumber,
    /// Held while commands that change the data of this file are sent, so that they take effect in the order
    /// of the writes.
    pub commit_lock: tokio::sync::Mutex<()>,
    /// Held while the kernel's pages of this file are dropped.
    pub page_drop_lock: Arc<tokio::sync::Mutex<()>>,
    /// Held while the kernel's size of this file is observed.
    pub(crate) size_lock: Arc<tokio::sync::Mutex<()>>,
    /// Cloned while the kernel is being told that the file has grown.
    pub(crate) extensions: Arc<()>,
    /// Held while the extents of a chunk span are queried, so that a reader and its readahead do not send
    /// the same query.
    pub(crate) extents_lock: tokio::sync::Mutex<()>,
    /// Notified when a later append completes or closes the held one.
    pub(crate) append_closed: Notify,
    /// Notified when a command of this mount has been applied to the cached extents.
    pub(crate) patched: Notify,
    /// The writes that bypass the buffer and wait for the commit lock.
    pub(crate) waiting_writes: WaitingWrites<OpenFile<Put>>,
    /// The puts of this file, for the timeout of calls that wait for them.
    pub(crate) uploads: Uploads,
    pub state: Mutex<InodeState<Put>>,
}

impl<Put> SharedInode<Put> {
    pub(crate) fn awaited(&self) -> Awaited {
        Awaited::Only(vec![self.uploads.clone()])
    }

    /// Whether the file has yet to be validated after an absence.
    pub(crate) fn is_frozen(&self) -> bool {
        self.state.lock().base.frozen().is_some()
    }

    /// Returns a future for the puts that have been started so far.
    pub(crate) fn puts(&self) -> JoinAll<Put>
    where
        Put: Future + Clone,
    {
        join_all(self.state.lock().pending.puts().values().cloned())
    }

    /// Waits briefly if `version` is probably the work of this mount's command in flight. Taking it for the
    /// work of another mount would discard the cached extents, which a busy guest would cause all the time.
    pub(crate) async fn await_own_change(&self, version: u64) {
        let patched = self.patched.notified();
        if self.state.lock().extents.is_worth_patching_to(version) && self.commit_lock.try_lock().is_err() {
            let _ = Box::pin(tokio::time::timeout(OWN_REPLY_WAIT, patched)).await;
        }
    }

    /// Waits for the commit lock. Fails with [`FsError::TimedOut`] if the caller is interrupted.
    pub async fn lock_commits(&self) -> Result<MutexGuard<'_, ()>, FsError> {
        interruptible(self.commit_lock.lock().map(Ok)).await
    }

    /// Like [`Self::lock_commits`], and then waits for the second part of an incomplete append. The kernel
    /// may send one append as two writes, and a commit between them would split it.
    pub async fn lock_after_append(&self) -> Result<MutexGuard<'_, ()>, FsError> {
        let lock = self.lock_commits().await?;
        // With the lock held no other first part can arrive. The second part does not need the lock.
        loop {
            let closed = self.append_closed.notified();
            let Some(left) = self
                .remaining_wait(SECOND_PART_WAIT)
                .filter(|left| !left.is_zero())
            else {
                return Ok(lock);
            };
            // The reply to the first part restarts the wait, so a timeout is checked again too.
            let _ = tokio::time::timeout(left, closed).await;
        }
    }

    /// Like [`Self::lock_after_append`], for a background commit. While waiting, it yields the lock to
    /// foreground commits and to further appends, each of which commits all earlier writes.
    ///
    /// It polls several times even after the deadline: if the whole machine was paused between the two parts,
    /// the writer still needs a moment to send the second.
    pub async fn lock_in_background(&self) -> MutexGuard<'_, ()> {
        let mut polls = 0;
        loop {
            let lock = self.commit_lock.lock().await;
            match self.remaining_wait(SECOND_PART_WAIT_BACKGROUND) {
                Some(left) if !left.is_zero() || polls < BACKGROUND_POLLS_MIN => drop(lock),
                _ => return lock,
            }
            polls += 1;
            tokio::time::sleep(SECOND_PART_POLL_INTERVAL).await;
        }
    }

    /// If the held append can still get a second part, returns how much of the `wait` for it is left.
    fn remaining_wait(&self, wait: Duration) -> Option<Duration> {
        let state = self.state.lock();
        let held = state.pending.held_append()?;
        let wait = if held.expects_more {
            SECOND_PART_WAIT_KNOWN
        } else {
            wait
        };
        held.is_open.then(|| wait.saturating_sub(held.since.elapsed()))
    }
}

#[derive(Debug)]
pub struct InodeState<Put> {
    /// The newest attributes from the cluster; `None` until the first open has completed.
    pub committed: Option<Attributes>,
    /// Only this module and its children change it, so every change is a named transition.
    pending: PendingWrites<Put>,
    pub base: Base,
    /// The extents of the committed data.
    pub extents: ExtentCache,
    /// The state of the kernel's pages beyond the end of the file.
    pub tail: PageTail,
    /// Whether the kernel's pages are about to be dropped, because no lease covers them.
    pub pages_expire: bool,
    /// Whether the kernel has read any part of the file into its page cache since the file was opened.
    pub has_cached_reads: bool,
    /// Number of handles through which applications can modify the kernel's pages.
    pub page_writers: u32,
    /// Number of handles that can be mapped for writing.
    mappable_handles: u32,
    /// Who has opened all such handles since there were none.
    mapper: Author,
    /// The offset at which this mount's last append has ended.
    pub appended_end: Option<u64>,
    /// The error with which the cluster has rejected the creation of the file.
    pub lost_with: Option<FsError>,
    /// The attributes before another client shortened the file below the pending data.
    before_shortening: Option<Attributes>,
}

impl<Put> InodeState<Put> {
    pub fn pending(&self) -> &PendingWrites<Put> {
        &self.pending
    }

    /// See [`PendingWrites::attributes_set`].
    pub fn attributes_set(&mut self, changes: &AttributeChanges) {
        self.pending.attributes_set(changes);
    }

    /// See [`PendingWrites::take_entry`].
    pub fn take_entry(&mut self) -> Option<(u64, u64)> {
        self.pending.take_entry()
    }

    /// Whether the file is open for writing through the page cache, and its latest known attributes show no
    /// capabilities.
    pub fn has_no_capability_for_writers(&self) -> bool {
        let attributes = self.committed.as_ref();
        self.page_writers > 0 && attributes.is_some_and(|attributes| !attributes.has_capability)
    }

    /// Returns the error to report for a rejected change. If the file is missing because its deferred
    /// creation failed, the error of that creation replaces ESTALE.
    pub fn explain(&self, error: FsError) -> FsError {
        match self.lost_with {
            Some(cause) if error == FsError::Stale => cause,
            _ => error,
        }
    }

    /// Whether the file has never had committed data.
    pub fn is_unwritten(&self) -> bool {
        self.committed_version() == Some(1)
    }

    /// Whether the file is known to have no name.
    pub fn is_unlinked(&self) -> bool {
        self.committed
            .as_ref()
            .is_some_and(|committed| committed.links == 0)
    }

    /// Whether all written bytes are committed.
    pub fn is_clean(&self) -> bool {
        self.pending.is_clean()
    }

    /// Replaces the attributes unless the known ones are newer. Every change increases ctime, but the ctime
    /// of a deferred change is an estimate that may be later than the cluster's, so the content version is
    /// compared first.
    pub fn update_attributes(&mut self, newer: &Attributes) {
        let is_older = |committed: &Attributes| {
            (newer.content_version, newer.ctime) < (committed.content_version, committed.ctime)
        };
        if self.committed.as_ref().is_some_and(is_older) {
            return;
        }
        let replaced = self.committed.replace(newer.clone());
        if self.is_clean() {
            self.before_shortening = None;
        } else if self.before_shortening.is_none() {
            self.before_shortening = replaced.filter(|replaced| replaced.size > newer.size);
        }
    }

    /// Returns the committed version that the pending data was written over, or a later one that is as long.
    pub fn written_over(&self) -> Option<&Attributes> {
        self.before_shortening.as_ref().or(self.committed.as_ref())
    }

    /// Like [`InodeState::update_attributes`], after a command of this mount has made this number of
    /// `changes` to the file's data.
    pub fn content_committed(&mut self, attributes: &Attributes, changes: u64) {
        self.base.committed(attributes.content_version, changes);
        self.update_attributes(attributes);
        self.before_shortening = None;
        self.pending.committed(attributes.content_version);
    }

    /// See [`PendingWrites::defer`].
    pub fn defer(&mut self, tenure: Tenure, waiting: Waiting, are_appends: bool) {
        if let Some(committed) = &self.committed {
            self.pending.defer(tenure, committed, waiting, are_appends);
        }
    }

    /// Returns the attributes with the size that applications saw when data was last queued, ignoring later
    /// changes by other mounts. Returns `None` if no data is pending.
    pub fn queued_attributes(&self) -> Option<Attributes> {
        if self.is_clean() {
            return None;
        }
        let size = self
            .pending
            .queued()
            .map_or(self.committed_size(), |queued| queued.size)
            .max(self.pending.buffer().end());
        Some(Attributes {
            size,
            ..self.attributes()?
        })
    }

    /// Size of the file as this mount knows it, with uncommitted writes.
    pub fn size(&self) -> u64 {
        self.committed_size().max(self.pending.buffer().end())
    }

    /// Whether a write to `range` is known to need no quota, because it replaces data or fills reserved
    /// space.
    pub fn is_allocated(&self, range: Range<u64>) -> bool {
        (range.end <= self.committed_size()
            && self
                .committed
                .as_ref()
                .is_some_and(|file| self.has_no_hole(file, &range)))
            || covers(&self.pending.buffer().overlay(range.clone()), range)
    }

    /// Whether the committed `file` is known to have no hole in `range`.
    fn has_no_hole(&self, file: &Attributes, range: &Range<u64>) -> bool {
        let mut holes_from = range.start;
        for extent in self
            .extents
            .lookup(file.content_version, range.clone())
            .unwrap_or_default()
        {
            if extent.file_offset <= holes_from {
                holes_from = extent.file_end();
            }
        }
        file.allocated_bytes >= file.size || holes_from >= range.end
    }

    pub fn committed_version(&self) -> Option<u64> {
        Some(self.committed.as_ref()?.content_version)
    }

    /// Size of the committed data that is still part of the file: 0 while a truncation is deferred.
    pub fn committed_size(&self) -> u64 {
        match (&self.committed, self.pending.buffer().truncation()) {
            (Some(committed), None) => committed.size,
            _ => 0,
        }
    }

    /// Like [`InodeState::committed_size`], for the version that is [`InodeState::written_over`].
    pub fn size_written_over(&self) -> u64 {
        let is_visible = self.pending.buffer().truncation().is_none();
        self.written_over()
            .filter(|_| is_visible)
            .map_or(0, |base| base.size)
    }

    /// Whether a truncation is committed or queued without any data after it.
    pub fn is_left_empty(&self) -> bool {
        match self.pending.buffer().truncation() {
            Some(_) => self.pending.has_bare_truncation_entry(),
            None => self.committed_size() == 0 && !self.is_unwritten(),
        }
    }

    /// Attributes with the effect of uncommitted writes of this mount.
    pub fn attributes(&self) -> Option<Attributes> {
        Some(self.pending.applied_to(self.committed.clone()?))
    }
}

/// An open handle of a file.
#[derive(Debug)]
pub struct OpenFile<Put> {
    pub open_inode: Arc<SharedInode<Put>>,
    pub flags: OpenFlags,
    pub readahead: Mutex<Readahead>,
    /// The page cache invalidation requested at open. The first request on this handle proves that the kernel
    /// has performed it.
    pub drop_id: Mutex<Option<DropId>>,
    pub(crate) failures: HandleFailures,
    /// No other lock is taken under this one.
    pub(crate) history: Mutex<HandleHistory>,
}

#[derive(Debug)]
struct Entry<Put> {
    open_inode: Arc<SharedInode<Put>>,
    /// Handles, and opens in progress.
    use_count: u32,
}

#[derive(Debug)]
struct Tables<Put> {
    inodes: HashMap<InodeNumber, Entry<Put>>,
    files: HashMap<Handle, Arc<OpenFile<Put>>>,
    /// See [`OpenFiles::keep_closed`].
    closed: Vec<Arc<OpenFile<Put>>>,
    /// The number of fenced handles in `files`.
    fenced: usize,
    /// The open handles whose exclusive locks were lost, with the locking process and the file.
    lost_locks: Vec<(Handle, u32, InodeNumber)>,
    last_handle: Handle,
    /// The number of handles that allow a writable shared mapping.
    mappable: usize,
}

/// All open files of a mount. The kernel's limits on file descriptors bound their number.
#[derive(Debug)]
pub struct OpenFiles<Put> {
    tables: Mutex<Tables<Put>>,
    extents: ExtentBudget,
    has_mappable: RiskFlag,
    pub(crate) page_versions: PageVersions,
    pub(crate) kernel_sizes: Arc<KernelSizes>,
    pub(crate) failures: Failures,
}

impl<Put> OpenFiles<Put> {
    pub(crate) fn new(extents: ExtentBudget, has_mappable: RiskFlag, has_losses: RiskFlag) -> OpenFiles<Put> {
        OpenFiles {
            tables: Mutex::new(Tables {
                inodes: HashMap::new(),
                files: HashMap::new(),
                closed: Vec::new(),
                fenced: 0,
                lost_locks: Vec::new(),
                last_handle: 0,
                mappable: 0,
            }),
            extents,
            has_mappable,
            page_versions: PageVersions::default(),
            kernel_sizes: Arc::default(),
            failures: Failures::new(has_losses),
        }
    }

    /// Counts a use of `inode`, before it is opened.
    pub fn acquire(&self, inode: InodeNumber) -> Arc<SharedInode<Put>> {
        let mut tables = self.tables.lock();
        let entry = tables.inodes.entry(inode).or_insert_with(|| Entry {
            open_inode: Arc::new(SharedInode {
                inode,
                commit_lock: tokio::sync::Mutex::new(()),
                page_drop_lock: Arc::default(),
                size_lock: Arc::default(),
                extensions: Arc::default(),
                extents_lock: tokio::sync::Mutex::new(()),
                append_closed: Notify::new(),
                patched: Notify::new(),
                waiting_writes: WaitingWrites::default(),
                uploads: Uploads::default(),
                state: Mutex::new(InodeState {
                    committed: None,
                    pending: PendingWrites::default(),
                    base: Base::default(),
                    extents: ExtentCache::within(&self.extents),
                    tail: PageTail::default(),
                    pages_expire: false,
                    has_cached_reads: false,
                    page_writers: 0,
                    mappable_handles: 0,
                    mapper: Author::Unknown,
                    appended_end: None,
                    lost_with: None,
                    before_shortening: None,
                }),
            }),
            use_count: 0,
        });
        entry.use_count += 1;
        Arc::clone(&entry.open_inode)
    }

    /// Returns the number of handles and opens in progress of `inode`.
    pub fn use_count(&self, inode: InodeNumber) -> u32 {
        let tables = self.tables.lock();
        tables.inodes.get(&inode).map_or(0, |entry| entry.use_count)
    }

    /// Returns the open handles of `inode`.
    pub(crate) fn handles_of(&self, inode: InodeNumber) -> Vec<Arc<OpenFile<Put>>> {
        let tables = self.tables.lock();
        let files = tables
            .files
            .values()
            .filter(|file| file.open_inode.inode == inode);
        files.cloned().collect()
    }

    /// Returns a loss of `inode` that an open write handle has not reported to an `fsync`.
    pub fn loss_of_writer(&self, inode: InodeNumber) -> Option<FsError> {
        let tables = self.tables.lock();
        let mut writers = tables
            .files
            .values()
            .filter(|file| file.open_inode.inode == inode && file.flags.write);
        writers.find_map(|file| file.failures.pending().err())
    }

    /// Whether `inode` is dirty, open for writing, or being opened.
    pub fn may_be_written(&self, inode: InodeNumber) -> bool {
        let tables = self.tables.lock();
        tables.inodes.get(&inode).is_some_and(|entry| {
            let is_reader = |file: &&Arc<OpenFile<Put>>| file.open_inode.inode == inode && !file.flags.write;
            let readers = tables.files.values().filter(is_reader).count();
            readers < entry.use_count as usize || !entry.open_inode.is_clean()
        })
    }

    /// Undoes [`OpenFiles::acquire`].
    pub fn release(&self, open_inode: &SharedInode<Put>) {
        let mut tables = self.tables.lock();
        if let Some(entry) = tables.inodes.get_mut(&open_inode.inode) {
            entry.use_count -= 1;
        }
        self.remove_entry_if_idle(&mut tables, open_inode.inode);
    }

    /// Removes `open_inode` if it is not in use and clean.
    pub fn remove_if_idle(&self, open_inode: &SharedInode<Put>) {
        self.remove_entry_if_idle(&mut self.tables.lock(), open_inode.inode);
    }

    fn remove_entry_if_idle(&self, tables: &mut Tables<Put>, inode: InodeNumber) {
        let is_idle = |entry: &Entry<Put>| entry.use_count == 0 && entry.open_inode.is_clean();
        if tables.inodes.get(&inode).is_some_and(is_idle) {
            tables.inodes.remove(&inode);
            self.failures
                .closed(inode, |other| tables.inodes.contains_key(other));
        }
    }

    /// Creates a handle for an acquired inode.
    pub fn add(
        &self,
        open_inode: Arc<SharedInode<Put>>,
        flags: OpenFlags,
        drop_id: Option<DropId>,
    ) -> Handle {
        open_inode.handle_opened(flags);
        let failures = self.failures.for_handle(open_inode.inode);
        let mut tables = self.tables.lock();
        tables.mappable += usize::from(flags.read && flags.write);
        self.has_mappable.set(tables.mappable > 0);
        // The state of an earlier open would take the writes of this one for those of another client.
        tables.closed.retain(|closed| {
            closed.open_inode.inode != open_inode.inode || Arc::ptr_eq(&closed.open_inode, &open_inode)
        });
        tables.last_handle += 1;
        let handle = tables.last_handle;
        let file = OpenFile {
            open_inode,
            flags,
            readahead: Mutex::default(),
            drop_id: Mutex::new(drop_id),
            history: Mutex::new(HandleHistory {
                is_strict: flags.sync,
                ..HandleHistory::default()
            }),
            failures,
        };
        tables.files.insert(handle, Arc::new(file));
        handle
    }

    pub fn get(&self, handle: Handle) -> Result<Arc<OpenFile<Put>>, FsError> {
        let tables = self.tables.lock();
        tables.files.get(&handle).cloned().ok_or(FsError::Stale)
    }

    /// Removes a handle. Its inode stays acquired until [`OpenFiles::release`].
    pub fn remove(&self, handle: Handle) -> Result<Arc<OpenFile<Put>>, FsError> {
        let mut tables = self.tables.lock();
        let file = tables.files.remove(&handle).ok_or(FsError::Stale)?;
        tables.lost_locks.retain(|(lost, ..)| *lost != handle);
        tables.fenced -= usize::from(file.is_fenced());
        tables.mappable -= usize::from(file.flags.read && file.flags.write);
        self.has_mappable.set(tables.mappable > 0);
        drop(tables);
        file.open_inode.handle_closed(file.flags);
        Ok(file)
    }

    /// Returns the shared state of `inode`, if the file is open or dirty.
    pub fn find(&self, inode: InodeNumber) -> Option<Arc<SharedInode<Put>>> {
        let tables = self.tables.lock();
        tables
            .inodes
            .get(&inode)
            .map(|entry| Arc::clone(&entry.open_inode))
    }

    /// Evicts cached extents if there are too many in memory, from the files that have most. The extents that
    /// `used` has just received stay. The caller holds no file's state lock.
    pub fn bound_extents(&self, used: &SharedInode<Put>) {
        let mut excess = self.extents.excess();
        if excess == 0 {
            return;
        }
        let mut open_inodes = Vec::from_iter(
            self.tables
                .lock()
                .inodes
                .values()
                .map(|entry| entry.open_inode.clone()),
        );
        open_inodes
            .sort_by_cached_key(|open_inode| (open_inode.state.lock().extents.count(), open_inode.inode));
        while excess > 0
            && let Some(open_inode) = open_inodes.pop()
        {
            let evicted = open_inode
                .state
                .lock()
                .extents
                .evict(excess, open_inode.inode == used.inode);
            excess = excess.saturating_sub(evicted);
        }
    }

    /// Updates the attributes of files that are open here.
    pub fn update(&self, touched: &[Attributes]) {
        if self.is_empty() {
            return;
        }
        for attributes in touched {
            if let Some(open_inode) = self.find(attributes.inode) {
                open_inode.update_attributes(attributes);
            }
        }
    }

    /// Whether no file is open or dirty.
    pub fn is_empty(&self) -> bool {
        self.tables.lock().inodes.is_empty()
    }

    /// Splits `inodes` into those that are open or dirty here, and the others.
    pub fn partition(&self, inodes: &[InodeNumber]) -> (Vec<InodeNumber>, Vec<InodeNumber>) {
        let tables = self.tables.lock();
        inodes.iter().partition(|inode| tables.inodes.contains_key(inode))
    }
}
