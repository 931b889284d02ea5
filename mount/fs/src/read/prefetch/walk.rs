//! Follows an application through a tree, and decides how far ahead of it to guess. This module does no I/O.
//!
//! Invariants:
//! - Guesses stay below the highest directory in which two different entries were used.
//! - The *window* limits the cost of the unused guesses. A hit widens it by twice its cost and a miss halves it. Consecutive misses open
//!   a closed window ever more rarely, so random accesses fetch little that they do not need.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use foldhash::fast::RandomState;
use quick_cache::unsync::Cache;
use quorumfs_proto::{FileKind, InodeNumber, Name};

use crate::caches::known_names::KnownNames;

/// The size with which a window opens: a few small files, listings or write leases.
const WINDOW_MIN: u64 = 64 << 10;
/// A closed window opens at least once in this many misses.
const MISSES_PER_ATTEMPT_MAX: u32 = 32;
/// This many misses in visited directories mean that another pass has begun.
const RETURNS_MAX: u32 = 8;
/// After this many misses among the files of one directory, their order counts as unpredictable.
const DISORDER_MISSES: u32 = 3;
/// Maximum number of directories above and below an application that a walk considers.
pub(super) const DEPTH_MAX: usize = 32;
/// Maximum number of visited directories, and of guesses, that a walk remembers. It then starts again.
const RECORDS_MAX: usize = 16 << 10;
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

/// The orders in which applications visit entries: by inode number, by name, and as they are listed. The last one wins a tie.
const ORDERS: [fn(&Entry, &Entry) -> Ordering; 3] = [
    |a, b| a.inode.cmp(&b.inode),
    |a, b| a.name.cmp(&b.name),
    |a, b| a.cookie.cmp(&b.cookie),
];

/// One value for the subdirectories of a directory, and one for its files. Some applications visit the files first.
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
    file_misses: u32,
    is_disordered: bool,
}

/// An inode within the window.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Expected {
    pub(super) cost: u64,
    /// Whether something was requested for it; otherwise it was already cached.
    pub(super) is_guessed: bool,
    /// Whether it is a file whose data did not fit, so that a read is a hit although it waits.
    pub(super) lacks_data: bool,
}

/// The uses of one [`Kind`] since the last pause.
#[derive(Debug, Default)]
pub(super) struct Walk {
    pub(super) window: u64,
    /// The directory of the latest use, and those above it in which guesses are made.
    pub(super) path: Vec<InodeNumber>,
    /// Whether the window may contain something that has not been requested.
    pub(super) is_due: bool,
    pub(super) expected: HashMap<InodeNumber, Expected, RandomState>,
    /// The directories whose listings have been requested, so that a refusal is not repeated.
    pub(super) listed: HashSet<InodeNumber, RandomState>,
    latest: Option<InodeNumber>,
    visits: HashMap<InodeNumber, Visit, RandomState>,
    /// The misses since the last hit.
    misses: u32,
    /// Those in directories that were visited before. They are counted apart, because an application returns to the ones above it.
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
        self.expected.contains_key(&inode) || (!is_available && self.latest != Some(inode))
    }

    /// Records a hit or a miss. Returns whether a guess has saved a request.
    pub(super) fn note_use(
        &mut self,
        kind: Kind,
        inode: InodeNumber,
        is_available: bool,
        places: &Places,
        window_max: u64,
    ) -> bool {
        let expected = self.expected.remove(&inode);
        let is_available = is_available || expected.is_some_and(|expected| expected.lacks_data);
        if self.visits.len().max(self.expected.len()).max(self.listed.len()) >= RECORDS_MAX
            || self.returns >= RETURNS_MAX
        {
            *self = Walk::default();
        }
        let is_first = kind.concerns_files() || !self.visits.contains_key(&inode);
        let is_in_new_tree = self.move_to(kind, inode, places);
        match expected {
            Some(Expected { cost, .. }) if is_available => {
                self.window += 2 * cost;
                (self.misses, self.returns, self.consumed) = (0, 0, self.consumed + cost);
                self.is_due |= self.consumed >= self.window.min(window_max) / 4;
            }
            None if self.path.is_empty() => {}
            None if !is_first => self.returns += 1,
            _ => {
                self.misses = self.misses.saturating_add(1);
                let is_attempt =
                    self.misses.is_power_of_two() || self.misses.is_multiple_of(MISSES_PER_ATTEMPT_MAX);
                self.window = match self.window / 2 {
                    // Hits in one tree say nothing about the trees beside it.
                    half @ WINDOW_MIN.. if !is_in_new_tree => half,
                    _ if is_attempt => WINDOW_MIN,
                    _ => 0,
                };
                if expected.is_some() && is_attempt {
                    // The guess was refused or has expired, and so may the others.
                    self.expected.clear();
                    self.listed.clear();
                }
                self.is_due = self.window > 0;
                if kind == Kind::Data
                    && let Some(visit) = self
                        .path
                        .first()
                        .and_then(|directory| self.visits.get_mut(directory))
                {
                    visit.file_misses = visit.file_misses.saturating_add(1);
                    self.is_due |= visit.file_misses == DISORDER_MISSES;
                }
            }
        }
        self.window = self.window.min(window_max);
        if self.is_due {
            self.consumed = 0;
        }
        is_available && expected.is_some_and(|expected| expected.is_guessed)
    }

    /// Returns whether this use has extended the walk to a higher directory.
    fn move_to(&mut self, kind: Kind, inode: InodeNumber, places: &Places) -> bool {
        self.latest = Some(inode);
        self.path.clear();
        let (mut at, mut walked, mut is_extended) = (inode, 0, false);
        if !kind.concerns_files() {
            self.path.push(inode);
            walked = usize::from(self.visits.entry(inode).or_default().is_walked);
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
                (walked, is_extended) = (self.path.len(), !was_walked);
            }
            at = *parent;
        }
        self.path.truncate(walked);
        is_extended
    }

    /// Returns true once if the application keeps missing files in `directory`, whose order therefore cannot be predicted.
    pub(super) fn take_disorder(&mut self, directory: InodeNumber) -> bool {
        let visit = self
            .visits
            .get_mut(&directory)
            .filter(|visit| visit.file_misses >= DISORDER_MISSES);
        visit.is_some_and(|visit| !std::mem::replace(&mut visit.is_disordered, true))
    }

    /// Returns the entries of `directory` that the application has not passed, in its order.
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
        let next = self
            .visits
            .get(&directory)
            .filter(|_| self.path.contains(&directory))
            .map(|Visit { latest, .. }| ByKind {
                directories: after(&sorted.directories, &latest.directories),
                files: after(&sorted.files, &latest.files),
            });
        let (sorted, mut next) = (Arc::clone(sorted), next.unwrap_or_default());
        let precedes = move |directory: &Entry, file: &Entry| ORDERS[best](directory, file).is_lt();
        // An application that has passed a subdirectory without entering it visits the files first.
        let passed = sorted
            .directories
            .get(next.directories)
            .zip(sorted.files[..next.files].last());
        let files_first = passed.is_some_and(|(directory, file)| precedes(directory, file));
        std::iter::from_fn(move || {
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
        })
    }
}
