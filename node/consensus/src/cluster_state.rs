//! The leader and the members, as this node knows them.

use std::collections::BTreeSet;

use openraft::RaftMetrics;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use quorumfs_proto::{ClusterId, Member, NodeId};

use super::Consensus;
use super::types::{LogId, TypeConfig, VoterId, member};
use super::voters::VoterSets;

impl Consensus {
    /// Returns a copy of openraft's metrics, because holding a borrow would block openraft.
    pub(super) fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.0.watched.borrow_watched().clone()
    }

    /// Returns this node's id.
    pub fn id(&self) -> NodeId {
        self.0.id.0
    }

    /// Returns the cluster's ID.
    pub fn cluster(&self) -> ClusterId {
        self.0.options.cluster
    }

    /// Returns the leader, as far as this node knows. A leader that has not recently heard from a quorum
    /// returns `None`.
    pub fn leader(&self) -> Option<Member> {
        let metrics = self.0.watched.borrow_watched();
        let id = metrics.current_leader?;
        if self.has_diverged() || (id == self.0.id && !self.has_quorum(&metrics)) {
            return None;
        }
        Some(member(id, metrics.membership_config.get_node(&id)?))
    }

    /// Whether this node considers itself the leader and has recently heard from a quorum. Another node may
    /// already have been elected; only [`Consensus::barrier`] rules that out.
    pub fn is_leader(&self) -> bool {
        let metrics = self.0.watched.borrow_watched();
        metrics.current_leader == Some(self.0.id) && self.has_quorum(&metrics)
    }

    /// Whether this node was elected and knows of no newer leader, even if it cannot reach any peer.
    pub fn claims_to_lead(&self) -> bool {
        self.0.watched.borrow_watched().current_leader == Some(self.0.id)
    }

    /// Whether a quorum has acknowledged this leader within the time in which others could have elected
    /// another.
    fn has_quorum(&self, metrics: &RaftMetrics<TypeConfig>) -> bool {
        let quorum_ms_max = u128::from(2 * self.0.options.timings.election_ms_max);
        // A single voter records an acknowledgement only with each command, and may be idle for a long time.
        // A newly elected leader has no acknowledgement yet.
        metrics.membership_config.voter_ids().eq([self.0.id])
            || metrics
                .last_quorum_acked
                .as_ref()
                .is_none_or(|acknowledged| acknowledged.elapsed().as_millis() <= quorum_ms_max)
    }

    /// Returns the current term; each term has at most one leader.
    pub fn term(&self) -> u64 {
        self.0.watched.borrow_watched().current_term
    }

    /// Returns the voters: one set, or two during a change. A quorum is a majority of each set.
    pub fn voter_sets(&self) -> VoterSets {
        let membership = self.0.watched.borrow_watched().membership_config.clone();
        VoterSets::of(membership.membership())
    }

    /// Returns the voters of the newest configuration.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.voter_sets().newest()
    }

    /// Returns the number of committed entries that `member` lacks, or `None` if this node is not the leader
    /// or does not replicate to it.
    pub fn lag_of(&self, member: NodeId) -> Option<u64> {
        let committed = self
            .0
            .watched
            .borrow_watched()
            .cluster_committed
            .map_or(0, |id| id.index);
        Some(committed.saturating_sub(self.matched_by(member)?.map_or(0, |id| id.index)))
    }

    /// Returns the last entry that `member` has flushed, if this node replicates to it.
    pub(super) fn matched_by(&self, member: NodeId) -> Option<Option<LogId>> {
        let metrics = self.0.watched.borrow_watched();
        metrics.replication.as_ref()?.get(&VoterId(member)).copied()
    }

    /// Returns the voters and the IDs of all members, both of the same membership.
    pub fn voters_and_members(&self) -> (VoterSets, Vec<NodeId>) {
        let membership = self.0.watched.borrow_watched().membership_config.clone();
        let members = membership.nodes().map(|(id, _)| id.0).collect();
        (VoterSets::of(membership.membership()), members)
    }

    /// Whether `node` is certainly not a member. Only a leader with a quorum can tell: any other node may
    /// have missed its addition, and a removal that is not committed may yet be undone.
    #[quorumfs_macros::compiled_once]
    pub async fn confirms_removal(&self, node: NodeId) -> bool {
        let is_removed = || {
            let metrics = self.0.watched.borrow_watched();
            let membership = &metrics.membership_config;
            membership.get_node(&VoterId(node)).is_none() && *membership.log_id() <= metrics.last_applied
        };
        is_removed() && self.barrier().await.is_ok() && is_removed()
    }

    /// Returns all members, voters and learners.
    pub fn members(&self) -> Vec<Member> {
        let membership = self.0.watched.borrow_watched().membership_config.clone();
        membership.nodes().map(|(id, node)| member(*id, node)).collect()
    }
}
