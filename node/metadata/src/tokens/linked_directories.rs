//! The directories in which a name has a share link. They are kept in memory, so that a change of any other
//! directory reads no row.
//!
//! Invariant: each has the number of its rows in [`LinkedNames`].

use imbl::OrdMap;
use quorumfs_proto::InodeNumber;

use super::tables::LinkedNames;
use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, Layers};
use crate::tables::Rows as _;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LinkedDirectories(OrdMap<InodeNumber, u32>);

impl LinkedDirectories {
    pub(crate) fn load(layers: &Layers) -> Result<LinkedDirectories, StorageFault> {
        let mut all = LinkedDirectories::default();
        for key in layers.scan_keys::<LinkedNames>(KeyRange::prefix(LinkedNames::PREFIX))? {
            all.add_name(key?.0);
        }
        Ok(all)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, directory: InodeNumber) -> bool {
        self.0.contains_key(&directory)
    }

    pub(super) fn inodes(&self) -> impl Iterator<Item = InodeNumber> + '_ {
        self.0.keys().copied()
    }

    pub(super) fn add_name(&mut self, directory: InodeNumber) {
        *self.0.entry(directory).or_insert(0) += 1;
    }

    pub(super) fn remove_name(&mut self, directory: InodeNumber) {
        if let Some(count @ 2..) = self.0.remove(&directory) {
            self.0.insert(directory, count - 1);
        }
    }
}
