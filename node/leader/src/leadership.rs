//! Decides which node should lead, and transfers leadership to it: automatically, or at an administrator's
//! request.
//!
//! Every node reports its priority, its round-trip time to a majority ([`distance`]) and whether its disk has
//! been slow. The leader takes these reports from the [`HealthMonitor`] and applies the rule in [`policy`].
//!
//! A leader that must give up leadership (slow or full disk, shutdown, corruption, removal) does not wait for
//! this module, but it tries successors in the order that this module has given to
//! `Consensus::rank_successors`. The automatic rule never picks a node that would have to give up leadership
//! for one of these reasons.
//!
//! Nothing here is stored or replicated, and safety does not depend on it: a transfer is an ordinary Raft
//! election.

mod distance;
mod policy;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_node_cluster::replication::report::{MemberReport, MemberState};
use quorumfs_proto::{Member, NodeId};
use quorumfs_runtime::{Step, StepResult};
use quorumfs_wire as wire;
use tracing::{info, warn};

use self::distance::Distances;
use self::policy::{Candidate, Fitness, Policy};
use quorumfs_node_cluster::administration::{self, AdminError, AdminRequest, TAKEOVER_TIMEOUT};
use quorumfs_node_cluster::config::LEADER_PRIORITY_DEFAULT;
use quorumfs_node_cluster::health::HealthMonitor;
use quorumfs_node_cluster::membership::changes::{ChangeError, MembershipChanges};
use quorumfs_node_cluster::replication::Context;
use quorumfs_runtime::ToEnd;

/// Interval at which the rule is evaluated.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A node is not chosen automatically for this long after a slow flush of its log.
const SLOW_DISK_PENALTY: Duration = Duration::from_mins(5);
/// Maximum number of log entries by which a candidate may lag. Even a healthy follower lags a little under
/// load.
const LAG_ENTRIES_MAX: u64 = 4_096;
/// Traffic through one node above which probes may wait in queues. The byte rate is a quarter of a 2 Mbit/s
/// link.
const BUSY_BYTES_PER_S: f64 = 64.0 * 1024.0;
const BUSY_OPERATIONS_PER_S: f64 = 100.0;

/// The result of a requested transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// The node in this slot is the leader. It may have been the leader already.
    Done(u16),
    /// This node gave up leadership, but the chosen node did not take over, for this reason.
    Failed(String),
}

/// Moves leadership to the most suitable node.
pub struct Leadership {
    context: Arc<Context>,
    priority: u32,
    health: Arc<HealthMonitor>,
    changes: Arc<MembershipChanges>,
    distances: Mutex<Distances>,
    policy: Mutex<Policy>,
    /// Held during a transfer, so that automatic and requested transfers do not overlap.
    transferring: tokio::sync::Mutex<()>,
}

impl Leadership {
    /// Starts to look for the best leader. `priority` is this node's.
    pub fn start(
        context: &Arc<Context>,
        priority: u32,
        health: &Arc<HealthMonitor>,
        changes: &Arc<MembershipChanges>,
    ) -> Arc<Leadership> {
        let leadership = Arc::new(Leadership {
            context: context.clone(),
            priority,
            health: health.clone(),
            changes: changes.clone(),
            distances: Mutex::default(),
            policy: Mutex::default(),
            transferring: tokio::sync::Mutex::default(),
        });
        context
            .tasks
            .worker("leadership", &leadership)
            .every(POLL_INTERVAL)
            .start(Self::step);
        leadership
    }

    /// Returns what this node reports about itself as a possible leader.
    pub fn candidacy(&self) -> wire::Candidacy {
        let voters = self.context.consensus.voter_sets();
        let round_trip = self
            .distances
            .lock()
            .to_majority(self.context.consensus.id(), &voters);
        let since_slow_flush = self.context.consensus.time_since_slow_flush();
        wire::Candidacy {
            priority: self.priority,
            majority_round_trip_us: round_trip.map(|time| time.as_micros() as u64),
            slow_disk: since_slow_flush.is_some_and(|time| time < SLOW_DISK_PENALTY),
        }
    }

    /// Tracks round-trip times and, while this node leads, applies the automatic rule.
    async fn step(self: Arc<Self>) -> StepResult {
        let members = self.health.members();
        let measured = self.health.shortest_round_trips();
        // The reports count a write when it commits. On a slow link, its chunks may be in transit for a
        // minute before that.
        if self.context.peers.is_busy()
            || members
                .iter()
                .filter_map(|view| view.report.as_deref())
                .any(is_busy)
        {
            self.distances.lock().note_load(Instant::now());
        }
        self.distances.lock().update(Instant::now(), measured);
        self.transfer_if_better(&members).await;
        Ok(Step::Idle)
    }

    async fn transfer_if_better(&self, members: &[MemberState]) {
        let consensus = &self.context.consensus;
        let Ok(_turn) = self.transferring.try_lock() else {
            return;
        };
        let term = consensus.term();
        let (own, mut others) = self.candidates(members);
        let own = match own {
            Some(own) if consensus.is_leader() => own,
            _ => {
                self.policy.lock().interrupt();
                consensus.rank_successors(BTreeMap::new());
                return;
            }
        };
        consensus.rank_successors(policy::ranks(&others));
        let is_blocked = |view: &&MemberState| {
            view.voter && view.report.as_ref().is_some_and(|report| report.is_bulk_blocked)
        };
        let blocked = Vec::from_iter(members.iter().filter(is_blocked).map(|view| view.id));
        // Fewer voters could not work without this node, and would only hand leadership back.
        if consensus.voter_sets().is_quorum(|voter| blocked.contains(voter)) && self.why_not_now().is_none() {
            let transfer = consensus.transfer_to_any(blocked).await;
            warn!(
                ?transfer,
                "large packets do not pass between this node and a majority; giving up leadership"
            );
            return;
        }
        // A removal that only this leader knows of may concern the preferred node.
        if self.why_not_now().is_some() || self.changes.has_unrecorded_removal() {
            others.clear();
        }
        let chosen = self.policy.lock().decide(Instant::now(), term, &own, &others);
        let Some(to) = chosen else {
            return;
        };
        match self.begin_transfer(to.id).await {
            Ok(()) => {
                self.policy.lock().note_transfer(Instant::now());
                info!(
                    to = to.id.slot,
                    priority = to.priority,
                    is_witness = own.is_witness,
                    own_priority = own.priority,
                    round_trip = ?to.round_trip,
                    own_round_trip = ?own.round_trip,
                    "transferring leadership to a node with a higher priority or closer to the majority"
                );
            }
            Err(reason) => {
                self.policy.lock().interrupt();
                info!(
                    to = to.id.slot,
                    reason, "a preferred node cannot take over as leader now"
                );
            }
        }
    }

    /// Transfers leadership to the node in `slot`, or to the best other voter if `slot` is `None`, and
    /// suspends the automatic rule on the new leader. If `slot` is this node's own, this only suspends the
    /// rule.
    ///
    /// # Errors
    /// [`ChangeError`] if no transfer was started.
    #[quorumfs_macros::compiled_once]
    pub async fn transfer(self: Arc<Self>, slot: Option<u16>) -> Result<Transfer, ChangeError> {
        // If the caller disconnects, the new leader must still learn that it was chosen.
        ToEnd::new(self.transfer_on_request(slot)).await
    }

    async fn transfer_on_request(self: Arc<Self>, slot: Option<u16>) -> Result<Transfer, ChangeError> {
        let _turn = self.transferring.lock().await;
        let own = self.context.consensus.id().slot;
        self.changes.must_lead()?;
        if slot == Some(own) {
            self.policy
                .lock()
                .pin(Instant::now(), self.context.consensus.term());
            info!("this node was chosen as leader by an administrator; automatic transfers are suspended");
            return Ok(Transfer::Done(own));
        }
        self.health.refresh().await;
        self.changes.must_lead()?;
        if let Some(reason) = self.why_not_now() {
            return Err(ChangeError::Unavailable(reason.to_string()));
        }
        let mut refusals = Vec::new();
        for candidate in self.requested_candidates(slot)? {
            let begun = match candidate.fitness {
                Fitness::Unfit(reason) => Err(reason),
                Fitness::Fit | Fitness::Degraded => self.begin_transfer(candidate.id).await,
            };
            match begun {
                Ok(()) => return Ok(self.finish_transfer(candidate.id).await),
                Err(reason) => refusals.push(format!("node {} cannot lead: {reason}", candidate.id.slot)),
            }
        }
        self.changes.must_lead()?;
        Err(ChangeError::Refused(refusals.join("; ")))
    }

    /// Returns why this leader must not start a transfer now.
    fn why_not_now(&self) -> Option<&'static str> {
        if self.context.consensus.has_begun_transfer() {
            Some("leadership is already being transferred")
        } else if self.context.consensus.voter_sets().are_changing() {
            Some("the set of voters is being changed")
        } else {
            None
        }
    }

    /// Returns the nodes to try for a request, the best first; at least one.
    fn requested_candidates(&self, slot: Option<u16>) -> Result<Vec<Candidate>, ChangeError> {
        let members = self.health.members();
        let (_, mut others) = self.candidates(&members);
        others.retain(|other| slot.is_none_or(|slot| other.id.slot == slot));
        others.sort_by_key(Candidate::order);
        if !others.is_empty() {
            return Ok(others);
        }
        Err(ChangeError::Refused(match slot {
            None => "there is no other voter".to_string(),
            Some(slot) if members.iter().any(|member| member.id.slot == slot) => {
                format!("node {slot} is a learner; only a voter can lead")
            }
            Some(slot) => format!("there is no member in slot {slot}"),
        }))
    }

    async fn begin_transfer(&self, to: NodeId) -> Result<(), String> {
        if !self.context.consensus.wait_until_current(to).await {
            return Err("it does not keep up with the log".to_string());
        }
        let begun = self.context.consensus.transfer_leadership(to).await;
        begun.map_err(|error| error.to_string())
    }

    /// Waits until `to` leads, and tells it that an administrator has chosen it.
    async fn finish_transfer(&self, to: NodeId) -> Transfer {
        let slot = to.slot;
        info!(to = slot, "transferring leadership at an administrator's request");
        let consensus = &self.context.consensus;
        let successor = || consensus.leader().filter(|leader| leader.id == to);
        consensus.within(TAKEOVER_TIMEOUT, || successor().is_some()).await;
        let Some(leader) = successor() else {
            return Transfer::Failed(match consensus.leader() {
                Some(other) => format!("node {slot} did not take over; node {} leads", other.id.slot),
                None => format!("node {slot} did not take over; an election is in progress"),
            });
        };
        if let Err(reason) = self.pin_on(&leader).await {
            warn!(
                to = slot,
                reason, "cannot suspend automatic transfers on the new leader"
            );
        }
        Transfer::Done(slot)
    }

    async fn pin_on(&self, leader: &Member) -> Result<(), String> {
        let to = Some(leader.id.slot);
        let request = AdminRequest::TransferLeadership { to };
        // Only this node may get the request, because any other leader would begin another transfer.
        let call = administration::send(&self.context, leader, &request);
        match tokio::time::timeout(TAKEOVER_TIMEOUT, call).await {
            Ok(Ok(Ok(_))) => Ok(()),
            Ok(Ok(Err(AdminError::NotLeader(_)))) => Err("it no longer leads".to_string()),
            Ok(Ok(Err(error))) => Err(error.to_string()),
            Ok(Err(status)) => Err(status.message().to_string()),
            Err(_) => Err("it does not respond".to_string()),
        }
    }

    /// Returns this node (if its status report is available) and the other voters.
    fn candidates(&self, members: &[MemberState]) -> (Option<Candidate>, Vec<Candidate>) {
        let own = members
            .iter()
            .find(|view| view.id == self.context.consensus.id() && view.report.is_some());
        let applied = own
            .and_then(|view| view.report.as_ref())
            .map_or(0, |report| report.said.applied_index);
        let candidate = |view: &MemberState| {
            let report = view.report.as_ref();
            let priority = report.and_then(|report| report.leader_priority());
            let round_trip_us = report.and_then(|report| report.said.candidacy?.majority_round_trip_us);
            Candidate {
                id: view.id,
                is_witness: self.changes.is_witness(view.id.slot),
                priority: priority.unwrap_or(LEADER_PRIORITY_DEFAULT),
                round_trip: round_trip_us.map(Duration::from_micros),
                fitness: self.fitness(view, members, applied),
            }
        };
        let others = members
            .iter()
            .filter(|view| view.voter && view.id != self.context.consensus.id());
        (own.map(candidate), others.map(candidate).collect())
    }

    fn fitness(&self, view: &MemberState, members: &[MemberState], leader_applied: u64) -> Fitness {
        let Some(report) = &view.report else {
            let problem = view.failure.as_deref().unwrap_or("it has not been polled yet");
            return Fitness::Unfit(format!("it does not respond ({problem})"));
        };
        if let Some(reason) = &report.not_participating {
            return Fitness::Unfit(reason.clone());
        }
        if !report.space.has_space() {
            return Fitness::Unfit("its disk is full".to_string());
        }
        let unapplied = leader_applied.saturating_sub(report.said.applied_index);
        let lag = self
            .context
            .consensus
            .lag_of(view.id)
            .unwrap_or_default()
            .max(unapplied);
        if lag > LAG_ENTRIES_MAX {
            return Fitness::Unfit(format!("it is {lag} log entries behind"));
        }
        let unreachable = self.health.unreachable_from(view.id);
        let voters = self.context.consensus.voter_sets();
        if !voters.is_quorum(|voter| !unreachable.contains(voter)) {
            return Fitness::Unfit("it cannot reach a majority".to_string());
        }
        let is_partitioned = members
            .iter()
            .any(|other| other.report.is_some() && unreachable.contains(&other.id));
        let has_slow_disk = report.said.candidacy.is_some_and(|own| own.slow_disk);
        if is_partitioned || has_slow_disk || report.is_healing() {
            Fitness::Degraded
        } else {
            Fitness::Fit
        }
    }
}

/// Whether a node may delay probes: it moves much data, handles many requests, or is fetching missing
/// replicas.
pub(super) fn is_busy(report: &MemberReport) -> bool {
    let report = &report.said;
    report.read_bytes_per_s + report.written_bytes_per_s >= BUSY_BYTES_PER_S
        || report.operations_per_s >= BUSY_OPERATIONS_PER_S
        || report.recovery_seconds_to_go.is_some()
}
