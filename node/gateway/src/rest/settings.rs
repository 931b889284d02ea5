//! `/settings`: reads and changes the settings of the cluster, whichever [`quorumfs_proto::settings`]
//! defines.

use axum::Json;
use axum::http::StatusCode;
use quorumfs_api::errors;
use quorumfs_api::settings::{ClusterSettingsChange, ClusterSettingsView};
use quorumfs_proto::settings::ClusterSettings;
use quorumfs_proto::{FsError, Operation, Query};

use super::durability::older_settings;
use crate::files::access::{Caller, fs_result, needs_newer_nodes};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body};

/// Returns the settings of the cluster.
#[utoipa::path(
    get,
    path = "/settings",
    tag = "files",
    responses(
        (status = 200, description = "The settings", body = ClusterSettingsView),
        errors::NoQuorum,
    )
)]
pub(crate) async fn show(caller: Caller) -> Result<Json<ClusterSettingsView>, ApiError> {
    let access = caller.access().await?;
    let settings = match fs_result(access.query(Query::settings()).await)? {
        Err(FsError::NotSupported) => {
            let (durability, write_back, defers_rewrites) = older_settings(&access).await?;
            ClusterSettings::from_older(durability, write_back, defers_rewrites)
        }
        reply => reply?,
    };
    Ok(Json(settings.into()))
}

/// Changes the given settings of the cluster atomically.
#[utoipa::path(
    put,
    path = "/settings",
    tag = "files",
    request_body = ClusterSettingsChange,
    responses(
        (status = 204, description = "The settings were changed"),
        (status = 501, description = "Not all nodes support the setting yet"),
        errors::NoQuorum,
    )
)]
pub(crate) async fn set(caller: Caller, body: ReceivedBody) -> Result<StatusCode, ApiError> {
    let change: ClusterSettingsChange = json_body(body, r#"{"eviction_s": 15}"#)?;
    let values = change.validate().map_err(|message| {
        ErrorCode::InvalidSetting
            .because(message)
            .hint("`quorumfs settings` describes the settings")
    })?;
    let operations = values
        .into_iter()
        .map(|(setting, value)| Operation::change_setting(setting, value));
    match fs_result(caller.access().await?.apply(operations.collect()).await)? {
        Ok(_) => Ok(StatusCode::NO_CONTENT),
        Err(FsError::NotSupported) => Err(needs_newer_nodes("these settings")),
        Err(error) => Err(error.into()),
    }
}
