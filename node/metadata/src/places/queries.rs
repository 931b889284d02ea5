//! Reads places, in the live filesystem and in snapshots.

use bytes::Bytes;
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{InodeNumber, Name, level};

use super::tables::{FurtherPlaces, PlacesFilled, Slot};
use crate::fault::StorageFault;
use crate::store::overlay::KeyRange;
use crate::tables::Dirents;
use crate::view::View;

impl View {
    /// Whether a [`crate::LogBody::FillPlaces`] has work to do.
    pub fn is_filling_places(&self) -> Result<bool, StorageFault> {
        Ok(self.summary.feature_level >= level::PLACES && self.places_filled_through()?.is_some())
    }

    /// Returns the key up to which all entries have places, or `None` if every entry has one.
    pub(super) fn places_filled_through(&self) -> Result<Option<Bytes>, StorageFault> {
        Ok(self.get::<PlacesFilled>(&())?.unwrap_or(Some(Bytes::new())))
    }

    /// Returns a name that `inode` has in `slot`.
    pub(crate) fn name_in(
        &self,
        snapshot: Option<&Snapshot>,
        slot: Slot,
        inode: InodeNumber,
    ) -> Result<Option<Name>, StorageFault> {
        for row in self.scan_at::<Dirents>(snapshot, KeyRange::prefix(&slot))? {
            let (key, entry) = row?;
            if entry.is_some_and(|entry| entry.inode == inode) {
                return Ok(Some(key.name));
            }
        }
        Ok(None)
    }

    /// Whether a hard link of `file`, other than the one in its record, is in `directory`.
    pub(crate) fn has_further_place(
        &self,
        file: InodeNumber,
        directory: InodeNumber,
    ) -> Result<bool, StorageFault> {
        let rows = KeyRange::prefix(&(file, directory));
        Ok(self.layers.first::<FurtherPlaces>(rows)?.is_some())
    }
}
