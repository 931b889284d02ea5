//! Finds the paths of the files that reference given chunks, to tell administrators which files have corrupt or missing data.
//!
//! There is no index for this, so the search scans the extents and directory entries, within a budget set by the caller. Filesystem
//! operations never use it.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::snapshot::{Snapshot, SnapshotId};
use quorumfs_proto::{ChunkId, FileKind, InodeNumber, Name};

use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, parse_key};
use crate::tables::{DirentKey, Dirents, ExtentRecord, Extents, Inodes, Table, decode};
use crate::view::View;

/// Maximum directory depth: the most components that a path of 4,096 bytes can have.
const DEPTH_MAX: usize = 2048;

/// A file that references one of the requested chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedFile {
    /// Inode number of the file.
    pub inode: InodeNumber,
    /// One of its paths from the root, names joined by `/`; `None` if it has none, or none was found within the budget.
    pub path: Option<Vec<u8>>,
}

/// The files that refer to some chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChunkFiles {
    /// The files, by inode number.
    pub files: Vec<NamedFile>,
    /// Whether all files were found; false if the search reached its limit on files or rows.
    pub complete: bool,
}

/// The number of rows that may still be read.
pub(crate) struct Budget {
    pub(crate) rows: u64,
}

impl Budget {
    fn take(&mut self) -> bool {
        let left = self.rows > 0;
        self.rows = self.rows.saturating_sub(1);
        left
    }
}

impl View {
    /// Returns up to `files_max` files that reference any of `chunks`, reading at most `rows_max` rows. If no live file references
    /// a chunk, the file is reported in the newest snapshot that does. Blocks on disk I/O.
    pub fn files_of_chunks(
        &self,
        chunks: &BTreeSet<ChunkId>,
        files_max: usize,
        rows_max: u64,
    ) -> Result<ChunkFiles, StorageFault> {
        let mut budget = Budget { rows: rows_max };
        let (mut inodes, mut unseen) = (BTreeSet::new(), chunks.clone());
        let mut complete = true;
        if !chunks.is_empty() {
            for row in self.layers.scan::<Extents>(KeyRange::ALL)? {
                let ((inode, _), extent) = row?;
                unseen.remove(&extent.chunk);
                let wanted = chunks.contains(&extent.chunk) && !inodes.contains(&inode);
                if !budget.take() || (wanted && inodes.len() == files_max) {
                    complete = false;
                    break;
                }
                if wanted {
                    inodes.insert(inode);
                }
            }
        }
        if complete && !unseen.is_empty() {
            complete = self.find_in_snapshots(&unseen, &mut inodes, files_max, &mut budget)?;
        }
        let mut names = self.names_of(None, &inodes, &mut budget)?;
        for snapshot in self.snapshots() {
            names.extend(self.names_of(Some(snapshot), &inodes, &mut budget)?);
        }
        let files = inodes.into_iter().map(|inode| NamedFile {
            inode,
            path: names.remove(&inode),
        });
        Ok(ChunkFiles {
            files: files.collect(),
            complete,
        })
    }

    /// Adds the snapshot files that reference `chunks` to `inodes`. Returns whether the entire history was searched.
    fn find_in_snapshots(
        &self,
        chunks: &BTreeSet<ChunkId>,
        inodes: &mut BTreeSet<InodeNumber>,
        files_max: usize,
        budget: &mut Budget,
    ) -> Result<bool, StorageFault> {
        for history in self.histories(KeyRange::ALL.in_history(Table::Extents))? {
            let (history, mut after) = (history?, SnapshotId(0));
            for (until, value) in history.entries {
                if !budget.take() || inodes.len() == files_max {
                    return Ok(false);
                }
                if let Some(snapshot) = self
                    .summary
                    .newest_between(std::mem::replace(&mut after, until), until)
                    && let Some(value) = value
                    && chunks.contains(&decode::<ExtentRecord>(&value)?.chunk)
                {
                    inodes.insert(parse_key::<Extents>(&history.row)?.0.in_snapshot(snapshot.id));
                }
            }
        }
        Ok(true)
    }

    /// Returns the paths of the `inodes` that belong to `snapshot`, or to the live filesystem if it is `None`.
    fn names_of(
        &self,
        snapshot: Option<&Snapshot>,
        inodes: &BTreeSet<InodeNumber>,
        budget: &mut Budget,
    ) -> Result<BTreeMap<InodeNumber, Vec<u8>>, StorageFault> {
        let own = inodes
            .iter()
            .filter(|inode| inode.snapshot() == snapshot.map(|snapshot| snapshot.id));
        let inodes: BTreeMap<_, _> = own.map(|inode| (inode.in_present(), *inode)).collect();
        let mut entries = BTreeMap::new();
        if !inodes.is_empty() {
            for row in self.scan_at::<Dirents>(snapshot, KeyRange::ALL)? {
                if entries.len() == inodes.len() || !budget.take() {
                    break;
                }
                let (key, entry) = row?;
                if let Some(inode) = entry.and_then(|entry| inodes.get(&entry.inode)) {
                    entries.entry(*inode).or_insert(key);
                }
            }
        }
        let (mut paths, mut known) = (BTreeMap::new(), BTreeMap::new());
        for (inode, key) in entries {
            if let Some(path) = self.path_of_entry(snapshot, &key, &mut known, budget)? {
                paths.insert(inode, path);
            }
        }
        Ok(paths)
    }

    /// Returns the path of an entry, which leads through `.snapshots` if it is in a snapshot.
    pub(crate) fn path_of_entry(
        &self,
        snapshot: Option<&Snapshot>,
        key: &DirentKey,
        known: &mut BTreeMap<InodeNumber, Vec<u8>>,
        budget: &mut Budget,
    ) -> Result<Option<Vec<u8>>, StorageFault> {
        let root = snapshot
            .map(|snapshot| format!("{}/{}/", Name::of_snapshots(), snapshot.name))
            .unwrap_or_default();
        let above = self.path_of_directory(snapshot, key.directory, known, budget)?;
        Ok(above.map(|above| [root.as_bytes(), &above, key.name.as_bytes()].concat()))
    }

    /// Returns the path of a directory with a slash at its end, empty for the root; `known` caches paths.
    pub(crate) fn path_of_directory(
        &self,
        snapshot: Option<&Snapshot>,
        directory: InodeNumber,
        known: &mut BTreeMap<InodeNumber, Vec<u8>>,
        budget: &mut Budget,
    ) -> Result<Option<Vec<u8>>, StorageFault> {
        known.entry(InodeNumber::ROOT).or_default();
        let mut names = Vec::new();
        let mut at = directory;
        while !known.contains_key(&at) {
            let Some((parent, name)) = self.name_of_directory(snapshot, at, budget)? else {
                return Ok(None);
            };
            if names.len() == DEPTH_MAX {
                return Ok(None);
            }

            names.push((at, name));
            at = parent;
        }
        let mut path = known[&at].clone();
        for (inode, name) in names.into_iter().rev() {
            path.extend_from_slice(name.as_bytes());
            path.push(b'/');
            known.insert(inode, path.clone());
        }
        Ok(Some(path))
    }

    pub(crate) fn name_of_directory(
        &self,
        snapshot: Option<&Snapshot>,
        directory: InodeNumber,
        budget: &mut Budget,
    ) -> Result<Option<(InodeNumber, Name)>, StorageFault> {
        let Some(record) = self.get_at::<Inodes>(snapshot, &directory)? else {
            return Ok(None);
        };
        let parent = record.attributes.parent;
        for row in self.scan_at::<Dirents>(snapshot, KeyRange::prefix(&parent))? {
            if !budget.take() {
                return Ok(None);
            }
            let (key, entry) = row?;
            if entry.is_some_and(|entry| entry.inode == directory && entry.kind == FileKind::Directory) {
                return Ok(Some((parent, key.name)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::command::{NewKind, Target};

    use super::*;
    use crate::tests::support::{Node, chunk, create, write_chunks};

    #[test]
    fn chunks_lead_to_the_paths_of_their_files() {
        let mut node = Node::with_sessions(1);
        let outer = node.entry(create(InodeNumber::ROOT, "outer", NewKind::Directory));
        let inner = node.entry(create(outer, "inner", NewKind::Directory));
        let mut counter = 1;
        let mut write = |node: &mut Node, parent, name: &str| {
            let inode = node.entry(create(parent, name, NewKind::File));
            let (result, _) = node.call(
                1,
                write_chunks(Target::Inode(inode), 1, counter, &[0, 1 << 20], 4096),
            );
            result.unwrap();
            counter += 2;
            inode
        };
        let top = write(&mut node, InodeNumber::ROOT, "top");
        let deep = write(&mut node, inner, "deep");
        write(&mut node, outer, "healthy");
        let view = node.view();
        let bad = BTreeSet::from([chunk(1, 1, 1).id, chunk(1, 3, 1).id, chunk(1, 4, 1).id]);
        let found = view.files_of_chunks(&bad, 10, 1000).unwrap();
        let named = |inode, path: &str| NamedFile {
            inode,
            path: Some(path.as_bytes().to_vec()),
        };
        assert_eq!(found.files, [named(top, "top"), named(deep, "outer/inner/deep")]);
        assert!(found.complete);
        let first = view.files_of_chunks(&bad, 1, 1000).unwrap();
        assert_eq!((first.files.len(), first.complete), (1, false));
        assert!(!view.files_of_chunks(&bad, 10, 2).unwrap().complete);
        assert_eq!(
            (view.named_change().chunks, view.named_change().bytes),
            (6, 6 * 4096)
        );
    }
}
