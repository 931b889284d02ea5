//! `/durability`: the default durability mode of mounts, and the cluster's write-back settings.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use bytes::Bytes;
use quorumfs_proto::durability::WriteBackSettings;
use quorumfs_proto::{Durability, FsError, Operation, Query};
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::openapi::schema::AdditionalProperties;
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use crate::files::Service;
use crate::files::access::fs_result;
use crate::files::error::{ApiError, ErrorBody};
use crate::files::json_body::json_body;

const EVICTION_S_MIN: u32 = *WriteBackSettings::EVICTION_S.start();
const EVICTION_S_MAX: u32 = *WriteBackSettings::EVICTION_S.end();
// The schema below accepts only literals as bounds.
const _: () = assert!(EVICTION_S_MIN == 3 && EVICTION_S_MAX == 60);

const EXAMPLE: &str = r#"{"durability": "fsync", "eviction_s": 15, "defer_appends": true}"#;

/// The durability settings of the cluster.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct DurabilityView {
    /// The default mode for mounts without the `durability` option. With `close`, a change is durable when close, mkdir or rename
    /// returns. With `fsync`, it is durable after fsync(2) or within a second.
    #[schema(value_type = String, pattern = "^(close|fsync)$")]
    durability: Durability,
    /// How long a mount may be unresponsive before it loses its write leases, in seconds. Other mounts may wait that long for it.
    #[schema(minimum = 3, maximum = 60)]
    eviction_s: u32,
    /// Whether mounts in `fsync` mode may defer small O_APPEND writes, which makes logging much faster.
    defer_appends: bool,
}

/// The body of a PUT.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DurabilityChange {
    #[serde(default, deserialize_with = "not_null")]
    durability: Option<Durability>,
    #[serde(default, deserialize_with = "not_null")]
    eviction_s: Option<i64>,
    #[serde(default, deserialize_with = "not_null")]
    defer_appends: Option<bool>,
}

// Built from the schema of [`DurabilityView`], so that both have the same field descriptions and bounds.
impl PartialSchema for DurabilityChange {
    fn schema() -> RefOr<Schema> {
        let mut schema = DurabilityView::schema();
        if let RefOr::T(Schema::Object(object)) = &mut schema {
            object.description =
                Some("The settings to change, at least one. The others keep their values.".to_string());
            object.required.clear();
            object.min_properties = Some(1);
            object.additional_properties = Some(Box::new(AdditionalProperties::FreeForm(false)));
        }
        schema
    }
}

impl ToSchema for DurabilityChange {}

/// Rejects `null`, which could mean either "reset" or "keep".
fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

impl DurabilityChange {
    /// Returns only the operations that are needed, so that a cluster without the newer settings still accepts a change of the
    /// durability mode.
    fn into_operations(self) -> Result<Vec<Operation>, ApiError> {
        let mut operations = Vec::from_iter(self.durability.map(Operation::SetDurability));
        if self.eviction_s.is_some() || self.defer_appends.is_some() {
            operations.push(Operation::SetWriteBack {
                eviction_s: self.eviction_s.map(valid_eviction_s).transpose()?,
                defers_appends: self.defer_appends,
            });
        }
        if operations.is_empty() {
            return Err(
                ApiError::bad_request("invalid_setting", "the body has no setting")
                    .hint(format!("send at least one of the fields of {EXAMPLE}")),
            );
        }
        Ok(operations)
    }
}

fn valid_eviction_s(seconds: i64) -> Result<u32, ApiError> {
    match u32::try_from(seconds) {
        Ok(seconds) if WriteBackSettings::EVICTION_S.contains(&seconds) => Ok(seconds),
        _ => Err(ApiError::bad_request(
            "invalid_setting",
            format!("an eviction time of {seconds} s is out of range"),
        )
        .hint(format!(
            "set eviction_s to between {EVICTION_S_MIN} and {EVICTION_S_MAX}"
        ))),
    }
}

/// Returns the default durability mode of mounts and the write-back settings.
#[utoipa::path(
    get,
    path = "/durability",
    tag = "files",
    operation_id = "show_durability",
    responses(
        (status = 200, description = "The settings", body = DurabilityView),
        (status = 503, description = "Timed out waiting for a quorum", body = ErrorBody),
    )
)]
pub(crate) async fn show(State(service): State<Arc<Service>>) -> Result<Json<DurabilityView>, ApiError> {
    let access = service.access().await?;
    // A leader of an earlier version does not support these queries.
    let durability = match fs_result(access.query(Query::durability()).await)? {
        Err(FsError::NotSupported) => Durability::Close,
        answer => answer?,
    };
    let write_back = match fs_result(access.query(Query::write_back()).await)? {
        Err(FsError::NotSupported) => WriteBackSettings::UPGRADED,
        answer => answer?,
    };
    Ok(Json(DurabilityView {
        durability,
        eviction_s: write_back.eviction_s,
        defer_appends: write_back.defers_appends,
    }))
}

/// Changes the given settings atomically.
///
/// Running mounts keep their durability mode, but adopt the other settings. Writes through the REST API are always durable when
/// acknowledged.
#[utoipa::path(
    put,
    path = "/durability",
    tag = "files",
    operation_id = "set_durability",
    request_body = DurabilityChange,
    responses(
        (status = 204, description = "The settings were changed"),
        (status = 400, description = "The body is invalid", body = ErrorBody),
        (status = 413, description = "The body is too large", body = ErrorBody),
        (status = 501, description = "Not all nodes support the setting yet", body = ErrorBody),
        (status = 503, description = "Timed out waiting for a quorum", body = ErrorBody),
    )
)]
pub(crate) async fn set(
    State(service): State<Arc<Service>>,
    body: Result<Bytes, BytesRejection>,
) -> Result<StatusCode, ApiError> {
    let operations = json_body::<DurabilityChange>(body, EXAMPLE)?.into_operations()?;
    fs_result(service.access().await?.apply(operations).await)??;
    Ok(StatusCode::NO_CONTENT)
}
