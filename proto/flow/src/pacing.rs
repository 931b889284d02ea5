//! Makes the writes to a stream wait for space in a [`SendWindow`].
//!
//! The kernel has no event for an acknowledgement, so a write that waits polls the socket. That happens only
//! on slow links and for the first megabyte of a connection. Bytes are never kept here: a write accepts only
//! what it has passed to the stream.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep};

use crate::send_window::SendWindow;
use crate::socket::RemoteSocket;

/// The bounds of the interval at which a waiting write polls. Between them it polls four times in a round
/// trip.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(10);
/// The interval at which a connection with space in its window checks for congestion.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps the queue of a slow link short.
#[derive(Debug)]
pub(crate) struct Pacing {
    socket: RemoteSocket,
    window: SendWindow,
    /// The bytes that were written and, at the latest sample, not acknowledged.
    in_flight: usize,
    acknowledged_bytes: u64,
    sampled_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Pacing {
    /// Paces `socket`, to which nothing has been written yet. Returns `None` if the kernel reports too
    /// little.
    pub(crate) fn new(socket: RemoteSocket) -> Option<Pacing> {
        Some(Pacing {
            acknowledged_bytes: socket.sample()?.acknowledged_bytes,
            socket,
            window: SendWindow::INITIAL,
            in_flight: 0,
            sampled_at: Instant::now(),
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        })
    }

    /// Writes as much of `slices` as the window allows.
    pub(crate) fn poll_write(
        &mut self,
        stream: Pin<&mut impl AsyncWrite>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wanted = slices.iter().map(|slice| slice.len()).sum();
        let allowed = ready!(self.poll_space(wanted, context));
        let written = ready!(if allowed == wanted {
            stream.poll_write_vectored(context, slices)
        } else {
            stream.poll_write_vectored(context, &first_bytes(slices, allowed))
        })?;
        self.in_flight += written;
        Poll::Ready(Ok(written))
    }

    fn room(&self) -> usize {
        self.window.bytes().saturating_sub(self.in_flight)
    }

    /// Returns how many of `wanted` bytes may be written. Waits until all of them or a whole TCP segment fit
    /// into the window, or nothing is in flight.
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
            self.in_flight -= acknowledged;
            self.sampled_at = now;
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

fn first_bytes<'a>(slices: &'a [IoSlice<'a>], mut count: usize) -> Vec<IoSlice<'a>> {
    let part = |slice: &'a IoSlice<'a>| {
        let taken = slice.len().min(count);
        count -= taken;
        IoSlice::new(&slice[..taken])
    };
    slices.iter().map(part).collect()
}
