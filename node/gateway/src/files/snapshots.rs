//! The snapshot routes: management, version history, restore and backup streams.
//!
//! Files in snapshots need no routes of their own, because any path may contain `.snapshots/NAME`.

mod catalog;
mod forecast;
mod layout;
pub(super) mod lock;
pub(super) mod manage;
pub(super) mod object_metadata;
pub(super) mod omissions;
mod origins;
mod pairs;
mod preview;
mod rebuild;
pub(super) mod restore;
mod restore_commands;
pub(super) mod send;
pub(super) mod settings;
mod spared;
mod survey;
pub(super) mod versions;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::{get, post, put};

pub use self::catalog::{named_in as snapshot_named_in, no_snapshot};
pub use self::restore::Unprivileged;
use super::Service;

pub(super) fn routes() -> Router<Arc<Service>> {
    Router::new()
        .route("/snapshots", get(manage::list).post(manage::create))
        .route("/snapshots/{name}", get(manage::show).delete(manage::delete))
        .route("/snapshots/{name}/lock", put(lock::lock))
        .route("/snapshots/{name}/stream", get(send::send))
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
        .route(
            "/s3-metadata/{*path}",
            put(object_metadata::restore_s3_metadata)
                .layer(DefaultBodyLimit::max(object_metadata::BODY_BYTES_MAX)),
        )
        .route("/versions/", get(versions::versions))
        .route("/versions/{*path}", get(versions::versions))
        .route("/restore/", post(restore::restore))
        .route("/restore/{*path}", post(restore::restore))
}
