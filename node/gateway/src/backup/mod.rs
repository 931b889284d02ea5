//! Backups: streams a snapshot, or its changes since another one, and restores the S3 metadata that such a stream carries.

mod layout;
pub(crate) mod object_metadata;
mod origins;
pub(crate) mod send;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::{get, put};

use crate::files::Service;

pub(super) fn routes() -> Router<Arc<Service>> {
    Router::new()
        .route("/snapshots/{name}/stream", get(send::send))
        .route(
            "/s3-metadata/{*path}",
            put(object_metadata::restore_s3_metadata)
                .layer(DefaultBodyLimit::max(object_metadata::BODY_BYTES_MAX)),
        )
}
