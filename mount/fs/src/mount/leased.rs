//! Keeps the metadata cache ([`crate::caches::lease_view`]) consistent with this mount's commands.
//!
//! Cached metadata is valid while the session holds its leases. Before a change by another session completes,
//! the leader recalls the affected leases and waits until this mount and its kernel have invalidated their
//! caches.
//!
//! - Names and inodes that a command in flight may affect are not served from the cache, because other mounts
//!   may already see the new state. The exception is the attributes of an inode that is write-leased or known
//!   only to this session.
//! - A command with an unknown outcome (a timeout) may take effect at any time until it is settled. The cache
//!   is cleared, and replies to queries that were sent before the command is settled are not cached.
//! - Recalls are applied to the cache immediately and in the leader's order, and then passed on to the
//!   kernel.
//! - Deferred changes are applied to the cache when they are queued, not when they are committed.

use std::mem::DropGuard;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_client::ClusterExt as _;
use quorumfs_client::FreshChunk;
use quorumfs_client::{Covered, LeaseHolder};
use quorumfs_proto::command::{NameUse, NewKind, Target};
use quorumfs_proto::extras::InodeExtras;
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::query::{DirectoryPage, ExtentsPage, Reply};
use quorumfs_proto::{
    Attributes, Command, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Outcome, Query,
};

use crate::at_risk::RiskFlag;
use crate::caches::file_extents::{EXTENTS_OF_FILE_MAX, FileExtents};
use crate::caches::known_names::NameState;
use crate::caches::lease_view::{LeaseNumber, LeaseView};
use crate::counted::Counted;
use crate::state::queue::WriteBackQueue;
use crate::{Cluster, OpenInode};

/// The cache and the write-back queue. They share a lock, so that a recall either precedes a deferred change
/// or finds it queued. The lock is taken before the state of a file, and never held across an await.
pub(crate) struct Leased {
    pub(crate) view: LeaseView,
    pub(crate) queue: WriteBackQueue<OpenInode>,

    pub(crate) changing: Changing,
    /// The number of commands that have ended with an unknown outcome. Each of them cleared the cache.
    undecided: u64,
}

impl Leased {
    /// Whether `answer` shows an inode with queued changes. That happens if the query reached it by a name
    /// that was not cached.
    pub(crate) fn is_ahead_of(&self, answer: &Result<Reply, FsError>) -> bool {
        let mut found = answer.iter().flat_map(Reply::found);
        !self.queue.is_empty() && found.any(|found| self.queue.changes(found.inode))
    }
}

/// The names and inodes that commands in flight may change.
#[derive(Default)]
pub(crate) struct Changing {
    names: Counted<(InodeNumber, Name)>,
    pub(crate) inodes: Counted<InodeNumber>,
    /// Inodes with a pending change of attributes, including changes that are still waiting for the queue.
    pub(crate) announced: Counted<InodeNumber>,
}

impl Changing {
    fn concerns(&self, query: &Query) -> bool {
        match query {
            Query::Lookup { parent, name } => {
                self.inodes.contains(parent) && self.names.contains(&(*parent, name.clone()))
            }
            Query::Locks { inode } => self.inodes.contains(&inode.of_locks()),
            _ => query.subject().is_none_or(|inode| self.inodes.contains(&inode)),
        }
    }
}

/// The metadata that a mount caches under its session's leases.
pub struct Leases {
    cluster: Arc<dyn Cluster>,
    pub(crate) takes_leases: bool,
    pub(crate) extents: FileExtents,
    leased: Mutex<Leased>,
    /// Invalidates the kernel's caches on a recall.
    kernel: OnceLock<Box<dyn LeaseHolder>>,
}

impl Leases {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, takes_leases: bool, deferred: RiskFlag) -> Self {
        Leases {
            cluster,
            takes_leases,
            leased: Mutex::new(Leased {
                view: LeaseView::default(),
                queue: WriteBackQueue::new(deferred),
                changing: Changing::default(),
                undecided: 0,
            }),
            kernel: OnceLock::default(),
            extents: FileExtents::default(),
        }
    }

    pub(crate) fn lock(&self) -> parking_lot::MutexGuard<'_, Leased> {
        self.leased.lock()
    }

    pub(crate) fn kernel(&self) -> Option<&dyn LeaseHolder> {
        self.kernel.get().map(Box::as_ref)
    }

    /// Registers the kernel's caches, to which recalls are passed on. Only the first call has an effect.
    pub fn share_leases_with(&self, kernel: Box<dyn LeaseHolder>) {
        let _ = self.kernel.set(kernel);
    }

    /// Returns how long the kernel may cache these attributes, unless they are recalled.
    pub fn lease_on(&self, attributes: &Attributes) -> Duration {
        let lease = self.cluster.lease();
        let lease = lease.filter(|(_, number)| self.lock().view.covers(*number, attributes));
        lease.map_or(Duration::ZERO, |(left, _)| left)
    }

    /// Like [`Leases::lease_on`], for a name of this inode.
    pub fn lease_on_name(
        &self,
        parent: InodeNumber,
        name: &Name,
        inode: InodeNumber,
        kind: FileKind,
    ) -> Duration {
        let lease = self.cluster.lease();
        let lease =
            lease.filter(|(_, number)| self.lock().view.covers_name(*number, parent, name, inode, kind));
        lease.map_or(Duration::ZERO, |(left, _)| left)
    }

    /// Marks a direct change of the attributes of `inode` as pending until the returned guard is dropped.
    pub(crate) fn announce_change(&self, inode: InodeNumber) -> impl Drop + Send {
        self.lock().changing.announced.add([inode]);
        DropGuard::new(inode, |inode| self.lock().changing.announced.subtract(&[inode]))
    }

    /// Whether no other session can know of `inode`. That ends with the lease under which it was created.
    pub(crate) fn is_private(&self, inode: InodeNumber) -> bool {
        let lease = self.lease_number();
        let Leased { view, queue, .. } = &mut *self.lock();
        lease.is_some_and(|lease| view.switch_to(lease)) && queue.is_based_on(view) && queue.is_private(inode)
    }

    pub(crate) fn lease_number(&self) -> Option<LeaseNumber> {
        self.cluster.lease().map(|(_, number)| number)
    }

    /// Returns the number of commands with an unknown outcome so far, or `None` if one of them may still take
    /// effect. Must be called before sending a request whose reply may be cached.
    pub(crate) fn undecided(&self) -> Option<u64> {
        // In this order, a command that times out between the two reads is noticed by one of them.
        let undecided = self.lock().undecided;
        (!self.cluster.has_unsettled_changes()).then_some(undecided)
    }

    /// Sends `command`, whose `stored` chunks have been put, and caches its outcome. `through` is the number
    /// of the last queue entry in the command, or 0 if it has none.
    pub(crate) async fn send_command(
        &self,
        command: Command,
        stored: &[FreshChunk],
        through: u64,
    ) -> Result<Outcome, FsError> {
        if !self.takes_leases {
            return self.cluster.mutate(command, stored).await;
        }
        let undecided = self.undecided();
        let effects = Effects::of(&command);
        let has_only_entries = through > 0;
        let mut pending = PendingChange::begin(&self.leased, &effects);
        let decided = self.cluster.mutate_covered(command, stored).await;
        pending.is_decided = !decided.value.as_ref().is_err_and(|error| error.is_undecided());
        let outcome = decided.value?;
        // Read this before the write leases, which are valid only under the lease with which they were
        // granted.
        let present_lease = decided.lease.or_else(|| self.lease_number());
        let leased = &mut *self.lock();
        let is_certain = undecided == Some(leased.undecided);
        let lease = if is_certain { decided.lease } else { None };
        leased.queue.forget(through);
        if has_only_entries && self.has_unleased_directory(&outcome) {
            // Without a lease, no recall tells this mount when other mounts read the directory.
            leased.queue.expose_all();
        }
        leased.queue.content_changed(&effects.written, &outcome);
        // The outcome does not reflect later entries. The cached attributes do, and stay valid unless
        // something else changed the inode.
        let later = outcome
            .touched
            .iter()
            .filter(|touched| leased.queue.changes(touched.inode));
        let later = Vec::from_iter(later.map(|touched| {
            let ahead = lease.and_then(|lease| leased.view.attributes(lease, touched.inode));
            let has_content = |ahead: &Attributes| {
                ahead.kind == FileKind::Directory || ahead.content_version == touched.content_version
            };
            (
                touched.inode,
                ahead.filter(|ahead| has_only_entries && has_content(ahead)),
            )
        }));
        effects.record(&mut leased.view, lease, &outcome);
        if let Some(present) = present_lease
            && is_certain
            && lease.is_none()
            && !has_only_entries
        {
            self.keep_new_file(leased, present, &outcome);
        }
        for (inode, ahead) in later {
            match ahead {
                Some(ahead) => leased.view.set_attributes(&ahead),
                None => leased.view.forget_attributes(inode),
            }
        }
        Ok(outcome)
    }

    /// Whether a command has created a directory on which this session has no write lease.
    fn has_unleased_directory(&self, outcome: &Outcome) -> bool {
        let mut created = outcome.created_directories();
        created.any(|directory| self.cluster.write_lease(directory).is_none())
    }

    /// Caches the attributes of a new file in an unleased directory, if the file came with a write lease.
    fn keep_new_file(&self, leased: &mut Leased, lease: LeaseNumber, outcome: &Outcome) {
        if let Some(OperationResult::Entry { inode, created: true }) = outcome.results.first()
            && let Some(file) = outcome
                .attributes_of(*inode)
                .filter(|new| new.kind == FileKind::File)
            && !leased.changing.inodes.contains(inode)
            && self.cluster.write_lease(*inode).is_some()
        {
            leased
                .view
                .changed(Some(lease), outcome.index, std::slice::from_ref(file));
        }
    }

    pub(crate) fn cached_reply(&self, query: &Query) -> Option<Result<Reply, FsError>> {
        if let Query::Extents {
            inode,
            from: 0,
            extents_max: ..=EXTENTS_OF_FILE_MAX,
            ..
        } = *query
        {
            let Ok(Reply::Attributes(attributes)) = self.cached_reply(&Query::Attributes { inode })? else {
                return None;
            };
            return Some(Ok(Reply::Extents(ExtentsPage {
                extents: self.extents.get(self.cluster.session(), &attributes)?,
                attributes,
                known_to: FILE_BYTES_MAX,
            })));
        }
        let number = self.lease_number()?;
        let mut leased = self.lock();
        // Others cannot see an inode on which this session has a write lease, or that only this session
        // knows.
        let is_own = || match query {
            Query::Attributes { inode } | Query::GetXattr { inode, .. } | Query::ListXattrs { inode } => {
                leased.queue.is_private(*inode) || self.cluster.write_lease(*inode).is_some()
            }
            _ => false,
        };
        if leased.changing.concerns(query) && !is_own() {
            None
        } else {
            leased.view.answer(number, query)
        }
    }

    /// Caches the `extras` that came with a reply under `lease`, except those that queued entries have
    /// overtaken.
    pub(crate) fn keep_extras(&self, lease: LeaseNumber, extras: Vec<InodeExtras>) {
        let Leased { view, queue, .. } = &mut *self.lock();
        if view.switch_to(lease) {
            let current = extras.into_iter().filter(|found| !queue.changes(found.inode));
            current.for_each(|found| view.keep_extras(found));
        }
    }

    /// Like [`Leases::keep_reply`], for a page of `directory` that was requested without waiting for the
    /// queue. The names and attributes that queued entries change keep their cached state.
    pub(crate) fn keep_page(
        &self,
        directory: InodeNumber,
        after: u64,
        mut page: Covered<DirectoryPage>,
        undecided: Option<u64>,
    ) {
        let leased = &mut *self.lock();
        let view = &mut leased.view;
        let queue = &leased.queue;
        if undecided != Some(leased.undecided) || !page.lease.is_some_and(|lease| view.switch_to(lease)) {
            return;
        }
        let Some(queued) = queue.names_in(view, directory) else {
            return;
        };
        let known = view.peek_names(directory);
        let states = Vec::from_iter(
            queued
                .iter()
                .map(|name| known.map_or(NameState::Unknown, |known| known.peek(name))),
        );
        for entry in &mut page.value.entries {
            entry.attributes.take_if(|found| queue.changes(found.inode));
        }
        view.keep_page(page.as_of, directory, after, &page.value);
        for (name, state) in queued.iter().zip(states) {
            view.set_name(directory, name, state);
        }
    }

    /// Caches a reply, unless a change may have overtaken it. `undecided` is the result of
    /// [`Leases::undecided`] before the query.
    pub(crate) fn keep_reply(
        &self,
        query: &Query,
        replied: &Covered<Result<Reply, FsError>>,
        undecided: Option<u64>,
    ) {
        if let (Query::Extents { from: 0, .. }, Ok(Reply::Extents(page))) = (query, &replied.value)
            && page.known_to >= page.attributes.size
            && self.takes_leases
        {
            self.extents
                .keep(self.cluster.session(), &page.attributes, &page.extents);
        }
        let mut leased = self.lock();
        if let Some(lease) = replied.lease
            && undecided == Some(leased.undecided)
            && !leased.queue.concerns(&leased.view, query)
            && !leased.is_ahead_of(&replied.value)
        {
            leased.view.keep(lease, replied.as_of, query, &replied.value);
        }
    }
}

/// A command in flight. The guard cleans up even if the caller is cancelled.
struct PendingChange<'a> {
    leased: &'a Mutex<Leased>,
    names: Vec<(InodeNumber, Name)>,
    /// Includes the inodes that `names` are known to refer to.
    inodes: Vec<InodeNumber>,
    is_decided: bool,
}

impl<'a> PendingChange<'a> {
    fn begin(leased: &'a Mutex<Leased>, effects: &Effects) -> PendingChange<'a> {
        let Leased { view, changing, .. } = &mut *leased.lock();
        let names = Vec::from_iter(
            effects
                .names
                .iter()
                .map(|(parent, name, ..)| (*parent, name.clone())),
        );
        let named = names
            .iter()
            .filter_map(|(parent, name)| view.inode_of(*parent, name));
        let inodes = Vec::from_iter(named.chain(effects.inodes.iter().chain(&effects.locks).copied()));
        changing.names.add(names.iter().cloned());
        changing.inodes.add(inodes.iter().copied());
        if effects.in_created {
            // The affected inodes are unknown until the outcome arrives.
            view.clear();
        }
        PendingChange {
            leased,
            names,
            inodes,
            is_decided: false,
        }
    }
}

impl Drop for PendingChange<'_> {
    fn drop(&mut self) {
        let mut leased = self.leased.lock();
        leased.changing.names.subtract(&self.names);
        leased.changing.inodes.subtract(&self.inodes);
        if !self.is_decided {
            leased.undecided += 1;
            leased.view.clear();
        }
    }
}

/// The names and inodes that a command may change. Operations are identified by their index.
#[derive(Default)]
struct Effects {
    /// Names in directories that are known by number, with the operation that changes them.
    names: Vec<(InodeNumber, Name, usize, NameUse)>,
    /// Inodes that are known by number.
    inodes: Vec<InodeNumber>,
    /// See [`Command::changed_locks`].
    locks: Vec<InodeNumber>,
    /// The files whose data the command changes, once for each operation.
    written: Vec<InodeNumber>,
    /// Operations that create directories which are empty after the command.
    directories: Vec<usize>,
    /// Operations that may change extended attributes.
    xattrs: Vec<usize>,
    /// Deferred operations that change no file data. Their effects are already in the cache.
    deferred: Vec<usize>,
    /// Whether the command adds a name to a directory whose number is unknown, because an earlier operation
    /// creates or opens it.
    in_created: bool,
}

impl Effects {
    /// Returns the effects of `command`, except those of deferred metadata changes, which are already in the
    /// cache.
    fn of(command: &Command) -> Effects {
        let mut effects = Effects {
            locks: command.changed_locks(),
            ..Effects::default()
        };
        for (at, (deferred, operation)) in command.with_deferred().enumerate() {
            if deferred.is_some() && operation.signature().content.is_none() {
                effects.deferred.push(at)
            } else {
                effects.add(at, operation)
            }
        }
        effects
    }

    fn add(&mut self, at: usize, operation: &Operation) {
        if let Operation::Create { inode, .. } = operation
            && inode.kind == NewKind::Directory
        {
            self.directories.push(at);
        }
        match operation {
            Operation::SetXattr { .. } | Operation::RemoveXattr { .. } => self.xattrs.push(at),
            Operation::SetAttributes { changes, .. } if changes.mode.is_some() => self.xattrs.push(at),
            _ => {}
        }
        let signature = operation.signature();
        self.written
            .extend(signature.content.and_then(|(file, _)| file.number()));
        for (parent, name, change) in signature.names() {
            match parent {
                Target::Inode(parent) => self.names.push((parent, name.clone(), at, change)),
                Target::Created(earlier) => {
                    self.directories.retain(|made| *made != usize::from(earlier));
                    self.in_created = true;
                }
            }
        }
        self.inodes.extend(signature.inodes().filter_map(Target::number));
    }

    /// Records the outcome in the cache. Without a `lease`, the affected entries are invalidated instead.
    fn record(&self, view: &mut LeaseView, lease: Option<LeaseNumber>, outcome: &Outcome) {
        let index = outcome.index;
        for result in self.xattrs.iter().filter_map(|at| outcome.results.get(*at)) {
            if let OperationResult::Entry { inode, .. } = result {
                view.forget_extras(*inode);
            }
        }
        view.changed(lease, index, &outcome.touched);
        self.locks.iter().for_each(|key| view.locks_changed(index, *key));
        outcome
            .changed_snapshots()
            .for_each(|leased| view.forget_past(index, leased));
        for (parent, name, at, change) in &self.names {
            let result = outcome.results.get(*at);
            if matches!(result, Some(OperationResult::Renamed { inode, other }) if *other == Some(*inode)) {
                // Renaming a file onto one of its own hard links changes nothing.
                continue;
            }
            let inode = match (result, change) {
                (_, NameUse::Removed | NameUse::Whiteout) => None,
                (Some(OperationResult::Entry { inode, .. }), _) => Some(*inode),
                (Some(OperationResult::Renamed { inode, .. }), NameUse::Given) => Some(*inode),
                (Some(OperationResult::Renamed { other, .. }), NameUse::Exchanged) => *other,
                _ => None,
            };
            let found = inode.and_then(|inode| outcome.attributes_of(inode));
            let state = match (found, change) {
                (Some(attributes), _) => NameState::Present(attributes.inode, attributes.kind),
                (None, NameUse::Removed) => NameState::Absent,
                (None, _) => NameState::Unknown,
            };
            view.renamed(lease, index, *parent, name, state);
        }
        for at in &self.directories {
            if let (Some(OperationResult::Entry { inode, created: true }), Some(lease)) =
                (outcome.results.get(*at), lease)
            {
                view.add_empty_directory(lease, index, *inode);
            }
        }
        for (at, result) in outcome.results.iter().enumerate() {
            match result {
                OperationResult::Removed { inode, last: true } => view.forget(*inode),
                // Without a lease, neither the new inode nor its entries may stay cached.
                OperationResult::Entry { inode, created: true }
                    if lease.is_none() && self.deferred.contains(&at) =>
                {
                    view.forget(*inode);
                }
                _ => {}
            }
        }
    }
}
