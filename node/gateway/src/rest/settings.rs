//! `/settings`: reads and changes the settings of the cluster, whichever [`quorumfs_proto::settings`]
//! defines.

use axum::Json;
use axum::http::StatusCode;
use quorumfs_api::settings::{ClusterSettingsChange, ClusterSettingsView};
use quorumfs_proto::{Operation, Query};

use crate::files::access::Caller;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body};

/// Serves `GetSettings`.
pub(crate) async fn show(caller: Caller) -> Result<Json<ClusterSettingsView>, ApiError> {
    let access = caller.access().await?;
    let settings = access.query(Query::settings()).await?;
    Ok(Json(settings.into()))
}

/// Serves `ChangeSettings`.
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
    caller.access().await?.apply(operations.collect()).await?;
    Ok(StatusCode::NO_CONTENT)
}
