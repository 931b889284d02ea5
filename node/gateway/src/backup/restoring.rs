//! The routes below `/restores/`, which do for a restore from a backup what its mount cannot.

use axum::Json;
use axum::http::StatusCode;
use percent_encoding::percent_decode_str;
use quorumfs_api::restores::{OverriddenFiles, ReplacedFiles, RestoredDirectory};
use quorumfs_api::snapshots::EndedLock;
use quorumfs_api::transfer::PresentSettings;
use quorumfs_proto::query::FILES_ASKED_MAX;
use quorumfs_proto::{InodeNumber, Operation};

use super::settings::{facts_of, settings_of};
use crate::files::access::Caller;
use crate::files::authorship::{ActNote, Noted};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body};
use crate::files::path::decode_names;
use crate::snapshots::restore::locks::Overridden;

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
    let files = Vec::from_iter(request.files.iter().map(|file| {
        let path = percent_decode_str(&file.path).decode_utf8_lossy();
        (InodeNumber(file.inode), path.into_owned())
    }));
    access.require_unused(&files).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `OverrideLocks`.
pub(crate) async fn override_locks(
    caller: Caller,
    body: ReceivedBody,
) -> Result<Noted<Json<Vec<EndedLock>>>, ApiError> {
    let example = r#"{"path": "app", "files": ["app/db"], "dry_run": false}"#;
    let request: OverriddenFiles = json_body(body, example)?;
    let to = decode_names(&request.path)?;
    let mut files = Vec::new();
    for file in &request.files {
        files.push(decode_names(file)?);
    }
    let access = caller.access().await?;
    let overridden = Overridden::on(&access, &to, &files).await?;
    if !request.dry_run {
        overridden.end(&access).await?;
    }
    let note = if request.dry_run {
        ActNote::Unchanged
    } else {
        ActNote::About {
            subject: String::new(),
            path: Some(to),
        }
    };
    Ok(Noted(note, Json(overridden.describe(&access))))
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
