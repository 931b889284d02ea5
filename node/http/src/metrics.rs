//! Metrics of all HTTP requests: endpoint, status, bytes of the body, and the time until the last byte of the
//! response was delivered or the client disconnected. Requests for files also count for their client.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};

use quorumfs_node_gateway::connections::{Activity, Requester};
use quorumfs_node_gateway::s3::syntax::operation::Operation;
use quorumfs_node_leader::metrics::Metrics;
use quorumfs_node_leader::metrics::clients::{Client, Work};
use quorumfs_node_leader::metrics::kinds::Endpoint;
use quorumfs_node_shared::node::Node;

/// Adds a layer to `router` that records its requests in the metrics of `node`.
pub fn with_request_metrics(router: Router, node: &Node) -> Router {
    router.layer(from_fn_with_state((node.metrics().clone(), None), count))
}

/// Like [`with_request_metrics`], for the S3 port.
pub fn with_s3_metrics(router: Router, node: &Node) -> Router {
    router.layer(from_fn_with_state(
        (node.metrics().clone(), Some(Endpoint::S3)),
        count,
    ))
}

/// Records a request under the endpoint of its port or, if that has several, of its path.
async fn count(
    State((metrics, of_port)): State<(Arc<Metrics>, Option<Endpoint>)>,
    mut request: Request,
    next: Next,
) -> Response {
    let endpoint =
        of_port.unwrap_or_else(|| Endpoint::of_request(request.method().as_str(), request.uri().path()));
    let began = Instant::now();
    let requester = Requester::default();
    request.extensions_mut().insert(requester.clone());
    let tally = Arc::new(Tally {
        metrics,
        endpoint,
        is_for_files: is_for_files(endpoint, request.uri().path()),
        address: (request.extensions().get::<Arc<Activity>>()).map(|connection| connection.address().0),
        requester,
        received: AtomicU64::new(0),
        sent: AtomicU64::new(0),
    });
    let counted = |body, direction| {
        Body::new(CountedBody {
            body,
            tally: tally.clone(),
            direction,
        })
    };
    let response = next
        .run(request.map(|body| counted(body, Direction::Received)))
        .await;
    tally.add(Work {
        requests: 1,
        ..Work::default()
    });
    let record = RequestRecord {
        tally: tally.clone(),
        operation: response.extensions().get().copied(),
        status: response.status().as_u16(),
        began,
    };
    response.map(|body| counted(body, Direction::Sent(Some(record))))
}

fn is_for_files(endpoint: Endpoint, path: &str) -> bool {
    use Endpoint::{Delete, Download, List, S3, Upload};
    let others = [
        "/dav",
        "/shared/",
        "/archive",
        "/restore/",
        "/undo/",
        "/versions",
        "/journal",
        "/usage",
    ];
    matches!(endpoint, Upload | Download | Delete | List | S3)
        || others.iter().any(|prefix| path.starts_with(prefix))
        || path.ends_with("/fetch")
}

/// The bytes of one request so far, and whose load they are.
struct Tally {
    metrics: Arc<Metrics>,
    endpoint: Endpoint,
    /// Monitoring and administration are no load of a client.
    is_for_files: bool,
    address: Option<std::net::IpAddr>,
    requester: Requester,
    received: AtomicU64,
    sent: AtomicU64,
}

impl Tally {
    fn add(&self, work: Work) {
        self.received.fetch_add(work.written_bytes, Ordering::Relaxed);
        self.sent.fetch_add(work.read_bytes, Ordering::Relaxed);
        if self.is_for_files {
            let client = Client {
                address: self.address,
                token: self.requester.0.get().copied(),
            };
            self.metrics.clients.add(client, work);
        }
    }
}

/// A request in progress; recorded when its response ends.
struct RequestRecord {
    tally: Arc<Tally>,
    operation: Option<Operation>,
    status: u16,
    began: Instant,
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        let Tally {
            metrics,
            endpoint,
            received,
            sent,
            ..
        } = &*self.tally;
        let [received, sent] = [received, sent].map(|bytes| bytes.load(Ordering::Relaxed));
        let bytes = match endpoint {
            Endpoint::Upload => received,
            Endpoint::S3 => received + sent,
            _ => sent,
        };
        let duration = self.began.elapsed();
        metrics.http(*endpoint, self.status, bytes, duration);
        if let Some(operation) = self.operation {
            metrics.s3(operation.name(), self.status, bytes, duration);
        }
    }
}

enum Direction {
    Received,
    /// The record is dropped after the last byte, or when the client disconnects.
    Sent(Option<RequestRecord>),
}

/// A body that counts its bytes.
struct CountedBody {
    body: Body,
    tally: Arc<Tally>,
    direction: Direction,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                let length = frame.data_ref().map_or(0, |data| data.len() as u64);
                self.tally.add(match self.direction {
                    Direction::Received => Work {
                        written_bytes: length,
                        ..Work::default()
                    },
                    Direction::Sent(_) => Work {
                        read_bytes: length,
                        ..Work::default()
                    },
                });
            }
            Poll::Ready(None | Some(Err(_))) => {
                if let Direction::Sent(record) = &mut self.direction {
                    *record = None;
                }
            }
            Poll::Pending => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;
    use axum::routing::{get, post};
    use quorumfs_node_leader::metrics::kinds::Endpoint;
    use tower::ServiceExt as _;

    async fn ask(router: &Router, method: &str, path: &str, body: &'static str) -> Response {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .body(Body::from(body))
            .unwrap();
        router.clone().oneshot(request).await.unwrap()
    }

    #[tokio::test]
    async fn bytes_and_statuses_are_counted_when_the_answer_is_over() {
        let metrics = Arc::new(Metrics::new());
        let router = Router::new()
            .route("/download/x", get(|| async { "twelve bytes" }))
            .route(
                "/upload/x",
                post(|body: Bytes| async move { (StatusCode::CREATED, body.len().to_string()) }),
            )
            .layer(from_fn_with_state((metrics.clone(), None), count));
        let response = ask(&router, "GET", "/download/x", "").await;
        assert_eq!(
            metrics.http_requests(Endpoint::Download).0.count(),
            0,
            "not over yet"
        );
        assert_eq!(
            response.body().size_hint().exact(),
            Some(12),
            "the length stays known"
        );
        let body = axum::body::to_bytes(response.into_body(), 100).await.unwrap();
        assert_eq!(&body[..], b"twelve bytes");
        let (downloads, classes) = metrics.http_requests(Endpoint::Download);
        assert_eq!(
            (downloads.count(), downloads.bytes(), classes),
            (1, 12, [1, 0, 0, 0])
        );
        drop(ask(&router, "POST", "/upload/x", "four").await);
        let (uploads, _) = metrics.http_requests(Endpoint::Upload);
        assert_eq!((uploads.count(), uploads.bytes()), (1, 4));
        drop(ask(&router, "GET", "/nothing/here", "").await);
        let (other, classes) = metrics.http_requests(Endpoint::Other);
        assert_eq!((other.failures(), classes), (1, [0, 0, 1, 0]));
    }
}
