//! Joins the short parts of a stream that are ready together. Each part costs both sides a system call, and a
//! TLS record.

use std::task::Poll;

use futures::{Stream, StreamExt as _};

/// Copying this many bytes costs less than sending them by themselves.
pub const COPIED_BYTES_MAX: usize = 16 << 10;
/// No further part is added to one of this size.
const JOINED_BYTES_MAX: usize = 32 << 10;

/// Joins the `parts` that have a short `data`, and makes a part of them with `wrap`.
pub fn join_short<T, E>(
    parts: impl Stream<Item = Result<T, E>>,
    data: fn(&T) -> Option<&[u8]>,
    wrap: fn(Vec<u8>) -> T,
) -> impl Stream<Item = Result<T, E>> {
    let mut parts = Box::pin(parts.peekable());
    futures::stream::poll_fn(move |context| {
        let mut joined = Vec::new();
        while joined.len() < JOINED_BYTES_MAX
            && let Poll::Ready(Some(Ok(part))) = parts.as_mut().poll_peek(context)
            && let Some(short) = data(part).filter(|data| data.len() <= COPIED_BYTES_MAX)
        {
            joined.extend_from_slice(short);
            let _peeked = parts.poll_next_unpin(context);
        }
        if joined.is_empty() {
            return parts.poll_next_unpin(context);
        }
        Poll::Ready(Some(Ok(wrap(joined))))
    })
}
