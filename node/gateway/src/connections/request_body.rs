//! Wraps request bodies, regardless of which handler reads them: with an inactivity timeout, and to discard
//! what remains unread.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::time::Sleep;

/// The maximum time spent on an unwanted body. Progress does not extend it, because the client may be
/// unauthenticated.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// The client stopped sending the request body.
#[derive(Debug, thiserror::Error)]
#[error("timed out waiting for the request body")]
pub struct BodyTimeout;

impl BodyTimeout {
    /// Whether `error` is a body timeout, or was caused by one.
    pub fn is_cause_of(error: &(dyn Error + 'static)) -> bool {
        std::iter::successors(Some(error), |&error| error.source()).any(|cause| cause.is::<BodyTimeout>())
    }
}

/// Makes `body` fail with [`BodyTimeout`] when its reader has waited for `silence_max`.
pub(super) fn with_timeout(body: Body, silence_max: Duration) -> Body {
    Body::new(TimedBody {
        body,
        silence_max,
        timer: None,
    })
}

struct TimedBody {
    body: Body,
    silence_max: Duration,
    /// Runs while the reader waits.
    timer: Option<Pin<Box<Sleep>>>,
}

impl HttpBody for TimedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            self.timer = None;
            return Poll::Ready(frame);
        }
        let silence_max = self.silence_max;
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(silence_max)));
        ready!(timer.as_mut().poll(context));
        Poll::Ready(Some(Err(axum::Error::new(BodyTimeout))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Wraps `body`, so that dropping it discards the rest in the background.
///
/// Many clients read the response only after sending the entire body. If the connection were closed first,
/// they would report a broken pipe and retry, instead of showing why the request was rejected. The response
/// is not delayed, and a client that waits for `100 Continue` is not asked for its body.
pub(crate) fn lingering(body: Body, expects_continue: bool) -> Body {
    let is_arriving = !expects_continue;
    Body::new(Lingering { body, is_arriving })
}

struct Lingering {
    body: Body,
    is_arriving: bool,
}

impl HttpBody for Lingering {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        self.is_arriving = matches!(frame, Some(Ok(_)));
        Poll::Ready(frame)
    }
}

impl Drop for Lingering {
    fn drop(&mut self) {
        if self.is_arriving
            && !self.body.is_end_stream()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let mut body = std::mem::take(&mut self.body);
            runtime.spawn(async move {
                let discard = async { while let Some(Ok(_)) = body.frame().await {} };
                let _ = tokio::time::timeout(LINGER_MAX, discard).await;
            });
        }
    }
}
