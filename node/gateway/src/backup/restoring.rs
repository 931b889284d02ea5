//! The routes below `/restores/`, which do for a restore from a backup what its mount cannot.

use axum::Json;
use axum::http::StatusCode;
use percent_encoding::percent_decode_str;
use quorumfs_api::restores::{ReplacedFiles, RestoredDirectory};
use quorumfs_api::transfer::PresentSettings;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::query::FILES_ASKED_MAX;
use quorumfs_proto::{InodeNumber, Operation};
use quorumfs_text::printable;

use super::settings::{facts_of, settings_of};
use crate::dav::{lock_holder, locks_around};
use crate::files::access::{Access, Caller};
use crate::files::conditional::unlocked;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body};
use crate::files::path::decode_names;

/// Serves `GetPresentSettings`.
pub(crate) async fn present_settings(caller: Caller) -> Result<Json<PresentSettings>, ApiError> {
    let access = caller.access().await?;
    let facts = facts_of(&access, InodeNumber::ROOT).await?;
    Ok(Json(PresentSettings {
        settings: settings_of(&access, InodeNumber::ROOT, &facts).await?,
        filesystem: facts.filesystem_id,
    }))
}

/// Serves `CheckReplacedFiles`.
pub(crate) async fn check_replaced_files(caller: Caller, body: ReceivedBody) -> Result<StatusCode, ApiError> {
    let example = r#"{"path": "app", "files": [{"inode": 7, "path": "app/db"}]}"#;
    let request: ReplacedFiles = json_body(body, example)?;
    if request.files.len() > FILES_ASKED_MAX {
        return Err(ErrorCode::InvalidParameter.because(format!("specify at most {FILES_ASKED_MAX} files")));
    }
    let access = caller.access().await?;
    // Each test takes a commit, so the files are tested one by one only if there is a lock at all.
    let has_locks = is_locked(&access, &request.path).await?;
    let mut files = Vec::new();
    for file in request.files {
        let path = percent_decode_str(&file.path).decode_utf8_lossy().into_owned();
        if has_locks && is_locked(&access, &file.path).await? {
            let locks = locks_around(&access, &decode_names(&file.path)?).await?;
            let holder = locks.first().map(|locked| lock_holder(&access, &locked.lock));
            let holder = holder.map_or_default(|holder| format!(" for {}", printable(&holder)));
            let path = printable(&path);
            return Err(ErrorCode::FileInUse
                .because(format!("a WebDAV client has '/{path}' locked{holder}, so nothing was restored"))
                .hint("close the file there, or wait up to an hour for its lock to expire, and repeat the restore"));
        }
        files.push((InodeNumber(file.inode), path));
    }
    access.require_unused(&files).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Whether a WebDAV lock forbids the replacement of the percent-encoded `path`.
async fn is_locked(access: &Access, path: &str) -> Result<bool, ApiError> {
    let condition = unlocked(decode_names(path)?, PathUse::Replaces);
    match access.apply(vec![condition]).await.map_err(ApiError::from) {
        Err(error) if error.code == ErrorCode::Locked => Ok(true),
        applied => applied.map(|_| false),
    }
}

/// Serves `ReviveMountTokens`.
pub(crate) async fn revive_mount_tokens(caller: Caller, body: ReceivedBody) -> Result<StatusCode, ApiError> {
    let RestoredDirectory { original, copy } = json_body(body, r#"{"original": 7, "copy": 4711}"#)?;
    let [original, copy] = [original, copy].map(InodeNumber);
    if original.is_past() || copy.is_past() {
        return Err(ErrorCode::InvalidParameter.because("specify inodes of the live filesystem"));
    }
    let rebind = Operation::RebindScopes(vec![(original, copy)]);
    caller.access().await?.apply(vec![rebind]).await?;
    Ok(StatusCode::NO_CONTENT)
}
