//! Backups: lets a backup pull a snapshot (`listing`, `fetch`), streams one to a receiver that cannot pull
//! (`send`), and helps to restore the S3 metadata and the settings that they carry.

mod fetch;
mod layout;
mod listing;
pub(crate) mod object_metadata;
mod origins;
mod restoring;
pub(crate) mod send;
mod settings;
mod source;

use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use quorumfs_api::transfer::REQUEST_BYTES_MAX;
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouterExt as _};
use utoipa_axum::routes;

use crate::files::Service;

pub(super) fn routes() -> OpenApiRouter<Arc<Service>> {
    let limit = DefaultBodyLimit::max(object_metadata::BODY_BYTES_MAX);
    OpenApiRouter::new()
        .routes(routes!(send::send))
        .routes(routes!(listing::list_for_backup))
        .routes(routes!(fetch::fetch_for_backup).layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX)))
        .routes(routes!(object_metadata::restore_s3_metadata).layer(limit))
        .routes(routes!(restoring::present_settings))
        .routes(routes!(restoring::check_replaced_files).layer(limit))
        .routes(routes!(restoring::revive_mount_tokens))
}
