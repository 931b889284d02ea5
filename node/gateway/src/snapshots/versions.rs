//! `/versions/{path}`: the earlier versions of a path, and the entries that were deleted from a directory.

use axum::Json;
use axum::http::Uri;
use quorumfs_api::snapshots::{VersionView, VersionsView};
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{Attributes, FileKind, Name};

use super::deleted::{self, Deleted};
use crate::files::access::{Caller, fs_result};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate::display_names;
use crate::files::names_of;
use crate::files::path::joined;
use crate::files::walk::{Depth, WalkEntry};
use crate::rest::list::file_entry;

/// Serves `ListVersions`.
pub(crate) async fn versions(caller: Caller, uri: Uri) -> Result<Json<VersionsView>, ApiError> {
    let path = names_of(&uri)?;
    let depth = match uri.query() {
        None | Some("" | "recursive=false") => Depth::Level,
        Some("recursive=true") => Depth::Tree,
        Some(_) => {
            return Err(ErrorCode::InvalidParameter
                .because("the only parameter is recursive, which is true or false"));
        }
    };
    let access = caller.access().await?;
    let present = fs_result(access.resolve(&path).await)?.ok();
    let view = |snapshot: &Snapshot, entry: WalkEntry| VersionView {
        snapshot: snapshot.into(),
        is_present: (present.as_ref()).is_some_and(|present| is_same_version(present, &entry.attributes)),
        entry: file_entry(&entry),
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
            Box::pin(deleted::search(&access, &path, directory, &all, depth)).await?
        }
        _ => Deleted::default(),
    };
    let versions = found.into_iter().map(|(version, attributes)| {
        let path = joined(&version.path(&path));
        view(&version.snapshot, WalkEntry { path, attributes })
    });
    Ok(Json(VersionsView {
        exists: present.is_some(),
        versions: versions.collect(),
        deleted: lost
            .latest
            .into_iter()
            .map(|seen| view(&seen.snapshot, seen.entry))
            .collect(),
        deleted_total: lost.total,
        deleted_is_partial: lost.is_partial,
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
