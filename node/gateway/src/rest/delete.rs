//! `DELETE /upload/{path}`: removes a file, a link or an empty directory.

use axum::extract::Request;
use axum::http::StatusCode;
use quorumfs_api::errors;
use quorumfs_proto::FsError;
use quorumfs_proto::path_lock::PathUse;

use crate::files::access::{Caller, changed_each_time, fs_result};
use crate::files::conditional::{Entry, Guard};
use crate::files::error::ApiError;
use crate::files::locate::{self, display_names};
use crate::files::path::FilePath;

/// The maximum number of attempts when concurrent changes interfere.
const ATTEMPTS_MAX: usize = 8;

/// Removes a file, a link or an empty directory.
#[utoipa::path(
    delete,
    path = "/upload/{*path}",
    tag = "files",
    params(("path" = String, Path, description = "The path: percent-encoded names, separated by slashes")),
    responses(
        (status = 204, description = "The entry was removed"),
        (status = 400, description = "The path is invalid"),
        errors::NoSuchPath,
        (status = 409, description = "The directory is not empty, or the path contains a symbolic link"),
        (status = 412, description = "A precondition failed"),
        (status = 423, description = "The path is locked by a WebDAV client"),
        (status = 501, description = "Not all nodes support preconditions yet"),
        errors::NoQuorum,
    )
)]
pub(crate) async fn delete(caller: Caller, request: Request) -> Result<StatusCode, ApiError> {
    let path = FilePath::from_url(crate::files::path_of(request.uri()))?;
    let guard = Guard::of(request.headers());
    drop(request);
    let access = caller.access().await?;
    let (parents, _) = path.split();
    for _ in 0..ATTEMPTS_MAX {
        let found = locate::find_entry(&access, &path).await?;
        let parent = access.resolve(parents).await?.inode;
        let entry = Entry {
            path: path.names().to_vec(),
            parent,
            found: Some(found),
        };
        let mut operations = guard.requirements(&access, &entry, PathUse::Removes)?;
        operations.push(entry.unlinking());
        match fs_result(access.apply(operations).await)? {
            Ok(_) => return Ok(StatusCode::NO_CONTENT),
            Err(FsError::NotEmpty) => return Err(not_empty(&path)),
            Err(FsError::NotFound | FsError::IsDirectory | FsError::NotDirectory | FsError::Stale) => {}
            Err(other) => return Err(other.into()),
        }
    }
    Err(changed_each_time())
}

fn not_empty(path: &FilePath) -> ApiError {
    let message = format!("the directory '{}' is not empty", display_names(path.names()));
    ApiError::conflict("directory_not_empty", message)
        .hint("to delete it recursively, use `quorumfs rm -r` or WebDAV")
}
