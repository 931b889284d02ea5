//! Computes the disk usage of a directory tree in one pass over a view.
//!
//! Memory use grows with the number of directories, not files. The caller decides when cached totals are
//! stale.

use std::collections::HashMap;

use quorumfs_proto::permissions::LIST;
use quorumfs_proto::permissions::User;
use quorumfs_proto::{FileKind, InodeNumber, Name};

use crate::fault::Failure;
use crate::store::overlay::KeyRange;
use crate::tables::Dirents;
use crate::view::View;

/// Trees with fewer entries are counted in a few milliseconds, so their totals are not cached.
const REMEMBERED_ENTRIES_MIN: u64 = 1000;

/// The totals of a directory tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The total size of the files, excluding holes. A file's size is divided equally among its hard links.
    pub bytes: u64,
    /// The number of entries that are not directories.
    pub files: u64,
    /// The number of directories.
    pub directories: u64,
}

impl Usage {
    fn add(&mut self, other: Usage) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.files += other.files;
        self.directories += other.directories;
    }
}

/// Cached totals of large subtrees, reused by queries for their ancestors and descendants.
#[derive(Debug, Default)]
pub struct CountedTrees {
    totals: HashMap<InodeNumber, Usage>,
    /// The directories that this user may not list count as empty.
    reader: Option<User>,
}

impl CountedTrees {
    /// Returns an empty cache for what `reader` may see.
    pub fn for_reader(reader: User) -> CountedTrees {
        CountedTrees {
            totals: HashMap::new(),
            reader: Some(reader),
        }
    }
}

/// A directory whose own entries have been counted, with the subdirectories that remain to be visited.
struct Visit {
    directory: InodeNumber,
    usage: Usage,
    left: Vec<InodeNumber>,
}

impl View {
    /// Returns the usage of `directory`, and calls `each` with the usage of each of its subdirectories.
    pub fn usage(
        &self,
        directory: InodeNumber,
        counted: &mut CountedTrees,
        mut each: impl FnMut(Name, Usage),
    ) -> Result<Usage, Failure> {
        self.directory(directory)?;
        let mut below = Usage::default();
        let mut usage = self.own_usage(directory, |name, inode| {
            let tree = self.tree_usage(inode, counted)?;
            below.add(tree);
            each(name, tree);
            Ok(())
        })?;
        usage.add(below);
        Ok(usage)
    }

    /// Walks a tree iteratively, because directories may be nested to any depth.
    fn tree_usage(&self, top: InodeNumber, counted: &mut CountedTrees) -> Result<Usage, Failure> {
        let mut above = Vec::new();
        let mut visit = self.visit(top, counted)?;
        loop {
            if let Some(next) = visit.left.pop() {
                above.push(std::mem::replace(&mut visit, self.visit(next, counted)?));
                continue;
            }
            if visit.usage.files + visit.usage.directories >= REMEMBERED_ENTRIES_MIN {
                counted.totals.insert(visit.directory, visit.usage);
            }
            let Some(mut parent) = above.pop() else {
                return Ok(visit.usage);
            };
            parent.usage.add(visit.usage);
            visit = parent;
        }
    }

    fn visit(&self, directory: InodeNumber, counted: &CountedTrees) -> Result<Visit, Failure> {
        let mut left = Vec::new();
        let usage = match counted.totals.get(&directory) {
            Some(known) => *known,
            None if let Some(reader) = &counted.reader
                && !self.permits(reader, &self.attributes(directory)?, LIST)? =>
            {
                Usage::default()
            }
            None => self.own_usage(directory, |_, inode| {
                left.push(inode);
                Ok(())
            })?,
        };
        Ok(Visit {
            directory,
            usage,
            left,
        })
    }

    /// Counts the direct entries of a directory, and passes its subdirectories to `found`.
    fn own_usage(
        &self,
        directory: InodeNumber,
        mut found: impl FnMut(Name, InodeNumber) -> Result<(), Failure>,
    ) -> Result<Usage, Failure> {
        let mut usage = Usage::default();
        for row in self.layers.scan::<Dirents>(KeyRange::prefix(&directory))? {
            let (key, entry) = row?;
            if entry.kind == FileKind::Directory {
                usage.directories += 1;
                found(key.name, entry.inode)?;
            } else {
                let file = self.named(entry.inode)?;
                usage.add(Usage {
                    bytes: file.allocated_bytes / u64::from(file.links.max(1)),
                    files: 1,
                    directories: 0,
                });
            }
        }
        Ok(usage)
    }
}
