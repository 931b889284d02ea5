//! Keeps the queues of a wired network short by limiting TCP's receive window.
//!
//! A sender keeps some hundred kilobytes in flight on each connection. On a wired network nearly all of that waits in the queue of a
//! switch, and every Raft message and small call waits behind it, several times for each `fsync`. So the receiver admits only what
//! arrives in two round trips and [`QUEUE_TIME`]. While there is no queue, that is more than the sender uses, and the window grows.
//!
//! Longer paths and Wi-Fi need their queues, because their delay varies, and are left to the kernel. So is loopback.

use std::os::fd::{AsRawFd as _, RawFd};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::Instant;

/// The longest minimum round trip of a path that counts as wired.
const WIRED_ROUND_TRIP_MAX: Duration = Duration::from_micros(500);
/// The queueing delay that all connections over one link may cause together.
const QUEUE_TIME: Duration = Duration::from_millis(1);
/// The smallest window: one segment of the maximum size that network cards split and merge.
const WINDOW_BYTES_MIN: usize = 64 << 10;
const WINDOW_BYTES_MAX: usize = 32 << 20;
/// The window is adjusted when this many bytes have arrived and this time has passed. A shorter sample would measure how fast the
/// socket's buffer is read.
const ADJUST_AFTER_BYTES: usize = 512 << 10;
const ADJUST_AFTER: Duration = Duration::from_millis(20);

/// The limit of the receive window of one connection.
#[derive(Debug)]
pub(crate) struct ReceiveWindow {
    socket: RawFd,
    bytes: usize,
    since: Instant,
    /// The recent peak of the throughput, in bytes per second. The mean would count the pauses between chunks.
    peak: f64,
}

impl ReceiveWindow {
    /// Returns the limit for `stream`, which must outlive it; `None` on loopback.
    pub(crate) fn of(stream: &TcpStream) -> Option<ReceiveWindow> {
        let (local, peer) = (stream.local_addr().ok()?.ip(), stream.peer_addr().ok()?.ip());
        (local != peer && !peer.to_canonical().is_loopback()).then(|| ReceiveWindow {
            socket: stream.as_raw_fd(),
            bytes: 0,
            since: Instant::now(),
            peak: 0.0,
        })
    }

    /// Notes that `bytes` have arrived.
    pub(crate) fn received(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes < ADJUST_AFTER_BYTES || self.since.elapsed() < ADJUST_AFTER {
            return;
        }
        let took = std::mem::replace(&mut self.since, Instant::now()).elapsed();
        let rate = std::mem::take(&mut self.bytes) as f64 / took.as_secs_f64();
        self.peak = rate.max(self.peak / 2.0);
        if let Some(window) = self
            .min_round_trip()
            .and_then(|round_trip| window_for(self.peak, round_trip))
        {
            self.set(window);
        }
    }

    fn min_round_trip(&self) -> Option<Duration> {
        // SAFETY: `tcp_info` consists of integers, for which zero is valid.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of_val(&info) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes to `info`.
        let result = unsafe {
            libc::getsockopt(
                self.socket,
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut length,
            )
        };
        (result == 0 && info.tcpi_min_rtt > 0).then(|| Duration::from_micros(info.tcpi_min_rtt.into()))
    }

    fn set(&self, bytes: usize) {
        let bytes = bytes as libc::c_int;
        let length = size_of_val(&bytes) as libc::socklen_t;
        // SAFETY: the kernel reads `length` bytes from `bytes`. If it refuses, the window stays as it is.
        unsafe {
            libc::setsockopt(
                self.socket,
                libc::IPPROTO_TCP,
                libc::TCP_WINDOW_CLAMP,
                (&raw const bytes).cast(),
                length,
            )
        };
    }
}

fn window_for(bytes_per_s: f64, round_trip: Duration) -> Option<usize> {
    if round_trip > WIRED_ROUND_TRIP_MAX {
        return None;
    }
    let bytes = bytes_per_s * (2 * round_trip + QUEUE_TIME).as_secs_f64();
    Some((bytes as usize).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_that_limits_the_throughput_grows_and_long_paths_have_no_limit() {
        for round_trip in [50, 500].map(Duration::from_micros) {
            let limited_rate = WINDOW_BYTES_MIN as f64 / round_trip.as_secs_f64();
            assert!(window_for(limited_rate, round_trip) > Some(2 * WINDOW_BYTES_MIN));
            assert_eq!(window_for(1e6, round_trip), Some(WINDOW_BYTES_MIN));
        }
        assert_eq!(window_for(1e6, Duration::from_millis(2)), None);
    }
}
