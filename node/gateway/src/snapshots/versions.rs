//! `/versions/{path}`: the earlier versions of a path, and the entries that were deleted from a directory.

use axum::Json;
use axum::http::Uri;
use quorumfs_api::errors;
use quorumfs_api::snapshots::{VersionView, VersionsView};
use quorumfs_proto::snapshot::{DeletedEntries, DeletedEntry, Snapshot};
use quorumfs_proto::{Attributes, FileKind, Name};

use crate::files::access::{Caller, fs_result};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate::display_names;
use crate::files::names_of;
use crate::files::path::joined;
use crate::files::walk::WalkEntry;
use crate::rest::list::file_entry;

/// Lists the earlier versions of a file or directory, and the entries deleted from a directory.
#[utoipa::path(
    get,
    path = "/versions/{*path}",
    tag = "snapshots",
    params(("path" = String, Path, description = "The file or directory, which may have been deleted; empty for the root")),
    responses(
        (status = 200, description = "The versions", body = VersionsView),
        errors::InvalidRequest,
        (status = 404, description = "The path exists neither now nor in any snapshot"),
        errors::NoQuorum,
    )
)]
pub(crate) async fn versions(caller: Caller, uri: Uri) -> Result<Json<VersionsView>, ApiError> {
    let path = names_of(&uri)?;
    let access = caller.access().await?;
    let present = fs_result(access.resolve(&path).await)?.ok();
    let view = |snapshot: &Snapshot, path: Vec<Name>, attributes: Attributes| VersionView {
        snapshot: snapshot.into(),
        is_present: present
            .as_ref()
            .is_some_and(|present| is_same_version(present, &attributes)),
        entry: file_entry(&WalkEntry {
            path: joined(&path),
            attributes,
        }),
    };
    let all = access.versions(&path, 0).await?;
    let mut found: Vec<_> = all
        .iter()
        .filter_map(|version| Some((version, version.found.clone()?)))
        .collect();
    found.dedup_by(|(_, older), (_, newer)| is_same_version(older, newer));
    let lost = match &present {
        None if found.is_empty() => return Err(in_no_snapshot(&path)),
        Some(directory) if directory.kind == FileKind::Directory => {
            access.deleted(&path, directory.inode).await?
        }
        _ => DeletedEntries::default(),
    };
    let deleted = |entry: DeletedEntry| {
        let below = [Name::of_snapshots(), entry.snapshot.name.clone(), entry.name];
        view(&entry.snapshot, [&path[..], &below].concat(), entry.found)
    };
    Ok(Json(VersionsView {
        exists: present.is_some(),
        versions: found
            .into_iter()
            .map(|(version, found)| view(&version.snapshot, version.path(&path), found))
            .collect(),
        deleted: lost.entries.into_iter().map(deleted).collect(),
        deleted_total: lost.total,
    }))
}

/// Whether both are the same version of a file, from a user's point of view. Always false for directories,
/// which would need a recursive comparison.
pub(super) fn is_same_version(one: &Attributes, other: &Attributes) -> bool {
    let told = |of: &Attributes| (of.inode.in_present(), of.content_version, of.mode, of.uid, of.gid);
    one.kind != FileKind::Directory && told(one) == told(other)
}

pub(super) fn in_no_snapshot(path: &[Name]) -> ApiError {
    ErrorCode::NotFound
        .because(format!("no snapshot contains '/{}'", display_names(path)))
        .hint("paths begin at the root of the filesystem; `quorumfs history DIRECTORY` lists deleted entries")
}
