//! Moves chunks between the disks of a node: it empties draining and read-only disks, relieves the home
//! store, and removes duplicates.
//!
//! Invariants:
//! - A copy is discarded only after another store has a verified copy on disk. A crash in between leaves a
//!   duplicate.
//! - There is one mover, so two copies are never discarded in reliance on each other.
//! - The mover rests at least as long as it has worked, which leaves half of each disk's time to clients.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use quorumfs_content::ContentError;
use quorumfs_proto::{Chunk, ChunkId, Sha256};
use quorumfs_runtime::Tasks;
use quorumfs_runtime::{Step, StepResult};
use tracing::{debug, info};

use super::pacer::{Pace, Pacer};
use super::set::{Disks, SMALL_BYTES};
use super::store::Store;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The chunks of a batch are in memory together, and share their flushes.
const BATCH_BYTES: u64 = 16 << 20;
const PAGE_CHUNKS: usize = 1024;
/// A batch that took longer was held up by a hanging disk or a paused process, which is no reason to rest.
const REST_MAX: Duration = Duration::from_secs(5);
/// A drain is interrupted after this many bytes, so that the home store does not wait for hours to be
/// relieved.
const DRAIN_ROUND_BYTES: u64 = 1 << 30;
/// Minimum time between reliefs of the home store, whose freed space may show only after its segments are
/// rewritten.
const RELIEF_INTERVAL: Duration = Duration::from_secs(10);
/// Time after a drain within which other nodes usually replace the chunks that it could not read.
const REPAIR_TIME: Duration = Duration::from_secs(20);

/// Moves chunks between disks.
pub struct Mover {
    /// The disks of the node.
    pub disks: Arc<Disks>,
    /// Quarantines the bad copies of a chunk, and has it fetched again. The text is the reason.
    pub report_corrupt: Box<dyn Fn(ChunkId, String) -> BoxFuture<'static, ()> + Send + Sync>,
}

#[derive(Default)]
struct Progress {
    /// The generation of the disks that was last searched for duplicates.
    searched: Option<u64>,
    relieved_at: Option<Instant>,
}

impl Mover {
    /// Starts the mover.
    pub fn start(self, tasks: &Arc<Tasks>) {
        tasks
            .worker("disks-mover", &Arc::new(self))
            .on_change(|mover| mover.disks.generation())
            .start_with_state(Self::step);
    }

    async fn step(
        self: Arc<Self>,
        Progress {
            searched,
            relieved_at,
        }: &mut Progress,
    ) -> StepResult {
        let current = *self.disks.generation().borrow();
        // An opening disk may have the space that a drain needs.
        if self.disks.is_single() || self.disks.is_opening() {
            return Ok(Step::Idle);
        }
        if searched.replace(current) != Some(current) {
            self.remove_all_duplicates(relieved_at).await;
        }
        if !self.disks.stores().iter().any(|store| store.is_stalled()) {
            self.remove_duplicates(self.disks.duplicates.take()).await;
        }
        for store in self.disks.stores() {
            if store.is_retiring() {
                self.drain(&store).await;
            }
        }
        self.relieve_home(relieved_at).await;
        Ok(Step::Rest(POLL_INTERVAL))
    }

    pub(super) async fn drain(&self, store: &Arc<Store>) {
        if store.content.counts().0 == 0 {
            return report_unreadable(store);
        }
        let result = self.move_out(store, 0, DRAIN_ROUND_BYTES).await;
        store.observed.lock().drained_at = Some(Instant::now());
        // The watchdog decides whether a silent disk has failed. It may only be spinning up.
        let failure = result.err().filter(
            |error| !matches!(error, ContentError::Io { error, .. } if error.kind() == ErrorKind::TimedOut),
        );
        store.observed.lock().drain_problem = failure.map(|error| match error {
            ContentError::NoSpace => {
                "the node's other disks are full; add a disk, delete data, or cancel the drain with `quorumfs disk add`".to_string()
            }
            error => format!("{error}; the drain keeps trying"),
        });
        if store.is_draining() && store.content.counts().0 == 0 && store.content.quarantined_count() == 0 {
            info!(disk = %store.path.display(), "a disk is drained, and can be forgotten");
        }
    }

    /// Restores the headroom of the home store once half of it is used up. Large chunks leave first.
    pub(super) async fn relieve_home(&self, relieved_at: &mut Option<Instant>) {
        let Some(home) = self.disks.home.get() else { return };
        let free_bytes = home.free_bytes();
        let headroom_bytes = home.headroom_bytes();
        if free_bytes >= headroom_bytes / 2 || relieved_at.is_some_and(|at| at.elapsed() < RELIEF_INTERVAL) {
            return;
        }
        let elsewhere: u64 = self
            .disks
            .added_stores()
            .iter()
            .map(|store| store.free_bytes())
            .sum();
        if elsewhere == 0 {
            return;
        }
        let lacking_bytes = home.observed.lock().space.lacking_bytes;
        let mut wanted_bytes = (headroom_bytes - free_bytes + lacking_bytes).min(elsewhere);
        for length_min in [SMALL_BYTES, 0] {
            match self.move_out(home, length_min, wanted_bytes).await {
                Ok(bytes) => wanted_bytes = wanted_bytes.saturating_sub(bytes),
                Err(error) => {
                    debug!(%error, "cannot move chunks out of the data directory");
                    break;
                }
            }
        }
        *relieved_at = Some(Instant::now());
    }

    /// Moves about `bytes_max` of the chunks in `source` that have at least `length_min` bytes. Returns their
    /// size.
    async fn move_out(
        &self,
        source: &Arc<Store>,
        length_min: u32,
        bytes_max: u64,
    ) -> Result<u64, ContentError> {
        let mut after = None;
        let mut bytes = 0;
        while bytes < bytes_max && (source.is_home() || source.is_retiring()) {
            let began = Instant::now();
            let page = source.content.ids_after(after, PAGE_CHUNKS);
            if page.is_empty() {
                break;
            }
            let mut batch = Vec::new();
            let end = bytes_max.min(bytes + BATCH_BYTES);
            for id in page {
                after = Some(id);
                if let Some(length) = source.content.length(id).filter(|length| *length >= length_min) {
                    batch.push(id);
                    bytes += u64::from(length);
                }
                if bytes >= end {
                    break;
                }
            }
            self.move_batch(source, batch).await?;
            rest(&source.pacer, began).await;
        }
        Ok(bytes)
    }

    async fn move_batch(&self, source: &Arc<Store>, ids: Vec<ChunkId>) -> Result<(), ContentError> {
        let mut targets = self.disks.stores();
        targets.retain(|store| !Arc::ptr_eq(store, source) && !store.is_retiring());
        if targets.iter().all(|store| store.free_bytes() == 0) {
            return Err(ContentError::NoSpace);
        }
        let mut moved = Vec::new();
        let mut copying = Vec::new();
        for id in ids {
            // A put would rely on an existing copy without reading it.
            let existing = targets.iter().find(|store| store.content.contains(id));
            if let Some(target) = existing {
                if self.has_good_copy(target, id).await? {
                    moved.push((id, target.clone()));
                }
            } else if let Some(chunk) = self.read_verified(source, id).await? {
                let put = self.disks.put_on_one_of(targets.clone(), chunk);
                copying.push(async move { put.await.map(|target| (id, target)) });
            }
        }
        let mut result = Ok(());
        for copied in join_all(copying).await {
            match copied {
                Ok(copy) => moved.push(copy),
                Err(error) => result = Err(error),
            }
        }
        self.drop_moved(source, moved).await.and(result)
    }

    /// Removes the duplicates that a crash has left, or that were fetched while their disk was away. The
    /// latter can take hours.
    pub(super) async fn remove_all_duplicates(&self, relieved_at: &mut Option<Instant>) {
        let mut after = None;
        loop {
            let began = Instant::now();
            let mut page = self.disks.ids_after(after, PAGE_CHUNKS);
            let Some(last) = page.last() else { return };
            after = Some(*last);
            page.retain(|id| self.disks.copies(*id) > 1);
            rest(&self.disks.home_pacer(), began).await;
            self.remove_duplicates(page).await;
            self.relieve_home(relieved_at).await;
        }
    }

    /// Keeps each of these chunks on the disk with the most free space.
    async fn remove_duplicates(&self, ids: Vec<ChunkId>) {
        let mut stores = self.disks.stores();
        stores.sort_by_cached_key(|store| (store.is_retiring(), std::cmp::Reverse(store.free_bytes())));
        while let Some(source) = stores.pop() {
            let mut moved = Vec::new();
            for &id in &ids {
                let kept = stores.iter().find(|store| store.content.holds(id));
                if let (Some(kept), true) = (kept, source.content.contains(id)) {
                    let began = Instant::now();
                    if self.has_good_copy(kept, id).await.unwrap_or(false) {
                        moved.push((id, kept.clone()));
                    }
                    rest(&kept.pacer, began).await;
                }
            }
            if let Err(error) = self.drop_moved(&source, moved).await {
                debug!(%error, "cannot remove duplicate chunks");
            }
        }
    }

    async fn has_good_copy(&self, store: &Arc<Store>, id: ChunkId) -> Result<bool, ContentError> {
        let verified = store.read(move |content| content.verify(id)).await;
        Ok(self.if_intact(id, verified).await?.is_some())
    }

    async fn read_verified(&self, store: &Arc<Store>, id: ChunkId) -> Result<Option<Chunk>, ContentError> {
        let read = store.read(move |content| {
            let chunk = content.read_whole(id)?;
            if Sha256::of(chunk.payload()) != chunk.sha256() {
                let what = "it does not match its SHA-256";
                return Err(ContentError::Corrupt { id, what });
            }
            Ok(chunk)
        });
        self.if_intact(id, read.await).await
    }

    /// Returns `None` for a copy that was discarded meanwhile or is corrupt, and reports the latter.
    async fn if_intact<T>(
        &self,
        id: ChunkId,
        read: Result<T, ContentError>,
    ) -> Result<Option<T>, ContentError> {
        match read {
            Err(ContentError::NotFound { .. }) => Ok(None),
            Err(error) if error.is_corruption() => {
                (self.report_corrupt)(id, error.to_string()).await;
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    async fn drop_moved(
        &self,
        source: &Arc<Store>,
        moved: Vec<(ChunkId, Arc<Store>)>,
    ) -> Result<(), ContentError> {
        if moved.is_empty() {
            return Ok(());
        }
        let disks = self.disks.clone();
        let source = source.clone();
        let dropped = quorumfs_runtime::blocking(move || disks.drop_moved(&source, moved)).await;
        // A panic has been logged, and leaves only duplicates.
        dropped.unwrap_or(Ok(0)).map(drop)
    }
}

/// Explains why a disk that has only quarantined chunks left is not drained.
fn report_unreadable(store: &Store) {
    let count = store.content.quarantined_count();
    let mut observed = store.observed.lock();
    let is_overdue = count > 0 && observed.drained_at.is_none_or(|at| at.elapsed() >= REPAIR_TIME);
    observed.drain_problem = is_overdue.then(|| {
        format!(
            "{count} of its chunks cannot be read, and no other node has replaced them yet; keep the disk and check \
             `quorumfs status`, or give them up with `quorumfs disk forget --force`"
        )
    });
}

async fn rest(pacer: &Pacer, began: Instant) {
    pacer.rest(began.elapsed().min(REST_MAX), Pace::Share(2)).await;
}
