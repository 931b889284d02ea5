//! The quotas in memory, because every mutation is charged to them.
//!
//! Invariant: the state equals the rows that [`QuotaState::load`] reads.

use imbl::OrdMap;
use quorumfs_proto::InodeNumber;

use crate::fault::StorageFault;
use crate::store::overlay::Layers;
use crate::tables::{QuotaCount, QuotaRecord, Quotas};

#[derive(Clone)]
pub(crate) struct QuotaState {
    /// The quotas, by directory.
    pub(super) records: OrdMap<InodeNumber, QuotaRecord>,
    /// Whether a recount is in progress, during which the quota directory in an inode's record may be stale.
    pub(super) is_counting: bool,
}

impl QuotaState {
    pub(crate) fn load(layers: &Layers) -> Result<QuotaState, StorageFault> {
        Ok(QuotaState {
            records: layers.all::<Quotas, _>()?,
            is_counting: layers.contains::<QuotaCount>(&())?,
        })
    }

    /// Returns the record of a boundary, or of a former one towards which inodes still count.
    pub(crate) fn get(&self, directory: InodeNumber) -> Option<&QuotaRecord> {
        self.records.get(&directory)
    }

    #[cfg(test)]
    pub(crate) fn records(&self) -> &OrdMap<InodeNumber, QuotaRecord> {
        &self.records
    }
}
