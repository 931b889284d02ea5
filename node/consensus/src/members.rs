//! Raft membership changes. The `membership` module of `node/cluster` decides when a change is safe.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, EntryPayload, Membership, Precondition};
use quorumfs_proto::{Addresses, Member, NodeId};

use super::error::ProposeError;
use super::types::{LogId, TypeConfig, VoterId, nodes_of};
use super::{Consensus, named_leader};

impl Consensus {
    /// Adds a node that gets the log but does not vote. Returns when the node is a learner, not when it has
    /// caught up.
    #[quorumfs_macros::compiled_once]
    pub async fn add_learner(&self, member: Member) -> Result<(), ProposeError> {
        let added = self
            .0
            .raft
            .add_learner(VoterId(member.id), member.addresses, false);
        added.await.map(drop).map_err(membership_error)
    }

    /// Makes exactly these nodes the voters, by a joint change. Each must be a learner or voter. The former
    /// voters become learners, except those whose slot has a new incarnation.
    #[quorumfs_macros::compiled_once]
    pub async fn change_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), ProposeError> {
        let voters: BTreeSet<VoterId> = voters.into_iter().map(VoterId).collect();
        // openraft would skip the joint configuration if the old and new majorities always overlap. That
        // protects the log, but chunk quorums and placement also follow the voter sets, and must cover the
        // old voters until the change is committed.
        let current = self.metrics().membership_config;
        let mut nodes = BTreeMap::from_iter(current.nodes().map(|(id, node)| (*id, node.clone())));
        let mut last = *current.log_id();
        if let [old] = &current.membership().get_joint_config()[..]
            && *old != voters
        {
            let joint = vec![old.clone(), voters.clone()];
            last = Some(self.append_membership(joint, nodes.clone(), last).await?);
        }
        // An old incarnation must go in the same entry. As a learner, it could not be told from a new one.
        for old in current.voter_ids().filter(|old| !voters.contains(old)) {
            if nodes
                .keys()
                .any(|other| *other != old && other.0.slot == old.0.slot)
            {
                nodes.remove(&old);
            }
        }
        self.append_membership(vec![voters], nodes, last).await.map(drop)
    }

    /// Commits a membership, provided that the previous one is still that of the entry `last`.
    async fn append_membership(
        &self,
        voters: Vec<BTreeSet<VoterId>>,
        nodes: BTreeMap<VoterId, Addresses>,
        last: Option<LogId>,
    ) -> Result<LogId, ProposeError> {
        let membership = Membership::new(voters, nodes).map_err(|error| ProposeError::Unavailable {
            reason: error.to_string(),
        })?;
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id: last,
        };
        let appended = self
            .0
            .raft
            .append_membership(membership, EntryPayload::Blank, [unchanged]);
        Ok(appended.await.map_err(membership_error)?.log_id)
    }

    /// Completes an interrupted change of the voters, if there is one. A change takes two log entries, and a
    /// leader that fails between them leaves the cluster in the joint configuration.
    #[quorumfs_macros::compiled_once]
    pub async fn finish_change(&self) -> Result<(), ProposeError> {
        let sets = self.voter_sets();
        if sets.are_changing() {
            self.change_voters(sets.newest()).await
        } else {
            Ok(())
        }
    }

    /// Waits until every command that was admitted before the call has been applied or has failed. New
    /// commands wait meanwhile.
    #[quorumfs_macros::compiled_once]
    pub async fn drain_proposals(&self) {
        drop(self.0.admission.acquire_many(self.0.admission_units).await);
    }

    /// Records new addresses for these members.
    #[quorumfs_macros::compiled_once]
    pub async fn set_addresses(&self, members: Vec<Member>) -> Result<(), ProposeError> {
        // openraft warns against `SetNodes` because a different node may be at the new address. It is safe
        // here: each message names its receiver, and other nodes reject it.
        self.change_members(ChangeMembers::SetNodes(nodes_of(members)))
            .await
    }

    /// Removes these learners.
    #[quorumfs_macros::compiled_once]
    pub async fn remove_learners(&self, learners: BTreeSet<NodeId>) -> Result<(), ProposeError> {
        let learners = learners.into_iter().map(VoterId).collect();
        self.change_members(ChangeMembers::RemoveNodes(learners)).await
    }

    fn change_members(
        &self,
        change: ChangeMembers<VoterId, Addresses>,
    ) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            self.0
                .raft
                .change_membership(change, true)
                .await
                .map(drop)
                .map_err(membership_error)
        })
    }
}

fn membership_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => ProposeError::NotLeader {
            leader: named_leader(&forward),
        },
        error => ProposeError::Unavailable {
            reason: error.to_string(),
        },
    }
}
