//! The quotas in memory, because every mutation is charged to them.
//!
//! Invariant: the state equals the rows that [`QuotaState::load`] reads.

use imbl::OrdMap;
use quorumfs_proto::InodeNumber;

use super::tables::Uncounted;
use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, Layers};
use crate::tables::{QuotaCount, QuotaRecord, Quotas, Rows as _};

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
            is_counting: has_uncounted(layers)?,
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

/// Whether a recount has anything left to visit.
pub(super) fn has_uncounted(layers: &Layers) -> Result<bool, StorageFault> {
    let directories = KeyRange::prefix(Uncounted::PREFIX);
    Ok(layers.contains::<QuotaCount>(&())? || layers.first::<Uncounted>(directories)?.is_some())
}
