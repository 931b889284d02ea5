//! Describes the layout for `/layout` and `/metrics`, from this node's table and the members' latest reports. Sends no requests.

use quorumfs_proto::layout::{GROUP_COUNT, LayoutTable, Participation};
use serde::Serialize;

use crate::node::{Components, Node};
use quorumfs_node_leader::rebalance::RebalanceProgress;
use quorumfs_node_status::metrics::hardware::{HardwareReport, RebalanceFigures};

/// How the cluster places its data.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(super) struct LayoutView {
    /// Whether weights and zones are in effect. If not, data is spread evenly over the voters, and `members` is empty.
    enabled: bool,
    /// The log index of the table's last change; 0 unless `enabled`.
    epoch: u64,
    /// The number of replicas that every chunk is assigned now.
    replica_count: usize,
    /// How long a member may be silent before its data is rebuilt, in seconds; null for never.
    rebuild_after_s: Option<u32>,
    /// The members, sorted by node ID.
    members: Vec<LayoutMember>,
    /// The rebalance; null if no data has to move.
    rebalance: Option<RebalanceProgress>,
    /// What happens to the data of each member that is silent or in maintenance.
    notices: Vec<String>,
}

/// A member's place in the layout.
#[derive(Debug, Serialize, utoipa::ToSchema)]
#[allow(clippy::struct_excessive_bools, reason = "the fields are independent")]
pub(super) struct LayoutMember {
    /// The node ID.
    slot: u16,
    /// The zone; null if the member is a zone of its own.
    zone: Option<String>,
    /// Whether the member votes.
    voter: bool,
    /// Whether the member stores file data only in place of an absent member.
    witness: bool,
    /// Whether the member responds to this node.
    reachable: bool,
    /// `in`; `out` if its data goes to other members until it returns; or `leaving` if it is being removed.
    state: &'static str,
    /// The weight, in proportion to which the member gets data.
    weight_bytes: u64,
    /// Whether an administrator has set the weight. Otherwise it is the usable size of the disks.
    fixed_weight: bool,
    /// The fraction of all file data of which the member is assigned a replica, from 0 to 1.
    share: f64,
    /// The remaining time of its maintenance, in seconds; null if it is not in maintenance.
    maintenance_s: Option<u64>,
}

impl LayoutView {
    pub(super) fn of(parts: &Components) -> LayoutView {
        let table = parts.context.placement.enabled_table();
        let table = table.as_deref();
        LayoutView {
            enabled: table.is_some(),
            epoch: table.map_or(0, |table| table.epoch),
            replica_count: parts.context.placement.copies(),
            rebuild_after_s: table.and_then(|table| table.settings.rebuild_after_s()),
            members: table.map(|table| members(parts, table)).unwrap_or_default(),
            rebalance: parts
                .rebalancer
                .progress()
                .filter(|_| !parts.relocations.is_removed()),
            notices: parts.rebalancer.notices(),
        }
    }
}

fn members(parts: &Components, table: &LayoutTable) -> Vec<LayoutMember> {
    let (voters, views) = (parts.context.consensus.voters(), parts.health.members());
    let members = table.members.iter().map(|(&slot, record)| LayoutMember {
        slot,
        zone: record.zone.clone(),
        voter: voters.iter().any(|voter| voter.slot == slot),
        witness: record.is_witness(),
        reachable: views
            .iter()
            .any(|view| view.slot == slot && view.report.is_some()),
        state: match record.participation {
            Participation::In => "in",
            Participation::Out => "out",
            Participation::Leaving => "leaving",
        },
        weight_bytes: record.weight_bytes(),
        fixed_weight: record.fixed_weight_bytes.is_some(),
        share: table.groups.iter().map(|group| group.share(slot)).sum::<f64>() / GROUP_COUNT as f64,
        maintenance_s: parts.rebalancer.maintenance_s(record),
    });
    members.collect()
}

/// Returns the metrics of disks, zones and rebalancing.
pub(super) fn hardware_report(node: &Node, parts: &Components) -> HardwareReport {
    let LayoutView {
        members, rebalance, ..
    } = LayoutView::of(parts);
    let rebalance = rebalance.unwrap_or_default();
    let own = members
        .iter()
        .find(|member| member.slot == parts.context.consensus.id().slot);
    HardwareReport {
        disks: parts
            .context
            .content
            .list()
            .into_iter()
            .map(|disk| quorumfs_node_cluster::health::encode_disk(disk).into())
            .collect(),
        zone: own.and_then(|own| own.zone.clone()),
        weight_bytes: own.map_or(0, |own| own.weight_bytes),
        members_out: members.iter().filter(|member| member.state == "out").count(),
        members_in_maintenance: members
            .iter()
            .filter(|member| member.maintenance_s.is_some())
            .count(),
        survives: node.health().survives,
        cluster_space: parts.space.figures(),
        rebalance: RebalanceFigures {
            groups_to_move: rebalance.groups_to_move,
            bytes_to_move: rebalance.bytes_to_move,
            seconds_to_go: rebalance.seconds_to_go,
            waiting: rebalance.waiting_for.is_some(),
        },
    }
}
