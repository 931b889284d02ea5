//! `POST /restore/{path}`: which version comes back, and where. The work is in `rebuild`; it goes on when the client is gone.

use std::sync::Arc;

use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use bytes::Bytes;
use quorumfs_proto::command::Condition;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::snapshot::{Snapshot, SnapshotKind, Version};
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Operation, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::catalog::{SnapshotView, no_snapshot, snapshot_name};
use super::pairs::Pair;
use super::preview::{Preview, RestoreChange};
use super::rebuild::{Directory, Rebuild};
use super::versions::{home_of, in_no_snapshot, is_same_version, path_in};
use crate::files::access::verdict;
use crate::files::dav::PermittedDirectory;
use crate::files::error::{ApiError, CallError, ErrorBody};
use crate::files::json_body::json_body_or_none;
use crate::files::locate::{self, display_names, locate_directory, no_directory};
use crate::files::path::{FilePath, encode_path};
use crate::files::{Service, names_of};

/// Marks a request whose sender is no administrator: it brings back no set-id bits and no capabilities.
#[derive(Clone, Copy, Debug)]
pub struct Unprivileged;

/// What to restore. Without `snapshot` and `at` it is the last version that differs from the present one.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::files) struct RestoreRequest {
    /// The name of the snapshot.
    snapshot: Option<String>,
    /// A time (RFC 3339): the last snapshot up to it.
    at: Option<String>,
    /// A new path for it, from the root, in a directory that exists; its own by default.
    to: Option<String>,
    /// How many names of the path stand before `.snapshots` where the version was seen. It matters after directories were renamed.
    #[schema(maximum = 65535)]
    depth: Option<u16>,
    /// Change nothing, and report what the restore would do.
    #[serde(default)]
    dry_run: bool,
}

/// What a restore has done.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::files) struct Restored {
    /// Where it is now.
    path: String,
    /// Where it came from.
    snapshot: SnapshotView,
    /// Files and directories that came back; the others had not changed.
    entries: u64,
    /// Bytes of these files.
    bytes: u64,
    /// Names that were removed, with all below them, because the snapshot does not have them.
    removed: u64,
    /// The snapshot that has what was at the path before; null if there was nothing.
    replaced_in: Option<SnapshotView>,
    /// Only with `dry_run`: the first 1000 changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    changes: Option<Vec<RestoreChange>>,
}

/// Makes a file, or a directory with all below it, as it was in a snapshot.
///
/// Content is shared, not copied. If something is at the path, a snapshot is made first. `/copies` shows the progress.
#[utoipa::path(
    post,
    path = "/restore/{path}",
    tag = "snapshots",
    params(("path" = String, Path, description = "The file or directory, which need not exist any more; empty for the root")),
    request_body = RestoreRequest,
    responses(
        (status = 200, description = "It is restored", body = Restored),
        (status = 400, description = "The request is invalid", body = ErrorBody),
        (status = 404, description = "No such snapshot has the path", body = ErrorBody),
        (status = 409, description = "Something is in the way, or the request must name a version", body = ErrorBody),
        (status = 413, description = "The body is too large", body = ErrorBody),
        (status = 423, description = "A WebDAV client has locked it", body = ErrorBody),
        (status = 501, description = "Not all nodes support snapshots yet", body = ErrorBody),
        (status = 503, description = "No quorum answered in time", body = ErrorBody),
        (status = 507, description = "There is no space, or a quota is exceeded", body = ErrorBody),
    )
)]
pub(in crate::files) async fn restore(
    State(service): State<Arc<Service>>,
    permitted: Option<Extension<PermittedDirectory>>,
    unprivileged: Option<Extension<Unprivileged>>,
    uri: Uri,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<Restored>, ApiError> {
    let request: RestoreRequest = json_body_or_none(body, r#"{"at": "2026-12-24T18:00:00+01:00"}"#)?;
    let (path, home) = (names_of(&uri)?, home_of(permitted));
    let to = match &request.to {
        Some(to) => FilePath::from_url(&encode_path(to.trim_matches('/').as_bytes()))?
            .names()
            .to_vec(),
        None => path.clone(),
    };
    if !to.starts_with(&home) {
        let message = format!("the token is for /{}/ only", display_names(&home));
        return Err(ApiError::new(StatusCode::FORBIDDEN, "not_permitted", message));
    }
    let access = service.access_to_snapshots().await?;
    let present = verdict(access.resolve(&path).await)?.ok();
    let depth = usize::from(request.depth.unwrap_or(0))
        .max(home.len())
        .min(path.len());
    let version = request.choose(
        access.versions(&path, &path[..depth]).await?,
        &path,
        present.as_ref(),
    )?;
    if to != path && verdict(access.resolve(&to).await)?.is_ok() {
        return Err(
            ApiError::conflict("exists", format!("'/{}' exists", display_names(&to))).hint("name a new path"),
        );
    }
    if request.dry_run {
        let top = Pair {
            // The name of the top is not used.
            name: version.snapshot.name.clone(),
            wanted: version.found,
            other: present.filter(|_| to == path),
        };
        let preview = Preview::of(&access, &to, &top).await?;
        return Ok(Json(Restored {
            path: display_names(&to),
            snapshot: (&version.snapshot).into(),
            entries: preview.entries,
            bytes: preview.bytes,
            removed: preview.removed,
            replaced_in: None,
            changes: Some(preview.changes),
        }));
    }
    let rebuild = Rebuild {
        access,
        listed: service.copies.begin(&path_in(&version, &path), &to)?,
        is_privileged: unprivileged.is_none(),
        linked: Default::default(),
        removed: Default::default(),
    };
    let replaces = to == path && present.is_some();
    let done =
        quorumfs_runtime::spawn(async move { run(rebuild, version, (&to, &home), replaces).await }).await;
    done.map_err(|error| ApiError::internal(format!("a restore failed: {error}")))?
        .map(Json)
}

impl RestoreRequest {
    /// Returns the version that is meant; it has something at the path. `all` begins with the newest.
    fn choose(
        &self,
        all: Vec<Version>,
        path: &[Name],
        present: Option<&Attributes>,
    ) -> Result<Version, ApiError> {
        const HINT: &str = "`quorumfs history PATH` lists the versions, and --at chooses one";
        let missing =
            |message: String| ApiError::new(StatusCode::NOT_FOUND, "no_version", message).hint(HINT);
        if all.iter().all(|version| version.found.is_none()) {
            return Err(in_no_snapshot(path));
        }
        let (mut all, path) = (all.into_iter(), display_names(path));
        let version = match (&self.snapshot, &self.at) {
            (Some(_), Some(_)) => {
                return Err(ApiError::bad_request(
                    "invalid_parameter",
                    "give `snapshot` or `at`, not both",
                ));
            }
            (Some(name), None) => {
                let name = snapshot_name(name.as_bytes())?;
                all.find(|version| version.snapshot.name == name)
                    .ok_or_else(|| no_snapshot(&name))?
            }
            (None, Some(text)) => {
                let at = text.parse::<jiff::Timestamp>();
                let at = at.map_err(|_| {
                    ApiError::bad_request("invalid_parameter", format!("'{text}' is no time as in RFC 3339"))
                })?;
                let found = all.find(|version| counts_from(&version.snapshot).seconds <= at.as_second());
                found.ok_or_else(|| missing(format!("no snapshot is as old as {text}")))?
            }
            (None, None) if present.is_some_and(|present| present.kind == FileKind::Directory) => {
                let message = format!("the directory '/{path}' exists: say to which time it is to go back");
                return Err(ApiError::conflict("version_required", message).hint(HINT));
            }
            (None, None) => {
                let differs =
                    |found: &Attributes| present.is_none_or(|present| !is_same_version(present, found));
                let found = all.find(|version| version.found.as_ref().is_some_and(differs));
                found.ok_or_else(|| {
                    missing(format!(
                        "no snapshot has another version of '/{path}' than the present one"
                    ))
                })?
            }
        };
        match version.found {
            Some(_) => Ok(version),
            None => Err(missing(format!(
                "the snapshot '{}' does not have '/{path}'",
                version.snapshot.name
            ))),
        }
    }
}

/// The automatic snapshot of 18:00 is made a moment later, and is meant by that time.
fn counts_from(snapshot: &Snapshot) -> Timestamp {
    const LATE_S_MAX: i64 = 2;
    let late_s = snapshot.time.seconds.rem_euclid(60);
    match snapshot.kind == SnapshotKind::Automatic && late_s <= LATE_S_MAX {
        true => Timestamp {
            seconds: snapshot.time.seconds - late_s,
            nanoseconds: 0,
        },
        false => snapshot.time,
    }
}

async fn run(
    rebuild: Rebuild,
    version: Version,
    (to, home): (&[Name], &[Name]),
    replaces: bool,
) -> Result<Restored, ApiError> {
    let access = &rebuild.access;
    let unlocked = Condition::Unlocked {
        path: to.to_vec(),
        change: PathUse::Replaces,
        tokens: Vec::new(),
    };
    access.together(vec![Operation::Require(unlocked)]).await?;
    let (replaced_in, other) = match replaces {
        true => (
            Some(
                access
                    .create_dated("-before-restore", SnapshotKind::BeforeRestore)
                    .await?,
            ),
            verdict(access.resolve(to).await)?.ok(),
        ),
        false => (None, None),
    };
    let stopped = |error| stopped(error, &version.snapshot, replaced_in.as_ref());
    let wanted = version.found;
    let top = match to.split_last() {
        None => wanted.map(|wanted| Directory {
            wanted,
            inode: InodeNumber::ROOT,
            present: other,
        }),
        Some((name, above)) => {
            let parent = parent_at(&rebuild, above, home, &version.snapshot).await?;
            rebuild
                .name(
                    parent,
                    Pair {
                        name: name.clone(),
                        wanted,
                        other,
                    },
                )
                .await
                .map_err(stopped)?
        }
    };
    if let Some(top) = top {
        rebuild.tree(top).await.map_err(stopped)?;
    }
    let [entries, bytes] = rebuild.listed.done();
    Ok(Restored {
        path: display_names(to),
        snapshot: (&version.snapshot).into(),
        entries,
        bytes,
        removed: rebuild.removed.into_inner(),
        replaced_in: replaced_in.as_ref().map(SnapshotView::from),
        changes: None,
    })
}

/// Returns the directory at `path`. Those on the way that are gone come back as `snapshot` has them, without their entries.
async fn parent_at(
    rebuild: &Rebuild,
    path: &[Name],
    home: &[Name],
    snapshot: &Snapshot,
) -> Result<InodeNumber, ApiError> {
    let (mut parent, existing) = match locate_directory(&rebuild.access, path).await? {
        locate::Directory::Found(found) => return Ok(found.inode),
        locate::Directory::Missing { nearest, existing } => (nearest.inode, existing),
        locate::Directory::Blocked { at, .. } => {
            return Err(ApiError::conflict(
                "not_a_directory",
                format!("'/{}' is not a directory", display_names(&path[..=at])),
            ));
        }
    };
    for at in existing..path.len() {
        let mut versions = rebuild.access.versions(&path[..=at], home).await?.into_iter();
        let then = versions
            .find(|version| version.snapshot.id == snapshot.id)
            .and_then(|version| version.found);
        let wanted = then.filter(|then| then.kind == FileKind::Directory);
        let made = rebuild
            .name(
                parent,
                Pair {
                    name: path[at].clone(),
                    wanted,
                    other: None,
                },
            )
            .await?;
        parent = made.ok_or_else(|| no_directory(&path[..=at]))?.inode;
    }
    Ok(parent)
}

/// Explains why a restore is not complete.
fn stopped(error: CallError, from: &Snapshot, replaced_in: Option<&Snapshot>) -> ApiError {
    let error = match error {
        CallError::PreconditionResult(FsError::Exists | FsError::NotFound | FsError::Stale) => {
            ApiError::conflict(
                "changed_meanwhile",
                "somebody changed the same names, or deleted the snapshot",
            )
        }
        other => other.into(),
    };
    let back = replaced_in.map(|before| format!("; what was there before is in '{}'", before.name));
    error.hint(format!(
        "the restore may be done in part: remove the cause, and restore the snapshot '{}' again{}",
        from.name,
        back.unwrap_or_default()
    ))
}
