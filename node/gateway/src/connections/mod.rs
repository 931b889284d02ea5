//! The HTTP server's connection handling, which keeps idle or stalled clients from blocking others. It is
//! independent of the routes.
//!
//! - Connections are limited in total and per client ([`slots`]). At the limit, a new connection evicts an
//!   idle or stalled one, or else gets 503 ([`overload`]).
//! - A connection with no request in progress is closed after [`ClientTimeouts::close_after`], even if some
//!   request headers have arrived. The same timeout applies to a client that stops reading a response, but
//!   not while the node is processing a request.
//! - A request fails if its body stalls for that long ([`request_body`]).
//! - What remains of a body after the response is discarded, so that the client gets that ([`lingering`]).
//! - A request that changes something outlives its client ([`departure`]), and keeps its connection's slot.
//! - On HTTP/2, the timeout also applies to each response separately ([`progress`]).

mod activity;
mod departure;
mod isolated;
mod lingering;
mod overload;
mod progress;
mod public_certificate;
mod request_body;
mod slots;
mod socket_buffers;
#[cfg(test)]
mod tests;
mod tls;

pub use activity::{Activity, Arrival, ClientAddress};
pub use departure::Outliving;
pub use isolated::serve_isolated;
pub use progress::{ClientProgress, ClientTimeouts, Requester, monitored_body};
pub use public_certificate::PublicCertificate;
pub use request_body::BodyTimeout;
pub use socket_buffers::ReceiveBuffer;
pub use tls::{Tls, is_navigation};

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONTENT_LENGTH;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderValue, Version};
use axum::response::Response;
use futures::FutureExt as _;
use http_body::Body as HttpBody;
use http_body_util::BodyExt;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tower::Service as _;

use activity::{Metered, RequestGuard};
use lingering::Lingering;
use slots::{ConnectionSlot, ConnectionSlots};
use tls::{Accepted, require_https};

/// The default maximum number of connections of a port.
const CONNECTIONS_MAX: usize = 2048;
/// The maximum number of concurrent requests of an HTTP/2 connection.
const STREAMS_MAX: u32 = 32;
/// The maximum number of a connection's requests that outlive their client. Further ones end with it.
const CHANGES_MAX: u32 = 2 * STREAMS_MAX;
/// The maximum number of bytes that the HTTP library buffers for an HTTP/1 connection in each direction, or
/// for an HTTP/2 response.
const BUFFER_BYTES_MAX: usize = 128 << 10;
/// Responses up to this size are handed to an HTTP/2 connection without monitoring; its flow-control window
/// is 64 KiB.
const UNMONITORED_BYTES_MAX: u64 = 16 << 10;
/// wget, urllib and OkHttp send a file once before they learn that it needs a password, so this must cover
/// large files.
const LINGER_BYTES_MAX: u64 = 4 << 30;
/// How many times a connection's activity is checked per timeout period.
const CHECKS_PER_TIMEOUT: u32 = 15;
/// Delay after a failed accept, for example without free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(500);

/// Connection limits and client timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum total number of connections. They compete for file descriptors with the chunk store and
    /// the log.
    pub connections_max: usize,
    /// The maximum number of connections from one client.
    pub per_client_max: usize,
    /// The timeouts for inactive clients.
    pub timeouts: ClientTimeouts,
    /// The maximum number of bytes that are discarded after a request.
    pub linger_bytes_max: u64,
    /// How the receive buffers grow.
    pub receive_buffer: ReceiveBuffer,
    /// How the paths of uploads begin.
    pub upload_prefixes: &'static [&'static str],
}

impl Default for Limits {
    fn default() -> Limits {
        Limits::within(CONNECTIONS_MAX)
    }
}

impl Limits {
    /// Returns the default limits, reduced if the port may use only this many file `descriptors`.
    pub fn within(descriptors: usize) -> Limits {
        let connections_max = CONNECTIONS_MAX.min(descriptors);
        Limits {
            connections_max,
            // One client may be a proxy for nearly all users.
            per_client_max: connections_max - connections_max / 4,
            timeouts: ClientTimeouts::default(),
            linger_bytes_max: LINGER_BYTES_MAX,
            receive_buffer: ReceiveBuffer::Automatic,
            upload_prefixes: &["/upload/", "/dav/", "/shared/"],
        }
    }
}

/// Serves `router` on `listener`, over HTTPS if `tls` is given. Returns once `stop` has completed and the
/// requests in progress have ended.
pub async fn serve(
    listener: TcpListener,
    tls: Option<Tls>,
    router: Router,
    limits: Limits,
    stop: impl Future<Output = ()>,
) {
    let slots = ConnectionSlots::new(limits);
    let beyond = overload::limits_beyond(limits);
    let refusals = ConnectionSlots::new(beyond);
    let descriptors_max = limits.connections_max + beyond.connections_max;
    let stopping = CancellationToken::new();
    let mut connections = JoinSet::new();
    tokio::pin!(stop);
    loop {
        let accepted = tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next() => continue,
            // An evicted connection keeps its descriptor until its task has ended.
            accepted = listener.accept(), if connections.len() <= descriptors_max => accepted,
        };
        match accepted {
            Ok((stream, address)) => {
                if let Some(slot) = slots.admit(address.ip()) {
                    let served = Connection::new(&slot, router.clone(), limits, &stopping);
                    connections.spawn(serve_connection(stream, tls.clone(), slot, served));
                } else if let Some(slot) = refusals.admit(address.ip()) {
                    let mut served = Connection::new(&slot, Router::new(), limits, &stopping);
                    served.router = overload::router(served.closing.clone());
                    connections.spawn(serve_connection(stream, tls.clone(), slot, served));
                }
            }
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot accept HTTP connections");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(listener);
    stopping.cancel();
    while connections.join_next().await.is_some() {}
}

/// Whether accept(2) failed because of the incoming connection itself, for example because the client has
/// disconnected.
fn is_connection_error(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset
    )
}

/// What the task of a connection needs.
struct Connection {
    router: Router,
    limits: Limits,
    activity: Arc<Activity>,
    lingering: Arc<Lingering>,
    /// Has a permit for each change that may outlive its client. An HTTP/2 client could otherwise start any
    /// number of them, by resetting their streams.
    changes: Arc<Semaphore>,
    /// Cancelled when the connection must take no further request.
    closing: CancellationToken,
}

impl Connection {
    fn new(
        slot: &ConnectionSlot,
        router: Router,
        limits: Limits,
        stopping: &CancellationToken,
    ) -> Connection {
        let activity = Arc::clone(&slot.activity);
        Connection {
            router,
            limits,
            lingering: Arc::new(Lingering::new(Arc::clone(&activity), limits, stopping.clone())),
            activity,
            changes: Arc::new(Semaphore::new(CHANGES_MAX as usize)),
            closing: stopping.child_token(),
        }
    }
}

/// Why a connection has ended.
#[derive(PartialEq, Eq)]
enum Ending {
    /// The HTTP library has ended it, perhaps with a response that the client has yet to read.
    Finished,
    /// Its client was inactive or evicted, or has failed the handshake.
    Abandoned,
}

async fn serve_connection(stream: TcpStream, tls: Option<Tls>, _slot: ConnectionSlot, served: Connection) {
    // Without TCP_NODELAY the end of a response may wait for the client's acknowledgement. A failure only
    // costs time.
    let _ = stream.set_nodelay(true);
    socket_buffers::limit_unsent(&stream);
    let (heir, socket) = oneshot::channel();
    let stream = Metered::new(
        stream,
        Arc::clone(&served.activity),
        served.limits.receive_buffer,
        heir,
    );
    let ending = match tls {
        Some(tls) => serve_tls(stream, &tls, &served).await,
        None => serve_stream(stream, Extensions::new(), served.router.clone(), &served).await,
    };
    if let Ok(socket) = socket.await
        && ending == Ending::Finished
        && let Ok(socket) = TcpStream::from_std(socket.into())
    {
        served.lingering.close(socket).await;
    }
    let _ended = served.changes.acquire_many(CHANGES_MAX).await;
}

async fn serve_tls(stream: Metered, tls: &Tls, served: &Connection) -> Ending {
    let handshake = tls.accept(stream);
    let accepted = tokio::select! {
        accepted = tokio::time::timeout(served.limits.timeouts.close_after, handshake) => accepted,
        () = served.activity.evicted.cancelled() => return Ending::Abandoned,
    };
    match accepted {
        Ok(Ok(Accepted::Encrypted(stream, identity))) => {
            serve_stream(stream, identity, served.router.clone(), served).await
        }
        Ok(Ok(Accepted::Plain(stream))) => {
            let router = Router::new().fallback(require_https);
            serve_stream(stream, Extensions::new(), router, served).await
        }
        // For example, a browser does not trust the CA. The browser tells its user why, so the debug level is
        // enough.
        Ok(Err(error)) => {
            tracing::debug!(%error, "a TLS handshake failed");
            Ending::Abandoned
        }
        Err(_) => Ending::Abandoned,
    }
}

async fn serve_stream(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    identity: Extensions,
    router: Router,
    served: &Connection,
) -> Ending {
    let Limits {
        timeouts,
        upload_prefixes,
        ..
    } = served.limits;
    let activity = &served.activity;
    let service = {
        let activity = Arc::clone(activity);
        let changes = Arc::clone(&served.changes);
        let lingering = Arc::clone(&served.lingering);
        service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            let (mut head, body) = request.into_parts();
            head.extensions.extend(identity.clone());
            let body = request_body::with_timeout(Body::new(body), timeouts.close_after);
            let (body, expectation) = lingering.wrap(&head, body);
            let permit = departure::is_change(&head).then(|| changes.clone().try_acquire_owned());
            let arrival = permit
                .is_some()
                .then(|| (activity.arrival(), departure::is_upload(&head, upload_prefixes)));
            let (guard, router, activity) = (activity.request(), router.clone(), Arc::clone(&activity));
            let connection = Arc::clone(&activity);
            let handle = move |head| respond(head, body, router, activity, guard, timeouts);
            let responding = match (permit.and_then(Result::ok), arrival) {
                (Some(permit), Some((arrival, is_upload))) => {
                    departure::outlive(head, arrival, is_upload, connection, permit, handle).left_future()
                }
                _ => handle(head).right_future(),
            };
            responding.map(move |response| Ok::<_, Infallible>(expectation.settle(response)))
        })
    };
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(timeouts.close_after)
        .max_buf_size(BUFFER_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(timeouts.close_after)
        .keep_alive_timeout(timeouts.close_after)
        .max_concurrent_streams(STREAMS_MAX)
        .max_send_buf_size(BUFFER_BYTES_MAX)
        // Allow as much as on HTTP/1, because the URL of an archive lists every selected file.
        .max_header_list_size(BUFFER_BYTES_MAX as u32);
    let mut connection = Box::pin(builder.serve_connection(TokioIo::new(stream), service));
    let mut checks = tokio::time::interval(timeouts.close_after / CHECKS_PER_TIMEOUT);
    let mut is_shutting_down = false;
    loop {
        let is_stopping = tokio::select! {
            // The result of the connection is irrelevant to the server.
            _ = &mut connection => return Ending::Finished,
            () = activity.evicted.cancelled() => return Ending::Abandoned,
            () = served.closing.cancelled(), if !is_shutting_down => true,
            _ = checks.tick() => false,
        };
        activity.update();
        let is_idle = activity.idle().is_some_and(|idle| idle >= timeouts.close_after);
        if activity.stalled() >= timeouts.close_after || (is_idle && is_shutting_down) {
            tracing::debug!(is_idle, "closing the connection of an inactive HTTP client");
            return Ending::Abandoned;
        }
        if is_idle || is_stopping {
            // On HTTP/2 a request that arrives at this moment is rejected explicitly, so the client can retry
            // it.
            connection.as_mut().graceful_shutdown();
            is_shutting_down = true;
        }
    }
}

/// Passes a request to `router`, and counts it as in progress until the response has been delivered.
async fn respond(
    mut head: Parts,
    body: Body,
    mut router: Router,
    activity: Arc<Activity>,
    guard: RequestGuard,
    timeouts: ClientTimeouts,
) -> Response {
    head.extensions.insert(activity);
    let progress = (head.version == Version::HTTP_2).then(|| ClientProgress::of(&head, timeouts));
    let Ok(mut response) = router.call(Request::from_parts(head, body)).await;
    if let Some(progress) = progress {
        response = monitored(response, progress);
    }
    with_guard(response, guard)
}

/// Wraps the body of `response`, so that it ends with an error if the client does not read it.
fn monitored(mut response: Response, progress: Arc<ClientProgress>) -> Response {
    let size = response.body().size_hint();
    if size.upper().is_some_and(|bytes| bytes <= UNMONITORED_BYTES_MAX) {
        return response;
    }
    if let Some(bytes) = size.exact() {
        let headers = response.headers_mut();
        headers
            .entry(CONTENT_LENGTH)
            .or_insert_with(|| HeaderValue::from(bytes));
    }
    response.map(|body| monitored_body(body.into_data_stream(), progress))
}

/// Keeps `guard` alive until the response body is dropped. Unlike `map_frame`, `map_err` preserves the body's
/// size hint.
fn with_guard(response: Response, guard: RequestGuard) -> Response {
    let owns_guard = move |error| {
        let _guard = &guard;
        error
    };
    response.map(|body| Body::new(body.map_err(owns_guard)))
}
