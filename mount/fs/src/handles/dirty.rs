//! Buffers and seals written data, starts its puts, and limits the total amount of dirty data.
//!
//! Invariant: a file is in `Totals::open_inodes` if and only if it has uncommitted data, and its memory
//! footprint counts towards the limit. The lock on the totals is taken while a file's state is locked, and no
//! other lock is taken under it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use quorumfs_client::Author;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::{FsError, InodeNumber, Name};
use tokio::sync::Notify;

use crate::at_risk::{Risk, RiskFlag};
use crate::handles::{InodeState, SharedInode};
use crate::state::buffer::{Pack, Scope};
use crate::state::drain_limit::DrainLimit;
use crate::state::pending::saved::{Remainder, SavedData};
use crate::state::pending::{AwaitingSpace, PendingWrites, WriteAttributes};
use crate::{Cluster, FsOptions, OpenInode, Put};

/// One sixteenth of the limit is reserved for files with less dirty data than that, so that a large copy does
/// not block other writers.
const RESERVE_DIVISOR: u64 = 16;

#[derive(Debug)]
struct Totals<Put> {
    bytes: u64,
    open_inodes: BTreeMap<InodeNumber, Arc<SharedInode<Put>>>,
}

/// Maximum number of puts in flight for one file. That saturates the network and the disks; more would only
/// delay the puts and commands of other applications.
const FILE_PUTS_MAX: usize = 32;

/// The uncommitted data of all files of a mount.
#[derive(quorumfs_macros::ThreadSafe)]
pub(crate) struct DirtyData {
    cluster: Arc<dyn Cluster>,
    options: FsOptions,
    totals: Mutex<Totals<Put>>,
    freed: Notify,
    /// Wakes the worker that commits by age. Notified when a file becomes dirty, and when a change is
    /// deferred.
    pub(crate) added: Arc<Notify>,
    drain_limit: Arc<DrainLimit>,
}

impl DirtyData {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, options: FsOptions) -> Self {
        DirtyData {
            cluster,
            options,
            totals: Mutex::new(Totals {
                bytes: 0,
                open_inodes: BTreeMap::new(),
            }),
            freed: Notify::default(),
            added: Arc::default(),
            drain_limit: Arc::default(),
        }
    }

    /// Applies `change` to the pending writes of `open_inode`, whose locked state is `state`, and charges the
    /// difference in memory.
    fn change<T>(
        &self,
        open_inode: &OpenInode,
        state: &mut InodeState<Put>,
        change: impl FnOnce(&mut PendingWrites<Put>) -> T,
    ) -> T {
        let before = state.pending.footprint_bytes();
        let result = change(&mut state.pending);
        let after = state.pending.footprint_bytes();
        // A late commit may still hold the clean state of an earlier open of the file, while the state of a
        // newer open is listed.
        if after == before {
            return result;
        }
        let mut totals = self.totals.lock();
        totals.bytes = totals.bytes - before + after;
        if after == 0 {
            totals.open_inodes.remove(&open_inode.inode);
        } else if before == 0 {
            totals
                .open_inodes
                .insert(open_inode.inode, Arc::clone(open_inode));
            self.added.notify_one();
        }
        RiskFlag::new(self.options.at_risk, Risk::DirtyData).set(!totals.open_inodes.is_empty());
        if after < before {
            self.freed.notify_waiters();
        }
        result
    }

    /// Returns the files with dirty bytes.
    pub(crate) fn open_inodes(&self) -> Vec<OpenInode> {
        self.totals.lock().open_inodes.values().cloned().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.totals.lock().open_inodes.is_empty()
    }

    /// Returns the charged bytes of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.totals.lock().bytes
    }

    /// Waits until there is space for more dirty data of `open_inode`. Calls `write_back_all` whenever there
    /// is none. Returns false if data that awaits space fills the buffers, because that may never leave.
    pub(crate) async fn wait_for_space(
        &self,
        open_inode: &SharedInode<Put>,
        write_back_all: impl Fn(),
    ) -> bool {
        let kept = self.options.dirty_bytes_max / RESERVE_DIVISOR;
        loop {
            // Subscribe before the check, so that no notification is missed.
            let freed = self.freed.notified();
            let is_large = open_inode.state.lock().pending.footprint_bytes() >= kept;
            if self.bytes() + if is_large { kept } else { 0 } < self.options.dirty_bytes_max {
                return true;
            }
            let awaiting_bytes = |open_inode: &OpenInode| {
                let pending = &open_inode.state.lock().pending;
                pending.awaiting_space().map_or(0, |_| pending.footprint_bytes())
            };
            if self.open_inodes().iter().map(awaiting_bytes).sum::<u64>() > self.options.dirty_bytes_max / 2 {
                return false;
            }
            write_back_all();
            freed.await;
        }
    }

    pub(crate) fn drain_limit(&self) -> &DrainLimit {
        &self.drain_limit
    }

    /// Writes `data` to the buffer of `open_inode`, whose locked state is `state`, and starts the puts of
    /// full chunks.
    pub(crate) fn add_to_buffer(
        &self,
        open_inode: &OpenInode,
        state: &mut InodeState<Put>,
        offset: u64,
        data: Bytes,
        privileges: Privileges,
    ) {
        let attributes = self.attributes_of_write(privileges);
        state.pending.note_writer(Author::current());
        let full = self.change(open_inode, state, |pending| {
            pending.write(offset, data, attributes)
        });
        self.start_puts(open_inode, state, &full);
    }

    /// Adds a truncation to the buffer of `open_inode`, whose locked state is `state`.
    pub(crate) fn truncate(
        &self,
        open_inode: &OpenInode,
        state: &mut InodeState<Put>,
        privileges: Privileges,
        name: Option<(InodeNumber, Name)>,
    ) {
        let attributes = self.attributes_of_write(privileges);
        state.pending.note_writer(Author::current());
        self.change(open_inode, state, |pending| pending.truncate(attributes, name));
    }

    pub(crate) fn attributes_of_write(&self, privileges: Privileges) -> WriteAttributes {
        WriteAttributes {
            mtime: Some(self.cluster.now()),
            privileges,
        }
    }

    /// See [`PendingWrites::hold_append`].
    pub(crate) fn hold_append(
        &self,
        open_inode: &OpenInode,
        first: Bytes,
        privileges: Privileges,
        expects_more: bool,
    ) {
        self.change(open_inode, &mut open_inode.state.lock(), |pending| {
            pending.hold_append(first, privileges, Author::current(), expects_more)
        });
    }

    /// See [`PendingWrites::join_append`].
    pub(crate) fn join_append(&self, open_inode: &OpenInode, data: &Bytes, privileges: Privileges) -> bool {
        let mut state = open_inode.state.lock();
        let committed = state.committed_size();
        open_inode.append_closed.notify_waiters();
        self.change(open_inode, &mut state, |pending| {
            pending.join_append(data, privileges, &Author::current(), committed)
        })
    }

    /// Records that later writes may exceed a quota. Seals the earlier data, which must not wait with them.
    pub(crate) fn end_admission(&self, open_inode: &OpenInode, state: &mut InodeState<Put>) {
        self.put_all(open_inode, state);
        state.pending.end_admission();
    }

    /// Seals the bytes of `scope`; returns the sequence of the last pack to commit.
    pub(crate) fn seal(&self, open_inode: &OpenInode, scope: Scope) -> u64 {
        let mut state = open_inode.state.lock();
        match scope {
            Scope::Everything => self.seal_locked(open_inode, &mut state),
            Scope::Sealed => state.pending.buffer().last_sequence(),
        }
    }

    /// Like [`DirtyData::seal`], for all bytes. `state` is the locked state of `open_inode`.
    pub(crate) fn seal_locked(&self, open_inode: &OpenInode, state: &mut InodeState<Put>) -> u64 {
        self.put_all(open_inode, state);
        state.pending.commit_now();
        state.pending.buffer().last_sequence()
    }

    /// Seals all bytes and starts their puts, although no commit follows.
    pub(crate) fn put_all(&self, open_inode: &OpenInode, state: &mut InodeState<Put>) {
        let packs = self.change(open_inode, state, PendingWrites::seal);
        self.start_puts(open_inode, state, &packs);
    }

    /// Like [`DirtyData::put_all`], but avoids the puts if one command can carry the bytes.
    pub(crate) fn seal_inline(&self, open_inode: &OpenInode) {
        let state = &mut *open_inode.state.lock();
        self.change(open_inode, state, PendingWrites::seal_inline);
        self.put_all(open_inode, state);
    }

    /// Starts the puts of these packs. Small packs are sent inside the command instead.
    fn start_puts(&self, open_inode: &OpenInode, state: &mut InodeState<Put>, packs: &[Arc<Pack>]) {
        for pack in packs.iter().filter(|pack| !pack.is_inline()) {
            let cluster = Arc::clone(&self.cluster);
            let payload = pack.payload.clone();
            let place = pack.place(open_inode.inode);
            let drain_limit = Arc::clone(&self.drain_limit);
            let earlier = state.pending.puts().values().nth_back(FILE_PUTS_MAX - 1).cloned();
            let limit = self.options.call_timeout.filter(|_| earlier.is_some());
            let upload = open_inode.uploads.begin();
            let put = async move {
                let _upload = upload;
                let bytes = payload.len() as u64;
                // Create the chunk before waiting, so that it can be hashed together with earlier chunks.
                let chunk = cluster.new_chunk(payload, place);
                let in_turn = async {
                    OptionFuture::from(earlier).await;
                    let began = Instant::now();
                    cluster.put_chunk(&chunk).await?;
                    drain_limit.measured(bytes, 0, began.elapsed());
                    Ok(())
                };
                match limit {
                    // The timeout includes the time that the put waits for its turn.
                    Some(limit) => {
                        let done = cluster.put_progress().timeout(limit, in_turn).await;
                        done.unwrap_or(Err(FsError::TimedOut))?;
                    }
                    None => in_turn.await?,
                }
                Ok(chunk)
            };
            let put: Put = put.boxed().shared();
            quorumfs_runtime::spawn(put.clone());
            state.pending.put_started(pack, put);
        }
    }

    /// Removes the packs up to `last` from the buffer; the caller holds the commit lock.
    pub(crate) fn remove_packs_to(&self, open_inode: &OpenInode, state: &mut InodeState<Put>, last: u64) {
        self.change(open_inode, state, |pending| pending.settle(last));
    }

    /// Removes the held append; the caller holds the commit lock.
    pub(crate) fn remove_append(&self, open_inode: &OpenInode, state: &mut InodeState<Put>) {
        self.change(open_inode, state, PendingWrites::settle_append);
    }

    /// Keeps the data of `open_inode`, which could not be stored because of `error`, for later attempts. The
    /// caller holds the commit lock.
    pub(crate) fn keep_awaiting_space(&self, open_inode: &OpenInode, error: FsError) {
        let mut state = open_inode.state.lock();
        if state.pending.awaiting_space().is_none() {
            tracing::warn!(inode = %open_inode.inode, %error, "cannot store written data; this mount keeps it and retries. Free space, or delete the file");
            self.freed.notify_waiters();
        }
        let content_version = state.committed_version().unwrap_or(0);
        state.pending.await_space(AwaitingSpace {
            error,
            content_version,
        });
    }

    /// Seals all data of `open_inode` for the recovery directory, and returns the last pack. The caller holds
    /// the commit lock.
    pub(crate) fn seal_for_recovery(&self, open_inode: &OpenInode) -> u64 {
        let state = &mut *open_inode.state.lock();
        let end = state.size_written_over();
        self.change(open_inode, state, |pending| {
            pending.begin_saving(end);
            pending.seal();
            pending.buffer().last_sequence()
        })
    }

    /// See [`PendingWrites::restore`].
    pub(crate) fn restore(&self, open_inode: &OpenInode, saved: &SavedData, remainder: &Remainder) {
        self.change(open_inode, &mut open_inode.state.lock(), |pending| {
            pending.restore(saved, remainder)
        });
    }

    /// Removes all pending data; the caller holds the commit lock.
    pub(crate) fn remove_all(&self, open_inode: &OpenInode, state: &mut InodeState<Put>) {
        self.change(open_inode, state, |pending| {
            pending.seal();
            pending.settle(pending.buffer().last_sequence());
            pending.settle_append();
        });
    }
}
