//! `/snapshot-settings`: daily locks, the cap on space, and the rights of mounts.
//!
//! These are not part of the schedule, because older clients replace the entire schedule and would reset them.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use bytes::Bytes;
use quorumfs_proto::snapshot::{SettingsChange, SnapshotAction, SnapshotSettings};
use quorumfs_proto::{FsError, Query};
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

use crate::files::Service;
use crate::files::access::fs_result;
use crate::files::error::{ApiError, ErrorBody};
use crate::files::json_body::json_body;

/// The snapshot settings.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct SnapshotSettingsView {
    /// The number of days for which the schedule locks each daily snapshot; 0 for no locks.
    lock_days: u16,
    /// The percentage of the capacity that automatic snapshots may retain; null for no cap.
    cap_percent: Option<u8>,
    /// Whether root on a mount may delete automatic and before-restore snapshots.
    mounts_may_delete: bool,
}

impl From<SnapshotSettings> for SnapshotSettingsView {
    fn from(settings: SnapshotSettings) -> Self {
        SnapshotSettingsView {
            lock_days: settings.lock_days,
            cap_percent: settings.cap_percent,
            mounts_may_delete: settings.mounts_may_delete,
        }
    }
}

/// A change of the snapshot settings. Omitted settings keep their values.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewSnapshotSettings {
    /// The number of days for which the schedule locks each daily snapshot; 0 for no locks. Existing locks are never shortened.
    #[schema(maximum = 366)]
    lock_days: Option<u16>,
    /// The percentage of the capacity that automatic snapshots may retain; null removes the cap.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<u8>, minimum = 1, maximum = 100)]
    cap_percent: Option<Option<u8>>,
    /// Whether root on a mount may delete automatic and before-restore snapshots.
    mounts_may_delete: Option<bool>,
}

/// Distinguishes a field that is null from one that is omitted.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(field: D) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

/// Returns the snapshot settings.
#[utoipa::path(
    get,
    path = "/snapshot-settings",
    tag = "snapshots",
    responses(
        (status = 200, description = "The settings", body = SnapshotSettingsView),
        (status = 501, description = "Not all nodes support this yet", body = ErrorBody),
        (status = 503, description = "Timed out waiting for a quorum", body = ErrorBody),
    )
)]
pub(crate) async fn show(
    State(service): State<Arc<Service>>,
) -> Result<Json<SnapshotSettingsView>, ApiError> {
    let access = service.access_to_snapshots().await?;
    access.require_space_level("snapshot settings")?;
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
        (status = 400, description = "The request is invalid", body = ErrorBody),
        (status = 413, description = "The body is too large", body = ErrorBody),
        (status = 501, description = "Not all nodes support this yet", body = ErrorBody),
        (status = 503, description = "Timed out waiting for a quorum", body = ErrorBody),
    )
)]
pub(crate) async fn set(
    State(service): State<Arc<Service>>,
    body: Result<Bytes, BytesRejection>,
) -> Result<StatusCode, ApiError> {
    let new: NewSnapshotSettings = json_body(body, r#"{"lock_days": 7, "cap_percent": 20}"#)?;
    let access = service.access_to_snapshots().await?;
    access.require_space_level("snapshot settings")?;
    let action = SnapshotAction::ChangeSettings(SettingsChange {
        lock_days: new.lock_days,
        cap_percent: new.cap_percent,
        mounts_may_delete: new.mounts_may_delete,
    });
    match fs_result(access.change_snapshots(action).await)? {
        Err(FsError::Range) => Err(
            ApiError::bad_request("invalid_settings", "a setting is out of range").hint(format!(
                "daily snapshots can be locked for 0 to {} days, and a cap is 1 to 100 percent",
                SnapshotSettings::LOCK_DAYS_MAX
            )),
        ),
        set => Ok(set.map(|_| StatusCode::NO_CONTENT)?),
    }
}
