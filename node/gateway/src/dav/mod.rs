//! The handlers of `/dav/`, which map WebDAV methods (RFC 4918) to filesystem operations for file managers and office applications.
//! The protocol's syntax, its headers and XML, is in [`self::syntax`].
//!
//! Each modifying method takes effect through a single command, so it is atomic even if a node or the client fails. Its
//! preconditions and lock checks are part of that command; see [`crate::files::guard`].
//!
//! GET and PUT reuse the handlers of `/download/` and `/upload/`. Symbolic links are hidden, because a client would resolve them on
//! its own machine. As with uploads, a new entry belongs to the owner of its parent directory.
//!
//! | Module | Purpose |
//! |---|---|
//! | `resource` | resolves URLs to files, in either Unicode normalization form |
//! | `listing` | PROPFIND, and HTML indexes for browsers |
//! | `properties` | live and dead properties, and PROPPATCH |
//! | `locks` | LOCK, UNLOCK and the `If` header |
//! | `changes` | MKCOL, DELETE and MOVE |
//! | `copies` | COPY |

mod changes;
mod copies;
mod listing;
mod locks;
mod properties;
mod resource;
pub mod syntax;

use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::header::{ALLOW, CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderName, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use http_body_util::{BodyExt as _, Limited};
use quorumfs_proto::{FileKind, Name, Timestamp};

use crate::connections::{BodyTimeout, ClientProgress};
use crate::files::access::Access;
use crate::files::conditional::etag;
use crate::files::confinement::PermittedDirectory;
use crate::files::error::ApiError;
use crate::files::path::FilePath;
use crate::files::store::Parents;
use crate::files::{Service, locate};
use crate::rest::download::download_from;
use crate::rest::upload;

pub use self::resource::{destination, is_same_name};

/// The maximum size of an XML request body.
const XML_BYTES_MAX: usize = 256 << 10;

/// The supported methods, in the order in which the RFCs define them.
const METHODS: &str = "OPTIONS, GET, HEAD, PUT, DELETE, PROPFIND, PROPPATCH, MKCOL, COPY, MOVE, LOCK, UNLOCK";

/// The header in which a client supplies a file's modification time, in Unix seconds.
const MTIME: HeaderName = HeaderName::from_static("x-oc-mtime");

/// A request in progress.
struct Call {
    service: Arc<Service>,
    access: Access,
    headers: HeaderMap,
    progress: Arc<ClientProgress>,
    /// The directory to which the client is restricted; empty if it is unrestricted.
    permitted: Vec<Name>,
}

/// Handles OPTIONS. Clients probe for capabilities at any path; Windows does so at the server's root.
pub(super) async fn options() -> Response {
    let headers = [
        (HeaderName::from_static("dav"), HeaderValue::from_static("1, 2")),
        (ALLOW, HeaderValue::from_static(METHODS)),
        // Without it Windows tries another protocol first.
        (
            HeaderName::from_static("ms-author-via"),
            HeaderValue::from_static("DAV"),
        ),
        (CONTENT_LENGTH, HeaderValue::from_static("0")),
    ];
    (StatusCode::OK, headers).into_response()
}

/// Handles every request under `/dav/`.
pub(super) async fn serve(
    State(service): State<Arc<Service>>,
    request: Request,
) -> Result<Response, ApiError> {
    if request.method().as_str() == "OPTIONS" {
        return Ok(options().await);
    }
    let names = crate::files::names_of(request.uri())?;
    let permitted = request.extensions().get::<PermittedDirectory>();
    let call = Call {
        access: service.access().await?,
        headers: request.headers().clone(),
        progress: ClientProgress::of(&request, service.timeouts),
        permitted: permitted.map(|permitted| permitted.0.clone()).unwrap_or_default(),
        service,
    };
    let resource = call.resource(names).await?;
    let mut changed = vec![resource.names.clone()];
    changed.extend(destination(&call.headers).ok().flatten());
    let access = call.access.clone();
    match call.respond(resource, request).await {
        Err(error) if error.code == "locked" => {
            Err(locks::describe_lock_conflict(&access, &changed, error).await)
        }
        response => response,
    }
}

impl Call {
    async fn respond(self, resource: resource::Resource, request: Request) -> Result<Response, ApiError> {
        match request.method().as_str() {
            "GET" | "HEAD" => match &resource.found {
                Some(found) if found.kind == FileKind::Directory => {
                    let found = found.clone();
                    self.index(resource.names, found, request.method().as_str() == "HEAD")
                        .await
                }
                _ => {
                    let path =
                        FilePath::from_names(resource.names).ok_or_else(|| locate::is_directory(&[]))?;
                    download_from(self.service, path, request).await
                }
            },
            "PUT" => self.put(resource, request).await,
            "PROPFIND" => self.propfind(resource, &body_of(request).await?).await,
            "PROPPATCH" => self.proppatch(resource, &body_of(request).await?).await,
            "MKCOL" => self.mkcol(resource, &body_of(request).await?).await,
            "DELETE" => self.delete(resource).await,
            "MOVE" => self.move_or_copy(resource, changes::Transfer::Move).await,
            "COPY" => self.move_or_copy(resource, changes::Transfer::Copy).await,
            "LOCK" => self.lock(resource, &body_of(request).await?).await,
            "UNLOCK" => self.unlock(resource).await,
            other => {
                let message = format!("this WebDAV server does not support the {other} method");
                Err(
                    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
                        .header(ALLOW, HeaderValue::from_static(METHODS)),
                )
            }
        }
    }

    async fn put(self, resource: resource::Resource, request: Request) -> Result<Response, ApiError> {
        let guard = self.guard(&resource).await?;
        let path = FilePath::from_names(resource.names).ok_or_else(|| locate::is_directory(&[]))?;
        let mtime = self.client_mtime();
        let stored = upload::store(&self.service, request, &path, guard, Parents::Required, mtime);
        let (stored, _) = stored.await?;
        let mut response = if stored.is_new {
            upload::created(&path, &stored)
        } else {
            StatusCode::NO_CONTENT.into_response()
        };
        if let Ok(tag) = HeaderValue::try_from(etag(&stored.attributes)) {
            response.headers_mut().insert(ETAG, tag);
        }
        if mtime.is_some() {
            response
                .headers_mut()
                .insert(MTIME, HeaderValue::from_static("accepted"));
        }
        Ok(response)
    }

    /// Returns the modification time that the client supplied, if any.
    fn client_mtime(&self) -> Option<Timestamp> {
        let value = self.headers.get(MTIME)?.to_str().ok()?;
        let seconds: f64 = value.trim().parse().ok()?;
        // Most clients do not preserve fractions of a second anyway.
        (seconds.is_finite() && seconds.abs() < 1e12).then(|| Timestamp {
            seconds: seconds.floor() as i64,
            nanoseconds: 0,
        })
    }

    /// Returns a header's value. Fails with 400 if it is not UTF-8.
    fn header(&self, name: &'static str) -> Result<Option<&str>, ApiError> {
        let Some(value) = self.headers.get(name) else {
            return Ok(None);
        };
        match std::str::from_utf8(value.as_bytes()) {
            Ok(text) => Ok(Some(text)),
            Err(_) => Err(bad_header(name, "it is not valid UTF-8")),
        }
    }
}

fn bad_header(name: &str, why: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request("invalid_header", format!("invalid {name} header: {why}"))
}

fn bad_xml(error: &self::syntax::xml::BadXml) -> ApiError {
    ApiError::bad_request("invalid_xml", error.to_string())
}

/// Reads an XML request body, up to the size limit.
async fn body_of(request: Request) -> Result<Bytes, ApiError> {
    let body = Limited::new(request.into_body(), XML_BYTES_MAX).collect().await;
    let body = body.map_err(|error| {
        if BodyTimeout::is_cause_of(&*error) {
            return ApiError::body_timeout();
        }
        let message = format!("the body ended early, or is longer than {XML_BYTES_MAX} bytes: {error}");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message)
    });
    Ok(body?.to_bytes())
}

/// Creates an XML response.
fn xml(status: StatusCode, body: Body) -> Response {
    let content_type = HeaderValue::from_static("application/xml; charset=utf-8");
    (status, [(CONTENT_TYPE, content_type)], body).into_response()
}
