//! Keeps the leader from receiving chunks faster than it can send them on.
//!
//! If the leader read whatever its clients send, its downlink would be saturated. The acknowledgements of its
//! own pushes would then wait in that queue, and its uplink, which limits the entire cluster, would lose a
//! fifth of its throughput.
//!
//! So a bulk chunk takes a place in the outbox before it is processed, and keeps it until its first push has
//! been handed to a connection. Only the uplink frees places: neither a long round trip nor a slow disk nor a
//! slow second follower holds up the next chunk.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_proto::ChunkId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Enough chunks to keep the uplink busy while the next ones arrive.
const PLACES: usize = 4;
/// After this time a chunk proceeds without a place, so that the leader sees the client making progress even
/// on a very slow uplink.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The chunks that wait for their first push. Clones of an outbox share its state.
#[derive(Clone, Debug)]
pub struct Outbox {
    free: Arc<Semaphore>,
    taken: Arc<Mutex<HashMap<ChunkId, OwnedSemaphorePermit>>>,
}

/// The place of one chunk. Dropping it frees the place, if a push has not done so.
#[derive(Debug)]
pub struct OutboxPlace(Outbox, ChunkId);

impl Default for Outbox {
    fn default() -> Outbox {
        Outbox {
            free: Arc::new(Semaphore::new(PLACES)),
            taken: Arc::default(),
        }
    }
}

impl Outbox {
    /// Waits, in order of arrival, for a place for the chunk `id`. Returns `None` if that takes too long.
    #[quorumfs_macros::compiled_once]
    pub async fn enter(&self, id: ChunkId) -> Option<OutboxPlace> {
        let permit = tokio::time::timeout(WAIT_MAX, Arc::clone(&self.free).acquire_owned());
        let permit = permit.await.ok()?.expect("the semaphore is never closed");
        self.taken.lock().insert(id, permit);
        Some(OutboxPlace(self.clone(), id))
    }

    /// Frees the place of the chunk `id`, if it has one.
    pub(super) fn leave(&self, id: ChunkId) {
        self.taken.lock().remove(&id);
    }
}

impl Drop for OutboxPlace {
    fn drop(&mut self) {
        self.0.leave(self.1);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use quorumfs_proto::SessionId;

    use super::*;

    #[tokio::test]
    async fn outbox_entry_is_freed_once() {
        let id = |counter| ChunkId {
            session: SessionId(1),
            counter,
        };
        let outbox = Outbox::default();
        let enter = |counter| outbox.enter(id(counter)).now_or_never().flatten();
        let mut places = Vec::from_iter((0..).map_while(enter));
        assert_eq!(places.len(), PLACES);
        outbox.leave(id(0));
        places.push(enter(10).expect("the push has freed a place"));
        drop(places.remove(0));
        assert!(
            outbox.enter(id(11)).await.is_none(),
            "the wait ends without a place"
        );
        drop(places.remove(0));
        assert!(enter(11).is_some());
    }
}
