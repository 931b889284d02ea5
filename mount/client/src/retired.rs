//! Keeps abandoned connections open until the leader has seen this session on a newer one.
//!
//! The leader interprets a closed connection as the exit of this process, and ends its write leases and locks early. But a
//! running client also abandons connections, when the leader has no quorum or does not respond. If it closed them and was then
//! paused or partitioned for a few seconds, it would be considered dead.
//!
//! Invariant: while the client runs, it never closes the connection on which the leader last saw its session.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Maximum number of sockets that are kept.
const SOCKETS_MAX: usize = 8;

/// The sockets that nobody uses any more, oldest first. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct RetiredSockets(Arc<Mutex<Vec<TcpStream>>>);

impl RetiredSockets {
    /// Returns the sockets that were retired so far. The caller drops them after a later keep-alive has received its response.
    pub(crate) fn take(&self) -> Vec<TcpStream> {
        std::mem::take(&mut self.0.lock())
    }

    fn add(&self, socket: TcpStream) {
        let mut sockets = self.0.lock();
        if sockets.len() >= SOCKETS_MAX {
            // The leader last saw the session either before the outage or near its end, so the sockets in the middle are safe to
            // close.
            sockets.remove(SOCKETS_MAX / 2);
        }
        sockets.push(socket);
    }
}

/// A socket that is retired, and not closed, when it is dropped.
pub(crate) struct Socket {
    /// `None` only during the drop.
    stream: Option<TcpStream>,
    /// `None` if the socket carries no session, so that it may be closed.
    retired: Option<RetiredSockets>,
}

impl Socket {
    pub(crate) fn new(stream: TcpStream, retired: Option<RetiredSockets>) -> Socket {
        let stream = Some(stream);
        Socket { stream, retired }
    }

    fn stream(self: Pin<&mut Self>) -> Pin<&mut TcpStream> {
        Pin::new(self.get_mut().stream.as_mut().expect("it is not being dropped"))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let (Some(stream), Some(retired)) = (self.stream.take(), &self.retired) {
            retired.add(stream);
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.retired.is_some() {
            // The other end cannot tell a shutdown from a close.
            return Poll::Ready(Ok(()));
        }
        self.stream().poll_shutdown(context)
    }
}
