//! `/membership` and `/layout`: the members, and how data is spread over them.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::fields::present;
use crate::health::Survival;

/// A member of the cluster.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MemberView {
    /// The node ID.
    pub slot: u16,
    /// The random ID of the node's data directory, in hexadecimal.
    pub incarnation: String,
    /// The `host:port` of its gRPC service, for nodes and mounts.
    pub grpc_address: String,
    /// The `host:port` of its HTTP service.
    pub http_address: String,
    /// Whether the node is a voter, rather than a learner.
    pub voter: bool,
    /// Whether the node is a learner that is expected to become a voter.
    #[schema(value_type = bool)]
    pub awaits_vote: Option<bool>,
    /// The member's replication lag, in log entries; null unless the responding node is the leader.
    pub behind_entries: Option<u64>,
}

/// The cluster's members and replica count.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MembershipView {
    /// The members, sorted by node ID.
    pub members: Vec<MemberView>,
    /// Number of voters that may fail at the same time while all members work.
    pub failures_tolerated: usize,
    /// The further failures that the cluster survives now, as in its health.
    #[schema(value_type = Survival)]
    pub survives: Option<Survival>,
    /// The configured number of replicas of each chunk.
    pub replicas: u8,
    /// The effective number of replicas: `replicas`, but at least a majority of the voters and at most the
    /// nodes that store data.
    pub replica_count: usize,
    /// The reason why a removal is still pending, or null. Without a layout table, only the leader and the
    /// removal request report it.
    pub removal: Option<String>,
    /// How a removal lowers the replica count or the fault tolerance, or why a new replica count has no
    /// effect. Null in the responses to other requests.
    pub warning: Option<String>,
}

/// The node to add.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddRequest {
    /// The gRPC address (`HOST:PORT`) of a node that is waiting to join.
    pub grpc_address: String,
}

/// The replica count to configure.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplicasRequest {
    /// From 1 to 9. The effective count is at least a majority of the voters.
    #[schema(minimum = 1, maximum = 9)]
    pub replicas: u8,
}

/// The members to remove.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveRequest {
    /// The IDs of the nodes.
    pub slots: BTreeSet<u16>,
    /// Whether to cancel the removal of these nodes instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancel: bool,
    /// Whether the nodes are permanently lost, and should be removed even if some data has no other replica.
    /// Needs a layout table.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_loss: bool,
}

/// The state of a rebalance. Byte counts are estimated from the mean size of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RebalanceProgress {
    /// Placement groups that are not on their final holders.
    pub groups_to_move: usize,
    /// Groups that are being copied now.
    pub groups_moving: usize,
    /// Groups that have too few replicas on members that respond.
    pub groups_degraded: usize,
    /// Bytes that remain to be copied.
    pub bytes_to_move: u64,
    /// Bytes copied since the responding node first saw this rebalance.
    pub bytes_moved: u64,
    /// Estimated seconds until the end; null if unknown.
    pub seconds_to_go: Option<u64>,
    /// Why nothing is being copied, and the remedy; null while the rebalance advances.
    pub waiting_for: Option<String>,
}

/// The time after which the data of a silent member is rebuilt.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RebuildAfterRequest {
    /// The time in seconds, or null for never.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(value_type = Option<u32>, minimum = 1, required)]
    pub seconds: Option<NonZeroU32>,
}

/// A member and the length of its maintenance.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceRequest {
    /// The node ID.
    pub slot: u16,
    /// The length from now, in seconds; 0 ends the maintenance.
    pub seconds: u32,
}

/// A change of a member. Omitted fields keep their values.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[allow(clippy::option_option, reason = "an omitted field differs from null")]
pub struct SetMemberRequest {
    /// The node ID.
    pub slot: u16,
    /// The zone; null makes the member a zone of its own.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    #[schema(value_type = Option<String>)]
    pub zone: Option<Option<String>>,
    /// The weight; null makes it follow the size of the disks, and 0 makes the member a witness.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    #[schema(value_type = Option<u64>)]
    pub weight_bytes: Option<Option<u64>>,
}

/// How the cluster places its data.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct LayoutView {
    /// Whether weights and zones are in effect. If not, data is spread evenly over the voters, and `members`
    /// is empty.
    pub enabled: bool,
    /// The log index of the table's last change; 0 unless `enabled`.
    pub epoch: u64,
    /// The number of replicas that every chunk is assigned now.
    pub replica_count: usize,
    /// How long a member may be silent before its data is rebuilt, in seconds; null for never.
    pub rebuild_after_s: Option<u32>,
    /// The members, sorted by node ID.
    pub members: Vec<LayoutMember>,
    /// The rebalance; null if no data has to move.
    pub rebalance: Option<RebalanceProgress>,
    /// What happens to the data of each member that is silent or in maintenance.
    pub notices: Vec<String>,
    /// The space that one more data node without a zone needs so that the capacity does not fall, because it
    /// would hold a replica of all data. Null if a node of any size would do.
    pub new_node_bytes_min: Option<u64>,
}

/// A member's place in the layout.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[allow(clippy::struct_excessive_bools, reason = "the fields are independent")]
pub struct LayoutMember {
    /// The node ID.
    pub slot: u16,
    /// The zone; null if the member is a zone of its own.
    pub zone: Option<String>,
    /// Whether the member votes.
    pub voter: bool,
    /// Whether the member stores file data only in place of an absent member.
    pub witness: bool,
    /// Whether the member responds to this node.
    pub reachable: bool,
    /// `in`; `out` if its data goes to other members until it returns; or `leaving` if it is being removed.
    pub state: String,
    /// The weight, in proportion to which the member gets data.
    pub weight_bytes: u64,
    /// Whether an administrator has set the weight. Otherwise it is the usable size of the disks.
    pub fixed_weight: bool,
    /// The fraction of all file data of which the member is assigned a replica, from 0 to 1.
    pub share: f64,
    /// The remaining time of its maintenance, in seconds; null if it is not in maintenance.
    pub maintenance_s: Option<u64>,
}

/// Returns the name among `zones` that differs from `zone` only in case, unless `zone` is in use itself.
pub fn other_spelling<'a>(zone: &str, zones: &[&'a str]) -> Option<&'a str> {
    let similar = zones
        .iter()
        .find(|other| other.to_lowercase() == zone.to_lowercase());
    similar.copied().filter(|_| !zones.contains(&zone))
}

/// Refuses another spelling of one of `zones`, because the cluster would take one place for two.
pub fn check_spelling(zone: &str, zones: &[&str]) -> Result<(), String> {
    other_spelling(zone, zones).map_or(Ok(()), |other| {
        Err(format!(
            "the zones {zone} and {other} differ only in case: use {other} for the same place, or choose another name"
        ))
    })
}

/// Refuses `zones` if two of them differ only in case.
pub fn check_spellings(zones: &[&str]) -> Result<(), String> {
    (0..zones.len()).try_for_each(|at| check_spelling(zones[at], &zones[..at]))
}

/// The node that should lead.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TransferRequest {
    /// The node ID. If omitted, the leader chooses the most suitable other voter.
    #[schema(maximum = 65535)]
    pub slot: Option<u16>,
}

/// The result of a leadership transfer.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TransferView {
    /// The node ID of the leader.
    pub leader: u32,
    /// The node ID of the leader before the request; equal to `leader` if that node was the leader already.
    pub previous_leader: u32,
}
