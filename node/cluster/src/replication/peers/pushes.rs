//! Pushes chunks to a peer, and queries it about chunks that another node pushes to it.
//!
//! Invariants:
//! - A chunk is in flight to a peer at most once: a repeated push joins the running transfer.
//! - The queue to a peer holds as much as its link can carry in [`QUEUE_TIME`]. A push beyond that fails
//!   immediately ([`PushError::QueueFull`]), so that a slow peer does not delay writes that can reach a
//!   quorum without it; the peer then gets the chunk by recovery.

use std::collections::HashMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, Shared, WeakShared};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use quorumfs_consensus::transport::Peer;
use quorumfs_flow::{Activity, BULK_BYTES_MIN, LinkMeter};
use quorumfs_proto::{Chunk, ChunkId, Member, NodeId};
use quorumfs_wire::calls::{CallError, NodeCalls, NodeLimits};
use quorumfs_wire::chunk_stream;
use quorumfs_wire::{AwaitChunkRequest, ChunkStatus, PutChunkRequest, PutChunkResponse};
use tokio::sync::{Notify, OwnedMutexGuard};

use super::PeerChunks;
use crate::replication::outbox::Outbox;
use crate::replication::rpc::without_errno;

/// A peer on a fast link counts as stalled after this much silence, and its chunks are rerouted.
pub const STALL_TIME: Duration = Duration::from_millis(500);
/// The target time to drain a peer's queue, and the bounds on the queue's size. A forwarder skips a forward
/// if the queue is full, so the queue must absorb the bursts of several mounts.
const QUEUE_TIME: Duration = Duration::from_secs(4);
const QUEUE_BYTES_MIN: usize = 8 << 20;
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Below this throughput (about 100 Mbit/s), pushing a chunk to two peers concurrently adds more delay than
/// forwarding it.
const SLOW_LINK_BYTES_PER_S: u64 = 12 << 20;
/// The minimum number of bytes charged for a push, so that the queue also bounds the number of pushes.
const COST_BYTES_MIN: usize = 8 << 10;
const CALLS_MAX: usize = QUEUE_BYTES_MAX / COST_BYTES_MIN;

/// Why a push failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// Too many bytes are in flight to this peer.
    #[error("the queue of pushes to node {peer} is full")]
    QueueFull {
        /// The peer that was called.
        peer: NodeId,
    },
    /// The disk of the peer is full.
    #[error("the disk of node {peer} is full")]
    NoSpace {
        /// The peer that was called.
        peer: NodeId,
    },
    /// The peer refused the chunk.
    #[error("node {peer} did not store the chunk: {} {detail}", .status.as_str_name())]
    Refused {
        /// The peer that was called.
        peer: NodeId,
        /// The status of the response.
        status: ChunkStatus,
        /// The reason that the peer gave.
        detail: String,
    },
    /// The peer did not respond; it may have stored the chunk.
    #[error("cannot reach node {peer}: {reason}")]
    Unreachable {
        /// The peer that was called.
        peer: NodeId,
        /// The reason.
        reason: String,
    },
}

/// A peer's confirmation that it has a chunk on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Whether the peer is pushing the chunk on to the next node of the chain, and that push is making
    /// progress.
    pub is_forwarding: bool,
}

type Pushing = BoxFuture<'static, Result<Receipt, PushError>>;

/// The pushes to one peer.
pub(super) struct Pushes {
    calls: NodeCalls<PutChunkRequest, PutChunkResponse, Queued>,
    questions: NodeCalls<AwaitChunkRequest, PutChunkResponse>,
    queue: Arc<Queue>,
    in_flight: Mutex<HashMap<ChunkId, WeakShared<Pushing>>>,
    pub(super) meter: LinkMeter,
}

#[derive(Default)]
struct Queue {
    bytes: AtomicUsize,
    shortened: Notify,
    turns: Arc<tokio::sync::Mutex<()>>,
}

/// A guard that counts a push's bytes in the queue until its response arrives or its stream ends.
struct Queued(Arc<Queue>, usize);

impl Drop for Queued {
    fn drop(&mut self) {
        self.0.bytes.fetch_sub(self.1, Ordering::AcqRel);
        self.0.shortened.notify_waiters();
    }
}

impl Pushes {
    /// Creates the streams. Queries use the `control` connection, so that they do not queue behind chunks.
    /// Every response and progress report for a push advances `progress`.
    pub(super) fn new(
        bulk: Peer,
        control: Peer,
        limits: impl Fn(usize) -> NodeLimits,
        progress: Activity,
        outbox: Outbox,
    ) -> Arc<Pushes> {
        Arc::new(Pushes {
            calls: NodeCalls::new(limits(CALLS_MAX), Activity::default(), move |requests| {
                let mut peer = bulk.clone();
                let progress = progress.clone();
                let outbox = outbox.clone();
                let requests = requests.inspect(move |request: &PutChunkRequest| {
                    if let Some(id) = request.chunk {
                        outbox.leave(id.into());
                    }
                });
                async move {
                    let opened = peer.push_chunks(chunk_stream::request(requests)).await?;
                    Ok(opened.map(|answers| answers.inspect_ok(move |_| progress.advance())))
                }
            }),
            questions: NodeCalls::new(limits(CALLS_MAX), Activity::default(), move |requests| {
                let mut peer = control.clone();
                async move { peer.await_chunks(requests).await }
            }),
            queue: Arc::default(),
            in_flight: Mutex::default(),
            meter: LinkMeter::default(),
        })
    }

    fn has_space(&self) -> bool {
        let limit = self
            .meter
            .bytes_in(QUEUE_TIME)
            .clamp(QUEUE_BYTES_MIN, QUEUE_BYTES_MAX);
        self.queue.bytes.load(Ordering::Acquire) < limit
    }
}

impl PeerChunks {
    /// Begins to push `chunk` to `to`, which is to forward it along `chain`. The future returns when the
    /// chunk is on disk at `to`; the chunk may also have been stored after [`PushError::Unreachable`].
    ///
    /// # Errors
    /// A [`PushError`] if the push cannot begin now.
    pub fn push(&self, to: &Member, chunk: &Chunk, chain: &[NodeId]) -> Result<Shared<Pushing>, PushError> {
        let peer = to.id;
        let pushes = self.pushes(to)?;
        let mut in_flight = pushes.in_flight.lock();
        if let Some(pushing) = in_flight.get(&chunk.id()).and_then(WeakShared::upgrade) {
            return Ok(pushing);
        }
        if !pushes.has_space() {
            return Err(PushError::QueueFull { peer });
        }
        let cost = chunk.payload().len().max(COST_BYTES_MIN);
        pushes.queue.bytes.fetch_add(cost, Ordering::AcqRel);
        let queued = Queued(Arc::clone(&pushes.queue), cost);
        let request = PutChunkRequest {
            forward_to: chain.iter().map(|node| (*node).into()).collect(),
            ..chunk.into()
        };
        let id = chunk.id();
        let entry = DropGuard::new(Arc::clone(&pushes), move |pushes| {
            pushes.in_flight.lock().remove(&id);
        });
        let transfer = pushes.meter.begin(chunk.payload().len());
        let pushing = async move {
            let entry = entry;
            let receipt = receipt_of(peer, entry.calls.call(request, queued).await)?;
            transfer.complete();
            Ok(receipt)
        };
        let pushing = pushing.boxed().shared();
        in_flight.extend(pushing.downgrade().map(|weak| (id, weak)));
        Ok(pushing)
    }

    /// Waits until the queue to `to` has space for `chunk`. Bulk chunks wait in FIFO order, so that none
    /// starves: the next one is not admitted until the returned guard is dropped.
    #[quorumfs_macros::compiled_once]
    pub async fn wait_for_space(&self, to: &Member, chunk: &Chunk) -> Option<OwnedMutexGuard<()>> {
        let pushes = self.pushes(to).ok()?;
        let turn = if chunk.payload().len() >= BULK_BYTES_MIN {
            Some(Arc::clone(&pushes.queue.turns).lock_owned().await)
        } else {
            None
        };
        loop {
            let shortened = pushes.queue.shortened.notified();
            if pushes.has_space() {
                return turn;
            }
            shortened.await;
        }
    }

    /// Queries whether the peer `at` has chunk `id` on disk. Returns `None` if the chunk has not arrived.
    /// With `wait`, the peer first waits briefly for the chunk.
    ///
    /// # Errors
    /// A [`PushError`] if `at` does not respond, or could not store the chunk.
    #[quorumfs_macros::compiled_once]
    pub async fn ask_for_receipt(
        &self,
        at: &Member,
        id: ChunkId,
        wait: bool,
    ) -> Result<Option<Receipt>, PushError> {
        let request = AwaitChunkRequest {
            call_id: 0,
            chunk: Some(id.into()),
            wait,
        };
        match self.pushes(at)?.questions.call(request, ()).await {
            Ok(answer) if answer.status() == ChunkStatus::NotFound => Ok(None),
            answer => {
                let receipt = receipt_of(at.id, answer)?;
                self.push_progress.advance();
                Ok(Some(receipt))
            }
        }
    }

    /// Whether pushes to `node` are waiting, and it has shown no progress for `time`.
    pub fn is_silent(&self, node: NodeId, time: Duration) -> bool {
        let silence_min = self.patience(time);
        let all = self.streams.lock();
        all.get(&node)
            .is_some_and(|streams| streams.pushes.calls.silence() >= silence_min)
    }

    /// Whether the pushes to `node` have stalled, or are much slower than those to another peer. If other
    /// links have no measurements, as after a long write through one forwarder, `node` is also compared with
    /// its own earlier speed.
    pub fn is_lagging(&self, node: NodeId) -> bool {
        let silence_min = self.patience(STALL_TIME);
        let all = self.streams.lock();
        all.get(&node).is_some_and(|streams| {
            let Pushes { calls, meter, .. } = &*streams.pushes;
            let others = || all.values().map(|other| &other.pushes.meter);
            (calls.silence() >= silence_min && meter.is_stalled(calls.silence(), STALL_TIME))
                || meter.is_outpaced(others())
                || (meter.has_slowed_down() && others().any(LinkMeter::is_untried))
        })
    }

    /// Returns the meter of the fastest peer, which is the best estimate of this node's own link.
    fn fastest_link(&self) -> Option<LinkMeter> {
        let all = self.streams.lock();
        let meters = all.values().map(|streams| &streams.pushes.meter);
        let measured = meters.filter_map(|meter| Some((meter.reading().bytes_per_s?, meter)));
        let fastest = measured.max_by_key(|(bytes_per_s, _)| *bytes_per_s);
        fastest.map(|(_, meter)| meter.clone())
    }

    /// Scales the timeout `patience`, which suits a fast link, for a small response from any peer. The
    /// timeout grows if even the fastest measured link is slow, because the responses of all peers then wait
    /// in the queues of this node's own link. Before a push has been measured, the speed at which chunks
    /// arrive here is the only evidence.
    pub fn patience(&self, patience: Duration) -> Duration {
        let fastest = self.fastest_link();
        fastest.as_ref().unwrap_or(&self.inbound).patience(patience)
    }

    /// Scales the timeout `patience`, which suits a fast link, to the measured speed of the link to `node`.
    pub fn patience_with(&self, node: NodeId, patience: Duration) -> Duration {
        let all = self.streams.lock();
        all.get(&node)
            .map_or(patience, |streams| streams.pushes.meter.patience(patience))
    }

    /// Whether even the fastest recent pushes were slow, so that the link of this node is probably the limit.
    /// Without measurements, the next chunk goes directly to all peers, which measures each link.
    pub fn is_own_link_slow(&self) -> bool {
        let bytes_per_s = self.fastest_link().and_then(|meter| meter.reading().bytes_per_s);
        bytes_per_s.is_some_and(|rate| rate < SLOW_LINK_BYTES_PER_S)
    }

    /// Whether this node would deliver a chunk much faster than a forwarder that has been forwarding it for
    /// `waited`, and this node's own link is idle apart from pushes to much slower peers.
    pub fn would_outpace_forwarder(&self, waited: Duration) -> bool {
        let all = self.streams.lock();
        let meters = || all.values().map(|streams| &streams.pushes.meter);
        meters().any(|meter| meter.outpaces(waited))
            && meters().all(|meter| meter.is_idle() || meter.is_outpaced(meters()))
    }

    /// Whether this node is pushing the chunk `id` to a peer that is not lagging.
    pub fn is_forwarding(&self, id: ChunkId) -> bool {
        let all = self.streams.lock();
        let receivers = all
            .iter()
            .filter(|(_, streams)| streams.pushes.in_flight.lock().contains_key(&id));
        let receivers = Vec::from_iter(receivers.map(|(node, _)| *node));
        drop(all);
        receivers.into_iter().any(|node| !self.is_lagging(node))
    }

    /// Returns the record of the progress of all pushes, including those that peers forward for this node.
    pub fn push_progress(&self) -> Activity {
        self.push_progress.clone()
    }

    fn pushes(&self, member: &Member) -> Result<Arc<Pushes>, PushError> {
        let streams = self.streams(member).map_err(|error| PushError::Unreachable {
            peer: member.id,
            reason: error.to_string(),
        })?;
        Ok(Arc::clone(&streams.pushes))
    }
}

fn receipt_of(peer: NodeId, answer: Result<PutChunkResponse, CallError>) -> Result<Receipt, PushError> {
    let answer = answer.map_err(|error| PushError::Unreachable {
        peer,
        reason: without_errno(&error.to_string()),
    })?;
    match answer.status() {
        ChunkStatus::Ok => Ok(Receipt {
            is_forwarding: answer.is_forwarding,
        }),
        ChunkStatus::NoSpace => Err(PushError::NoSpace { peer }),
        status => Err(PushError::Refused {
            peer,
            status,
            detail: answer.detail,
        }),
    }
}
