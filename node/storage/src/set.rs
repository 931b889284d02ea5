//! Presents the chunk stores of a node as one. The methods behave like those of [`ContentStore`].
//!
//! Invariants:
//! - A chunk is held if a store that is in service holds it. A lookup never misses a chunk because it is
//!   moving.
//! - While a disk [is opening](Disks::is_opening), a chunk that is not held may be on it, so no read reports
//!   a chunk as not found. The generation increases after each opening, however it ends.
//! - The home store opens like any other, but then stays in service.
//! - A chunk may be in several stores. Discards go to all of them, and only [`Disks::drop_moved`] removes a
//!   single copy.
//! - Methods that are not documented as blocking do no I/O on the caller's thread.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::mem::DropGuard;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use quorumfs_content::{
    Activity, ChunkPlace, ContentError, ContentStore, FlushCounts, Quarantined, Rewritten, Space,
};
use quorumfs_planner::gate::{self, Discard};
use quorumfs_proto::{Chunk, ChunkId, ChunkRange, Sha256};
use tokio::sync::watch;

use super::admission::STORE_DIRECTORY;
use super::errors::ErrorCounts;
use super::pacer::{Pace, Pacer, RateLimit};
use super::status::{DiskState, DiskStatus};
use super::store::{REMAINDER_BYTES, STALLED_TICKS, Store};

/// Smaller chunks prefer the home store, because a hard disk would spend its time seeking for them.
pub(super) const SMALL_BYTES: u32 = 64 << 10;
/// Maximum number of duplicates that wait for the mover. It finds the others after the next start.
const DUPLICATES_MAX: usize = 1 << 16;
const READ_ONLY_ADVICE: &str = "if `dmesg` shows errors, run `quorumfs disk drain --wait` and `quorumfs disk forget`; otherwise \
     correct its mount options or the systemd unit's ReadWritePaths, and run `quorumfs disk add`";

/// Chunks that may be in several stores, and wait for the mover.
#[derive(Default)]
pub(super) struct Duplicates(Mutex<BTreeSet<ChunkId>>);

impl Duplicates {
    pub fn add(&self, id: ChunkId) {
        let mut ids = self.0.lock();
        if ids.len() < DUPLICATES_MAX {
            ids.insert(id);
        }
    }

    pub fn take(&self) -> Vec<ChunkId> {
        Vec::from_iter(std::mem::take(&mut *self.0.lock()))
    }
}

/// The chunk stores of a node.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Disks {
    /// The data directory.
    pub(super) data: PathBuf,
    /// Empty while the home store opens. It is set with `stores` locked.
    pub(super) home: OnceLock<Arc<Store>>,
    home_pacer: Arc<Pacer>,
    generation: watch::Sender<u64>,
    /// The open stores, home first. A lookup holds the lock until it has seen them all; nobody holds it
    /// during I/O.
    stores: RwLock<Vec<Arc<Store>>>,
    /// The added disks without an open store, each with its problem. Locked after `stores`.
    pub(super) absent: Mutex<BTreeMap<PathBuf, (DiskState, String)>>,
    /// The disks that are being opened, each with its space, which is zero until it has been measured. Locked
    /// after `absent`.
    opening: watch::Sender<BTreeMap<PathBuf, Space>>,
    pub(super) duplicates: Arc<Duplicates>,
    /// Keeps discards from removing the copy on which [`Disks::drop_moved`] relies.
    discarding: Mutex<()>,
    /// The counts of closed stores, so that the totals never decrease. Locked after `stores`.
    closed_counts: Mutex<FlushCounts>,
    /// The bad replicas that were found on each disk. Locked last.
    pub errors: Mutex<ErrorCounts>,
    /// The bytes that [`Disks::put_within`] is writing.
    claimed_bytes: AtomicU64,
    /// The space that the home store will need for the data in the log, once it is open.
    promised_bytes: AtomicU64,
}

impl Disks {
    /// Returns the disks of a node with the data directory `data`, whose home store is opening.
    pub fn new(data: &Path) -> Arc<Disks> {
        Arc::new(Disks {
            data: data.to_path_buf(),
            home: OnceLock::new(),
            home_pacer: Arc::default(),
            generation: watch::Sender::new(0),
            stores: RwLock::default(),
            absent: Mutex::default(),
            opening: watch::Sender::new(BTreeMap::from([(data.to_path_buf(), Space::default())])),
            duplicates: Arc::default(),
            discarding: Mutex::default(),
            errors: Mutex::default(),
            claimed_bytes: AtomicU64::new(0),
            promised_bytes: AtomicU64::new(0),
            closed_counts: Mutex::new(FlushCounts { flushes: 0, puts: 0 }),
        })
    }

    /// Puts the home store into service. Blocking.
    pub fn attach_home(&self, content: Arc<ContentStore>) {
        self.attach(Store::new(
            self.data.clone(),
            content,
            true,
            self.home_pacer(),
            self.generation.clone(),
        ));
    }

    /// Returns the store in the data directory, unless it is opening.
    pub fn home(&self) -> Option<&Arc<ContentStore>> {
        self.home.get().map(|home| &home.content)
    }

    /// Returns the store in the data directory, with its reader threads.
    ///
    /// # Errors
    /// [`ContentError::Opening`].
    pub fn home_store(&self) -> Result<Arc<Store>, ContentError> {
        self.require_home().cloned()
    }

    /// Returns a directory on the filesystem of the home store, which may not have created its own yet.
    /// Blocks on the home disk.
    pub(super) fn home_directory(&self) -> PathBuf {
        let directory = self.data.join(STORE_DIRECTORY);
        if directory.is_dir() {
            directory
        } else {
            self.data.clone()
        }
    }

    /// Returns the pacer of the disk that has the metadata.
    pub fn home_pacer(&self) -> Arc<Pacer> {
        self.home_pacer.clone()
    }

    /// Returns the pacer of the disk that has `id`, or else that of the home disk.
    pub fn pacer_of(&self, id: ChunkId) -> Arc<Pacer> {
        self.store_of(id)
            .map_or_else(|_| self.home_pacer(), |store| store.pacer.clone())
    }

    /// Returns a counter that increases whenever a disk enters or leaves service, or finishes a write that
    /// nobody waits for any more, so that chunks may have appeared or vanished unnoticed.
    pub fn generation(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }

    /// Prepares the store of an added disk for [`Disks::attach`]. Blocking.
    pub(super) fn new_store(&self, path: &Path, content: ContentStore) -> Arc<Store> {
        Store::new(
            path.to_path_buf(),
            Arc::new(content),
            false,
            Arc::default(),
            self.generation.clone(),
        )
    }

    pub(super) fn attach(&self, store: Arc<Store>) {
        let mut stores = self.stores.write();
        self.absent.lock().remove(&store.path);
        if store.is_home() {
            self.home.get_or_init(|| store.clone());
            stores.insert(0, store.clone());
        } else {
            stores.push(store.clone());
        }
        self.opening
            .send_if_modified(|disks| disks.remove(&store.path).is_some());
        drop(stores);
        store.next_generation();
    }

    /// Marks the disk at `path` as opening, if it is absent.
    pub(super) fn begin_opening(&self, path: &Path) {
        let absent = self.absent.lock();
        if absent.contains_key(path) {
            self.opening.send_modify(|disks| {
                disks.entry(path.into()).or_default();
            });
        }
    }

    /// Records the space of the disk at `path`, if it is opening.
    pub(super) fn note_opening_space(&self, path: &Path, space: Space) {
        self.opening.send_modify(|disks| {
            disks.entry(path.into()).and_modify(|known| *known = space);
        });
    }

    /// Records that `bytes` of data wait in the log for the home store. While that store opens, their space
    /// does not count as free: until the data is copied, it cannot be read, and the log cannot be purged.
    pub fn note_data_in_log(&self, bytes: u64) {
        // As much again is a margin for the store's overhead, and for the writes between two measurements.
        self.promised_bytes
            .store(bytes.saturating_mul(2), Ordering::Relaxed);
    }

    /// Ends the opening of a disk that was not attached.
    pub(super) fn end_opening(&self, path: &Path) {
        if self
            .opening
            .send_if_modified(|disks| disks.remove(path).is_some())
        {
            self.generation.send_modify(|generation| *generation += 1);
        }
    }

    /// Whether the chunks of some disk are not known yet, and its space cannot be used. Call it before the
    /// lookups whose misses are to count.
    pub fn is_opening(&self) -> bool {
        !self.opening.borrow().is_empty()
    }

    /// Like [`Disks::is_opening`], but fails with an error that names such a disk.
    pub fn require_opened(&self) -> Result<(), ContentError> {
        match self.opening.borrow().keys().next() {
            Some(disk) => Err(ContentError::Opening { disk: disk.clone() }),
            None => Ok(()),
        }
    }

    fn require_home(&self) -> Result<&Arc<Store>, ContentError> {
        self.home.get().ok_or_else(|| ContentError::Opening {
            disk: self.data.clone(),
        })
    }

    /// Waits until no disk is opening.
    #[quorumfs_macros::compiled_once]
    pub async fn opened(&self) {
        // The sender lives as long as `self`.
        let _ = self.opening.subscribe().wait_for(BTreeMap::is_empty).await;
    }

    /// Removes and returns the stores that were taken out. Their disks are listed as failed.
    pub(super) fn detach_failed(&self) -> Vec<Arc<Store>> {
        if self.stores.read().iter().all(|store| store.is_in_service()) {
            return Vec::new();
        }
        let mut stores = self.stores.write();
        let failed = Vec::from_iter(stores.extract_if(.., |store| !store.is_in_service()));
        for store in &failed {
            let problem = status_of(store).problem.unwrap_or_default();
            self.absent
                .lock()
                .insert(store.path.clone(), (DiskState::Failed, problem));
            add_counts(&mut self.closed_counts.lock(), store);
        }
        failed
    }

    /// Returns the stores that are in service, home first.
    pub(super) fn stores(&self) -> Vec<Arc<Store>> {
        Vec::from_iter(in_service(&self.stores.read()).cloned())
    }

    fn find<T>(&self, look: impl FnMut(&Arc<Store>) -> Option<T>) -> Option<T> {
        in_service(&self.stores.read()).find_map(look)
    }

    fn sum(&self, of: impl Fn(&ContentStore) -> u64) -> u64 {
        in_service(&self.stores.read())
            .map(|store| of(&store.content))
            .sum()
    }

    /// Returns the stores of the added disks that are in service.
    pub(super) fn added_stores(&self) -> Vec<Arc<Store>> {
        let mut stores = self.stores();
        stores.retain(|store| !store.is_home());
        stores
    }

    /// Whether no added disk has an open store.
    pub(super) fn is_single(&self) -> bool {
        self.stores.read().iter().all(|store| store.is_home())
    }

    /// Returns the store that has `id`, or else the home store. The chunk may move before it is read.
    ///
    /// # Errors
    /// [`ContentError::Opening`] in place of the home store.
    pub fn store_of(&self, id: ChunkId) -> Result<Arc<Store>, ContentError> {
        if !self.is_single()
            && let Some(store) = self.find(|store| store.content.contains(id).then(|| store.clone()))
        {
            return Ok(store);
        }
        self.home_store()
    }

    /// Whether a store has `id` and has flushed it.
    pub fn holds(&self, id: ChunkId) -> bool {
        in_service(&self.stores.read()).any(|store| store.content.holds(id))
    }

    /// Whether a store has `id`, flushed or not.
    pub fn contains(&self, id: ChunkId) -> bool {
        in_service(&self.stores.read()).any(|store| store.content.contains(id))
    }

    /// Returns the disk that has a quarantined replica of `id`.
    pub fn quarantined_on(&self, id: ChunkId) -> Option<PathBuf> {
        self.find(|store| store.content.is_quarantined(id).then(|| store.path.clone()))
    }

    /// Whether the node may have any replica, even one that is quarantined or on an absent disk.
    pub fn may_have_replicas(&self) -> bool {
        self.sum(|content| content.counts().0 + content.quarantined_count() as u64) > 0 || self.lacks_disk()
    }

    /// Whether a disk is opening, is missing or has failed.
    pub fn lacks_disk(&self) -> bool {
        let stores = self.stores.read();
        !stores.iter().all(|store| store.is_in_service())
            || !self.absent.lock().is_empty()
            || self.home.get().is_none()
    }

    /// Returns the number of stores that have `id`.
    pub(super) fn copies(&self, id: ChunkId) -> u64 {
        self.sum(|content| content.contains(id).into())
    }

    /// Returns the length of `id`, if it is here.
    pub fn length(&self, id: ChunkId) -> Option<u32> {
        self.find(|store| store.content.length(id))
    }

    /// Returns up to `max` ids above `after`, ascending.
    pub fn ids_after(&self, after: Option<ChunkId>, max: usize) -> Vec<ChunkId> {
        let page = |store: &Arc<Store>| store.content.ids_after(after, max);
        let mut ids = Vec::from_iter(in_service(&self.stores.read()).flat_map(page));
        ids.sort();
        ids.dedup();
        ids.truncate(max);
        ids
    }

    /// Writes `chunk`; it is on a disk when this returns. If a disk is full, fails or stalls, the next one is
    /// tried.
    #[quorumfs_macros::compiled_once]
    pub async fn put(&self, chunk: Chunk) -> Result<(), ContentError> {
        // The leader learns too late that a burst has reached the space that is kept for the log.
        if self.is_opening() && self.home.get().is_some() && !self.holds(chunk.id()) {
            return self.put_within(self.known_space().space_bytes, chunk).await;
        }
        if self.is_single() {
            return self.require_home()?.put(chunk).await;
        }
        self.put_on_any(chunk).await
    }

    async fn put_on_any(&self, chunk: Chunk) -> Result<(), ContentError> {
        let id = chunk.id();
        if self.holds(id) {
            return Ok(());
        }
        // Boxed, so that the futures of a node with one disk stay small.
        Box::pin(self.put_on_one_of(self.stores(), chunk)).await?;
        if self.copies(id) > 1 {
            self.duplicates.add(id);
        }
        Ok(())
    }

    /// Whether recovery may store another `bytes`. While a disk is absent, its chunks must not take the
    /// headroom of the home disk, which is usually the system disk.
    pub fn has_room_to_recover(&self, bytes: u64) -> bool {
        !self.lacks_disk()
            || self.bytes_above_headroom() >= bytes + self.claimed_bytes.load(Ordering::Relaxed)
    }

    fn bytes_above_headroom(&self) -> u64 {
        let room = |store: &Arc<Store>| store.free_bytes().saturating_sub(store.headroom_bytes());
        self.stores().iter().map(room).sum()
    }

    /// Like [`Disks::put`], for a chunk that recovery has fetched. Fails unless there
    /// [is room](Disks::has_room_to_recover).
    #[quorumfs_macros::compiled_once]
    pub async fn put_recovered(&self, chunk: Chunk) -> Result<(), ContentError> {
        if !self.lacks_disk() {
            return self.put(chunk).await;
        }
        self.put_within(self.bytes_above_headroom(), chunk).await
    }

    /// Writes `chunk` if it fits into `room_bytes` beside the other chunks that are being written this way.
    async fn put_within(&self, room_bytes: u64, chunk: Chunk) -> Result<(), ContentError> {
        let bytes = u64::from(chunk.length());
        let claimed_bytes = self.claimed_bytes.fetch_add(bytes, Ordering::Relaxed);
        let _claimed = DropGuard::new((), |()| {
            _ = self.claimed_bytes.fetch_sub(bytes, Ordering::Relaxed)
        });
        if claimed_bytes + bytes > room_bytes {
            return Err(ContentError::NoSpace);
        }
        // Even with one store left, this path deducts each chunk from the measured space.
        self.put_on_any(chunk).await
    }

    /// Writes `chunk` to the most suitable of `stores`, and returns that store.
    pub(super) async fn put_on_one_of(
        &self,
        mut stores: Vec<Arc<Store>>,
        chunk: Chunk,
    ) -> Result<Arc<Store>, ContentError> {
        // While the home store opens, the node is not known to be full.
        let mut failure = self.require_home().err().unwrap_or(ContentError::NoSpace);
        stores.retain(|store| !store.is_retiring());
        while let Some(at) = choose(&stores, &chunk) {
            let store = stores.remove(at);
            let has_alternative = stores.iter().any(|other| other.spare_bytes() > 0);
            let target = store.clone();
            let copy = chunk.clone();
            let mut put = Box::pin(async move { target.put(copy).await });
            let ended = tokio::select! {
                biased;
                result = &mut put => Some(result),
                () = store.silent_for(STALLED_TICKS), if has_alternative => None,
            };
            let Some(result) = ended else {
                let duplicates = self.duplicates.clone();
                let id = chunk.id();
                let others = stores.clone();
                let late = store.clone();
                quorumfs_runtime::spawn(async move {
                    if put.await.is_ok() {
                        duplicates.add(id);
                        // If the chunk was deleted meanwhile, it has now reappeared, like the chunks of a
                        // disk that returns.
                        if !others.iter().any(|other| other.content.contains(id)) {
                            late.next_generation();
                        }
                    }
                });
                // The store is chosen again if all others reject the chunk.
                stores.push(store);
                continue;
            };
            match result {
                // A drain that began meanwhile may already have found the disk empty.
                _ if store.is_retiring() => {}
                Ok(()) => return Ok(store),
                Err(ContentError::NoSpace) => {}
                Err(error) if store.is_in_service() => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// Reads the verified blocks of `id` that contain the range: from memory, or on a thread of the chunk's
    /// disk.
    #[quorumfs_macros::compiled_once]
    pub async fn read_async(
        &self,
        id: ChunkId,
        offset: u32,
        length: u32,
    ) -> Result<ChunkRange, ContentError> {
        loop {
            let opened = self.require_opened();
            let store = self.store_of(id)?;
            if let Some(range) = store.read_cached(id, offset, length) {
                return Ok(range);
            }
            match store.read(move |content| content.read(id, offset, length)).await {
                Err(error) if self.must_look_again(id, &store, &error) => {}
                Err(missing @ ContentError::NotFound { .. }) => return opened.and(Err(missing)),
                result => return result,
            }
        }
    }

    /// Reads all of `id` from its disk and checks it. Returns digest and length. Blocking.
    pub fn verify(&self, id: ChunkId) -> Result<(Sha256, u32), ContentError> {
        loop {
            let opened = self.require_opened();
            let store = self.store_of(id)?;
            match store.inspect(move |content| content.verify(id)) {
                Err(error) if self.must_look_again(id, &store, &error) => {}
                Err(missing @ ContentError::NotFound { .. }) => return opened.and(Err(missing)),
                result => return result,
            }
        }
    }

    /// See [`ContentStore::differs`].
    #[quorumfs_macros::compiled_once]
    pub async fn differs(&self, id: ChunkId, sha256: Sha256, length: u32) -> bool {
        if !self.contains(id) {
            return false;
        }
        let Ok(store) = self.store_of(id) else {
            return false;
        };
        store
            .read(move |content| Ok(content.differs(id, sha256, length)))
            .await
            .unwrap_or(false)
    }

    fn must_look_again(&self, id: ChunkId, store: &Store, error: &ContentError) -> bool {
        !store.is_in_service() || (matches!(error, ContentError::NotFound { .. }) && self.contains(id))
    }

    /// Returns the location of `id`, if a mount on this machine may read it from there.
    #[quorumfs_macros::compiled_once]
    pub async fn place(&self, id: ChunkId, offset: u32, length: u32) -> Option<ChunkPlace> {
        let store = self.store_of(id).ok().filter(|store| store.shares_locations())?;
        store
            .read(move |content| content.place(id, offset, length))
            .await
            .ok()
    }

    /// Blocks until all chunks that are here are on disk.
    pub fn sync(&self) -> Result<(), ContentError> {
        self.stores()
            .iter()
            .filter(|store| !store.content.is_read_only())
            .try_for_each(|store| store.change(ContentStore::sync))
    }

    /// Seals the open segments of all disks at the same time, so that a hanging one delays no other.
    #[quorumfs_macros::compiled_once]
    pub async fn seal(&self) {
        let mut stores = self.stores();
        stores.retain(|store| !store.content.is_read_only());
        let seal = |store: Arc<Store>| {
            quorumfs_runtime::blocking(move || {
                if let Err(error) = store.change(ContentStore::seal) {
                    tracing::warn!(%error, "cannot seal the open segments; the next start scans them");
                }
            })
        };
        futures::future::join_all(stores.into_iter().map(seal)).await;
    }

    /// See [`ContentStore::take_torn`].
    pub fn take_torn(&self) -> Vec<ChunkId> {
        Vec::from_iter(self.stores().iter().flat_map(|store| store.content.take_torn()))
    }

    /// Discards chunks from all stores, and returns the number of bytes freed. Fails if a silent disk keeps
    /// some. Blocking.
    pub fn discard(&self, permit: &Discard) -> Result<u64, ContentError> {
        let _discarding = self.discarding.lock();
        let mut result = Ok(0);
        for store in self.stores() {
            let permit = permit.only(|id| store.content.has_record(id));
            if !permit.chunks().is_empty() {
                let freed = store.discard(permit);
                if store.is_in_service() {
                    result = result.and_then(|bytes| Ok(bytes + freed?));
                }
            }
        }
        result
    }

    /// Discards chunks from `source`, each only if the store beside it, which has a good copy, still holds
    /// it. Blocking.
    pub(super) fn drop_moved(
        &self,
        source: &Arc<Store>,
        mut moved: Vec<(ChunkId, Arc<Store>)>,
    ) -> Result<u64, ContentError> {
        // Wait for the lookups that may have passed a target before it had its copy.
        drop(self.stores.write());
        let _discarding = self.discarding.lock();
        moved.retain(|(id, target)| {
            target.is_in_service() && !target.content.is_read_only() && target.content.holds(*id)
        });
        let ids = Vec::from_iter(moved.into_iter().map(|(id, _)| id));
        source
            .discard(gate::moved(ids.clone()))
            .inspect_err(|_| ids.iter().for_each(|id| self.duplicates.add(*id)))
    }

    /// Rechecks each copy of `id`, and quarantines the bad ones; see [`ContentStore::quarantine`]. Blocking.
    pub fn quarantine(&self, id: ChunkId, named: Option<Sha256>) -> Result<Quarantined, ContentError> {
        let mut result = Ok(Quarantined::NotHeld);
        for store in self.stores().iter().filter(|store| store.content.contains(id)) {
            let found = store.change(move |content| content.quarantine(id, named));
            if !matches!(result, Ok(Quarantined::Quarantine)) {
                result = found;
            }
        }
        result
    }

    /// Reads the quarantined replicas of `id` again; see [`ContentStore::reinstate`]. Blocking.
    pub fn reinstate(&self, id: ChunkId, named: Option<Sha256>) -> bool {
        let mut stores = self.stores();
        stores.retain(|store| store.content.is_quarantined(id));
        // A disk that fails in another way keeps its replica in quarantine too.
        stores.iter().any(|store| {
            store
                .inspect(move |content| content.reinstate(id, named))
                .unwrap_or(false)
        })
    }

    /// Searches the quarantined files of all disks; see [`ContentStore::salvage_again`]. Blocking.
    pub fn salvage_again(&self, lost: &BTreeSet<ChunkId>) -> u64 {
        let salvage = |store: &Arc<Store>| {
            let lost = lost.clone();
            let salvaged = store.change(move |content| content.salvage_again(&lost));
            salvaged.inspect_err(|error| tracing::debug!(%error, "cannot search the quarantined files"))
        };
        self.stores().iter().flat_map(salvage).sum()
    }

    /// Rewrites about `budget_bytes` of sparse segments on each disk, and also returns the time to rest at
    /// `bytes_per_s`. Fails only if nothing was done. Blocking.
    pub fn rewrite_sparse(
        &self,
        budget_bytes: u64,
        bytes_per_s: u64,
        activity: Activity,
    ) -> Result<(Rewritten, Duration), ContentError> {
        let mut all = Rewritten::default();
        let mut rest = Duration::ZERO;
        let mut failure = None;
        for store in self
            .stores()
            .iter()
            .filter(|store| !store.is_retiring() && !store.is_stalled())
        {
            let began = Instant::now();
            match store.rewrite_sparse(budget_bytes, activity) {
                Ok(done) => {
                    let pace = Pace::Rate(&mut RateLimit::new(bytes_per_s), done.moved_bytes);
                    rest += store.pacer.book(Instant::now(), began.elapsed(), pace);
                    all.segments += done.segments;
                    all.moved_bytes += done.moved_bytes;
                    all.freed_bytes += done.freed_bytes;
                    all.damaged.extend(done.damaged);
                }
                Err(error) if store.is_in_service() && !store.is_retiring() => failure = Some(error),
                Err(_) => {}
            }
        }
        match failure {
            Some(error) if all == Rewritten::default() => Err(error),
            _ => Ok((all, rest)),
        }
    }

    /// Returns the number of chunks and the bytes of their payloads.
    pub fn counts(&self) -> (u64, u64) {
        let add = |sum: (u64, u64), (chunks, bytes): (u64, u64)| (sum.0 + chunks, sum.1 + bytes);
        in_service(&self.stores.read())
            .map(|store| store.content.counts())
            .fold((0, 0), add)
    }

    /// Returns the bytes that the stores in service have stored or discarded. The sum decreases when a disk
    /// leaves service.
    pub fn turnover_bytes(&self) -> u64 {
        self.sum(ContentStore::turnover_bytes)
    }

    /// Returns the approximate memory of the indexes.
    pub fn index_bytes(&self) -> u64 {
        self.sum(ContentStore::index_bytes)
    }

    /// Returns the counts of flushes and puts.
    pub fn flush_counts(&self) -> FlushCounts {
        let stores = self.stores.read();
        let mut counts = *self.closed_counts.lock();
        stores.iter().for_each(|store| add_counts(&mut counts, store));
        counts
    }

    /// Returns the files that were quarantined because they are partly unreadable. Blocks on the home disk.
    pub fn quarantined_files(&self) -> Vec<PathBuf> {
        let mut files = self
            .home()
            .map(|home| home.quarantined_files())
            .unwrap_or_default();
        for store in self.added_stores() {
            files.extend_from_slice(&store.observed.lock().quarantined_files);
        }
        files
    }

    /// Measures the home disk, and returns [`Self::known_space`]. Blocks on that disk.
    pub fn space(&self) -> Result<Space, ContentError> {
        self.home_space()?;
        Ok(self.known_space())
    }

    /// Measures the home disk, even while its store opens. Blocks on that disk.
    pub fn home_space(&self) -> Result<Space, ContentError> {
        if let Some(home) = self.home.get() {
            return home.measure();
        }
        let space = ContentStore::space_before_opening(&self.home_directory())?;
        self.note_opening_space(&self.data, space);
        Ok(space)
    }

    /// Returns the space of the disks that accept chunks, less what the draining disks will need of it. The
    /// chunks that were stored since a disk's last measurement are deducted.
    pub fn known_space(&self) -> Space {
        let home = self.home.get();
        let mut all = home.map(|home| home.observed.lock().space).unwrap_or_default();
        let mut draining_bytes = 0;
        for store in self.added_stores() {
            if store.is_draining() {
                draining_bytes += store.content.counts().1;
            }
            if store.is_retiring() {
                continue;
            }
            let space = store.observed.lock().space;
            all.capacity_bytes += space.capacity_bytes;
            all.available_bytes += space.available_bytes;
            all.space_bytes += store.free_bytes();
        }
        // Chunks wait for an opening disk before they leave the log and the metadata without space.
        let kept_bytes = u64::from(self.is_opening()) * home.map_or(0, |home| home.headroom_bytes() / 2);
        all.space_bytes = all.space_bytes.saturating_sub(draining_bytes + kept_bytes);
        all
    }

    /// Returns the part of [`Self::known_space`] that is free on the home disk.
    pub fn home_free_bytes(&self) -> u64 {
        self.home.get().map_or(0, |home| home.free_bytes())
    }

    /// Returns the status of each disk: home first, and the others by path.
    pub fn list(&self) -> Vec<DiskStatus> {
        let stores = self.stores.read();
        let opening = self.opening.borrow().clone();
        let home = opening.get(&self.data).filter(|_| self.home.get().is_none());
        let promised_bytes = self.promised_bytes.load(Ordering::Relaxed);
        let mut list = Vec::from_iter(home.map(|space| DiskStatus {
            is_home: true,
            ..opening_status(&self.data, space, promised_bytes)
        }));
        list.extend(stores.iter().map(|store| status_of(store)));
        let absent = self.absent.lock();
        for (path, (state, problem)) in absent.iter() {
            list.push(if let Some(space) = opening.get(path) {
                opening_status(path, space, REMAINDER_BYTES)
            } else {
                absent_status(path, *state, Some(problem.clone()))
            });
        }
        list[1..].sort_by(|one, other| one.path.cmp(&other.path));
        let errors = self.errors.lock();
        list.iter_mut().for_each(|disk| errors.describe(disk));
        list
    }
}

fn in_service(stores: &[Arc<Store>]) -> impl Iterator<Item = &Arc<Store>> {
    stores.iter().filter(|store| store.is_in_service())
}

fn add_counts(sum: &mut FlushCounts, store: &Store) {
    let counts = store.content.flush_counts();
    sum.flushes += counts.flushes;
    sum.puts += counts.puts;
}

/// Returns the position of the store that should get `chunk`; `None` if there is no store.
fn choose(stores: &[Arc<Store>], chunk: &Chunk) -> Option<usize> {
    let is_writing_it = |store: &Arc<Store>| store.content.contains(chunk.id()) && !store.is_stalled();
    if let Some(at) = stores.iter().position(is_writing_it) {
        return Some(at);
    }
    let weights = Vec::from_iter(stores.iter().map(|store| store.spare_bytes()));
    if stores.first()?.is_home() && weights[0] > 0 && chunk.length() < SMALL_BYTES {
        return Some(0);
    }
    // The draw depends on the id, so that concurrent puts of one chunk mostly agree.
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(chunk.id());
    let drawn = ((u128::from(hash) * u128::from(weights.iter().sum::<u64>())) >> 64) as u64;
    let mut sum = 0;
    let found = weights.iter().position(|weight| {
        sum += weight;
        drawn < sum
    });
    // The headroom is used last, even if that means waiting for a slow disk.
    found.or_else(|| (0..stores.len()).min_by_key(|at| (stores[*at].is_home(), stores[*at].is_stalled())))
}

/// Ticks without progress after which health no longer counts on a disk. A sleeping disk spins up in less.
const UNRESPONSIVE_TICKS: u64 = 15;

fn status_of(store: &Store) -> DiskStatus {
    if let Some(reason) = store.failure() {
        let problem = format!(
            "{reason}; repair or replace the disk and run `quorumfs disk add`, or run `quorumfs disk forget`"
        );
        return absent_status(&store.path, DiskState::Failed, Some(problem));
    }
    let is_draining = store.is_draining();
    let free_bytes = store.free_bytes();
    let (chunks, used_bytes) = store.content.counts();
    let state = match (is_draining, chunks) {
        (false, _) if store.content.is_read_only() => DiskState::ReadOnly,
        (false, _) => DiskState::Active,
        (true, 0) if store.content.quarantined_count() == 0 => DiskState::Drained,
        (true, _) => DiskState::Draining,
    };
    let observed = store.observed.lock();
    let is_silent = *store.silent_ticks.borrow() >= UNRESPONSIVE_TICKS;
    DiskStatus {
        is_silent,
        path: store.path.clone(),
        is_home: store.is_home(),
        state,
        problem: match state {
            _ if is_silent => Some("it does not respond".to_string()),
            DiskState::ReadOnly => Some(READ_ONLY_ADVICE.to_string()),
            DiskState::Draining => observed.drain_problem.clone(),
            _ => None,
        },
        capacity_bytes: observed.space.capacity_bytes,
        free_bytes,
        chunks,
        used_bytes,
        ..DiskStatus::default()
    }
}

fn opening_status(path: &Path, space: &Space, kept_bytes: u64) -> DiskStatus {
    DiskStatus {
        capacity_bytes: space.capacity_bytes,
        free_bytes: space.space_bytes.saturating_sub(kept_bytes),
        ..absent_status(path, DiskState::Opening, None)
    }
}

fn absent_status(path: &Path, state: DiskState, problem: Option<String>) -> DiskStatus {
    DiskStatus {
        path: path.to_path_buf(),
        state,
        problem,
        ..DiskStatus::default()
    }
}
