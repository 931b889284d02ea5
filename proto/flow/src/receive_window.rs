//! Keeps the queues of a wired network short by limiting TCP's receive window.
//!
//! A sender keeps some hundred kilobytes in flight on each connection. On a wired network nearly all of that waits in the queue of a
//! switch, and every Raft message and small call waits behind it, several times for each `fsync`. So the receiver admits only what
//! arrives in two round trips and [`QUEUE_TIME`]. While there is no queue, that is more than the sender uses, and the window grows.
//!
//! A slow link needs a quarter of a second for the usual minimum of that window, and a few connections then delay heartbeats until the
//! leader is replaced. So the minimum itself shrinks while round trips are very long, unless that does not shorten them ([`Minimum`]).
//!
//! Longer paths and Wi-Fi need their queues, because their delay varies, and are left to the kernel. So is loopback.

use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::path::Path;

/// The longest minimum round trip of a path that counts as wired.
const WIRED_ROUND_TRIP_MAX: Duration = Duration::from_micros(500);
/// The queueing delay that all connections over one link may cause together.
const QUEUE_TIME: Duration = Duration::from_millis(1);
/// The usual minimum of the window: one segment of the maximum size that network cards split and merge.
const WINDOW_BYTES_MIN: usize = 64 << 10;
/// The minimum on a congested link: enough packets for TCP to notice the loss of one without a timeout.
const CONGESTED_WINDOW_BYTES_MIN: usize = 8 << 10;
/// The round trip from which a link counts as congested: a fifth of the time that a heartbeat may take.
const CONGESTED_ROUND_TRIP: Duration = Duration::from_millis(200);
/// If the link is still congested this long after the minimum began to shrink, the queue belongs to other programs.
const SHRINKING_TIME_MAX: Duration = Duration::from_secs(5);
/// The time for which the minimum then stays at its usual size, so that those programs do not get the whole link.
const HOLD_TIME: Duration = Duration::from_secs(60);
const WINDOW_BYTES_MAX: usize = 32 << 20;
/// The window is adjusted when this many bytes have arrived and this time has passed. A shorter sample would measure how fast the
/// socket's buffer is read.
const ADJUST_AFTER_BYTES: usize = 512 << 10;
const ADJUST_AFTER: Duration = Duration::from_millis(20);
/// The time after which a few packets are enough for that, so that a slow link is noticed soon.
const ADJUST_SLOW_AFTER: Duration = Duration::from_millis(250);

/// The limit of the receive window of one connection.
#[derive(Debug)]
pub(crate) struct ReceiveWindow {
    socket: RawFd,
    path: Arc<Path>,
    bytes: usize,
    since: Instant,
    /// The recent peak of the throughput, in bytes per second. The mean would count the pauses between chunks.
    peak: f64,
    minimum: Minimum,
    is_limited: bool,
}

/// The minimum of a window.
#[derive(Debug)]
struct Minimum {
    bytes: usize,
    congested_since: Option<Instant>,
    held_until: Option<Instant>,
}

impl Minimum {
    const USUAL: Minimum = Minimum {
        bytes: WINDOW_BYTES_MIN,
        congested_since: None,
        held_until: None,
    };

    fn adjust(&mut self, round_trip: Duration, now: Instant) {
        if round_trip < CONGESTED_ROUND_TRIP || self.held_until.is_some_and(|end| now < end) {
            self.congested_since = None;
            self.bytes = (self.bytes + self.bytes / 4).min(WINDOW_BYTES_MIN);
        } else if now - *self.congested_since.get_or_insert(now) < SHRINKING_TIME_MAX {
            self.bytes = (self.bytes / 2).max(CONGESTED_WINDOW_BYTES_MIN);
        } else {
            *self = Minimum {
                held_until: Some(now + HOLD_TIME),
                ..Minimum::USUAL
            };
        }
    }
}

impl ReceiveWindow {
    /// Returns the limit for `stream`, which must outlive it; `None` on loopback.
    pub(crate) fn of(stream: &TcpStream) -> Option<ReceiveWindow> {
        let (local, peer) = (stream.local_addr().ok()?.ip(), stream.peer_addr().ok()?.ip());
        let (local, peer) = (local.to_canonical(), peer.to_canonical());
        let window = (local != peer && !peer.is_loopback()).then(|| ReceiveWindow {
            path: Path::between(local, peer),
            socket: stream.as_raw_fd(),
            bytes: 0,
            since: Instant::now(),
            peak: 0.0,
            minimum: Minimum::USUAL,
            is_limited: false,
        })?;
        // The handshake has measured the path, and this connection may never carry enough to be adjusted.
        window.round_trips();
        Some(window)
    }

    /// Notes that `bytes` have arrived.
    pub(crate) fn received(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes < CONGESTED_WINDOW_BYTES_MIN {
            return;
        }
        let took = self.since.elapsed();
        let is_large_sample = self.bytes >= ADJUST_AFTER_BYTES && took >= ADJUST_AFTER;
        if !is_large_sample && took < ADJUST_SLOW_AFTER {
            return;
        }
        self.since = Instant::now();
        let rate = std::mem::take(&mut self.bytes) as f64 / took.as_secs_f64();
        self.peak = rate.max(self.peak / 2.0);
        let Some((shortest, present)) = self.round_trips() else {
            return;
        };
        self.minimum.adjust(present, self.since);
        let window = window_for(self.peak, shortest, self.minimum.bytes);
        // A path that has become long gets its limit lifted.
        if std::mem::replace(&mut self.is_limited, window.is_some()) || self.is_limited {
            self.set(window.unwrap_or(WINDOW_BYTES_MAX));
        }
    }

    /// Returns the minimum round trip of the path, and the smoothed one of the connection.
    fn round_trips(&self) -> Option<(Duration, Duration)> {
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
        let duration = |micros: u32| Duration::from_micros(micros.into());
        (result == 0 && info.tcpi_min_rtt > 0).then(|| {
            (
                self.path.min_round_trip(duration(info.tcpi_min_rtt)),
                duration(info.tcpi_rtt),
            )
        })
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

fn window_for(bytes_per_s: f64, round_trip: Duration, bytes_min: usize) -> Option<usize> {
    if round_trip > WIRED_ROUND_TRIP_MAX {
        return None;
    }
    let bytes = bytes_per_s * (2 * round_trip + QUEUE_TIME).as_secs_f64();
    Some((bytes as usize).clamp(bytes_min, WINDOW_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_that_limits_the_throughput_grows_and_long_paths_have_no_limit() {
        for round_trip in [50, 500].map(Duration::from_micros) {
            let limited_rate = WINDOW_BYTES_MIN as f64 / round_trip.as_secs_f64();
            assert!(window_for(limited_rate, round_trip, WINDOW_BYTES_MIN) > Some(2 * WINDOW_BYTES_MIN));
            assert_eq!(
                window_for(1e6, round_trip, WINDOW_BYTES_MIN),
                Some(WINDOW_BYTES_MIN)
            );
        }
        assert_eq!(window_for(1e6, Duration::from_millis(2), WINDOW_BYTES_MIN), None);
    }

    #[test]
    fn the_minimum_shortens_our_own_queue_and_does_not_yield_to_that_of_others() {
        let (mut minimum, mut now) = (Minimum::USUAL, Instant::now());
        let mut mean_bytes = |round_trip_s: fn(f64) -> f64| {
            let step = |_| {
                now += ADJUST_SLOW_AFTER;
                minimum.adjust(Duration::from_secs_f64(round_trip_s(minimum.bytes as f64)), now);
                minimum.bytes
            };
            (0..1_000).map(step).sum::<usize>() / 1_000
        };
        // Four connections share 2 Mbit/s.
        assert!(mean_bytes(|window| 4.0 * window / 250e3) < 16 << 10);
        assert!(mean_bytes(|window| window / 12e6) > 63 << 10);
        assert!(mean_bytes(|_| 0.3) > 56 << 10);
    }
}
