//! Answers queries from memory while this session has a lease on the answer.
//!
//! Answers come from memory as long as the leases are held ([`crate::caches::lease_view`]). When another session changes
//! something, the leader takes back what is outdated, and waits until this mount and its kernel have forgotten it. This
//! module joins the cache, the cluster and the kernel:
//!
//! - A query is answered from the cache, or its answer is kept there.
//! - A name or an inode that a change of this mount in progress may concern is not answered from the cache: others may see
//!   the new state already. A change without a known outcome (a timeout) may take effect at any time until it is settled:
//!   the cache is cleared, and answers to queries that were sent before it is settled are not kept.
//! - A recall is applied to the cache at once, in the order in which the leader sent it; then the edge makes the kernel
//!   forget.
//!
//! With `durability=fsync` changes of names take effect here first ([`crate::caches::held_changes`]): they are in the cache, and
//! their commands change nothing there.
//!
//! Under a lease a listing is asked for in large pages with attributes, so that the calls for the single files that follow
//! cost nothing.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::lease::RecalledInode;
use quorumfs_proto::limits::DIRECTORY_ANSWER_BYTES_MAX;
use quorumfs_proto::query::{Answer, DirectoryPage, EntryDetail};
use quorumfs_proto::{
    Attributes, ChunkId, Command, FileKind, FsError, InodeNumber, Name, Operation, Outcome, Query, SessionId,
    Timestamp,
};

use crate::caches::held_changes::{HeldChanges, Known};
use crate::caches::lease_view::{LeaseNumber, LeaseView};
use quorumfs_client::{
    Cluster, CommitHandler, Covered, HeldChange, LeaseHolder, LockHandler, NameHolder, UnlinkedHandler,
};

mod effects;

use effects::Effects;

/// A cluster with a cache in front; see the module documentation.
pub struct Leased<C> {
    cluster: C,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    // Held for one access, never across an await.
    state: Mutex<State>,
    /// Makes the kernel forget.
    edge: OnceLock<Box<dyn LeaseHolder>>,
    /// Commits the held changes. Without it none is held back.
    commit: OnceLock<CommitHandler>,
}

#[derive(Default)]
struct State {
    view: LeaseView,
    changing: Changing,
    held: HeldChanges,
    /// Changes without a known outcome since the start. Each cleared the cache.
    undecided: u64,
}

/// What the changes in progress concern, each with their number.
#[derive(Default)]
struct Changing {
    names: HashMap<(InodeNumber, Name), u32>,
    inodes: HashMap<InodeNumber, u32>,
}

impl Changing {
    fn concerns(&self, query: &Query) -> bool {
        if self.inodes.is_empty() && self.names.is_empty() {
            return false;
        }
        match query {
            Query::Lookup { parent, name } => self.names.contains_key(&(*parent, name.clone())),
            Query::Attributes { inode }
            | Query::ReadDirectory { inode, .. }
            | Query::ReadLink { inode }
            | Query::GetXattr { inode, .. }
            | Query::ListXattrs { inode }
            | Query::Extents { inode, .. } => self.inodes.contains_key(inode),
            Query::Resolve { .. }
            | Query::Space
            | Query::Locks { .. }
            | Query::Quotas { .. }
            | Query::Past(_)
            | Query::PathLocks { .. } => true,
        }
    }
}

impl<C: Cluster> Leased<C> {
    /// Puts a cache in front of `cluster`, and takes leases.
    pub fn new(cluster: C) -> Leased<C> {
        let shared = Arc::new(Shared::default());
        cluster.take_leases(Box::new(Holder(shared.clone())));
        Leased { cluster, shared }
    }

    fn lease_number(&self) -> Option<LeaseNumber> {
        self.cluster.lease().map(|(_, number)| number)
    }

    fn cached_answer(&self, query: &Query) -> Option<Result<Answer, FsError>> {
        let number = self.lease_number()?;
        let mut state = self.shared.state.lock();
        // Others cannot see a directory on which this session has a write lease, or what only this session knows.
        let is_private = |held: &HeldChanges| match query {
            Query::Attributes { inode } => held.creates(*inode) || self.cluster.writes(*inode),
            _ => false,
        };
        match state.changing.concerns(query) && !is_private(&state.held) {
            true => None,
            false => state.view.answer(number, query),
        }
    }

    /// Returns the number of undecided changes so far; `None` if one may still take effect. Must be called before a send
    /// whose answer may be kept.
    fn undecided(&self) -> Option<u64> {
        // In this order: a change that ends without an outcome in between is counted by one of the two.
        let undecided = self.shared.state.lock().undecided;
        (!self.cluster.has_unsettled_changes()).then_some(undecided)
    }
}

/// The cache as the cluster sees it.
struct Holder(Arc<Shared>);

impl LeaseHolder for Holder {
    fn recall(&self, index: u64, recalled: &[RecalledInode]) -> BoxFuture<'static, Vec<InodeNumber>> {
        let mut released = self.0.state.lock().view.recall(index, recalled);
        match self.0.edge.get() {
            Some(edge) => edge
                .recall(index, recalled)
                .map(move |forgotten| {
                    released.retain(|inode| forgotten.contains(inode));
                    released
                })
                .boxed(),
            None => std::future::ready(released).boxed(),
        }
    }

    fn forget_all(&self) -> BoxFuture<'static, bool> {
        self.0.state.lock().view.clear();
        match self.0.edge.get() {
            Some(edge) => edge.forget_all(),
            None => std::future::ready(true).boxed(),
        }
    }

    fn commit_all(&self) -> BoxFuture<'static, ()> {
        match self.0.edge.get() {
            Some(edge) => edge.commit_all(),
            None => std::future::ready(()).boxed(),
        }
    }
}

impl<C: Cluster> Cluster for Leased<C> {
    type Chunk = C::Chunk;

    async fn mutate_covered(
        &self,
        command: Command,
        stored: &[C::Chunk],
    ) -> Covered<Result<Outcome, FsError>> {
        let undecided = self.undecided();
        let held = match self.shared.state.lock().held.is_empty() {
            true => 0,
            false => held_operations(&command),
        };
        let is_one_held = held == 1 && command.operations.len() == 2;
        let effects = Effects::of(&command, held > 0);
        let mut pending = PendingChange::begin(&self.shared, &effects);
        let mut decided = self.cluster.mutate_covered(command, stored).await;
        pending.is_decided = !matches!(decided.value, Err(FsError::TimedOut | FsError::Io));
        let mut state = self.shared.state.lock();
        match &mut decided.value {
            Ok(outcome) => {
                let lease = decided.lease.filter(|_| undecided == Some(state.undecided));
                state.held.decided(held);
                for attributes in &mut outcome.touched {
                    state.held.complete(attributes);
                }
                effects.record(&mut state.view, lease, outcome);
            }
            Err(_) if is_one_held && pending.is_decided => {
                // Others have changed what it builds on.
                state.held.decided(held);
                state.view.clear();
            }
            Err(_) => {}
        }
        drop(state);
        drop(pending);
        decided
    }

    async fn query_covered(&self, query: Query) -> Covered<Result<Answer, FsError>> {
        if let Some(known) = self.cached_answer(&query) {
            return Covered::by_nothing(known);
        }
        let undecided = self.undecided();
        let (asked, wanted) = match &query {
            Query::ReadDirectory {
                inode,
                after,
                bytes_max,
                detail,
            } if self.lease_number().is_some() => {
                let whole = Query::ReadDirectory {
                    inode: *inode,
                    after: *after,
                    bytes_max: DIRECTORY_ANSWER_BYTES_MAX,
                    detail: EntryDetail::Attributes,
                };
                (whole, Some((*bytes_max, *detail)))
            }
            _ => (query, None),
        };
        let mut answered = self.cluster.query_covered(asked.clone()).await;
        let lacks_changes = self.shared.state.lock().held.are_lacking_in(&answered.value);
        if lacks_changes {
            self.commit_held_back().await;
            answered = self.cluster.query_covered(asked.clone()).await;
        }
        {
            let mut state = self.shared.state.lock();
            let is_complete =
                !state.held.concern(&state.view, &asked) && !state.held.are_lacking_in(&answered.value);
            let lease = answered
                .lease
                .filter(|_| is_complete && undecided == Some(state.undecided));
            if let Some(lease) = lease {
                state.view.keep(lease, answered.as_of, &asked, &answered.value);
            }
        }
        answered.map(|answer| match (answer?, wanted) {
            (Answer::Entries(page), Some((bytes_max, detail))) => {
                Ok(Answer::Entries(shortened(page, bytes_max as usize, detail)))
            }
            (answer, _) => Ok(answer),
        })
    }

    fn new_chunk(&self, payload: Bytes, place: Option<FilePlace>) -> C::Chunk {
        self.cluster.new_chunk(payload, place)
    }

    async fn put_chunk(&self, chunk: &C::Chunk) -> Result<(), FsError> {
        self.cluster.put_chunk(chunk).await
    }

    async fn get_chunk(&self, id: ChunkId, offset: u32, length: u32) -> Result<Bytes, FsError> {
        self.cluster.get_chunk(id, offset, length).await
    }

    fn lease(&self) -> Option<(Duration, u64)> {
        self.cluster.lease()
    }

    fn take_leases(&self, holder: Box<dyn LeaseHolder>) {
        // The cache has one edge, so it was not set before.
        let _ = self.shared.edge.set(holder);
    }

    fn lease_on(&self, attributes: &Attributes) -> Duration {
        let Some((left, number)) = self.cluster.lease() else {
            return Duration::ZERO;
        };
        match self.shared.state.lock().view.covers(number, attributes) {
            true => left,
            false => Duration::ZERO,
        }
    }

    fn lease_on_name(&self, parent: InodeNumber, name: &Name, inode: (InodeNumber, FileKind)) -> Duration {
        let Some((left, number)) = self.cluster.lease() else {
            return Duration::ZERO;
        };
        let state = self.shared.state.lock();
        match state.view.covers_name(number, parent, name, inode) {
            true => left,
            false => Duration::ZERO,
        }
    }

    fn take_writes(&self, holder: Box<dyn NameHolder>) {
        self.cluster.take_writes(holder);
    }

    fn writes(&self, directory: InodeNumber) -> bool {
        self.cluster.writes(directory)
    }

    fn free_name(&self, parent: InodeNumber, name: &Name) -> Option<Attributes> {
        if !self.cluster.writes(parent) {
            return None;
        }
        let number = self.lease_number()?;
        let mut state = self.shared.state.lock();
        if state.changing.names.contains_key(&(parent, name.clone())) {
            return None;
        }
        state.view.free_name(number, parent, name)
    }

    fn hold_back(&self, operation: &Operation, unnamed: Option<InodeNumber>) -> Option<HeldChange> {
        self.shared.commit.get()?;
        let (lease, now) = (self.lease_number()?, self.cluster.now());
        let mut state = self.shared.state.lock();
        let State {
            view, changing, held, ..
        } = &mut *state;
        let mut names = operation.names();
        let is_changing = names.any(|(parent, name)| {
            let parent = parent.number();
            parent.is_none_or(|parent| changing.names.contains_key(&(parent, name.clone())))
        });
        if is_changing {
            return None;
        }
        let mut known = Known {
            view,
            lease,
            writes: &|directory| self.cluster.writes(directory),
            now,
        };
        held.hold_back(&mut known, operation, unnamed)
    }

    fn is_held_back(&self, inode: InodeNumber) -> bool {
        self.shared.state.lock().held.creates(inode)
    }

    fn must_commit_for(&self, query: &Query) -> bool {
        let is_concerned = {
            let state = self.shared.state.lock();
            state.held.concern(&state.view, query)
        };
        is_concerned && self.cached_answer(query).is_none()
    }

    fn exposes_changes(&self) -> bool {
        let places = self.shared.state.lock().held.places();
        places.into_iter().any(|inode| !self.cluster.writes(inode))
    }

    async fn commit_held_back(&self) {
        if let Some(commit) = self.shared.commit.get() {
            commit().await;
        }
    }

    fn on_commit_needed(&self, handler: CommitHandler) {
        // The cluster has one filesystem, so it was not set before.
        let _ = self.shared.commit.set(handler);
    }

    fn on_changed_locks(&self, handler: LockHandler) {
        self.cluster.on_changed_locks(handler);
    }

    fn session(&self) -> SessionId {
        self.cluster.session()
    }

    fn now(&self) -> Timestamp {
        self.cluster.now()
    }

    fn has_unsettled_changes(&self) -> bool {
        self.cluster.has_unsettled_changes()
    }

    fn set_unlinked_handler(&self, handler: UnlinkedHandler) {
        self.cluster.set_unlinked_handler(handler);
    }
}

/// Returns the first entries of `page`, about `bytes_max` bytes of them, without attributes unless they are wanted.
fn shortened(page: DirectoryPage, bytes_max: usize, detail: EntryDetail) -> DirectoryPage {
    /// Bytes of an entry without its name, with attributes.
    const ENTRY_BYTES: usize = 128;
    let mut bytes = 0;
    let mut last_cookie = None;
    let count = page.entries.len();
    let mut entries: Vec<_> = page.entries;
    let kept = entries.iter().take_while(|entry| {
        let fits = bytes < bytes_max || last_cookie == Some(entry.cookie);
        bytes += ENTRY_BYTES + entry.name.as_bytes().len();
        last_cookie = Some(entry.cookie);
        fits
    });
    let kept = kept.count();
    entries.truncate(kept);
    if detail == EntryDetail::Name {
        entries.iter_mut().for_each(|entry| entry.attributes = None);
    }
    DirectoryPage {
        end: page.end && kept == count,
        entries,
    }
}

/// Returns how many operations of `command` were held back.
fn held_operations(command: &Command) -> usize {
    let held = |operation: &&Operation| matches!(operation, Operation::HeldBack { .. });
    command.operations.iter().filter(held).count()
}

/// A change in progress. Dropping it ends it, even if its caller is gone.
struct PendingChange<'a> {
    shared: &'a Shared,
    effects: &'a Effects,
    /// The inodes that are known to have names which it may change.
    named: Vec<InodeNumber>,
    is_decided: bool,
}

impl<'a> PendingChange<'a> {
    fn begin(shared: &'a Shared, effects: &'a Effects) -> PendingChange<'a> {
        let mut state = shared.state.lock();
        let mut named = Vec::new();
        for (parent, name, ..) in &effects.names {
            named.extend(state.view.inode_of(*parent, name));
            *state.changing.names.entry((*parent, name.clone())).or_default() += 1;
        }
        for inode in effects.inodes.iter().chain(&named) {
            *state.changing.inodes.entry(*inode).or_default() += 1;
        }
        if effects.in_created {
            // Which inodes these are is unknown before the outcome.
            state.view.clear();
        }
        drop(state);
        PendingChange {
            shared,
            effects,
            named,
            is_decided: false,
        }
    }
}

impl Drop for PendingChange<'_> {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        for (parent, name, ..) in &self.effects.names {
            end(state.changing.names.entry((*parent, name.clone())));
        }
        for inode in self.effects.inodes.iter().chain(&self.named) {
            end(state.changing.inodes.entry(*inode));
        }
        if !self.is_decided {
            state.undecided += 1;
            state.view.clear();
        }
    }
}

/// Counts one change less.
fn end<K>(counted: Entry<'_, K, u32>) {
    if let Entry::Occupied(mut count) = counted {
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}
