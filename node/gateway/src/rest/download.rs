//! `GET` and `HEAD` of `/download/{path}` and `/upload/{path}`: decodes the request, selects the byte range and streams it.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG,
    HeaderValue, LAST_MODIFIED, RANGE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use quorumfs_api::errors;
use quorumfs_proto::Attributes;

use crate::connections::{ClientProgress, monitored_body};
use crate::files::access::{ATTEMPTS_MAX, Access, OpenFile, open_inode};
use crate::files::conditional::{self, PreconditionResult};
use crate::files::content::Content;
use crate::files::error::ApiError;
use crate::files::path::FilePath;
use crate::files::range::Selected;
use crate::files::{SMALL_BYTES_MAX, Service, locate, times};

pub(crate) const ATTEMPT_PAUSE_MS: u64 = 5;

/// Downloads a file, or a byte range of it.
///
/// All bytes belong to the version in the `ETag`; if that version cannot be read to the end, the connection is aborted.
/// `/download/{path}` and `/upload/{path}` return the same response.
#[utoipa::path(
    method(get, head),
    path = "/download/{*path}",
    tag = "files",
    params(
        ("path" = String, Path, description = "The path: percent-encoded names, separated by slashes"),
        ("Range" = Option<String>, Header, description = "A single byte range"),
        ("If-None-Match" = Option<String>, Header, description = "ETags of the versions that the client has cached"),
    ),
    responses(
        (status = 200, description = "The whole file", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 206, description = "The requested range", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 304, description = "The file has not changed"),
        (status = 400, description = "The path or a header is invalid"),
        errors::NoSuchPath,
        (status = 409, description = "The path is not a regular file"),
        (status = 412, description = "The file has a different version"),
        (status = 416, description = "The range is outside the file"),
        errors::NoQuorum,
    )
)]
pub(crate) async fn download(
    State(service): State<Arc<Service>>,
    request: Request,
) -> Result<Response, ApiError> {
    let path = FilePath::from_url(crate::files::path_of(request.uri()))?;
    download_from(service, path, request).await
}

/// Serves the file at `path`, ignoring the URL of `request`.
pub(crate) async fn download_from(
    service: Arc<Service>,
    path: FilePath,
    request: Request,
) -> Result<Response, ApiError> {
    let progress = ClientProgress::of(&request, service.timeouts);
    let (method, mut headers) = (request.method().clone(), request.headers().clone());
    drop(request);
    if method == Method::HEAD {
        // Ranges are defined for GET only (RFC 9110, section 14.2).
        headers.remove(RANGE);
    }
    let access = service.access().await?;
    for _ in 0..ATTEMPTS_MAX {
        let Some((file, attributes)) = open(&access, &path).await? else {
            tokio::time::sleep(Duration::from_millis(ATTEMPT_PAUSE_MS)).await;
            continue;
        };
        let selected = match conditional::evaluate(&headers, &attributes) {
            PreconditionResult::Serve(selected) => selected,
            PreconditionResult::NotModified => return Ok(empty(StatusCode::NOT_MODIFIED, &attributes)),
            PreconditionResult::PreconditionFailed => return Err(precondition_failed(&attributes)),
        };
        let file = (method != Method::HEAD).then_some(file);
        let Some(mut response) = respond(&service, &access, &progress, file, &attributes, selected).await?
        else {
            tokio::time::sleep(Duration::from_millis(ATTEMPT_PAUSE_MS)).await;
            continue;
        };
        describe(response.headers_mut(), &path, &attributes);
        return Ok(response);
    }
    Err(ApiError::unavailable(
        "the file kept changing while it was being read",
    ))
}

/// Returns a response with the `selected` bytes of `file` and the headers that describe the range. Without a file, it has no
/// body. Returns `None` if the file no longer has the version in `attributes`.
pub(crate) async fn respond(
    service: &Service,
    access: &Access,
    progress: &Arc<ClientProgress>,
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
    let body = if let Some(file) = file.filter(|_| start < end) {
        let is_small = end - start <= SMALL_BYTES_MAX as u64;
        let limiter = if is_small {
            &service.small_downloads
        } else {
            &service.downloads
        };
        let permit = service.permit(limiter, progress).await?;
        let content = Content {
            access: access.clone(),
            file,
            version: attributes.content_version,
            range: start..end,
            permit: Arc::new(permit),
        };
        if is_small {
            // Read before responding, so that a slow client does not hold the permit.
            let Some(bytes) = content.whole().await? else {
                return Ok(None);
            };
            Body::from(bytes)
        } else {
            monitored_body(content.stream(), Arc::clone(progress))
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

/// Finds and opens the file; `None` if it was removed meanwhile.
async fn open(access: &Access, path: &FilePath) -> Result<Option<(OpenFile, Attributes)>, ApiError> {
    let found = locate::find_entry(access, path).await?;
    if let Some(error) = locate::reject_unless_file(access, path.names(), &found).await {
        return Err(error);
    }
    open_inode(access, found.inode).await
}

/// Guesses the media type of a file from its name.
pub(crate) fn media_type(path: &FilePath) -> mime_guess::Mime {
    let (_, name) = path.split();
    let name = String::from_utf8_lossy(name.as_bytes());
    mime_guess::from_path(name.as_ref()).first_or_octet_stream()
}

fn describe(headers: &mut HeaderMap, path: &FilePath, attributes: &Attributes) {
    validators(headers, attributes);
    let media_type = media_type(path);
    headers.insert(CONTENT_TYPE, ascii(media_type.to_string()));
    // The type is guessed from the name; browsers must not guess another one from the data.
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // An uploaded HTML page must not run scripts in this node's origin, whose endpoints can change the cluster.
    if may_have_scripts(&media_type) {
        headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    }
}

/// Whether a browser may run scripts in this type: HTML, and XML including SVG.
fn may_have_scripts(media_type: &mime_guess::Mime) -> bool {
    let subtype = media_type.subtype();
    subtype == "html" || subtype == "xml" || media_type.suffix().is_some_and(|suffix| suffix == "xml")
}

fn validators(headers: &mut HeaderMap, attributes: &Attributes) {
    // Force revalidation. Otherwise a browser may show a cached file for days, even after it was replaced or the user logged out.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
    headers.insert(ETAG, ascii(conditional::etag(attributes)));
    if let Some(date) = times::http_date(attributes.mtime) {
        headers.insert(LAST_MODIFIED, ascii(date));
    }
}

fn empty(status: StatusCode, attributes: &Attributes) -> Response {
    let mut response = status.into_response();
    validators(response.headers_mut(), attributes);
    response
}

fn precondition_failed(attributes: &Attributes) -> ApiError {
    let message = format!(
        "precondition failed: the file's ETag is {}",
        conditional::etag(attributes)
    );
    ApiError::new(StatusCode::PRECONDITION_FAILED, "precondition_failed", message)
        .header(ETAG, ascii(conditional::etag(attributes)))
}

fn unsatisfiable(size: u64) -> ApiError {
    let message = format!("the range begins after the end of the file, which has {size} bytes");
    ApiError::new(
        StatusCode::RANGE_NOT_SATISFIABLE,
        "range_not_satisfiable",
        message,
    )
    .header(CONTENT_RANGE, ascii(format!("bytes */{size}")))
}

pub(crate) fn ascii(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("tags, dates, numbers and media types are visible ASCII")
}
