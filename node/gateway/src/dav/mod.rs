//! The handlers of `/dav/`, which map WebDAV methods (RFC 4918) to filesystem operations for file managers
//! and office applications. The protocol's syntax, its headers and XML, is in [`self::syntax`].
//!
//! Each modifying method takes effect through a single command, so it is atomic even if a node or the client
//! fails. Its preconditions and lock checks are part of that command; see
//! [`crate::files::conditional::Guard`]. The exceptions go entry by entry: a tree that a checked user
//! removes, and a move into another folder or across a quota boundary.
//!
//! GET and PUT reuse the handlers of `/download/` and `/upload/`. Symbolic links are hidden, because a client
//! would resolve them on its own machine. A new entry gets the same owner as an upload.
//!
//! | Module | Purpose |
//! |---|---|
//! | `resource` | resolves URLs to files, in either Unicode normalization form |
//! | `listing` | PROPFIND, and HTML indexes for browsers |
//! | `properties` | live and dead properties, and PROPPATCH |
//! | `locks` | LOCK, UNLOCK and the `If` header |
//! | `changes` | MKCOL, DELETE and COPY |
//! | `moves` | MOVE |

mod changes;
mod client;
mod listing;
mod locks;
mod moves;
mod properties;
mod resource;
pub mod syntax;
mod unfinished;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{ALLOW, CONTENT_TYPE, ETAG, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use http_body_util::Limited;
use quorumfs_api::files::{MTIME_HEADER, OWNER_HEADER};
use quorumfs_proto::FileKind;
use quorumfs_proto::journal::Door;
use quorumfs_proto::permissions::LIST;
use quorumfs_proto::scope::Owner;

use self::syntax::headers::Depth;
use self::syntax::xml::BadXml;
use crate::files::Unprivileged;
use crate::files::access::{Access, Caller};
use crate::files::budget::Reservation;
use crate::files::buffered;
use crate::files::conditional::etag;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate;
use crate::files::path::FilePath;
use crate::files::store::Parents;
use crate::rest::download::{Description, download_from};
use crate::rest::upload;

pub(crate) use self::locks::{describe_lock_conflict, lock_holder, locks_around};
pub use self::resource::{destination, is_same_name};

/// The maximum size of an XML request body.
const XML_BYTES_MAX: usize = 256 << 10;

/// The supported methods, in the order in which the RFCs define them.
const METHODS: &str = "OPTIONS, GET, HEAD, PUT, DELETE, PROPFIND, PROPPATCH, MKCOL, COPY, MOVE, LOCK, UNLOCK";

/// A request in progress.
struct Call {
    access: Access,
    headers: HeaderMap,
}

/// Handles OPTIONS. Clients probe for capabilities at any path; Windows does so at the server's root.
pub(super) async fn options() -> Response {
    let headers = [
        ("dav", "1, 2"),
        ("allow", METHODS),
        // Without it Windows tries another protocol first.
        ("ms-author-via", "DAV"),
        ("content-length", "0"),
    ];
    headers.into_response()
}

/// Handles every request under `/dav/`.
pub(super) async fn serve(caller: Caller, request: Request) -> Result<Response, ApiError> {
    if request.method() == "OPTIONS" {
        return Ok(options().await);
    }
    let names = crate::files::names_of(request.uri())?;
    let call = Call {
        access: caller.access().await?.through(Door::WebDav),
        headers: request.headers().clone(),
    };
    let resource = call.resource(names).await?;
    let mut changed = vec![resource.names.clone()];
    changed.extend(destination(&call.headers).ok().flatten());
    let access = call.access.clone();
    match call.respond(resource, request).await {
        Err(error) if error.code == ErrorCode::Locked => {
            Err(describe_lock_conflict(&access, &changed, error).await)
        }
        response => response,
    }
}

impl Call {
    async fn respond(self, resource: resource::Resource, request: Request) -> Result<Response, ApiError> {
        let caller = self.access.caller.clone();
        match request.method().as_str() {
            "GET" | "HEAD" => match &resource.found {
                Some(found) if found.kind == FileKind::Directory => {
                    self.access.require(found, LIST).await?;
                    self.index(resource.names, found.inode, request.method() == "HEAD")
                        .await
                }
                _ => {
                    let path =
                        FilePath::from_names(resource.names).ok_or_else(|| locate::is_directory(&[]))?;
                    let (head, _) = request.into_parts();
                    download_from(self.access, path, head, Description::ByName).await
                }
            },
            "PUT" => self.put(resource, request).await,
            "PROPFIND" => self.propfind(resource, &body_of(request, caller).await?.0).await,
            "PROPPATCH" => self.proppatch(resource, &body_of(request, caller).await?.0).await,
            "MKCOL" => {
                let owner = owner_of(&request)?;
                self.mkcol(resource, owner, &body_of(request, caller).await?.0)
                    .await
            }
            "DELETE" => self.delete(resource).await,
            "MOVE" => self.move_or_copy(resource, changes::Transfer::Move).await,
            "COPY" => self.move_or_copy(resource, changes::Transfer::Copy).await,
            "LOCK" => self.lock(resource, &body_of(request, caller).await?.0).await,
            "UNLOCK" => self.unlock(resource).await,
            other => {
                let message = format!("this WebDAV server does not support the {other} method");
                Err(ErrorCode::MethodNotAllowed
                    .because(message)
                    .header(ALLOW, HeaderValue::from_static(METHODS)))
            }
        }
    }

    async fn put(self, resource: resource::Resource, request: Request) -> Result<Response, ApiError> {
        let guard = self.guard(&resource).await?;
        let path = FilePath::from_names(resource.names).ok_or_else(|| locate::is_directory(&[]))?;
        let mtime = upload::client_mtime(&self.headers);
        let stored = upload::store(self.access.caller, request, &path, guard, Parents::Required);
        let (stored, _) = stored.await?;
        let response = if stored.is_new {
            upload::created(&path, &stored)
        } else {
            (StatusCode::NO_CONTENT, [(ETAG, etag(&stored.attributes))]).into_response()
        };
        Ok((mtime.map(|_| [(MTIME_HEADER, "accepted")]), response).into_response())
    }

    /// Returns a header's value. Fails with 400 if it is not UTF-8.
    fn header(&self, name: &'static str) -> Result<Option<&str>, ApiError> {
        text_header(&self.headers, name)
    }

    /// Returns the `Depth` header, which is infinity by default; `None` if it is invalid.
    fn depth(&self) -> Result<Option<Depth>, ApiError> {
        Ok(self.header("depth")?.map_or(Some(Depth::Infinity), Depth::parse))
    }
}

fn text_header<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, ApiError> {
    let text = headers.get(name).map(|value| str::from_utf8(value.as_bytes()));
    text.transpose()
        .map_err(|_| bad_header(name, "it is not valid UTF-8"))
}

/// Returns the owner that `request` names for a new directory.
fn owner_of(request: &Request) -> Result<Option<Owner>, ApiError> {
    let Some(value) = request.headers().get(OWNER_HEADER) else {
        return Ok(None);
    };
    if request.extensions().get::<Unprivileged>().is_some() {
        return Err(ErrorCode::NotPermitted.because("choosing an owner requires the scope admin"));
    }
    let owner = value.to_str().unwrap_or_default().parse();
    owner
        .map(Some)
        .map_err(|reason: String| bad_header(OWNER_HEADER, reason))
}

fn bad_header(name: &str, why: impl std::fmt::Display) -> ApiError {
    ErrorCode::InvalidHeader.because(format!("invalid {name} header: {why}"))
}

impl From<BadXml> for ApiError {
    fn from(error: BadXml) -> ApiError {
        ErrorCode::InvalidXml.because(error.to_string())
    }
}

/// Reads an XML request body, up to the size limit. The reservation also covers its parsed form.
async fn body_of(request: Request, caller: Caller) -> Result<(Vec<u8>, Option<Reservation>), ApiError> {
    let body = Body::new(Limited::new(request.into_body(), XML_BYTES_MAX));
    let read = buffered::read(
        body,
        None,
        syntax::xml::parsing_bytes,
        Some(&caller.service),
        &caller.progress,
    );
    read.await.map_err(|error| match error.code {
        ErrorCode::BodyRefused => {
            ErrorCode::TooLarge.because(format!("the body is longer than {XML_BYTES_MAX} bytes"))
        }
        _ => error,
    })
}

/// Creates an XML response.
fn xml(status: StatusCode, body: impl Into<Body>) -> Response {
    let content_type = HeaderValue::from_static("application/xml; charset=utf-8");
    (status, [(CONTENT_TYPE, content_type)], body.into()).into_response()
}
