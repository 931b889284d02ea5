//! Assembles the routes of all protocols, with the layers that they share. No other module depends on all
//! protocols.

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{Method, Uri};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get, options};
use tower_http::catch_panic::CatchPanicLayer;
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouterExt as _};
use utoipa_axum::routes;

use crate::files::error::{self, ApiError, ErrorCode};
use crate::files::{Gateway, Service, buffered, origin};
use crate::openapi::with_empty_path;
use crate::rest::{archive, download, list, quota, settings, status, upload};
use crate::s3::publication;
use crate::{backup, dav, s3, snapshots};

/// The maximum size of a JSON request body.
const JSON_BYTES_MAX: usize = 4 << 10;

impl Gateway {
    /// Returns the routes of REST and WebDAV, together with `admin`.
    pub fn rest(&self, admin: Router) -> Router {
        Router::from(routes())
            .layer(axum::middleware::map_response_with_state(
                self.0.clone(),
                explain_full_disks,
            ))
            .with_state(self.0.clone())
            .merge(admin)
            .fallback(not_found)
            .method_not_allowed_fallback(method_not_allowed)
            .layer(axum::middleware::from_fn_with_state(
                self.0.clone(),
                buffered::hold_memory,
            ))
            .layer(axum::middleware::from_fn(origin::reject_cross_site))
            .layer(CatchPanicLayer::custom(panicked))
    }

    /// Returns the router of the S3 port.
    pub fn s3(&self, options: s3::S3Options) -> Router {
        s3::router(Arc::clone(&self.0), options)
    }
}

/// Returns the file API's part of the OpenAPI document.
pub fn document() -> utoipa::openapi::OpenApi {
    routes().into_openapi()
}

fn routes() -> OpenApiRouter<Arc<Service>> {
    let limit = DefaultBodyLimit::max(JSON_BYTES_MAX);
    // `get` also handles HEAD. The file routes are also registered without a path, so that they report an
    // empty path instead of 404.
    let file = routes!(upload::upload, upload::delete).map(|changes| get(download::download).merge(changes));
    let quota = routes!(quota::show, quota::set, quota::remove).layer(limit);
    let archive = routes!(archive::archive, archive::selection)
        .layer(DefaultBodyLimit::max(archive::SELECTION_BYTES_MAX));
    OpenApiRouter::new()
        .merge(with_empty_path(file, &["", "/"]))
        .merge(with_empty_path(routes!(quota::end_scope), &["/"]))
        .merge(with_empty_path(
            routes!(publication::publish, publication::withdraw),
            &["/"],
        ))
        .merge(with_empty_path(quota, &["", "/"]))
        .merge(with_empty_path(routes!(download::download), &["", "/"]))
        .merge(with_empty_path(archive, &["/"]))
        .merge(with_empty_path(routes!(status::copies), &["/"]))
        .routes(routes!(list::list))
        .routes(routes!(status::status))
        .routes(routes!(settings::show, settings::set).layer(limit))
        // Windows sends `OPTIONS /` before it connects to a WebDAV share.
        .route("/", options(dav::options))
        .route("/dav", any(dav::serve))
        .route("/dav/", any(dav::serve))
        .route("/dav/{*path}", any(dav::serve))
        .merge(
            snapshots::routes()
                .merge(backup::routes())
                .layer(DefaultBodyLimit::max(4 * JSON_BYTES_MAX)),
        )
}

async fn explain_full_disks(State(service): State<Arc<Service>>, response: Response) -> Response {
    error::with_space_advice(response, || {
        (service.node.status)()["space_advice"].as_str().map(String::from)
    })
}

async fn not_found(uri: Uri) -> ApiError {
    let message = format!("there is no endpoint {}", uri.path());
    ErrorCode::NoSuchEndpoint.because(message)
        .hint("the main endpoints are /upload/PATH, /download/PATH, /files and /status; /openapi.json describes all of them")
}

async fn method_not_allowed(method: Method, uri: Uri) -> ApiError {
    let message = format!("{} does not support {method}", uri.path());
    ErrorCode::MethodNotAllowed
        .because(message)
        .hint("the Allow header lists the supported methods")
}

fn panicked(panic: Box<dyn std::any::Any + Send>) -> Response {
    let text = panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string))
        .unwrap_or_default();
    ApiError::internal(format!("a request panicked: {text}")).into_response()
}
