//! `/layout`: shows the layout table, and changes its settings and the members' records.
//!
//! Any node accepts a change and forwards it to the leader. Changes are idempotent, so they are retried across elections.

use std::num::NonZeroU32;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use bytes::Bytes;
use quorumfs_api::errors;
use quorumfs_api::membership::{
    EnableRequest, LayoutView, MaintenanceRequest, RebuildAfterRequest, SetMemberRequest,
};
use quorumfs_wire as wire;
use quorumfs_wire::change_layout_request::Change;
use tonic::{Code, Status};

use super::layout_view::layout_view;
use super::membership::call_leader;
use super::parts;
use crate::node::Node;
use quorumfs_consensus::transport::Peer;
use quorumfs_node_cluster::config::{check_weight, check_zone};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::json_body::{json_body, json_body_or_none};

/// Returns the members' zones, weights and shares of the data, and the progress of a rebalance.
#[utoipa::path(
    get,
    path = "/layout",
    tag = "membership",
    responses(
        (status = 200, description = "The layout as this node knows it", body = LayoutView),
        errors::Starting,
    )
)]
pub(super) async fn show(State(node): State<Arc<Node>>) -> Result<Json<LayoutView>, ApiError> {
    let parts = parts(&node)?;
    parts.rebalancer.refresh().await;
    Ok(Json(layout_view(parts)))
}

/// Gives an upgraded cluster a layout table.
///
/// Data is then rebalanced by weight and zone in the background. This cannot be undone.
#[utoipa::path(
    post,
    path = "/layout/enable",
    tag = "membership",
    request_body = EnableRequest,
    responses(
        (status = 200, description = "The cluster has a layout table", body = LayoutView),
        (status = 400, description = "The body is not empty"),
        (status = 409, description = "Not all members are upgraded"),
        (status = 503, description = "There is no leader, or a voter does not respond"),
    )
)]
pub(super) async fn enable(
    State(node): State<Arc<Node>>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<LayoutView>, ApiError> {
    let EnableRequest {} = json_body_or_none(body, "{}")?;
    forward(&node, 0, Change::Enable(true)).await
}

/// Sets how long a member may be silent before its data is rebuilt on the others.
#[utoipa::path(
    post,
    path = "/layout/rebuild-after",
    tag = "membership",
    request_body = RebuildAfterRequest,
    responses(
        (status = 200, description = "The time was set", body = LayoutView),
        (status = 409, description = "The cluster has no layout table"),
        errors::NoLeader,
    )
)]
pub(super) async fn set_rebuild_after(
    State(node): State<Arc<Node>>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<LayoutView>, ApiError> {
    let RebuildAfterRequest { seconds } =
        json_body(body, r#"{"seconds": 3600}, or {"seconds": null} for never"#)?;
    forward(
        &node,
        0,
        Change::RebuildAfterS(seconds.map_or(0, NonZeroU32::get)),
    )
    .await
}

/// Begins or ends the maintenance of a member, during which its absence causes no rebuild.
#[utoipa::path(
    post,
    path = "/membership/maintenance",
    tag = "membership",
    request_body = MaintenanceRequest,
    responses(
        (status = 200, description = "The maintenance has begun or ended", body = LayoutView),
        (status = 409, description = "There is no such member, or no layout table"),
        errors::NoLeader,
    )
)]
pub(super) async fn set_maintenance(
    State(node): State<Arc<Node>>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<LayoutView>, ApiError> {
    let MaintenanceRequest { slot, seconds } = json_body(body, r#"{"slot": 2, "seconds": 86400}"#)?;
    forward(&node, slot, Change::MaintenanceS(seconds)).await
}

/// Changes the zone or the weight of a member.
///
/// Data is then rebalanced in the background.
#[utoipa::path(
    post,
    path = "/membership/set",
    tag = "membership",
    request_body = SetMemberRequest,
    responses(
        (status = 200, description = "The member was changed", body = LayoutView),
        (status = 409, description = "The change is not allowed"),
        errors::NoLeader,
    )
)]
pub(super) async fn set_member(
    State(node): State<Arc<Node>>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<LayoutView>, ApiError> {
    let SetMemberRequest {
        slot,
        zone,
        weight_bytes,
    } = json_body(body, r#"{"slot": 2, "zone": "attic"}"#)?;
    if zone.is_none() && weight_bytes.is_none() {
        return Err(ApiError::bad_request(
            "no_change",
            "specify `zone`, `weight_bytes` or both",
        ));
    }
    if let Some(Some(zone)) = &zone {
        check_zone(zone).map_err(|reason| ApiError::bad_request("invalid_zone", reason))?;
    }
    if let Some(Some(bytes)) = weight_bytes {
        check_weight(bytes).map_err(|reason| ApiError::bad_request("invalid_weight", reason))?;
    }
    let change = wire::MemberChange {
        sets_zone: zone.is_some(),
        zone: zone.flatten(),
        sets_weight: weight_bytes.is_some(),
        fixed_weight_bytes: weight_bytes.flatten(),
    };
    forward(&node, slot, Change::Member(change)).await
}

/// Has the leader make the change, and returns the resulting layout.
async fn forward(node: &Node, slot: u16, change: Change) -> Result<Json<LayoutView>, ApiError> {
    let ask = |mut leader: Peer| {
        let request = wire::ChangeLayoutRequest {
            slot: slot.into(),
            change: Some(change.clone()),
        };
        async move {
            match leader.change_layout(request).await {
                Err(status) if status.code() == Code::Unimplemented => Err(Status::failed_precondition(
                    "the leader runs an older release: upgrade all nodes first",
                )),
                response => Ok((!response?.get_ref().not_leader).then_some(())),
            }
        }
    };
    call_leader(node, ask).await?;
    let parts = parts(node)?;
    parts.context.catch_up().await.map_err(|reason| {
        ApiError::unavailable(format!(
            "the change was made, but this node cannot show it yet: {reason}"
        ))
    })?;
    parts.rebalancer.refresh().await;
    Ok(Json(layout_view(parts)))
}
