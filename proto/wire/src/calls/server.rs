//! The server side: processes a stream of requests, and sends each response as soon as it is ready.
//!
//! Contract:
//! - At most `at_once_max` requests are processed concurrently, and at most that number of responses wait to
//!   be sent. Further requests stay in the flow-control window of the stream, so a client cannot fill memory.
//! - `answer` is called in the order of the requests; the future that it returns is polled by the task that
//!   reads the stream, so it must move work of more than about 100 µs to other threads. The response gets the
//!   call id of its request.
//! - An admitted request is processed even if the client disconnects. A request that waits for admission at
//!   that time is dropped.
//!
//! A stream costs one task, and a call costs one entry in the response queue. A task per call would add a
//! task switch to every call. A panic in a call ends that call without a response.

use std::panic::AssertUnwindSafe;
use std::pin::Pin;

use futures::FutureExt as _;
use futures::future::OptionFuture;
use futures::stream::{self, FuturesUnordered};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::Status;

use super::{Numbered, Reports};

/// The type of the streams of responses that the services return.
pub type ReplyStream<A> = Pin<Box<dyn Stream<Item = Result<A, Status>> + Send>>;

/// Admission control: decides when a request may be processed.
pub trait Admission<Q>: Send + Sync + 'static {
    /// Held from the admission of a request until its response has been sent.
    type Permit: Send + 'static;

    /// Waits until `request` may be processed.
    fn admit(&self, request: &Q) -> impl Future<Output = Self::Permit> + Send;
}

/// Admits every request immediately.
impl<Q: Sync> Admission<Q> for () {
    type Permit = ();

    async fn admit(&self, _request: &Q) {}
}

/// Handles each request of a stream with `answer`, at most `at_once_max` at a time. The module documentation
/// has the contract. Sends `reports` between the responses.
pub fn answer_calls<Q, A, F, Fut>(
    requests: impl Stream<Item = Result<Q, Status>> + Send + Unpin + 'static,
    at_once_max: usize,
    admission: impl Admission<Q>,
    mut reports: Option<Reports<A>>,
    answer: F,
) -> impl Stream<Item = Result<A, Status>> + Send + Unpin + 'static
where
    Q: Numbered + Send + Sync + 'static,
    A: Numbered + Send + 'static,
    F: Fn(Q) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = A> + Send + 'static,
{
    let (sender, answers) = mpsc::channel(at_once_max);
    tokio::spawn(async move {
        // None after the end of the requests.
        let mut admitted = Some(Box::pin(admitted(requests, admission)));
        let mut in_work = FuturesUnordered::new();
        while admitted.is_some() || !in_work.is_empty() {
            let more = admitted.is_some();
            let next = OptionFuture::from(admitted.as_mut().map(|admitted| admitted.next()));
            tokio::select! {
                biased;
                Some(call_id) = in_work.next() => {
                    if let Some(reports) = &mut reports {
                        reports.ended(call_id);
                    }
                }
                // The client has disconnected, so a request that waits for admission need not be processed.
                () = sender.closed(), if more => admitted = None,
                Some(next) = next, if in_work.len() < at_once_max => match next {
                    Some((request, held)) => {
                        let call_id = request.call_id();
                        let sender = sender.clone();
                        if let Some(reports) = &mut reports {
                            reports.begun(call_id);
                        }
                        // After a panic the future is dropped without another poll. The panic hook has logged
                        // it.
                        let answer = AssertUnwindSafe(answer(request)).catch_unwind();
                        in_work.push(async move {
                            if let Ok(mut answer) = answer.await {
                                answer.set_call_id(call_id);
                                // Fails if the client disconnected; it sends the call to another node.
                                let _ = sender.send((answer, Some(held))).await;
                            }
                            call_id
                        });
                    }
                    None => admitted = None,
                },
                // If the queue is full, its responses already show the client that the server is alive.
                Some(report) = OptionFuture::from(reports.as_mut().map(Reports::next)) => drop(sender.try_send((report, None))),
            }
        }
    });
    ReceiverStream::new(answers).map(|(answer, _held)| Ok(answer))
}

/// Yields each request after its admission, together with its permit. Ends where `requests` ends or fails.
fn admitted<Q, L: Admission<Q>>(
    requests: impl Stream<Item = Result<Q, Status>> + Unpin,
    admission: L,
) -> impl Stream<Item = (Q, L::Permit)> {
    stream::unfold((requests, admission), async |(mut requests, admission)| {
        let request = match requests.next().await? {
            Ok(request) => request,
            Err(status) => {
                tracing::debug!(%status, "a stream of requests broke");
                return None;
            }
        };
        let held = admission.admit(&request).await;
        Some(((request, held), (requests, admission)))
    })
}
