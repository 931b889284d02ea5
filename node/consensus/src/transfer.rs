//! Leadership transfer, stepping down, and checking that a quorum remains without a given node.
//!
//! Once a transfer begins, the leader accepts no more commands in its term. If the target does not take over
//! within an election timeout, an ordinary election follows, in which the old leader may campaign too. To
//! avoid that pause, the leader first checks that the target can lead.

use std::time::{Duration, Instant};

use openraft::async_runtime::Instant as _;
use quorumfs_proto::NodeId;

use super::succession::LAG_MAX;
use super::types::{LogId, VoterId, member};
use super::{Consensus, ConsensusError, Ordering};

/// Time after which a node that steps down tries the transfer again.
const TRANSFER_RETRY: Duration = Duration::from_millis(200);
/// Maximum time that a leader waits for its successor during shutdown.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for leadership to move to another node.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of [`Consensus::quorum_without`]; it spans many heartbeats.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The result of [`Consensus::step_down`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SteppedDown {
    /// The node does not lead.
    Follows,
    /// A transfer was started, but no other node took over.
    InVain,
    /// No eligible voter has all entries. This node remains leader, because only it can replicate them.
    NobodyCanLead,
}

impl Consensus {
    /// Starts a transfer to the voter `to`, which takes over if its log is up to date.
    ///
    /// # Errors
    /// [`ConsensusError::Transfer`] if it cannot lead.
    #[quorumfs_macros::compiled_once]
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), ConsensusError> {
        self.transfer_to_any([to]).await.map(drop)
    }

    /// Starts a transfer to the first voter in `candidates` that can lead, and returns its id. The order of
    /// [`Consensus::rank_successors`] takes precedence over the order of `candidates`.
    ///
    /// # Errors
    /// [`ConsensusError::Transfer`] with the refusals if none can lead.
    pub async fn transfer_to_any(
        &self,
        candidates: impl IntoIterator<Item = NodeId>,
    ) -> Result<NodeId, ConsensusError> {
        let mut refusals = Vec::new();
        for candidate in self.0.succession.sorted(candidates) {
            let id = VoterId(candidate);
            let membership = self.metrics().membership_config;
            let asked = match membership.get_node(&id) {
                Some(node) => self.0.network.check_can_lead(&member(id, node)).await,
                None => Err("it is not a member".to_string()),
            };
            match asked {
                Ok(()) => {
                    *self.0.transfer_term.lock() = Some(self.term());
                    self.0.raft.trigger().transfer_leader(id).await?;
                    return Ok(candidate);
                }
                Err(refusal) => refusals.push(format!("node {candidate}: {refusal}")),
            }
        }
        Err(ConsensusError::Transfer(if refusals.is_empty() {
            "no other voter has all entries".to_string()
        } else {
            refusals.join("; ")
        }))
    }

    /// Transfers leadership to another voter before this node shuts down, so that no caller waits for an
    /// election. If a voter can take over, waits up to [`RESIGN_TIMEOUT`] for another node to lead.
    #[quorumfs_macros::compiled_once]
    pub async fn resign(&self) {
        if !self.claims_to_lead() {
            return;
        }
        // Give the preferred successor a moment to flush the latest entry, so that it does not lose to a
        // voter that responded first.
        let preferred = self
            .0
            .succession
            .sorted(self.voters().into_iter().filter(|id| *id != self.id()));
        let is_current = |id| self.voters_up_to_date().contains(id);
        self.within(LAG_MAX, || preferred.first().is_none_or(is_current))
            .await;
        // An error means that no other voter can lead.
        if let Ok(to) = self.transfer_to_any(self.voters_up_to_date()).await {
            tracing::info!(%to, "transferring leadership before shutting down");
            self.within(RESIGN_TIMEOUT, || {
                !self.claims_to_lead() && self.leader().is_some()
            })
            .await;
        }
    }

    /// Returns the voters other than this node that have flushed all committed entries, the one with the most
    /// entries first.
    pub(super) fn voters_up_to_date(&self) -> Vec<NodeId> {
        let metrics = self.metrics();
        let committed = metrics.cluster_committed;
        let is_voter = |id: &VoterId| metrics.membership_config.voter_ids().any(|voter| voter == *id);
        let mut others: Vec<_> = metrics
            .replication
            .iter()
            .flatten()
            .filter(|(id, matched)| is_voter(id) && **id != self.0.id && **matched >= committed)
            .map(|(id, matched)| (*matched, id.0))
            .collect();
        others.sort_unstable_by(|one, other| other.cmp(one));
        others.into_iter().map(|(_, id)| id).collect()
    }

    /// From now on this node serves nothing and does not campaign.
    pub fn stand_down(&self) {
        self.0.network.stood_down.store(true, Ordering::Release);
        self.update_election_switch();
    }

    /// Stops serving and campaigning, and transfers leadership to a voter for which `may_lead` returns true.
    /// Returns when this node does not lead, or after [`STEP_DOWN_TIMEOUT`].
    pub async fn step_down(&self, may_lead: impl Fn(NodeId) -> bool) -> SteppedDown {
        self.stand_down();
        let began = Instant::now();
        let mut stepped = if self.has_begun_transfer() {
            SteppedDown::InVain
        } else {
            SteppedDown::NobodyCanLead
        };
        while self.claims_to_lead() && began.elapsed() < STEP_DOWN_TIMEOUT {
            let mut candidates = self.voters_up_to_date();
            candidates.retain(|voter| may_lead(*voter));
            // An error means that no voter can lead now; others may have caught up at the next attempt.
            if let Ok(to) = self.transfer_to_any(candidates).await {
                tracing::warn!(%to, "transferring leadership, because this node must rebuild its metadata");
                stepped = SteppedDown::InVain;
            }
            self.within(TRANSFER_RETRY, || !self.claims_to_lead()).await;
        }
        // Callers that wait for entries that will not be applied here must retry on the new leader.
        self.0.barrier.close();
        if self.claims_to_lead() {
            stepped
        } else {
            SteppedDown::Follows
        }
    }

    /// Checks that this node leads a quorum that does not include `node`, as it would have to if `node` were
    /// gone. A voter counts if it responds to a request sent from now on and has flushed all entries that are
    /// committed now, which include everything acknowledged before. A response to a heartbeat alone only
    /// shows that a voter is alive, however far behind it is.
    ///
    /// A voter whose metadata is corrupt counts with its log, as in every other vote; a voter whose log is
    /// corrupt has stopped and does not respond.
    ///
    /// # Errors
    /// The reason why there is no such quorum.
    #[quorumfs_macros::compiled_once]
    pub async fn quorum_without(&self, node: NodeId) -> Result<(), String> {
        if let Some(trouble) = self.trouble() {
            return Err(format!("the leader cannot check this: {trouble}"));
        }
        self.0.network.liveness_epoch.raise();
        let asked = Instant::now();
        let _ = self.0.raft.trigger().heartbeat().await;
        let mut must_hold = None;
        let mut verdict = Ok(());
        self.within(REPLY_TIMEOUT, || {
            verdict = self.count_without(node, asked, &mut must_hold);
            verdict.is_ok() || !self.is_leader()
        })
        .await;
        if !self.is_leader() {
            return Err("the contacted node is no longer the leader".to_string());
        }
        verdict
    }

    /// Checks whether a quorum without `node` has responded since `asked`, and has the entry `must_hold`,
    /// which this sets once.
    fn count_without(
        &self,
        node: NodeId,
        asked: Instant,
        must_hold: &mut Option<LogId>,
    ) -> Result<(), String> {
        let metrics = self.metrics();
        // Everything that earlier leaders acknowledged is committed together with the first entry of this
        // leader.
        let committed = metrics.cluster_committed;
        *must_hold =
            must_hold.or(committed.filter(|id| id.committed_leader_id().term == metrics.current_term));
        let acknowledged = metrics.heartbeat.unwrap_or_default();
        let lives = |id: &NodeId| {
            let at = acknowledged.get(&VoterId(*id)).and_then(|at| at.as_ref());
            *id != node && (*id == self.id() || at.is_some_and(|at| at.elapsed() < asked.elapsed()))
        };
        let is_whole =
            |id: &NodeId| lives(id) && must_hold.is_some() && self.matched_by(*id) >= Some(*must_hold);
        let voter_sets = self.voter_sets();
        let Some(voters) = voter_sets.lacking(is_whole) else {
            return Ok(());
        };
        let living = voters.iter().filter(|id| lives(id)).count();
        let whole = voters.iter().filter(|id| is_whole(id)).count();
        let of = voters.len();
        Err(format!(
            "without this node, {living} of {of} voters are reachable and {whole} have all committed entries, but \
             a majority is required"
        ))
    }
}
