//! A clock that never runs backwards, even if its source does.
//!
//! The clock follows its source whenever the source is ahead. If the source falls behind, because it was set
//! back or is now another machine, the clock runs slowly until the source catches up. Events in that period
//! therefore still get distinct timestamps.
//!
//! This module reads no clock itself: callers pass in the source time and a monotonic time.

use std::time::Duration;

use crate::attributes::Timestamp;

/// While the source is behind, time runs at a quarter of its speed: a source that was set back by one hour
/// has caught up after 80 minutes.
const SLOWED_DIVISOR: u32 = 4;

/// The state of a steady clock.
#[derive(Clone, Debug, Default)]
pub struct SteadyTime {
    last: Option<(Timestamp, Duration)>,
}

impl SteadyTime {
    /// A clock that is further ahead of its source than this may be set back, because waiting would take too
    /// long.
    pub const LEAD_MAX: Duration = Duration::from_mins(10);

    /// Starts again if the clock is more than [`SteadyTime::LEAD_MAX`] ahead of `source`. This is the only
    /// way for it to go back.
    pub fn forget_lead_over(&mut self, source: Timestamp) {
        self.last.take_if(|(last, _)| *last > source.plus(Self::LEAD_MAX));
    }

    /// Returns the time for the monotonic `moment`, at which the source reads `source`. Later calls never
    /// return an earlier time.
    pub fn advance(&mut self, moment: Duration, source: Timestamp) -> Timestamp {
        let now = self.at(moment, source);
        self.last = Some((now, moment));
        now
    }

    /// Like [`SteadyTime::advance`], but does not record the result, so a later call may return an earlier
    /// time.
    pub fn at(&self, moment: Duration, source: Timestamp) -> Timestamp {
        match self.last {
            None => source,
            Some((last, at)) => source.max(last.plus(moment.saturating_sub(at) / SLOWED_DIVISOR)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp {
            seconds,
            nanoseconds: 0,
        }
    }

    fn moment(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn clock_set_back_is_awaited() {
        let mut time = SteadyTime::default();
        assert_eq!(time.advance(moment(0), at(5000)), at(5000));
        assert_eq!(time.advance(moment(10), at(5010)), at(5010));
        // The source is set back by one hour.
        assert_eq!(time.advance(moment(14), at(1414)), at(5011));
        assert_eq!(time.at(moment(18), at(1418)), at(5012));
        assert_eq!(time.advance(moment(4810), at(6210)), at(6210), "caught up");
        assert_eq!(
            time.advance(moment(4811), at(9000)),
            at(9000),
            "a leap is followed"
        );
    }

    #[test]
    fn a_moment_that_runs_backwards_does_no_harm() {
        let mut time = SteadyTime::default();
        time.advance(moment(9), at(100));
        assert_eq!(time.advance(moment(8), at(50)), at(100));
    }
}
