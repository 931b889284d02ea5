//! Describes the layout for `/layout` and `/metrics`, from this node's table and the members' latest reports. Sends no requests.

use quorumfs_api::membership::{LayoutMember, LayoutView};
use quorumfs_api::metrics::{HardwareReport, RebalanceFigures};
use quorumfs_node_cluster::health::{decode_disk, encode_disk};
use quorumfs_proto::layout::{GROUP_COUNT, LayoutTable, Participation};

use crate::node::{Components, Node};

pub(super) fn layout_view(parts: &Components) -> LayoutView {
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
        }
        .into(),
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
    } = layout_view(parts);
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
            .map(encode_disk)
            .map(decode_disk)
            .collect(),
        zone: own.and_then(|own| own.zone.clone()),
        weight_bytes: own.map_or(0, |own| own.weight_bytes),
        members_out: members.iter().filter(|member| member.state == "out").count(),
        members_in_maintenance: members
            .iter()
            .filter(|member| member.maintenance_s.is_some())
            .count(),
        survives: node.health().survives.unwrap_or_default(),
        cluster_space: parts.space.figures(),
        rebalance: RebalanceFigures {
            groups_to_move: rebalance.groups_to_move,
            bytes_to_move: rebalance.bytes_to_move,
            seconds_to_go: rebalance.seconds_to_go,
            waiting: rebalance.waiting_for.is_some(),
        },
    }
}
