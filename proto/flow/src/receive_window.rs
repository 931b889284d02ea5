//! Keeps the queues of a wired network short by limiting TCP's receive window.
//!
//! A sender keeps a few hundred kilobytes in flight on each connection. On a wired network nearly all of that
//! waits in the queue of a switch, and every Raft message and small call waits behind it, several times for
//! each `fsync`. The receiver therefore limits its window to the data that arrives, at the recent peak rate,
//! in two round trips plus [`QUEUE_TIME`]. While there is no queue, that is more than the sender uses, and
//! the window grows.
//!
//! Longer paths and Wi-Fi need their queues, because their delay varies, and get no limit here. Neither does
//! loopback.

use std::time::Duration;

use tokio::time::Instant;

use crate::socket::RemoteSocket;

/// The longest minimum round trip of a path that counts as wired.
const WIRED_ROUND_TRIP_MAX: Duration = Duration::from_micros(500);
/// The queueing delay that all connections over one link may cause together.
const QUEUE_TIME: Duration = Duration::from_millis(1);
/// The minimum of the window. A node receives on half a dozen connections concurrently, and each of them
/// keeps this much in the queue. A smaller window costs noticeably more CPU time.
const WINDOW_BYTES_MIN: usize = 32 << 10;
const WINDOW_BYTES_MAX: usize = 32 << 20;
/// The window is adjusted once this many bytes have arrived and `ADJUST_AFTER` has passed since the last
/// adjustment. A shorter sample would measure how fast the socket's buffer is read.
const ADJUST_AFTER_BYTES: usize = 512 << 10;
const ADJUST_AFTER: Duration = Duration::from_millis(20);

/// The limit of the receive window of one connection.
#[derive(Debug)]
pub(crate) struct ReceiveWindow {
    socket: RemoteSocket,
    bytes: usize,
    since: Instant,
    /// The recent peak of the throughput, in bytes per second. The mean would count the pauses between
    /// chunks.
    peak: f64,
    is_limited: bool,
}

impl ReceiveWindow {
    pub(crate) fn new(socket: RemoteSocket) -> ReceiveWindow {
        ReceiveWindow {
            socket,
            bytes: 0,
            since: Instant::now(),
            peak: 0.0,
            is_limited: false,
        }
    }

    /// Records that `bytes` have arrived.
    pub(crate) fn received(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes < ADJUST_AFTER_BYTES {
            return;
        }
        let took = self.since.elapsed();
        if took < ADJUST_AFTER {
            return;
        }
        self.since = Instant::now();
        let rate = std::mem::take(&mut self.bytes) as f64 / took.as_secs_f64();
        self.peak = rate.max(self.peak / 2.0);
        let Some(sample) = self.socket.sample() else {
            return;
        };
        let window = window_for(self.peak, sample.min_round_trip);
        // Lift the limit if the round trip has become too long for a wired path.
        if std::mem::replace(&mut self.is_limited, window.is_some()) || self.is_limited {
            self.socket
                .limit_receive_window(window.unwrap_or(WINDOW_BYTES_MAX));
        }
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
    fn limiting_window_grows() {
        for round_trip in [50, 500].map(Duration::from_micros) {
            let limited_rate = WINDOW_BYTES_MIN as f64 / round_trip.as_secs_f64();
            assert!(window_for(limited_rate, round_trip) > Some(2 * WINDOW_BYTES_MIN));
            assert_eq!(window_for(1e6, round_trip), Some(WINDOW_BYTES_MIN));
        }
        assert_eq!(window_for(1e6, Duration::from_millis(2)), None);
    }
}
