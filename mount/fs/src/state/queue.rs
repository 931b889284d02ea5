//! The write-back queue: changes that applications on this mount have seen, but that are not committed yet.
//!
//! An entry is a change of names or attributes, or the sealed data of a file. This module is only the data
//! structure; [`crate::write_back`] fills and commits it, and states the invariants.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use quorumfs_client::Author;
use quorumfs_proto::extras::Extras;
use quorumfs_proto::lease::Allowance;
use quorumfs_proto::rules::xattrs::Access;
use quorumfs_proto::{Attributes, InodeNumber, Name, Operation, Outcome, Query, Timestamp};
use serde::{Deserialize, Serialize};

use crate::at_risk::RiskFlag;
use crate::caches::lease_view::LeaseView;
use crate::counted::Counted;

/// The innermost directory whose quota counts an inode; `None` outside all quotas.
pub(crate) type Quota = Option<InodeNumber>;

/// A change of names or attributes. Saved queues store this.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Change {
    /// A marker that tells the cluster what the prediction assumed, followed by the operation itself.
    pub(crate) operations: [Operation; 2],
    pub(crate) inodes: Vec<InodeNumber>,
    pub(crate) names: Vec<(InodeNumber, Name)>,
    /// The attributes of `inodes`, and the entries of `names`, after the change.
    pub(crate) predicted: Vec<Attributes>,
    pub(crate) named: Vec<Option<quorumfs_proto::rules::Entry>>,
    /// The inode that it creates, moves, links, removes or changes.
    pub(crate) subject: InodeNumber,
    /// The extras of `subject` after the change, if it affects them.
    pub(crate) extras: Option<Extras>,
    /// The permissions of `subject` after the change, if it sets them.
    pub(crate) access: Option<Access>,
    /// The new inode.
    pub(crate) created: Option<(InodeNumber, Quota)>,
    /// The inode that it removes or replaces.
    pub(crate) removed: Option<InodeNumber>,
    /// The files that it removes, replaces or moves, with their content versions.
    pub(crate) versions: Vec<(InodeNumber, u64)>,
    /// Who has made the call. Saved queues leave it out.
    #[serde(skip)]
    pub(crate) author: Author,
}

/// The reason why an operation may be deferred.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deferral {
    /// The mount's durability allows the call to return before the commit.
    IfAllowed,
    /// The operation creates a file that stays open, so even `durability=close` needs no commit yet.
    UntilClose,
}

/// A file with a deferred truncation that is not an entry yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rewrite {
    pub(crate) inode: InodeNumber,
    /// Whether the mount owns the file through the write lease of a directory above it.
    pub(crate) is_private: bool,
}

/// A new file before its first close.
#[derive(Clone, Copy, Debug)]
struct Unclosed {
    /// The number of the entry that creates the file, and the file's quota.
    creation: (u64, Quota),
    /// The file's directory, or `None` once the file has been linked or moved into another directory.
    directory: Option<InodeNumber>,
}

/// Saved queues store this.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Entry<File> {
    Change(Arc<Change>),
    /// The data of a file up to the pack `last`. `bytes` excludes the data of earlier entries.
    Content {
        file: File,
        last: u64,
        bytes: u64,
    },
}

/// Entries are numbered from 1.
#[derive(Debug)]
pub(crate) struct WriteBackQueue<File> {
    /// Oldest first, with the time of the call.
    entries: VecDeque<(Instant, Entry<File>)>,
    /// The number of the last entry that the cluster has decided.
    decided: u64,
    /// Entries up to this one may have taken effect: they were sent, but no reply arrived.
    sent: u64,
    /// A call has stopped waiting for the entries up to this one. No later change may overtake them.
    overdue: u64,
    /// Other mounts may know the inodes created up to this entry, because of a recall or a new name
    /// elsewhere.
    exposed: u64,
    /// The last entry that removes or truncates a file.
    last_freeing: u64,
    inodes: Counted<InodeNumber>,
    names: Counted<(InodeNumber, Name)>,
    /// The inodes whose creation is queued, with the number of that entry.
    created: HashMap<InodeNumber, (u64, Quota)>,
    /// New files until their first close, even if their creation is already committed.
    unclosed: HashMap<InodeNumber, Unclosed>,
    /// For each file with a deferred removal or rename, the content version that it has if no other session
    /// has written to it.
    versions: HashMap<InodeNumber, u64>,
    /// Files with deferred appends that are not entries yet, with their byte counts. One entry per append
    /// would turn every line of a log file into a separate chunk.
    appending: HashMap<InodeNumber, (File, u64)>,
    /// The file in `appending` whose truncation waits for the new content. It is then the only file there.
    rewrite: Option<Rewrite>,
    /// Bytes of the entries and of the deferred appends.
    content_bytes: u64,

    /// The time of the last change.
    last_at: Timestamp,
    /// [`LeaseView::clears`] when the last entry was added. If the cache was cleared since, the leases may
    /// have expired.
    clears: u64,
    /// Nothing is deferred until this time, because an unmount or the stop of a node is in progress.
    closed_until: Option<Instant>,
    /// Set while there are entries.
    risk: RiskFlag,
}

impl<File> WriteBackQueue<File> {
    pub(crate) fn new(risk: RiskFlag) -> WriteBackQueue<File> {
        WriteBackQueue {
            entries: VecDeque::new(),
            decided: 0,
            sent: 0,
            overdue: 0,
            exposed: 0,
            last_freeing: 0,
            inodes: Counted::default(),
            names: Counted::default(),
            created: HashMap::new(),
            unclosed: HashMap::new(),
            versions: HashMap::new(),
            appending: HashMap::new(),
            rewrite: None,
            content_bytes: 0,

            last_at: Timestamp::default(),
            clears: 0,
            closed_until: None,
            risk,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn entries(&self) -> &VecDeque<(Instant, Entry<File>)> {
        &self.entries
    }

    /// Returns the changes of names and attributes, oldest first.
    pub(crate) fn queued_changes(&self) -> Vec<Arc<Change>> {
        let changes = self.entries.iter().filter_map(|(_, entry)| match entry {
            Entry::Change(change) => Some(Arc::clone(change)),
            Entry::Content { .. } => None,
        });
        changes.collect()
    }

    /// Returns the names in `directory` that entries change, or `None` if `view` was cleared since they were
    /// predicted.
    pub(crate) fn names_in(&self, view: &LeaseView, directory: InodeNumber) -> Option<Vec<Name>> {
        let changes = if self.changes(directory) {
            self.queued_changes()
        } else {
            Vec::new()
        };
        let names = changes
            .iter()
            .flat_map(|change| &change.names)
            .filter(|(parent, _)| *parent == directory);
        (self.is_empty() || self.is_based_on(view)).then(|| names.map(|(_, name)| name.clone()).collect())
    }

    pub(crate) fn appending(&self) -> &HashMap<InodeNumber, (File, u64)> {
        &self.appending
    }

    pub(crate) fn content_bytes(&self) -> u64 {
        self.content_bytes
    }

    /// Whether there are entries, and none frees space, of which only the cluster knows the amount.
    pub(crate) fn only_adds(&self) -> bool {
        !self.is_empty() && self.last_freeing <= self.decided
    }

    pub(crate) fn decided(&self) -> u64 {
        self.decided
    }

    pub(crate) fn sent(&self) -> u64 {
        self.sent
    }

    pub(crate) fn note_sent(&mut self, through: u64) {
        debug_assert!(through <= self.last(), "an unknown entry was sent");
        self.sent = self.sent.max(through);
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.decided < self.overdue
    }

    pub(crate) fn note_overdue(&mut self, through: u64) {
        debug_assert!(through <= self.last(), "an unknown entry is overdue");
        self.overdue = self.overdue.max(through);
    }

    pub(crate) fn close_until(&mut self, time: Instant) {
        self.closed_until = Some(time);
    }

    pub(crate) fn creates(&self, inode: InodeNumber) -> bool {
        self.created.contains_key(&inode)
    }

    /// Returns the timestamp for the next change, which is later than that of the previous one.
    pub(crate) fn next_time(&self, now: Timestamp) -> Timestamp {
        now.max(self.last_at.plus_nanoseconds(1))
    }

    /// Records that the outcome of the newest entry was predicted from `view`.
    pub(crate) fn based_on(&mut self, view: &LeaseView) {
        self.clears = view.clears();
    }

    /// Whether `view` has not been cleared since the newest entry was predicted.
    pub(crate) fn is_based_on(&self, view: &LeaseView) -> bool {
        self.clears == view.clears()
    }

    /// Returns the number of the last entry.
    pub(crate) fn last(&self) -> u64 {
        self.decided + self.entries.len() as u64
    }

    /// Whether an entry creates `inode`, or changes its names or attributes.
    pub(crate) fn changes(&self, inode: InodeNumber) -> bool {
        self.inodes.contains(&inode)
    }

    /// Whether no other session can know of `inode`.
    pub(crate) fn is_private(&self, inode: InodeNumber) -> bool {
        self.quota_of_private(inode).is_some()
    }

    /// Returns the quota of `inode`, if no other session can know of it.
    pub(crate) fn quota_of_private(&self, inode: InodeNumber) -> Option<Quota> {
        let (number, quota) = self
            .created
            .get(&inode)
            .or_else(|| Some(&self.unclosed.get(&inode)?.creation))?;
        (*number > self.exposed).then_some(*quota)
    }

    /// Records that other mounts may learn of all inodes created so far.
    pub(crate) fn expose_all(&mut self) {
        self.exposed = self.last();
    }

    /// Records that other mounts may learn of the inodes that are reachable through `idle` without crossing
    /// another write lease.
    ///
    /// A new directory gets its own lease when it is committed. Inodes below it therefore stay private,
    /// unless it is still queued.
    pub(crate) fn expose_below(&mut self, view: &LeaseView, idle: &[InodeNumber]) {
        if !self.is_based_on(view) || idle.iter().any(|inode| self.changes(*inode)) {
            self.expose_all();
        }
        self.unclosed
            .retain(|_, file| file.directory.is_some_and(|directory| !idle.contains(&directory)));
    }

    pub(crate) fn closed(&mut self, inode: InodeNumber) {
        self.unclosed.remove(&inode);
    }

    /// Whether the queue can take an entry that was predicted from `view` and adds `growth`. The queue may
    /// hold `entries_max` entries, which together may grow the filesystem by `allowance`.
    pub(crate) fn accepts(
        &mut self,
        view: &LeaseView,
        growth: Allowance,
        allowance: Allowance,
        entries_max: usize,
    ) -> bool {
        if !self.is_based_on(view) {
            self.expose_all();
        }
        let queued = Allowance {
            bytes: self.content_bytes,
            inodes: self.created.len() as u64,
        };
        ((self.is_empty() && self.appending.is_empty()) || self.is_based_on(view))
            && self.entries.len() < entries_max
            && allowance.covers(queued.with(growth, u64::saturating_add))
            && self.closed_until.is_none_or(|until| until <= Instant::now())
    }

    pub(crate) fn append_change(&mut self, change: Change, at: Timestamp, how: Deferral) {
        debug_assert!(
            self.appending.is_empty(),
            "a change overtakes an append or a truncation"
        );
        debug_assert!(at > self.last_at, "the times of changes go back");
        self.last_at = at;
        if change.removed.is_some() {
            self.last_freeing = self.last() + 1;
        }
        self.inodes.add(change.inodes.iter().copied());
        self.names.add(change.names.iter().cloned());
        if let Some((inode, quota)) = change.created {
            let creation = (self.last() + 1, quota);
            debug_assert!(!self.creates(inode), "{inode} is created twice");
            self.created.insert(inode, creation);
            if how == Deferral::UntilClose {
                let directory = change.names.first().map(|(directory, _)| *directory);
                self.unclosed.insert(inode, Unclosed { creation, directory });
            }
        }
        // Check all inodes, not only the subject, because an exchange moves two files.
        for inode in &change.inodes {
            if let Some(file) = self.unclosed.get_mut(inode) {
                file.directory
                    .take_if(|known| change.names.iter().any(|(directory, _)| directory != known));
            }
        }
        for (inode, version) in &change.versions {
            self.versions.entry(*inode).or_insert(*version);
        }
        self.entries
            .push_back((Instant::now(), Entry::Change(Arc::new(change))));
        self.risk.set(true);
    }

    pub(crate) fn append_content(&mut self, file: File, last: u64, bytes: u64) {
        // No other entry is added before that of a rewrite.
        self.rewrite = None;
        self.content_bytes += bytes;
        self.entries
            .push_back((Instant::now(), Entry::Content { file, last, bytes }));
        self.risk.set(true);
    }

    pub(crate) fn add_appending(&mut self, inode: InodeNumber, file: File, bytes: u64) {
        debug_assert!(
            !self.appending.contains_key(&inode),
            "appends to {inode} count twice"
        );
        debug_assert!(
            self.rewrite
                .is_none_or(|rewrite| !self.appending.contains_key(&rewrite.inode)),
            "an append overtakes a truncation"
        );
        self.content_bytes += bytes;
        self.appending.insert(inode, (file, bytes));
    }

    pub(crate) fn rewrite(&self) -> Option<Rewrite> {
        self.rewrite
    }

    /// Records a deferred truncation. All earlier changes must be entries.
    pub(crate) fn begin_rewrite(&mut self, inode: InodeNumber, file: File) {
        debug_assert!(self.appending.is_empty(), "a truncation overtakes an append");
        let is_private = self.is_private(inode);
        self.rewrite = Some(Rewrite { inode, is_private });
        self.last_freeing = self.last() + 1;
        self.add_appending(inode, file, 0);
    }

    /// Removes a file from the set of files with deferred appends that are not entries yet.
    pub(crate) fn take_appending(&mut self, inode: InodeNumber) -> Option<File> {
        let (file, bytes) = self.appending.remove(&inode)?;
        self.content_bytes -= bytes;
        Some(file)
    }

    pub(crate) fn versions(&self) -> Vec<(InodeNumber, u64)> {
        Vec::from_iter(self.versions.iter().map(|(inode, version)| (*inode, *version)))
    }

    /// Fills a new queue with the saved `entries` that follow the entry `decided`. `versions` are the result
    /// of [`Self::versions`].
    pub(crate) fn restore(
        &mut self,
        decided: u64,
        entries: impl Iterator<Item = Entry<File>>,
        versions: &[(InodeNumber, u64)],
    ) {
        self.decided = decided;
        for entry in entries {
            let at = self.next_time(Timestamp::default());
            match entry {
                Entry::Change(change) => {
                    self.append_change(Arc::unwrap_or_clone(change), at, Deferral::IfAllowed)
                }
                Entry::Content { file, last, bytes } => self.append_content(file, last, bytes),
            }
        }
        for (inode, version) in versions {
            self.versions
                .entry(*inode)
                .and_modify(|expected| *expected = *version);
        }
    }

    /// Returns the operations with which `change` is sent.
    pub(crate) fn operations_of(&self, change: &Change) -> [Operation; 2] {
        let mut operations = change.operations.clone();
        let version_of = |inode: InodeNumber| self.versions.get(&inode).copied();
        if let Operation::DeferredRemoval { seen, .. } = &mut operations[0] {
            for seen in seen {
                seen.content_version = version_of(seen.inode).or(seen.content_version);
            }
        }
        operations
    }

    /// Updates the expected content versions after a command of this mount. `written` lists a file once for
    /// each write to it.
    pub(crate) fn content_changed(&mut self, written: &[InodeNumber], outcome: &Outcome) {
        for inode in written {
            if let Some(expected) = self.versions.get_mut(inode)
                && let Some(after) = outcome.attributes_of(*inode)
                && after.content_version
                    <= *expected + written.iter().filter(|other| *other == inode).count() as u64
            {
                *expected = after.content_version.max(*expected);
            }
        }
    }

    /// Forgets the entries up to the number `through`: the cluster has decided them.
    pub(crate) fn forget(&mut self, through: u64) {
        debug_assert!(through <= self.last(), "an unknown entry was decided");
        while self.decided < through
            && let Some((_, entry)) = self.entries.pop_front()
        {
            self.decided += 1;
            match entry {
                Entry::Change(change) => {
                    self.inodes.subtract(&change.inodes);
                    self.names.subtract(&change.names);
                    change.created.and_then(|(inode, _)| self.created.remove(&inode));
                    if !self.versions.is_empty() {
                        for inode in change.inodes.iter().filter(|inode| !self.inodes.contains(inode)) {
                            self.versions.remove(inode);
                        }
                    }
                }
                Entry::Content { bytes, .. } => self.content_bytes -= bytes,
            }
        }
        self.risk.set(!self.is_empty());
        if cfg!(debug_assertions) && through > 0 && self.is_empty() {
            self.check_drained();
        }
    }

    /// Checks that the entries have left nothing behind. A wrong count lasts, so it need not be looked for
    /// after every change.
    fn check_drained(&self) {
        assert!(self.inodes.is_empty(), "left over: {:?}", self.inodes);
        assert!(self.names.is_empty(), "left over: {:?}", self.names);
        assert!(self.created.is_empty(), "left over: {:?}", self.created);
        assert!(self.versions.is_empty(), "left over: {:?}", self.versions);
        let appended: u64 = self.appending.values().map(|(_, bytes)| bytes).sum();
        assert_eq!(self.content_bytes, appended, "bytes in an empty queue");
    }

    /// Whether queued entries may make the cluster's reply to `query` outdated. For a name that is not in
    /// `view`, the caller must also check the inode in the reply.
    pub(crate) fn concerns(&self, view: &LeaseView, query: &Query) -> bool {
        if self.is_empty() {
            return false;
        }
        if !self.is_based_on(view) {
            return true;
        }
        match query {
            Query::Lookup { parent, name } => {
                self.creates(*parent)
                    || self.names.contains(&(*parent, name.clone()))
                    || view
                        .inode_of(*parent, name)
                        .is_some_and(|inode| self.changes(inode))
            }
            Query::Locks { inode } => self.changes(*inode),
            _ => query.subject().is_none_or(|inode| self.changes(inode)),
        }
    }
}
