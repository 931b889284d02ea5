//! Discards the rest of a request body that its handler has not read.
//!
//! Many clients read the response only after sending the entire body. If the connection were closed first, they would report a broken
//! pipe and retry, instead of showing why the request was rejected.
//!
//! Invariant: the response is not delayed, and a client that waits for `100 Continue` is not asked for its body.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use http_body_util::BodyExt as _;

/// The maximum time spent on an unwanted body. Progress does not extend it, because the client may be unauthenticated.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// Wraps `body`, so that dropping it discards the rest in the background.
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
