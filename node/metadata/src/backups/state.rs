//! The backup jobs in memory.
//!
//! Invariant: the state equals the rows that [`BackupState::load`] reads.

use imbl::OrdMap;

use super::Job;
use super::tables::BackupJobs;
use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, Layers};
use crate::tables::Rows as _;
use crate::tokens::TokenId;

#[derive(Clone)]
pub(crate) struct BackupState {
    pub(super) jobs: OrdMap<TokenId, Job>,
}

impl BackupState {
    pub(crate) fn load(layers: &Layers) -> Result<BackupState, StorageFault> {
        Ok(BackupState {
            jobs: layers
                .scan::<BackupJobs>(KeyRange::prefix(BackupJobs::PREFIX))?
                .collect::<Result<_, _>>()?,
        })
    }
}
