//! `/disks`: lists, adds, drains and forgets the disks of the responding node. Requests are never forwarded.

use std::path::PathBuf;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use quorumfs_api::endpoints;
use quorumfs_api::nodes::{DiskRequest, LocalDisk, LocalDisks};

use super::{RequestBody, parts};
use quorumfs_node_cluster::config::disk_path;
use quorumfs_node_gateway::files::authorship::{ActNote, Noted};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_shared::node::Node;
use quorumfs_node_storage::DiskError;

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::ListDisks::ROUTE, list)
        .serve(endpoints::AddDisk::ROUTE, add)
        .serve(endpoints::DrainDisk::ROUTE, drain)
        .serve(endpoints::ForgetDisk::ROUTE, forget)
}

/// Serves `ListDisks`.
async fn list(State(node): State<Arc<Node>>) -> Result<Json<LocalDisks>, ApiError> {
    let disks = parts(&node)?
        .context
        .content
        .list()
        .into_iter()
        .map(|disk| LocalDisk {
            path: disk.path.display().to_string(),
            home: disk.is_home,
            state: disk.state.name().into(),
            problem: disk.problem,
            capacity_bytes: disk.capacity_bytes,
            available_bytes: disk.free_bytes,
            stored_bytes: disk.used_bytes,
            chunks: disk.chunks,
            errors: disk.errors,
        });
    Ok(Json(LocalDisks {
        slot: node.own().id.slot,
        disks: disks.collect(),
    }))
}

/// Serves `AddDisk`.
async fn add(State(node): State<Arc<Node>>, body: RequestBody) -> Result<Noted<Json<LocalDisks>>, ApiError> {
    let (path, force) = decode(body)?;
    let note = ActNote::named(format!("{} on node {}", path.display(), node.own().id.slot));
    parts(&node)?
        .disk_manager
        .add(path, force)
        .await
        .map_err(rejection)?;
    Ok(Noted(note, list(State(node)).await?))
}

/// Serves `DrainDisk`.
async fn drain(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Noted<Json<LocalDisks>>, ApiError> {
    let (path, _) = decode(body)?;
    let note = ActNote::named(format!("{} on node {}", path.display(), node.own().id.slot));
    parts(&node)?.disk_manager.drain(path).await.map_err(rejection)?;
    Ok(Noted(note, list(State(node)).await?))
}

/// Serves `ForgetDisk`.
async fn forget(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Noted<Json<LocalDisks>>, ApiError> {
    let (path, force) = decode(body)?;
    let note = ActNote::named(format!("{} on node {}", path.display(), node.own().id.slot));
    parts(&node)?
        .disk_manager
        .forget(path, force)
        .await
        .map_err(rejection)?;
    Ok(Noted(note, list(State(node)).await?))
}

fn decode(body: RequestBody) -> Result<(PathBuf, bool), ApiError> {
    let DiskRequest { path, force } = json_body(body, r#"{"path": "/mnt/disk1"}"#)?;
    let path = disk_path(&path).map_err(|reason| ErrorCode::BadDiskPath.because(reason))?;
    Ok((path, force))
}

fn rejection(error: DiskError) -> ApiError {
    match error {
        DiskError::Unknown(_) => ErrorCode::NoSuchDisk.because(error.to_string()),
        DiskError::Missing(reason) | DiskError::Refused(reason) => ErrorCode::DiskRefused.because(reason),
    }
}
