//! Builds the components of a filesystem, connects them to the cluster's callbacks, and runs the background
//! tasks.
//!
//! The submodules implement the POSIX calls on top of the components. No component refers back to
//! [`Filesystem`].

mod attributes;
mod callers;
mod data;
mod following;
mod namespace;
mod open;
pub(crate) mod replay;
mod safety;
mod unnamed;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture, join};
use futures::stream::{self, StreamExt as _};
use quorumfs_client::{LeaseHolder, Report, without_time_limit};
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber};
use quorumfs_reports::statistics::{CacheStatistics, RequestStatistics};
use quorumfs_runtime::Step;
use quorumfs_runtime::Tasks;
use tokio::sync::Notify;

pub use self::callers::PathStep;
pub use self::data::{Allocation, Transfer, WritePosition};
pub use self::namespace::{Detached, MovedDirectories};
pub use self::open::{NewFile, Opened};
pub use self::unnamed::{Destination, Stored};
use crate::commit::Committer;
use crate::locks::FileLocks;
use crate::metadata::Metadata;
use crate::metadata::directory::Directories;
use crate::metadata::reclaim::{KernelInodes, Reclaimer};
use crate::metadata::snapshots::Snapshots;
use crate::mount::Mount;
use crate::mount::claims::Claimant;
use crate::mount::leased::Leases;
use crate::pages::KernelPages;
use crate::read::Reads;
use crate::state::buffer::Scope;
use crate::write::refresh::{self, Confirmations};
use crate::write_back::{Holder, RecoveryDirectory, WriteBack};
use crate::{Cluster, FsOptions, Synchronous};

/// Minimum period of the background tasks.
const TICK_MS_MIN: u64 = 10;

/// The period of the background tasks while they are idle. They still send access times, and notice the end
/// of the filesystem.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time that an unmount spends on access times and unlinked inodes. Neither is data, so a mount that
/// has committed everything ends even without a quorum.
const TIDYING_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum number of files that [`Filesystem::commit_all`] commits concurrently.
const CONCURRENT_COMMITS_MAX: usize = 16;

/// A mounted filesystem. The crate documentation describes its components.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Filesystem {
    pub(crate) mount: Arc<Mount>,
    write_back: Arc<WriteBack>,
    pub(crate) committer: Arc<Committer>,
    metadata: Arc<Metadata>,
    reads: Arc<Reads>,
    pages: Arc<KernelPages>,
    locks: Arc<FileLocks>,
    directories: Directories,
    snapshots: Snapshots,
    pub(crate) reclaimer: Reclaimer,
    is_disconnected: std::sync::atomic::AtomicBool,
}

impl Filesystem {
    /// Creates a filesystem without leases, so every call goes to the cluster. Its background tasks run under
    /// `tasks` and end when it is dropped. Must be called within a tokio runtime.
    pub fn new(cluster: impl Cluster, options: FsOptions, tasks: &Arc<Tasks>) -> Arc<Filesystem> {
        Filesystem::start(Arc::new(cluster), options, tasks, false)
    }

    /// Like [`Filesystem::new`], but takes leases, which let it cache metadata and defer changes.
    pub fn with_leases(cluster: impl Cluster, options: FsOptions, tasks: &Arc<Tasks>) -> Arc<Filesystem> {
        let filesystem = Filesystem::start(Arc::new(cluster), options, tasks, true);
        Filesystem::take_leases(&filesystem);
        filesystem
    }

    fn take_leases(filesystem: &Arc<Filesystem>) {
        let cluster = &filesystem.mount.cluster;
        cluster.take_leases(Box::new(Recalls(Arc::downgrade(filesystem))));
        cluster.keep_locks(Box::new(Claimant(Arc::downgrade(&filesystem.mount))));
        if filesystem.mount.options.saving.is_some() {
            filesystem.write_back.enable_saving();
        }
        if filesystem.mount.options.synchronous == Synchronous::Nothing {
            let write_back = Arc::downgrade(&filesystem.write_back);
            cluster.take_writes(Box::new(Holder(write_back, filesystem.mount.options.durability)));
        }
    }

    fn start(
        cluster: Arc<dyn Cluster>,
        options: FsOptions,
        tasks: &Arc<Tasks>,
        takes_leases: bool,
    ) -> Arc<Filesystem> {
        let mount = Arc::new(Mount::new(cluster, options, takes_leases));
        let write_back = Arc::new(WriteBack::new(mount.clone()));
        let committer = Arc::new(Committer::new(mount.clone(), write_back.clone()));
        let metadata = Arc::new(Metadata::new(mount.clone(), write_back.clone()));
        let pages = Arc::new(KernelPages::new(mount.clone()));
        let reads = Arc::new(Reads::new(
            mount.clone(),
            write_back.clone(),
            committer.clone(),
            metadata.clone(),
            pages.clone(),
        ));
        let filesystem = Arc::new(Filesystem {
            locks: Arc::new(FileLocks::new(
                mount.clone(),
                committer.clone(),
                metadata.clone(),
                pages.clone(),
            )),
            directories: Directories::new(mount.clone(), metadata.clone(), pages.clone()),
            snapshots: Snapshots::new(mount.clone(), metadata.clone()),
            is_disconnected: false.into(),
            reclaimer: Reclaimer::new(mount.clone(), metadata.clone()),
            mount,
            write_back,
            committer,
            metadata,
            reads,
            pages,
        });
        let weak = Arc::downgrade(&filesystem);
        filesystem
            .mount
            .cluster
            .set_unlinked_handler(Box::new(move |inodes| match weak.upgrade() {
                Some(filesystem) => filesystem.reclaimer.not_held(inodes),
                None => inodes.to_vec(),
            }));
        let weak = Arc::downgrade(&filesystem);
        filesystem.mount.cluster.on_changed_locks(Box::new(move |inodes| {
            if let Some(filesystem) = weak.upgrade() {
                filesystem.locks.locks_changed(inodes);
            }
        }));
        let Mount { dirty, unlinked, .. } = &*filesystem.mount;
        filesystem.start_worker(tasks, "write-back", &dirty.added, Self::commit_old_changes);
        filesystem.start_worker(
            tasks,
            "release-unlinked",
            &unlinked.added,
            |filesystem| async move {
                let unlinked = &filesystem.mount.unlinked;
                if !unlinked.is_empty() {
                    filesystem.reclaimer.release_unlinked().await;
                }
                !unlinked.is_empty()
            },
        );
        if takes_leases {
            tasks
                .worker("refresh-bases", &Arc::downgrade(&filesystem.mount))
                .every(refresh::CHECK_INTERVAL)
                .start_with_state(async |mount: Weak<Mount>, confirmations: &mut Confirmations| {
                    let Some(mount) = mount.upgrade() else {
                        return Ok(Step::Done);
                    };
                    mount.refresh_bases(confirmations).await;
                    Ok(Step::Idle)
                });
            tasks
                .worker("follow-open-files", &Arc::downgrade(&filesystem))
                .every(refresh::CHECK_INTERVAL)
                .start_with_state(async |filesystem: Weak<Self>, last: &mut u64| {
                    let Some(filesystem) = filesystem.upgrade() else {
                        return Ok(Step::Done);
                    };
                    filesystem.follow_open_files(last).await;
                    Ok(Step::Idle)
                });
        }
        filesystem
    }

    /// Returns the cluster.
    pub fn cluster(&self) -> &dyn Cluster {
        &*self.mount.cluster
    }

    /// Gives access to metadata queries.
    pub fn metadata(&self) -> &Arc<Metadata> {
        &self.metadata
    }

    /// Gives access to the file locks.
    pub fn locks(&self) -> &Arc<FileLocks> {
        &self.locks
    }

    /// Gives access to the directory listings.
    pub fn directories(&self) -> &Directories {
        &self.directories
    }

    /// Gives access to the snapshots.
    pub fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    /// Gives access to the cache of leased metadata.
    pub fn leases(&self) -> &Leases {
        &self.mount.leases
    }

    /// Gives access to the component that manages the kernel's page cache.
    pub fn pages(&self) -> &Arc<KernelPages> {
        &self.pages
    }

    /// Gives access to the write-back queue.
    pub fn write_back(&self) -> &Arc<WriteBack> {
        &self.write_back
    }

    /// Gives access to the recovery directory.
    pub fn recovery(&self) -> &RecoveryDirectory {
        self.write_back.recovery()
    }

    /// Returns the mounted directory.
    pub fn root(&self) -> InodeNumber {
        self.mount.options.root
    }

    /// Returns the counters of the chunk cache.
    pub fn cache_statistics(&self) -> CacheStatistics {
        self.mount.chunks.statistics()
    }

    /// Returns the numbers of requests to the cluster, and of prefetched items and their hits.
    pub fn request_statistics(&self) -> RequestStatistics {
        let (prefetched, prefetch_hits) = self.metadata.prefetcher.counts();
        RequestStatistics {
            guesses: prefetched,
            prefetch_hits,
            ..self.cluster().request_statistics()
        }
    }

    /// Returns the memory used by uncommitted writes, in bytes, including bookkeeping overhead.
    pub fn dirty_bytes(&self) -> u64 {
        self.mount.dirty.bytes()
    }

    /// Returns the files with bytes that are written but not committed.
    pub fn unwritten(&self) -> Vec<InodeNumber> {
        self.mount
            .dirty
            .open_inodes()
            .iter()
            .map(|open_inode| open_inode.inode)
            .collect()
    }

    /// Commits all deferred changes, dirty data and access times, and releases unused unlinked inodes. Tries
    /// every file, and returns the first failure. Also fails, once, if a deferred change was rejected
    /// earlier.
    #[quorumfs_macros::compiled_once]
    pub async fn flush_all(&self) -> Result<(), FsError> {
        let committed = self.commit_all().await;
        let tidying = async {
            self.mount.access_times.commit(self.cluster(), true).await;
            self.reclaimer.release_unlinked().await;
        };
        let _ = tokio::time::timeout(TIDYING_TIME_MAX, tidying).await;
        self.write_back.tidy_save().await;
        committed.and(self.write_back.report_to_unmount(true))
    }

    /// Commits all deferred changes and dirty data, and returns the first failure. Failures are still
    /// reported to the affected handles.
    #[quorumfs_macros::compiled_once]
    pub async fn commit_all(&self) -> Result<(), FsError> {
        let queue = self.write_back.commit_queue().await;
        let commit =
            |open_inode| async move { self.committer.commit(&open_inode, Scope::Everything).await }.boxed();
        // Collected first, because the compiler cannot prove that a stream with this closure is `Send`.
        let commits: Vec<_> = self.mount.dirty.open_inodes().into_iter().map(commit).collect();
        let results = stream::iter(commits)
            .buffer_unordered(CONCURRENT_COMMITS_MAX)
            .collect::<Vec<_>>()
            .await;
        queue.and(results.into_iter().collect())
    }

    /// Like [`Filesystem::commit_all`], but also fails, once, if a change was rejected earlier. For a caller
    /// who `may_unmount`, this takes the place of the report to the unmount.
    #[quorumfs_macros::compiled_once]
    pub async fn sync_all(&self, may_unmount: bool) -> Result<(), FsError> {
        let committed = self.commit_all().await;
        committed.and(self.write_back.report_to_sync_all(may_unmount))
    }

    /// Commits queue entries and dirty bytes that are older than [`FsOptions::dirty_age_ms`], and access
    /// times that are due. Returns whether entries or dirty bytes remain.
    async fn commit_old_changes(self: Arc<Self>) -> bool {
        if !self.mount.open.is_empty() {
            // Without this, changes that other clients make after this mount's return would count as
            // conflicts.
            let _repeated = without_time_limit(self.mount.validate()).await;
        }
        let dirty_age = Duration::from_millis(self.mount.options.dirty_age_ms);
        for open_inode in self.mount.dirty.open_inodes() {
            let dirty_since = open_inode.state.lock().pending().dirty_since();
            if dirty_since.is_some_and(|since| since.elapsed() >= dirty_age) {
                self.committer
                    .commit_in_background(&open_inode, Scope::Everything);
            }
        }
        if let Some(old) = Instant::now().checked_sub(dirty_age) {
            self.write_back.commit_old_entries(old).await;
        }
        self.write_back.tidy_save().await;
        self.mount.access_times.commit(self.cluster(), false).await;
        // In this order, because the data of a dirty file becomes an entry without another notification.
        !self.mount.dirty.is_empty() || !self.mount.leases.lock().queue.is_empty()
    }

    /// Starts a worker that runs `work` four times within [`FsOptions::dirty_age_ms`], from a notification of
    /// `added` until `work` returns that nothing remains. It holds no strong reference between two runs, and
    /// ends when the filesystem is dropped.
    fn start_worker<Work: Future<Output = bool> + Send + 'static>(
        self: &Arc<Self>,
        tasks: &Arc<Tasks>,
        name: &'static str,
        added: &Arc<Notify>,
        work: fn(Arc<Self>) -> Work,
    ) {
        let period = tick_period(&self.mount.options);
        tasks
            .worker(name, &(Arc::downgrade(self), Arc::clone(added)))
            .now_and_every(period.max(IDLE_INTERVAL))
            .on_notify(|(_, added)| added)
            .gathering(period)
            .start(move |(weak, _)| async move {
                let Some(filesystem) = weak.upgrade() else {
                    return Ok(Step::Done);
                };
                Ok(if work(filesystem).await {
                    Step::Rest(period)
                } else {
                    Step::Idle
                })
            });
    }

    /// Connects the kernel, which knows of uses of an inode other than open files. Without it, only open
    /// files keep an inode alive.
    pub fn set_kernel_inodes(&self, kernel: Arc<dyn KernelInodes>) {
        self.reclaimer.set_kernel(kernel);
        self.mount.recent_lookups.allow_opens_without_lookup();
    }
}

pub(crate) fn tick_period(options: &FsOptions) -> Duration {
    Duration::from_millis((options.dirty_age_ms / 4).max(TICK_MS_MIN))
}

/// Receives lease recalls and other requests from the cluster. The reference is weak, because the filesystem
/// owns the cluster client.
pub(crate) struct Recalls(pub(crate) Weak<Filesystem>);

impl LeaseHolder for Recalls {
    fn recall(&self, index: u64, recalled: &[ChangedInode]) -> BoxFuture<'static, Vec<InodeNumber>> {
        self.recall_updating(index, recalled, &[])
    }

    fn take_extras(&self, lease: u64, extras: Vec<quorumfs_proto::extras::InodeExtras>) {
        if let Some(filesystem) = self.0.upgrade() {
            filesystem.mount.leases.keep_extras(lease, extras);
        }
    }

    fn parents(&self, inodes: &[InodeNumber]) -> Vec<(InodeNumber, InodeNumber)> {
        let Some(filesystem) = self.0.upgrade() else {
            return Vec::new();
        };
        // A directory that was only prefetched must not stay leased because its siblings are in use.
        let inodes = filesystem.metadata.prefetcher.without_unused_leases(inodes);
        let view = &filesystem.mount.leases.lock().view;
        let cached = inodes.iter().filter_map(|inode| view.peek_attributes(*inode));
        cached
            .filter(|cached| cached.kind == FileKind::Directory)
            .map(|directory| (directory.inode, directory.parent))
            .collect()
    }

    fn recall_updating(
        &self,
        index: u64,
        recalled: &[ChangedInode],
        updated: &[Attributes],
    ) -> BoxFuture<'static, Vec<InodeNumber>> {
        let Some(filesystem) = self.0.upgrade() else {
            return std::future::ready(Vec::new()).boxed();
        };
        let (mut released, is_deferred) = {
            let leased = &mut *filesystem.mount.leases.lock();
            let is_deferred = recalled
                .iter()
                .any(|recalled| leased.queue.changes(recalled.inode));
            (leased.view.recall(index, recalled, updated), is_deferred)
        };
        // A deferred removal needs no write lease on its file. No other session may get that lease before the
        // removal is committed, or the two write-back queues could deadlock.
        let committed = OptionFuture::from(is_deferred.then(|| filesystem.write_back.drain_queue()));
        let forgotten = OptionFuture::from(
            filesystem
                .mount
                .leases
                .kernel()
                .map(|kernel| kernel.recall(index, recalled)),
        );
        let both = join(forgotten, committed).map(move |(forgotten, _)| {
            released.retain(|inode| {
                forgotten
                    .as_ref()
                    .is_none_or(|forgotten| forgotten.contains(inode))
            });
            released
        });
        both.boxed()
    }

    fn forget_all(&self) -> BoxFuture<'static, bool> {
        let forgotten = self.0.upgrade().and_then(|filesystem| {
            filesystem.mount.leases.lock().view.clear();
            Some(filesystem.mount.leases.kernel()?.forget_all())
        });
        forgotten.unwrap_or_else(|| std::future::ready(true).boxed())
    }

    fn commit_all(&self) -> BoxFuture<'static, ()> {
        let filesystem = self.0.upgrade();
        // Spawned, because a commit must not be dropped halfway.
        let committing = quorumfs_runtime::spawn(async move {
            let filesystem = filesystem?;
            let files = filesystem.mount.open.handles().into_iter().map(|(_, file)| file);
            filesystem.pages.write_back_mappings(files.collect()).await;
            // The response tells the leader that all closed files are committed, so the timeout of calls must
            // not end this wait.
            filesystem.write_back.drain_queue().await;
            filesystem.commit_all().await.ok()
        });
        committing.map(drop).boxed()
    }

    fn take_report(&self, report: Report<'_>) {
        if let Some(filesystem) = self.0.upgrade() {
            filesystem.mount.take_report(report);
        }
    }

    fn in_use(&self, files: &[InodeNumber]) -> Vec<InodeNumber> {
        let Some(filesystem) = self.0.upgrade() else {
            return Vec::new();
        };
        // In this order, because an open acquires its inode first and checks for a doubt second.
        filesystem.mount.recent_lookups.doubt(files);
        let mut used = files.to_vec();
        used.retain(|file| {
            filesystem.mount.open.may_be_written(*file) || filesystem.mount.lock_table.is_locked(*file)
        });
        filesystem.mount.recent_lookups.trust(&used);
        used
    }
}
