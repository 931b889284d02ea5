//! `/layout`: shows the layout table, and changes its settings and the members' records.
//!
//! Any node accepts a change and forwards it to the leader. Changes are idempotent, so they are retried
//! across elections.

use std::num::NonZeroU32;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use quorumfs_api::endpoints;
use quorumfs_api::membership::{
    LayoutMember, LayoutView, MaintenanceRequest, RebuildAfterRequest, SetMemberRequest,
};
use quorumfs_api::metrics::{HardwareReport, RebalanceFigures};
use quorumfs_planner::balance::newcomer_holds_everything;
use quorumfs_proto::layout::{GROUP_COUNT, LayoutTable, Participation};

use super::leader::call_leader;
use super::{RequestBody, parts};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_cluster::config::{check_weight, check_zone};
use quorumfs_node_cluster::replication::report::encode_disk;
use quorumfs_node_gateway::files::authorship::{ActNote, Noted};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_shared::node::{Components, Node};
use quorumfs_node_status::members::disk_summary;

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::GetLayout::ROUTE, show)
        .serve(endpoints::SetRebuildAfter::ROUTE, set_rebuild_after)
        .serve(endpoints::SetMaintenance::ROUTE, set_maintenance)
        .serve(endpoints::ChangeMember::ROUTE, set_member)
}

/// Serves `GetLayout`.
async fn show(State(node): State<Arc<Node>>) -> Result<Json<LayoutView>, ApiError> {
    let parts = parts(&node)?;
    parts.rebalancer.refresh().await;
    Ok(Json(layout_view(parts)))
}

/// Serves `SetRebuildAfter`.
async fn set_rebuild_after(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Json<LayoutView>, ApiError> {
    let RebuildAfterRequest { seconds } =
        json_body(body, r#"{"seconds": 3600}, or {"seconds": null} for never"#)?;
    forward(node, AdminRequest::SetRebuildAfter(seconds)).await
}

/// Serves `SetMaintenance`.
async fn set_maintenance(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Noted<Json<LayoutView>>, ApiError> {
    let MaintenanceRequest { slot, seconds } = json_body(body, r#"{"slot": 2, "seconds": 86400}"#)?;
    let seconds = NonZeroU32::new(seconds);
    let note = ActNote::named(slot);
    Ok(Noted(
        note,
        forward(node, AdminRequest::SetMaintenance { slot, seconds }).await?,
    ))
}

/// Serves `ChangeMember`.
async fn set_member(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Noted<Json<LayoutView>>, ApiError> {
    let SetMemberRequest {
        slot,
        zone,
        weight_bytes,
    } = json_body(body, r#"{"slot": 2, "zone": "attic"}"#)?;
    if zone.is_none() && weight_bytes.is_none() {
        return Err(ErrorCode::NoChange.because("specify `zone`, `weight_bytes` or both"));
    }
    if let Some(Some(zone)) = &zone {
        check_zone(zone).map_err(|reason| ErrorCode::InvalidZone.because(reason))?;
    }
    if let Some(Some(bytes)) = weight_bytes {
        check_weight(bytes).map_err(|reason| ErrorCode::InvalidWeight.because(reason))?;
    }
    let request = AdminRequest::SetMember {
        slot,
        zone,
        fixed_weight_bytes: weight_bytes,
    };
    let note = ActNote::named(slot);
    Ok(Noted(note, forward(node, request).await?))
}

/// Has the leader make the change, and returns the resulting layout.
async fn forward(node: Arc<Node>, request: AdminRequest) -> Result<Json<LayoutView>, ApiError> {
    call_leader(&node, request).await??;
    parts(&node)?.context.catch_up().await.map_err(|reason| {
        ApiError::unavailable(format!(
            "the change was made, but this node cannot show it yet: {reason}"
        ))
    })?;
    show(State(node)).await
}

/// Describes the layout from this node's table and the members' latest reports. Sends no requests.
fn layout_view(parts: &Components) -> LayoutView {
    let table = parts.context.placement.enabled_table();
    let table = table.as_deref();
    LayoutView {
        enabled: table.is_some(),
        epoch: table.map_or(0, |table| table.epoch),
        replica_count: parts.context.placement.copies(),
        rebuild_after_s: table.and_then(|table| table.settings.rebuild_after_s()),
        members: table.map(|table| members(parts, table)).unwrap_or_default(),
        rebalance: if parts.relocations.is_removed() {
            None
        } else {
            parts.rebalancer.progress()
        },
        notices: parts.rebalancer.notices(),
        new_node_bytes_min: table.and_then(|table| new_node_bytes_min(parts, table)),
    }
}

fn new_node_bytes_min(parts: &Components, table: &LayoutTable) -> Option<u64> {
    let replicas = parts.context.placement.replicas();
    let voter_count = parts.context.consensus.voters().len();
    newcomer_holds_everything(table, replicas, voter_count).then(|| parts.space.figures().capacity_bytes)
}

fn members(parts: &Components, table: &LayoutTable) -> Vec<LayoutMember> {
    let voters = parts.context.consensus.voters();
    let views = parts.health.members();
    let members = table.members.iter().map(|(&slot, record)| LayoutMember {
        slot,
        zone: record.zone.clone(),
        voter: voters.iter().any(|voter| voter.slot == slot),
        witness: record.is_witness(),
        reachable: views
            .iter()
            .any(|view| view.id.slot == slot && view.report.is_some()),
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
            .map(disk_summary)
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
