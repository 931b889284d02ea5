//! Lists a tree in the order of its S3 keys.
//!
//! Directories are stored in the order of hashes. A small one is sorted for each page, and a large one has an
//! index (`objects::apply::sorted_names`). With `/` as the delimiter, a directory that is not implicit is a
//! common prefix even if it has no keys.
//!
//! Invariants:
//! - Everything below the position has been listed, and the position alone determines how the walk continues.
//! - A query ends after about [`ROWS_MAX`] rows, however few of them were keys. The exception is a large
//!   directory that cannot get an index, as in a snapshot: all its names are read, with bounded memory.

use quorumfs_proto::key_listing::{
    KEY_BYTES_MAX, KEYS_REPLY_MAX, KeyEntry, KeyPage, KeyQuery, KeyReader, PageEnd, UPLOADS_DIRECTORY,
    after_key, after_prefix,
};
use quorumfs_proto::object::{Object, ObjectSummary};
use quorumfs_proto::permissions::{LIST, READ, SEARCH};
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name};

use crate::fault::Failure;
use crate::limits::UNSORTED_ENTRIES_MAX;
use crate::store::overlay::KeyRange;
use crate::tables::{SortedEntry, SortedNames, key_segment};
use crate::view::View;

/// The number of rows after which a query ends: some tens of milliseconds of work.
pub(crate) const ROWS_MAX: usize = if cfg!(test) { 60 } else { 32_768 };
/// The number of rows read from an index at a time. A common prefix may make all but the first useless.
const INDEX_BATCH_ROWS: usize = if cfg!(test) { 3 } else { 32 };

/// A directory entry with its [`key_segment`].
type Entry = (Vec<u8>, SortedEntry);

/// A directory that the walk has entered.
struct Level {
    directory: Attributes,
    key: String,
    /// The next entries, in descending order.
    pending: Vec<Entry>,
    /// Whether more entries may follow those.
    has_more: bool,
}

struct Walk<'a> {
    view: &'a View,
    query: &'a KeyQuery,
    reader: Option<&'a KeyReader>,
    /// The directories around the position, outermost first.
    levels: Vec<Level>,
    page: KeyPage,
    rows: usize,
}

impl View {
    /// Executes [`quorumfs_proto::Query::ListKeys`].
    pub(crate) fn list_keys(&self, query: &KeyQuery, reader: Option<&KeyReader>) -> Result<KeyPage, Failure> {
        if !query.base.is_empty() && !query.base.ends_with('/') {
            return Err(FsError::InvalidArgument.into());
        }
        let first = query.prefix.as_bytes().max(query.base.as_bytes());
        let mut walk = Walk {
            view: self,
            query,
            reader,
            levels: Vec::new(),
            page: KeyPage {
                entries: Vec::new(),
                end: PageEnd::Complete,
                position: first.max(&query.position[..]).to_vec(),
                directories: Vec::new(),
            },
            rows: 0,
        };
        walk.page.end = walk.run()?;
        Ok(walk.page)
    }

    fn subdirectory(&self, parent: InodeNumber, name: &[u8]) -> Result<Option<InodeNumber>, Failure> {
        let Ok(name) = Name::new(name.to_vec()) else {
            return Ok(None);
        };
        let found = Failure::split(self.lookup(parent, &name))?.ok();
        Ok(found
            .filter(|found| found.kind == FileKind::Directory)
            .map(|found| found.inode))
    }
}

impl Walk<'_> {
    fn run(&mut self) -> Result<PageEnd, Failure> {
        let query = self.query;
        let mut top = query.from;
        self.view.directory(top)?;
        for (depth, name) in query.path.iter().enumerate() {
            if self.reader.is_some_and(|reader| depth >= reader.granted_depth)
                && !self.permits(&self.view.attributes(top)?, SEARCH)?
            {
                return Err(FsError::AccessDenied.into());
            }
            self.page.directories.push(top);
            match self.view.subdirectory(top, name.as_bytes())? {
                Some(found) => top = found,
                None => return Ok(PageEnd::NoDirectory),
            }
        }
        if self.is_within(&query.prefix) {
            self.visit_directory(query.base.clone(), top)?;
        }
        while self.is_within(&query.prefix)
            && let Some(mut level) = self.levels.pop()
        {
            let Some(rest) = self.page.position.strip_prefix(level.key.as_bytes()) else {
                continue;
            };
            if self.page.entries.len() >= query.entries_max.clamp(1, KEYS_REPLY_MAX)
                || (self.rows >= ROWS_MAX && self.page.position != query.position)
            {
                return Ok(PageEnd::Limit);
            }
            let (segment, entry) = if let Some(slash) = rest.iter().position(|byte| *byte == b'/') {
                // The position names the next directory, so its siblings need not be read.
                self.rows += 2;
                let found = self.view.subdirectory(level.directory.inode, &rest[..slash])?;
                let kind = FileKind::Directory;
                (
                    rest[..=slash].to_vec(),
                    found.map(|inode| SortedEntry::new(inode, kind)),
                )
            } else {
                while level.pending.pop_if(|(segment, _)| segment[..] < *rest).is_some() {}
                if level.pending.is_empty() && level.has_more {
                    match level.read(self.view, rest, query.may_scan)? {
                        Some(rows) => self.rows += rows,
                        None => return Ok(PageEnd::Unsorted(level.directory.inode)),
                    }
                }
                let Some((segment, entry)) = level.pending.pop() else {
                    self.advance(after_prefix(level.key.as_bytes()));
                    continue;
                };
                (segment, Some(entry))
            };
            let is_hidden = self.levels.is_empty()
                && segment.strip_suffix(b"/").unwrap_or(&segment) == UPLOADS_DIRECTORY.as_bytes();
            let path = [level.key.as_bytes(), &segment].concat();
            self.levels.push(level);
            self.visit(&path, if is_hidden { None } else { entry })?;
        }
        Ok(PageEnd::Complete)
    }

    fn is_within(&self, prefix: &str) -> bool {
        self.page.position.starts_with(prefix.as_bytes())
    }

    fn advance(&mut self, position: Vec<u8>) {
        if position > self.page.position {
            self.page.position = position;
        }
    }

    /// Lists, enters or skips the entry at `path`.
    fn visit(&mut self, path: &[u8], entry: Option<SortedEntry>) -> Result<(), Failure> {
        self.advance(path.to_vec());
        if !self.is_within(&self.query.prefix) {
            return Ok(());
        }
        match as_key(path).zip(entry) {
            Some((key, entry)) if entry.kind == FileKind::Directory => {
                self.visit_directory(key.to_string(), entry.inode)?;
            }
            Some((key, entry)) if entry.kind == FileKind::File => match self.query.common_prefix(key) {
                Some(common) => self.add(common, None),
                None => {
                    let summary = match entry.summary {
                        Some(summary) if self.reader.is_none() => summary,
                        _ => self.summary(entry.inode)?,
                    };
                    self.add(key, Some(summary));
                }
            },
            _ if path.ends_with(b"/") => self.advance(after_prefix(path)),
            _ => self.advance(after_key(path)),
        }
        Ok(())
    }

    fn visit_directory(&mut self, key: String, inode: InodeNumber) -> Result<(), Failure> {
        let object = self.object(inode)?;
        let directory = object.attributes.clone();
        let below = self.query.prefix.strip_prefix(&key);
        let is_only_passed = below.is_some_and(|below| below.contains('/'));
        let is_open = self.permits(&directory, if is_only_passed { SEARCH } else { LIST })?;
        if !is_open && below.is_some() {
            return Err(FsError::AccessDenied.into());
        }
        if !key.is_empty() && self.page.position == key.as_bytes() {
            let is_marker = object.record.is_some();
            if let Some(common) = self.query.common_prefix(&key) {
                let is_folder = !object.is_implicit && self.query.delimiter == "/";
                if is_marker || is_folder || !is_open || self.leads_to_file(&key, inode)? {
                    self.add(common, None);
                    return Ok(());
                }
            } else if is_marker {
                self.add(&key, Some(object.summary()));
            }
            self.advance(after_key(key.as_bytes()));
        }
        self.page.directories.push(inode);
        if !is_open {
            self.advance(after_prefix(key.as_bytes()));
            return Ok(());
        }
        self.levels.push(Level {
            directory,
            key,
            pending: Vec::new(),
            has_more: true,
        });
        Ok(())
    }

    /// Whether following the first entry of each directory ends at a key. This nearly always proves a common
    /// prefix without sorting anything.
    fn leads_to_file(&mut self, key: &str, mut directory: InodeNumber) -> Result<bool, Failure> {
        let mut path = key.as_bytes().to_vec();
        loop {
            self.rows += 1;
            self.page.directories.push(directory);
            let Some(entry) = self.view.entries_after(directory, 0)?.next().transpose()? else {
                return Ok(false);
            };
            path.extend(key_segment(&entry.name, entry.kind));
            match entry.kind {
                _ if as_key(&path).is_none() => return Ok(false),
                FileKind::Directory => directory = entry.inode,
                kind => return Ok(kind == FileKind::File),
            }
        }
    }

    fn permits(&self, inode: &Attributes, wanted: u16) -> Result<bool, Failure> {
        let ask = |reader: &KeyReader| self.view.permits(&reader.user, inode, wanted);
        self.reader.map_or(Ok(true), ask)
    }

    /// Describes a file. A recorded ETag is a digest of the data, so only its readers get that.
    fn summary(&mut self, inode: InodeNumber) -> Result<ObjectSummary, Failure> {
        let mut object = self.object(inode)?;
        if !self.permits(&object.attributes, READ)? {
            object.record = None;
        }
        Ok(object.summary())
    }

    fn object(&mut self, inode: InodeNumber) -> Result<Object, Failure> {
        self.rows += 2;
        self.view.object(self.view.named(inode)?)
    }

    fn add(&mut self, key: &str, object: Option<ObjectSummary>) {
        self.advance(self.query.position_after(key));
        let key = key.to_string();
        self.page.entries.push(KeyEntry { key, object });
    }
}

impl Level {
    /// Reads the next entries, beginning at the segment `first`. Returns the cost in rows, or `None` if an
    /// index is needed.
    fn read(&mut self, view: &View, first: &[u8], may_scan: bool) -> Result<Option<usize>, Failure> {
        let directory = self.directory.inode;
        let mut rows = 1;
        if view.summary.objects.sorted_directories.get(&directory) == Some(&None) {
            let range = KeyRange::prefix(&directory).starting_at(&(directory, first.to_vec()));
            for row in view.layers.scan::<SortedNames>(range)?.take(INDEX_BATCH_ROWS) {
                let ((_, segment), entry) = row?;
                self.pending.push((segment, entry));
            }
            rows += self.pending.len();
            self.has_more = self.pending.len() == INDEX_BATCH_ROWS;
        } else if self.directory.size <= UNSORTED_ENTRIES_MAX as u64 || may_scan || directory.is_past() {
            self.has_more = false;
            for entry in view.entries_after(directory, 0)? {
                let entry = entry?;
                rows += 1;
                let inode = entry.inode;
                let kind = entry.kind;
                let segment = key_segment(&entry.name, kind);
                if segment[..] >= *first {
                    self.pending.push((segment, SortedEntry::new(inode, kind)));
                }
                if self.pending.len() == 2 * UNSORTED_ENTRIES_MAX {
                    self.keep_lowest();
                }
            }
            self.keep_lowest();
            self.pending.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        } else {
            return Ok(None);
        }
        self.pending.reverse();
        // A long scan must leave enough of the limit to use its result.
        Ok(Some(rows.min(ROWS_MAX / 2)))
    }

    fn keep_lowest(&mut self) {
        if self.pending.len() > UNSORTED_ENTRIES_MAX {
            self.pending
                .select_nth_unstable_by(UNSORTED_ENTRIES_MAX, |one, other| one.0.cmp(&other.0));
            self.pending.truncate(UNSORTED_ENTRIES_MAX);
            self.has_more = true;
        }
    }
}

fn as_key(path: &[u8]) -> Option<&str> {
    str::from_utf8(path).ok().filter(|key| key.len() <= KEY_BYTES_MAX)
}
