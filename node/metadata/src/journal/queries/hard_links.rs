//! Finds the present names of a file, whose changes are recorded under only one of them.

use quorumfs_proto::InodeNumber;
use quorumfs_proto::journal::{Change, LEVELS_MAX, Location};

use super::sources::entries_of;
use super::target::Target;
use crate::fault::StorageFault;
use crate::journal::tables::{JournalSegments, RecordedDirectory};
use crate::journal::topics::Topic;
use crate::places::tables::{FurtherPlaces, Slot};
use crate::store::overlay::KeyRange;
use crate::tables::{InodePlace, Inodes};
use crate::view::View;

/// A change under another name, with the present directories to which it refers.
pub(super) struct Relocated {
    pub(super) change: Change,
    pub(super) directories: Vec<RecordedDirectory>,
}

impl View {
    /// Returns `change`, which the entry `index` has recorded among `directories`, under a hard link at or
    /// below `target`. Adds the rows that it reads to `lookups`.
    pub(super) fn relocate(
        &self,
        target: &Target<'_>,
        index: u64,
        change: &Change,
        directories: &[RecordedDirectory],
        lookups: &mut usize,
    ) -> Result<Option<Relocated>, StorageFault> {
        let file = change.subject.inode;
        let recorded = directories.get(change.location.directory as usize);
        *lookups += 1;
        for slot in self.other_slots(file, index, recorded.map(|directory| directory.inode))? {
            let directories = self.present_line_to(slot.0, lookups)?;
            let Some(innermost) = directories.len().checked_sub(1) else {
                continue;
            };
            let Some(name) = self.name_in(None, slot, file)? else {
                continue;
            };
            let location = Location {
                directory: innermost as u32,
                name: Some(name),
            };
            let change = Change {
                location,
                ..change.clone()
            };
            if target.has_location_of(&change, &target.relations(&directories)) {
                return Ok(Some(Relocated { change, directories }));
            }
        }
        Ok(None)
    }

    /// Returns the present places of `file`, unless it has had only the one that the entry `index` has
    /// `recorded`.
    fn other_slots(
        &self,
        file: InodeNumber,
        index: u64,
        recorded: Option<InodeNumber>,
    ) -> Result<Vec<Slot>, StorageFault> {
        let Some(record) = self.get::<Inodes>(&file)? else {
            return Ok(Vec::new());
        };
        let Some(own) = record.place.as_ref().map(InodePlace::slot) else {
            return Ok(Vec::new());
        };
        Ok(match record.attributes.links {
            0 => Vec::new(),
            1 if recorded == Some(own.0) || self.has_moved_since(file, index)? => Vec::new(),
            // The recorded name was a hard link, and has been removed.
            1 => vec![own],
            _ => {
                let further = self.collect_keys::<FurtherPlaces>(KeyRange::prefix(&file), usize::MAX)?;
                Vec::from_iter(std::iter::once(own).chain(further.into_iter().map(|(_, slot)| slot)))
            }
        })
    }

    /// Whether `file` may have come into another directory in the entry `index`, or later.
    fn has_moved_since(&self, file: InodeNumber, index: u64) -> Result<bool, StorageFault> {
        let last = self
            .layers
            .last::<JournalSegments>(KeyRange::prefix(&Topic::Naming(file)))?;
        Ok(last.is_some_and(|((_, segment), entries)| {
            entries_of(segment).end - u64::from(entries.leading_zeros()) > index
        }))
    }

    /// Returns the directories from the root down to `directory`; none if it is removed or too deep.
    fn present_line_to(
        &self,
        mut directory: InodeNumber,
        lookups: &mut usize,
    ) -> Result<Vec<RecordedDirectory>, StorageFault> {
        let mut line = Vec::new();
        while line.len() <= LEVELS_MAX {
            *lookups += 1;
            let Some(record) = self.get::<Inodes>(&directory)? else {
                break;
            };
            let mut present = RecordedDirectory {
                inode: directory,
                entry: None,
                uid: record.attributes.uid,
                gid: record.attributes.gid,
                mode: record.attributes.mode,
                acl: self.access_acl(None, &record)?,
                follows_omission: false,
            };
            if directory == InodeNumber::ROOT {
                line.push(present);
                line.reverse();
                let entries = line.iter_mut().filter_map(|below| below.entry.as_mut());
                for (parent, entry) in (0..).zip(entries) {
                    entry.0 = parent;
                }
                return Ok(line);
            }
            match &record.place {
                Some(InodePlace::Directory { parent, name }) if record.attributes.links > 0 => {
                    present.entry = Some((0, name.clone()));
                    directory = *parent;
                }
                _ => break,
            }
            line.push(present);
        }
        Ok(Vec::new())
    }
}
