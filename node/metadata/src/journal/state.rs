//! The journal's part of the summary.
//!
//! Invariant: the state equals the row that [`Recording::load`] reads.

use super::tables::JournalStart;
use crate::fault::StorageFault;
use crate::store::overlay::Layers;

/// Whether changes are recorded. Every command asks, so it is kept in memory.
#[derive(Clone)]
pub(crate) struct Recording {
    has_started: bool,
}

impl Recording {
    pub(crate) fn load(layers: &Layers) -> Result<Recording, StorageFault> {
        Ok(Recording {
            has_started: layers.contains::<JournalStart>(&())?,
        })
    }

    pub(crate) fn has_started(&self) -> bool {
        self.has_started
    }

    pub(super) fn start(&mut self) {
        self.has_started = true;
    }
}
