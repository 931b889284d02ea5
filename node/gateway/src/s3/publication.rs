//! `/public-buckets/{path}` of the REST API: makes a directory a public S3 bucket, or private again.
//! `/status` lists the public buckets.

use axum::http::{StatusCode, Uri};
use quorumfs_proto::limits::PUBLIC_BUCKETS_MAX;
use quorumfs_proto::{FsError, InodeNumber, Name, Operation};

use super::public::blocked_at;
use super::syntax::key::bucket_name;
use crate::files::access::{Access, Caller, fs_result};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate::display_names;
use crate::files::path::FilePath;
use crate::files::path_of;
use crate::rest::list::no_directory;

async fn change(access: &Access, path: &FilePath, is_public: bool) -> Result<StatusCode, ApiError> {
    let operation = Operation::SetPublic {
        path: path.names().to_vec(),
        is_public,
    };
    let Err(error) = fs_result(access.apply(vec![operation]).await)? else {
        return Ok(StatusCode::NO_CONTENT);
    };
    Err(match error {
        FsError::NotFound | FsError::NotDirectory => no_directory(path.names()),
        FsError::NoAttribute => ErrorCode::NotPublic
            .because(format!("'/{}' is not public", display_names(path.names())))
            .hint("`quorumfs public list` shows the public buckets"),
        FsError::Exists => ErrorCode::NameInUse
            .because(format!(
                "another public bucket is called '{}', and a URL names only the bucket",
                path.split().1
            ))
            .hint("rename the directory, or remove the other from `quorumfs public list`"),
        FsError::TooBig => ErrorCode::TooManyBuckets
            .because(format!("{PUBLIC_BUCKETS_MAX} buckets are public already"))
            .hint("remove one with `quorumfs public remove`"),
        other => other.into(),
    })
}

/// Serves `PublishBucket`.
pub(crate) async fn publish(caller: Caller, uri: Uri) -> Result<StatusCode, ApiError> {
    let path = FilePath::from_url(path_of(&uri))?;
    let access = caller.access().await?;
    if !path
        .names()
        .iter()
        .all(|name| bucket_name(name.as_bytes()).is_ok())
    {
        return Err(ErrorCode::InvalidPath
            .because("a public bucket must be an ordinary directory with a UTF-8 path")
            .hint("to publish a snapshot, copy it first"));
    }
    // This also has a mount commit the directory, if it has only just created it.
    access
        .find_directory(path.names())
        .await?
        .ok_or_else(|| no_directory(path.names()))?;
    require_unblocked(&access, path.names()).await?;
    change(&access, &path, true).await
}

/// Rejects a publication that would serve nothing.
async fn require_unblocked(access: &Access, path: &[Name]) -> Result<(), ApiError> {
    let lookup = access.object(InodeNumber::ROOT, path.to_vec()).await?;
    let Some(depth) = blocked_at(access, &lookup).await? else {
        return Ok(());
    };
    let message = format!(
        "the bucket '/{}' has a public access block",
        display_names(&path[..depth])
    );
    Err(ErrorCode::PublicAccessBlocked
        .because(message)
        .hint("to publish it anyway, first run `aws s3api delete-public-access-block --bucket BUCKET`"))
}

/// Serves `WithdrawBucket`.
pub(crate) async fn withdraw(caller: Caller, uri: Uri) -> Result<StatusCode, ApiError> {
    let path = FilePath::from_url(path_of(&uri))?;
    change(&caller.access().await?, &path, false).await
}
