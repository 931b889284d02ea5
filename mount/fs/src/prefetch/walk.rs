//! Follows an application through a tree, and decides how much to prefetch around it. This module does no
//! I/O.
//!
//! The candidates are the entries that the application has not used, nearest first. Once it has used enough
//! files of a directory, in any order, that directory is *dense*, and so is one with enough dense
//! subdirectories. A miss there *opens* it: all its unused entries become candidates, and not only those
//! ahead. An order thus matters only where the candidates exceed the window.
//!
//! Invariants:
//! - Prefetching stays below the highest directory in which two different entries were used.
//! - The *window* limits the cost of the candidates. A hit widens it by twice its cost, and a miss outside
//!   open directories halves it. Consecutive misses open a closed window ever more rarely, so random accesses
//!   fetch little that they do not need.
//! - Data and leases are paid from a *credit* that grows with the window. Only a hit refunds a prefetch, so
//!   skipped ones use it up.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use foldhash::fast::RandomState;
use quick_cache::unsync::Cache;
use quorumfs_proto::{FileKind, InodeNumber, Name};

use crate::caches::chunk_cache::SMALL_FILE_BYTES_MAX;
use crate::caches::known_names::KnownNames;
use crate::caches::lease_view::LeaseView;

/// The size with which a window opens: a few small files, listings or write leases.
const WINDOW_MIN: u64 = 64 << 10;
/// A closed window opens at least once in this many misses.
const MISSES_PER_ATTEMPT_MAX: u32 = 32;
/// This many misses in visited directories mean that another pass has begun.
const RETURNS_MAX: u32 = 8;
/// A directory is dense when this many of its files have been used, and one in this many. Opening it
/// multiplies their cost by that.
const DENSE_USES_MIN: u64 = 4;
const SPARSENESS_MAX: u64 = 24;
/// A dense subdirectory counts as this many files.
const SUBDIRECTORY_USES: u64 = 2;
/// The calls for one file are one use, unless this many other files were used between them, as by other
/// threads.
const RECENT_FILES_MAX: usize = 16;
/// A file's data is prefetched only if it costs at most this many times as much as a file that was read.
const SIZE_RATIO_MAX: u64 = 4;
/// The share of a window that each inode takes in addition to its bytes.
pub(super) const INODE_COST: u64 = 4 << 10;
/// The share that a write lease takes. An unused one blocks other mounts if this one vanishes.
pub(super) const LEASE_COST: u64 = 8 << 10;
/// Maximum number of directories above and below an application that a walk considers.
pub(super) const DEPTH_MAX: usize = 32;
/// Maximum number of visited directories, of used files and of prefetched items that a walk remembers.
pub(super) const RECORDS_MAX: usize = 16 << 10;
/// The sorted listings of a walk are dropped beyond this many entries, about 3 MiB.
const SORTED_ENTRIES_MAX: usize = 64 << 10;

/// The directory and name under which each inode was last found.
pub(super) type Places = Cache<InodeNumber, (InodeNumber, Name)>;

/// What an application needs for each entry that it visits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    /// The entries of a directory, with their attributes.
    Listings,
    /// A write lease on a directory.
    DirectoryLeases,
    /// A write lease on a file.
    FileLeases,
    /// The extents of a file, and its first bytes.
    Data,
}

impl Kind {
    pub(super) const ALL: [Kind; 4] = [
        Kind::Listings,
        Kind::DirectoryLeases,
        Kind::FileLeases,
        Kind::Data,
    ];

    pub(super) fn concerns_files(self) -> bool {
        matches!(self, Kind::FileLeases | Kind::Data)
    }
}

/// An entry of a directory.
#[derive(Clone, Debug)]
struct Entry {
    inode: InodeNumber,
    cookie: u64,
    name: Name,
}

/// The measures of which entries are near each other: by inode number, by name, and as they are listed. The
/// last one wins a tie.
const ORDERS: [fn(&Entry, &Entry) -> Ordering; 3] = [
    |a, b| a.inode.cmp(&b.inode),
    |a, b| a.name.cmp(&b.name),
    |a, b| a.cookie.cmp(&b.cookie),
];

/// One value for the subdirectories of a directory, and one for its files. Some applications visit the files
/// first.
#[derive(Debug, Default)]
struct ByKind<T> {
    directories: T,
    files: T,
}

/// A directory in or below which something was used.
#[derive(Debug, Default)]
struct Visit {
    latest: ByKind<Option<Entry>>,
    /// Whether two different entries were used.
    is_walked: bool,
    /// The files that were used in it, plus [`SUBDIRECTORY_USES`] for each dense subdirectory.
    uses: u64,
    /// The cost of the files that were used in and below it.
    cost: u64,
    is_dense: bool,
    is_open: bool,
}

/// An inode within the window.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Expected {
    pub(super) cost: u64,
    /// Whether something was requested for it; otherwise it was already cached.
    pub(super) is_prefetched: bool,
}

/// The uses of one [`Kind`] since the last pause.
#[derive(Debug, Default)]
pub(super) struct Walk {
    pub(super) window: u64,
    pub(super) credit: u64,
    /// The most data that is prefetched of one file. It is zero until the application reads, because some
    /// only open files.
    pub(super) head_bytes_max: u64,
    /// The directory of the latest use, and those above it in which the walk prefetches.
    pub(super) path: Vec<InodeNumber>,
    /// Whether the window may contain something that has not been requested.
    pub(super) is_due: bool,
    pub(super) expected: HashMap<InodeNumber, Expected, RandomState>,
    /// The directories whose listings have been requested, so that a refusal is not repeated.
    pub(super) listed: HashSet<InodeNumber, RandomState>,
    /// The files that have been used in this pass.
    pub(super) used: HashSet<InodeNumber, RandomState>,
    /// The latest uses, the newest first.
    recent: VecDeque<InodeNumber>,
    visits: HashMap<InodeNumber, Visit, RandomState>,
    /// The misses since the last hit.
    misses: u32,
    /// Those in directories that were visited before. They are counted apart, because an application returns
    /// to the ones above it.
    returns: u32,
    /// The cost of the hits since the walk was last due.
    consumed: u64,
    /// How well each of [`ORDERS`] fits the latest uses.
    scores: [u32; 3],
    sorted: HashMap<(InodeNumber, usize), Arc<ByKind<Vec<Entry>>>, RandomState>,
    sorted_entries: usize,
}

impl Walk {
    /// Whether a use of `inode` is a hit or a miss. Most uses are neither.
    pub(super) fn counts(&self, inode: InodeNumber, is_available: bool) -> bool {
        self.expected.contains_key(&inode) || (!is_available && !self.recent.contains(&inode))
    }

    /// Records that the application reads a file of this size.
    pub(super) fn note_size(&mut self, size: u64) {
        let head_bytes = size.min(SMALL_FILE_BYTES_MAX);
        // Files like this one have been prefetched without their data.
        self.is_due |= head_bytes > self.head_bytes_max && self.window > 0;
        let similar = SIZE_RATIO_MAX * (INODE_COST + head_bytes);
        self.head_bytes_max = self.head_bytes_max.max(similar.min(SMALL_FILE_BYTES_MAX));
    }

    /// Whether one of the next rounds will probably bring the file `inode`, wherever it lies in its
    /// directory.
    pub(super) fn is_about_to_prefetch(&self, inode: InodeNumber, places: &Places) -> bool {
        let above = std::iter::successors(Some(inode), |at| Some(places.peek(at)?.0));
        self.is_due
            && !self.expected.contains_key(&inode)
            && !self.used.contains(&inode)
            && above.take(DEPTH_MAX).any(|directory| self.is_open(directory))
    }

    fn is_open(&self, directory: InodeNumber) -> bool {
        self.visits.get(&directory).is_some_and(|visit| visit.is_open)
    }

    /// Records a hit or a miss. Returns whether a prefetch has saved a request.
    pub(super) fn note_use(
        &mut self,
        kind: Kind,
        inode: InodeNumber,
        is_available: bool,
        places: &Places,
        view: &LeaseView,
        window_max: u64,
    ) -> bool {
        let expected = self.expected.remove(&inode);
        if self.visits.len().max(self.expected.len()).max(self.listed.len()) >= RECORDS_MAX
            || self.returns >= RETURNS_MAX
        {
            *self = Walk::default();
        }
        let is_first = kind.concerns_files() || !self.visits.contains_key(&inode);
        let is_in_new_tree = self.move_to(kind, inode, places);
        if kind.concerns_files() {
            self.count_file(kind, inode, view);
        }
        let walked = self
            .path
            .iter()
            .rposition(|directory| self.visits[directory].is_walked);
        self.path.truncate(walked.map_or(0, |highest| highest + 1));
        match expected {
            Some(Expected { cost, .. }) if is_available => {
                self.window += 2 * cost;
                self.credit += 3 * cost;
                self.misses = 0;
                self.returns = 0;
                self.consumed += cost;
                self.is_due |= self.consumed >= self.window.min(window_max) / 4;
            }
            None if self.path.is_empty() => {}
            None if !is_first => self.returns += 1,
            _ => {
                self.misses = self.misses.saturating_add(1);
                let is_attempt =
                    self.misses.is_power_of_two() || self.misses.is_multiple_of(MISSES_PER_ATTEMPT_MAX);
                let granted = self.open_dense().max(if is_attempt { WINDOW_MIN } else { 0 });
                let kept = match self.window / 2 {
                    _ if self.path.iter().any(|directory| self.is_open(*directory)) => self.window,
                    // Hits in one tree say nothing about the trees beside it.
                    half @ WINDOW_MIN.. if !is_in_new_tree => half,
                    _ => 0,
                };
                self.window = kept.max(granted);
                self.credit = self.credit.max(granted);
                if expected.is_some() && is_attempt {
                    // The prefetch was refused or has expired, and so may the others.
                    self.expected.clear();
                    self.listed.clear();
                }
                self.is_due = self.window > 0;
            }
        }
        self.window = self.window.min(window_max);
        self.credit = self.credit.min(window_max);
        if self.is_due {
            self.consumed = 0;
        }
        is_available && expected.is_some_and(|expected| expected.is_prefetched)
    }

    /// Adds the use of a file to the density of the directories above it.
    fn count_file(&mut self, kind: Kind, inode: InodeNumber, view: &LeaseView) {
        // A file that is needed again begins another pass.
        if self.used.len() >= RECORDS_MAX || self.used.contains(&inode) {
            self.used.clear();
        }
        self.used.insert(inode);
        let size_of = |inode| view.peek_attributes(inode).map(|found| found.size);
        let cost = match kind {
            Kind::Data => INODE_COST + size_of(inode).unwrap_or(0).min(self.head_bytes_max),
            _ => LEASE_COST,
        };
        let mut uses = 1;
        for directory in &self.path {
            let visit = self.visits.entry(*directory).or_default();
            visit.cost += cost;
            visit.uses += uses;
            let is_enough =
                |entries: u64| visit.uses >= entries.min(DENSE_USES_MIN).max(entries / SPARSENESS_MAX);
            let becomes_dense = uses > 0 && !visit.is_dense && size_of(*directory).is_some_and(is_enough);
            visit.is_dense |= becomes_dense;
            uses = if becomes_dense { SUBDIRECTORY_USES } else { 0 };
        }
    }

    /// Opens the dense directories above a miss. Returns the cost of the prefetches that this permits, which
    /// each directory does once.
    fn open_dense(&mut self) -> u64 {
        let mut granted = 0;
        for directory in &self.path {
            if let Some(visit) = self.visits.get_mut(directory)
                && visit.is_dense
                && !std::mem::replace(&mut visit.is_open, true)
            {
                granted = granted.max(SPARSENESS_MAX * visit.cost);
            }
        }
        granted
    }

    /// Sets the path to all directories above `inode`. Returns whether this use has extended the walk to a
    /// higher one.
    fn move_to(&mut self, kind: Kind, inode: InodeNumber, places: &Places) -> bool {
        self.recent.push_front(inode);
        self.recent.truncate(if kind.concerns_files() {
            RECENT_FILES_MAX
        } else {
            1
        });
        self.path.clear();
        let mut at = inode;
        let mut is_extended = false;
        if !kind.concerns_files() {
            self.path.push(inode);
            self.visits.entry(inode).or_default();
        }
        while self.path.len() < DEPTH_MAX
            && let Some((parent, name)) = places.get(&at)
        {
            let visit = self.visits.entry(*parent).or_default();
            let was_walked = visit.is_walked;
            let has_earlier = visit.latest.files.is_some() || visit.latest.directories.is_some();
            let latest = if self.path.is_empty() {
                &mut visit.latest.files
            } else {
                &mut visit.latest.directories
            };
            if latest.as_ref().is_none_or(|latest| latest.inode != at) {
                let entry = Entry {
                    inode: at,
                    cookie: name.cookie(),
                    name: name.clone(),
                };
                if let Some(before) = latest {
                    for (score, order) in self.scores.iter_mut().zip(ORDERS) {
                        *score = *score / 8 * 7 + if order(before, &entry).is_lt() { 1024 } else { 0 };
                    }
                }
                *latest = Some(entry);
                visit.is_walked |= has_earlier;
            }
            self.path.push(*parent);
            if visit.is_walked {
                is_extended = !was_walked;
            }
            at = *parent;
        }
        is_extended
    }

    /// Returns the entries of `directory` that lie ahead of the application, and then, if it is open, those
    /// behind.
    pub(super) fn entries(
        &mut self,
        kind: Kind,
        directory: InodeNumber,
        names: &KnownNames,
    ) -> impl Iterator<Item = (InodeNumber, FileKind)> + use<> {
        let best = (0..ORDERS.len())
            .max_by_key(|order| self.scores[*order])
            .unwrap_or_default();
        if self.sorted_entries > SORTED_ENTRIES_MAX && !self.sorted.contains_key(&(directory, best)) {
            self.sorted.clear();
            self.sorted_entries = 0;
        }
        let sorted = self.sorted.entry((directory, best)).or_insert_with(|| {
            let mut sorted = ByKind::<Vec<Entry>>::default();
            for (cookie, name, inode, found) in names.present() {
                let list = match found {
                    FileKind::Directory => &mut sorted.directories,
                    FileKind::File if kind.concerns_files() => &mut sorted.files,
                    _ => continue,
                };
                list.push(Entry {
                    inode,
                    cookie,
                    name: name.clone(),
                });
            }
            sorted.directories.sort_unstable_by(ORDERS[best]);
            sorted.files.sort_unstable_by(ORDERS[best]);
            self.sorted_entries += 1 + sorted.directories.len() + sorted.files.len();
            Arc::new(sorted)
        });
        let after = |entries: &[Entry], latest: &Option<Entry>| {
            latest.as_ref().map_or(0, |latest| {
                entries.partition_point(|entry| ORDERS[best](entry, latest).is_le())
            })
        };
        // A directory that lies ahead was visited by an earlier pass, if at all.
        let mut next = match self.visits.get(&directory) {
            Some(Visit { latest, .. }) if self.path.contains(&directory) => ByKind {
                directories: after(&sorted.directories, &latest.directories),
                files: after(&sorted.files, &latest.files),
            },
            _ => ByKind::default(),
        };
        let sorted = Arc::clone(sorted);
        let precedes = move |directory: &Entry, file: &Entry| ORDERS[best](directory, file).is_lt();
        // An application that has passed a subdirectory without entering it visits the files first.
        let passed = sorted
            .directories
            .get(next.directories)
            .zip(sorted.files[..next.files].last());
        let files_first = passed.is_some_and(|(directory, file)| precedes(directory, file));
        let (files_behind, directories_behind) = if self.is_open(directory) {
            (next.files, next.directories)
        } else {
            (0, 0)
        };
        // A dense subdirectory is either finished, or opened by its own next miss.
        let is_pending = |inode: &InodeNumber| {
            !self.path.contains(inode) && self.visits.get(inode).is_none_or(|visit| !visit.is_dense)
        };
        let pending = sorted.directories[..directories_behind]
            .iter()
            .rev()
            .map(|entry| entry.inode);
        let pending = Vec::from_iter(
            pending
                .filter(is_pending)
                .map(|inode| (inode, FileKind::Directory)),
        );
        let all = Arc::clone(&sorted);
        let behind = (0..files_behind)
            .rev()
            .map(move |at| (all.files[at].inode, FileKind::File));
        let ahead = std::iter::from_fn(move || {
            match (
                sorted.directories.get(next.directories),
                sorted.files.get(next.files),
            ) {
                (directory, Some(file))
                    if files_first || directory.is_none_or(|directory| !precedes(directory, file)) =>
                {
                    next.files += 1;
                    Some((file.inode, FileKind::File))
                }
                (directory, _) => {
                    next.directories += 1;
                    Some((directory?.inode, FileKind::Directory))
                }
            }
        });
        ahead.chain(behind).chain(pending)
    }
}
