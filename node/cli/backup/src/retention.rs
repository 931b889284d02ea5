//! Decides which generations a job keeps. Does no I/O.
//!
//! Invariant: a later generation never displaces the first one of its week or month, so a deletion that
//! nobody notices cannot reach all generations. Weeks and months are those of UTC, which no setting changes.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The numbers of generations to keep. Earlier releases stored only `keep`.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Retention {
    /// The number of newest generations.
    pub keep: u32,
    /// The number of weeks whose first generation stays.
    #[serde(default)]
    pub keep_weekly: u32,
    /// The number of months whose first generation stays.
    #[serde(default)]
    pub keep_monthly: u32,
}

impl Retention {
    /// The policy of a new job.
    pub const DEFAULT: Retention = Retention {
        keep: 30,
        keep_weekly: 8,
        keep_monthly: 12,
    };

    /// Returns the policy that keeps only this many of the newest generations.
    pub fn newest(keep: u32) -> Retention {
        Retention {
            keep,
            keep_weekly: 0,
            keep_monthly: 0,
        }
    }

    /// Returns whether each generation stays, given the times of their snapshots in the order of arrival.
    pub(super) fn keeps(&self, times: &[Timestamp]) -> Vec<bool> {
        let newest = times.len().saturating_sub(self.keep.max(1) as usize);
        let mut kept = Vec::from_iter((0..times.len()).map(|index| index >= newest));
        for (format, count) in [("%G-%V", self.keep_weekly), ("%Y-%m", self.keep_monthly)] {
            let mut firsts = BTreeMap::new();
            for (index, time) in times.iter().enumerate() {
                // The order of arrival decides, because the cluster's clock may have been set back.
                firsts.entry(time.strftime(format).to_string()).or_insert(index);
            }
            for index in firsts.into_values().rev().take(count as usize) {
                kept[index] = true;
            }
        }
        kept
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} generations", self.keep)?;
        for (count, kind) in [(self.keep_weekly, "weekly"), (self.keep_monthly, "monthly")] {
            if count > 0 {
                write!(out, ", plus {count} {kind}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Prunes after each of these days of 2026 and later, and returns the dates that remain.
    fn remaining(policy: Retention, days: impl Iterator<Item = i64>) -> Vec<String> {
        let mut times = Vec::new();
        for day in days {
            times.push(Timestamp::from_second(1_767_232_800 + day * 86_400).unwrap());
            let mut kept = policy.keeps(&times).into_iter();
            times.retain(|_| kept.next().unwrap());
        }
        Vec::from_iter(times.iter().map(|time| time.strftime("%F").to_string()))
    }

    #[test]
    fn default_reaches_a_year_back() {
        let dates = remaining(Retention::DEFAULT, 0..455);
        assert_eq!(dates[..2], ["2026-04-01", "2026-05-01"]);
        assert_eq!(
            dates[10..16],
            [
                "2027-02-01",
                "2027-02-08",
                "2027-02-15",
                "2027-02-22",
                "2027-03-01",
                "2027-03-02"
            ]
        );
        assert_eq!(dates.len(), 45);
    }

    #[test]
    fn earlier_time_displaces_nothing() {
        let policy = serde_json::from_str(r#"{"keep": 1, "keep_monthly": 1}"#).unwrap();
        assert_eq!(
            remaining(policy, [9, 0, 1].into_iter()),
            ["2026-01-10", "2026-01-02"]
        );
    }

    #[test]
    fn idle_months_do_not_count() {
        let policy = serde_json::from_str(r#"{"keep": 1, "keep_monthly": 2}"#).unwrap();
        let dates = remaining(policy, [0, 1, 730, 731, 732].into_iter());
        assert_eq!(dates, ["2026-01-01", "2028-01-01", "2028-01-03"]);
    }
}
