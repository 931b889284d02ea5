//! The live sessions in memory.
//!
//! Invariant: the state equals the rows that [`SessionState::load`] reads.

use imbl::OrdMap;
use quorumfs_proto::SessionId;

use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, Layers};
use crate::tables::{Sessions, Silences};

#[derive(Clone)]
pub(crate) struct SessionState {
    /// Sessions that have not ended, with their chunks' low-water marks.
    pub(super) living: OrdMap<SessionId, u64>,
    /// The sessions that were silent at the leader's last check, with the duration in milliseconds.
    pub(super) silences: OrdMap<SessionId, u64>,
}

impl SessionState {
    pub(crate) fn load(layers: &Layers) -> Result<SessionState, StorageFault> {
        let mut living = OrdMap::new();
        for row in layers.scan::<Sessions>(KeyRange::ALL)? {
            let (session, record) = row?;
            if record.ended.is_none() {
                living.insert(session, record.chunk_low_water);
            }
        }
        Ok(SessionState {
            living,
            silences: layers.all::<Silences, _>()?,
        })
    }

    pub(crate) fn living(&self) -> impl ExactSizeIterator<Item = SessionId> {
        self.living.keys().copied()
    }

    /// Returns the low-water mark of a session's chunks, or `None` unless the session is live.
    pub(crate) fn low_water(&self, session: SessionId) -> Option<u64> {
        self.living.get(&session).copied()
    }
}
