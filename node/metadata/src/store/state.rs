//! The store's current layers and summary, from which views are created.

use std::sync::Arc;

use super::database::Database;
use super::overlay::{Base, Layers, Overlay};
use super::summary::Summary;
use crate::fault::StorageFault;
use crate::tables::Position;
use crate::view::View;

/// The published state. All its fields change together, under one lock.
pub(super) struct StoreState {
    pub(super) view: View,
    /// The position of the frozen overlay, if there is one.
    pub(super) frozen_position: Position,
    pub(super) durable_position: Position,
    /// Counts calls of [`MetadataStore::freeze`](crate::MetadataStore::freeze) that froze an overlay, and Raft snapshot
    /// installations. A batch uses the count to detect that the active overlay was replaced after the batch began.
    pub(super) freezes: u64,
}

impl StoreState {
    /// Returns the state of a database without overlays.
    pub(super) fn open(database: Arc<Database>) -> Result<StoreState, StorageFault> {
        let layers = Layers {
            active: Arc::new(Overlay::new()),
            frozen: None,
            base: Arc::new(Base::open(database)?),
        };
        let summary = Summary::load(&layers)?;
        let position = summary.position.clone();
        Ok(StoreState {
            view: View { layers, summary },
            frozen_position: position.clone(),
            durable_position: position,
            freezes: 0,
        })
    }
}
