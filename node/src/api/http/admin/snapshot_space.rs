//! `/snapshots/{name}/space`: the directories whose data a snapshot retains.
//!
//! The scan can take long, so it reads this node's metadata instead of querying the leader, and only one runs at a time.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::{Extension, Json};
use quorumfs_api::errors;
use quorumfs_api::snapshots::{RetainedInDirectory, SnapshotSpaceReport};
use tokio::sync::Mutex;

use super::{blocking, current_view, parts, refusal};
use crate::node::Node;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::path::display;
use quorumfs_node_gateway::snapshots::{no_snapshot, snapshot_named_in};

/// The maximum number of directories in a response.
const DIRECTORIES_MAX: usize = 50;

pub(super) type ScanLock = Arc<Mutex<()>>;

/// Returns the space that a snapshot retains, by directory.
#[utoipa::path(
    get,
    path = "/snapshots/{name}/space",
    tag = "snapshots",
    params(("name" = String, Path, description = "The name of the snapshot")),
    responses(
        (status = 200, description = "The retained bytes", body = SnapshotSpaceReport),
        (status = 400, description = "The name is invalid"),
        errors::NoSuchSnapshot,
        errors::NoLeader,
    )
)]
pub(super) async fn space(
    State(node): State<Arc<Node>>,
    Extension(scan_lock): Extension<ScanLock>,
    uri: Uri,
) -> Result<Json<SnapshotSpaceReport>, ApiError> {
    let name = snapshot_named_in(&uri)?;
    // Lock first, so that waiting requests do not hold a metadata view open.
    let scanning = scan_lock.lock_owned().await;
    let view = current_view(parts(&node)?).await?;
    let id = view
        .snapshots()
        .find(|snapshot| snapshot.name == name)
        .ok_or_else(|| no_snapshot(&name))?
        .id;
    let scan = blocking(move || {
        // The scan continues if the client disconnects, and so must the lock.
        let _scanning = scanning;
        view.retaining_directories(id, DIRECTORIES_MAX)
    });
    let found = scan.await?.map_err(refusal)?;
    let directories = Vec::from_iter(found.into_iter().map(|directory| {
        RetainedInDirectory {
            path: directory
                .path
                .map(|path| display(path.strip_prefix(b"/").unwrap_or(&path))),
            unique_bytes: directory.bytes,
            shared_bytes: directory.shared_bytes,
        }
    }));
    Ok(Json(SnapshotSpaceReport {
        unique_bytes: directories.iter().map(|directory| directory.unique_bytes).sum(),
        shared_bytes: directories.iter().map(|directory| directory.shared_bytes).sum(),
        directories,
    }))
}
