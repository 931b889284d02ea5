//! `/upload/{path}`: POST and PUT store a file, and DELETE removes a file, a link or an empty directory.

use axum::Json;
use axum::extract::Request;
use axum::http::header::{
    CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, LOCATION,
};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use quorumfs_api::files::{MODE_HEADER, MTIME_HEADER, StoredFile};
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{FsError, Timestamp};

use crate::files::access::{Caller, changed_each_time, fs_result};
use crate::files::conditional::{self, Entry, Guard};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::idempotency::{KEY_BYTES_MAX, Lookup, Subject};
use crate::files::locate::{self, display_names};
use crate::files::path::{FilePath, display};
use crate::files::store::{Parents, Stored, Upload};
use crate::files::times::parse_seconds;

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Marks a response that was replayed from the idempotency cache.
const IDEMPOTENCY_REPLAYED: HeaderName = HeaderName::from_static("idempotency-replayed");

/// Serves `Upload`.
pub(crate) async fn upload(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let path = FilePath::from_url(crate::files::path_of(request.uri()))?;
    let guard = Guard::of(request.headers());
    let (stored, is_replayed) = store(caller, request, &path, guard, Parents::Created).await?;
    let replayed = is_replayed.then_some([(IDEMPOTENCY_REPLAYED, "true")]);
    Ok((replayed, created(&path, &stored)).into_response())
}

/// Stores the body of `request` at `path`. Also returns whether the result was replayed from the idempotency
/// cache.
pub(crate) async fn store(
    caller: Caller,
    request: Request,
    path: &FilePath,
    guard: Guard,
    parents: Parents,
) -> Result<(Stored, bool), ApiError> {
    let (head, body) = request.into_parts();
    let headers = head.headers;
    reject_unsupported(&headers)?;
    let announced_bytes = content_length(&headers)?;
    let key = idempotency_key(&headers)?;
    let access = caller.access().await?;

    let subject = Subject {
        path: path.to_bytes(),
        size_bytes: announced_bytes,
    };
    // A replayed response is only for those who could have received the first.
    let rights = &access.caller.rights;
    let key = key.map(|key| {
        format!(
            "{:?} {:?} {key}",
            rights.user().map(|user| user.uid),
            rights.limited_to
        )
    });
    let pending = match key
        .map(|key| access.caller.service.idempotency.begin(&key, subject))
        .transpose()?
    {
        None => None,
        Some(Lookup::New(pending)) => Some(pending),
        Some(Lookup::Done(stored)) => return Ok((stored, true)),
    };
    let upload = Upload {
        access,
        path: path.clone(),
        wants_absent: conditional::wants_absent(&headers),
        parents,
        guard,
        mtime: client_mtime(&headers),
        mode: client_mode(&headers)?,
        announced_bytes,
    };
    let stored = upload.run(body).await?;
    if let Some(pending) = pending {
        pending.complete(stored.clone());
    }
    Ok((stored, false))
}

pub(crate) fn created(path: &FilePath, stored: &Stored) -> Response {
    let bytes = path.to_bytes();
    let tag = conditional::etag(&stored.attributes);
    let body = StoredFile {
        path: display(&bytes),
        size: stored.attributes.size,
        inode: stored.attributes.inode.0,
        etag: tag.clone(),
        sha256: stored.sha256.map(|sha256| sha256.to_string()),
        path_encoded: std::str::from_utf8(&bytes).is_err().then(|| path.encoded()),
    };
    let headers = [(ETAG, tag), (LOCATION, format!("/download/{}", path.encoded()))];
    (StatusCode::CREATED, headers, Json(body)).into_response()
}

/// Rejects requests whose body would be stored differently than the client expects.
pub(super) fn reject_unsupported(headers: &HeaderMap) -> Result<(), ApiError> {
    let media_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if media_type.is_some_and(|media_type| {
        media_type
            .trim_start()
            .to_ascii_lowercase()
            .starts_with("multipart/")
    }) {
        return Err(ErrorCode::Multipart
            .because("multipart forms are not supported: the body must be the content of the file")
            .hint("with curl, use -T FILE or --data-binary @FILE instead of -F"));
    }
    if headers.contains_key(CONTENT_RANGE) {
        return Err(
            ErrorCode::PartialUpload.because("Content-Range is not supported; upload the complete file")
        );
    }
    Ok(())
}

/// Returns the modification time that the client supplied, if any.
pub(crate) fn client_mtime(headers: &HeaderMap) -> Option<Timestamp> {
    parse_seconds(headers.get(MTIME_HEADER)?.to_str().ok()?)
}

/// Returns the permissions that the client supplied, if any.
pub(crate) fn client_mode(headers: &HeaderMap) -> Result<Option<u16>, ApiError> {
    let invalid =
        || ErrorCode::InvalidHeader.because(format!("{MODE_HEADER} must be an octal number up to 3777"));
    let mode = |value: &HeaderValue| value.to_str().ok().and_then(parse_mode).ok_or_else(invalid);
    headers.get(MODE_HEADER).map(mode).transpose()
}

pub(crate) fn parse_mode(text: &str) -> Option<u16> {
    u16::from_str_radix(text.trim(), 8)
        .ok()
        .filter(|mode| *mode <= 0o3777)
}

pub(super) fn content_length(headers: &HeaderMap) -> Result<Option<u64>, ApiError> {
    let Some(value) = headers.get(CONTENT_LENGTH) else {
        return Ok(None);
    };
    let length: Option<u64> = value.to_str().ok().and_then(|text| text.trim().parse().ok());
    match length {
        None => Err(ErrorCode::ContentLength.because("Content-Length is not a number")),
        Some(length) if length > FILE_BYTES_MAX => Err(quorumfs_proto::FsError::FileTooLarge.into()),
        length => Ok(length),
    }
}

fn idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let Some(value) = headers.get(IDEMPOTENCY_KEY) else {
        return Ok(None);
    };
    match value.to_str() {
        Ok(key) if !key.is_empty() && key.len() <= KEY_BYTES_MAX => Ok(Some(key)),
        _ => Err(ErrorCode::IdempotencyKey.because(format!(
            "Idempotency-Key must be 1 to {KEY_BYTES_MAX} printable characters"
        ))),
    }
}

/// The maximum number of attempts when concurrent changes interfere.
const DELETE_ATTEMPTS_MAX: usize = 8;

/// Serves `DeleteFile`.
pub(crate) async fn delete(caller: Caller, request: Request) -> Result<StatusCode, ApiError> {
    let path = FilePath::from_url(crate::files::path_of(request.uri()))?;
    let guard = Guard::of(request.headers());
    drop(request);
    let access = caller.access().await?;
    let (parents, _) = path.split();
    for _ in 0..DELETE_ATTEMPTS_MAX {
        let found = locate::find_entry(&access, &path).await?;
        let parent = access.resolve(parents).await?.inode;
        let entry = Entry {
            path: path.names().to_vec(),
            parent,
            found: Some(found),
        };
        let mut operations = guard.requirements(&entry, PathUse::Removes)?;
        operations.push(entry.unlinking());
        match fs_result(access.apply(operations).await)? {
            Ok(_) => return Ok(StatusCode::NO_CONTENT),
            Err(FsError::NotEmpty) => {
                let message = format!("the directory '{}' is not empty", display_names(path.names()));
                return Err(ErrorCode::DirectoryNotEmpty
                    .because(message)
                    .hint("to delete it recursively, use `quorumfs rm -r` or WebDAV"));
            }
            Err(FsError::NotFound | FsError::IsDirectory | FsError::NotDirectory | FsError::Stale) => {}
            Err(other) => return Err(other.into()),
        }
    }
    Err(changed_each_time())
}
