//! The snapshot routes: management, version history and restore.
//!
//! Files in snapshots need no routes of their own, because any path may contain `.snapshots/NAME`.

pub(crate) mod catalog;
pub(crate) mod lock;
pub(crate) mod manage;
pub(crate) mod omissions;
pub(crate) mod restore;
pub(crate) mod settings;
pub(crate) mod versions;

use std::sync::Arc;

use axum::Router;
use axum::routing::{get, post, put};

use crate::files::Service;

pub use self::catalog::{named_in as snapshot_named_in, no_snapshot};
pub use self::restore::Unprivileged;

pub(super) fn routes() -> Router<Arc<Service>> {
    Router::new()
        .route("/snapshots", get(manage::list).post(manage::create))
        .route("/snapshots/{name}", get(manage::show).delete(manage::delete))
        .route("/snapshots/{name}/lock", put(lock::lock))
        .route("/snapshot-settings", get(settings::show).put(settings::set))
        .route("/snapshot-schedule", put(manage::set_schedule))
        .route("/snapshot-exclusions", get(omissions::exclusions))
        .route(
            "/snapshot-exclusions/",
            put(omissions::exclude).delete(omissions::include),
        )
        .route(
            "/snapshot-exclusions/{*path}",
            put(omissions::exclude).delete(omissions::include),
        )
        .route("/snapshot-purge", get(omissions::purge_progress))
        .route("/snapshot-purge/", post(omissions::purge))
        .route("/snapshot-purge/{*path}", post(omissions::purge))
        .route("/versions/", get(versions::versions))
        .route("/versions/{*path}", get(versions::versions))
        .route("/restore/", post(restore::restore))
        .route("/restore/{*path}", post(restore::restore))
}
