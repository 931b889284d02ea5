//! Sends bulk chunks to one of their holders, the *relay*, which replicates them in place of the leader.
//!
//! With more nodes than replicas, this keeps the leader's link from limiting the whole cluster. If a relay
//! fails, stalls or is much slower than the others, the client abandons all puts to it and avoids it for
//! [`AVOID_TIME`].
//!
//! A node's own client prefers that node, also in a smaller cluster. Otherwise the node's link would carry
//! each uploaded byte twice: from the HTTP client, and again as a replica.
//!
//! The leader still admits each chunk and queries the holders itself. Small chunks and retries go through the
//! leader, as do all puts while space is short or the voters are changing. So does a chunk whose first holder
//! is slow, or would need lagging nodes to reach a quorum.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_flow::{Activity, BULK_BYTES_MIN, LinkMeter, Window};
use quorumfs_wire::calls::{NodeCalls, NodeLimits};
use quorumfs_wire::{ChunkStatus, NodeRef, PutChunkRequest, PutChunkResponse};

use crate::chunk::FreshChunk;
use crate::cluster::Cluster;
use crate::connector::{Purpose, check_every};

/// The silence after which a relay on a fast link is considered stalled. A healthy relay needs up to a
/// second to bypass a stalled peer.
const STALL_TIME: Duration = Duration::from_millis(1_200);
/// A relay is abandoned once its silence exceeds this multiple of the time that a later put took on
/// another relay, and also exceeds `STALL_TIME`.
const OVERTAKEN_FACTOR: u32 = 4;
/// Interval at which a pending put checks whether its relay has stalled or is slow.
const CHECK_INTERVAL: Duration = Duration::from_millis(150);
/// Time for which a relay is not used after a failure.
const AVOID_TIME: Duration = Duration::from_secs(10);
const LIMITS: NodeLimits = NodeLimits {
    queue_max: Window::TRANSFERS_MAX,
    streams_max: 1,
    silence_max: Duration::from_secs(5),
    pause: Duration::ZERO,
};

/// The streams of puts to nodes other than the leader.
pub(crate) struct Relays {
    cluster: Arc<Cluster>,
    nodes: Mutex<HashMap<String, Arc<Relay>>>,
}

/// The stream of puts to one node.
pub(crate) struct Relay {
    address: String,
    calls: NodeCalls<PutChunkRequest, PutChunkResponse>,
    meter: LinkMeter,
    /// The start and the duration of the put that was completed last.
    latest_put: Mutex<Option<(Instant, Duration)>>,
    failed_at: Mutex<Option<Instant>>,
}

impl Relays {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Relays {
        Relays {
            cluster,
            nodes: Mutex::default(),
        }
    }

    pub(crate) fn close(&self) {
        self.nodes.lock().clear();
    }

    /// Returns the first usable holder of `chunk`; `None` if the chunk is to go to the leader.
    pub(crate) fn choose(&self, chunk: &FreshChunk) -> Option<Arc<Relay>> {
        let own = self.cluster.own_node.as_ref().map(|own| own.id());
        let (holders, all) = self.cluster.nodes(|nodes| {
            let is_bulk = chunk.payload().len() >= BULK_BYTES_MIN;
            let holders = is_bulk.then(|| nodes.relays_for(chunk.id(), own))?;
            (!holders.is_empty()).then(|| (holders, nodes.addresses()))
        })?;
        let leader = self.cluster.leader_address()?;
        let mut nodes = self.nodes.lock();
        nodes.retain(|address, _| all.contains(address));
        for address in holders.into_iter().take_while(|address| **address != *leader) {
            let node = nodes
                .entry(address)
                .or_insert_with_key(|address| self.connect(address))
                .clone();
            if !node.has_failed() && !node.is_outpaced(&nodes) {
                return Some(node);
            }
        }
        None
    }

    /// Sends `chunk` to `node`, and returns the holders that it names; `None` if that fails.
    pub(crate) async fn put(&self, node: &Relay, chunk: &FreshChunk) -> Option<Vec<NodeRef>> {
        let request = PutChunkRequest {
            as_relay: true,
            ..chunk.request()
        };
        let transfer = node.meter.begin(chunk.payload().len());
        let began = Instant::now();
        let lag = async {
            // While all links are saturated, one chain can look much slower than another for a moment. Giving
            // up a put that early would send its chunk twice, and through the leader.
            let is_slow = || began.elapsed() > STALL_TIME && node.is_outpaced(&self.nodes.lock());
            let lags = || node.has_failed() || self.is_overtaken(node, began) || is_slow();
            let check = || {
                if node.calls.silence() < CHECK_INTERVAL {
                    self.cluster.put_progress.advance();
                }
                lags()
            };
            if !lags() {
                check_every(CHECK_INTERVAL, check).await;
            }
        };
        let reason = tokio::select! {
            biased;
            answer = node.calls.call(request, ()) => match answer {
                Ok(answer) if answer.status() == ChunkStatus::Ok && !answer.holders.is_empty() => {
                    chunk.learn_digest(&answer);
                    transfer.complete();
                    *node.latest_put.lock() = Some((began, began.elapsed()));
                    return Some(answer.holders);
                }
                Ok(answer) => format!("{}: {}", answer.status().as_str_name(), answer.detail),
                Err(error) => error.to_string(),
            },
            () = lag => String::from("it is stalled or slow"),
        };
        tracing::debug!(chunk = %chunk.id(), node = node.address, reason, "a relay did not replicate a chunk; it goes to the leader");
        *node.failed_at.lock() = Some(Instant::now());
        None
    }

    /// Whether the put that was sent to `node` at `began` should have completed long ago, judging by a later
    /// put. The meters take longer to show this, because the time that they measure includes the whole chain.
    /// Every relay counts, because those whose chains pass through the slow node are delayed too.
    fn is_overtaken(&self, node: &Relay, began: Instant) -> bool {
        let waits_since = node
            .latest_put
            .lock()
            .map_or(began, |(start, took)| began.max(start + took));
        let waited = waits_since.elapsed();
        let nodes = self.nodes.lock();
        nodes
            .values()
            .filter_map(|other| *other.latest_put.lock())
            .any(|(later, took)| later > waits_since && waited > STALL_TIME.max(OVERTAKEN_FACTOR * took))
    }

    fn connect(&self, address: &str) -> Arc<Relay> {
        let at = address.to_string();
        let cluster = self.cluster.clone();
        let calls = NodeCalls::new(LIMITS, Activity::default(), move |requests| {
            let cluster = cluster.clone();
            let at = at.clone();
            async move { cluster.open_puts(&at, Purpose::Bulk, requests).await }
        });
        Arc::new(Relay {
            address: address.to_string(),
            calls,
            meter: LinkMeter::default(),
            latest_put: Mutex::default(),
            failed_at: Mutex::default(),
        })
    }
}

impl Relay {
    fn has_failed(&self) -> bool {
        self.failed_at.lock().is_some_and(|at| at.elapsed() < AVOID_TIME)
            || self.meter.is_stalled(self.calls.silence(), STALL_TIME)
    }

    fn is_outpaced(&self, all: &HashMap<String, Arc<Relay>>) -> bool {
        self.meter.is_outpaced(all.values().map(|other| &other.meter))
    }
}
