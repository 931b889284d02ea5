//! The health monitor: polls the members, and records the results in the
//! [member table](crate::replication::view).
//!
//! The monitor sends three kinds of request:
//!
//! - A *health probe* tests the Raft connection, because a node whose Raft connection is stuck cannot follow
//!   the log, even if it responds elsewhere. A probe queues like a heartbeat, so it measures heartbeat
//!   latency. It also fails if the peer is still starting or a different incarnation responds. Probes carry
//!   each node's view of its peers in both directions ([`merged`]), and the responses carry the peer's time
//!   for [`crate::command_clock`].
//! - A *status request* fetches a member's report on its space, load and replica recovery. It uses the
//!   control connection, so it does not delay heartbeats or wait behind log entries.
//! - A *large probe* tests whether file data can pass between a voter and the leader ([`bulk`]).
//!
//! Readers get the latest results and never wait for the network. Elections do not depend on this module.

mod bulk;
mod encoding;
mod members;
mod merged;
mod report;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use quorumfs_api::health::HealthState;
use quorumfs_proto::{Member, NodeId};
use quorumfs_runtime::{Leader as _, Step, StepResult};
use quorumfs_wire as wire;
use tokio::sync::Notify;
use tracing::{info, warn};

use self::encoding::{VIEWS_MAX, node_from_wire, view_from_wire, view_to_wire};
use self::members::{Committed, Confirmation};
use self::merged::{Merged, ProbeResult, View};
use crate::clock::ClockMonitor;
use crate::replication::Context;
use crate::replication::peer_health::{Change, PeerHealth};
use crate::replication::rpc;
use crate::replication::space::SpaceMonitor;
use quorumfs_consensus::transport::Purpose;

pub use self::members::Outage;

/// Timeout of probes and status requests. It is longer than an election timeout and shorter than the timeout
/// of client calls.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a leadership confirmation. It is shorter than the request timeout, so the leader's error
/// reaches the caller.
const CONFIRM_TIMEOUT_MS: u64 = 1_500;
/// Interval at which a leader whose clock has not been compared asks its peers again.
const FIRST_COMPARISON_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a follower checks whether its regular probes have made that comparison.
const COMPARED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of probe rounds for which a received view stays fresh.
const FRESH_ROUNDS: u32 = 3;

/// Polls the members of the cluster and keeps the results.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct HealthMonitor {
    context: Arc<Context>,
    own: NodeId,
    interval: Duration,
    clock: Arc<ClockMonitor>,
    /// Receives the members' reports of their space.
    space: Arc<SpaceMonitor>,
    /// Wakes its waiters after each round of status reports.
    pub reported: Notify,
    // The lock is never held across an await.
    gossip: Mutex<BTreeMap<NodeId, Gossip>>,
    confirmation: Mutex<Option<Confirmation>>,
    committed: Mutex<Committed>,
    bulk: Mutex<bulk::LastTest>,
    /// One state for each of the two receivers that a node can have.
    notifier_state: Mutex<[Bytes; 2]>,
}

/// What one peer has sent along with probes and their responses.
#[derive(Default)]
struct Gossip {
    /// The peer's clock, and the time at which it was read.
    wall: Option<(SystemTime, Instant)>,
    /// When the peer last probed this node.
    probed_us: Option<Instant>,
    /// The peer's view of the other nodes, and the time at which that view was current.
    view: Option<(View, Instant)>,
    /// The state of the peer's notifier; empty if it has none.
    notifier_state: Bytes,
}

impl HealthMonitor {
    /// Creates a monitor that probes every `interval`, once it [starts](HealthMonitor::start).
    pub fn new(
        context: &Arc<Context>,
        interval: Duration,
        clock: &Arc<ClockMonitor>,
        space: &Arc<SpaceMonitor>,
    ) -> Arc<HealthMonitor> {
        Arc::new(HealthMonitor {
            context: context.clone(),
            own: context.consensus.id(),
            interval,
            clock: clock.clone(),
            space: space.clone(),
            reported: Notify::new(),
            gossip: Mutex::default(),
            confirmation: Mutex::default(),
            committed: Mutex::default(),
            bulk: Mutex::default(),
            notifier_state: Mutex::default(),
        })
    }

    /// Starts polling. The monitor also polls its own node, which must be ready to respond.
    pub fn start(self: &Arc<Self>) {
        let tasks = &self.context.tasks;
        tasks
            .worker("health-clocks", self)
            .now_and_every(COMPARED_CHECK_INTERVAL)
            .on(|monitor| {
                let consensus = monitor.context.consensus.clone();
                Box::pin(async move { consensus.elected().await })
            })
            .start(Self::compare_clocks_before_stamping);
        // The jobs are separate, so that a timeout in one does not delay the others.
        tasks.worker("health-probes", self).start(Self::probe_all);
        tasks
            .worker("survey", self)
            .now_and_every(members::CALM_INTERVAL)
            .start(async |monitor: Arc<Self>| {
                monitor.refresh().await;
                monitor.forget_former_members();
                Ok(monitor.next_survey())
            });
        tasks
            .worker("health-bulk", self)
            .now_and_every(bulk::BUSY_INTERVAL)
            .start(Self::test_bulk_link);
    }

    /// Probes every peer once.
    async fn probe_all(self: Arc<Self>) -> StepResult {
        let began = Instant::now();
        let probes = self
            .context
            .others()
            .into_iter()
            .map(|member| self.probe_and_record(member));
        futures::future::join_all(probes).await;
        self.compare_clocks();
        self.forget_former_members();
        Ok(Step::Rest(self.interval.saturating_sub(began.elapsed())))
    }

    fn forget_former_members(&self) {
        let members = self.context.member_ids();
        self.gossip.lock().retain(|id, _| members.contains(id));
        self.context.placement.view.retain(&members);
    }

    /// Returns what `read` finds in the probe results of each peer.
    fn probed<T>(&self, read: impl Fn(&PeerHealth) -> Option<T>) -> BTreeMap<NodeId, T> {
        let table = &self.context.placement.view;
        table.collect(|known| read(known.probes.as_ref()?))
    }

    /// Returns the monitor of this node's clock.
    pub fn clock(&self) -> &ClockMonitor {
        &self.clock
    }

    /// Puts the notifier's state for `receiver`, 0 or 1, into the responses to probes. They carry one state
    /// after the other.
    pub fn share_notifier_state(&self, receiver: usize, state: Bytes) {
        self.notifier_state.lock()[receiver] = state;
    }

    /// Returns the states that the healthy peers share.
    pub fn notifier_states(&self) -> Vec<Bytes> {
        let healthy = self.probed(|health| (health.state == HealthState::Healthy).then_some(()));
        let peers = self.gossip.lock();
        let state_of = |id| Some(peers.get(id)?.notifier_state.clone());
        healthy.keys().filter_map(state_of).collect()
    }

    /// Fetches the peers' clocks immediately if this node becomes leader before its probes have reached a
    /// majority, because commands wait for the first clock comparison. These extra probes do not affect the
    /// peers' health states.
    async fn compare_clocks_before_stamping(self: Arc<Self>) -> StepResult {
        if self.context.stamps.is_compared() {
            return Ok(Step::Done);
        }
        if !self.context.consensus.is_leader() {
            return Ok(Step::Idle);
        }
        let others = self.context.others();
        let mut asked = FuturesUnordered::from_iter(others.iter().map(|member| self.ask_for_clock(member)));
        while !self.compare_clocks() && asked.next().await.is_some() {}
        Ok(Step::Rest(FIRST_COMPARISON_INTERVAL))
    }

    /// Sends one probe, records what the peer says, and returns the round-trip time.
    async fn ask_for_clock(&self, member: &Member) -> Result<Duration, String> {
        let begun = Instant::now();
        let answer = self.probe(member, Leadership::DoNotConfirm).await?;
        let round_trip = begun.elapsed();
        self.learn(&answer.views);
        let wall = u64::try_from(answer.wall_clock_ns).unwrap_or_default();
        let mut peers = self.gossip.lock();
        let peer = peers.entry(member.id).or_default();
        peer.notifier_state = answer.notifier_state;
        // Assume that the peer read its clock halfway through the round trip.
        peer.wall = Some((UNIX_EPOCH + Duration::from_nanos(wall), begun + round_trip / 2));
        Ok(round_trip)
    }

    async fn probe_and_record(&self, member: Member) {
        let outcome = self.ask_for_clock(&member).await;
        let now = Instant::now();
        // The peer's own probes are noted only once it has an entry.
        self.gossip.lock().entry(member.id).or_default();
        let change = self.context.placement.view.update(member.id, |known| {
            let health = known
                .probes
                .get_or_insert_with(|| PeerHealth::new(now, self.round()));
            health.record(now, outcome)
        });
        let slot = member.id.slot;
        match change {
            None | Some(Change::BecameHealthy(None)) => {}
            Some(Change::BecameHealthy(Some(after))) => {
                info!(node = slot, after_s = after.as_secs(), "node is healthy again");
            }
            Some(Change::BecameUnhealthy(reason)) => {
                warn!(
                    node = slot,
                    reason, "node is unhealthy: three probes in a row failed"
                );
            }
        }
    }

    /// Sends one probe.
    async fn probe(&self, member: &Member, leadership: Leadership) -> Result<wire::ProbeResponse, String> {
        let peer = self.context.transport.peer(member, Purpose::Raft);
        let request = wire::ProbeRequest {
            from: Some(self.own.into()),
            views: self.views_for(Some(member.id), Message::Probe),
            confirm_leader: leadership == Leadership::Confirm,
            ..Default::default()
        };
        let answer = rpc::call(peer, REQUEST_TIMEOUT, async |mut peer| peer.probe(request).await).await?;
        match node_from_wire(answer.node.as_ref()) {
            Some(id) if id == member.id => Ok(answer),
            Some(id) => Err(format!("a different node, {id}, responds at its address")),
            None => Err("the response has no node ID".to_string()),
        }
    }

    /// Handles a probe from another node.
    #[quorumfs_macros::compiled_once]
    pub async fn answer(&self, request: wire::ProbeRequest) -> wire::ProbeResponse {
        let from = node_from_wire(request.from.as_ref());
        if let Some(from) = from
            && let Some(peer) = self.gossip.lock().get_mut(&from)
        {
            peer.probed_us = Some(Instant::now());
        }
        self.learn(&request.views);
        let not_leading = if request.confirm_leader {
            self.confirm_leadership().await.err().unwrap_or_default()
        } else {
            String::new()
        };
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        wire::ProbeResponse {
            node: Some(self.own.into()),
            wall_clock_ns: i64::try_from(since_1970.as_nanos()).unwrap_or(i64::MAX),
            views: self.views_for(from, Message::Reply),
            not_leading,
            padding: request.padding,
            notifier_state: self.notifier_state.lock().concat().into(),
        }
    }

    /// Checks within 2 s that the leader (this node or another) is reachable and that a quorum confirms its
    /// leadership.
    async fn request_confirmation(&self) -> Result<(), String> {
        if self.context.consensus.is_leader() {
            return self.confirm_leadership().await;
        }
        let leader = self.context.consensus.leader().ok_or("no leader is known")?;
        let slot = leader.id.slot;
        match self.probe(&leader, Leadership::Confirm).await {
            Err(reason) => Err(format!("the leader, node {slot}, is unreachable: {reason}")),
            Ok(answer) if answer.not_leading.is_empty() => Ok(()),
            Ok(_) => Err(format!("no majority follows the last leader, node {slot}")),
        }
    }

    async fn confirm_leadership(&self) -> Result<(), String> {
        let timeout = Duration::from_millis(CONFIRM_TIMEOUT_MS);
        match tokio::time::timeout(timeout, self.context.consensus.barrier()).await {
            Err(_) => Err(format!(
                "no quorum confirmed the leader within {CONFIRM_TIMEOUT_MS} ms"
            )),
            Ok(Err(error)) => Err(error.to_string()),
            Ok(Ok(())) => Ok(()),
        }
    }

    /// Returns the shortest recent round trip to each healthy peer. It is zero for a peer at a loopback
    /// address, where probes measure only the load of this machine.
    pub fn shortest_round_trips(&self) -> BTreeMap<NodeId, Duration> {
        let mut times = self.probed(|health| {
            let time = health.times.recent_minimum()?;
            (health.state == HealthState::Healthy).then_some(time)
        });
        for member in self.context.others() {
            if is_loopback(&member.addresses.grpc) {
                times.entry(member.id).and_modify(|time| *time = Duration::ZERO);
            }
        }
        times
    }

    /// Returns the members that `observer` has recently reported as unreachable.
    pub fn unreachable_from(&self, observer: NodeId) -> Vec<NodeId> {
        let merged = self.merged(Instant::now());
        let view = merged.views.get(&observer);
        let results = view.into_iter().flat_map(|view| &view.results);
        let unhealthy = results.filter(|result| result.state == HealthState::Unhealthy);
        unhealthy.map(|result| result.subject).collect()
    }

    /// Stores the received views that come from members and are newer than the stored ones.
    fn learn(&self, views: &[wire::HealthView]) {
        let now = Instant::now();
        let members = self.context.member_ids();
        let heard = views.iter().take(VIEWS_MAX).filter_map(view_from_wire);
        let mut peers = self.gossip.lock();
        for (observer, view) in heard {
            let Some(made_at) = now.checked_sub(view.age) else {
                continue;
            };
            if observer != self.own && members.contains(&observer) {
                let known = &mut peers.entry(observer).or_default().view;
                known.take_if(|(_, at)| *at < made_at);
                known.get_or_insert((view, made_at));
            }
        }
    }

    /// Returns this node's own view at `now`.
    fn own_view(&self, now: Instant) -> View {
        let clock = self.clock.estimate();
        let probed = self.probed(|health| Some(health.clone())).into_iter();
        let results = probed.map(|(subject, health)| ProbeResult {
            subject,
            state: health.state,
            state_age: now.saturating_duration_since(health.since),
            last_error: health.last_error.clone(),
            mean_us: health.times.mean_us(),
            streak: health.streak(now),
        });
        View {
            results: results.collect(),
            clock,
            age: Duration::ZERO,
        }
    }

    /// Returns this node's view and all received views.
    fn views(&self, now: Instant) -> BTreeMap<NodeId, View> {
        let own = self.own_view(now);
        let peers = self.gossip.lock();
        let heard = peers.iter().filter_map(|(observer, peer)| {
            let (view, made_at) = peer.view.as_ref()?;
            let age = now - *made_at;
            Some((*observer, View { age, ..view.clone() }))
        });
        heard.chain([(self.own, own)]).collect()
    }

    /// Returns the views to send to `receiver`, omitting those that it is known to get from its own probes. A
    /// response to a probe always includes this node's view.
    fn views_for(&self, receiver: Option<NodeId>, message: Message) -> Vec<wire::HealthView> {
        let mut views = self.views(Instant::now());
        views.retain(|_, view| view.age <= self.fresh());
        let of_receiver = receiver.and_then(|receiver| views.remove(&receiver));
        for result in of_receiver.iter().flat_map(|view| &view.results) {
            if result.state == HealthState::Healthy
                && (result.subject != self.own || message == Message::Probe)
            {
                views.remove(&result.subject);
            }
        }
        let mut views = Vec::from_iter(views);
        // This node's view has age zero, so it is always within the limit.
        views.sort_by_key(|(_, view)| view.age);
        views
            .iter()
            .take(VIEWS_MAX)
            .map(|(observer, view)| view_to_wire(*observer, view))
            .collect()
    }

    /// Returns the maximum interval between two probes of a peer while this node runs.
    fn round(&self) -> Duration {
        self.interval + REQUEST_TIMEOUT
    }

    /// Returns the age up to which a received view is fresh.
    fn fresh(&self) -> Duration {
        self.interval * FRESH_ROUNDS + 2 * REQUEST_TIMEOUT
    }

    fn merged(&self, now: Instant) -> Merged {
        let mut members = self.context.member_ids();
        members.insert(self.own);
        Merged::new(
            members.into_iter().collect(),
            self.views(now),
            self.fresh(),
            self.round(),
        )
    }

    /// Returns the peers' clocks, extrapolated to `now`.
    fn clocks_of_others(&self, now: Instant) -> BTreeMap<NodeId, SystemTime> {
        let peers = self.gossip.lock();
        let fresh = self.fresh();
        let clocks = peers.iter().filter_map(|(id, peer)| {
            let (wall, at) = peer.wall?;
            let age = now.saturating_duration_since(at);
            (age <= fresh).then_some((*id, wall + age))
        });
        clocks.collect()
    }

    /// Compares this node's clock with its peers'. Returns whether any comparison so far has covered a
    /// majority.
    fn compare_clocks(&self) -> bool {
        let wall = SystemTime::now();
        let now = Instant::now();
        let clocks = self.clocks_of_others(now);
        // Commands wait for this comparison, so it must not need more nodes than they do.
        let voters = self.context.consensus.voter_sets();
        let is_majority = voters.iter().next().is_some()
            && voters.is_quorum(|voter| *voter == self.own || clocks.contains_key(voter));

        if self
            .context
            .stamps
            .compare(wall, now, clocks.into_values().collect())
        {
            match self.context.stamps.ahead() {
                Some(ahead) => warn!(
                    ahead_ms = ahead.as_millis() as u64,
                    "the clock of this node is ahead of its peers' clocks, and is not used for timestamps"
                ),
                None => info!(
                    "the clock of this node agrees with its peers' clocks again, and is used for timestamps"
                ),
            }
        }
        if is_majority {
            self.context.stamps.note_compared();
        }
        self.context.stamps.is_compared()
    }
}

/// A message that carries views.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Message {
    Probe,
    Reply,
}

/// Whether the probed node must confirm that it leads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leadership {
    Confirm,
    DoNotConfirm,
}

/// Whether `address`, a `HOST:PORT`, is on the loopback interface. Names are not resolved.
fn is_loopback(address: &str) -> bool {
    let parsed = address.parse::<SocketAddr>();
    address.starts_with("localhost:") || parsed.is_ok_and(|address| address.ip().is_loopback())
}
