//! `/durability`: the default durability mode of mounts, and the cluster's write-back settings. Later
//! settings appear only in `/settings`.

use axum::Json;
use axum::http::StatusCode;
use quorumfs_api::errors;
use quorumfs_api::files::{DurabilityChange, DurabilityView};
use quorumfs_proto::durability::WriteBackSettings;
use quorumfs_proto::{Durability, FsError, Operation, Query};

use crate::files::access::{Access, Caller, fs_result};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body};

const EVICTION_S_MIN: u32 = *WriteBackSettings::EVICTION_S.start();
const EVICTION_S_MAX: u32 = *WriteBackSettings::EVICTION_S.end();
// The schema of `DurabilityView` accepts only literals as bounds.
const _: () = assert!(EVICTION_S_MIN == 3 && EVICTION_S_MAX == 60);

const EXAMPLE: &str =
    r#"{"durability": "fsync", "eviction_s": 15, "defer_appends": true, "defer_rewrites": true}"#;

/// Returns only the operations that are needed, so that a cluster without the newer settings still accepts a
/// change of the durability mode.
fn operations_of(change: DurabilityChange) -> Result<Vec<Operation>, ApiError> {
    let mut operations = Vec::from_iter(change.durability.map(Operation::SetDurability));
    if change.eviction_s.is_some() || change.defer_appends.is_some() {
        operations.push(Operation::SetWriteBack {
            eviction_s: change.eviction_s.map(valid_eviction_s).transpose()?,
            defers_appends: change.defer_appends,
        });
    }
    operations.extend(change.defer_rewrites.map(Operation::SetDefersRewrites));
    if operations.is_empty() {
        return Err(ErrorCode::InvalidSetting
            .because("the body has no setting")
            .hint(format!("send at least one of the fields of {EXAMPLE}")));
    }
    Ok(operations)
}

fn valid_eviction_s(seconds: i64) -> Result<u32, ApiError> {
    match u32::try_from(seconds) {
        Ok(seconds) if WriteBackSettings::EVICTION_S.contains(&seconds) => Ok(seconds),
        _ => Err(ErrorCode::InvalidSetting
            .because(format!("an eviction time of {seconds} s is out of range"))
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
    responses(
        (status = 200, description = "The settings", body = DurabilityView),
        errors::NoQuorum,
    )
)]
pub(crate) async fn show(caller: Caller) -> Result<Json<DurabilityView>, ApiError> {
    let (durability, write_back, defers_rewrites) = older_settings(&caller.access().await?).await?;
    Ok(Json(DurabilityView {
        durability,
        eviction_s: Some(write_back.eviction_s),
        defer_appends: Some(write_back.defers_appends),
        defer_rewrites: Some(defers_rewrites),
    }))
}

/// Reads the settings that have queries of their own. The last one says whether rewrites are deferred.
pub(super) async fn older_settings(
    access: &Access,
) -> Result<(Durability, WriteBackSettings, bool), ApiError> {
    // A leader of an earlier version does not support these queries.
    let durability = match fs_result(access.query(Query::durability()).await)? {
        Err(FsError::NotSupported) => Durability::Close,
        answer => answer?,
    };
    let write_back = match fs_result(access.query(Query::write_back()).await)? {
        Err(FsError::NotSupported) => WriteBackSettings::UPGRADED,
        answer => answer?,
    };
    let defers_rewrites = match fs_result(access.query(Query::defers_rewrites()).await)? {
        Err(FsError::NotSupported) => false,
        answer => answer?,
    };
    Ok((durability, write_back, defers_rewrites))
}

/// Changes the given settings atomically.
///
/// Running mounts keep their durability mode, but adopt the other settings. Writes through the REST API are
/// always durable when acknowledged.
#[utoipa::path(
    put,
    path = "/durability",
    tag = "files",
    request_body = DurabilityChange,
    responses(
        (status = 204, description = "The settings were changed"),
        (status = 501, description = "Not all nodes support the setting yet"),
        errors::NoQuorum,
    )
)]
pub(crate) async fn set(caller: Caller, body: ReceivedBody) -> Result<StatusCode, ApiError> {
    let operations = operations_of(json_body(body, EXAMPLE)?)?;
    caller.access().await?.apply(operations).await?;
    Ok(StatusCode::NO_CONTENT)
}
