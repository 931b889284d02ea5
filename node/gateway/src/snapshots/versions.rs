//! `/versions/{path}`: the earlier versions of a path, and the entries that were deleted from a directory.

use std::cmp::Reverse;

use axum::Json;
use axum::http::Uri;
use quorumfs_api::snapshots::{VersionView, VersionsView};
use quorumfs_api::time::rfc3339;
use quorumfs_proto::snapshot::{Snapshot, Version};
use quorumfs_proto::{Attributes, FileKind, Name};

use super::authors::Writers;
use super::deleted::{self, Deleted};
use crate::files::access::{Caller, fs_result};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate::display_names;
use crate::files::names_of;
use crate::files::path::joined;
use crate::files::walk::{Depth, WalkEntry};
use crate::rest::list::file_entry;

/// A version that exists, and the path of which it is one.
struct Found<'a> {
    version: &'a Version,
    path: &'a [Name],
    attributes: &'a Attributes,
}

impl<'a> Found<'a> {
    fn of(version: &'a Version, path: &'a [Name]) -> Option<Found<'a>> {
        let attributes = version.found.as_ref()?;
        Some(Found {
            version,
            path,
            attributes,
        })
    }
}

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
        former_path: None,
        by: None,
        removed_at: None,
    };
    let all = access.versions(&path, 0).await?;
    let former = access.former_versions(&path, 0, &all).await?;
    let own = all.iter().filter_map(|version| Found::of(version, &path));
    let renamed = former
        .iter()
        .filter_map(|former| Found::of(&former.version, &former.path));
    let mut found = Vec::from_iter(own.chain(renamed));
    found.sort_by_key(|found| Reverse(found.version.snapshot.id));
    found.dedup_by(|older, newer| is_same_version(older.attributes, newer.attributes));
    let lost = match &present {
        None if found.is_empty() => return Err(in_no_snapshot(&path)),
        Some(directory) if directory.kind == FileKind::Directory => {
            Box::pin(deleted::search(&access, &path, directory, &all, depth)).await?
        }
        _ => Deleted::default(),
    };
    let writers = Writers::new(&access);
    let mut versions = Vec::new();
    for found in found {
        let by = Box::pin(writers.of(found.path, found.attributes, &found.version.snapshot)).await?;
        let entry = WalkEntry {
            path: joined(&found.version.path(found.path)),
            attributes: found.attributes.clone(),
        };
        versions.push(VersionView {
            former_path: (found.path != &path[..]).then(|| display_names(found.path)),
            by,
            ..view(&found.version.snapshot, entry)
        });
    }
    let deleted = lost.latest.into_iter().map(|seen| {
        let (by, time) = seen.removal.by.unzip();
        VersionView {
            by,
            removed_at: time.map(rfc3339),
            ..view(&seen.snapshot, seen.entry)
        }
    });
    Ok(Json(VersionsView {
        exists: present.is_some(),
        versions,
        deleted: deleted.collect(),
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
