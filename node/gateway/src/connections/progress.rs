//! Aborts a request whose client has stopped sending or receiving data.
//!
//! A separate task passes the response in small frames and notices when the next one is not read: on HTTP/2 a
//! client can stop reading one response while its connection stays alive.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use axum::http::Version;
use axum::http::request::Parts;
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::activity::{Activity, ClientAddress};
use super::departure::Outliving;

/// The maximum frame size on a shared connection. A client that reads 4 KiB/s consumes a frame in about half
/// of the timeout.
const SHARED_FRAME_BYTES_MAX: usize = 64 << 10;
/// The maximum frame size if the connection's traffic shows the progress. Each frame costs a system call and
/// two task switches.
const EXCLUSIVE_FRAME_BYTES_MAX: usize = 256 << 10;

/// Marks a request that is not waiting for its client.
const NOT_WAITING: u64 = u64::MAX;

/// The timeouts for inactive clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientTimeouts {
    /// A client that sends and reads nothing for this time is disconnected.
    pub close_after: Duration,
    /// A shorter timeout that applies when other clients are waiting.
    pub preempt_after: Duration,
}

impl Default for ClientTimeouts {
    fn default() -> ClientTimeouts {
        ClientTimeouts {
            close_after: Duration::from_secs(30),
            preempt_after: Duration::from_secs(3),
        }
    }
}

/// A request extension for the ID of the token that admits the request. The metrics read it.
#[derive(Clone, Debug, Default)]
pub struct Requester(pub Arc<OnceLock<u64>>);

/// The progress of the client of one request.
#[derive(Debug)]
pub struct ClientProgress {
    timeouts: ClientTimeouts,
    /// The connection, if this request has exclusive use of it. Any traffic on it then counts as progress.
    connection: Option<Arc<Activity>>,
    address: Option<ClientAddress>,
    began: Instant,
    /// When the request began to wait for its client, in milliseconds after `began`, or `NOT_WAITING`.
    waiting_since_ms: AtomicU64,
    preempted: CancellationToken,
    /// `None` if the request ends with its client.
    pub(crate) outliving: Option<Arc<Outliving>>,
}

impl ClientProgress {
    /// Starts tracking the client of `request`.
    pub fn of(request: &Parts, timeouts: ClientTimeouts) -> Arc<ClientProgress> {
        let connection = request.extensions.get::<Arc<Activity>>().cloned();
        let address = connection.as_ref().map(|activity| activity.address());
        let shared = request.version == Version::HTTP_2;
        Arc::new(ClientProgress {
            outliving: request.extensions.get().cloned(),
            ..ClientProgress::new(timeouts, address, if shared { None } else { connection })
        })
    }

    /// Starts tracking a request from `address`. Pass `connection` only if no other request shares it.
    pub fn new(
        timeouts: ClientTimeouts,
        address: Option<ClientAddress>,
        connection: Option<Arc<Activity>>,
    ) -> ClientProgress {
        ClientProgress {
            timeouts,
            connection,
            address,
            began: Instant::now(),
            waiting_since_ms: AtomicU64::new(NOT_WAITING),
            preempted: CancellationToken::new(),
            outliving: None,
        }
    }

    /// Returns the address of the client, if known.
    pub fn address(&self) -> Option<ClientAddress> {
        self.address
    }

    /// Returns the timeouts.
    pub fn timeouts(&self) -> ClientTimeouts {
        self.timeouts
    }

    /// Waits for `what`, which depends on the client; `None` if the client times out or the request is
    /// preempted.
    pub async fn wait_for_client<T>(&self, what: impl Future<Output = T>) -> Option<T> {
        self.waiting_since_ms.store(self.now_ms(), Ordering::Relaxed);
        let done = tokio::select! {
            biased;
            done = what => Some(done),
            () = self.timed_out() => None,
        };
        self.waiting_since_ms.store(NOT_WAITING, Ordering::Relaxed);
        done
    }

    /// Returns the time for which the request has waited for an inactive client.
    pub fn stalled(&self) -> Duration {
        let since_ms = self.waiting_since_ms.load(Ordering::Relaxed);
        if since_ms == NOT_WAITING {
            return Duration::ZERO;
        }
        let waited = Duration::from_millis(self.now_ms().saturating_sub(since_ms));
        let connection = self.connection.as_ref();
        connection.map_or(waited, |activity| waited.min(activity.since_progress()))
    }

    /// Aborts the request in favor of one that is waiting.
    pub fn preempt(&self) {
        self.preempted.cancel();
    }

    async fn timed_out(&self) {
        loop {
            let left = self.timeouts.close_after.saturating_sub(self.stalled());
            if left.is_zero() {
                return;
            }
            tokio::select! {
                () = self.preempted.cancelled() => return,
                () = tokio::time::sleep(left) => {}
            }
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// Returns a body with the bytes of `source`. If the client times out, `source` is dropped and the body ends
/// with an error.
pub fn monitored_body<E>(
    source: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
    progress: Arc<ClientProgress>,
) -> Body
where
    E: Into<BoxError> + Send + 'static,
{
    let (frames, events) = mpsc::channel(1);
    quorumfs_runtime::spawn(forward(source.err_into(), progress, frames));
    Body::from_stream(stream::try_unfold(events, async |mut events| {
        let event = events
            .recv()
            .await
            .ok_or(io::Error::from(io::ErrorKind::TimedOut))?;
        event.map(|frame| frame.map(|frame| (frame, events)))
    }))
}

/// Passes on the frames of `source`, and then its error or `None`. A channel that closes before that means a
/// timeout.
async fn forward(
    source: impl Stream<Item = Result<Bytes, BoxError>>,
    progress: Arc<ClientProgress>,
    frames: mpsc::Sender<Result<Option<Bytes>, BoxError>>,
) {
    let frame_bytes_max = match progress.connection {
        Some(_) => EXCLUSIVE_FRAME_BYTES_MAX,
        None => SHARED_FRAME_BYTES_MAX,
    };
    tokio::pin!(source);
    let mut bytes = Bytes::new();
    // Wait for the client before reading more, so that a slow client holds one frame less.
    while let Some(Ok(slot)) = progress.wait_for_client(frames.reserve()).await {
        while bytes.is_empty() {
            let next = tokio::select! {
                next = source.try_next() => next,
                // The client has disconnected.
                () = frames.closed() => return,
            };
            match next {
                Ok(Some(more)) => bytes = more,
                end => return slot.send(end),
            }
        }
        slot.send(Ok(Some(bytes.split_to(bytes.len().min(frame_bytes_max)))));
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use futures::StreamExt as _;

    use super::*;

    const CLOSE_AFTER: Duration = Duration::from_millis(400);

    fn progress() -> Arc<ClientProgress> {
        let timeouts = ClientTimeouts {
            close_after: CLOSE_AFTER,
            preempt_after: Duration::from_millis(50),
        };
        Arc::new(ClientProgress::new(timeouts, None, None))
    }

    async fn is_dropped(guard: &Arc<()>) {
        while Arc::strong_count(guard) > 1 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns frames of 1 MiB and a guard that is dropped with them.
    fn source(mebibytes: usize, guard: Arc<()>) -> impl Stream<Item = Result<Bytes, io::Error>> {
        stream::iter((0..mebibytes).map(move |_| {
            let _held = &guard;
            Ok(Bytes::from_static(&[7; 1 << 20]))
        }))
    }

    #[tokio::test]
    async fn monitored_body_forwards_data_and_errors() {
        let body = monitored_body(source(3, Arc::default()), progress());
        assert_eq!(to_bytes(body, usize::MAX).await.unwrap().len(), 3 << 20);
        let failing = stream::iter([Ok(Bytes::from_static(b"x")), Err(io::Error::other("broken"))]);
        assert!(to_bytes(monitored_body(failing, progress()), 100).await.is_err());
    }

    #[tokio::test]
    async fn an_unread_body_is_dropped_and_ends_with_an_error() {
        let guard = Arc::new(());
        let mut body = monitored_body(source(3, Arc::clone(&guard)), progress()).into_data_stream();
        for _ in 0..4 {
            body.next().await.unwrap().unwrap();
            tokio::time::sleep(CLOSE_AFTER / 4).await;
        }
        assert_eq!(Arc::strong_count(&guard), 2, "the client read in time");
        is_dropped(&guard).await;
        // One frame that was already passed, then the error.
        body.next().await.unwrap().unwrap();
        assert!(body.next().await.unwrap().is_err());
    }

    #[tokio::test]
    async fn a_stalled_request_can_be_preempted() {
        let guard = Arc::new(());
        let long = ClientTimeouts {
            close_after: Duration::from_secs(600),
            ..progress().timeouts()
        };
        let progress = Arc::new(ClientProgress::new(long, None, None));
        let _body = monitored_body(source(3, Arc::clone(&guard)), Arc::clone(&progress));
        while progress.stalled() < long.preempt_after {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        progress.preempt();
        is_dropped(&guard).await;
    }
}
