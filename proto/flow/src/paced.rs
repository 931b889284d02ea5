//! A stream whose writes wait for space in a [`SendWindow`].
//!
//! The kernel has no event for an acknowledgement, so a write that waits polls the socket. That happens only on slow links and
//! for the first megabyte of a connection. Bytes are never kept here: a write accepts only what it has passed to the stream.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use crate::send_window::SendWindow;
use crate::socket::RemoteSocket;

/// The bounds of the interval at which a waiting write polls. Between them it polls four times in a round trip.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(10);
/// The interval at which a connection with space in its window checks for congestion.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// A stream that keeps the queue of a slow link short.
#[derive(Debug)]
pub(crate) struct Paced<S> {
    stream: S,
    /// `None` on loopback, and if the kernel reports too little.
    pacing: Option<Pacing>,
}

#[derive(Debug)]
struct Pacing {
    socket: RemoteSocket,
    window: SendWindow,
    /// The bytes that were written and, at the latest sample, not acknowledged.
    in_flight: usize,
    acknowledged_bytes: u64,
    sampled_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl<S> Paced<S> {
    /// Wraps `stream`, to whose `socket` nothing has been written yet.
    pub(crate) fn new(stream: S, socket: Option<RemoteSocket>) -> Paced<S> {
        let pacing = socket.and_then(|socket| {
            Some(Pacing {
                acknowledged_bytes: socket.sample()?.acknowledged_bytes,
                socket,
                window: SendWindow::INITIAL,
                in_flight: 0,
                sampled_at: Instant::now(),
                timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            })
        });
        Paced { stream, pacing }
    }
}

impl Pacing {
    fn room(&self) -> usize {
        self.window.bytes().saturating_sub(self.in_flight)
    }

    /// Returns how many of `wanted` bytes may be written. Waits until all of them or a whole TCP segment fit into the window, or
    /// nothing is in flight.
    fn poll_space(&mut self, wanted: usize, context: &mut Context<'_>) -> Poll<usize> {
        loop {
            let now = Instant::now();
            if wanted <= self.room() && now - self.sampled_at < SAMPLE_INTERVAL {
                return Poll::Ready(wanted);
            }
            // Nothing more is acknowledged on a connection that has failed. The write reports why.
            let Some(sample) = self.socket.sample() else {
                return Poll::Ready(wanted);
            };
            let before = std::mem::replace(&mut self.acknowledged_bytes, sample.acknowledged_bytes);
            let acknowledged =
                (sample.acknowledged_bytes.saturating_sub(before) as usize).min(self.in_flight);
            if acknowledged > 0 {
                self.window.adjust(acknowledged, self.in_flight, &sample, now);
            }
            (self.in_flight, self.sampled_at) = (self.in_flight - acknowledged, now);
            let room = self.room();
            if wanted <= room {
                return Poll::Ready(wanted);
            }
            if room >= sample.segment_bytes {
                return Poll::Ready(room - room % sample.segment_bytes);
            }
            // With jumbo frames a segment is larger than the smallest window.
            if self.in_flight == 0 {
                return Poll::Ready(room);
            }
            let interval = (sample.round_trip / 4).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
            self.timer.as_mut().reset(now + interval);
            ready!(self.timer.as_mut().poll(context));
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Paced<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Paced<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Paced { stream, pacing } = self.get_mut();
        let Some(pacing) = pacing else {
            return Pin::new(stream).poll_write_vectored(context, slices);
        };
        let wanted = slices.iter().map(|slice| slice.len()).sum();
        let allowed = ready!(pacing.poll_space(wanted, context));
        let written = ready!(if allowed == wanted {
            Pin::new(stream).poll_write_vectored(context, slices)
        } else {
            Pin::new(stream).poll_write_vectored(context, &first_bytes(slices, allowed))
        })?;
        pacing.in_flight += written;
        Poll::Ready(Ok(written))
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

fn first_bytes<'a>(slices: &'a [IoSlice<'a>], mut count: usize) -> Vec<IoSlice<'a>> {
    let part = |slice: &'a IoSlice<'a>| {
        let taken = slice.len().min(count);
        count -= taken;
        IoSlice::new(&slice[..taken])
    };
    slices.iter().map(part).collect()
}
