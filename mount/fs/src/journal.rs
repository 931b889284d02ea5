//! The journal: what programs of this mount have seen, and the cluster has not.
//!
//! A call runs its operation on what the mount knows (`prediction`), appends it, and answers from there. Entries are changes of
//! names and attributes, and the sealed bytes of closed files. They are committed in order, many in one command (`commits`).
//! [`Durability`](crate::Durability) decides only which calls may return before that (`holding`).
//!
//! Invariants:
//! - An entry changes only what is this mount's own: what it has a write lease on, or has created since the last recall. So a
//!   commit waits for no other journal, and whoever asks for any of it recalls a lease first.
//! - Each recall commits all entries that were made before it, whatever it names.
//! - What [`LeaseView`] keeps of an inode is the state of the cluster with all entries, or nothing.
//! - A crash leaves a prefix of the entries. One that the cluster refuses is reported, and does not hold up the later ones.
//!
//! This file is pure, and does not know what the content of an entry is.

mod commits;
mod holding;
mod numbers;
mod prediction;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use quorumfs_proto::limits::JOURNAL_BYTES_MAX;
use quorumfs_proto::{InodeNumber, Name, Operation, Query, Timestamp};

pub(crate) use self::commits::{Commits, Entries, Holder};
pub(crate) use self::holding::Waiting;
pub(crate) use self::numbers::Numbers;
use crate::caches::lease_view::LeaseView;
use crate::counted::Counted;

/// Most entries: beyond it a call waits until all are committed. Some tens of milliseconds of work.
const ENTRIES_MAX: usize = 2048;

/// A change of names or attributes.
#[derive(Debug)]
struct Change {
    /// [`Operation::HeldBack`], and the operation.
    operations: [Operation; 2],
    inodes: Vec<InodeNumber>,
    names: Vec<(InodeNumber, Name)>,
    created: Option<InodeNumber>,
}

/// Something to commit.
#[derive(Clone, Debug)]
enum Entry<File> {
    Change(Arc<Change>),
    /// The bytes of a file, up to the pack `last`.
    Content {
        file: File,
        last: u64,
        bytes: u64,
    },
}

/// See the module documentation. Entries have numbers, from 1 on.
#[derive(Debug)]
pub(crate) struct Journal<File> {
    /// Oldest first, with the time of the call.
    entries: VecDeque<(Instant, Entry<File>)>,
    /// The number of the last entry that the cluster has decided.
    decided: u64,
    /// Entries up to this one may have taken effect: they were sent, and nobody answered.
    sent: u64,
    /// Entries up to this one were given up by a call that waited for them. No later change may overtake them.
    overdue: u64,
    /// Others may know what was created up to this entry: a lease was recalled since, or it may have got a name elsewhere.
    exposed: u64,
    inodes: Counted<InodeNumber>,
    names: Counted<(InodeNumber, Name)>,
    /// With the number of the creation.
    created: HashMap<InodeNumber, u64>,
    /// The same for new files until their first close, also after the commit of their creation.
    unclosed: HashMap<InodeNumber, u64>,
    content_bytes: u64,
    /// The time of the last change.
    last_at: Timestamp,
    /// [`LeaseView::clears`] when the last entry was made: after another one the leases may have lapsed.
    clears: u64,
    /// Until then nothing is held back: the mount is about to be unmounted.
    closed_until: Option<Instant>,
}

impl<File> Default for Journal<File> {
    fn default() -> Journal<File> {
        Journal {
            entries: VecDeque::new(),
            decided: 0,
            sent: 0,
            overdue: 0,
            exposed: 0,
            inodes: Counted::default(),
            names: Counted::default(),
            created: HashMap::new(),
            unclosed: HashMap::new(),
            content_bytes: 0,
            last_at: Timestamp::default(),
            clears: 0,
            closed_until: None,
        }
    }
}

impl<File> Journal<File> {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the number of the last entry.
    fn last(&self) -> u64 {
        self.decided + self.entries.len() as u64
    }

    /// Whether an entry creates `inode`, or changes its names or attributes.
    pub(crate) fn changes(&self, inode: InodeNumber) -> bool {
        self.inodes.contains(&inode)
    }

    /// Whether no other session can know of `inode`.
    pub(crate) fn is_private(&self, inode: InodeNumber) -> bool {
        let number = self.created.get(&inode).or_else(|| self.unclosed.get(&inode));
        number.is_some_and(|number| *number > self.exposed)
    }

    /// Notes that others may get to know all that was created so far.
    fn expose(&mut self) {
        self.exposed = self.last();
    }

    /// Notes that a file was closed.
    pub(crate) fn closed(&mut self, inode: InodeNumber) {
        self.unclosed.remove(&inode);
    }

    /// Whether an entry with so many bytes may be appended that was decided on `view`.
    fn accepts(&mut self, view: &LeaseView, bytes: u64) -> bool {
        if self.clears != view.clears() {
            self.expose();
        }
        (self.is_empty() || self.clears == view.clears())
            && self.entries.len() < ENTRIES_MAX
            && self.content_bytes + bytes <= JOURNAL_BYTES_MAX
            && self.closed_until.is_none_or(|until| until <= Instant::now())
    }

    fn append(&mut self, view: &LeaseView, entry: Entry<File>) {
        match &entry {
            Entry::Change(change) => {
                self.inodes.add(change.inodes.iter().copied());
                self.names.add(change.names.iter().cloned());
                let number = self.last() + 1;
                self.created.extend(change.created.map(|inode| (inode, number)));
            }
            Entry::Content { bytes, .. } => self.content_bytes += bytes,
        }
        self.clears = view.clears();
        self.entries.push_back((Instant::now(), entry));
    }

    /// Forgets the entries up to the number `through`: the cluster has decided them.
    pub(crate) fn forget(&mut self, through: u64) {
        while self.decided < through
            && let Some((_, entry)) = self.entries.pop_front()
        {
            self.decided += 1;
            match entry {
                Entry::Change(change) => {
                    self.inodes.subtract(&change.inodes);
                    self.names.subtract(&change.names);
                    change.created.and_then(|inode| self.created.remove(&inode));
                }
                Entry::Content { bytes, .. } => self.content_bytes -= bytes,
            }
        }
    }

    /// Whether an answer of the cluster to `query` may lack entries. That of a name that `view` does not know may also lack those of
    /// the inode that it finds.
    pub(crate) fn concerns(&self, view: &LeaseView, query: &Query) -> bool {
        match query {
            _ if self.is_empty() => false,
            _ if self.clears != view.clears() => true,
            Query::Lookup { parent, name } => {
                self.created.contains_key(parent)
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
