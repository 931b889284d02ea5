//! Replicates one chunk from this node, the *head*, to the nodes that should hold it.
//!
//! A bulk chunk travels along a chain: the head pushes it to one peer, a *forwarder*, which passes it to the
//! next, so each link carries each byte once. The peer with the smallest backlog comes first, which puts slow
//! peers at the end. Small chunks go directly to every peer, which has the lowest latency. A bulk chunk is
//! also sent directly if the head's link is fast, no other bulk transfer is in flight, and there are no more
//! nodes than replicas.
//!
//! Invariants:
//! - A node counts as a holder only after it has confirmed the chunk to the head itself.
//! - If a forwarder fails, stalls, skips a forward or is much slower than a push over the head's idle link
//!   would be, the head pushes directly, and does not use that forwarder for a while ([`Trouble`]).
//! - If a holder fails or lags, a spare node, if there is one, stores the replica instead ([`Targets`]). A
//!   witness does so only if the holder has failed or is silent, because its little space is meant for a real
//!   outage.
//! - Transfers time out only when they stop making progress. Only queries and writes to the head's own disk
//!   have fixed deadlines.
//!
//! A forwarder is bypassed for 5 s if it is eight times slower than another peer or than the head's idle
//! link. A stall is 0.5 s of silence, or up to 2 s if the head's own link is slow. Before its first transfer,
//! the head estimates the speed of its link from the incoming chunks. A forwarder never waits: if a replica
//! is not needed for the quorum and does not fit into the queue, recovery creates it later.

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_content::ContentError;
use quorumfs_flow::BULK_BYTES_MIN;
use quorumfs_proto::measure::Ending;
use quorumfs_proto::{Chunk, Member, NodeId};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::targets::Targets;
use crate::metrics::Metrics;
use crate::metrics::replication::{ReplicaPlace, ReplicationSpan};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::peers::STALL_TIME;
use quorumfs_node_cluster::replication::recovery::Recovery;
use quorumfs_node_cluster::replication::view::Trouble;
use quorumfs_node_cluster::replication::{PushError, Receipt};

/// Interval between checks of a slow transfer.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time for a forwarder to say whether it is still forwarding a chunk.
const FORWARDER_TIMEOUT: Duration = Duration::from_secs(1);
/// The silence of a lagging holder after which a witness takes its replica. A busy machine responds within
/// this time.
const WITNESS_AFTER: Duration = Duration::from_secs(2);
/// Time after which the head's own disk is considered hung.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a replica was not made.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicaError {
    #[error("{0}")]
    Own(#[from] ContentError),
    #[error("its disk did not store the chunk in {DISK_TIMEOUT:?}")]
    HungDisk,
    #[error("{0}")]
    Peer(#[from] PushError),
}

impl ReplicaError {
    pub(super) fn is_full(&self) -> bool {
        matches!(
            self,
            ReplicaError::Own(ContentError::NoSpace) | ReplicaError::Peer(PushError::NoSpace { .. })
        )
    }
}

/// The role in which this node replicates a chunk. A *relay* receives the chunk from the client in place
/// of the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Head {
    Leader,
    Relay,
}

/// Replicates the chunks of which this node is the head.
pub(super) struct Replicator {
    context: Arc<Context>,
    recovery: Arc<Recovery>,
    metrics: Arc<Metrics>,
    /// The number of unfinished bulk transfers to each peer that has any.
    backlog: Mutex<HashMap<NodeId, usize>>,
    /// When this node's own disks last stored a replica.
    stored_at: Mutex<Instant>,
}

/// A progress event of one replica.
enum Event {
    /// The transfer continues, but is too slow to wait for.
    Lagging,
    Ended(Result<(), ReplicaError>),
    /// The node has confirmed its replica, but stopped responding while it was forwarding the chunk.
    Silent,
}

/// Whether a node is forwarding the chunk to its successor in the chain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ForwardState {
    Pending,
    Forwarding,
    Broken,
}

/// A replica's predecessor in the chain.
struct Forwarder {
    member: Member,
    state: watch::Receiver<ForwardState>,
}

/// The state that the replicas of one chunk share.
struct Replication {
    head: Arc<Replicator>,
    chunk: Chunk,
    span: ReplicationSpan,
    /// Unbounded, but each replica sends at most three events. The channel closes once the client's result is
    /// known.
    events: mpsc::UnboundedSender<(NodeId, Event)>,
}

/// The replica of a chunk on one node.
struct Replica {
    of: Arc<Replication>,
    member: Member,
    forwarding: watch::Sender<ForwardState>,
}

impl Replicator {
    pub(super) fn new(
        context: &Arc<Context>,
        recovery: &Arc<Recovery>,
        metrics: &Arc<Metrics>,
    ) -> Arc<Replicator> {
        Arc::new(Replicator {
            context: context.clone(),
            recovery: recovery.clone(),
            metrics: metrics.clone(),
            backlog: Mutex::default(),
            stored_at: Mutex::new(Instant::now()),
        })
    }

    /// Returns the holders of `chunk` as soon as they are a quorum. The other transfers continue; recovery
    /// replaces those that fail.
    ///
    /// # Errors
    /// The replicas that failed, if the others do not form a quorum. A relay also fails as soon as a
    /// quorum would need a lagging replica, because the leader may have a better link to that node.
    pub(super) async fn replicate(
        self: &Arc<Self>,
        chunk: Chunk,
        head: Head,
    ) -> Result<BTreeSet<NodeId>, Vec<(NodeId, ReplicaError)>> {
        let placement = &self.context.placement;
        let quorum = placement.quorum();
        let members = self.context.consensus.members();
        let member = |node: &NodeId| members.iter().find(|member| member.id == *node).cloned();
        let snapshot = placement.snapshot();
        let suspects = placement.view.having(Trouble::Failed);
        // Otherwise a write would wait for a machine without power each time that the suspicion expires.
        for &node in &suspects {
            if placement.view.silence_of(node).is_some() {
                self.suspect(node);
            }
        }
        let layout = if snapshot.is_everywhere() {
            None
        } else {
            snapshot.newest()
        };
        let mut targets = match layout {
            Some(layout) => Targets::new(
                &quorum,
                layout,
                chunk.id(),
                snapshot.holders(chunk.id()),
                |node| suspects.contains(node),
            ),
            None => Targets::all(&quorum),
        };
        let first = Vec::from_iter(targets.promising.iter().filter_map(member));
        let is_spread = targets.has_spares() && layout.is_some_and(|layout| layout.is_spread());
        let mut open = first.len();
        let span = self.metrics.replication.begin(chunk.payload().len() as u64, open);
        let (events, mut received) = mpsc::unbounded_channel();
        let replication = Arc::new(Replication {
            head: Arc::clone(self),
            chunk,
            span,
            events,
        });
        for chain in self.chains(first, replication.is_bulk(), is_spread) {
            replication.begin(chain);
        }
        let mut holders = BTreeSet::new();
        let mut refusals = Vec::new();
        // The lagging holders that only a witness could replace.
        let began = Instant::now();
        let mut awaited = BTreeSet::new();
        while open > 0 {
            let (node, event) = tokio::select! {
                biased;
                Some(next) = received.recv() => next,
                node = self.first_silent(&awaited, began), if !awaited.is_empty() => (node, Event::Lagging),
            };
            awaited.remove(&node);
            open -= usize::from(matches!(event, Event::Ended(_)));
            match event {
                Event::Ended(Ok(())) => {
                    holders.insert(node);
                    targets.promising.insert(node);
                    if quorum.is_enough(|node| holders.contains(node)) {
                        replication.span.answered(Ending::Done);
                        return Ok(holders);
                    }
                    continue;
                }
                Event::Ended(Err(refusal)) => refusals.push((node, refusal)),
                Event::Lagging if targets.needs_witness_without(node) && !self.is_silent(node, began) => {
                    awaited.insert(node);
                    continue;
                }
                Event::Lagging => {}
                // The leader verifies a relay's holders. It would wait for this one in vain, and then need
                // the chunk again.
                Event::Silent if head == Head::Relay => _ = holders.remove(&node),
                Event::Silent => continue,
            }
            for member in targets.replace(node).iter().filter_map(member) {
                self.suspect(node);
                replication.span.add_substitute();
                replication.begin(vec![member]);
                open += 1;
            }
            if head == Head::Relay && !targets.are_enough() {
                break;
            }
        }
        replication.span.answered(Ending::Failed);
        Err(refusals)
    }

    /// Whether `node` shows no progress with any replica, while one that was begun at `began` waits.
    fn is_silent(&self, node: NodeId, began: Instant) -> bool {
        if node == self.context.consensus.id() {
            began.max(*self.stored_at.lock()).elapsed() >= WITNESS_AFTER
        } else {
            self.context.placement.view.silence_of(node).is_some()
                || self.context.peers.is_silent(node, WITNESS_AFTER)
        }
    }

    async fn first_silent(&self, nodes: &BTreeSet<NodeId>, began: Instant) -> NodeId {
        loop {
            if let Some(node) = nodes.iter().find(|node| self.is_silent(**node, began)) {
                return *node;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Prefers other nodes to `node` for a while, because it did not respond.
    pub(super) fn suspect(&self, node: NodeId) {
        self.context.placement.view.note(node, Trouble::Failed);
    }

    /// Arranges `targets` into chains. A node that gets the chunk directly is a chain of its own. `is_spread`
    /// says that there are more nodes than replicas.
    fn chains(&self, mut targets: Vec<Member>, is_bulk: bool, is_spread: bool) -> Vec<Vec<Member>> {
        let backlog = self.backlog.lock().clone();
        let mut chained = Vec::new();
        if is_bulk && (is_spread || !backlog.is_empty() || self.context.peers.is_own_link_slow()) {
            let overloaded = self.context.placement.view.having(Trouble::Overloaded);
            let own = self.context.consensus.id();
            let unchained = self.context.placement.view.having(Trouble::BrokeChain);
            chained
                .extend(targets.extract_if(.., |member| member.id != own && !unchained.contains(&member.id)));
            chained.sort_by_cached_key(|Member { id, .. }| {
                (
                    overloaded.contains(id),
                    self.context.peers.is_lagging(*id),
                    backlog.get(id).copied(),
                )
            });
        }
        targets
            .into_iter()
            .map(|member| vec![member])
            .chain([chained])
            .collect()
    }
}

impl Replication {
    fn is_bulk(&self) -> bool {
        self.chunk.payload().len() >= BULK_BYTES_MIN
    }

    /// Starts the transfers to the nodes of `chain`.
    fn begin(self: &Arc<Self>, chain: Vec<Member>) {
        let mut rest = Vec::from_iter(chain.iter().skip(1).map(|member| member.id));
        let mut previous = None;
        for member in chain {
            let copy = Replica {
                of: Arc::clone(self),
                member: member.clone(),
                forwarding: watch::Sender::new(ForwardState::Pending),
            };
            if copy.counts_as_backlog() {
                *self.head.backlog.lock().entry(member.id).or_default() += 1;
            }
            let state = copy.forwarding.subscribe();
            let forwarder = previous.replace(Forwarder { member, state });
            quorumfs_runtime::spawn(copy.run(forwarder, std::mem::take(&mut rest)));
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        let mut backlog = self.of.head.backlog.lock();
        if self.counts_as_backlog()
            && let Some(count) = backlog.get_mut(&self.member.id)
        {
            *count -= 1;
            backlog.retain(|_, count| *count > 0);
        }
    }
}

impl Replica {
    fn is_own(&self) -> bool {
        self.member.id == self.of.head.context.consensus.id()
    }

    fn counts_as_backlog(&self) -> bool {
        self.of.is_bulk() && !self.is_own()
    }

    /// Writes the replica, through `forwarder` if there is one. Otherwise the node is the first in its chain,
    /// followed by `rest`.
    async fn run(self, forwarder: Option<Forwarder>, rest: Vec<NodeId>) {
        let (place, result) = if self.is_own() {
            let stored = self.store().await;
            if stored.is_ok() {
                *self.of.head.stored_at.lock() = Instant::now();
            }
            (ReplicaPlace::Own, stored)
        } else {
            let receipt = match forwarder {
                Some(forwarder) => self.through(forwarder).await,
                None => self.push(&rest).await,
            };
            self.forwarding.send_replace(match receipt {
                Ok(Receipt { is_forwarding: true }) => ForwardState::Forwarding,
                _ => ForwardState::Broken,
            });
            if let Err(error) = &receipt {
                let trouble = match error {
                    PushError::QueueFull { .. } | PushError::NoSpace { .. } => Trouble::Overloaded,
                    _ => Trouble::BrokeChain,
                };
                self.of.head.context.placement.view.note(self.member.id, trouble);
            }
            (ReplicaPlace::Peer, receipt.map(drop).map_err(ReplicaError::from))
        };
        self.of.span.copied(place, Ending::of(&result));
        let of = Arc::clone(&self.of);
        let node = self.member.id;
        // Remove this transfer from the backlog before the client gets its response, so that it does not
        // affect how the client's next chunk is routed.
        drop(self);
        let _ = of.events.send((node, Event::Ended(result)));
    }

    /// Signals that neither the client nor the next node of the chain should wait for this replica.
    fn report_lag(&self) {
        if self.forwarding.send_replace(ForwardState::Broken) != ForwardState::Broken {
            // Sending fails if the client's result is already known.
            let _ = self.of.events.send((self.member.id, Event::Lagging));
        }
    }

    async fn store(&self) -> Result<(), ReplicaError> {
        let mut storing = pin!(self.of.head.recovery.store_replica(self.of.chunk.clone()));
        for patience in [STALL_TIME, DISK_TIMEOUT - STALL_TIME] {
            if let Ok(stored) = timeout(patience, &mut storing).await {
                return Ok(stored?);
            }
            self.report_lag();
        }
        // If no client is waiting, there is no reason to give up on the write.
        if self.of.events.is_closed() {
            Ok(storing.await?)
        } else {
            Err(ReplicaError::HungDisk)
        }
    }

    /// Pushes the chunk directly. While the client waits, the push waits for space in the queue to the node.
    async fn push(&self, rest: &[NodeId]) -> Result<Receipt, PushError> {
        let peers = &self.of.head.context.peers;
        let pushing = async {
            let mut turn = None;
            loop {
                let begun = peers.push(&self.member, &self.of.chunk, rest);
                drop(turn);
                match begun {
                    Err(full @ PushError::QueueFull { .. }) => tokio::select! {
                        next = peers.wait_for_space(&self.member, &self.of.chunk) => turn = next,
                        () = self.of.events.closed() => return Err(full),
                    },
                    begun => return begun?.await,
                }
            }
        };
        tokio::select! {
            biased;
            pushed = pushing => pushed,
            never = self.watch_push() => match never {},
        }
    }

    /// Monitors a slow push: reports when it lags, and keeps the receiver's recovery from fetching the same
    /// chunk.
    async fn watch_push(&self) -> Infallible {
        sleep(STALL_TIME).await;
        let notice_lag = async {
            while !self.of.head.context.peers.is_lagging(self.member.id) {
                sleep(CHECK_INTERVAL).await;
            }
            self.report_lag();
        };
        let _ = tokio::join!(Box::pin(self.await_receipt()), notice_lag);
        std::future::pending().await
    }

    async fn await_receipt(&self) -> Result<Receipt, PushError> {
        loop {
            let answer = self
                .of
                .head
                .context
                .peers
                .ask_for_receipt(&self.member, self.of.chunk.id(), true);
            if let Some(receipt) = answer.await? {
                return Ok(receipt);
            }
        }
    }

    /// Waits for the chunk to arrive from `forwarder`, and pushes it directly if the chain breaks.
    async fn through(&self, mut forwarder: Forwarder) -> Result<Receipt, PushError> {
        let head = &self.of.head;
        let id = self.of.chunk.id();
        let at_fault = tokio::select! {
            biased;
            receipt = self.await_receipt() => match receipt {
                Ok(_) | Err(PushError::NoSpace { .. }) => return receipt,
                // The node is down.
                Err(_) => self.member.id,
            },
            () = self.chain_break(&mut forwarder) => {
                // The forwarder may have stopped forwarding because it has finished, so check with the
                // receiver.
                let patience = head.context.peers.patience_with(forwarder.member.id, CHECK_INTERVAL);
                match timeout(patience, head.context.peers.ask_for_receipt(&self.member, id, false)).await {
                    Ok(Ok(Some(receipt))) => return Ok(receipt),
                    Ok(Ok(None)) => forwarder.member.id,
                    Ok(Err(_)) | Err(_) => {
                        self.report_lag();
                        self.member.id
                    }
                }
            }
        };
        debug!(target: "chunks", chunk = %id, node = self.member.id.slot, avoided = at_fault.slot, "the replication chain is broken; pushing the chunk directly");
        head.context.placement.view.note(at_fault, Trouble::BrokeChain);
        self.push(&[]).await
    }

    /// Waits until `forwarder` has stopped forwarding the chunk, fails to respond, or is much slower than a
    /// direct push would be.
    async fn chain_break(&self, forwarder: &mut Forwarder) {
        let peers = &self.of.head.context.peers;
        let known = forwarder.state.wait_for(|state| *state != ForwardState::Pending);
        let mut is_forwarding = known.await.is_ok_and(|state| *state == ForwardState::Forwarding);
        let began = Instant::now();
        while is_forwarding {
            sleep(CHECK_INTERVAL).await;
            // A forwarder whose own link is slow makes progress and cannot tell that others are faster.
            let is_awaited = !self.of.events.is_closed();
            if is_awaited && peers.would_outpace_forwarder(began.elapsed()) {
                return;
            }
            let answer = peers.ask_for_receipt(&forwarder.member, self.of.chunk.id(), false);
            let patience = peers.patience_with(forwarder.member.id, FORWARDER_TIMEOUT);
            let Ok(Ok(receipt)) = timeout(patience, answer).await else {
                // Sending fails if the client's result is already known.
                let _ = self.of.events.send((forwarder.member.id, Event::Silent));
                return;
            };
            is_forwarding = receipt.is_some_and(|receipt| receipt.is_forwarding);
        }
    }
}
