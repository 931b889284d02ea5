//! `/usage`: who uses the space. Counted in this node's own metadata, without a quota.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::routing::get;
use axum::{Extension, Json, Router};
use headers::{CacheControl, HeaderMapExt as _};
use quorumfs_metadata::{CountedTrees, Failure, Usage, View};
use quorumfs_proto::{InodeNumber, Name};
use serde::Serialize;
use tokio::sync::Mutex;

use super::{existing_directory, parts, refusal};
use quorumfs_node_core::node::Node;
use quorumfs_node_gateway::files::error::{ApiError, ErrorBody};
use quorumfs_node_gateway::files::names_of;
use quorumfs_node_gateway::files::path::display;

/// Time for which large trees are not counted again.
const REMEMBERED_FOR: Duration = Duration::from_mins(1);
/// Most sub-directories in an answer.
const LARGEST_MAX: usize = 10_000;

/// The answer for a directory with so many entries of its own is remembered as a whole.
const WIDE_ENTRIES_MIN: u64 = 10_000;

/// What was counted lately.
#[derive(Default)]
pub(super) struct Counted {
    /// When the first of the counts was complete.
    since: Option<Instant>,
    trees: CountedTrees,
    last_wide: Option<(InodeNumber, UsageReport)>,
}

/// Locked during a count: the next request profits from it.
type Remembered = Arc<Mutex<Counted>>;

/// What is below a directory.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub(super) struct DirectoryUsage {
    /// Its name; empty for the root.
    name: String,
    /// Bytes of files, without holes and without the copies on other nodes. Each hard link has an equal share of its file.
    bytes: u64,
    /// Number of everything but directories.
    files: u64,
    /// Number of directories.
    directories: u64,
}

/// The answer of `GET /usage/{path}`.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub(super) struct UsageReport {
    /// The directory itself.
    total: DirectoryUsage,
    /// Its sub-directories, the largest first; at most 10,000.
    largest: Vec<DirectoryUsage>,
}

impl DirectoryUsage {
    fn of(
        name: Option<&Name>,
        Usage {
            bytes,
            files,
            directories,
        }: Usage,
    ) -> DirectoryUsage {
        let name = name.map(|name| display(name.as_bytes())).unwrap_or_default();
        DirectoryUsage {
            name,
            bytes,
            files,
            directories,
        }
    }
}

pub(super) fn routes() -> Router<Arc<Node>> {
    Router::new()
        .route("/usage", get(usage))
        .route("/usage/", get(usage))
        .route("/usage/{*path}", get(usage))
        .layer(Extension(Remembered::default()))
}

/// Returns how much is below a directory, and below each of its sub-directories.
///
/// The figures of large directories are up to a minute old, unless `Cache-Control` has `max-age=0`.
#[utoipa::path(
    get,
    path = "/usage/{path}",
    tag = "files",
    params(("path" = String, Path, description = "The directory; empty for the root")),
    responses(
        (status = 200, description = "Bytes, files and directories", body = UsageReport),
        (status = 400, description = "The path is invalid", body = ErrorBody),
        (status = 404, description = "The directory does not exist", body = ErrorBody),
        (status = 503, description = "There is no leader", body = ErrorBody),
    )
)]
pub(super) async fn usage(
    State(node): State<Arc<Node>>,
    Extension(remembered): Extension<Remembered>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<UsageReport>, ApiError> {
    let path = names_of(&uri)?;
    let wanted = headers
        .typed_get::<CacheControl>()
        .and_then(|wanted| wanted.max_age());
    let age_max = wanted.unwrap_or(REMEMBERED_FOR).min(REMEMBERED_FOR);
    // First, so that those who wait keep no view open.
    let mut counted = remembered.lock_owned().await;
    let (view, directory) = existing_directory(parts(&node)?, &path).await?;
    if counted.since.is_some_and(|since| since.elapsed() >= age_max) {
        *counted = Counted::default();
    }
    let count = quorumfs_runtime::blocking(move || counted.report(&view, directory, path.last())).await;
    count
        .map_err(|failed| ApiError::internal(failed.to_string()))?
        .map(Json)
        .map_err(refusal)
}

impl Counted {
    fn report(
        &mut self,
        view: &View,
        directory: InodeNumber,
        name: Option<&Name>,
    ) -> Result<UsageReport, Failure> {
        if let Some((_, report)) = self.last_wide.as_ref().filter(|(of, _)| *of == directory) {
            return Ok(report.clone());
        }
        let mut largest = Vec::new();
        let total = view.usage(directory, &mut self.trees, |name, usage| {
            largest.push(DirectoryUsage::of(Some(&name), usage));
            if largest.len() == 2 * LARGEST_MAX {
                keep_largest(&mut largest);
            }
        });
        self.since.get_or_insert_with(Instant::now);
        keep_largest(&mut largest);
        let report = UsageReport {
            total: DirectoryUsage::of(name, total?),
            largest,
        };
        if view.attributes(directory)?.size >= WIDE_ENTRIES_MIN {
            self.last_wide = Some((directory, report.clone()));
        }
        Ok(report)
    }
}

fn keep_largest(all: &mut Vec<DirectoryUsage>) {
    all.sort_by(|one, other| (Reverse(one.bytes), &one.name).cmp(&(Reverse(other.bytes), &other.name)));
    all.truncate(LARGEST_MAX);
}
