//! Gives places to the entries from before [`level::PLACES`], in bounded steps.
//!
//! The walk visits all directory entries in key order, so it also covers removed and detached trees. An entry
//! that is written meanwhile gets its place at once, so no rename can make the walk miss one.

use bytes::Bytes;
use quorumfs_proto::{FileKind, level};

use super::tables::PlacesFilled;
use crate::apply::writer::{KeptFor, RowWriter};
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::KeyRange;
use crate::tables::{DirentKey, DirentRecord, Dirents, InodePlace, Inodes, Key as _};

impl RowWriter {
    /// Spares an empty filesystem the walk. It is called after the feature level has been raised.
    pub(crate) fn begin_places(&mut self) {
        if self.summary.feature_level >= level::PLACES && self.summary.inode_count == 1 {
            self.put::<PlacesFilled>(&(), &None);
        }
    }

    /// Applies [`crate::LogBody::FillPlaces`].
    pub(crate) fn fill_places(&mut self, entries_max: u32) -> Result<(), Failure> {
        self.require_level(level::PLACES)?;
        let Some(after) = self.places_filled_through()? else {
            return Ok(());
        };
        // Saving would copy every inode. A snapshot that reads the live record has the same entries for it,
        // so the place is right there too.
        self.kept_for = KeptFor::None;
        let entries_max = entries_max.max(1) as usize;
        let rows = self.collect::<Dirents>(KeyRange::ALL.after(&after[..]), entries_max)?;
        for (key, entry) in &rows {
            self.fill_place(key, entry)?;
        }
        let last = rows.last().filter(|_| rows.len() == entries_max);
        self.put::<PlacesFilled>(&(), &last.map(|(key, _)| Bytes::from(key.to_key())));
        Ok(())
    }

    /// Clients cannot see places, so no lease is recalled.
    fn fill_place(&mut self, key: &DirentKey, entry: &DirentRecord) -> Result<(), StorageFault> {
        let Some(mut record) = self.get::<Inodes>(&entry.inode)? else {
            return Ok(());
        };
        let before = record.place.clone();
        if entry.kind != FileKind::Directory && record.attributes.links > 1 {
            self.review_places(&mut record, &[(key.directory, key.cookie)])?;
        } else {
            record.place = Some(InodePlace::of(key, entry.kind));
        }
        if record.place != before {
            self.put::<Inodes>(&entry.inode, &record);
        }
        Ok(())
    }
}
