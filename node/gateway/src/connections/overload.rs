//! Answers the connections beyond the limit with 503.
//!
//! A client understands that only in its own protocol, after the TLS handshake and its request. Such
//! connections are therefore served like all others, but in a few slots of their own, and for one request.

use axum::Router;
use axum::http::header::{CONNECTION, CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use tokio_util::sync::CancellationToken;

use super::Limits;
use super::tls::is_navigation;

/// There is one slot for refusals for this many others.
const SLOTS_PER_REFUSAL: usize = 16;

const FOR_PROGRAMS: &str = r#"{"code":"unavailable","message":"all connections that this client may have are in use","hint":"use fewer connections, or try again later"}"#;
const FOR_PEOPLE: &str = "Sorry, this server is busy. Try again in a moment.\n";

/// Returns the limits for the connections that exceed `limits`.
pub(super) fn limits_beyond(limits: Limits) -> Limits {
    Limits {
        connections_max: limits.connections_max.div_ceil(SLOTS_PER_REFUSAL),
        per_client_max: limits.per_client_max.div_ceil(SLOTS_PER_REFUSAL),
        ..limits
    }
}

/// Returns the router of one such connection. It cancels `closing`, so that the client's next attempt asks
/// for a slot again.
pub(super) fn router(closing: CancellationToken) -> Router {
    Router::new().fallback(move |headers: HeaderMap| async move {
        closing.cancel();
        refusal(&headers)
    })
}

fn refusal(request: &HeaderMap) -> Response {
    let (media_type, text) = if is_navigation(request) {
        ("text/plain", FOR_PEOPLE)
    } else {
        ("application/json", FOR_PROGRAMS)
    };
    let headers = [
        (CONNECTION, "close"),
        (RETRY_AFTER, "2"),
        (CONTENT_TYPE, media_type),
    ];
    (StatusCode::SERVICE_UNAVAILABLE, headers, text).into_response()
}
