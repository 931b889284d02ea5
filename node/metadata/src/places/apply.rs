//! Updates places when a transaction ends, from the entries that it has written.
//!
//! An inode with one name costs no read and no row: its record is being written anyway.

use quorumfs_proto::{FileKind, InodeNumber, level};

use super::tables::{FurtherPlaces, Slot};
use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::StorageFault;
use crate::store::overlay::KeyRange;
use crate::tables::{DirentKey, DirentRecord, InodePlace, InodeRecord, PlaceChange};

/// Remembers that the entry `key` is being added or removed.
pub(crate) fn note_place(
    transaction: &mut Transaction,
    key: &DirentKey,
    entry: DirentRecord,
    is_added: bool,
) {
    if transaction.writer.summary.feature_level >= level::PLACES {
        transaction.place_changes.push(PlaceChange {
            inode: entry.inode,
            kind: entry.kind,
            name: key.name.clone(),
            place: InodePlace::of(key, entry.kind),
            is_added,
        });
    }
}

/// Gives each inode whose names have changed its place, now that the entries and link counts are final.
pub(crate) fn track_places(transaction: &mut Transaction) -> Result<(), StorageFault> {
    let mut all = std::mem::take(&mut transaction.place_changes);
    // The sort is stable, so the changes of one inode stay in order.
    all.sort_by_key(|change| change.inode);
    for changes in all.chunk_by(|one, next| one.inode == next.inode) {
        let last = &changes[changes.len() - 1];
        // Every change of a name updates the inode's ctime, so the record is loaded and will be written.
        let Some(loaded) = transaction.inodes.get_mut(&last.inode) else {
            return Err(StorageFault::inconsistent(format!(
                "a name of inode {} has changed without it",
                last.inode
            )));
        };
        let record = &mut loaded.record;
        let is_linked = record.attributes.links > 0;
        let is_directory = record.attributes.kind == FileKind::Directory;
        if is_directory && (record.attributes.size > 0 || changes.iter().any(|change| !change.is_added)) {
            transaction.writer.count_directory_move();
        }
        let is_shared = !is_directory && had_several_names(record.attributes.links, changes);
        if is_shared {
            let slots = Vec::from_iter(changes.iter().map(|change| change.place.slot()));
            transaction.writer.review_places(record, &slots)?;
        }
        if !is_shared || !is_linked {
            record.place = Some(last.place.clone());
        }
    }
    Ok(())
}

/// Whether a file that has `links` names after `changes` has had more than one at any point.
fn had_several_names(links: u32, changes: &[PlaceChange]) -> bool {
    let mut names = i64::from(links);
    names > 1
        || changes.iter().rev().any(|change| {
            names += if change.is_added { -1 } else { 1 };
            names > 1
        })
}

impl RowWriter {
    /// Makes the places of a file with hard links agree with the entries in `slots`. The caller writes
    /// `record`.
    pub(super) fn review_places(
        &mut self,
        record: &mut InodeRecord,
        slots: &[Slot],
    ) -> Result<(), StorageFault> {
        let file = record.attributes.inode;
        let before = record.place.as_ref().map(InodePlace::slot);
        let mut own = before;
        if let Some(slot) = before.filter(|slot| slots.contains(slot))
            && self.name_in(None, slot, file)?.is_none()
        {
            own = None;
        }
        // The newest name comes first, so that a place follows its rename.
        for &slot in slots.iter().rev() {
            if self.name_in(None, slot, file)?.is_none() {
                self.remove_existing::<FurtherPlaces>(&(file, slot))?;
            } else if own.is_none() {
                self.remove_existing::<FurtherPlaces>(&(file, slot))?;
                own = Some(slot);
            } else if own != Some(slot) {
                self.put::<FurtherPlaces>(&(file, slot), &());
            }
        }
        if let (None, Some(removed)) = (own, before) {
            own = self.take_successor(file, removed)?;
        }
        record.place = own.map(|(directory, cookie)| InodePlace::File { directory, cookie });
        Ok(())
    }

    /// Removes and returns the further place that succeeds `removed`.
    fn take_successor(&mut self, file: InodeNumber, removed: Slot) -> Result<Option<Slot>, StorageFault> {
        // `rm` goes through the names in key order. A search from the start would have to skip the tombstones
        // of all earlier successors.
        let later = KeyRange::prefix(&file).after(&(file, removed));
        let mut found = self.layers.first::<FurtherPlaces>(later)?;
        if found.is_none() {
            found = self.layers.first::<FurtherPlaces>(KeyRange::prefix(&file))?;
        }
        let Some((key, ())) = found else {
            return Ok(None);
        };
        self.remove::<FurtherPlaces>(&key);
        Ok(Some(key.1))
    }
}
