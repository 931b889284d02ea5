//! An in-memory filesystem that models the loss of unflushed data in a power failure.
//!
//! Each sector written since a file's last flush ends up either old or new, and so does the file's length. A
//! prefix of the namespace changes since the last directory flush survives, as in a journaling filesystem.
//! There are no links or owners. A file's modification time counts its changes, and only fsync(2) makes it
//! durable.

use std::collections::BTreeMap;
use std::ffi::{OsString, c_int};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IteratorRandom as _;
use rand::{Rng, RngExt as _};

pub const PAGE_BYTES: usize = 4096;
const PAGE: u64 = PAGE_BYTES as u64;
const SECTOR_BYTES: usize = 512;
const ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// A page that was never written is `None`.
type Page = Option<Arc<[u8; PAGE_BYTES]>>;
type Names = BTreeMap<PathBuf, u64>;

#[derive(Clone, Default)]
pub struct Inode {
    /// Includes the file type bits.
    pub mode: u32,
    pub length: u64,
    pub has_name: bool,
    pub allocated_pages: u64,
    /// When its last flush ends.
    pub busy_until: Duration,
    /// Grows whenever its data is changed or flushed.
    pub version: u64,
    pub modified_s: i64,
    pub flushed_modified_s: i64,
    /// The latest modification time, which no power failure sets back.
    clock_s: i64,
    descriptors: usize,
    is_allocated: Vec<bool>,
    pages: BTreeMap<u64, Arc<[u8; PAGE_BYTES]>>,
    flushed_length: u64,
    /// The durable contents of the pages that have unflushed changes.
    flushed: BTreeMap<u64, Page>,
}

/// The data that a flush in progress makes durable.
pub enum Flush {
    Names {
        changes: u64,
    },
    Content {
        inode: u64,
        length: u64,
        pages: Vec<(u64, Page)>,
    },
}

/// Whether a filesystem works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// Calls succeed.
    Working,
    /// Every call fails with EIO.
    Failed,
    /// The page cache works, but flushes fail with EIO.
    FailingFlushes,
    /// Reads of files fail with EIO, and all other calls succeed.
    FailingReads,
    /// Every call blocks until the health changes.
    Hung,
    /// Only writes and flushes block, as after `fsfreeze`, or if the reads are cached.
    Frozen,
}

/// A byte that was corrupted, or that cannot be read.
#[derive(Clone, Copy, Default)]
pub struct Flaw {
    pub is_unreadable: bool,
    pub was_read: bool,
}

#[derive(Clone)]
pub struct Disk {
    pub health: Health,
    /// Keyed by inode number and offset.
    pub flaws: BTreeMap<(u64, u64), Flaw>,
    /// The threads that wait because it hangs.
    pub blocked_threads: Vec<usize>,
    /// The indexes of the filesystems that are mounted on this one.
    pub mounts: BTreeMap<PathBuf, usize>,
    pub capacity_bytes: u64,
    /// Space used by other applications.
    pub foreign_bytes: u64,
    pub writes_directly: bool,
    pub flush_time: Duration,
    /// Each flush at or below this path stalls.
    pub stalling: Option<PathBuf>,
    /// Number of power failures so far. A flush that is interrupted by one never completes.
    pub outages: u64,
    inodes: Vec<Inode>,
    names: Names,
    /// The namespace as it was before each unflushed change, keyed by the number of the change.
    queue: BTreeMap<u64, Names>,
    changes: u64,
}

fn pages_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / PAGE..bytes.end.div_ceil(PAGE)
}

/// Returns the part of `bytes` within a page twice: relative to the start of the page, and relative to the
/// start of `bytes`.
fn overlap(page: u64, bytes: &Range<u64>) -> (Range<usize>, Range<usize>) {
    let (start, end) = (bytes.start.max(page * PAGE), bytes.end.min((page + 1) * PAGE));
    let from = |origin| (start - origin) as usize..(end - origin) as usize;
    (from(page * PAGE), from(bytes.start))
}

impl Inode {
    pub fn is_directory(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFDIR
    }

    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> usize {
        let length = buffer.len().min(self.length.saturating_sub(offset) as usize);
        let bytes = offset..offset + length as u64;
        buffer[..length].fill(0);
        for (number, page) in self.pages.range(pages_of(&bytes)) {
            let (within, part) = overlap(*number, &bytes);
            buffer[part].copy_from_slice(&page[within]);
        }
        length
    }

    /// Whether no power failure could change these bytes.
    pub fn is_durable(&self, bytes: &Range<u64>) -> bool {
        let is_unchanged = |(number, old): (&u64, &Page)| {
            let (within, _) = overlap(*number, bytes);
            let new = self.pages.get(number).map_or(&ZEROS, |page| page);
            old.as_deref().unwrap_or(&ZEROS)[within.clone()] == new[within]
        };
        bytes.end <= self.length.min(self.flushed_length)
            && self.flushed.range(pages_of(bytes)).all(is_unchanged)
    }

    pub fn corrupt(&mut self, offset: u64) {
        self.version += 1;
        if let Some(page) = self.pages.get_mut(&(offset / PAGE)) {
            Arc::make_mut(page)[(offset % PAGE) as usize] ^= 0xff;
        }
    }

    /// Implements SEEK_DATA.
    pub fn next_data(&self, offset: u64) -> Option<u64> {
        let (number, _) = self.pages.range(offset / PAGE..).next()?;
        Some(offset.max(number * PAGE)).filter(|found| *found < self.length)
    }

    /// Implements SEEK_HOLE.
    pub fn next_hole(&self, offset: u64) -> Option<u64> {
        let number = (offset / PAGE..).find(|number| !self.pages.contains_key(number))?;
        (offset < self.length).then(|| offset.max(number * PAGE).min(self.length))
    }

    pub fn set_length(&mut self, length: u64) {
        self.punch(length..self.length.max(length).next_multiple_of(PAGE));
        self.length = length;
        self.version += 1;
        self.touch();
    }

    pub fn touch(&mut self) {
        self.clock_s += 1;
        self.modified_s = self.clock_s;
    }

    pub fn punch(&mut self, bytes: Range<u64>) {
        self.touch();
        for number in Vec::from_iter(self.pages.range(pages_of(&bytes)).map(|(number, _)| *number)) {
            let (within, _) = overlap(number, &bytes);
            self.page_to_change(number)[within.clone()].fill(0);
            if within.len() == PAGE_BYTES {
                self.pages.remove(&number);
            }
        }
        let whole = self.is_allocated.iter_mut().take((bytes.end / PAGE) as usize);
        for is_allocated in whole.skip(bytes.start.div_ceil(PAGE) as usize) {
            self.allocated_pages -= u64::from(std::mem::take(is_allocated));
        }
    }

    fn page_to_change(&mut self, number: u64) -> &mut [u8; PAGE_BYTES] {
        self.version += 1;
        self.flushed
            .entry(number)
            .or_insert_with(|| self.pages.get(&number).cloned());
        Arc::make_mut(self.pages.entry(number).or_insert_with(|| Arc::new(ZEROS)))
    }

    fn lose_power(&mut self, random: &mut impl Rng) {
        let lost_share = [1.0, 1.0, 0.5, 0.1][random.random_range(0..4)];
        for (number, old) in std::mem::take(&mut self.flushed) {
            let old = old.as_deref().unwrap_or(&ZEROS).chunks(SECTOR_BYTES);
            let is_lost = Vec::from_iter(old.clone().map(|_| random.random_bool(lost_share)));
            // A filesystem frees a block in its journal, so a punched page is either old or a hole.
            let is_hole = !self.pages.contains_key(&number);
            if is_hole && !is_lost[0] {
                continue;
            }
            let sectors = self.page_to_change(number).chunks_mut(SECTOR_BYTES);
            for ((sector, old), is_lost) in sectors.zip(old).zip(is_lost) {
                if is_lost || is_hole {
                    sector.copy_from_slice(old);
                }
            }
        }
        let length = if random.random_bool(lost_share) {
            self.flushed_length
        } else {
            self.length
        };
        self.length = self.length.max(self.flushed_length);
        self.set_length(length);
        self.flushed_length = length;
        self.flushed.clear();
        self.modified_s = self.flushed_modified_s;
        self.busy_until = Duration::ZERO;
    }
}

impl Disk {
    pub fn new(capacity_bytes: u64, writes_directly: bool, flush_time: Duration) -> Disk {
        let root = Inode {
            mode: libc::S_IFDIR | 0o755,
            has_name: true,
            ..Inode::default()
        };
        Disk {
            health: Health::Working,
            flaws: BTreeMap::new(),
            blocked_threads: Vec::new(),
            mounts: BTreeMap::new(),
            capacity_bytes,
            foreign_bytes: 0,
            writes_directly,
            flush_time,
            stalling: None,
            outages: 0,
            inodes: vec![root],
            names: Names::from([("/".into(), 0)]),
            queue: BTreeMap::new(),
            changes: 0,
        }
    }

    pub fn inode(&mut self, number: u64) -> &mut Inode {
        &mut self.inodes[number as usize]
    }

    pub fn find(&self, path: &Path) -> Result<u64, c_int> {
        self.names.get(path).copied().ok_or(libc::ENOENT)
    }

    pub fn list(&self, directory: &Path) -> Vec<(OsString, u64)> {
        let inside = self
            .names
            .iter()
            .filter(|(path, _)| path.parent() == Some(directory));
        inside
            .filter_map(|(path, inode)| Some((path.file_name()?.to_owned(), *inode)))
            .collect()
    }

    /// Returns a value that changes whenever a name or a file is changed or flushed.
    pub fn version(&self) -> [u64; 3] {
        let files = self.inodes.iter().map(|inode| inode.version).sum();
        [self.changes, self.queue.len() as u64, files]
    }

    /// Returns the files whose names would survive a power failure, with their inode numbers.
    pub fn durable_files(&self) -> impl Iterator<Item = (&Path, u64, &Inode)> {
        let is_durable = |number: &u64| {
            self.queue
                .values()
                .all(|names| names.values().any(|named| named == number))
        };
        self.names
            .iter()
            .map(|(path, number)| (path.as_path(), *number, &self.inodes[*number as usize]))
            .filter(move |(_, number, inode)| !inode.is_directory() && is_durable(number))
    }

    /// Creates a directory and its ancestors durably, unless they exist.
    pub fn create_mount_point(&mut self, path: &Path) {
        if let Some(parent) = path.parent() {
            self.create_mount_point(parent);
        }
        if self.create(path, libc::S_IFDIR | 0o700).is_ok() {
            self.queue.clear();
        }
    }

    pub fn stalls(&self, inode: u64) -> bool {
        let is_below = |below| {
            self.names
                .iter()
                .any(|(path, named)| *named == inode && path.starts_with(below))
        };
        self.stalling.as_ref().is_some_and(is_below)
    }

    pub fn free_bytes(&self) -> u64 {
        let living = self
            .inodes
            .iter()
            .filter(|inode| inode.has_name || inode.descriptors > 0);
        let used: u64 = living.map(|inode| inode.allocated_pages * PAGE).sum();
        self.capacity_bytes.saturating_sub(used + self.foreign_bytes)
    }

    pub fn create(&mut self, path: &Path, mode: u32) -> Result<u64, c_int> {
        if self.names.contains_key(path) {
            return Err(libc::EEXIST);
        }
        self.find(path.parent().ok_or(libc::ENOENT)?)?;
        let number = self.inodes.len() as u64;
        self.inodes.push(Inode {
            mode,
            ..Inode::default()
        });
        self.change_names(|names| _ = names.insert(path.to_owned(), number));
        Ok(number)
    }

    pub fn open(&mut self, path: &Path, flags: c_int, mode: u32) -> Result<u64, c_int> {
        if flags & libc::O_DIRECT != 0 && !self.writes_directly {
            return Err(libc::EINVAL);
        }
        let number = match self.find(path) {
            Ok(_) if flags & libc::O_EXCL != 0 => return Err(libc::EEXIST),
            Err(_) if flags & libc::O_CREAT != 0 => self.create(path, libc::S_IFREG | mode)?,
            found => found?,
        };
        if flags & libc::O_TRUNC != 0 {
            self.inode(number).set_length(0);
        }
        self.inode(number).descriptors += 1;
        Ok(number)
    }

    pub fn close(&mut self, inode: u64) {
        self.inode(inode).descriptors -= 1;
    }

    pub fn remove(&mut self, path: &Path) -> Result<(), c_int> {
        self.find(path)?;
        if !self.list(path).is_empty() {
            return Err(libc::ENOTEMPTY);
        }
        self.change_names(|names| _ = names.remove(path));
        Ok(())
    }

    pub fn rename(&mut self, from: &Path, to: &Path) -> Result<(), c_int> {
        self.find(from)?;
        self.find(to.parent().ok_or(libc::ENOENT)?)?;
        if !self.list(to).is_empty() {
            return Err(libc::ENOTEMPTY);
        }
        self.change_names(|names| {
            for (path, inode) in Vec::from_iter(names.extract_if(.., |path, _| path.starts_with(from))) {
                names.insert(
                    to.iter().chain(path.iter().skip(from.iter().count())).collect(),
                    inode,
                );
            }
        });
        Ok(())
    }

    fn change_names(&mut self, change: impl FnOnce(&mut Names)) {
        self.changes += 1;
        self.queue.insert(self.changes, self.names.clone());
        self.names
            .values()
            .for_each(|inode| self.inodes[*inode as usize].has_name = false);
        change(&mut self.names);
        self.names
            .values()
            .for_each(|inode| self.inodes[*inode as usize].has_name = true);
    }

    /// Reserves space for `bytes` atomically, and extends the file to cover them.
    pub fn allocate(&mut self, inode: u64, bytes: &Range<u64>) -> Result<(), c_int> {
        let free_bytes = self.free_bytes();
        let inode = self.inode(inode);
        let pages = pages_of(bytes);
        inode
            .is_allocated
            .resize(inode.is_allocated.len().max(pages.end as usize), false);
        let wanted = &mut inode.is_allocated[pages.start as usize..pages.end as usize];
        let new = wanted.iter().filter(|is_allocated| !**is_allocated).count() as u64;
        if new * PAGE > free_bytes {
            return Err(libc::ENOSPC);
        }
        wanted.fill(true);
        inode.allocated_pages += new;
        inode.length = inode.length.max(bytes.end);
        Ok(())
    }

    pub fn read(&mut self, inode: u64, offset: u64, buffer: &mut [u8]) -> Result<usize, c_int> {
        let mut fails = self.health == Health::FailingReads;
        let bytes = (inode, offset)..(inode, offset + buffer.len() as u64);
        for (_, flaw) in self.flaws.range_mut(bytes) {
            flaw.was_read = true;
            fails |= flaw.is_unreadable;
        }
        if fails {
            return Err(libc::EIO);
        }
        Ok(self.inode(inode).read(offset, buffer))
    }

    pub fn write(&mut self, inode: u64, offset: u64, data: &[u8]) -> Result<usize, c_int> {
        let bytes = offset..offset + data.len() as u64;
        self.allocate(inode, &bytes)?;
        self.inode(inode).touch();
        for number in pages_of(&bytes) {
            let (within, part) = overlap(number, &bytes);
            self.inode(inode).page_to_change(number)[within].copy_from_slice(&data[part]);
        }
        Ok(data.len())
    }

    /// Starts flushing a range of a file, or the namespace. The flush does not cover later changes.
    pub fn begin_flush(&self, inode: u64, bytes: &Range<u64>) -> Flush {
        let file = &self.inodes[inode as usize];
        if file.is_directory() {
            return Flush::Names {
                changes: self.changes,
            };
        }
        let changed = file.flushed.range(pages_of(bytes));
        let pages = changed
            .map(|(number, _)| (*number, file.pages.get(number).cloned()))
            .collect();
        Flush::Content {
            inode,
            length: file.length,
            pages,
        }
    }

    pub fn end_flush(&mut self, flush: Flush) {
        match flush {
            Flush::Names { changes } => {
                self.queue.retain(|change, _| *change > changes);
                self.forget_deleted_files();
            }
            Flush::Content { inode, length, pages } => {
                let inode = self.inode(inode);
                inode.flushed_length = length;
                inode.version += 1;
                for (number, page) in pages {
                    match page.as_ref() == inode.pages.get(&number) {
                        true => inode.flushed.remove(&number),
                        false => inode.flushed.insert(number, page),
                    };
                }
            }
        }
    }

    /// Frees the memory of the files that not even a power failure can bring back.
    fn forget_deleted_files(&mut self) {
        if self.queue.is_empty() {
            let deleted = self
                .inodes
                .iter_mut()
                .filter(|inode| !inode.has_name && inode.descriptors == 0);
            for inode in deleted {
                inode.pages.clear();
                inode.flushed.clear();
            }
        }
    }

    pub fn lose_power(&mut self, random: &mut impl Rng) {
        let kept = random.random_range(0..=self.queue.len());
        if let Some(earlier) = self.queue.values().nth(kept).cloned() {
            self.change_names(|names| *names = earlier);
        }
        self.queue.clear();
        self.inodes.iter_mut().for_each(|inode| inode.lose_power(random));
        self.outages += 1;
    }

    /// Replaces all files by those of `image`. No file may be open.
    pub fn restore(&mut self, image: &Disk) {
        self.names.clear();
        self.inodes.clone_from(&image.inodes);
        self.inodes.iter_mut().for_each(|inode| inode.descriptors = 0);
        self.flaws.clone_from(&image.flaws);
        self.change_names(|names| names.clone_from(&image.names));
        self.queue.clear();
        // A flush that is in progress must not touch the new files.
        self.outages += 1;
    }

    pub fn wipe(&mut self) {
        self.change_names(|names| names.retain(|path, _| path.parent().is_none()));
        self.queue.clear();
        for point in self.mounts.clone().keys() {
            self.create_mount_point(point);
        }
    }

    /// Flips a bit in a written page of a file at or below `below`; returns where.
    pub fn flip_bit(&mut self, below: &Path, random: &mut impl Rng) -> Option<(PathBuf, u64)> {
        let files = self.names.iter().filter(|(path, _)| path.starts_with(below));
        let pages = files.flat_map(|(path, inode)| {
            self.inodes[*inode as usize]
                .pages
                .keys()
                .map(move |page| (path, *inode, *page))
        });
        let (path, inode, number) = pages.choose(random)?;
        let file = &mut self.inodes[inode as usize];
        let within = random.random_range(0..PAGE.min(file.length - number * PAGE));
        Arc::make_mut(file.pages.get_mut(&number)?)[within as usize] ^= 1 << random.random_range(0..8);
        Some((path.clone(), number * PAGE + within))
    }

    /// Returns a checksum of all names and bytes.
    pub fn checksum(&self) -> u32 {
        let mut sum = 0;
        let mut add = |bytes: &[u8]| sum = crc32c::crc32c_append(sum, bytes);
        for (path, inode) in &self.names {
            add(path.as_os_str().as_encoded_bytes());
            for (number, page) in &self.inodes[*inode as usize].pages {
                add(&number.to_le_bytes());
                add(&page[..]);
            }
        }
        sum
    }
}
