//! Assembles the routes of all protocols, with the layers that they share. No other module depends on all
//! protocols.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{Method, Uri};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, options};
use quorumfs_api::endpoints;
use tower_http::catch_panic::CatchPanicLayer;

use crate::files::error::{self, ApiError, ErrorCode};
use crate::files::{Gateway, Service, buffered, origin};
use crate::rest::{archive, download, journal, list, privacy, quota, settings, status, upload};
use crate::routes::Routes;
use crate::s3::publication;
use crate::{backup, dav, s3, snapshots};

/// The maximum size of a JSON request body.
const JSON_BYTES_MAX: usize = 4 << 10;

impl Gateway {
    /// Returns the routes of REST and WebDAV, together with `admin`.
    pub fn rest(&self, admin: Routes) -> Router {
        routes()
            .into_router()
            // Windows sends `OPTIONS /` before it connects to a WebDAV share.
            .route("/", options(dav::options))
            .route("/dav", any(dav::serve))
            .route("/dav/", any(dav::serve))
            .route("/dav/{*path}", any(dav::serve))
            .layer(axum::middleware::map_response_with_state(
                self.0.clone(),
                explain_full_disks,
            ))
            .with_state(self.0.clone())
            .merge(admin.into_router())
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

fn routes() -> Routes<Arc<Service>> {
    Routes::default()
        .serve(endpoints::Upload::ROUTE, upload::upload)
        .serve(endpoints::DeleteFile::ROUTE, upload::delete)
        .serve(endpoints::Download::ROUTE, download::download)
        .serve(endpoints::DOWNLOAD_UPLOADED, download::download)
        .serve(endpoints::ListFiles::ROUTE, list::list)
        .serve(endpoints::ReadJournal::ROUTE, journal::read)
        .serve(endpoints::GetStatus::ROUTE, status::status)
        .serve(endpoints::ListCopies::ROUTE, status::copies)
        .serve_up_to(endpoints::SetPrivacy::ROUTE, privacy::set, JSON_BYTES_MAX)
        .serve(endpoints::GetQuota::ROUTE, quota::show)
        .serve_up_to(endpoints::SetQuota::ROUTE, quota::set, JSON_BYTES_MAX)
        .serve(endpoints::RemoveQuota::ROUTE, quota::remove)
        .serve(endpoints::EndScope::ROUTE, quota::end_scope)
        .serve(endpoints::PublishBucket::ROUTE, publication::publish)
        .serve(endpoints::WithdrawBucket::ROUTE, publication::withdraw)
        .serve(endpoints::GetArchive::ROUTE, archive::archive)
        .serve_up_to(
            endpoints::ArchiveSelection::ROUTE,
            archive::selection,
            archive::SELECTION_BYTES_MAX,
        )
        .serve(endpoints::GetSettings::ROUTE, settings::show)
        .serve_up_to(endpoints::ChangeSettings::ROUTE, settings::set, JSON_BYTES_MAX)
        .merge(
            snapshots::routes()
                .merge(backup::routes())
                .with_body_limit(4 * JSON_BYTES_MAX),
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
