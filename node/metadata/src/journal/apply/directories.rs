//! Finds the directories above the events of one command, as they are between its operations, and lists them
//! for its row.
//!
//! Invariants:
//! - A directory is read once, and again only after the command has moved it or one above it, or changed
//!   their permissions. It is then listed a second time.
//! - The directories that a command reads and lists are bounded.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::journal::LEVELS_MAX;
use quorumfs_proto::key_listing::UPLOADS_DIRECTORY;
use quorumfs_proto::{AclKind, Attributes, FileKind, InodeNumber, Name};

use crate::apply::transaction::Transaction;
use crate::fault::StorageFault;
use crate::journal::tables::RecordedDirectory;
use crate::places::tables::{FurtherPlaces, Slot};
use crate::store::overlay::KeyRange;
use crate::tables::{InodePlace, InodeRecord, Xattrs};
use crate::view::View;

/// Maximum number of directories that one command reads. A path of PATH_MAX bytes has far fewer.
const READ_MAX: usize = if cfg!(test) { 200 } else { 16_384 };
/// A row with this many directories lists no further paths. Each may cost four rows of the index.
const LISTED_MAX: usize = 512;
/// The same for the bytes of their names and ACLs. The last event adds at most two paths, or 1.1 MiB.
const LISTED_BYTES_MAX: usize = 512 << 10;
/// Maximum number of further hard links that are tried when a file's place does not lead to the root.
const FURTHER_PLACES_MAX: usize = 16;

/// What is known of the path of a directory that is not hidden.
#[derive(Clone, Copy)]
pub(super) enum Path {
    /// It is at this position of [`Directories::found`].
    Found(usize),
    /// The command may read no more directories.
    Unknown,
}

/// A name, or the root directory itself.
pub(super) struct Spot {
    pub(super) path: Path,
    pub(super) name: Option<Name>,
}

/// One state of a directory that leads to the root.
struct Found {
    attributes: Attributes,
    /// The position of its parent, and its name there.
    entry: Option<(usize, Name)>,
    /// The number of directories above it.
    depth: usize,
    /// The position of its parent, or of the last ancestor that a row lists.
    listed_parent: usize,
    /// Its position in the row.
    listed: Option<u32>,
    is_outdated: bool,
}

/// The directories of one command.
#[derive(Default)]
pub(super) struct Directories {
    /// A parent precedes its children.
    found: Vec<Found>,
    /// The positions of those that are not outdated.
    current: BTreeMap<InodeNumber, usize>,
    /// Those in a removed or detached tree, or in [`UPLOADS_DIRECTORY`].
    hidden: BTreeSet<InodeNumber>,
    read: usize,
    listed: Vec<RecordedDirectory>,
    listed_bytes: usize,
}

/// Whether nothing at or below this entry causes an event.
pub(super) fn is_hidden(name: &Name, kind: FileKind) -> bool {
    kind == FileKind::Directory && name.as_bytes() == UPLOADS_DIRECTORY.as_bytes()
}

impl Directories {
    /// Returns the path of `directory`, or `None` if it is hidden.
    pub(super) fn find(
        &mut self,
        transaction: &Transaction,
        directory: InodeNumber,
    ) -> Result<Option<Path>, StorageFault> {
        let mut below: Vec<(Attributes, Name)> = Vec::new();
        let mut at = directory;
        let top = loop {
            if let Some(known) = self.current.get(&at) {
                break Some(*known);
            }
            if self.hidden.contains(&at) {
                break None;
            }
            if self.read >= READ_MAX && at != InodeNumber::ROOT {
                return Ok(Some(Path::Unknown));
            }
            self.read += 1;
            let Some(record) = transaction.peek(at)? else {
                break None;
            };
            if at == InodeNumber::ROOT {
                break Some(self.add(record.attributes, None));
            }
            let Some((parent, name)) = entry_of_directory(transaction, &record) else {
                break None;
            };
            below.push((record.attributes, name));
            at = parent;
        };
        let Some(mut position) = top else {
            self.hidden.insert(at);
            self.hidden
                .extend(below.iter().map(|(attributes, _)| attributes.inode));
            return Ok(None);
        };
        for (attributes, name) in below.into_iter().rev() {
            position = self.add(attributes, Some((position, name)));
        }
        Ok(Some(Path::Found(position)))
    }

    fn add(&mut self, attributes: Attributes, entry: Option<(usize, Name)>) -> usize {
        let position = self.found.len();
        let (depth, listed_parent) = entry.as_ref().map_or((0, position), |(at, _)| {
            let parent = &self.found[*at];
            let depth = parent.depth + 1;
            (
                depth,
                if depth < LEVELS_MAX {
                    *at
                } else {
                    parent.listed_parent
                },
            )
        });
        self.current.insert(attributes.inode, position);
        self.found.push(Found {
            attributes,
            entry,
            depth,
            listed_parent,
            listed: None,
            is_outdated: false,
        });
        position
    }

    /// Forgets `directory` and those below it, because its name or its permissions have changed.
    pub(super) fn forget(&mut self, directory: InodeNumber) {
        if self.hidden.contains(&directory) {
            self.hidden.clear();
        }
        let Some(&first) = self.current.get(&directory) else {
            return;
        };
        for at in first..self.found.len() {
            let found = &self.found[at];
            let is_below = (found.entry.as_ref()).is_some_and(|(parent, _)| self.found[*parent].is_outdated);
            if !found.is_outdated && (at == first || is_below) {
                self.current.remove(&found.attributes.inode);
                self.found[at].is_outdated = true;
            }
        }
    }

    /// Returns the name under which a change to the inode of `record` is reported, if it has one.
    pub(super) fn spot_of(
        &mut self,
        transaction: &Transaction,
        record: &InodeRecord,
    ) -> Result<Option<Spot>, StorageFault> {
        let inode = record.attributes.inode;
        if record.attributes.kind != FileKind::Directory {
            return self.spot_of_file(transaction, record);
        }
        let (directory, name) = match entry_of_directory(transaction, record) {
            Some((parent, name)) => (parent, Some(name)),
            None if inode == InodeNumber::ROOT => (inode, None),
            None => return Ok(None),
        };
        Ok(self.find(transaction, directory)?.map(|path| Spot { path, name }))
    }

    fn spot_of_file(
        &mut self,
        transaction: &Transaction,
        record: &InodeRecord,
    ) -> Result<Option<Spot>, StorageFault> {
        let file = record.attributes.inode;
        // The record learns of new names only at the end of the command.
        let changes = transaction.place_changes.iter().rev();
        let added = changes.filter(|change| change.is_added && change.inode == file);
        for place in record.place.iter().chain(added.map(|change| &change.place)) {
            if let Some(spot) = self.spot_in(transaction, place.slot(), file)? {
                return Ok(Some(spot));
            }
        }
        let further = transaction
            .writer
            .collect_keys::<FurtherPlaces>(KeyRange::prefix(&file), FURTHER_PLACES_MAX)?;
        for (_, slot) in &further {
            if let Some(spot) = self.spot_in(transaction, *slot, file)? {
                return Ok(Some(spot));
            }
        }
        // Otherwise many hidden links would let a client change a file without a trace.
        Ok((further.len() == FURTHER_PLACES_MAX).then_some(Spot {
            path: Path::Unknown,
            name: None,
        }))
    }

    fn spot_in(
        &mut self,
        transaction: &Transaction,
        slot: Slot,
        file: InodeNumber,
    ) -> Result<Option<Spot>, StorageFault> {
        let Some(path) = self.find(transaction, slot.0)? else {
            return Ok(None);
        };
        let name = transaction.writer.name_in(None, slot, file)?;
        Ok(name.is_some().then_some(Spot { path, name }))
    }

    /// Returns the position for [`Directories::list`], if the path is known and the row has room for it.
    pub(super) fn admit(&self, path: Path) -> Option<usize> {
        let Path::Found(at) = path else {
            return None;
        };
        let has_room = self.listed.len() < LISTED_MAX && self.listed_bytes < LISTED_BYTES_MAX;
        (has_room || self.found[at].listed.is_some()).then_some(at)
    }

    /// Lists a directory that is not outdated, after its ancestors. Returns its position in the row.
    pub(super) fn list(&mut self, view: &View, at: usize) -> Result<u32, StorageFault> {
        let found = &self.found[at];
        if let Some(listed) = found.listed {
            return Ok(listed);
        }
        let (parent, name) = (
            found.listed_parent,
            found.entry.as_ref().map(|(_, name)| name.clone()),
        );
        let mut recorded = recorded(view, &found.attributes)?;
        recorded.follows_omission = found.depth >= LEVELS_MAX;
        self.listed_bytes += recorded.acl.as_ref().map_or(0, |acl| acl.len());
        if let Some(name) = name {
            self.listed_bytes += name.as_bytes().len();
            recorded.entry = Some((self.list(view, parent)?, name));
        }
        let listed = self.listed.len() as u32;
        self.listed.push(recorded);
        self.found[at].listed = Some(listed);
        Ok(listed)
    }

    pub(super) fn into_listed(self) -> Vec<RecordedDirectory> {
        self.listed
    }
}

/// Returns a directory with its present permissions, and without an entry.
pub(super) fn recorded(view: &View, directory: &Attributes) -> Result<RecordedDirectory, StorageFault> {
    let acl = match directory.xattr_count {
        0 => None,
        _ => view.get::<Xattrs>(&(directory.inode, AclKind::Access.name()))?,
    };
    Ok(RecordedDirectory {
        inode: directory.inode,
        entry: None,
        uid: directory.uid,
        gid: directory.gid,
        mode: directory.mode,
        acl,
        follows_omission: false,
    })
}

/// Returns the present parent and name of a directory, unless it has none or is hidden by its name.
fn entry_of_directory(transaction: &Transaction, record: &InodeRecord) -> Option<(InodeNumber, Name)> {
    let inode = record.attributes.inode;
    let mut place = record.place.as_ref().filter(|_| record.attributes.links > 0);
    // The record learns of a new name only at the end of the command.
    if transaction.inodes.contains_key(&inode)
        && let Some(last) = transaction
            .place_changes
            .iter()
            .rfind(|change| change.inode == inode)
    {
        place = last.is_added.then_some(&last.place);
    }
    match place? {
        InodePlace::Directory { parent, name } if !is_hidden(name, FileKind::Directory) => {
            Some((*parent, name.clone()))
        }
        _ => None,
    }
}
