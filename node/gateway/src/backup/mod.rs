//! Backups: streams a snapshot, or its changes since another one, and restores the S3 metadata that such a stream carries.

mod layout;
pub(crate) mod object_metadata;
mod origins;
pub(crate) mod send;

use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouterExt as _};
use utoipa_axum::routes;

use crate::files::Service;

pub(super) fn routes() -> OpenApiRouter<Arc<Service>> {
    let limit = DefaultBodyLimit::max(object_metadata::BODY_BYTES_MAX);
    OpenApiRouter::new()
        .routes(routes!(send::send))
        .routes(routes!(object_metadata::restore_s3_metadata).layer(limit))
}
