//! Tracks the inode numbers and locations by which the kernel knows each directory.
//!
//! The kernel allows a directory only one location. If a lookup finds it elsewhere because another mount has
//! moved it, the kernel tries to move its cached subtree, and fails with ESTALE if it cannot get the locks. A
//! rename already holds one of those locks, so it always fails. If a parent and its child have swapped
//! places, the call fails with ELOOP.
//!
//! A directory that appears under a new parent therefore gets a new number: its inode number plus a tag in
//! the upper bits. The kernel treats it as a different directory and looks up its contents again. The old
//! entry stays valid for processes that use it. Both numbers lead to the same directory in the cluster, and
//! stat(2) shows the same inode number for both.
//!
//! Earlier numbers are remembered because a working directory can keep one in use indefinitely. Earlier names
//! are remembered because the kernel may cache them, and thus pin the directory, for days.
//!
//! A directory that was diverted to the recovery directory always gets a tag. Its untagged number then
//! belongs only to the processes that still believe it to be where they created it, and their calls fail.
//!
//! The table is bounded. An evicted directory gets its untagged number again, so one call may fail if it has
//! moved meanwhile.

use bytes::Bytes;
use fuser::INodeNo;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use quorumfs_fs::DivertedDirectories;
use quorumfs_proto::InodeNumber;
use quorumfs_proto::snapshot::INODE_BITS;

use super::inode_map::{MOVED_TAGS_FROM, untagged};

/// Maximum number of tracked directories: about 4 MiB.
const DIRECTORIES_MAX: usize = 64 << 10;

/// Maximum number of tags per directory, which limits all tags to 4 MiB. Beyond this number the oldest tag is
/// dropped, and a directory that is used only through that tag counts as unused.
const TAGS_MAX: usize = 32;

/// The directory entry through which a reply refers to an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryLocation {
    /// A name in a directory.
    In(INodeNo, Bytes),
    /// The "." of a directory.
    Itself(INodeNo),
    /// The ".." of a directory.
    Above(INodeNo),
}

impl EntryLocation {
    pub fn of(parent: INodeNo, name: &Bytes) -> EntryLocation {
        match &name[..] {
            b"." => EntryLocation::Itself(parent),
            b".." => EntryLocation::Above(parent),
            _ => EntryLocation::In(parent, name.clone()),
        }
    }
}

#[derive(Clone, Debug)]
struct Known {
    parent: INodeNo,
    /// Empty if this mount moved the directory into `parent`, and the kernel has not looked it up since.
    name: Bytes,
    /// The locations from before other mounts moved the directory, oldest first. There is at most one per
    /// tag.
    left: Vec<(INodeNo, Bytes)>,
    /// The tags that the kernel was given after the untagged number, oldest first.
    tags: Vec<u16>,
}

impl Known {
    fn new(parent: INodeNo) -> Known {
        Known {
            parent,
            name: Bytes::new(),
            left: Vec::new(),
            tags: Vec::new(),
        }
    }

    /// Returns the number that the kernel was given last.
    fn number(&self, plain: INodeNo) -> INodeNo {
        self.tags.last().map_or(plain, |tag| tagged(plain, *tag))
    }
}

/// The locations of the directories that the kernel knows.
pub struct Places {
    state: Mutex<PlaceTable>,
    diverted: DivertedDirectories,
}

struct PlaceTable {
    /// Keyed by the untagged inode number.
    directories: Cache<INodeNo, Known>,
    last_tag: u16,
}

impl PlaceTable {
    fn next_tag(&mut self) -> u16 {
        self.last_tag = self.last_tag.checked_add(1).unwrap_or(1);
        self.last_tag
    }
}

impl Places {
    pub fn new(diverted: DivertedDirectories) -> Places {
        Places {
            state: Mutex::new(PlaceTable {
                directories: Cache::new(DIRECTORIES_MAX),
                last_tag: 0,
            }),
            diverted,
        }
    }

    /// Whether `number` refers to a directory at a place from which it was diverted.
    pub fn is_displaced(&self, number: INodeNo) -> bool {
        self.diverted.contains(InodeNumber(number.0))
    }

    /// Returns the kernel's inode number for the directory `plain` (a number without a tag) at `place`.
    pub fn number(&self, plain: INodeNo, place: EntryLocation) -> INodeNo {
        if plain == INodeNo::ROOT {
            return plain;
        }
        let mut state = self.state.lock();
        let known = state.directories.get(&plain);
        let (parent, name) = match place {
            EntryLocation::Itself(number) => return number,
            EntryLocation::Above(_) => return known.map_or(plain, |known| known.number(plain)),
            EntryLocation::In(parent, name) => (parent, name),
        };
        let needs_tag = self.is_displaced(plain) && known.is_none_or(|known| known.tags.is_empty());
        if let Some(known) = known
            && known.parent == parent
            && known.name == name
            && !needs_tag
        {
            return known.number(plain);
        }
        let mut known = known.cloned().unwrap_or(Known::new(parent));
        if known.parent != parent {
            push_bounded(&mut known.left, (known.parent, known.name));
            push_bounded(&mut known.tags, state.next_tag());
        }
        known.parent = parent;
        known.name = name;
        if needs_tag && known.tags.is_empty() {
            known.tags.push(state.next_tag());
        }
        let number = known.number(plain);
        state.directories.insert(plain, known);
        number
    }

    /// Records that this mount moved the directory `plain` to another parent. No new tag is needed, because
    /// the kernel moves its cached entry itself.
    pub fn moved(&self, plain: INodeNo, to_parent: INodeNo) {
        let mut state = self.state.lock();
        let known = state.directories.get(&plain);
        let known = Known {
            parent: to_parent,
            name: Bytes::new(),
            ..known.cloned().unwrap_or(Known::new(to_parent))
        };
        state.directories.insert(plain, known);
    }

    /// Returns all numbers by which the kernel may know `plain`, the newest first.
    pub fn numbers(&self, plain: INodeNo) -> Vec<INodeNo> {
        let state = self.state.lock();
        let tags = state.directories.get(&plain).map_or(&[][..], |known| &known.tags);
        let given = tags.iter().rev().map(|tag| tagged(plain, *tag));
        given.chain([plain]).collect()
    }

    /// Returns the parent and name under which the kernel knows `plain`, if they are recorded.
    pub fn place(&self, plain: INodeNo) -> Option<(INodeNo, Bytes)> {
        let state = self.state.lock();
        let known = state.directories.get(&plain)?;
        (!known.name.is_empty()).then(|| (known.parent, known.name.clone()))
    }

    /// Removes and returns the outdated names under which the kernel may still cache `plain`.
    pub fn take_left(&self, plain: INodeNo) -> Vec<(INodeNo, Bytes)> {
        let mut state = self.state.lock();
        let known = state.directories.get_mut(&plain);
        known.map_or_else(Vec::new, |mut known| std::mem::take(&mut known.left))
    }
}

fn push_bounded<T>(items: &mut Vec<T>, item: T) {
    if items.len() == TAGS_MAX {
        items.remove(0);
    }
    items.push(item);
}

fn tagged(plain: INodeNo, tag: u16) -> INodeNo {
    INodeNo(plain.0 | u64::from(MOVED_TAGS_FROM | u32::from(tag)) << INODE_BITS)
}

/// Whether `number` has the tag of a directory that was moved.
pub fn is_tagged(number: INodeNo) -> bool {
    untagged(number) != number
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: EntryLocation = EntryLocation::In(INodeNo(10), Bytes::from_static(b"name"));
    const NEW: EntryLocation = EntryLocation::In(INodeNo(11), Bytes::from_static(b"name"));

    #[test]
    fn a_directory_keeps_its_number_until_another_mount_moves_it() {
        let places = Places::new(Default::default());
        let directory = INodeNo(7);
        assert_eq!(places.number(directory, OLD), directory);
        assert_eq!(places.number(directory, OLD), directory);
        let second = places.number(directory, NEW);
        assert_ne!(second, directory);
        assert_eq!(untagged(second), directory);
        assert_eq!(places.number(directory, NEW), second);
        assert_eq!(
            places.number(directory, EntryLocation::Above(INodeNo(99))),
            second
        );
        assert_eq!(
            places.number(directory, EntryLocation::Itself(directory)),
            directory
        );
        let third = places.number(directory, OLD);
        assert!(
            third != directory && third != second,
            "the kernel may know both at other places"
        );
        assert_eq!(places.number(INodeNo::ROOT, NEW), INodeNo::ROOT);
    }

    #[test]
    fn a_directory_that_this_mount_moves_keeps_its_number() {
        let places = Places::new(Default::default());
        let directory = INodeNo(7);
        assert_eq!(places.number(directory, OLD), directory);
        places.moved(directory, INodeNo(11));
        assert_eq!(places.number(directory, NEW), directory);
        assert_ne!(
            places.number(directory, OLD),
            directory,
            "moved back by another mount"
        );
    }

    #[test]
    fn all_numbers_of_a_directory_are_remembered() {
        let places = Places::new(Default::default());
        let directory = INodeNo(7);
        assert_eq!(places.numbers(directory), [directory]);
        let mut given = vec![places.number(directory, OLD)];
        for place in [NEW, OLD, NEW] {
            given.insert(0, places.number(directory, place));
        }
        places.moved(directory, INodeNo(12));
        let renamed = EntryLocation::of(INodeNo(12), &Bytes::from_static(b"renamed"));
        assert_eq!(places.number(directory, renamed), given[0]);
        assert_eq!(places.numbers(directory), given);
        let name = Bytes::from_static(b"name");
        let left = [10, 11, 10].map(|parent| (INodeNo(parent), name.clone()));
        assert_eq!(places.take_left(directory), left);
        assert!(places.take_left(directory).is_empty());
        for round in 0..2 * TAGS_MAX {
            given.insert(0, places.number(directory, [OLD, NEW][round % 2].clone()));
        }
        given.truncate(TAGS_MAX);
        given.push(directory);
        assert_eq!(places.numbers(directory), given, "the newest, and the first");
    }

    #[test]
    fn tags_are_used_in_turn() {
        let places = Places::new(Default::default());
        let directory = INodeNo(7);
        let mut last = places.number(directory, OLD);
        for round in 0..2 * usize::from(u16::MAX) {
            let next = places.number(directory, [NEW, OLD][round % 2].clone());
            assert!(next != last && is_tagged(next));
            last = next;
        }
    }
}
