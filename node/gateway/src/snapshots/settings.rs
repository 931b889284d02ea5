//! `/snapshot-settings`: daily locks, the cap on space, and the rights of mounts.
//!
//! These are not part of the schedule, because older clients replace the entire schedule and would reset them.

use axum::Json;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use bytes::Bytes;
use quorumfs_api::errors;
use quorumfs_api::snapshots::{NewSnapshotSettings, SnapshotSettingsView};
use quorumfs_proto::snapshot::{SettingsChange, SnapshotAction, SnapshotSettings};
use quorumfs_proto::{FsError, Query};

use crate::files::access::Caller;
use crate::files::error::ApiError;
use crate::files::json_body::json_body;

/// Returns the snapshot settings.
#[utoipa::path(
    get,
    path = "/snapshot-settings",
    tag = "snapshots",
    responses(
        (status = 200, description = "The settings", body = SnapshotSettingsView),
        errors::Unsupported,
        errors::NoQuorum,
    )
)]
pub(crate) async fn show(caller: Caller) -> Result<Json<SnapshotSettingsView>, ApiError> {
    let access = caller.access_to("snapshot settings").await?;
    Ok(Json(
        access.query(Query::snapshot_details()).await?.settings.into(),
    ))
}

/// Changes the snapshot settings.
#[utoipa::path(
    put,
    path = "/snapshot-settings",
    tag = "snapshots",
    request_body = NewSnapshotSettings,
    responses(
        (status = 204, description = "The settings were changed"),
        errors::InvalidRequest,
        errors::Unsupported,
        errors::NoQuorum,
    )
)]
pub(crate) async fn set(caller: Caller, body: Result<Bytes, BytesRejection>) -> Result<StatusCode, ApiError> {
    let new: NewSnapshotSettings = json_body(body, r#"{"lock_days": 7, "cap_percent": 20}"#)?;
    let access = caller.access_to("snapshot settings").await?;
    let action = SnapshotAction::ChangeSettings(SettingsChange {
        lock_days: new.lock_days,
        cap_percent: new.cap_percent,
        mounts_may_delete: new.mounts_may_delete,
    });
    match access.change_snapshots(action).await? {
        Err(FsError::Range) => Err(
            ApiError::bad_request("invalid_settings", "a setting is out of range").hint(format!(
                "daily snapshots can be locked for 0 to {} days, and a cap is 1 to 100 percent",
                SnapshotSettings::LOCK_DAYS_MAX
            )),
        ),
        set => Ok(set.map(|_| StatusCode::NO_CONTENT)?),
    }
}
