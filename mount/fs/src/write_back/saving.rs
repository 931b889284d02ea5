//! Saves the uncommitted changes on the local disk when `sync` or a shutdown cannot wait for the cluster.
//!
//! The mount goes on committing from memory. Invariants:
//! - While a save exists, no mutation is sent before the save has recorded it. After a crash at any moment,
//!   the replay can therefore find out exactly what is committed.
//! - If that record fails, the mutation is sent anyway. The cluster then refuses the replay, so nothing is
//!   applied twice.
//! - A save is removed only when all that it has is committed or in the recovery directory. If any of it is
//!   dropped instead, the save is *kept*: it stays on the disk, and is no longer updated.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use parking_lot::Mutex;
use quorumfs_proto::InodeNumber;
use quorumfs_proto::conflict::Seen;

use super::WriteBack;
use super::recovery::timestamp;
use super::saved::{Contents, FileState, Progress, Saving, Writer};
use super::saved_directory::Directory;
use crate::OpenInode;
use crate::mount::claims::claims_of;
use crate::state::flights::Table;
use crate::state::pending::saved::{Remainder, SavedBounds};
use crate::state::queue::{Entry, WriteBackQueue};

/// Where the changes are that a mount had accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Safety {
    /// In the cluster, unless their loss is recorded for `fsync`.
    Committed,
    /// On the local disk, as far as they are not in the cluster.
    Saved,
    /// Some are only in memory.
    InMemory,
}

/// The part of the pending changes that a save has.
pub(super) struct Extent {
    pub(super) id: u64,
    /// The number of the last entry.
    pub(super) last: u64,
    pub(super) files: BTreeMap<InodeNumber, (OpenInode, SavedBounds)>,
    /// The progress as it was read, until a replay has restored the changes.
    pub(super) unrestored: Option<Progress>,
}

/// The save of a mount.
#[derive(Default)]
pub(super) struct Saves {
    /// Held while the disk is accessed, so only blocking threads take it.
    disk: Mutex<Option<Directory>>,
    /// Taken after `disk`, and before all other locks.
    pub(super) extent: Mutex<Option<Extent>>,
    /// Whether a save was kept. A mount that has lost its access would otherwise leave one for each write.
    has_kept: AtomicBool,
    has_failed: AtomicBool,
    this: std::sync::OnceLock<Weak<WriteBack>>,
}

impl WriteBack {
    /// Lets this queue be saved. Must be called before any change is accepted.
    pub(crate) fn enable_saving(self: &Arc<Self>) {
        let this = self.saves.this.get_or_init(|| Arc::downgrade(self)).clone();
        self.mount.cluster.before_send(Box::new(move |request, secret| {
            let write_back = this.upgrade()?;
            let is_watched = write_back.mount.flights.note_request(request, secret);
            is_watched.then(|| write_back.on_disk(Self::record_progress).map(drop).boxed())
        }));
    }

    /// Runs `step` on a blocking thread, with the directory of the save. Returns `None` if nothing can be
    /// saved. The step continues if the future is dropped.
    fn on_disk<T: Send + 'static>(
        &self,
        step: fn(&Self, &mut Option<Directory>) -> T,
    ) -> impl Future<Output = Option<T>> + Send + use<T> {
        let running = self
            .saves
            .this
            .get()
            .and_then(Weak::upgrade)
            .map(|this| quorumfs_runtime::blocking(move || step(&this, &mut this.saves.disk.lock())));
        async move { running?.await.ok() }
    }

    /// Takes over the save in `directory` for its replay.
    pub(crate) fn adopt(&self, directory: Directory, progress: Progress) {
        *self.saves.disk.lock() = Some(directory);
        *self.saves.extent.lock() = Some(Extent {
            id: progress.save,
            last: 0,
            files: BTreeMap::new(),
            unrestored: Some(progress),
        });
        self.mount.flights.lock().is_watched = true;
    }

    /// Whether changes of this mount wait on the local disk, and its sessions must stay resumable.
    pub fn has_save(&self) -> bool {
        self.mount.flights.lock().is_watched
    }

    pub(super) fn is_saved(&self, file: &OpenInode) -> bool {
        let extent = self.saves.extent.lock();
        let saved = extent.as_ref().and_then(|extent| extent.files.get(&file.inode));
        saved.is_some_and(|(file, saved)| file.state.lock().pending().remainder_of(saved).is_some())
    }

    /// Returns where the accepted changes are now.
    pub fn safety(&self) -> Safety {
        let extent = self.saves.extent.lock();
        let queue = &self.mount.leases.lock().queue;
        // Under the lock of the queue, because data moves there from the files.
        let mut dirty = self.mount.dirty.open_inodes();
        dirty.retain(is_worth_saving);
        let is_within = |extent: &Extent, file: &OpenInode| {
            let saved = extent.files.get(&file.inode);
            saved.is_some_and(|(own, saved)| {
                Arc::ptr_eq(own, file) && file.state.lock().pending().is_within(saved)
            })
        };
        match &*extent {
            _ if queue.is_empty() && dirty.is_empty() => Safety::Committed,
            Some(extent)
                if queue.last() <= extent.last && dirty.iter().all(|file| is_within(extent, file)) =>
            {
                Safety::Saved
            }
            _ => Safety::InMemory,
        }
    }

    /// Writes all uncommitted changes to the local disk, and flushes them.
    pub(crate) async fn save(&self) -> Safety {
        self.on_disk(Self::save_in).await.unwrap_or(Safety::InMemory)
    }

    fn save_in(&self, directory: &mut Option<Directory>) -> Safety {
        let (Safety::InMemory, Some(saving)) = (self.safety(), &self.mount.options.saving) else {
            return self.safety();
        };
        let (contents, extent) = self.capture(saving);
        let write = || {
            let directory = match directory {
                Some(directory) => directory,
                None => {
                    let name = format!("{}-{:016x}", timestamp(self.mount.cluster.now()), extent.id);
                    directory.insert(Directory::create(saving, &name)?)
                }
            };
            directory.write(contents)?;
            io::Result::Ok(directory.path.clone())
        };
        match write() {
            Ok(path) => {
                if self.saves.extent.lock().replace(extent).is_none() {
                    tracing::warn!(directory = %path.display(), "saved uncommitted changes on this machine; this mount or the next one commits them");
                }
                self.saves.has_failed.store(false, Relaxed);
                Safety::Saved
            }
            Err(error) => {
                self.complain(&error);
                if self.saves.extent.lock().is_none() {
                    self.remove_save(directory);
                }
                Safety::InMemory
            }
        }
    }

    fn complain(&self, error: &io::Error) {
        if !self.saves.has_failed.swap(true, Relaxed)
            && let Some(saving) = &self.mount.options.saving
        {
            tracing::error!(
                %error,
                "cannot save uncommitted changes in {}; they may be lost if this machine is switched off before the cluster has them",
                saving.location.display()
            );
        }
    }

    fn capture(&self, saving: &Saving) -> (Contents, Extent) {
        let mut flights = self.mount.flights.lock();
        flights.is_watched = true;
        let queue = &mut self.mount.leases.lock().queue;
        self.queue_other_appends(queue, None);
        let (mut files, mut data) = (BTreeMap::new(), BTreeMap::new());
        for file in self.mount.dirty.open_inodes().into_iter().filter(is_worth_saving) {
            let saved = {
                let state = &mut *file.state.lock();
                self.mount.dirty.put_all(&file, state);
                state.pending().to_saved()
            };
            let inode = file.inode;
            let bounds = saved.bounds();
            data.insert(inode, saved);
            files.insert(inode, (file, bounds));
        }
        let entries = queue.entries().iter().map(|(_, entry)| match entry {
            Entry::Change(change) => Entry::Change(Arc::clone(change)),
            Entry::Content { file, last, bytes } => {
                // The packs of a file that was opened again are numbered anew.
                let is_current = files
                    .get(&file.inode)
                    .is_some_and(|(own, _)| Arc::ptr_eq(own, file));
                Entry::Content {
                    file: file.inode,
                    last: if is_current { *last } else { 0 },
                    bytes: *bytes,
                }
            }
        });
        let entries = entries.collect();
        let extent = Extent {
            id: rand::random(),
            last: queue.last(),
            files,
            unrestored: None,
        };
        let contents = Contents {
            cluster: saving.cluster,
            root: self.mount.options.root,
            client: saving.client.clone(),
            before: queue.decided(),
            entries,
            data,
            progress: self.progress(&extent, &flights, queue),
        };
        (contents, extent)
    }

    fn progress(&self, extent: &Extent, flights: &Table, queue: &WriteBackQueue<OpenInode>) -> Progress {
        let mount = &self.mount;
        let session = mount.cluster.session();
        let mut files = BTreeMap::new();
        for (file, saved) in extent.files.values() {
            files.extend(
                self.state_of(file, Some(saved))
                    .filter(|(_, state)| state.remainder.is_some()),
            );
        }
        let mut handles = Vec::new();
        for file in mount.open.files_with_closed() {
            let history = *file.history.lock();
            let process = file.flags.write.then_some(file.flags.process).or(history.locker);
            if let Some(process) = process.filter(|_| !history.is_fenced) {
                let writer = Writer {
                    inode: file.open_inode.inode,
                    process,
                    appends: file.flags.append,
                    is_strict: history.is_strict,
                };
                handles.push((writer, file));
            }
        }
        let has_data = handles
            .iter()
            .filter(|(writer, _)| files.contains_key(&writer.inode));
        let processes = BTreeSet::from_iter(has_data.map(|(writer, _)| writer.process));
        handles.retain(|(writer, _)| processes.contains(&writer.process));
        for (writer, file) in &handles {
            if !files.contains_key(&writer.inode) {
                files.extend(self.state_of(&file.open_inode, None));
            }
        }
        let claims = claims_of(mount, session).into_iter().map(|claim| claim.files);
        let claims = claims.filter(|locked| locked.iter().any(|inode| files.contains_key(inode)));
        let incident = self.incident_rules.lock().clone();
        // During an incident, the oldest change may have been made in the recovery directory.
        let is_doubtful =
            incident.through > 0 && matches!(queue.entries().front(), Some((_, Entry::Change(_))));
        Progress {
            save: extent.id,
            sessions: mount.cluster.sessions_to_resume(),
            attempts: flights.attempts(),
            decided: queue.decided(),
            sent: queue.sent().max(queue.decided() + u64::from(is_doubtful)),
            versions: queue.versions(),
            incident,
            writers: handles.iter().map(|(writer, _)| *writer).collect(),
            claims: claims.collect(),
            lockers: vec![session],
            files,
        }
    }

    fn state_of(&self, file: &OpenInode, saved: Option<&SavedBounds>) -> Option<(InodeNumber, FileState)> {
        let mount = &self.mount;
        let has_lost_lock = mount
            .lock_table
            .check_fence(file, || mount.cluster.session())
            .is_err();
        let (place, is_removed_here) = (
            self.recovery.name_of(file.inode),
            mount.unlinked.holds(file.inode),
        );
        let state = file.state.lock();
        let committed = state.committed.clone()?;
        let mut base = state
            .base
            .frozen()
            .map_or(Seen::of(&committed), |frozen| frozen.seen);
        if let Some(awaiting) = state.pending().awaiting_space() {
            base.content_version = Some(awaiting.content_version);
        }
        let mut remainder: Option<Remainder> = saved.and_then(|saved| state.pending().remainder_of(saved));
        if let Some(remainder) = &mut remainder {
            remainder.is_conflicting |= has_lost_lock;
        }
        let is_conflicting = state.pending().is_conflicting();
        let state = FileState {
            // The copy in the recovery directory must know what it lacks.
            committed: state
                .written_over()
                .filter(|_| is_conflicting)
                .cloned()
                .unwrap_or(committed),
            base,
            remainder,
            place,
            is_removed_here,
        };
        Some((file.inode, state))
    }

    /// Returns the progress of the save, and whether all that it has is settled.
    fn current_progress(&self) -> Option<(Progress, bool)> {
        let extent = self.saves.extent.lock();
        let extent = extent.as_ref()?;
        if let Some(mut progress) = extent.unrestored.clone() {
            progress.sessions = self.mount.cluster.sessions_to_resume();
            return Some((progress, false));
        }
        let flights = self.mount.flights.lock();
        let progress = self.progress(extent, &flights, &self.mount.leases.lock().queue);
        let is_settled = progress.decided >= extent.last && progress.files.is_empty();
        Some((progress, is_settled))
    }

    fn record_progress(&self, directory: &mut Option<Directory>) {
        match (self.current_progress(), &*directory) {
            (Some((_, true)), _) => self.remove_save(directory),
            (Some((progress, _)), Some(directory)) => {
                if let Err(error) = directory.write_progress(&progress) {
                    self.complain(&error);
                }
            }
            _ => {}
        }
    }

    fn remove_save(&self, directory: &mut Option<Directory>) {
        if let Some(Err(error)) = directory.take().map(|directory| directory.remove()) {
            tracing::warn!(%error, "cannot remove a saved queue that is no longer needed");
        }
        if self.saves.extent.lock().take().is_some() {
            tracing::info!("the saved changes are committed");
        }
        self.mount.flights.lock().is_watched = false;
    }

    /// Removes the save if all that it has is settled.
    pub(crate) async fn tidy_save(&self) {
        let tidy = |this: &Self, directory: &mut Option<Directory>| {
            if let Some((_, true)) = this.current_progress() {
                this.remove_save(directory);
            }
        };
        if self.has_save() {
            self.on_disk(tidy).await;
        }
    }

    /// Keeps all uncommitted changes on the local disk permanently, because one is about to be dropped.
    pub(super) async fn keep_on_disk(&self) {
        let keep = |this: &Self, directory: &mut Option<Directory>| {
            if !this.saves.has_kept.swap(true, Relaxed) || directory.is_some() {
                this.save_in(directory);
                this.record_progress(directory);
                this.refuse_in(
                    directory,
                    "their mount has lost its access, or could not store them",
                );
            }
        };
        self.on_disk(keep).await;
    }

    fn refuse_in(&self, directory: &mut Option<Directory>, reason: &str) {
        directory.take().inspect(|directory| directory.refuse(reason));
        self.saves.extent.lock().take();
        self.mount.flights.lock().is_watched = false;
    }

    /// Gives up the replay of the save, for this `reason`. Blocking.
    pub(crate) fn refuse_save(&self, reason: &str) {
        self.refuse_in(&mut self.saves.disk.lock(), reason);
    }
}

/// The data of a file without a name ends with its processes anyway, unless the queue has yet to remove it.
fn is_worth_saving(file: &OpenInode) -> bool {
    !file.is_unlinked() || file.has_queued_data()
}
