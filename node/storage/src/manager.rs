//! Opens, adds, drains, forgets and closes the disks of a node.
//!
//! Invariants:
//! - A disk is in the disk list before it accepts a chunk. A listed directory without a marker is initialized
//!   only on request.
//! - A disk counts as opening only while a task waits for it, which gives up when it makes no progress.
//! - No two open stores share a filesystem, because its space would count twice.
//! - No lock is held during I/O on a disk other than the home disk.
//! - Nothing here deletes a file on a disk, so a forgotten disk can be added again with its chunks.

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use bytesize::ByteSize;
use futures::future::join_all;
use parking_lot::Mutex;
use quorumfs_content::{ContentError, ContentStore};
use quorumfs_runtime::Tasks;
use quorumfs_runtime::{Step, StepResult};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use super::admission::{DiskError, Initialize, OPEN_SILENCE_S, Owner, STORE_DIRECTORY, filesystem_of};
use super::records::{self, DiskList, LIST_FILE, MARKER_FILE};
use super::set::Disks;
use super::status::DiskState;
use super::store::Store;
use super::watchdog::{CHECK_TICKS, Silence, TICK, Watchdog};

/// How long a command waits for disks that are opening.
const OPENING_PATIENCE: Duration = Duration::from_secs(10);

/// Maximum time that a request waits for a store to close its files.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// An attempt to open a disk. It continues even if nobody waits for it any more.
#[derive(Default)]
struct Attempt {
    steps: AtomicU64,
    is_cancelled: AtomicBool,
}

/// The disks that are in use, or about to be.
#[derive(Default)]
struct Usage {
    opening: BTreeMap<PathBuf, Arc<Attempt>>,
    closing: BTreeMap<PathBuf, JoinHandle<()>>,
    filesystems: BTreeMap<PathBuf, String>,
}

/// Manages the disks of a node.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct DiskManager {
    disks: Arc<Disks>,
    owner: Owner,
    /// The disks that the settings name.
    configured: Vec<PathBuf>,
    /// Serializes changes. It is held while the file is written, so only blocking threads lock it. Locked
    /// before `usage`.
    list: Mutex<DiskList>,
    usage: Mutex<Usage>,
}

/// What the watching of the disks keeps between its steps.
#[derive(Default)]
struct WatchState {
    tick: u64,
    watchdogs: BTreeMap<PathBuf, Watchdog>,
}

impl DiskManager {
    /// Begins to open the disks of the disk list, and to add the new ones among `configured`. It touches none
    /// of them itself: each [is opening](Disks::is_opening) until it is in service, or [`Disks::list`] says
    /// why not.
    ///
    /// # Errors
    /// The disk list cannot be read.
    #[quorumfs_macros::compiled_once]
    pub async fn open(
        disks: Arc<Disks>,
        owner: Owner,
        configured: Vec<PathBuf>,
    ) -> anyhow::Result<Arc<DiskManager>> {
        let manager = Arc::new(DiskManager {
            disks,
            owner,
            configured,
            list: Mutex::default(),
            usage: Mutex::default(),
        });
        let loading = manager.clone();
        let list = quorumfs_runtime::blocking(move || loading.load()).await??;
        for path in &list.forgotten {
            warn!(disk = %path.display(), "the settings name a disk that was forgotten; remove it from them, or run `quorumfs disk add`");
        }
        let mut new = manager.configured.clone();
        new.retain(|path| !list.disks.contains(path) && !list.forgotten.contains(path));
        for path in list.disks.iter().chain(&new) {
            let untried = (DiskState::Missing, String::new());
            manager.disks.absent.lock().insert(path.clone(), untried);
            manager.disks.begin_opening(path);
        }
        quorumfs_runtime::spawn(manager.clone().open_all(Vec::from_iter(list.disks), new));
        Ok(manager)
    }

    /// Opens the `listed` disks first, so that a `new` directory cannot take the filesystem of one of them.
    async fn open_all(self: Arc<Self>, listed: Vec<PathBuf>, new: Vec<PathBuf>) {
        for paths in [listed, new] {
            join_all(paths.into_iter().map(|path| self.clone().open_disk(path, None))).await;
        }
    }

    /// Waits a while for the disks that are opening, because a change must know all filesystems and chunks.
    async fn require_opened(&self) -> Result<(), DiskError> {
        timeout(OPENING_PATIENCE, self.disks.opened()).await.map_err(|_| {
            DiskError::Refused(
                "a disk of this node is still opening, as `quorumfs disk list` shows; wait, or give up an added disk \
                 with `quorumfs disk forget --force`"
                    .into(),
            )
        })
    }

    fn load(&self) -> anyhow::Result<DiskList> {
        let data = &self.disks.data;
        let mut list = self.list.lock();
        let unreadable = || {
            format!(
                "cannot read {}; delete it, and name the node's disks with --disk",
                data.join(LIST_FILE).display()
            )
        };
        *list = records::read(data, LIST_FILE)
            .with_context(unreadable)?
            .unwrap_or_default();
        if let Err(error) = self.record(&mut list, |list| {
            list.forgotten.retain(|path| self.configured.contains(path))
        }) {
            warn!(%error, "cannot update the disk list");
        }
        Ok(list.clone())
    }

    /// Starts to watch the disks, and to open missing ones once they are mounted.
    pub fn start(self: &Arc<Self>, tasks: &Arc<Tasks>) {
        tasks
            .worker("disks", self)
            .on_change(|manager| manager.disks.generation())
            .start_with_state(Self::watch);
    }

    async fn watch(self: Arc<Self>, state: &mut WatchState) -> StepResult {
        let WatchState { tick, watchdogs } = state;
        *tick += 1;
        watchdogs.retain(|_, watchdog| watchdog.store.is_in_service());
        if self.disks.is_single() && self.disks.absent.lock().is_empty() {
            return Ok(Step::Idle);
        }
        for store in self.disks.added_stores() {
            watchdogs
                .entry(store.path.clone())
                .or_insert_with(|| Watchdog::new(store))
                .tick();
        }
        self.close_failed(None);
        if tick.is_multiple_of(CHECK_TICKS) {
            for disk in self.disks.list() {
                if disk.state == DiskState::Missing {
                    quorumfs_runtime::spawn(self.clone().open_disk(disk.path, None));
                }
            }
        }
        Ok(Step::Rest(TICK))
    }

    /// Adds the disk at `path`, reopens a failed or read-only one, or cancels its drain. `force` permits the
    /// root filesystem.
    #[quorumfs_macros::compiled_once]
    pub async fn add(self: &Arc<Self>, path: PathBuf, force: bool) -> Result<(), DiskError> {
        self.require_opened().await?;
        let is_open = self.change(&path, |manager, list, path| {
            let Some(store) = manager.store_at(path) else {
                return Ok(false);
            };
            manager.record(list, |list| list.draining.retain(|other| other != path))?;
            store.set_draining(false);
            if store.content.is_read_only() {
                store.take_out("it was read-only, and is being reopened");
            }
            Ok(store.is_in_service())
        });
        if is_open.await? {
            return Ok(());
        }
        self.close_failed(None);
        self.wait_until_closed(&path).await;
        let initialize = if force {
            Initialize::Anywhere
        } else {
            Initialize::UnlessOnRoot
        };
        self.clone().open_disk(path, Some(initialize)).await
    }

    /// Starts to move the chunks of a disk to the node's other disks. Fails if they do not fit.
    #[quorumfs_macros::compiled_once]
    pub async fn drain(self: &Arc<Self>, path: PathBuf) -> Result<(), DiskError> {
        self.require_opened().await?;
        self.change(&path, |manager, list, path| {
            let shown = path.display();
            manager.state_of(path)?;
            let store = manager.store_at(path).ok_or_else(|| {
                DiskError::Refused(format!(
                    "{shown} is not in service, so its chunks are fetched from other nodes instead; run `quorumfs disk forget`"
                ))
            })?;
            let space = manager.disks.space().map_err(refused)?;
            let needed = store.content.counts().1;
            let free = space.space_bytes.saturating_sub(store.free_bytes());
            if needed > free && !store.is_draining() {
                return Err(DiskError::Refused(format!(
                    "{shown} holds {}, but the node's other disks have only {} free; add a disk first, or run `quorumfs disk \
                     forget --force` and rely on the replicas on other nodes",
                    ByteSize(needed),
                    ByteSize(free)
                )));
            }
            manager.record(list, |list| list.draining.extend([path.to_path_buf()]))?;
            store.set_draining(true);
            info!(disk = %shown, bytes = needed, "draining a disk");
            Ok(())
        })
        .await
    }

    /// Stops using a disk. Unless `force` is set, the disk must be drained, missing or failed.
    #[quorumfs_macros::compiled_once]
    pub async fn forget(self: &Arc<Self>, path: PathBuf, force: bool) -> Result<(), DiskError> {
        if !force {
            self.require_opened().await?;
        }
        self.change(&path, move |manager, list, path| {
            if !matches!(manager.state_of(path)?, DiskState::Drained | DiskState::Missing | DiskState::Failed) && !force {
                return Err(DiskError::Refused(format!(
                    "{} is not drained; run `quorumfs disk drain` and wait for it, or pass --force to give up its replicas",
                    path.display()
                )));
            }
            manager.record(list, |list| {
                list.disks.remove(path);
                list.draining.remove(path);
                list.forgotten.extend(manager.configured.iter().find(|other| *other == path).cloned());
            })?;
            if let Some(attempt) = manager.usage.lock().opening.get(path) {
                attempt.is_cancelled.store(true, Ordering::Relaxed);
            }
            manager.close_failed(Some(path));
            info!(disk = %path.display(), "a disk was forgotten");
            Ok(())
        })
        .await?;
        // The administrator will unmount the disk next.
        self.wait_until_closed(&path).await;
        Ok(())
    }

    /// Runs `change` on a blocking thread, with the disk list locked.
    async fn change<T: Send + 'static>(
        self: &Arc<Self>,
        path: &Path,
        change: impl FnOnce(&DiskManager, &mut DiskList, &Path) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        if path.starts_with(&self.disks.data) {
            return Err(DiskError::Refused(format!(
                "{} is part of the data directory, which the node always uses; name a disk that is mounted outside it",
                path.display()
            )));
        }
        let manager = self.clone();
        let path = path.to_path_buf();
        let changed = quorumfs_runtime::blocking(move || change(&manager, &mut manager.list.lock(), &path));
        changed.await.map_err(refused)?
    }

    fn record(&self, list: &mut DiskList, change: impl FnOnce(&mut DiskList)) -> Result<(), DiskError> {
        let data = &self.disks.data;
        let mut next = list.clone();
        change(&mut next);
        if next != *list {
            let written = (self.owner.raise_version)().and_then(|()| records::write(data, LIST_FILE, &next));
            written.map_err(|error| DiskError::io(data, &error))?;
            *list = next;
        }
        Ok(())
    }

    fn store_at(&self, path: &Path) -> Option<Arc<Store>> {
        self.disks
            .added_stores()
            .into_iter()
            .find(|store| store.path == path)
    }

    fn state_of(&self, path: &Path) -> Result<DiskState, DiskError> {
        let found = self.disks.list().into_iter().find(|disk| disk.path == path);
        found
            .map(|disk| disk.state)
            .ok_or_else(|| DiskError::Unknown(path.to_path_buf()))
    }

    /// Closes the stores that were taken out, and that of a disk that is `forgotten`.
    fn close_failed(&self, forgotten: Option<&Path>) {
        let mut usage = self.usage.lock();
        if let Some(store) = forgotten.and_then(|path| self.store_at(path)) {
            store.take_out("the disk was forgotten");
        }
        for store in self.disks.detach_failed() {
            if forgotten != Some(store.path.as_path()) {
                let reason = store.failure().unwrap_or_default();
                error!(disk = %store.path.display(), %reason, "a disk has failed; its chunks are fetched from other nodes");
            }
            usage.filesystems.remove(&store.path);
            usage.closing.insert(
                store.path.clone(),
                quorumfs_runtime::spawn(close(store.content.clone())),
            );
        }
        if let Some(path) = forgotten {
            self.disks.absent.lock().remove(path);
            self.disks.end_opening(path);
        }
    }

    async fn wait_until_closed(&self, path: &Path) {
        let closing = self.usage.lock().closing.remove(path);
        if let Some(closing) = closing {
            // A disk that still hangs keeps its directory locked, so it cannot be opened twice.
            let _ = timeout(CLOSE_TIMEOUT, closing).await;
        }
    }

    /// Opens a disk, and waits while that makes progress. `requested` is set if the administrator has asked
    /// for it.
    async fn open_disk(
        self: Arc<Self>,
        path: PathBuf,
        requested: Option<Initialize>,
    ) -> Result<(), DiskError> {
        let attempt = Arc::new(Attempt::default());
        {
            let mut usage = self.usage.lock();
            if usage.opening.contains_key(&path) {
                return Err(DiskError::Refused(format!(
                    "{} is still being opened; try again later",
                    path.display()
                )));
            }
            let is_unwanted = requested.is_none() && !self.disks.absent.lock().contains_key(&path);
            if is_unwanted || usage.filesystems.contains_key(&path) {
                return Ok(());
            }
            usage.opening.insert(path.clone(), attempt.clone());
        }
        let _opening = DropGuard::new((), |()| self.disks.end_opening(&path));
        let manager = self.clone();
        let at = path.clone();
        let running = attempt.clone();
        let mut opening = quorumfs_runtime::blocking(move || {
            let result = manager.open_and_attach(&at, requested, &running);
            let mut usage = manager.usage.lock();
            usage.opening.remove(&at);
            if let Err(error) = &result {
                usage.filesystems.remove(&at);
                manager.note_problem(&at, error);
            }
            result
        });
        let measuring = quorumfs_runtime::spawn(self.clone().follow_space(path.clone()));
        let _measuring = DropGuard::new((), |()| measuring.abort());
        let mut silence = Silence::default();
        while silence.tick(true, attempt.steps.load(Ordering::Relaxed)) <= OPEN_SILENCE_S {
            if let Ok(result) = timeout(TICK, &mut opening).await {
                return result.map_err(refused)?;
            }
            // A disk that was missing or has failed is back once its segments are being read.
            if attempt.steps.load(Ordering::Relaxed) > 0 {
                self.disks.begin_opening(&path);
            }
        }
        let error = DiskError::Refused(format!(
            "{} did not respond for {OPEN_SILENCE_S} s; check the disk. The node will use it if it responds later",
            path.display()
        ));
        self.note_problem(&path, &error);
        Err(error)
    }

    /// Keeps the space of an opening disk up to date, so that `df` can count it. A local filesystem answers
    /// this from memory, however busy its disk is.
    async fn follow_space(self: Arc<Self>, path: PathBuf) {
        loop {
            let manager = self.clone();
            let path = path.clone();
            // The opening reports what is wrong with a disk that cannot be measured.
            let _ = quorumfs_runtime::blocking(move || manager.measure_opening(&path)).await;
            sleep(TICK).await;
        }
    }

    fn measure_opening(&self, path: &Path) -> Result<(), ContentError> {
        let mut space = ContentStore::space_before_opening(path)?;
        if self.list.lock().draining.contains(path) {
            space.space_bytes = 0;
        }
        self.disks.note_opening_space(path, space);
        Ok(())
    }

    /// Records why a disk of this node is not in service. A directory whose addition has failed is not such a
    /// disk.
    fn note_problem(&self, path: &Path, error: &DiskError) {
        let state = match error {
            DiskError::Missing(_) => DiskState::Missing,
            _ => DiskState::Failed,
        };
        let problem = (state, error.to_string());
        if let Some(known) = self
            .disks
            .absent
            .lock()
            .get_mut(path)
            .filter(|known| **known != problem)
        {
            error!(%error, "the node runs without one of its disks");
            *known = problem;
        }
    }

    fn open_and_attach(
        &self,
        path: &Path,
        requested: Option<Initialize>,
        attempt: &Attempt,
    ) -> Result<(), DiskError> {
        let known = self.list.lock().clone();
        let initialize = match requested {
            Some(initialize) => initialize,
            None if known.disks.contains(path) => Initialize::Never,
            None => Initialize::UnlessOnRoot,
        };
        let found = self.owner.examine(path, initialize, &known.ids)?;
        self.claim_filesystem(path)?;
        let id = self
            .owner
            .mark(path, found.as_ref())
            .map_err(|error| DiskError::io(path, &error))?;
        let opened = ContentStore::open_on_own_disk(
            &path.join(STORE_DIRECTORY),
            &path.join(MARKER_FILE),
            &attempt.steps,
        );
        let (content, report) = opened.map_err(|error| match error {
            ContentError::Io { path, error, .. } => DiskError::io(&path, &error),
            ContentError::Unlisted { error, .. } => refused(format!("{error}; check the disk")),
            ContentError::InUse { .. } => refused(format!(
                "{error}, or an earlier operation on it still hangs; check the disk"
            )),
            error => refused(error),
        })?;
        let store = self.disks.new_store(path, content);
        let mut list = self.list.lock();
        if attempt.is_cancelled.load(Ordering::Relaxed) {
            return Err(DiskError::Unknown(path.to_path_buf()));
        }
        self.record(&mut list, |list| {
            list.disks.insert(path.to_path_buf());
            list.ids.insert(id);
            list.forgotten.remove(path);
            if requested.is_some() {
                list.draining.remove(path);
            }
        })?;
        store.set_draining(list.draining.contains(path));
        if found.is_none() {
            self.disks.errors.lock().reset(path);
        }
        self.disks.attach(store);
        let elapsed_ms = report.elapsed.as_millis() as u64;
        info!(disk = %path.display(), chunks = report.chunks, bytes = report.payload_bytes, elapsed_ms, "disk opened");
        Ok(())
    }

    fn claim_filesystem(&self, path: &Path) -> Result<(), DiskError> {
        let of = |path: &Path| filesystem_of(path).map_err(|error| DiskError::io(path, &error));
        let filesystem = of(path)?;
        let home = of(&self.disks.home_directory())?;
        let mut usage = self.usage.lock();
        let mut claimed = usage.filesystems.iter().chain(Some((&self.disks.data, &home)));
        if let Some((other, _)) = claimed.find(|(_, other)| **other == filesystem) {
            return Err(DiskError::Missing(format!(
                "{} is on the same filesystem as {}, so it would add no space; mount another disk there",
                path.display(),
                other.display()
            )));
        }
        usage.filesystems.insert(path.to_path_buf(), filesystem);
        Ok(())
    }
}

fn refused(reason: impl std::fmt::Display) -> DiskError {
    DiskError::Refused(reason.to_string())
}

/// Closes a store after its last user. Closing waits for the disk, so none of those users may be the one who
/// does it.
async fn close(content: Arc<ContentStore>) {
    while Arc::strong_count(&content) > 1 {
        sleep(CLOSE_POLL_INTERVAL).await;
    }
    // A panic has been logged, and the store is gone either way.
    let _ = quorumfs_runtime::blocking(move || drop(content)).await;
}
