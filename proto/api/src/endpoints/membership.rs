//! The endpoints of members and their layout.

use super::declaration::endpoints;
use super::description::{NO_LEADER, STARTING};
use crate::membership::{
    AddRequest, LayoutView, MaintenanceRequest, MembershipView, RebuildAfterRequest, RemoveRequest,
    ReplicasRequest, SetMemberRequest, TransferRequest, TransferView,
};
use crate::nodes::NodeView;

endpoints! {
    tag: "membership";

    /// Returns the status of every member.
    ListNodes {
        route: Get "/nodes",
        requires: Cluster(Read),
        response: Vec<NodeView>,
        statuses: [200 => "All members, sorted by node ID", STARTING],
    }

    /// Returns the members' zones, weights and shares of the data, and the progress of a rebalance.
    GetLayout {
        route: Get "/layout",
        requires: Cluster(Read),
        response: LayoutView,
        statuses: [200 => "The layout as this node knows it", STARTING],
    }

    /// Sets how long a member may be silent before its data is rebuilt on the others.
    SetRebuildAfter<'a> {
        route: Post "/layout/rebuild-after",
        requires: Cluster(Admin),
        body: &'a RebuildAfterRequest,
        response: LayoutView,
        statuses: [200 => "The time was set", 409 => "The cluster has no layout table", NO_LEADER],
    }

    /// Begins or ends the maintenance of a member, during which its absence causes no rebuild.
    SetMaintenance<'a> {
        route: Post "/membership/maintenance",
        requires: Cluster(Admin),
        body: &'a MaintenanceRequest,
        response: LayoutView,
        statuses: [
            200 => "The maintenance has begun or ended",
            409 => "There is no such member, or no layout table",
            NO_LEADER,
        ],
    }

    /// Changes the zone or the weight of a member.
    ///
    /// Data is then rebalanced in the background.
    ChangeMember<'a> {
        route: Post "/membership/set",
        requires: Cluster(Admin),
        body: &'a SetMemberRequest,
        response: LayoutView,
        statuses: [200 => "The member was changed", 409 => "The change is not allowed", NO_LEADER],
    }

    /// Returns the members of the cluster.
    GetMembership {
        route: Get "/membership",
        requires: Cluster(Read),
        response: MembershipView,
        statuses: [200 => "All members, sorted by node ID", STARTING],
    }

    /// Adds a node that is waiting to join.
    ///
    /// The node joins as a learner. If the cluster needs another voter, it is promoted once it has all its
    /// data.
    AddMember<'a> {
        route: Post "/membership/add",
        requires: Cluster(Admin),
        body: &'a AddRequest,
        response: MembershipView,
        statuses: [
            202 => "The node is a learner now",
            409 => "The change is not allowed",
            422 => "No node is reachable at the address",
            NO_LEADER,
        ],
    }

    /// Removes members, or cancels their removal.
    ///
    /// Their data is first re-replicated to the remaining nodes. The members are then removed and can be
    /// stopped.
    ///
    /// - 200: the members were removed. If `removal` is not null, the remaining nodes are still fetching the
    ///   latest writes; keep the removed nodes' data directories until it is null.
    /// - 202: the removal is still in progress. Repeat the request to see its progress.
    ///
    /// Without a layout table, an odd number of voters must remain, a new removal replaces a pending one, and
    /// the request must be repeated after an election.
    RemoveMembers<'a> {
        route: Post "/membership/remove",
        requires: Cluster(Admin),
        body: &'a RemoveRequest,
        response: MembershipView,
        statuses: [
            200 => "The members were removed",
            202 => "The members will be removed once their data has been re-replicated",
            409 => "The change is not allowed",
            NO_LEADER,
        ],
    }

    /// Sets the number of replicas of each chunk.
    ///
    /// Replicas are created or deleted in the background; `/recovery/status` shows the progress.
    SetReplicas<'a> {
        route: Post "/membership/replicas",
        requires: Cluster(Admin),
        body: &'a ReplicasRequest,
        response: MembershipView,
        statuses: [200 => "The replica count was set", NO_LEADER],
    }

    /// Transfers leadership to another voter.
    ///
    /// For one hour, the new leader does not transfer leadership automatically because of priority or
    /// latency. Naming the current leader succeeds, and starts that hour again.
    TransferLeader<'a> {
        route: Post "/membership/transfer-leader",
        requires: Cluster(Admin),
        body: &'a TransferRequest,
        response: TransferView,
        statuses: [
            200 => "The node is the leader",
            409 => "The node is not a voter, or cannot lead now; nothing was changed",
            503 => "There is no leader, or the node did not take over",
        ],
    }
}
