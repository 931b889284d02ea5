//! `/usage`, `/quotas` and `/snapshots/{name}/space`: space per directory. It is computed from this node's
//! local metadata.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::{Extension, Json};
use headers::{CacheControl, HeaderMapExt as _};
use quorumfs_api::endpoints;
use quorumfs_api::files::{DirectoryQuota, DirectoryUsage, UsageReport};
use quorumfs_api::snapshots::{RetainedInDirectory, SnapshotSpaceReport};
use quorumfs_metadata::{CountedTrees, Failure, Usage, View};
use quorumfs_node_gateway::snapshots::{hidden_snapshot, no_snapshot, snapshot_named_in};
use quorumfs_proto::{InodeNumber, Name};
use tokio::sync::Mutex;

use super::{blocking, current_view, existing_directory, parts, refusal};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_gateway::files::{Gateway, Rights, names_of};
use quorumfs_node_shared::node::Node;

/// How long the totals of large trees are cached.
const CACHE_TTL: Duration = Duration::from_mins(1);
/// The maximum number of subdirectories in a response.
const LARGEST_MAX: usize = 10_000;

/// The complete report is cached for the most recently counted directory with at least this many direct
/// entries.
const WIDE_ENTRIES_MIN: u64 = 10_000;

/// Recently computed totals.
#[derive(Default)]
pub(super) struct UsageCache {
    /// The time at which the oldest cached total was computed.
    since: Option<Instant>,
    trees: CountedTrees,
    last_wide: Option<(InodeNumber, UsageReport)>,
}

/// The lock is held while counting, so that concurrent requests reuse the result.
pub(super) type SharedCache = Arc<Mutex<UsageCache>>;

fn named(name: Option<&Name>, usage: Usage) -> DirectoryUsage {
    DirectoryUsage {
        name: name.map(|name| display(name.as_bytes())).unwrap_or_default(),
        bytes: usage.bytes,
        files: usage.files,
        directories: usage.directories,
    }
}

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::GetUsage::ROUTE, usage)
        .serve(endpoints::ListQuotas::ROUTE, quotas)
        .serve(endpoints::GetSnapshotSpace::ROUTE, snapshot_space)
        .layer((Extension(SharedCache::default()), Extension(ScanLock::default())))
}

/// Serves `GetUsage`.
async fn usage(
    State(node): State<Arc<Node>>,
    Extension(cache): Extension<SharedCache>,
    Extension(gateway): Extension<Gateway>,
    Extension(rights): Extension<Rights>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<UsageReport>, ApiError> {
    let path = names_of(&uri)?;
    let wanted = headers
        .typed_get::<CacheControl>()
        .and_then(|wanted| wanted.max_age());
    let age_max = wanted.unwrap_or(CACHE_TTL).min(CACHE_TTL);
    let reader = rights.user().cloned();
    gateway.require_listable(rights, &path).await?;
    // Lock first, so that waiting requests do not hold a metadata view open.
    let mut counted = cache.lock_owned().await;
    let (view, directory) = existing_directory(parts(&node)?, &path).await?;
    if counted.since.is_some_and(|since| since.elapsed() >= age_max) {
        *counted = UsageCache::default();
    }
    // The cached totals include what a user may not list.
    let own = reader.map(|reader| UsageCache {
        trees: CountedTrees::for_reader(reader),
        ..UsageCache::default()
    });
    blocking(move || {
        { own }
            .as_mut()
            .unwrap_or(&mut counted)
            .report(&view, directory, path.last())
    })
    .await?
    .map(Json)
    .map_err(refusal)
}

impl UsageCache {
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
            largest.push(named(Some(&name), usage));
            if largest.len() == 2 * LARGEST_MAX {
                keep_largest(&mut largest);
            }
        });
        self.since.get_or_insert_with(Instant::now);
        keep_largest(&mut largest);
        let report = UsageReport {
            total: named(name, total?),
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

/// Serves `ListQuotas`.
async fn quotas(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    Extension(rights): Extension<Rights>,
    uri: Uri,
) -> Result<Json<Vec<DirectoryQuota>>, ApiError> {
    let path = names_of(&uri)?;
    let depth = path.len();
    if depth > 0 {
        gateway.require_listable(rights.clone(), &path).await?;
    }
    let (view, top) = existing_directory(parts(&node)?, &path).await?;
    let list = move || {
        let found = view.quotas_below(top, path)?.into_iter();
        Ok(Vec::from_iter(found.map(|(path, quota)| {
            (path, view.has_quota(quota.directory), quota)
        })))
    };
    let mut visible = Vec::new();
    for (path, has_quota, quota) in blocking(list).await?.map_err(refusal)? {
        if !rights.is_restricted() || gateway.is_listable(rights.clone(), depth, &path).await? {
            let (path, quota) = (display(&joined(&path)), quota.into());
            visible.push(DirectoryQuota {
                path,
                has_quota,
                quota,
            });
        }
    }
    Ok(Json(visible))
}

/// The maximum number of directories in a response.
const DIRECTORIES_MAX: usize = 50;

/// Lets only one scan of a snapshot run at a time, because it can take long.
pub(super) type ScanLock = Arc<Mutex<()>>;

/// Serves `GetSnapshotSpace`.
async fn snapshot_space(
    State(node): State<Arc<Node>>,
    Extension(scan_lock): Extension<ScanLock>,
    Extension(rights): Extension<Rights>,
    uri: Uri,
) -> Result<Json<SnapshotSpaceReport>, ApiError> {
    let name = snapshot_named_in(&uri)?;
    // Lock first, so that waiting requests do not hold a metadata view open.
    let scanning = scan_lock.lock_owned().await;
    let view = current_view(parts(&node)?).await?;
    let id = match view.snapshots().find(|snapshot| snapshot.name == name) {
        Some(snapshot) if Some(snapshot.time) < rights.horizon => return Err(hidden_snapshot(&name)),
        Some(snapshot) => snapshot.id,
        None => return Err(no_snapshot(&name)),
    };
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
