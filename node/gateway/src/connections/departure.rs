//! Lets a request that changes something outlive its client. Some clients, such as ffmpeg, close the
//! connection without reading the response.
//!
//! Invariants:
//! - An upload runs to its end. It fails by itself if its body is incomplete, or if it would undo a later
//!   one.
//! - Any other change is cancelled once it has no client and is older than [`GRACE`], because a client that
//!   has given up may have made later changes through another node.

use std::sync::Arc;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::activity::{Activity, Arrival};

const GRACE: Duration = Duration::from_secs(2);

/// The request extension of a request that outlives its client.
#[derive(Clone, Debug)]
pub struct Outliving {
    /// When the request has arrived.
    pub arrival: Arrival,
    departure: CancellationToken,
    connection: Arc<Activity>,
}

impl Outliving {
    /// Whether nobody waits for the response.
    pub fn is_abandoned(&self) -> bool {
        self.departure.is_cancelled() || self.connection.is_closed()
    }
}

/// Whether a request may change something.
pub(super) fn is_change(head: &Parts) -> bool {
    !head.method.is_safe() && head.method != "PROPFIND"
}

/// Whether a request stores a file, on a port where the paths of such requests have one of `prefixes`.
pub(super) fn is_upload(head: &Parts, prefixes: &[&str]) -> bool {
    let path = head.uri.path();
    match head.method {
        Method::PUT => prefixes.iter().any(|prefix| path.starts_with(prefix)),
        Method::POST => path.starts_with("/upload/") && prefixes.contains(&"/upload/"),
        _ => false,
    }
}

/// Starts `handle` at once, because the server may drop the returned future before it has polled it. The task
/// keeps `permit`.
pub(super) fn outlive<Handling: Future<Output = Response> + Send + 'static>(
    mut head: Parts,
    arrival: Arrival,
    is_upload: bool,
    connection: Arc<Activity>,
    permit: OwnedSemaphorePermit,
    handle: impl FnOnce(Parts) -> Handling,
) -> impl Future<Output = Response> + Send + 'static {
    let departure = CancellationToken::new();
    let presence = departure.clone().drop_guard();
    let outliving = Arc::new(Outliving {
        arrival,
        departure,
        connection,
    });
    head.extensions.insert(outliving.clone());
    let handling = handle(head);
    let task = quorumfs_runtime::spawn(async move {
        let _permit = permit;
        let outdated = async {
            outliving.departure.cancelled().await;
            tokio::time::sleep(GRACE.saturating_sub(arrival.time.elapsed().unwrap_or_default())).await;
        };
        tokio::select! {
            biased;
            () = outdated, if !is_upload => None,
            response = handling => Some(response),
        }
    });
    async move {
        let _presence = presence;
        let response = task.await.ok().flatten();
        response.unwrap_or_else(|| StatusCode::INTERNAL_SERVER_ERROR.into_response())
    }
}
