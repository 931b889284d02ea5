//! The calls of one kind to one node, over consecutive streams.
//!
//! A stream is opened for the first call. After a stream ends, the next call opens another, not before
//! [`NodeLimits::pause`] has passed. If calls are outstanding and nothing arrives for
//! [`NodeLimits::silence_max`] (including the time to open the stream), the stream is closed and its calls
//! end as [`CallError::Timeout`]; they are not sent over another stream. Responses, progress reports and the
//! bytes of a large response all end a silence.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_flow::Activity;
use tokio::task::AbortHandle;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use super::Numbered;
use super::multiplexer::{CallError, Limits, Multiplexer, next_reply};

/// Bounds of [`NodeCalls`].
#[derive(Clone, Copy, Debug)]
pub struct NodeLimits {
    /// Maximum number of requests in the queue to the stream.
    pub queue_max: usize,
    /// Maximum number of streams over which one call is sent.
    pub streams_max: u32,
    /// Time without a response, while calls are outstanding, after which the node is considered unreachable.
    pub silence_max: Duration,
    /// Time between the end of a stream and the start of the next, so that a node that is down is not called
    /// in a tight loop.
    pub pause: Duration,
}

/// The calls of one kind to one node. Dropping it ends the stream.
pub struct NodeCalls<Q, R, H = ()> {
    link: Arc<Link<Q, R, H>>,
    driver: AbortHandle,
}

/// What the callers share with the task that reads the responses.
struct Link<Q, R, H> {
    calls: Multiplexer<Q, R, H>,
    arrivals: Activity,
}

impl<Q, R, H> NodeCalls<Q, R, H>
where
    Q: Numbered + Clone + Send + 'static,
    R: Numbered + Send + 'static,
    H: Send + 'static,
{
    /// Creates the client; `open` opens a stream for the given requests. Must be called in a tokio runtime,
    /// which runs the task that reads the responses. `arrivals` tracks when the connection last received
    /// bytes.
    pub fn new<Open, Opening, Replies>(
        limits: NodeLimits,
        arrivals: Activity,
        open: Open,
    ) -> NodeCalls<Q, R, H>
    where
        Open: Fn(ReceiverStream<Q>) -> Opening + Send + Sync + 'static,
        Opening: Future<Output = Result<Response<Replies>, Status>> + Send,
        Replies: Stream<Item = Result<R, Status>> + Send + Unpin,
    {
        let multiplexer = Limits {
            queue_max: limits.queue_max,
            streams_max: limits.streams_max,
            resend: None,
        };
        let calls = Multiplexer::new(multiplexer, ());
        let link = Arc::new(Link { calls, arrivals });
        let driven = Arc::clone(&link);
        let driver = tokio::spawn(async move {
            let calls = &driven.calls;
            loop {
                calls.calls_outstanding().await;
                let opening = open(calls.attach());
                let delivering = async {
                    let mut answers = match opening.await {
                        Ok(response) => response.into_inner(),
                        Err(status) => return CallError::from(&status),
                    };
                    loop {
                        match next_reply(&mut answers).await {
                            Ok(answer) => calls.answer(answer.call_id(), answer),
                            Err(error) => return error,
                        }
                    }
                };
                let error = tokio::select! {
                    error = delivering => error,
                    () = driven.wait_for_silence(limits.silence_max) => CallError::Timeout(limits.silence_max),
                };
                tracing::debug!(reason = %error, "a stream of calls to a node ended");
                match error {
                    CallError::Timeout(_) => calls.end_all(&error),
                    _ => drop(calls.detach(&error)),
                }
                tokio::time::sleep(limits.pause).await;
            }
        });
        NodeCalls {
            link,
            driver: driver.abort_handle(),
        }
    }

    /// Returns for how long calls have been outstanding while nothing arrived.
    pub fn silence(&self) -> Duration {
        self.link
            .silent_since()
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Sends `request` and returns the response; `held` is kept until the call ends.
    ///
    /// # Errors
    /// A [`CallError`].
    pub async fn call(&self, request: Q, held: H) -> Result<R, CallError> {
        let answer = self.link.calls.submit(request, held).answer().await;
        answer.map(|(answer, _)| answer)
    }
}

impl<Q, R, H> Drop for NodeCalls<Q, R, H> {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl<Q: Numbered + Clone, R, H> Link<Q, R, H> {
    fn silent_since(&self) -> Option<Instant> {
        Some(self.calls.silent_since()?).max(self.arrivals.last())
    }

    /// Returns when calls have been outstanding for `max` while nothing arrived. An idle stream has no timer.
    async fn wait_for_silence(&self, max: Duration) {
        loop {
            match self.silent_since() {
                None => self.calls.calls_outstanding().await,
                Some(since) if since.elapsed() >= max => return,
                Some(since) => tokio::time::sleep_until((since + max).into()).await,
            }
        }
    }
}

#[cfg(test)]
mod tests;
