//! The one interval of the routine jobs that read all metadata: the check, the full sweep, the survey for
//! compaction and the audit.
//!
//! The check reads every row from the disk, so the time that it takes stands for the cost of each job, on
//! this disk and at this size. Work that follows from a change, a start or a fault does not wait for the
//! interval.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The interval while the metadata is small.
pub const INTERVAL_MIN: Duration = Duration::from_hours(1);
const INTERVAL_MAX: Duration = Duration::from_hours(30 * 24);
/// Four jobs together get 2 % of the time.
const INTERVAL_PER_READING: u64 = 4 * 50;

/// What it costs this node to read all of its metadata.
#[derive(Debug, Default)]
pub struct Routine {
    reading_ms: AtomicU64,
}

impl Routine {
    /// Records the time that a check has spent reading, without its pauses. An unfinished check can only show
    /// that the cost has grown.
    pub fn record(&self, reading: Duration, is_finished: bool) {
        let reading_ms = reading.as_millis() as u64;
        if is_finished {
            self.reading_ms.store(reading_ms, Ordering::Relaxed);
        } else {
            self.reading_ms.fetch_max(reading_ms, Ordering::Relaxed);
        }
    }

    /// Returns the interval of a job that runs every `usual` while the metadata is small.
    pub fn interval(&self, usual: Duration) -> Duration {
        let needed = Duration::from_millis(self.reading_ms.load(Ordering::Relaxed) * INTERVAL_PER_READING);
        if needed <= INTERVAL_MIN {
            return usual;
        }
        needed.min(INTERVAL_MAX).max(usual)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_follows_the_cost_of_reading() {
        let routine = Routine::default();
        let hours_after = |reading_s, is_finished, usual_hours| {
            routine.record(Duration::from_secs(reading_s), is_finished);
            routine.interval(Duration::from_hours(usual_hours)).as_secs() / 3600
        };
        assert_eq!(
            hours_after(18, true, 0),
            0,
            "a short setting holds while reading is cheap"
        );
        assert_eq!(hours_after(36, false, 1), 2, "the first check need not end");
        assert_eq!(hours_after(36, true, 6), 6);
        assert_eq!(hours_after(3600, true, 6), 200);
        assert_eq!(hours_after(1, false, 1), 200, "a new check has only begun");
        assert_eq!(hours_after(86_400, true, 1), 720);
        assert_eq!(hours_after(1, true, 1), 1, "the files were deleted");
    }
}
