//! Discards what a client still sends after its request was answered, so that every refusal arrives.
//!
//! Many clients read the response only after they have sent the entire body. If the node closed the
//! connection or reset the stream before that, they would report a broken pipe instead of the status. The
//! node therefore reads a body that its handler has dropped to its end, which also keeps the connection
//! usable. Where the HTTP library ends a connection, as after a malformed head, the socket is read instead.
//!
//! Invariants:
//! - The response is not delayed, and a client that waits for `100 Continue` is not asked for its body.
//! - Nothing that is discarded is kept in memory.
//! - Lingering ends with silence, or after [`Limits::linger_bytes_max`].
//! - It is no request in progress, so a new connection can evict the connection at any time.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::http::header::{CONNECTION, EXPECT};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Version};
use axum::response::Response;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::Limits;
use super::activity::Activity;

const READ_BYTES: usize = 16 << 10;

/// The lingering of one connection.
pub(super) struct Lingering {
    activity: Arc<Activity>,
    limits: Limits,
    /// Cancelled when the server stops.
    stopping: CancellationToken,
    /// The bytes that were discarded since the last request began.
    discarded_bytes: AtomicU64,
}

/// Whether a client still waits for `100 Continue`, which the library sends when the body is first read.
#[derive(Clone)]
pub(super) struct Expectation(Arc<AtomicBool>);

impl Expectation {
    fn is_unmet(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Ends the connection with `response` if the client was never asked for its body. It may send that or
    /// not, so the two sides could disagree on what comes next.
    pub(super) fn settle(&self, mut response: Response) -> Response {
        if self.is_unmet() {
            let headers = response.headers_mut();
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

impl Lingering {
    pub(super) fn new(activity: Arc<Activity>, limits: Limits, stopping: CancellationToken) -> Lingering {
        Lingering {
            activity,
            limits,
            stopping,
            discarded_bytes: AtomicU64::new(0),
        }
    }

    /// Wraps the `body` of a new request, so that dropping it discards the rest in the background. The body
    /// must fail by itself after a silence.
    pub(super) fn wrap(self: &Arc<Self>, head: &Parts, body: Body) -> (Body, Expectation) {
        self.discarded_bytes.store(0, Ordering::Relaxed);
        let is_expecting = head.version == Version::HTTP_11 && head.headers.contains_key(EXPECT);
        let expectation = Expectation(Arc::new(is_expecting.into()));
        // On HTTP/2, a browser reads the response as soon as the stream is reset. Otherwise it would send the
        // whole file first.
        let heeds_reset = head.version == Version::HTTP_2 && head.headers.contains_key("sec-fetch-mode");
        if body.is_end_stream() || heeds_reset {
            return (body, expectation);
        }
        let body = LingeringBody {
            body,
            has_ended: false,
            expectation: expectation.clone(),
            lingering: Arc::clone(self),
        };
        (Body::new(body), expectation)
    }

    /// Counts `bytes` as discarded, and returns whether more may follow.
    fn count(&self, bytes: usize) -> bool {
        self.activity.note_discarded();
        let before = self.discarded_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        before + bytes as u64 <= self.limits.linger_bytes_max
    }

    async fn discard_body(self: Arc<Self>, mut body: Body) {
        while let Some(Ok(frame)) = body.frame().await
            && self.count(frame.data_ref().map_or(0, Bytes::len))
        {}
    }

    /// Closes `socket` after its client has. Unread bytes would make the kernel reset the connection, and the
    /// client would lose the last response (RFC 9112, section 9.6).
    pub(super) async fn close(&self, mut socket: TcpStream) {
        // The connection no longer waits for acknowledgements, so it is idle.
        self.activity.update();
        // If this fails, so does the first read.
        let _ = socket.shutdown().await;
        let discarding = async {
            let mut buffer = vec![0; READ_BYTES];
            let silence_max = self.limits.timeouts.close_after;
            while let patience = silence_max.saturating_sub(self.activity.since_progress())
                && let Ok(Ok(bytes @ 1..)) = tokio::time::timeout(patience, socket.read(&mut buffer)).await
                && self.count(bytes)
            {}
        };
        tokio::select! {
            () = discarding => {}
            () = self.activity.evicted.cancelled() => {}
            // The pools of clients do not notice that an idle connection has ended.
            () = self.stopping.cancelled() => {}
        }
    }
}

struct LingeringBody {
    body: Body,
    has_ended: bool,
    expectation: Expectation,
    lingering: Arc<Lingering>,
}

impl HttpBody for LingeringBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.expectation.0.store(false, Ordering::Relaxed);
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        self.has_ended = !matches!(frame, Some(Ok(_)));
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for LingeringBody {
    fn drop(&mut self) {
        if !(self.has_ended || self.body.is_end_stream() || self.expectation.is_unmet())
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let body = std::mem::take(&mut self.body);
            runtime.spawn(Arc::clone(&self.lingering).discard_body(body));
        }
    }
}
