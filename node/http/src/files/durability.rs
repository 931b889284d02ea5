//! `/durability`: when the changes of a mount are durable, unless it says otherwise.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use bytes::Bytes;
use quorumfs_proto::{Durability, FsError, Operation, Query};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Service;
use super::access::verdict;
use super::error::{ApiError, ErrorBody};
use super::json_body::json_body;

/// The durability of mounts without the option `durability`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct DurabilityView {
    /// `close`: a change is durable when its call returns. `fsync`: with fsync(2), or within a second.
    #[schema(value_type = String, pattern = "^(close|fsync)$")]
    durability: Durability,
}

/// Returns the durability of mounts that do not choose one.
#[utoipa::path(
    get,
    path = "/durability",
    tag = "files",
    operation_id = "show_durability",
    responses(
        (status = 200, description = "The setting", body = DurabilityView),
        (status = 503, description = "No quorum answered in time", body = ErrorBody),
    )
)]
pub(super) async fn show(State(service): State<Arc<Service>>) -> Result<Json<DurabilityView>, ApiError> {
    let durability = match verdict(service.access().await?.ask(Query::durability()).await)? {
        // The leader runs an earlier program.
        Err(FsError::NotSupported) => Durability::Close,
        answer => answer?,
    };
    Ok(Json(DurabilityView { durability }))
}

/// Sets the durability of mounts that do not choose one.
///
/// Those that are mounted keep theirs. What REST changes is always durable when it is answered.
#[utoipa::path(
    put,
    path = "/durability",
    tag = "files",
    operation_id = "set_durability",
    request_body = DurabilityView,
    responses(
        (status = 204, description = "It is set"),
        (status = 400, description = "The body is invalid", body = ErrorBody),
        (status = 413, description = "The body is too large", body = ErrorBody),
        (status = 501, description = "Not all nodes know the setting yet", body = ErrorBody),
        (status = 503, description = "No quorum answered in time", body = ErrorBody),
    )
)]
pub(super) async fn set(
    State(service): State<Arc<Service>>,
    body: Result<Bytes, BytesRejection>,
) -> Result<StatusCode, ApiError> {
    let DurabilityView { durability } = json_body(body, r#"{"durability": "fsync"}"#)?;
    let set = vec![Operation::SetDurability(durability)];
    let access = service.access().await?;
    verdict(
        access
            .change(|filesystem| async move { filesystem.together(set).await })
            .await,
    )??;
    Ok(StatusCode::NO_CONTENT)
}
