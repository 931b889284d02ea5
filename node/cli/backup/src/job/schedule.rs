//! Decides when a backup is due. Does no I/O.
//!
//! The check runs every quarter of an hour. That catches up after downtime, and retries after a failure, with
//! one fixed timer.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

/// The interval of the packaged timer, and of the cron line.
pub const CHECK_INTERVAL_S: u32 = 900;
/// The pause after a run that has taken a snapshot and failed.
const RETRY_AFTER_S: i64 = 3600;

/// A job's interval, and the outcome of its last runs.
#[derive(Default, Serialize, Deserialize)]
pub struct Schedule {
    /// The time between backups.
    pub interval_s: u32,
    /// The local time of day from which intervals are counted.
    pub offset_s: i32,
    /// When the last run that has stored a backup began, in seconds since 1970. Skipped files do not matter
    /// here: more frequent runs would displace the older generations.
    pub stored_s: Option<i64>,
    /// When the last run ended, if it failed.
    pub failed_s: Option<i64>,
}

impl Schedule {
    /// Whether an interval has begun since the last backup. A stored time in the future comes from a wrong
    /// clock, and is ignored.
    pub fn is_due(&self, now_s: i64, zone: &TimeZone) -> bool {
        let interval_s = i64::from(self.interval_s.max(1));
        let number = |unix_s: i64| {
            let zone_s = zone
                .to_offset(Timestamp::from_second(unix_s).unwrap_or_default())
                .seconds();
            (unix_s + i64::from(zone_s - self.offset_s)).div_euclid(interval_s)
        };
        let is_done = |then_s| then_s <= now_s && number(now_s) <= number(then_s);
        let is_pausing = |then_s| is_done(then_s) && now_s - then_s < RETRY_AFTER_S;
        !self.stored_s.is_some_and(is_done) && !self.failed_s.is_some_and(is_pausing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times at which a check every quarter of an hour starts a daily backup. `succeeds` is
    /// `None` during downtime.
    fn runs(succeeds: impl Fn(&str) -> Option<bool>) -> Vec<String> {
        // Summer time ends on the 25th.
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let first_s = "2026-10-23T12:00+02:00".parse::<Timestamp>().unwrap().as_second();
        let mut schedule = Schedule {
            interval_s: 86_400,
            offset_s: 9000,
            ..Schedule::default()
        };
        let mut started = Vec::new();
        for time_s in (first_s..first_s + 3 * 86_400).step_by(CHECK_INTERVAL_S as usize) {
            let local = Timestamp::from_second(time_s)
                .unwrap()
                .to_zoned_datetime(zone.clone());
            let time = local.strftime("%d %H:%M").to_string();
            match succeeds(&time) {
                None => continue,
                Some(_) if !schedule.is_due(time_s, &zone) => continue,
                Some(true) => schedule.stored_s = Some(time_s),
                Some(false) => schedule.failed_s = Some(time_s),
            }
            started.push(time);
        }
        started
    }

    #[test]
    fn daily_backup_runs_once_per_night() {
        assert_eq!(
            runs(|_| Some(true)),
            ["23 12:00", "24 02:30", "25 02:30", "26 02:30"]
        );
    }

    #[test]
    fn missed_backups_catch_up() {
        let after_downtime = runs(|time| (!("24 00:00".."25 09:00").contains(&time)).then_some(true));
        assert_eq!(after_downtime, ["23 12:00", "25 09:00", "26 02:30"]);
        let after_failures = runs(|time| Some(time >= "23 13:10"));
        assert_eq!(
            after_failures[..4],
            ["23 12:00", "23 13:00", "23 14:00", "24 02:30"]
        );
    }

    #[test]
    fn wrong_clock_delays_no_backup() {
        let future = Some(4_000_000_000);
        let schedule = Schedule {
            interval_s: 86_400,
            offset_s: 0,
            stored_s: future,
            failed_s: future,
        };
        assert!(schedule.is_due(1_800_000_000, &TimeZone::UTC));
    }
}
