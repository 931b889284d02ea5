//! `/quota/{path}`: reads, sets and removes directory quotas.

use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::BytesRejection;
use axum::extract::{OriginalUri, State};
use axum::http::StatusCode;
use bytes::Bytes;
use quorumfs_api::errors;
use quorumfs_api::files::{QuotaRequest, QuotaView};
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::{FsError, InodeNumber, Name};

use crate::files::Service;
use crate::files::access::{Access, fs_result};
use crate::files::error::ApiError;
use crate::files::json_body::json_body;
use crate::files::locate::{self, display_names};
use crate::files::path::FilePath;

/// The directory that a request names; the root if it has no path.
struct Named {
    access: Access,
    inode: InodeNumber,
    names: Vec<Name>,
}

impl Named {
    async fn find(service: &Service, uri: &OriginalUri) -> Result<Named, ApiError> {
        let path = match crate::files::path_of(uri) {
            "" => None,
            path => Some(FilePath::from_url(path)?),
        };
        let access = service.access().await?;
        let (inode, names) = match path {
            None => (InodeNumber::ROOT, Vec::new()),
            Some(path) => {
                let found = locate::find_entry(&access, &path).await?;
                (found.inode, path.names().to_vec())
            }
        };
        Ok(Named { access, inode, names })
    }

    /// Converts the error of a quota call into a response.
    fn api_error(&self, error: FsError) -> ApiError {
        match error {
            FsError::NoAttribute => {
                let message = format!("'/{}' has no quota of its own", display_names(&self.names));
                ApiError::not_found("no_quota", message)
                    .hint("set one with `quorumfs quota set` or a PUT request")
            }
            other => other.into(),
        }
    }

    async fn set(&self, limits: Option<QuotaLimits>) -> Result<StatusCode, ApiError> {
        let inode = self.inode;
        let set = self
            .access
            .change(|filesystem| async move { filesystem.set_quota(inode, limits).await });
        fs_result(set.await)?.map_err(|error| self.api_error(error))?;
        Ok(StatusCode::NO_CONTENT)
    }
}

/// Returns a directory's quota and usage.
///
/// An empty path selects the entire filesystem.
#[utoipa::path(
    get,
    path = "/quota/{*path}",
    tag = "files",
    params(("path" = String, Path, description = "The path: percent-encoded names, separated by slashes")),
    responses(
        (status = 200, description = "The quota", body = QuotaView),
        (status = 400, description = "The path is invalid"),
        (status = 404, description = "The path does not exist, or has no quota"),
        (status = 409, description = "The path contains a symbolic link"),
        errors::NoQuorum,
    )
)]
pub(crate) async fn show(
    State(service): State<Arc<Service>>,
    uri: OriginalUri,
) -> Result<Json<QuotaView>, ApiError> {
    let named = Named::find(&service, &uri).await?;
    let inode = named.inode;
    let quota = named
        .access
        .call(|filesystem| async move { filesystem.quota(inode).await });
    let quota = fs_result(quota.await)?.map_err(|error| named.api_error(error))?;
    Ok(Json(quota.into()))
}

/// Sets the quota of a directory tree.
#[utoipa::path(
    put,
    path = "/quota/{*path}",
    tag = "files",
    params(("path" = String, Path, description = "The path: percent-encoded names, separated by slashes")),
    request_body = QuotaRequest,
    responses(
        (status = 204, description = "The quota was set"),
        (status = 400, description = "The path or the body is invalid"),
        errors::NoSuchPath,
        (status = 409, description = "The path is not a directory, or contains a symbolic link"),
        (status = 501, description = "Not all nodes support quotas yet"),
        errors::NoQuorum,
        (status = 507, description = "There are too many quotas"),
    )
)]
pub(crate) async fn set(
    State(service): State<Arc<Service>>,
    uri: OriginalUri,
    body: Result<Bytes, BytesRejection>,
) -> Result<StatusCode, ApiError> {
    let QuotaRequest { bytes, inodes } = json_body(body, r#"{"bytes": 107374182400, "inodes": null}"#)?;
    let named = Named::find(&service, &uri).await?;
    named.set(Some(QuotaLimits { bytes, inodes })).await
}

/// Removes the quota of a directory.
#[utoipa::path(
    delete,
    path = "/quota/{*path}",
    tag = "files",
    params(("path" = String, Path, description = "The path: percent-encoded names, separated by slashes")),
    responses(
        (status = 204, description = "The quota was removed"),
        (status = 400, description = "The path is invalid"),
        (status = 404, description = "The path does not exist, or has no quota"),
        (status = 409, description = "The path is not a directory, or contains a symbolic link"),
        (status = 501, description = "Not all nodes support quotas yet"),
        errors::NoQuorum,
    )
)]
pub(crate) async fn remove(
    State(service): State<Arc<Service>>,
    uri: OriginalUri,
) -> Result<StatusCode, ApiError> {
    Named::find(&service, &uri).await?.set(None).await
}
