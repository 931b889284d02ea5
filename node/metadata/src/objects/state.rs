//! The indexed directories and the public buckets in memory.
//!
//! Invariant: the state equals the rows that [`ObjectState::load`] reads.

use bytes::Bytes;
use imbl::OrdMap;
use quorumfs_proto::{InodeNumber, Name};

use super::tables::PublicBuckets;
use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, Layers};
use crate::tables::{Rows as _, SortedDirectories};

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ObjectState {
    /// The directories that are indexed by name, each with its cursor while the index is incomplete.
    pub(super) sorted_directories: OrdMap<InodeNumber, Option<Bytes>>,
    pub(super) public_buckets: OrdMap<InodeNumber, Vec<Name>>,
}

impl ObjectState {
    pub(crate) fn load(layers: &Layers) -> Result<ObjectState, StorageFault> {
        Ok(ObjectState {
            sorted_directories: layers.all::<SortedDirectories, _>()?,
            public_buckets: layers
                .scan::<PublicBuckets>(KeyRange::prefix(PublicBuckets::PREFIX))?
                .collect::<Result<_, _>>()?,
        })
    }

    #[cfg(test)]
    pub(crate) fn sorted_directories(&self) -> &OrdMap<InodeNumber, Option<Bytes>> {
        &self.sorted_directories
    }

    #[cfg(test)]
    pub(crate) fn public_buckets(&self) -> &OrdMap<InodeNumber, Vec<Name>> {
        &self.public_buckets
    }
}
