//! `/quota/{path}`: reads, sets and removes directory quotas. `/scopes/{path}` removes the other kind of
//! boundary.

use axum::Json;
use axum::http::{StatusCode, Uri};
use quorumfs_api::files::{QuotaRequest, QuotaView};
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::{FsError, InodeNumber, Name, Operation};

use crate::files::access::{Access, Caller};
use crate::files::error::{ApiError, CallError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body};
use crate::files::locate::{self, display_names};
use crate::files::path::FilePath;

/// Returns the path and the inode of the directory that a request names; the root if it has no path.
async fn find(caller: Caller, uri: &Uri) -> Result<(Access, Vec<Name>, InodeNumber), ApiError> {
    let path = match crate::files::path_of(uri) {
        "" => return Ok((caller.access().await?, Vec::new(), InodeNumber::ROOT)),
        path => FilePath::from_url(path)?,
    };
    let access = caller.access().await?;
    let found = locate::find_entry(&access, &path).await?;
    Ok((access, path.names().to_vec(), found.inode))
}

/// Converts the error of a quota call into a response.
fn api_error(error: CallError, path: &[Name]) -> ApiError {
    if error != CallError::Rejected(FsError::NoAttribute) {
        return error.into();
    }
    let message = format!("'/{}' has no quota of its own", display_names(path));
    ErrorCode::NoQuota
        .because(message)
        .hint("set one with `quorumfs quota set` or a PUT request")
}

async fn change(caller: Caller, uri: &Uri, limits: Option<QuotaLimits>) -> Result<StatusCode, ApiError> {
    let (access, path, inode) = find(caller, uri).await?;
    let set = access.set_quota(inode, limits);
    set.await.map_err(|error| api_error(error, &path))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `GetQuota`.
pub(crate) async fn show(caller: Caller, uri: Uri) -> Result<Json<QuotaView>, ApiError> {
    let (access, path, inode) = find(caller, &uri).await?;
    let quota = access.quota(inode);
    let quota = quota.await.map_err(|error| api_error(error, &path))?;
    Ok(Json(quota.into()))
}

/// Serves `SetQuota`.
pub(crate) async fn set(caller: Caller, uri: Uri, body: ReceivedBody) -> Result<StatusCode, ApiError> {
    let QuotaRequest { bytes, inodes } = json_body(body, r#"{"bytes": 107374182400, "inodes": null}"#)?;
    change(caller, &uri, Some(QuotaLimits { bytes, inodes })).await
}

/// Serves `RemoveQuota`.
pub(crate) async fn remove(caller: Caller, uri: Uri) -> Result<StatusCode, ApiError> {
    change(caller, &uri, None).await
}

/// Serves `EndScope`.
pub(crate) async fn end_scope(caller: Caller, uri: Uri) -> Result<StatusCode, ApiError> {
    let (access, path, inode) = find(caller, &uri).await?;
    let path = display_names(&path);
    match access.apply(vec![Operation::EndScope(inode)]).await {
        Ok(_) => Ok(StatusCode::NO_CONTENT),
        Err(CallError::Rejected(FsError::NotEmpty)) => Err(ErrorCode::HasTokens
            .because(format!("'/{path}' still has mount tokens"))
            .hint("revoke them first; `quorumfs token list` shows them")),
        Err(CallError::Rejected(FsError::NoAttribute)) => Err(ErrorCode::NoScope
            .because(format!("there is nothing to forget about '/{path}'"))
            .hint("`quorumfs token forget` lists the directories")),
        Err(error) => Err(error.into()),
    }
}
