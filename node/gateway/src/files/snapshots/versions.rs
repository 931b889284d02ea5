//! `/versions/{path}`: what a path was, and what a directory has lost.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use quorumfs_proto::snapshot::{DeletedEntries, DeletedEntry, Snapshot, Version};
use quorumfs_proto::{Attributes, FileKind, Name, Query};
use serde::Serialize;
use utoipa::ToSchema;

use super::catalog::SnapshotView;
use crate::files::access::{Access, verdict};
use crate::files::dav::PermittedDirectory;
use crate::files::error::{ApiError, ErrorBody};
use crate::files::list::{FileEntry, file_entry};
use crate::files::locate::display_names;
use crate::files::path::joined;
use crate::files::walk::WalkEntry;
use crate::files::{Service, names_of};

/// A file or directory as a snapshot has it.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::files) struct VersionView {
    /// The last snapshot that has it so.
    snapshot: SnapshotView,
    /// Its path leads through `.snapshots`; there it can be read.
    entry: FileEntry,
    /// Whether the file is still so.
    is_present: bool,
}

/// The past of a path.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::files) struct VersionsView {
    /// Whether there is something at the path now.
    exists: bool,
    /// The newest first: each version of a file once, a directory for each snapshot.
    versions: Vec<VersionView>,
    /// What the directory had, and has no more by that name: the last 1,000, the latest first.
    deleted: Vec<VersionView>,
    /// The number of all that it has lost.
    deleted_total: u64,
}

/// Returns the earlier versions of a file or directory, and what was deleted in a directory.
#[utoipa::path(
    get,
    path = "/versions/{path}",
    tag = "snapshots",
    params(("path" = String, Path, description = "The file or directory, which need not exist any more; empty for the root")),
    responses(
        (status = 200, description = "The versions", body = VersionsView),
        (status = 400, description = "The request is invalid", body = ErrorBody),
        (status = 404, description = "The path does not exist, and is in no snapshot", body = ErrorBody),
        (status = 501, description = "Not all nodes support snapshots yet", body = ErrorBody),
        (status = 503, description = "No quorum answered in time", body = ErrorBody),
    )
)]
pub(in crate::files) async fn versions(
    State(service): State<Arc<Service>>,
    permitted: Option<Extension<PermittedDirectory>>,
    uri: Uri,
) -> Result<Json<VersionsView>, ApiError> {
    let (path, access) = (names_of(&uri)?, service.access_to_snapshots().await?);
    let present = verdict(access.resolve(&path).await)?.ok();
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
    let all = access.versions(&path, &home_of(permitted)).await?;
    let mut found: Vec<_> = all
        .iter()
        .filter_map(|version| Some((version, version.found.clone()?)))
        .collect();
    found.dedup_by(|(_, older), (_, newer)| is_same_version(older, newer));
    let lost = match &present {
        None if found.is_empty() => return Err(in_no_snapshot(&path)),
        Some(directory) if directory.kind == FileKind::Directory => {
            let mut deleted = access.ask(Query::deleted(directory.inode)).await?;
            let mut verdicts = HashMap::new();
            for entry in std::mem::take(&mut deleted.entries) {
                let id = entry.snapshot.id;
                let is_visible = match verdicts.get(&id) {
                    Some(is_visible) => *is_visible,
                    None => *verdicts
                        .entry(id)
                        .or_insert(access.may_see(directory.inode, id).await?),
                };
                match is_visible {
                    true => deleted.entries.push(entry),
                    false => deleted.total -= 1,
                }
            }
            deleted
        }
        _ => DeletedEntries::default(),
    };
    let deleted = |DeletedEntry {
                       name,
                       snapshot,
                       found,
                   }| {
        view(
            &snapshot,
            [&path[..], &[Name::of_snapshots(), snapshot.name.clone(), name]].concat(),
            found,
        )
    };
    Ok(Json(VersionsView {
        exists: present.is_some(),
        versions: found
            .into_iter()
            .map(|(version, found)| view(&version.snapshot, path_in(version, &path), found))
            .collect(),
        deleted: lost.entries.into_iter().map(deleted).collect(),
        deleted_total: lost.total,
    }))
}

impl Access {
    /// Returns `path` in each snapshot, the newest first, as far as those of the directory `home` show it.
    pub(super) async fn versions(&self, path: &[Name], home: &[Name]) -> Result<Vec<Version>, ApiError> {
        let mut versions = self
            .ask(Query::versions(path.to_vec(), home.len() as u16))
            .await?;
        if self.home.is_some() {
            for version in versions.iter_mut().filter(|version| version.found.is_some()) {
                let directory = self
                    .resolve(&path[..path.len().min(version.depth.into())])
                    .await?;
                if !self.may_see(directory.inode, version.snapshot.id).await? {
                    version.found = None;
                }
            }
        }
        Ok(versions)
    }
}

/// Returns the directory that a request must not leave.
pub(super) fn home_of(permitted: Option<Extension<PermittedDirectory>>) -> Vec<Name> {
    permitted
        .map(|Extension(PermittedDirectory(home))| home)
        .unwrap_or_default()
}

/// Returns the path by which `version` of `path` can be read.
pub(super) fn path_in(version: &Version, path: &[Name]) -> Vec<Name> {
    let (above, below) = path.split_at(path.len().min(version.depth.into()));
    [
        above,
        &[Name::of_snapshots(), version.snapshot.name.clone()],
        below,
    ]
    .concat()
}

/// Whether a person would call the two one version of a file. Of a directory that cannot be told without a look at all below it.
pub(super) fn is_same_version(one: &Attributes, other: &Attributes) -> bool {
    let told = |of: &Attributes| (of.inode.in_present(), of.content_version, of.mode, of.uid, of.gid);
    one.kind != FileKind::Directory && told(one) == told(other)
}

/// Creates a 404.
pub(super) fn in_no_snapshot(path: &[Name]) -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "not_found", format!("no snapshot has '/{}'", display_names(path)))
        .hint("paths begin at the root of the filesystem; `quorumfs history` of a directory shows what was deleted in it")
}
