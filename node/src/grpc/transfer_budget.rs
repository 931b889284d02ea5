//! Limits the memory used by clients' chunk transfers.
//!
//! Chunks in memory never exceed [`TRANSFER_BYTES_MAX`] plus one chunk per stream, even if clients do not
//! read their responses. Streams cannot starve each other: each may always transfer one chunk, and the shared
//! budget is granted in FIFO order.
//!
//! Requests that have not been admitted stay in their connection's flow-control window.

use std::sync::Arc;

use quorumfs_flow::BULK_BYTES_MIN;
use quorumfs_node_cluster::replication::outbox::OutboxPlace;
use quorumfs_node_shared::node::NodeHandle;
use quorumfs_wire::PutChunkRequest;
use quorumfs_wire::calls::Admission;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The budget that all streams share. It is more than a fast disk writes in 0.1 s.
pub const TRANSFER_BYTES_MAX: usize = 256 << 20;

/// The budget of one stream.
#[derive(Debug)]
pub struct StreamBudget<Q> {
    shared: Arc<Semaphore>,
    /// The one chunk that a stream may always transfer.
    own: Arc<Semaphore>,
    bytes: fn(&Q) -> u32,
}

impl<Q> StreamBudget<Q> {
    /// Creates a budget that draws on the `shared` one; `bytes` returns the size of a request or of its
    /// response.
    pub fn new(shared: &Arc<Semaphore>, bytes: fn(&Q) -> u32) -> StreamBudget<Q> {
        StreamBudget {
            shared: shared.clone(),
            own: Arc::new(Semaphore::new(1)),
            bytes,
        }
    }
}

/// Admits a request when its bytes fit in the budget. The bytes are charged until the response has been sent.
impl<Q: Sync + 'static> Admission<Q> for StreamBudget<Q> {
    type Permit = Option<OwnedSemaphorePermit>;

    async fn admit(&self, request: &Q) -> Self::Permit {
        tokio::select! {
            biased;
            // Neither semaphore is ever closed.
            shared = Arc::clone(&self.shared).acquire_many_owned((self.bytes)(request)) => shared.ok(),
            own = Arc::clone(&self.own).acquire_owned() => own.ok(),
        }
    }
}

/// The budget of a stream of puts, whose bulk chunks also wait for a place in the outbox of the leader.
pub struct PutBudget {
    /// The budget for the bytes.
    pub bytes: StreamBudget<PutChunkRequest>,
    /// The node that receives the stream.
    pub node: NodeHandle,
}

impl PutBudget {
    async fn enter_outbox(&self, request: &PutChunkRequest) -> Option<OutboxPlace> {
        let parts = self.node.parts()?;
        // A relay needs no outbox because it shares the load with the other nodes. A single-node cluster
        // forwards nothing.
        if request.as_relay
            || request.payload.len() < BULK_BYTES_MIN
            || parts.context.consensus.members().len() == 1
        {
            return None;
        }
        parts.context.peers.outbox.enter(request.chunk?.into()).await
    }
}

impl Admission<PutChunkRequest> for PutBudget {
    type Permit = (Option<OutboxPlace>, Option<OwnedSemaphorePermit>);

    async fn admit(&self, request: &PutChunkRequest) -> Self::Permit {
        (self.enter_outbox(request).await, self.bytes.admit(request).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    const MIB: u32 = 1 << 20;

    #[tokio::test]
    async fn streams_share_a_budget() {
        let budget = Arc::new(Semaphore::new(4 << 20));
        let greedy = StreamBudget::new(&budget, |_| MIB);
        let modest = StreamBudget::new(&budget, |_| MIB);
        let admit = |share: &StreamBudget<()>| share.admit(&()).now_or_never().flatten();
        let mut permits: Vec<_> = std::iter::from_fn(|| admit(&greedy)).collect();
        assert_eq!(permits.len(), 5, "the shared budget, and one chunk of the stream");
        let own = admit(&modest);
        assert!(own.is_some(), "a stream may always transfer one chunk");
        assert!(admit(&modest).is_none());
        let mut first = Box::pin(modest.admit(&()));
        assert!(first.as_mut().now_or_never().is_none());
        let mut second = Box::pin(greedy.admit(&()));
        assert!(second.as_mut().now_or_never().is_none());
        drop(permits.remove(0));
        assert!(
            second.as_mut().now_or_never().is_none(),
            "the other stream is first"
        );
        assert!(first.now_or_never().is_some());
    }
}
