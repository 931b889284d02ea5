//! Limits the bytes in flight to what was transferred in about the last second.
//!
//! If the window is what limits the throughput, it doubles with each round trip. On a slow link it shrinks to
//! a few chunks, so that little waits in queues and little is sent again after a failure. Small transfers
//! have a lane of their own, in which they overtake the bulk transfers that still wait. Within a lane,
//! transfers are admitted in order.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::BULK_BYTES_MIN;

/// The target time for transferring all bytes in flight.
const HORIZON: Duration = Duration::from_secs(1);
/// The bounds of the window for small transfers.
const SMALL_WINDOW_BYTES_MIN: usize = 1 << 20;
const SMALL_WINDOW_BYTES_MAX: usize = 8 << 20;

/// A limit on the bytes in flight, which adapts to the throughput.
#[derive(Debug)]
pub struct Window {
    bulk: Arc<Lane>,
    small: Arc<Lane>,
}

#[derive(Debug)]
struct Lane {
    bytes_min: usize,
    bytes_max: usize,
    free: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The size of the window: the free bytes plus the bytes in flight.
    size: usize,
    /// The transferred bytes, each weighted by its age with the time constant [`HORIZON`].
    recent_bytes: f64,
    updated_at: Instant,
}

/// A share of the window for one transfer. Dropping it returns the share.
#[derive(Debug)]
pub struct WindowPermit {
    lane: Arc<Lane>,
    cost: usize,
    is_complete: bool,
}

impl Window {
    /// The minimum cost of a transfer, so that the window also bounds their number.
    const COST_BYTES_MIN: usize = 32 << 10;
    /// The maximum size of a window: more than a fast connection carries in a second.
    const BYTES_MAX: usize = 256 << 20;
    /// The maximum number of transfers in any window.
    pub const TRANSFERS_MAX: usize =
        Self::BYTES_MAX / BULK_BYTES_MIN + SMALL_WINDOW_BYTES_MAX / Self::COST_BYTES_MIN;

    /// Creates a window whose lanes never exceed `bytes_max`. Within that limit, the bulk lane never shrinks
    /// below `bulk_bytes_min`.
    pub fn new(bulk_bytes_min: usize, bytes_max: usize) -> Window {
        let bytes_max = bytes_max.clamp(Self::COST_BYTES_MIN, Self::BYTES_MAX);
        Window {
            bulk: Lane::new(bulk_bytes_min, bytes_max),
            small: Lane::new(SMALL_WINDOW_BYTES_MIN, bytes_max.min(SMALL_WINDOW_BYTES_MAX)),
        }
    }

    /// Waits for space for a transfer of `bytes`.
    #[quorumfs_macros::compiled_once]
    pub async fn admit(&self, bytes: usize) -> WindowPermit {
        let lane = if bytes >= BULK_BYTES_MIN {
            &self.bulk
        } else {
            &self.small
        };
        let cost = bytes.clamp(Self::COST_BYTES_MIN, lane.bytes_min);
        let permit = lane.free.acquire_many(cost as u32).await;
        permit.expect("the semaphore is never closed").forget();
        WindowPermit {
            lane: Arc::clone(lane),
            cost,
            is_complete: false,
        }
    }
}

impl Lane {
    fn new(bytes_min: usize, bytes_max: usize) -> Arc<Lane> {
        let bytes_min = bytes_min.min(bytes_max);
        Arc::new(Lane {
            bytes_min,
            bytes_max,
            free: Semaphore::new(bytes_min),
            state: Mutex::new(State {
                size: bytes_min,
                recent_bytes: 0.0,
                updated_at: Instant::now(),
            }),
        })
    }
}

impl WindowPermit {
    /// Returns the share, and counts the bytes as transferred.
    pub fn complete(mut self) {
        self.is_complete = true;
    }
}

impl Drop for WindowPermit {
    fn drop(&mut self) {
        let lane = &self.lane;
        let mut state = lane.state.lock();
        let now = Instant::now();
        let age = now - std::mem::replace(&mut state.updated_at, now);
        state.recent_bytes *= (-age.div_duration_f64(HORIZON)).exp();
        if self.is_complete {
            state.recent_bytes += self.cost as f64;
        }
        let target = (lane.bytes_min + state.recent_bytes as usize).min(lane.bytes_max);
        // The window shrinks by keeping the space that transfers give back.
        let freed = (target + self.cost).saturating_sub(state.size);
        state.size = state.size + freed - self.cost;
        lane.free.add_permits(freed);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Keeps the window full over a link that takes the time `each` per MiB, and returns the MiB in flight at
    /// the end.
    async fn in_flight_after(
        window: &Window,
        in_flight: &mut VecDeque<WindowPermit>,
        each: Duration,
    ) -> usize {
        for _ in 0..200 {
            tokio::time::sleep(each).await;
            if let Some(oldest) = in_flight.pop_front() {
                oldest.complete();
            }
            in_flight.extend(std::iter::from_fn(|| window.admit(MIB).now_or_never()));
        }
        in_flight.len()
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn window_follows_link_speed() {
        let window = Window::new(4 * MIB, 32 * MIB);
        let mut in_flight = VecDeque::new();
        let mut after = async |ms| in_flight_after(&window, &mut in_flight, Duration::from_millis(ms)).await;
        assert_eq!(after(5).await, 32);
        assert_eq!(after(2_000).await, 5);
        assert_eq!(after(100).await, 14);
        assert!(window.admit(MIB).now_or_never().is_none());
        assert!(window.admit(100_000).now_or_never().is_some());
    }
}
