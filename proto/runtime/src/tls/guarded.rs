//! An outgoing connection that ends when its server is no longer accepted.
//!
//! Invariant: nothing is written to a server after [`Certificates::set_rejections`] has rejected it. A stolen
//! node that is still running must not receive the secrets that replace its own.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::client::TlsStream;

use super::Certificates;

/// A connection whose server is checked again whenever the rejections change.
pub struct Guarded<S> {
    stream: TlsStream<S>,
    certificates: Arc<Certificates>,
    /// The generation of `certificates` at the last successful check.
    accepted_in: u64,
}

impl<S: Unpin> Guarded<S> {
    /// Guards a `stream` that [`Certificates::connect`] has returned.
    pub fn new(stream: TlsStream<S>, certificates: Arc<Certificates>) -> Guarded<S> {
        Guarded {
            stream,
            certificates,
            accepted_in: 0,
        }
    }

    fn checked(&mut self) -> io::Result<Pin<&mut TlsStream<S>>> {
        let generation = self.certificates.generation.load(SeqCst);
        if self.accepted_in != generation {
            self.certificates.check_server("this node", &self.stream)?;
            self.accepted_in = generation;
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Guarded<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.checked()?.poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Guarded<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.checked()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.checked()?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
