//! The Raft state machine: applies entries to the metadata and stores their inline chunks.
//!
//! Each [`Batch`] of entries is published atomically, and only then do the proposers get their results.
//! An inline chunk goes to the chunk store before its entry becomes visible.
//!
//! Applying is synchronous. A batch that is large, or may have to wait for the disk, first moves the
//! runtime's other tasks off its thread.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use quorumfs_proto::{Chunk, ChunkId, Command, InodeNumber, SessionId, codec};
use tokio::sync::mpsc;

use super::blocking::blocking;
use super::fatal::{FatalError, FatalSignal, Rebuild};
use super::flusher::Flusher;
use super::log::LogStore;
use super::meters::Applied;
use super::options::Observer;
use super::position::decode_position;
use super::rescue::{RescueError, rescue_content};
use super::snapshot::{Builder, Snapshot, SnapshotData, held_snapshot};
use super::types::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig, body_of, command_of, point_of};
use quorumfs_metadata::{ApplyResult, Batch, EntryKind, LogBody, MetadataStore, Position, RaftSnapshot};

/// Maximum number of entries in a batch. It bounds latency, because no result is sent until the last entry is
/// applied.
const BATCH_ENTRIES_MAX: usize = 1024;
/// A batch ends with the entry that brings its inline data to this size or beyond.
const BATCH_CONTENT_BYTES_MAX: usize = 8 << 20;
/// Up to this many entries are applied without moving the runtime's other tasks to another thread …
const QUICK_ENTRIES_MAX: usize = 16;
/// … if they have no more bytes of data than this.
const QUICK_CONTENT_BYTES_MAX: usize = 128 << 10;

/// The work for the chunk store. Sent after the change is visible in the metadata. Messages may be lost when
/// the node stops or the receiver is slow. In both cases, recovery then compares all stored chunks with the
/// metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppliedEffects {
    /// Effects of entries up to `index`.
    Entries {
        /// The last entry.
        index: u64,
        /// Chunks that files now reference, including those inside commands (which are held, unless the disk
        /// is full).
        named: Vec<ChunkId>,
        /// Chunks that no file references any more.
        dead: Vec<ChunkId>,
    },
    /// The whole state was replaced by a snapshot.
    Installed {
        /// The last entry in the snapshot.
        index: u64,
    },
}

/// The channels and flags that connect the state machine to the node's other components.
pub struct Outlets {
    /// Work for recovery and sweep.
    pub effects: mpsc::Sender<AppliedEffects>,
    pub applied: Arc<Applied>,
    /// Whether nothing is applied, because there is no state to apply it to.
    pub log_only: bool,
    /// Notified of inode changes before they are visible, and of lock changes afterwards.
    pub observer: Arc<dyn Observer>,
}

pub struct StateMachine {
    metadata: Arc<MetadataStore>,
    flusher: Arc<Flusher>,
    log: LogStore,
    outlets: Outlets,
    fatal: FatalSignal,
    membership: StoredMembership,
    /// A term about which the lineage needs to hear no more.
    recorded_term: Option<u64>,
}

/// The work left after applying a batch.
#[derive(Default)]
struct Consequences {
    named: Vec<ChunkId>,
    dead: Vec<ChunkId>,
    answers: Vec<(ApplyResponder<TypeConfig>, ApplyResult)>,
    lock_news: Vec<(SessionId, InodeNumber)>,
}

impl StateMachine {
    /// Creates a state machine that resumes at the position stored in `metadata`.
    pub fn new(flusher: Arc<Flusher>, outlets: Outlets) -> Result<StateMachine, codec::DecodeError> {
        let position = flusher.metadata.position();
        let (_, membership) = decode_position(&position)?;
        outlets.applied.set_effects_through(position.index);
        Ok(StateMachine {
            metadata: flusher.metadata.clone(),
            log: flusher.log.clone(),
            fatal: flusher.fatal.clone(),
            flusher,
            outlets,
            membership,
            recorded_term: None,
        })
    }

    /// Applies `entries`. On a full disk, the entries already flushed to the log are applied first as a
    /// separate batch, because the rest may be waiting for the space that purging the flushed entries frees.
    fn apply_some(&mut self, mut entries: Vec<EntryResponder<TypeConfig>>) -> Result<(), FatalError> {
        if self.log.is_out_of_reserve() {
            let flushed =
                entries.partition_point(|(entry, _)| self.log.index().is_placed(entry.log_id.index));
            if flushed > 0 && flushed < entries.len() {
                let rest = entries.split_off(flushed);
                self.apply_batches(entries)?;
                entries = rest;
            }
        }
        self.apply_batches(entries)
    }

    fn apply_batches(&mut self, entries: Vec<EntryResponder<TypeConfig>>) -> Result<(), FatalError> {
        let mut entries = VecDeque::from(entries);
        while !entries.is_empty() {
            self.apply_batch(&mut entries)?;
        }
        Ok(())
    }

    /// Applies and removes the first of `entries`: all of them, unless the disk is too full to flush their
    /// changes at once.
    fn apply_batch(&mut self, entries: &mut VecDeque<EntryResponder<TypeConfig>>) -> Result<(), FatalError> {
        let began = Instant::now();
        let entries_count = entries.len() as u64;
        let last_index = entries.back().map_or(0, |(entry, _)| entry.log_id.index);
        self.flusher.wait_for_space(last_index)?;
        let mut consequences = Consequences::default();
        let mut batch = self.metadata.begin();
        let mut last = None;
        // An audit ends its batch, so the published state is the state at that entry.
        let is_audit = entries.back().is_some_and(|(entry, _)| asks_for_audit(entry));
        while let Some((entry, responder)) = entries.pop_front() {
            let log_id = entry.log_id;
            last = Some(log_id);
            let result = match &entry.payload {
                EntryPayload::Blank => ApplyResult::Done,
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(log_id), membership.clone());
                    ApplyResult::Done
                }
                EntryPayload::Normal(command) => {
                    let applied = batch
                        .apply(log_id.index, command)
                        .map_err(|fault| self.fatal.raise_at(log_id.index, fault))?;
                    for chunk in applied.effects.inline {
                        consequences.named.push(chunk.id);
                        let chunk = Chunk::with_sha256(chunk.id, chunk.sha256, chunk.payload)
                            .map_err(self.fatal.raising("read an inline chunk"))?;
                        self.flusher.store(log_id.index, &chunk)?;
                    }
                    crate::types::trace_requests([&entry], "applied");
                    consequences.named.extend(applied.effects.named);
                    consequences.dead.extend(applied.effects.dead);
                    let by = applied.effects.changed_by;
                    let changed = &applied.effects.changed;
                    if !changed.is_empty() {
                        let touched = match &applied.result {
                            ApplyResult::Outcome(Ok(outcome)) => &outcome.touched[..],
                            _ => &[],
                        };
                        self.outlets.observer.changed(log_id.index, by, changed, touched);
                    }
                    applied.result
                }
            };
            extend_lineage(&mut batch, &entry, &mut self.recorded_term)
                .map_err(|fault| self.fatal.raise_at(log_id.index, fault))?;
            if let Some(responder) = responder {
                consequences.answers.push((responder, result));
            }
            if batch.overlay_page_bytes() >= self.flusher.page_bytes_max() {
                break;
            }
        }
        consequences.lock_news = batch.take_lock_news();
        if let Some(last) = last {
            batch.publish(Position {
                index: last.index,
                log_id: Some(codec::encode(&last)),
                membership: Some(codec::encode(&self.membership)),
            });
            if is_audit && entries.is_empty() {
                let view = self.metadata.view();
                *self.outlets.applied.audited.lock() = Some(view);
            }
            self.follow_up(last.index, consequences);
            self.flusher.note_applied();
            self.outlets.applied.applies.record_duration(began.elapsed());
            self.outlets
                .applied
                .entries_applied
                .fetch_add(entries_count - entries.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    fn follow_up(&self, index: u64, consequences: Consequences) {
        let Consequences {
            named,
            dead,
            answers,
            lock_news,
        } = consequences;
        for (responder, result) in answers {
            responder.send(result);
        }
        if !lock_news.is_empty() {
            self.outlets.observer.locks_changed(&lock_news);
        }
        if !dead.is_empty() {
            self.flusher.settle_unstored(&dead);
        }
        if !(named.is_empty() && dead.is_empty()) {
            self.tell(AppliedEffects::Entries { index, named, dead });
        }
        self.outlets.applied.set_effects_through(index);
    }

    /// Runs `work`, and lets other tasks continue meanwhile if it `is_slow`. A panic in it would only end
    /// openraft's task for the state machine; it is made fatal, because a node that no longer applies entries
    /// must stop.
    async fn or_stop(
        &mut self,
        is_slow: bool,
        doing: &'static str,
        work: impl FnOnce(&mut StateMachine) -> Result<(), FatalError>,
    ) -> io::Result<()> {
        let work = || catch_unwind(AssertUnwindSafe(|| work(self)));
        let worked = if is_slow { blocking(work) } else { work() };
        match worked.unwrap_or_else(|_| Err(self.fatal.raise(doing, "a panic"))) {
            Ok(()) => Ok(()),
            Err(error) => self.stall_or_fail(error).await,
        }
    }

    /// Handles a failed step. If only the metadata is lost, applying stalls and openraft sees no error. The
    /// node thus keeps voting and replicating until it may leave, which lets other nodes that failed at the
    /// same time recover. [`FatalSignal`] notifies the server, which keeps the node from leading.
    async fn stall_or_fail<T>(&self, error: FatalError) -> io::Result<T> {
        // The first failure shows what is lost; later ones may be its consequences.
        let error = self.fatal.raised().unwrap_or(error);
        if error.costs_state() && self.outlets.applied.takes_part.load(Ordering::Acquire) {
            return std::future::pending().await;
        }
        Err(error.into())
    }

    fn tell(&self, effects: AppliedEffects) {
        let count = match self.outlets.effects.try_send(effects) {
            Ok(()) => &self.outlets.applied.effects_sent,
            Err(_) => &self.outlets.applied.effects_dropped,
        };
        count.fetch_add(1, Ordering::Release);
    }

    fn install(&mut self, meta: &SnapshotMeta, data: SnapshotData) -> Result<(), FatalError> {
        let received = match data {
            SnapshotData::Received(received) => *received,
            SnapshotData::Held(snapshot) => {
                copy_of(&self.metadata, &snapshot).map_err(self.fatal.raising("install a snapshot"))?
            }
        };
        // A snapshot is received only once the chunk store is open.
        let Some(content) = self.flusher.content.get() else {
            return Err(self
                .fatal
                .raise("install a snapshot", "the chunk store is not open"));
        };
        let installed = self.flusher.instead_of_flushing(|| {
            // The chunks of entries that redb has flushed are durable, unless they did not fit on the disk.
            // Later chunks may not be durable yet.
            let beyond = self.metadata.durable_position().index + 1;
            let unstored = self.flusher.unstored_after(None, 1);
            let first = unstored.first().map_or(beyond, |(oldest, _)| beyond.min(*oldest));
            let rescued = rescue_content(content, &self.log, &received.view(), first);
            // A corrupt snapshot file does not affect the state that it was meant to replace.
            let rescued = rescued.map_err(|error| match error {
                RescueError::State(failure) => {
                    let damaged = Rebuild(failure.to_string());
                    self.fatal.raise("look up chunks in a snapshot", damaged)
                }
                error => self.fatal.raise("save the chunks in the log", error),
            });
            if let chunks @ 1.. = rescued? {
                tracing::warn!(chunks, "dropping chunks that were only in the log, because the disk is full; other nodes have replicas");
            }
            let installed = self.metadata.install(received);
            installed.map_err(self.fatal.raising("install a snapshot"))
        });
        let position = installed?;
        let (log_id, membership) =
            decode_position(&position).map_err(self.fatal.raising("install a snapshot"))?;
        if log_id != meta.last_log_id {
            let found = format!(
                "its position is {log_id:?}, but its header says {:?}",
                meta.last_log_id
            );
            return Err(self.fatal.raise("install a snapshot", found));
        }
        self.membership = membership;
        self.recorded_term = None;
        self.tell(AppliedEffects::Installed {
            index: position.index,
        });
        self.outlets.applied.set_effects_through(position.index);
        Ok(())
    }
}

/// Copies a snapshot of this node as if it had been received.
fn copy_of(
    metadata: &MetadataStore,
    snapshot: &RaftSnapshot,
) -> Result<quorumfs_metadata::Received, quorumfs_metadata::StorageFault> {
    let mut installation = metadata.begin_install()?;
    for row in snapshot.rows() {
        installation.add(&[row?])?;
    }
    installation.finish()
}

/// Adds the applied `entry` to the lineage, unless it belongs to the `recorded_term`.
fn extend_lineage(
    batch: &mut Batch<'_>,
    entry: &Entry,
    recorded_term: &mut Option<u64>,
) -> Result<(), quorumfs_metadata::StorageFault> {
    let point = point_of(entry.log_id);
    let kind = match &entry.payload {
        EntryPayload::Blank => EntryKind::Blank,
        EntryPayload::Membership(_) => EntryKind::Membership,
        EntryPayload::Normal(command) => EntryKind::Command(command.stamp),
    };
    if *recorded_term != Some(point.term) && batch.extend_lineage(point, kind)? {
        *recorded_term = Some(point.term);
    }
    Ok(())
}

fn asks_for_audit(entry: &Entry) -> bool {
    matches!(body_of(entry), Some(LogBody::Audit))
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        decode_position(&self.metadata.position()).map_err(io::Error::other)
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        if self.outlets.log_only {
            while let Some(entry) = entries.next().await {
                let (entry, _) = entry.map_err(self.fatal.raising("read the log to apply it"))?;
                if let EntryPayload::Membership(membership) = entry.payload {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                }
            }
            return Ok(());
        }
        let mut ended = false;
        while !ended {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < BATCH_ENTRIES_MAX && bytes < BATCH_CONTENT_BYTES_MAX {
                let Some(entry) = entries.next().await else {
                    ended = true;
                    break;
                };
                let entry = entry.map_err(self.fatal.raising("read the log to apply it"))?;
                bytes += command_of(&entry.0).map_or(0, Command::inline_bytes);
                let ends_batch = asks_for_audit(&entry.0);
                batch.push(entry);
                if ends_batch {
                    break;
                }
            }
            if batch.is_empty() {
                continue;
            }
            // Moving the runtime's other tasks to another thread costs more than applying a few commands.
            let is_slow = batch.len() > QUICK_ENTRIES_MAX
                || bytes > QUICK_CONTENT_BYTES_MAX
                || !self.flusher.has_room();
            self.or_stop(is_slow, "apply commands", |this| this.apply_some(batch))
                .await?;
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Builder> {
        (!self.outlets.log_only).then(|| Builder(self.flusher.clone()))
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder(self.flusher.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        self.or_stop(true, "install a snapshot", |this| this.install(meta, snapshot))
            .await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshot = match held_snapshot(&self.metadata) {
            Ok(snapshot) => snapshot,
            Err(error) => {
                return self
                    .stall_or_fail(self.fatal.raise("open a snapshot", error))
                    .await;
            }
        };
        Ok(Some(snapshot).filter(|snapshot| snapshot.meta.last_log_id.is_some()))
    }
}
