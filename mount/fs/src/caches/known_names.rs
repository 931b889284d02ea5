//! The cached entries of one directory.
//!
//! Lookups and this mount's changes add single names; a page of a listing adds all names in a range of
//! cookies. The caller ensures that it records only the newest state.
//!
//! Invariant: a name whose cookie is in the listed range does not exist, unless it is recorded as present or
//! unknown.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::time::{Duration, Instant};

use quorumfs_leases::changes::ChangedNames;
use quorumfs_proto::limits::NAME_BYTES_MAX;
use quorumfs_proto::query::{DirectoryEntry, DirectoryPage, EntryDetail};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

/// Memory of a name in addition to its bytes.
const NAME_OVERHEAD_BYTES: usize = 96;

/// Two misses in a directory are unrelated if more than this many other misses lie between them.
const MISS_DISTANCE_MAX: u64 = 16;
/// Each pass over a directory, and each refused page, doubles the misses that the next one takes, up to this
/// many times. A few files may simply keep changing.
const PASSES_MAX: u32 = 4;

/// Each change by another session waits for this mount. The names are worth one such wait for this many of
/// them, because they would have to be fetched again.
const NAMES_PER_WAIT: usize = 32;

/// Maximum number of changes that may overtake a listing.
const OVERTAKING_CHANGES_MAX: usize = 1024;

/// The cached state of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameState {
    /// It refers to this inode.
    Present(InodeNumber, FileKind),
    /// It does not exist.
    Absent,
    /// It may have changed.
    Unknown,
}

#[derive(Debug, Default)]
pub struct KnownNames {
    names: BTreeMap<(u64, Name), NameState>,
    /// The range of cookies whose names are all known. The start is exclusive, and the end inclusive.
    listed: (u64, u64),
    bytes: usize,
    /// When an application last listed the directory, or found a name in it.
    used_at: Option<Instant>,
    /// The names that other sessions have changed since then.
    changes_since_use: usize,
    /// The changes since a listing was requested, until it arrives.
    overtaking: Option<ChangedNames>,
    paging: Paging,
}

/// Decides when lookups that miss the cache fetch a page of the directory.
#[derive(Debug, Default)]
struct Paging {
    /// The misses since the last page, and the mount's count of misses at the latest of them.
    misses: u32,
    missed_at: u64,
    /// The cookie after which the next page begins.
    after: u64,
    /// How often the end of the directory was reached.
    passes: u32,
    /// The pages that were requested since one was last cached.
    fruitless: u32,
}

impl KnownNames {
    /// Returns the names of a directory that was just created.
    pub fn of_empty_directory() -> KnownNames {
        KnownNames {
            listed: (0, u64::MAX),
            used_at: Some(Instant::now()),
            ..KnownNames::default()
        }
    }

    /// Returns about how much memory the names take.
    pub fn bytes(&self) -> usize {
        self.bytes + self.overtaking.as_ref().map_or(0, ChangedNames::count) * NAME_OVERHEAD_BYTES
    }

    pub fn note_use(&mut self) {
        self.used_at = Some(Instant::now());
        self.changes_since_use = 0;
    }

    /// Whether a listing is in flight, or the names were used within `time` and are worth another wait.
    pub fn is_in_use(&self, time: Duration) -> bool {
        let is_worth_waiting = self.changes_since_use <= self.names.len() / NAMES_PER_WAIT;
        (is_worth_waiting && self.used_at.is_some_and(|at| at.elapsed() < time)) || self.overtaking.is_some()
    }

    /// Starts to record the changes that overtake a listing, unless an earlier listing has done so.
    pub fn begin_listing(&mut self, changed: ChangedNames) {
        self.overtaking.get_or_insert(changed);
    }

    /// Returns the changes since [`KnownNames::begin_listing`], if they are all known.
    pub fn take_overtaking(&mut self) -> Option<ChangedNames> {
        self.overtaking.take()
    }

    /// Forgets the `names` that another session changed at `index`.
    pub fn recall(&mut self, index: u64, names: &[Name]) {
        self.changes_since_use += names.len();
        for name in names {
            self.set(name, NameState::Unknown);
            if let Some(overtaking) = &mut self.overtaking {
                overtaking.record(index, name);
            }
        }
        self.overtaking
            .take_if(|changed| changed.count() > OVERTAKING_CHANGES_MAX);
    }

    /// Whether the first name after the cookie `after` has changed since it was listed.
    pub fn is_changed_after(&self, after: u64) -> bool {
        (self.listed.0..self.listed.1).contains(&after)
            && self
                .names
                .range(cookies(after, self.listed.1))
                .next()
                .is_some_and(|(_, state)| *state == NameState::Unknown)
    }

    /// Returns what is known of `name`. Only a name that exists counts as a use: the lookup before each
    /// creation must not keep a lease that every change of another mount has to recall.
    pub fn get(&mut self, name: &Name) -> NameState {
        let state = self.peek(name);
        if matches!(state, NameState::Present(..)) {
            self.note_use();
        }
        state
    }

    /// Like [`KnownNames::get`], but does not count as a use.
    pub fn peek(&self, name: &Name) -> NameState {
        let cookie = name.cookie();
        match self.names.get(&(cookie, name.clone())) {
            Some(state) => *state,
            None if self.listed.0 < cookie && cookie <= self.listed.1 => NameState::Absent,
            None => NameState::Unknown,
        }
    }

    /// Records a lookup that the cache could not answer, the mount's miss with this `number`. Returns the
    /// cookie after which a page is now worth fetching.
    pub fn note_miss(&mut self, number: u64) -> Option<u64> {
        let paging = &mut self.paging;
        if number - std::mem::replace(&mut paging.missed_at, number) > MISS_DISTANCE_MAX {
            paging.misses = 0;
        }
        paging.misses += 1;
        let repeats = paging.fruitless + if paging.after == 0 { paging.passes } else { 0 };
        let needed = 2 << repeats.min(PASSES_MAX);
        (paging.misses >= needed).then(|| {
            paging.misses = 0;
            paging.fruitless = PASSES_MAX.min(paging.fruitless + 1);
            paging.after
        })
    }

    /// Whether the whole directory has been listed.
    pub fn is_listed(&self) -> bool {
        self.listed == (0, u64::MAX)
    }

    /// Returns the names that are known to exist, each with its cookie, inode and kind.
    pub fn present(&self) -> impl DoubleEndedIterator<Item = (u64, &Name, InodeNumber, FileKind)> {
        self.names
            .iter()
            .filter_map(|((cookie, name), state)| match *state {
                NameState::Present(inode, kind) => Some((*cookie, name, inode, kind)),
                NameState::Absent | NameState::Unknown => None,
            })
    }

    /// Records the newest state of `name`.
    pub fn set(&mut self, name: &Name, state: NameState) {
        let cookie = name.cookie();
        let is_listed = self.listed.0 < cookie && cookie <= self.listed.1;
        let is_implied = match state {
            NameState::Present(..) => false,
            NameState::Absent => is_listed,
            NameState::Unknown => !is_listed,
        };
        let key = (cookie, name.clone());
        let cost = name.as_bytes().len() + NAME_OVERHEAD_BYTES;
        if is_implied {
            self.bytes -= self.names.remove(&key).map_or(0, |_| cost);
        } else if self.names.insert(key, state).is_none() {
            self.bytes += cost;
        }
    }

    /// Records a page of the listing that begins after the cookie `after`.
    pub fn add_page(&mut self, after: u64, page: &DirectoryPage) {
        let to = match (page.end, page.entries.last()) {
            (true, _) => u64::MAX,
            (false, Some(last)) => last.cookie,
            (false, None) => return,
        };
        self.paging.fruitless = 0;
        self.paging.after = if page.end { 0 } else { to };
        self.paging.passes = PASSES_MAX.min(self.paging.passes + u32::from(page.end));
        for ((_, name), _) in self.names.extract_if(cookies(after, to), |_, _| true) {
            self.bytes -= name.as_bytes().len() + NAME_OVERHEAD_BYTES;
        }
        let continues = self.listed.0 <= after && after <= self.listed.1;
        self.listed = if continues {
            (self.listed.0, self.listed.1.max(to))
        } else {
            // The old range is dropped, so its names are unknown without a marker.
            self.names.retain(|_, state| *state != NameState::Unknown);
            (after, to)
        };
        for entry in &page.entries {
            self.set(&entry.name, NameState::Present(entry.inode, entry.kind));
        }
    }

    /// Returns the entries after the cookie `after`, about `bytes_max` bytes of them; `None` if the next one
    /// is not known. `attributes` returns the attributes of an inode, if they are known.
    pub fn page(
        &mut self,
        after: u64,
        bytes_max: usize,
        detail: EntryDetail,
        mut attributes: impl FnMut(InodeNumber) -> Option<Attributes>,
    ) -> Option<DirectoryPage> {
        if after < self.listed.0 || after > self.listed.1 {
            return None;
        }
        let mut page = DirectoryPage {
            entries: Vec::new(),
            end: self.listed.1 == u64::MAX,
        };
        let mut bytes = 0;
        for ((cookie, name), state) in self.names.range(cookies(after, self.listed.1)) {
            let same_as_last = page.entries.last().is_some_and(|last| last.cookie == *cookie);
            if bytes >= bytes_max && !same_as_last {
                page.end = false;
                break;
            }
            let known = match *state {
                NameState::Absent => continue,
                NameState::Unknown => None,
                NameState::Present(inode, kind) => match detail {
                    EntryDetail::Name => Some((inode, kind, None)),
                    EntryDetail::Attributes => attributes(inode).map(|found| (inode, kind, Some(found))),
                },
            };
            let Some((inode, kind, attributes)) = known else {
                // A page must not end between entries that share a cookie.
                page.entries.retain(|entry| entry.cookie != *cookie);
                page.end = false;
                break;
            };
            let entry = DirectoryEntry {
                name: name.clone(),
                inode,
                kind,
                cookie: *cookie,
                attributes,
            };
            bytes += entry.reply_bytes(detail);
            page.entries.push(entry);
        }
        let is_known = page.end || !page.entries.is_empty();
        if is_known {
            self.note_use();
        }
        is_known.then_some(page)
    }
}

/// Selects the names whose cookies follow `after`, up to and including `to`.
fn cookies(after: u64, to: u64) -> impl RangeBounds<(u64, Name)> {
    static LARGEST: [u8; NAME_BYTES_MAX] = [u8::MAX; NAME_BYTES_MAX];
    let largest = Name::new(&LARGEST[..]).expect("as long as a name may be, without a slash");
    (
        Bound::Excluded((after, largest.clone())),
        Bound::Included((to, largest)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text.as_bytes().to_vec()).unwrap()
    }

    fn present(inode: u64) -> NameState {
        NameState::Present(InodeNumber(inode), FileKind::File)
    }

    /// Returns the listing of files `0` to `count - 1` in the order of their cookies.
    fn listing(count: u64) -> Vec<DirectoryEntry> {
        let mut entries: Vec<DirectoryEntry> = (0..count)
            .map(|inode| {
                let name = name(&inode.to_string());
                DirectoryEntry {
                    cookie: name.cookie(),
                    name,
                    inode: InodeNumber(inode),
                    kind: FileKind::File,
                    attributes: None,
                }
            })
            .collect();
        entries.sort_by_key(|entry| entry.cookie);
        entries
    }

    fn page(entries: &[DirectoryEntry], end: bool) -> DirectoryPage {
        DirectoryPage {
            entries: entries.to_vec(),
            end,
        }
    }

    fn names_after(names: &mut KnownNames, after: u64) -> Option<DirectoryPage> {
        names.page(after, usize::MAX, EntryDetail::Name, |_| None)
    }

    #[test]
    fn pages_that_follow_each_other_make_a_complete_listing() {
        let mut names = KnownNames::default();
        let entries = listing(100);
        assert_eq!(names_after(&mut names, 0), None);
        names.add_page(0, &page(&entries[..40], false));
        assert_eq!(names_after(&mut names, 0), Some(page(&entries[..40], false)));
        assert_eq!(names.get(&entries[40].name), NameState::Unknown);
        assert_eq!(names_after(&mut names, entries[39].cookie), None);
        names.add_page(entries[39].cookie, &page(&entries[40..], true));
        assert_eq!(names_after(&mut names, 0), Some(page(&entries, true)));
        assert_eq!(
            names_after(&mut names, entries[98].cookie),
            Some(page(&entries[99..], true))
        );
        assert_eq!(names_after(&mut names, entries[99].cookie), Some(page(&[], true)));
        assert_eq!(names.get(&name("100")), NameState::Absent);
        assert_eq!(names.get(&name("7")), present(7));
        let some = names.page(0, 10, EntryDetail::Name, |_| None).unwrap();
        assert_eq!(some, page(&entries[..1], false));
    }

    #[test]
    fn a_changed_name_is_unknown_until_it_is_set() {
        let mut names = KnownNames::default();
        let entries = listing(10);
        names.add_page(0, &page(&entries, true));
        let bytes = names.bytes();
        names.set(&entries[4].name, NameState::Unknown);
        assert_eq!(names.get(&entries[4].name), NameState::Unknown);
        assert_eq!(names_after(&mut names, 0), Some(page(&entries[..4], false)));
        assert_eq!(names_after(&mut names, entries[3].cookie), None);
        names.set(&entries[4].name, NameState::Absent);
        assert_eq!(names.get(&entries[4].name), NameState::Absent);
        let rest = names_after(&mut names, entries[3].cookie);
        assert_eq!(rest, Some(page(&entries[5..], true)));
        names.set(&entries[4].name, present(entries[4].inode.0));
        assert_eq!(names_after(&mut names, 0), Some(page(&entries, true)));
        assert_eq!(names.bytes(), bytes);
    }

    #[test]
    fn single_names_are_known_outside_the_listed_part() {
        let mut names = KnownNames::default();
        let entries = listing(20);
        names.set(&entries[2].name, present(2));
        names.set(&entries[12].name, NameState::Absent);
        names.add_page(entries[4].cookie, &page(&entries[5..10], false));
        assert_eq!(names.get(&entries[2].name), present(2));
        assert_eq!(names.get(&entries[12].name), NameState::Absent);
        assert_eq!(names.get(&entries[3].name), NameState::Unknown);
        assert_eq!(names_after(&mut names, 0), None);
        assert_eq!(
            names_after(&mut names, entries[4].cookie),
            Some(page(&entries[5..10], false))
        );
        names.add_page(entries[9].cookie, &page(&entries[10..], true));
        assert_eq!(
            names.get(&entries[12].name),
            present(entries[12].inode.0),
            "the page is newer"
        );
    }

    #[test]
    fn entries_without_known_attributes_end_a_detailed_page() {
        let mut names = KnownNames::default();
        let entries = listing(3);
        names.add_page(0, &page(&entries, true));
        let detailed = names.page(0, usize::MAX, EntryDetail::Attributes, |_| None);
        assert_eq!(detailed, None);
    }
}
