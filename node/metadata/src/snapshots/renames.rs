//! Follows a file back through its renames, into the snapshots that lack its path.
//!
//! Editors save a file as a new inode under the same name, and a rename keeps the inode. So the search goes
//! from the newest snapshot to the oldest, and stays with a name while that exists, and otherwise with the
//! inode that it has seen last, or with the one from which a move has copied that.

use quorumfs_proto::snapshot::{FormerVersion, Snapshot, Version};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, level};

use crate::fates::tables::Predecessors;
use crate::fault::{Failure, StorageFault};
use crate::namespace::names::Budget;
use crate::tables::{DirentKey, InodeRecord, Inodes};
use crate::view::View;

/// Maximum number of rows that are read for the names of the deleted directories in one path.
const NAMING_ROWS_MAX: u64 = 4096;
/// Maximum number of a file's inodes that are looked up in one snapshot.
const INODES_MAX: usize = 16;

impl View {
    /// Executes [`quorumfs_proto::query::PastQuery::Renamed`].
    pub(super) fn former_versions(
        &self,
        path: &[Name],
        depth_min: usize,
    ) -> Result<Vec<FormerVersion>, Failure> {
        self.require_level(level::PLACES)?;
        let file_of =
            |found: &Attributes| (found.kind != FileKind::Directory).then(|| found.inode.in_present());
        let present = Failure::split(self.resolve(InodeNumber::ROOT, path))?.ok();
        let mut file = present.as_ref().and_then(file_of);
        let mut entry: Option<DirentKey> = None;
        let mut former = Vec::new();
        for Version { snapshot, found, .. } in self.versions(path, depth_min)? {
            if let Some(found) = &found {
                file = file_of(found);
                entry = None;
                continue;
            }
            let mut found = self.file_at(&snapshot, entry.as_ref())?;
            if found.is_none()
                && let Some(file) = file
                && let Some(place) = self.entry_of(&snapshot, file)?
            {
                found = self.file_at(&snapshot, Some(&place))?;
                entry = Some(place);
            }
            if let (Some(found), Some(entry)) = (found, &entry) {
                file = file_of(&found);
                former.extend(self.former_version(snapshot, entry, found)?);
            }
        }
        Ok(former)
    }

    /// Returns what `snapshot` shows at `entry`, unless that is a directory.
    fn file_at(
        &self,
        snapshot: &Snapshot,
        entry: Option<&DirentKey>,
    ) -> Result<Option<Attributes>, StorageFault> {
        let Some(entry) = entry else {
            return Ok(None);
        };
        let found = Failure::split(self.lookup(entry.directory.in_snapshot(snapshot.id), &entry.name))?;
        let is_shown = !self.is_hidden(snapshot, entry.directory)?;
        Ok(found
            .ok()
            .filter(|found| is_shown && found.kind != FileKind::Directory))
    }

    /// Returns the entry at the place that `file` has in `snapshot`.
    fn entry_of(&self, snapshot: &Snapshot, file: InodeNumber) -> Result<Option<DirentKey>, StorageFault> {
        let Some((
            file,
            InodeRecord {
                place: Some(place), ..
            },
        )) = self.inode_in(snapshot, file)?
        else {
            return Ok(None);
        };
        let slot = place.slot();
        let name = self.name_in(Some(snapshot), slot, file)?;
        Ok(name.map(|name| DirentKey::new(slot.0, &name)))
    }

    /// Returns the inode that `file` had when `snapshot` was taken, with its record of then.
    fn inode_in(
        &self,
        snapshot: &Snapshot,
        mut file: InodeNumber,
    ) -> Result<Option<(InodeNumber, InodeRecord)>, StorageFault> {
        for _ in 0..INODES_MAX {
            if let Some(record) = self.get_at::<Inodes>(Some(snapshot), &file)? {
                return Ok(Some((file, record)));
            }
            let Some(earlier) = self.get::<Predecessors>(&file)? else {
                break;
            };
            file = earlier;
        }
        Ok(None)
    }

    /// Returns the way to `entry` through the `.snapshots` of its nearest ancestor that still exists.
    fn former_version(
        &self,
        snapshot: Snapshot,
        entry: &DirentKey,
        found: Attributes,
    ) -> Result<Option<FormerVersion>, StorageFault> {
        let mut budget = Budget {
            rows: NAMING_ROWS_MAX,
        };
        let mut below = vec![entry.name.clone()];
        let mut at = entry.directory;
        let mut path = loop {
            if let Some(path) = self.directory_path(at, &[])? {
                break path;
            }
            let Some((parent, name)) = self.name_of_directory(Some(&snapshot), at, &mut budget)? else {
                return Ok(None);
            };
            below.push(name);
            at = parent;
        };
        let version = Version {
            snapshot,
            found: Some(found),
            depth: path.len() as u16,
        };
        path.extend(below.into_iter().rev());
        Ok(Some(FormerVersion { version, path }))
    }
}
