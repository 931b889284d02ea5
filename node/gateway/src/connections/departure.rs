//! Lets a request that changes something outlive its client. Some clients, such as ffmpeg, close the
//! connection without reading the response.
//!
//! Invariants:
//! - An upload runs to its end. It fails by itself if its body is incomplete, or if it would undo a later
//!   one.
//! - Any other change is cancelled once it has no client and is older than [`GRACE`], because a client that
//!   has given up may have made later changes through another node.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const GRACE: Duration = Duration::from_secs(2);
/// The kernel's times of arrival are too coarse to order requests that are closer together.
const TIME_ERROR_MAX: Duration = Duration::from_millis(50);

/// When a request has reached this machine, which is long before the node reads it if the node was paused.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// The time on the clock.
    pub time: SystemTime,
    /// When its connection was accepted, or when it was read if it is not the first on that.
    pub(super) seen: Instant,
}

impl Arrival {
    /// Whether this request was sent before `other`.
    pub fn is_before(&self, other: &Arrival) -> bool {
        match other.time.duration_since(self.time) {
            Ok(lead) if lead > TIME_ERROR_MAX => true,
            Err(lag) if lag.duration() > TIME_ERROR_MAX => false,
            _ => self.seen < other.seen,
        }
    }
}

/// The request extension of a request that outlives its client.
#[derive(Clone, Debug)]
pub struct Outliving {
    /// When the request has arrived.
    pub arrival: Arrival,
    departure: CancellationToken,
}

impl Outliving {
    /// Whether nobody waits for the response.
    pub fn is_abandoned(&self) -> bool {
        self.departure.is_cancelled()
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
    (arrival, is_upload): (Arrival, bool),
    permit: OwnedSemaphorePermit,
    handle: impl FnOnce(Parts) -> Handling,
) -> impl Future<Output = Response> + Send + 'static {
    let departure = CancellationToken::new();
    let presence = departure.clone().drop_guard();
    let outliving = Arc::new(Outliving { arrival, departure });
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
