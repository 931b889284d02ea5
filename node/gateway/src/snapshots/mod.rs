//! The snapshot routes: management, version history and restore.
//!
//! Files in snapshots need no routes of their own, because any path may contain `.snapshots/NAME`.

pub(crate) mod catalog;
mod deleted;
pub(crate) mod manage;
pub(crate) mod omissions;
pub(crate) mod restore;
pub(crate) mod versions;

use std::sync::Arc;

use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::files::Service;
use crate::openapi::with_empty_path;

pub use self::catalog::{hidden_snapshot, named_in as snapshot_named_in, no_snapshot};

pub(super) fn routes() -> OpenApiRouter<Arc<Service>> {
    OpenApiRouter::new()
        .routes(routes!(manage::list, manage::create))
        .routes(routes!(manage::show, manage::delete))
        .routes(routes!(manage::set_schedule))
        .routes(routes!(manage::lock))
        .routes(routes!(manage::settings, manage::set_settings))
        .routes(routes!(omissions::exclusions))
        .routes(routes!(omissions::purge_progress))
        .merge(with_empty_path(
            routes!(omissions::exclude, omissions::include),
            &["/"],
        ))
        .merge(with_empty_path(routes!(omissions::purge), &["/"]))
        .merge(with_empty_path(routes!(versions::versions), &["/"]))
        .merge(with_empty_path(routes!(restore::restore), &["/"]))
}
