//! `GET` and `HEAD` of `/download/{path}` and `/upload/{path}`: decodes the request, selects the byte range
//! and streams it.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_LENGTH,
    CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, LAST_MODIFIED, RANGE,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use quorumfs_api::files::MODE_HEADER;
use quorumfs_proto::object::Object;
use quorumfs_proto::{Attributes, FsError, InodeNumber};

use crate::connections::monitored_body;
use crate::files::access::{ATTEMPTS_MAX, Access, Caller, OpenFile, if_exists};
use crate::files::budget::{Purpose, SMALL_TRANSFER_BYTES, TRANSFER_BYTES};
use crate::files::conditional::{self, PreconditionResult, ascii, precondition_failed};
use crate::files::content::Content;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::path::FilePath;
use crate::files::range::Selected;
use crate::files::{SMALL_BYTES_MAX, locate, media, times};

/// Lets the writer finish. It may be on any node, so there is no event to wait for.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(5);

/// The stored headers of an S3 object that a link returns. They say how to read its bytes.
const DESCRIBING_HEADERS: [HeaderName; 4] = [
    CONTENT_TYPE,
    CONTENT_ENCODING,
    CONTENT_LANGUAGE,
    CONTENT_DISPOSITION,
];

/// The source of the headers that say how to read a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Description {
    /// The name of the file.
    ByName,
    /// For a link, which has found this inode: the headers of its S3 upload, and the name where they say
    /// nothing.
    Shared(InodeNumber),
}

/// Serves `Download`.
pub(crate) async fn download(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let path = FilePath::from_url(crate::files::path_of(request.uri()))?;
    let (head, _) = request.into_parts();
    download_from(caller.access().await?, path, head, Description::ByName).await
}

/// Serves the file at `path`, ignoring the URL in `head`.
pub(crate) async fn download_from(
    access: Access,
    path: FilePath,
    mut head: Parts,
    description: Description,
) -> Result<Response, ApiError> {
    if head.method == Method::HEAD {
        // Ranges are defined for GET only (RFC 9110, section 14.2).
        head.headers.remove(RANGE);
    }
    let response = until_unchanged(|| attempt(&access, &path, &head, description)).await?;
    response.ok_or_else(|| ApiError::unavailable("the file kept changing while it was being read"))
}

/// Repeats `attempt`, which returns `None` if another client changed the file before the response began.
pub(crate) async fn until_unchanged<E, Attempt: Future<Output = Result<Option<Response>, E>>>(
    attempt: impl Fn() -> Attempt,
) -> Result<Option<Response>, E> {
    for _ in 0..ATTEMPTS_MAX {
        if let Some(response) = attempt().await? {
            return Ok(Some(response));
        }
        tokio::time::sleep(ATTEMPT_PAUSE).await;
    }
    Ok(None)
}

async fn attempt(
    access: &Access,
    path: &FilePath,
    head: &Parts,
    description: Description,
) -> Result<Option<Response>, ApiError> {
    let found = match description {
        Description::ByName => locate::find_entry(access, path).await?,
        Description::Shared(inode) => if_exists(access.attributes(inode).await)?.ok_or(FsError::NotFound)?,
    };
    locate::require_file(access, path.names(), &found).await?;
    let Some(file) = access.open(found.inode).await? else {
        return Ok(None);
    };
    let attributes = file.attributes()?;
    let mut response = match conditional::evaluate(&head.headers, &attributes) {
        PreconditionResult::Serve(selected) => {
            let mut object = None;
            if description != Description::ByName {
                let lookup = if_exists(access.object(found.inode, Vec::new()).await)?;
                match lookup.and_then(|lookup| lookup.found) {
                    Some(found) if conditional::etag(&found.attributes) == conditional::etag(&attributes) => {
                        object = Some(found)
                    }
                    _ => return Ok(None),
                }
            }
            let file = (head.method != Method::HEAD).then_some(file);
            let Some(mut response) = respond(access, file, &attributes, selected).await? else {
                return Ok(None);
            };
            describe(response.headers_mut(), path, object.as_ref());
            response
        }
        PreconditionResult::NotModified => StatusCode::NOT_MODIFIED.into_response(),
        PreconditionResult::PreconditionFailed => return Err(precondition_failed(Some(&attributes))),
    };
    validators(response.headers_mut(), &attributes);
    if description == Description::ByName {
        let mode = ascii(format!("{:03o}", attributes.mode & 0o777));
        response.headers_mut().insert(MODE_HEADER, mode);
    }
    Ok(Some(response))
}

/// Returns a response with the `selected` bytes of `file` and the headers that describe the range. Without a
/// file, it has no body. Returns `None` if the file no longer has the version in `attributes`.
pub(crate) async fn respond(
    access: &Access,
    file: Option<OpenFile>,
    attributes: &Attributes,
    selected: Selected,
) -> Result<Option<Response>, ApiError> {
    let size = attributes.size;
    let (status, start, end) = match selected {
        Selected::Whole => (StatusCode::OK, 0, size),
        Selected::Part { start, end } => (StatusCode::PARTIAL_CONTENT, start, end),
        Selected::Unsatisfiable => return Err(unsatisfiable(size)),
    };
    let body = if let Some(file) = file
        && start < end
    {
        let content = |memory| Content::new(access, file, attributes, Arc::new(memory));
        if end - start <= SMALL_BYTES_MAX as u64 {
            let content = content(access.reserve(Purpose::Small, SMALL_TRANSFER_BYTES).await?);
            // Read before responding, so that a slow client does not hold the reservation.
            let Some(bytes) = content.read_block(start..end).await? else {
                return Ok(None);
            };
            Body::from(bytes)
        } else {
            let content = content(access.reserve(Purpose::Transfer, TRANSFER_BYTES).await?);
            monitored_body(content.stream(start..end), Arc::clone(&access.caller.progress))
        }
    } else {
        Body::empty()
    };
    let mut response = (status, body).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_LENGTH, HeaderValue::from(end - start));
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    if status == StatusCode::PARTIAL_CONTENT {
        headers.insert(CONTENT_RANGE, ascii(format!("bytes {start}-{}/{size}", end - 1)));
    }
    Ok(Some(response))
}

/// Guesses the media type of a file from its name.
pub(crate) fn media_type(path: &FilePath) -> String {
    let (_, name) = path.split();
    let name = String::from_utf8_lossy(name.as_bytes());
    media::with_charset(
        mime_guess::from_path(name.as_ref())
            .first_or_octet_stream()
            .as_ref(),
    )
}

fn describe(headers: &mut HeaderMap, path: &FilePath, object: Option<&Object>) {
    headers.insert(CONTENT_TYPE, ascii(media_type(path)));
    if let Some(object) = object {
        for (name, value) in object.record.iter().flat_map(|record| &record.headers) {
            let known = DESCRIBING_HEADERS
                .into_iter()
                .find(|known| known == name.as_str());
            // Clients send this type when they know none, and the name may tell more.
            let is_unknown = name == CONTENT_TYPE.as_str() && value.ends_with(b"/octet-stream");
            if let (Some(name), Ok(value), false) = (known, HeaderValue::from_bytes(value), is_unknown) {
                headers.insert(name, value);
            }
        }
        if let Ok(stored) = headers[CONTENT_TYPE].to_str() {
            headers.insert(CONTENT_TYPE, ascii(media::with_charset(stored)));
        }
        media::drop_transfer_coding(headers);
    }
    media::confine(headers);
}

fn validators(headers: &mut HeaderMap, attributes: &Attributes) {
    // Force revalidation. Otherwise a browser may show a cached file for days, even after it was replaced or
    // the user logged out.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
    headers.insert(ETAG, ascii(conditional::etag(attributes)));
    if let Some(date) = times::http_date(attributes.mtime) {
        headers.insert(LAST_MODIFIED, ascii(date));
    }
}

fn unsatisfiable(size: u64) -> ApiError {
    let message = format!("the range begins after the end of the file, which has {size} bytes");
    ErrorCode::RangeNotSatisfiable
        .because(message)
        .header(CONTENT_RANGE, ascii(format!("bytes */{size}")))
}
