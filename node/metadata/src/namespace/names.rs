//! Finds the paths of the files that reference given chunks, to tell administrators which files have corrupt
//! or missing data.
//!
//! There is no index for this, so the search scans the extents and directory entries. It proceeds in steps of
//! a bounded size, each on the newest state, so it works for a filesystem of any size. Filesystem operations
//! never use it.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::snapshot::{Snapshot, SnapshotId};
use quorumfs_proto::{ChunkId, FileKind, InodeNumber, Name};

use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, parse_key};
use crate::tables::{DirentKey, Dirents, ExtentRecord, Extents, InodePlace, Inodes, Table, decode};
use crate::view::View;

/// Maximum directory depth: the most components that a path of 4,096 bytes can have.
const DEPTH_MAX: usize = 2048;

/// A file that references one of the requested chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedFile {
    /// Inode number of the file.
    pub inode: InodeNumber,
    /// One of its paths from the root, names joined by `/`; `None` if it has none.
    pub path: Option<Vec<u8>>,
}

/// The files that refer to some chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChunkFiles {
    /// The files, by inode number.
    pub files: Vec<NamedFile>,
    /// The snapshots that contain one of the chunks, oldest first.
    pub snapshots: Vec<Name>,
    /// Whether all files were found; false if the search reached its limit on files.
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

/// The table that a search scans, and the last key that it has seen there.
enum Stage {
    Extents(Option<(InodeNumber, u64)>),
    /// The extents that only snapshots have.
    History(Option<(InodeNumber, u64)>),
    /// The entries of the live filesystem, or of a snapshot.
    Names(Option<SnapshotId>, Option<DirentKey>),
    Done,
}

/// A search for the files that reference some chunks. If no live file references a chunk, the file is
/// reported in the newest snapshot that does.
pub struct FileSearch {
    chunks: BTreeSet<ChunkId>,
    /// The chunks that no live file has referenced so far.
    unseen: BTreeSet<ChunkId>,
    files_max: usize,
    paths: BTreeMap<InodeNumber, Option<Vec<u8>>>,
    snapshots: BTreeSet<SnapshotId>,
    is_complete: bool,
    stage: Stage,
}

impl FileSearch {
    /// Prepares a search for up to `files_max` files.
    pub fn new(chunks: BTreeSet<ChunkId>, files_max: usize) -> FileSearch {
        FileSearch {
            unseen: chunks.clone(),
            chunks,
            files_max,
            paths: BTreeMap::new(),
            snapshots: BTreeSet::new(),
            is_complete: true,
            stage: Stage::Extents(None),
        }
    }

    /// Returns the chunks whose files are searched.
    pub fn chunks(&self) -> &BTreeSet<ChunkId> {
        &self.chunks
    }

    /// Scans about `rows_max` rows, and returns the result if the search is over. Blocks on disk I/O.
    pub fn step(&mut self, view: &View, rows_max: u64) -> Result<Option<ChunkFiles>, StorageFault> {
        let mut budget = Budget { rows: rows_max };
        while budget.rows > 0 {
            self.stage = match &self.stage {
                Stage::Extents(after) => self.scan_extents(view, *after, &mut budget)?,
                Stage::History(after) => self.scan_history(view, *after, &mut budget)?,
                Stage::Names(snapshot, after) => {
                    self.scan_names(view, *snapshot, after.clone(), &mut budget)?
                }
                Stage::Done => {
                    let paths = std::mem::take(&mut self.paths).into_iter();
                    let snapshots = view
                        .snapshots()
                        .filter(|snapshot| self.snapshots.contains(&snapshot.id));
                    return Ok(Some(ChunkFiles {
                        snapshots: snapshots.map(|snapshot| snapshot.name.clone()).collect(),
                        files: paths.map(|(inode, path)| NamedFile { inode, path }).collect(),
                        complete: self.is_complete,
                    }));
                }
            };
        }
        Ok(None)
    }

    /// Adds a file to the result, and returns whether there was room for it.
    fn add(&mut self, inode: InodeNumber) -> bool {
        self.is_complete &= self.paths.len() < self.files_max || self.paths.contains_key(&inode);
        if self.is_complete {
            self.paths.insert(inode, None);
        }
        self.is_complete
    }

    /// Adds the snapshots in which the extent at `key` references one of the chunks.
    fn add_snapshots(
        &mut self,
        view: &View,
        key: (InodeNumber, u64),
        budget: &mut Budget,
    ) -> Result<(), StorageFault> {
        for snapshot in view.snapshots() {
            if self.snapshots.contains(&snapshot.id) || key.0.0 >= snapshot.next_inode {
                continue;
            }
            budget.take();
            let extent = view.get_at::<Extents>(Some(snapshot), &key)?;
            if extent.is_some_and(|extent| self.chunks.contains(&extent.chunk))
                && view.has_inode(snapshot, key.0)?
            {
                self.snapshots.insert(snapshot.id);
            }
        }
        Ok(())
    }

    fn scan_extents(
        &mut self,
        view: &View,
        after: Option<(InodeNumber, u64)>,
        budget: &mut Budget,
    ) -> Result<Stage, StorageFault> {
        for row in view.layers.scan::<Extents>(KeyRange::following(after))? {
            let (key, extent) = row?;
            if self.chunks.contains(&extent.chunk) {
                self.unseen.remove(&extent.chunk);
                self.add_snapshots(view, key, budget)?;
                if !self.add(key.0) {
                    break;
                }
            }
            if !budget.take() {
                return Ok(Stage::Extents(Some(key)));
            }
        }
        Ok(if self.is_complete {
            Stage::History(None)
        } else {
            Stage::Names(None, None)
        })
    }

    fn scan_history(
        &mut self,
        view: &View,
        after: Option<(InodeNumber, u64)>,
        budget: &mut Budget,
    ) -> Result<Stage, StorageFault> {
        for history in view.histories(KeyRange::following(after).in_history(Table::Extents))? {
            let history = history?;
            let mut since = SnapshotId(0);
            let key = parse_key::<Extents>(&history.row)?;
            for (until, value) in history.entries {
                let previous = std::mem::replace(&mut since, until);
                let Some(value) = value else { continue };
                let chunk = decode::<ExtentRecord>(&value)?.chunk;
                if self.chunks.contains(&chunk) {
                    self.add_snapshots(view, key, budget)?;
                }
                if self.unseen.contains(&chunk)
                    && let Some(snapshot) = view.summary.newest_between(previous, until)
                    && !self.add(key.0.in_snapshot(snapshot.id))
                {
                    return Ok(Stage::Names(None, None));
                }
            }
            if !budget.take() {
                return Ok(Stage::History(Some(key)));
            }
        }
        Ok(Stage::Names(None, None))
    }

    /// Finds the paths of the files in the snapshot `id`, or in the live filesystem if that is `None`.
    fn scan_names(
        &mut self,
        view: &View,
        id: Option<SnapshotId>,
        after: Option<DirentKey>,
        budget: &mut Budget,
    ) -> Result<Stage, StorageFault> {
        let later = self.paths.keys().filter_map(|inode| inode.snapshot());
        let next = later.filter(|later| Some(*later) > id).min();
        let next = next.map_or(Stage::Done, |next| Stage::Names(Some(next), None));
        let snapshot = view
            .snapshots()
            .into_iter()
            .find(|snapshot| Some(snapshot.id) == id);
        let unnamed = self
            .paths
            .iter()
            .filter(|(inode, path)| inode.snapshot() == id && path.is_none());
        let mut unnamed = BTreeMap::from_iter(unnamed.map(|(inode, _)| (inode.in_present(), *inode)));
        // The snapshot may have been deleted since the last step.
        if unnamed.is_empty() || snapshot.is_some() != id.is_some() {
            return Ok(next);
        }
        let mut known = BTreeMap::new();
        let mut unlimited = Budget { rows: u64::MAX };
        for row in view.scan_at::<Dirents>(snapshot, KeyRange::following(after))? {
            let (key, entry) = row?;
            if let Some(inode) = entry.and_then(|entry| unnamed.remove(&entry.inode)) {
                let path = view.path_of_entry(snapshot, &key, &mut known, &mut unlimited)?;
                self.paths.insert(inode, path);
            }
            if unnamed.is_empty() {
                break;
            }
            if !budget.take() {
                return Ok(Stage::Names(id, Some(key)));
            }
        }
        Ok(next)
    }
}

impl View {
    /// Completes a [`FileSearch`] in steps of `rows_max` rows.
    #[cfg(test)]
    pub(crate) fn files_of_chunks(
        &self,
        chunks: &BTreeSet<ChunkId>,
        files_max: usize,
        rows_max: u64,
    ) -> Result<ChunkFiles, StorageFault> {
        let mut search = FileSearch::new(chunks.clone(), files_max);
        loop {
            if let Some(found) = search.step(self, rows_max)? {
                return Ok(found);
            }
        }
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

    /// Returns the parent and the name of a directory. Only one without a place costs a scan of its parent.
    pub(crate) fn name_of_directory(
        &self,
        snapshot: Option<&Snapshot>,
        directory: InodeNumber,
        budget: &mut Budget,
    ) -> Result<Option<(InodeNumber, Name)>, StorageFault> {
        let Some(record) = self.get_at::<Inodes>(snapshot, &directory)? else {
            return Ok(None);
        };
        if let Some(InodePlace::Directory { parent, name }) = record.place {
            return Ok((record.attributes.links > 0 && budget.take()).then_some((parent, name)));
        }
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
        assert_eq!(FileSearch::new(bad.clone(), 10).step(&view, 2).unwrap(), None);
        assert_eq!(
            view.files_of_chunks(&bad, 10, 1).unwrap(),
            found,
            "in small steps"
        );
        assert_eq!(
            (view.named_change().chunks, view.named_change().bytes),
            (6, 6 * 4096)
        );
    }
}
