//! Keeps an HTTP/2 connection reading while its socket is full.
//!
//! The `h2` crate reads no further frame until it has buffered a ping or the response to one, and it cannot
//! buffer anything while a large data frame waits for the socket. On a slow link that takes seconds, in which
//! responses and progress reports lie unread, and the peer seems to have stalled. So a write to a full socket
//! waits only if a read has just found no data, or if the buffer here is full. Otherwise its bytes are kept
//! in that buffer, and sent before any later ones.
//!
//! Kept bytes are sent by every operation that waits, reads included, so one task must do both the reading
//! and the writing, as in `h2`.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::pacing::Pacing;

/// Maximum number of buffered bytes; at this limit, writes always wait. A peer has only one ping outstanding,
/// for which one frame must be buffered.
const KEPT_BYTES_MAX: usize = 512 << 10;
/// A read and a write within this time are assumed to belong to the same poll of the caller. A wrong guess
/// only costs a memory copy.
const SAME_POLL: Duration = Duration::from_millis(5);

/// A paced stream that notices when its peer makes room.
#[derive(Debug)]
struct Outlet<S> {
    stream: S,
    /// `None` on loopback, and if the kernel reports too little.
    pacing: Option<Pacing>,
    is_full: bool,
    has_drained: bool,
}

impl<S: AsyncWrite + Unpin> Outlet<S> {
    fn poll_write(&mut self, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let stream = Pin::new(&mut self.stream);
        let written = match &mut self.pacing {
            Some(pacing) => pacing.poll_write(stream, context, slices),
            None => stream.poll_write_vectored(context, slices),
        };
        self.has_drained |= self.is_full && written.is_ready();
        self.is_full = written.is_pending();
        written
    }
}

/// A stream whose writes do not keep its user from reading.
#[derive(Debug)]
pub(crate) struct Listening<S> {
    outlet: Outlet<S>,
    /// The time of the latest read, if it had to wait.
    listened_at: Option<Instant>,
    /// Bytes that were accepted from the caller. The first `sent` of them have been written to the stream.
    kept: Vec<u8>,
    sent: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Listening<S> {
    pub(crate) fn new(stream: S, pacing: Option<Pacing>) -> Listening<S> {
        Listening {
            outlet: Outlet {
                stream,
                pacing,
                is_full: false,
                has_drained: false,
            },
            listened_at: Some(Instant::now()),
            kept: Vec::new(),
            sent: 0,
        }
    }

    /// Returns whether the stream has accepted bytes after it was full, since the previous call of this
    /// method.
    pub(crate) fn take_has_drained(&mut self) -> bool {
        std::mem::take(&mut self.outlet.has_drained)
    }

    fn is_listening(&self) -> bool {
        self.listened_at.is_some_and(|at| at.elapsed() < SAME_POLL)
    }

    pub(crate) fn poll_send_kept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.kept.len() {
            let unsent = IoSlice::new(&self.kept[self.sent..]);
            match ready!(self.outlet.poll_write(context, &[unsent]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.sent += written,
            }
        }
        self.kept = Vec::new();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    pub(crate) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.outlet.stream).poll_read(context, buffer);
        self.listened_at = read.is_pending().then(Instant::now);
        if read.is_pending() {
            // The peer may need the kept bytes before it can respond.
            let _sent = self.poll_send_kept(context)?;
        }
        read
    }

    pub(crate) fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = match self.poll_send_kept(context)? {
            Poll::Ready(()) => self.outlet.poll_write(context, slices),
            Poll::Pending => Poll::Pending,
        };
        if written.is_ready() || self.is_listening() || self.kept.len() - self.sent >= KEPT_BYTES_MAX {
            return written;
        }
        let sent = std::mem::take(&mut self.sent);
        self.kept.drain(..sent);
        slices.iter().for_each(|slice| self.kept.extend_from_slice(slice));
        Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()))
    }

    /// TCP itself has nothing to flush.
    pub(crate) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.poll_send_kept(context)? {
            Poll::Pending if self.is_listening() => Poll::Pending,
            _ => Poll::Ready(Ok(())),
        }
    }

    pub(crate) fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_kept(context))?;
        Pin::new(&mut self.outlet.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test(crate = "quorumfs_machines")]
    async fn paced_writes_stay_in_order() {
        let (near, mut far) = tokio::io::duplex(4);
        let mut near = crate::Watched::any(near, None, Duration::from_hours(1), Default::default());
        near.write_all(b"full").await.unwrap();
        assert!(near.read_u8().now_or_never().is_none());
        assert!(near.write(b"waits").now_or_never().is_none());

        tokio::time::sleep(SAME_POLL).await;
        assert!(near.write(b"ping").now_or_never().is_some());

        far.write_u8(1).await.unwrap();
        near.read_u8().await.unwrap();
        let frame = Vec::from_iter((0..KEPT_BYTES_MAX).map(|at| (at % 251) as u8));
        assert!(near.write_all(&frame).now_or_never().is_some());
        assert!(near.flush().now_or_never().is_some());
        assert!(near.write(b"too much").now_or_never().is_none());

        assert!(near.read_u8().now_or_never().is_none());
        assert!(near.flush().now_or_never().is_none());
        let mut received = Vec::new();
        let finish = async {
            near.write_all(b"last").await.unwrap();
            near.shutdown().await.unwrap();
        };
        tokio::join!(finish, far.read_to_end(&mut received)).1.unwrap();
        assert!(received == [b"fullping", &frame[..], b"last"].concat());
    }
}
