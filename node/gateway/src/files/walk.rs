//! Walks a tree in the byte order of its paths, starting after any path, with bounded memory.
//!
//! The cluster lists a directory in the order of its cookies, not of its names. A large directory has
//! [`SortedKeys`], of which the next ones are looked up. Any other is read completely, and the smallest
//! entries after the last returned one are kept, up to a bound; when they are used up and there are more, the
//! directory is read again.
//!
//! Complete paths are compared bytewise: `a.txt` precedes `a/x`, because `.` is less than `/`. So a directory
//! has two positions among its siblings: its entry at `name`, and its contents at `name/`.
//!
//! Entries that are created or removed during the walk may be listed or not; every other entry is listed
//! exactly once.
//!
//! Where the order does not matter, [`Descendants`] reads each directory only once, but keeps the path of
//! every pending directory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use quorumfs_proto::query::NAMES_ASKED_MAX;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::access::if_exists;
use super::budget::{ENTRY_BYTES, Reservation};
use super::entries::{Directories, Entries};
use super::error::{ApiError, CallError, ErrorCode};
use super::path::child_path;
use super::sorted_keys::SortedKeys;

/// The maximum number of buffered entries per directory (about 5 MiB).
const LEVEL_ITEMS_MAX: usize = 16 << 10;

/// The maximum number of buffered entries in total. Beyond it, the outer directories' entries are dropped and
/// read again later.
const ITEMS_MAX: usize = 4 * LEVEL_ITEMS_MAX;

/// The number of entries that a walk needs to make reasonable progress (about 160 KiB).
pub(crate) const OWN_ITEMS_MIN: usize = NAMES_ASKED_MAX;

/// Whether a walk includes subdirectories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Only the start directory.
    Level,
    /// All subdirectories.
    #[default]
    Tree,
}

/// An entry found by a walk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WalkEntry {
    /// The path, which extends that of the start directory and has no leading `/`.
    pub(crate) path: Vec<u8>,
    pub(crate) attributes: Attributes,
}

#[derive(Debug)]
pub(crate) enum Step {
    Entry(WalkEntry),
    /// The time limit is reached; a walk that starts after this path continues here.
    Paused {
        /// A path, not necessarily of an entry.
        at: Vec<u8>,
    },
    /// There are no more entries.
    End,
}

/// A filter on an entry's path and type. It runs before entries are buffered, so that a search reads a large
/// directory only once.
pub(crate) type Wanted<'a> = &'a (dyn Fn(&[u8], FileKind) -> bool + Sync);

/// Where a walk starts.
pub(crate) struct Start {
    pub(crate) directory: Attributes,
    /// The path of the directory, with a trailing `/`; empty for the root.
    pub(crate) path: Vec<u8>,
    /// Of the directory's own entries, only names with this prefix are included.
    pub(crate) partial: Vec<u8>,
    /// Only paths that sort after this one are listed. An empty one excludes nothing.
    pub(crate) after: Vec<u8>,
}

impl Start {
    /// Includes everything in `directory`.
    pub(crate) fn whole(directory: Attributes, path: Vec<u8>) -> Start {
        Start {
            directory,
            path,
            partial: Vec::new(),
            after: Vec::new(),
        }
    }
}

/// A walk in progress.
pub(crate) struct Walk<'a, D> {
    directories: &'a D,
    wanted: Wanted<'a>,
    depth: Depth,
    /// The path after which the walk starts.
    after: Vec<u8>,
    deadline: Instant,
    levels: Vec<Level>,
    allowance: Allowance,
    /// The number of directories that were skipped, because the client may not list them.
    pub(crate) closed: u64,
}

/// The number of entries that a walk may buffer.
struct Allowance {
    /// The entries for which the caller has reserved memory.
    own_items: usize,
    /// The memory for further entries.
    extra: Option<Reservation>,
}

impl Allowance {
    /// Returns whether the walk may buffer this many `items`. Never waits, because other walks may be
    /// arbitrarily slow.
    fn extends_to(&self, items: usize) -> bool {
        let covers = |extra: &Reservation| extra.try_grow_to((items - self.own_items) * ENTRY_BYTES);
        items <= self.own_items || (items <= ITEMS_MAX && self.extra.as_ref().is_some_and(covers))
    }
}

struct Level {
    directory: Attributes,
    sorted: Option<Arc<SortedKeys>>,
    /// The path with a trailing `/`; empty for the root.
    path: Vec<u8>,
    /// Only names with this prefix are listed.
    partial: Vec<u8>,
    from: Bound,
    /// The next items. The key of an entry is its name, and that of a directory's contents has a trailing
    /// `/`.
    pending: BTreeMap<Vec<u8>, Attributes>,
    /// Whether there are no items after `pending`.
    complete: bool,
}

/// The lower bound of the items of a directory.
enum Bound {
    /// After this path, relative to the directory. For `a/x`, the contents of `a/` are still included.
    After(Vec<u8>),
    /// After the item with this key.
    Past(Vec<u8>),
}

impl Bound {
    fn includes(&self, key: &[u8]) -> bool {
        match self {
            Bound::After(rest) => key > rest.as_slice() || (key.ends_with(b"/") && rest.starts_with(key)),
            Bound::Past(last) => key > last.as_slice(),
        }
    }
}

impl<'a, D: Directories> Walk<'a, D> {
    /// Once `deadline` has passed, the walk pauses before it enters the next subdirectory.
    pub(crate) fn new(
        directories: &'a D,
        wanted: Wanted<'a>,
        start: Start,
        depth: Depth,
        deadline: Instant,
    ) -> Walk<'a, D> {
        let Start {
            directory,
            path,
            partial,
            after,
        } = start;
        // If `after` sorts after all paths of the directory, nothing is left.
        let nothing_left = after > path && !after.starts_with(&path);
        let mut walk = Walk {
            directories,
            wanted,
            depth,
            after,
            deadline,
            levels: Vec::new(),
            closed: 0,
            allowance: Allowance {
                own_items: ITEMS_MAX,
                extra: None,
            },
        };
        if !nothing_left {
            walk.enter(directory, path, partial);
        }
        walk
    }

    /// Grows `extra` for the entries beyond `own_items`. While it cannot grow, large directories are read
    /// more often.
    pub(crate) fn within(mut self, own_items: usize, extra: Reservation) -> Walk<'a, D> {
        self.allowance = Allowance {
            own_items,
            extra: Some(extra),
        };
        self
    }

    fn enter(&mut self, directory: Attributes, path: Vec<u8>, partial: Vec<u8>) {
        let from = Bound::After(
            self.after
                .strip_prefix(path.as_slice())
                .unwrap_or_default()
                .to_vec(),
        );
        self.levels.push(Level {
            directory,
            sorted: None,
            path,
            partial,
            from,
            pending: BTreeMap::new(),
            complete: false,
        });
    }

    pub(crate) async fn next(&mut self) -> Result<Step, ApiError> {
        loop {
            let Some(level) = self.levels.last_mut() else {
                return Ok(Step::End);
            };
            let Some((key, attributes)) = level.pending.pop_first() else {
                if level.complete {
                    self.levels.pop();
                } else {
                    match level
                        .fill(self.directories, self.wanted, self.depth, &self.allowance)
                        .await
                    {
                        Err(error) if error.code == ErrorCode::NotPermitted => {
                            level.complete = true;
                            self.closed += 1;
                        }
                        filled => filled?,
                    }
                    self.evict_outer_levels();
                }
                continue;
            };
            let path = [&level.path[..], &key].concat();
            level.from = Bound::Past(key);
            if !path.ends_with(b"/") {
                return Ok(Step::Entry(WalkEntry { path, attributes }));
            }
            // Pause only beyond the start path; otherwise the next walk would start at the same path and make
            // no progress.
            let progress = path > self.after;
            if progress && Instant::now() >= self.deadline {
                return Ok(Step::Paused { at: path });
            }
            self.enter(attributes, path, Vec::new());
        }
    }

    fn evict_outer_levels(&mut self) {
        let mut held: usize = self.levels.iter().map(|level| level.pending.len()).sum();
        let innermost = self.levels.len().saturating_sub(1);
        for level in &mut self.levels[..innermost] {
            // Dropping more than the excess would read a wide directory again for each of its subdirectories.
            while !self.allowance.extends_to(held) && level.pending.pop_last().is_some() {
                held -= 1;
                level.complete = false;
            }
        }
    }
}

impl Level {
    /// Reads the directory for its next items.
    async fn fill(
        &mut self,
        directories: &impl Directories,
        wanted: Wanted<'_>,
        depth: Depth,
        allowance: &Allowance,
    ) -> Result<(), ApiError> {
        if self.sorted.is_none() {
            self.sorted = directories.sorted_keys(&self.directory).await?;
        }
        if let Some(sorted) = self.sorted.clone() {
            return self.look_up(directories, &sorted, wanted, depth).await;
        }
        self.complete = true;
        let mut keep = |key: Vec<u8>, attributes: &Attributes| {
            if !self.from.includes(&key) {
                return;
            }
            // Once an item has been dropped, keeping a greater one would skip it, so the buffer must not grow
            // any more.
            let items = self.pending.len() + 1;
            if !self.complete || items > LEVEL_ITEMS_MAX || !allowance.extends_to(items) {
                self.complete = false;
                if self
                    .pending
                    .last_key_value()
                    .is_some_and(|(greatest, _)| *greatest <= key)
                {
                    return;
                }
                self.pending.pop_last();
            }
            self.pending.insert(key, attributes.clone());
        };
        let mut entries = Entries::of(self.directory.inode);
        while let Some(entry) = if_exists(entries.next(directories).await)?.flatten() {
            let Some(attributes) = &entry.attributes else {
                return Err(ApiError::internal("a directory listing has no attributes"));
            };
            let name = entry.name.as_bytes();
            if !name.starts_with(&self.partial) {
                continue;
            }
            if wanted(&[&self.path, name].concat(), entry.kind) {
                keep(name.to_vec(), attributes);
            }
            if entry.kind == FileKind::Directory && depth == Depth::Tree {
                keep([name, b"/"].concat(), attributes);
            }
        }
        Ok(())
    }

    /// Looks up the next of the `sorted` keys.
    async fn look_up(
        &mut self,
        directories: &impl Directories,
        sorted: &SortedKeys,
        wanted: Wanted<'_>,
        depth: Depth,
    ) -> Result<(), ApiError> {
        let is_wanted = |key: &[u8], kind| match key.ends_with(b"/") {
            true => kind == FileKind::Directory && depth == Depth::Tree,
            false => wanted(&[&self.path, key].concat(), kind),
        };
        let name_of = |key: &[u8]| Name::new(key.strip_suffix(b"/").unwrap_or(key).to_vec()).ok();
        let is_passed = |key: &[u8]| !self.from.includes(key) || *key < *self.partial;
        let rest = &sorted.keys[sorted.keys.partition_point(|(key, _)| is_passed(key))..];
        let rest = &rest[..rest.partition_point(|(key, _)| key.starts_with(&self.partial))];
        let (mut asked, mut examined) = (Vec::new(), 0);
        // The limit keeps a search with few matches from blocking its thread.
        while let Some((key, kind)) = rest.get(examined)
            && asked.len() < NAMES_ASKED_MAX
            && examined < LEVEL_ITEMS_MAX
        {
            examined += 1;
            if is_wanted(key, *kind) {
                asked.extend(name_of(key).map(|name| (key, name)));
            }
        }
        let names = Vec::from_iter(asked.iter().map(|(_, name)| name.clone()));
        let page = if_exists(directories.lookup_all(self.directory.inode, names).await)?;
        self.complete = page.is_none() || examined == rest.len();
        let entries = page.unwrap_or_default().entries.into_iter();
        let found = BTreeMap::from_iter(entries.filter_map(|entry| Some((entry.name, entry.attributes?))));
        for (key, name) in asked {
            // The name may belong to another kind of file by now.
            if let Some(attributes) = found.get(&name).filter(|found| is_wanted(key, found.kind)) {
                self.pending.insert(key.to_vec(), attributes.clone());
            }
        }
        if let Some((last, _)) = rest[..examined].last().filter(|_| self.pending.is_empty()) {
            self.from = Bound::Past(last.to_vec());
        }
        Ok(())
    }
}

/// A walk of everything below some directories, in no particular order.
#[derive(Default)]
pub(crate) struct Descendants {
    left: Vec<(Vec<u8>, InodeNumber)>,
    /// The path of the directory that `entries` reads.
    above: Vec<u8>,
    entries: Entries,
}

impl Descendants {
    /// Starts below the directories with these paths and inodes.
    pub(crate) fn of(left: Vec<(Vec<u8>, InodeNumber)>) -> Descendants {
        Descendants {
            left,
            ..Descendants::default()
        }
    }

    pub(crate) async fn next(&mut self, source: &impl Directories) -> Result<Option<WalkEntry>, CallError> {
        loop {
            if let Some(entry) = self.entries.next(source).await? {
                let Some(attributes) = entry.attributes else {
                    continue;
                };
                let path = child_path(&self.above, &entry.name);
                if attributes.kind == FileKind::Directory {
                    self.left.push((path.clone(), attributes.inode));
                }
                return Ok(Some(WalkEntry { path, attributes }));
            }
            let Some((path, directory)) = self.left.pop() else {
                return Ok(None);
            };
            self.above = path;
            self.entries = Entries::of(directory);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::{BTreeMap, BTreeSet};
    use std::time::Duration;

    use proptest::prelude::*;
    use quorumfs_proto::query::{DirectoryEntry, DirectoryPage};
    use quorumfs_proto::{FsError, Name, Timestamp};

    use super::*;
    use crate::files::budget::{MemoryBudget, Purpose};
    use crate::files::error::CallError;

    /// An in-memory tree that returns a few entries per page, not in name order. If the flag is set, all
    /// directories have sorted keys.
    #[derive(Default)]
    struct Tree(
        BTreeMap<InodeNumber, BTreeMap<Vec<u8>, (InodeNumber, FileKind)>>,
        bool,
    );

    impl Tree {
        fn of(paths: &BTreeSet<Vec<u8>>) -> Tree {
            let mut tree = Tree::default();
            tree.0.insert(InodeNumber::ROOT, BTreeMap::new());
            let mut next = 1;
            for path in paths {
                let mut at = InodeNumber::ROOT;
                let names: Vec<&[u8]> = path.split(|&byte| byte == b'/').collect();
                for (depth, name) in names.iter().enumerate() {
                    let kind = if depth + 1 == names.len() {
                        FileKind::File
                    } else {
                        FileKind::Directory
                    };
                    let known = tree.0[&at].get(*name).copied();
                    let (inode, kind) = known.unwrap_or_else(|| {
                        next += 1;
                        (InodeNumber(next), kind)
                    });
                    let entries = tree.0.get_mut(&at).unwrap();
                    entries.insert(name.to_vec(), (inode, kind));
                    if kind == FileKind::Directory {
                        tree.0.entry(inode).or_default();
                    } else {
                        break;
                    }
                    at = inode;
                }
            }
            tree
        }

        /// Computes the expected result of a walk by brute force.
        fn all(&self, directory: InodeNumber, path: &[u8], depth: Depth, into: &mut BTreeSet<Vec<u8>>) {
            for (name, (inode, kind)) in &self.0[&directory] {
                let path = [path, name].concat();
                into.insert(path.clone());
                if *kind == FileKind::Directory && depth == Depth::Tree {
                    self.all(*inode, &[&path[..], b"/"].concat(), depth, into);
                }
            }
        }
    }

    impl Directories for Tree {
        async fn list_directory(
            &self,
            directory: InodeNumber,
            after: u64,
        ) -> Result<DirectoryPage, CallError> {
            let Some(entries) = self.0.get(&directory) else {
                return Err(CallError::Rejected(FsError::NotFound));
            };
            let cookie = |inode: InodeNumber| 3 + inode.0.wrapping_mul(7919) % 1_000_003;
            let mut answer: Vec<DirectoryEntry> = entries
                .iter()
                .filter(|(_, (inode, _))| cookie(*inode) > after)
                .map(|(name, (inode, kind))| DirectoryEntry {
                    name: Name::new(name.clone()).unwrap(),
                    inode: *inode,
                    kind: *kind,
                    cookie: cookie(*inode),
                    attributes: Some(attributes(*inode, *kind)),
                })
                .collect();
            answer.sort_by_key(|entry| entry.cookie);
            let end = answer.len() <= 1000;
            answer.truncate(1000);
            Ok(DirectoryPage { entries: answer, end })
        }

        async fn sorted_keys(&self, directory: &Attributes) -> Result<Option<Arc<SortedKeys>>, ApiError> {
            if !self.1 {
                return Ok(None);
            }
            // The first two stand for entries that were removed after the keys were read.
            let mut keys = BTreeMap::from([b".-.-", b"a-a-"].map(|key| (key.to_vec(), FileKind::File)));
            for (name, (_, kind)) in &self.0[&directory.inode] {
                keys.insert(name.clone(), *kind);
                if *kind == FileKind::Directory {
                    keys.insert([name, &b"/"[..]].concat(), *kind);
                }
            }
            Ok(Some(Arc::new(SortedKeys {
                keys: Vec::from_iter(keys.into_iter().map(|(key, kind)| (key.into(), kind))),
                version: 1,
                _memory: MemoryBudget::default().empty(Purpose::WalkEntries, None),
            })))
        }

        async fn lookup_all(&self, inode: InodeNumber, names: Vec<Name>) -> Result<DirectoryPage, CallError> {
            assert!(names.len() <= NAMES_ASKED_MAX);
            let entries = Vec::from_iter(names.into_iter().filter_map(|name| {
                let (inode, kind) = *self.0[&inode].get(name.as_bytes())?;
                Some(DirectoryEntry {
                    name,
                    inode,
                    kind,
                    cookie: 0,
                    attributes: Some(attributes(inode, kind)),
                })
            }));
            Ok(DirectoryPage { entries, end: true })
        }
    }

    fn attributes(inode: InodeNumber, kind: FileKind) -> Attributes {
        let time = Timestamp::default();
        Attributes {
            inode,
            kind,
            mode: 0o644,
            uid: 0,
            gid: 0,
            links: 1,
            size: 0,
            allocated_bytes: 0,
            rdev: 0,
            atime: time,
            mtime: time,
            ctime: time,
            birth_time: time,
            content_version: 1,
            xattr_count: 0,
            has_capability: false,
            parent: InodeNumber::ROOT,
        }
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    /// Concatenates all pages of `limit` entries.
    async fn paged(tree: &Tree, partial: &[u8], depth: Depth, limit: usize, pause: bool) -> Vec<Vec<u8>> {
        let mut listed: Vec<Vec<u8>> = Vec::new();
        let mut after = Vec::new();
        for _page in 0..10_000 {
            let deadline = if pause { Instant::now() } else { soon() };
            let root = Start::whole(attributes(InodeNumber::ROOT, FileKind::Directory), Vec::new());
            let mut walk = Walk::new(
                tree,
                &|_, _| true,
                Start {
                    partial: partial.to_vec(),
                    after: after.clone(),
                    ..root
                },
                depth,
                deadline,
            );
            for _ in 0..limit {
                match walk.next().await.unwrap() {
                    Step::Entry(entry) => {
                        after = entry.path.clone();
                        listed.push(entry.path);
                    }
                    Step::Paused { at } => {
                        assert!(at > after, "a pause that makes no progress never ends");
                        after = at;
                        break;
                    }
                    Step::End => return listed,
                }
            }
        }
        panic!("the walk does not end");
    }

    fn run<T>(future: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.unwrap().block_on(future)
    }

    #[test]
    fn a_walk_is_complete_on_any_budget() {
        let paths = (0..1500).map(|number| format!("{}/{number}", number % 2).into_bytes());
        let mut tree = Tree::of(&paths.collect());
        let mut expected = BTreeSet::new();
        tree.all(InodeNumber::ROOT, b"", Depth::Tree, &mut expected);
        for (shared, is_sorted) in [(0, false), (100, false), (2000, false), (0, true)] {
            tree.1 = is_sorted;
            let budget = MemoryBudget::default();
            let root = Start::whole(attributes(InodeNumber::ROOT, FileKind::Directory), Vec::new());
            let walk = Walk::new(&tree, &|_, _| true, root, Depth::Tree, soon());
            let _others = budget.fill(shared * ENTRY_BYTES);
            let extra = budget.empty(Purpose::WalkEntries, None);
            let mut walk = walk.within(OWN_ITEMS_MIN, extra);
            let mut listed = Vec::new();
            while let Step::Entry(entry) = run(walk.next()).unwrap() {
                let held: usize = walk.levels.iter().map(|level| level.pending.len()).sum();
                assert!(held <= OWN_ITEMS_MIN + budget.used_bytes(Purpose::WalkEntries) / ENTRY_BYTES);
                listed.push(entry.path);
            }
            assert!(listed.iter().eq(&expected), "{shared}");
            drop(walk);
            assert_eq!(budget.used_bytes(Purpose::WalkEntries), 0);
        }
    }

    fn tree_paths() -> impl Strategy<Value = BTreeSet<Vec<u8>>> {
        // Bytes on both sides of '/', so that the order of siblings and of subtrees differ.
        let name = prop::collection::vec(prop::sample::select(vec![b'-', b'.', b'0', b'a', 0xff]), 1..4)
            .prop_filter("a name", |name| Name::new(name.clone()).is_ok());
        let path = prop::collection::vec(name, 1..4).prop_map(|names| names.join(&b'/'));
        prop::collection::btree_set(path, 0..40)
    }

    proptest! {
        #[test]
        fn pages_of_any_size_list_everything_once_in_order(
            paths in tree_paths(),
            limit in 1usize..8,
            pause in any::<bool>(),
            tree_wide in any::<bool>(),
            is_sorted in any::<bool>(),
        ) {
            let tree = Tree(Tree::of(&paths).0, is_sorted);
            let depth = if tree_wide { Depth::Tree } else { Depth::Level };
            let mut expected = BTreeSet::new();
            tree.all(InodeNumber::ROOT, b"", depth, &mut expected);
            let listed = run(paged(&tree, b"", depth, limit, pause));
            prop_assert_eq!(listed, expected.into_iter().collect::<Vec<_>>());
        }

        #[test]
        fn a_walk_begins_after_any_path(
            paths in tree_paths(),
            after in tree_paths(),
            slash in any::<bool>(),
            is_sorted in any::<bool>(),
        ) {
            let tree = Tree(Tree::of(&paths).0, is_sorted);
            let mut expected = BTreeSet::new();
            tree.all(InodeNumber::ROOT, b"", Depth::Tree, &mut expected);
            for mut after in after {
                if slash {
                    after.push(b'/');
                }
                let root = Start::whole(attributes(InodeNumber::ROOT, FileKind::Directory), Vec::new());
                let mut walk = Walk::new(&tree, &|_, _| true, Start { after: after.clone(), ..root }, Depth::Tree, soon());
                let mut listed = Vec::new();
                while let Step::Entry(entry) = run(walk.next()).unwrap() {
                    listed.push(entry.path);
                }
                let expected: Vec<_> = expected.iter().filter(|path| **path > after).cloned().collect();
                prop_assert_eq!(listed, expected);
            }
        }

        #[test]
        fn a_partial_name_narrows_only_the_first_level(
            paths in tree_paths(),
            limit in 1usize..5,
            is_sorted in any::<bool>(),
        ) {
            let tree = Tree(Tree::of(&paths).0, is_sorted);
            let mut expected = BTreeSet::new();
            tree.all(InodeNumber::ROOT, b"", Depth::Tree, &mut expected);
            expected.retain(|path| path.starts_with(b"a"));
            let listed = run(paged(&tree, b"a", Depth::Tree, limit, false));
            prop_assert_eq!(listed, expected.into_iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn directory_larger_than_buffer_is_listed() {
        let count = 2 * LEVEL_ITEMS_MAX + 17;
        let paths: BTreeSet<Vec<u8>> = (0..count).map(|n| format!("d/{n:06}").into_bytes()).collect();
        let tree = Tree::of(&paths);
        let listed = run(paged(&tree, b"d", Depth::Tree, 10_000, false));
        let expected: Vec<Vec<u8>> = std::iter::once(b"d".to_vec()).chain(paths).collect();
        assert!(listed == expected, "{} of {}", listed.len(), expected.len());
    }

    #[test]
    fn filtered_entries_are_not_buffered() {
        let paths: BTreeSet<Vec<u8>> = (0..2 * LEVEL_ITEMS_MAX)
            .map(|n| format!("d/{n:06}").into_bytes())
            .chain([b"d/e/000777".to_vec()])
            .collect();
        let tree = Tree::of(&paths);
        run(async {
            let wanted = |path: &[u8], _| path.ends_with(b"777");
            let root = Start::whole(attributes(InodeNumber::ROOT, FileKind::Directory), Vec::new());
            let mut walk = Walk::new(&tree, &wanted, root, Depth::Tree, soon());
            let mut found = Vec::new();
            while let Step::Entry(entry) = walk.next().await.unwrap() {
                let held: usize = walk.levels.iter().map(|level| level.pending.len()).sum();
                assert!(held < 50, "{held} entries held");
                found.push(entry.path);
            }
            let expected = paths.iter().filter(|path| path.ends_with(b"777"));
            assert!(found.iter().eq(expected), "{} found", found.len());
        });
    }

    #[test]
    fn a_search_continues_after_sorted_keys_without_a_match() {
        let count = 2 * LEVEL_ITEMS_MAX + 17;
        let paths = (0..count).map(|n| format!("{n:06}").into_bytes());
        let tree = Tree(Tree::of(&paths.collect()).0, true);
        let last = format!("{:06}", count - 1).into_bytes();
        let wanted = |path: &[u8], _| path == last;
        let root = Start::whole(attributes(InodeNumber::ROOT, FileKind::Directory), Vec::new());
        let mut walk = Walk::new(&tree, &wanted, root, Depth::Tree, soon());
        assert_matches!(run(walk.next()), Ok(Step::Entry(entry)) if entry.path == last);
        assert_matches!(run(walk.next()), Ok(Step::End));
    }

    #[test]
    fn outer_levels_are_forgotten_and_read_again() {
        // Five levels. At each level, more siblings follow the directory being entered than the walk keeps
        // for all levels together.
        let mut paths = BTreeSet::new();
        let mut prefix = Vec::new();
        for _ in 0..6 {
            for n in 0..LEVEL_ITEMS_MAX {
                paths.insert([&prefix[..], format!("f{n:05}").as_bytes()].concat());
            }
            prefix.extend_from_slice(b"a/");
        }
        let tree = Tree::of(&paths);
        run(async {
            let root = Start::whole(attributes(InodeNumber::ROOT, FileKind::Directory), Vec::new());
            let mut walk = Walk::new(&tree, &|_, _| true, root, Depth::Tree, soon());
            let mut files = Vec::new();
            while let Step::Entry(entry) = walk.next().await.unwrap() {
                let held: usize = walk.levels.iter().map(|level| level.pending.len()).sum();
                assert!(held <= ITEMS_MAX, "{held} entries held");
                if entry.attributes.kind == FileKind::File {
                    files.push(entry.path);
                }
            }
            assert!(files.iter().eq(&paths), "{} of {}", files.len(), paths.len());
        });
    }
}
