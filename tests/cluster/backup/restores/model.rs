//! Trees as plain values, who may read what in them, and the random changes that users make.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File, FileTimes, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use quorumfs_tests::{Random, posix};

/// Each is the only member of the group with the same number.
pub const USERS: [u32; 3] = [1234, 1235, 1236];
pub const READ: u32 = 4;
pub const SEARCH: u32 = 1;
pub const ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";
/// A backup stores files of up to half this size without holes.
const SPARSE_BYTES: u64 = 512 << 10;
/// Few, so that one name has different kinds over time.
const NAMES: [&[u8]; 12] = [
    b"aa",
    b"aa",
    b"aa-wal",
    b"bb",
    b"cc",
    b"dd",
    b"ee",
    b"-a b%2F",
    b"new\nline\\",
    b"\xff\xfe",
    "\u{fc}:*?".as_bytes(),
    b".quorumfs-restoring",
];

#[derive(Clone, PartialEq, Eq)]
pub enum Data {
    Directory,
    File(Vec<u8>),
    Symlink(PathBuf),
}

impl Data {
    /// The random start of a file, which identifies even a partial copy.
    pub fn tag(&self) -> Option<&[u8]> {
        match self {
            Data::File(bytes) => bytes.get(..8),
            _ => None,
        }
    }
}

impl fmt::Debug for Data {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Data::Directory => write!(out, "directory"),
            Data::File(bytes) => write!(out, "{} bytes #{:08x}", bytes.len(), crc32c::crc32c(bytes)),
            Data::Symlink(target) => write!(out, "link to {target:?}"),
        }
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    pub data: Data,
    pub owner: (u32, u32),
    pub mode: u32,
    pub xattrs: BTreeMap<String, Vec<u8>>,
    pub mtime: (i64, i64),
    /// With the device, because a generation's model has entries from two filesystems.
    pub inode: (u64, u64),
    pub is_sparse: bool,
}

impl fmt::Debug for Entry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?} {:?} {:o} ", self.data, self.owner, self.mode)?;
        write!(out, "mtime {:?} inode {}", self.mtime, self.inode.1)?;
        self.xattrs
            .iter()
            .try_for_each(|(name, value)| write!(out, " {name}={}", hex::encode(value)))
    }
}

impl Entry {
    pub fn is_directory(&self) -> bool {
        self.data == Data::Directory
    }

    pub fn access(&self) -> ((u32, u32), u32, Option<&Vec<u8>>) {
        (self.owner, self.mode, self.xattrs.get(ACL))
    }

    pub fn has_metadata_of(&self, other: &Entry) -> bool {
        self.access() == other.access() && self.xattrs == other.xattrs
    }

    /// The access check of acl(5), for ACLs without named groups.
    pub fn grants(&self, user: u32, right: u32) -> bool {
        let acl = self.xattrs.get(ACL).map_or(&[][..], |acl| &acl[4..]);
        let rule = |tag: u8, id: u32| {
            let found = acl
                .chunks(8)
                .find(|rule| rule[0] == tag && rule[4..] == id.to_le_bytes());
            found.map(|rule| u32::from(rule[2]))
        };
        let mask = (self.mode >> 3) & 7;
        let rights = if user == self.owner.0 {
            self.mode >> 6
        } else if let Some(named) = rule(0x02, user).filter(|_| mask != 0) {
            named & mask
        } else if user == self.owner.1 {
            rule(0x04, u32::MAX).unwrap_or(mask) & mask
        } else {
            self.mode
        };
        rights & right != 0
    }
}

/// The entries by their relative paths. The top has the empty path.
pub type Tree = BTreeMap<PathBuf, Entry>;

/// Like [`Path::join`], but never adds a trailing slash.
pub fn join(top: &Path, below: &Path) -> PathBuf {
    top.components().chain(below.components()).collect()
}

/// Returns the entries at and below `from`, with their paths moved to `to`.
pub fn moved(tree: &Tree, from: &Path, to: &Path) -> Tree {
    let part = tree
        .iter()
        .filter_map(|(path, entry)| Some((join(to, path.strip_prefix(from).ok()?), entry.clone())));
    part.collect()
}

pub fn read_entry(place: &Path) -> io::Result<Entry> {
    let found = place.symlink_metadata()?;
    let data = if found.is_dir() {
        Data::Directory
    } else if found.is_symlink() {
        Data::Symlink(place.read_link()?)
    } else {
        Data::File(fs::read(place)?)
    };
    let mut xattrs = BTreeMap::new();
    for name in posix::list_xattrs(place)? {
        if !name.starts_with("user.quorumfs.") && !name.starts_with("security.") {
            let value = posix::get_xattr(place, &name)?;
            xattrs.insert(name, value);
        }
    }
    Ok(Entry {
        data,
        owner: (found.uid(), found.gid()),
        mode: found.mode() & 0o7777,
        xattrs,
        mtime: (found.mtime(), found.mtime_nsec()),
        inode: (found.dev(), found.ino()),
        is_sparse: found.len() == SPARSE_BYTES && found.blocks() * 512 < SPARSE_BYTES / 2,
    })
}

pub fn scan(root: &Path) -> Tree {
    let mut tree = Tree::new();
    let mut left = vec![PathBuf::new()];
    while let Some(path) = left.pop() {
        let place = join(root, &path);
        let entry = read_entry(&place).unwrap_or_else(|error| panic!("read {place:?}: {error}"));
        if entry.is_directory() {
            let names = place.read_dir().expect("list");
            left.extend(names.map(|found| path.join(found.expect("list").file_name())));
        }
        tree.insert(path, entry);
    }
    tree
}

/// Whether a visitor of one of the public `buckets` can enter the directory `path`.
pub fn is_public(tree: &Tree, buckets: &BTreeSet<PathBuf>, path: &Path) -> bool {
    let mut steps = path.ancestors();
    let last = steps
        .find(|step| buckets.contains(*step) || tree.get(*step).is_none_or(|found| found.mode & SEARCH == 0));
    last.is_some_and(|step| buckets.contains(step))
}

pub fn one_in(random: &mut Random, count: u64) -> bool {
    random.below(count) == 0
}

pub fn pick<T>(random: &mut Random, choices: impl IntoIterator<Item = T>) -> Option<T> {
    let mut all = Vec::from_iter(choices);
    (!all.is_empty()).then(|| all.swap_remove(random.below(all.len() as u64) as usize))
}

fn any<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

pub fn remove(place: &Path) -> io::Result<()> {
    match place.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(place),
        Ok(_) => fs::remove_file(place),
        Err(_) => Ok(()),
    }
}

/// Runs `change`, and then puts the modification time of `place` back.
pub fn keeping_time(place: &Path, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let time = place.metadata()?.modified()?;
    change()?;
    File::open(place)?.set_modified(time)
}

pub fn write_at(place: &Path, bytes: &[u8], offset: u64) -> io::Result<()> {
    let file = File::options().write(true).open(place)?;
    file.write_all_at(bytes, offset)?;
    posix::close(file)
}

fn any_acl(random: &mut Random) -> Vec<u8> {
    let rules = [
        (0x01_u16, 7_u16, u32::MAX),
        (0x02, any(random, &[0, 5, 7]), any(random, &USERS)),
        (0x04, any(random, &[0, 5]), u32::MAX),
        (0x10, 5, u32::MAX),
        (0x20, any(random, &[0, 5]), u32::MAX),
    ];
    let mut value = 2_u32.to_le_bytes().to_vec();
    for (tag, rights, id) in rules {
        value.extend([&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    value
}

fn change_metadata(random: &mut Random, place: &Path) -> io::Result<()> {
    let found = place.symlink_metadata()?;
    let ids = [0, USERS[0], USERS[1]];
    lchown(place, Some(any(random, &ids)), Some(any(random, &ids)))?;
    if found.is_symlink() {
        return Ok(());
    }
    for name in [ACL, DEFAULT_ACL, "user.note"] {
        let _ = posix::remove_xattr(place, name);
    }
    let modes = if found.is_dir() {
        [0o755, 0o755, 0o700, 0o2770, 0o1777, 0o555]
    } else {
        [0o644, 0o644, 0o600, 0o640, 0o4755, 0o444]
    };
    fs::set_permissions(place, Permissions::from_mode(any(random, &modes)))?;
    if one_in(random, 4) {
        posix::set_xattr(place, ACL, &any_acl(random), 0)?;
    }
    if one_in(random, 4) && found.is_dir() {
        posix::set_xattr(place, DEFAULT_ACL, &any_acl(random), 0)?;
    }
    if one_in(random, 4) {
        posix::set_xattr(place, "user.note", &random.bytes(3), 0)?;
    }
    if one_in(random, 4) {
        let time = UNIX_EPOCH + Duration::from_nanos(random.below(1 << 60));
        File::open(place)?.set_times(FileTimes::new().set_modified(time))?;
    }
    Ok(())
}

/// A user who changes the tree at `root`, mostly below `top`, which always remains a directory.
pub struct Editor<'a> {
    pub random: &'a mut Random,
    pub root: &'a Path,
    pub top: &'a Path,
}

impl Editor<'_> {
    /// Lists the paths with their types, which is much cheaper than a [`scan`].
    fn list(&self, from: &Path) -> BTreeMap<PathBuf, fs::FileType> {
        let place = join(self.root, from);
        let mut all = BTreeMap::from([(from.to_path_buf(), place.metadata().expect("stat").file_type())]);
        let mut left = vec![from.to_path_buf()];
        while let Some(directory) = left.pop() {
            for found in join(self.root, &directory).read_dir().expect("list") {
                let found = found.expect("list");
                let path = directory.join(found.file_name());
                let kind = found.file_type().expect("stat");
                left.extend(kind.is_dir().then(|| path.clone()));
                all.insert(path, kind);
            }
        }
        all
    }

    fn any_name(&mut self) -> &'static OsStr {
        OsStr::from_bytes(any(self.random, &NAMES))
    }

    /// Makes one change, and describes it. A quota or an exclusion may reject it, as it would for any user.
    pub fn change(&mut self, only_adds: bool) -> String {
        let is_anywhere = !only_adds && one_in(self.random, 5);
        let all = self.list(if is_anywhere { Path::new("") } else { self.top });
        let mut any_path = |wanted: &dyn Fn(&Path, &fs::FileType) -> bool| {
            let fitting = all.iter().filter(|(path, kind)| wanted(path, kind));
            pick(self.random, fitting.map(|(path, _)| path.clone()))
        };
        let parent = any_path(&|path, kind| kind.is_dir() && path.iter().count() < 4);
        let file = any_path(&|_, kind| kind.is_file());
        let inner = any_path(&|path, _| !self.top.starts_with(path));
        let anything = any_path(&|_, _| true).expect("the top exists");
        let new = parent.expect("the top exists").join(self.any_name());
        let at = |path: &Path| join(self.root, path);
        let choice = if only_adds { 0 } else { self.random.below(12) };
        let (what, result) = match (choice, &file, &inner) {
            (2..=4, Some(file), _) => {
                let place = at(file);
                let length = place.metadata().expect("stat").len().min(64);
                let bytes = self.random.bytes(length as usize);
                let result = keeping_time(&place, || write_at(&place, &bytes, 0));
                (format!("scramble {file:?}"), result)
            }
            (5, Some(file), _) => (
                format!("rewrite {file:?}"),
                posix::write_closed(&at(file), &self.random.bytes(100)),
            ),
            (6 | 7, _, Some(path)) => (format!("remove {path:?}"), remove(&at(path))),
            (8, _, Some(path)) => (
                format!("rename {path:?} to {new:?}"),
                fs::rename(at(path), at(&new)),
            ),
            (9, _, Some(path)) => return self.create(path, file.as_deref()),
            (10 | 11, ..) => (
                format!("change the metadata of {anything:?}"),
                change_metadata(self.random, &at(&anything)),
            ),
            _ if only_adds && all.contains_key(&new) => return format!("leave {new:?}"),
            _ => return self.create(&new, file.as_deref()),
        };
        format!("{what}: {result:?}")
    }

    /// Replaces whatever is at `path`. The new entry may be a copy or a link of the file `other`.
    fn create(&mut self, path: &Path, other: Option<&Path>) -> String {
        let place = join(self.root, path);
        let other = other.map(|other| self.root.join(other));
        let removed = remove(&place);
        let length = any(self.random, &[0, 20, 20, 3000, 70_000]);
        let bytes = self.random.bytes(length);
        let (what, created) = match (self.random.below(12), other) {
            (0..=3, _) => ("directory", fs::create_dir(&place)),
            (4, _) => ("symbolic link", symlink(self.any_name(), &place)),
            (5, Some(other)) => ("hard link", fs::hard_link(other, &place)),
            (6, Some(other)) => (
                "copy",
                fs::read(other).and_then(|bytes| posix::write_closed(&place, &bytes)),
            ),
            (7, _) => {
                let start = self.random.bytes(16);
                let created = File::create(&place)
                    .and_then(|file| file.set_len(SPARSE_BYTES))
                    .and_then(|()| write_at(&place, &start, 0))
                    .and_then(|()| write_at(&place, b"middle", SPARSE_BYTES / 2));
                ("sparse file", created)
            }
            _ => ("file", posix::write_closed(&place, &bytes)),
        };
        let result = removed
            .and(created)
            .and_then(|()| change_metadata(self.random, &place));
        format!("create the {what} {path:?}: {result:?}")
    }
}
