//! Gives request bodies an inactivity timeout, regardless of which handler reads them.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use quorumfs_api::errors::ApiError;
use tokio::time::Sleep;

/// The client stopped sending the request body.
#[derive(Debug, thiserror::Error)]
#[error("{}", ApiError::body_timeout())]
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
