//! Decides whether the history of a register is linearizable, if no value is written twice.
//!
//! The test is that of Gibbons and Korach ("Testing shared memories", 1997), in quadratic time. The checker
//! in stateright enumerates orderings, which is feasible only for short histories.

use std::collections::BTreeMap;
use std::time::Duration;

/// The time bounds of the calls that wrote or read one value.
#[derive(Debug)]
struct Zone {
    /// The register received the value no later than this.
    first_return: Duration,
    /// The register kept the value at least until this time.
    last_begin: Duration,
}

/// The calls on one register, noted as they happen.
#[derive(Debug, Default)]
pub struct History(BTreeMap<u32, Zone>);

impl History {
    /// Records a write that may take effect at any time from now on.
    pub fn begin_write(&mut self, value: u32, now: Duration) {
        self.0.insert(
            value,
            Zone {
                first_return: Duration::MAX,
                last_begin: now,
            },
        );
    }

    /// Records that a call has written or read `value`. Fails if no order of all calls explains that.
    pub fn returned(&mut self, value: u32, began: Duration, now: Duration) -> Result<(), String> {
        let zone = self
            .0
            .get_mut(&value)
            .ok_or_else(|| format!("nobody wrote {value}"))?;
        zone.first_return = zone.first_return.min(now);
        zone.last_begin = zone.last_begin.max(began);
        let zone = &self.0[&value];
        let precedes = |one: &Zone, other: &Zone| one.first_return < other.last_begin;
        match self
            .0
            .iter()
            .find(|(other, its)| **other != value && precedes(zone, its) && precedes(its, zone))
        {
            Some((other, its)) => Err(format!(
                "{value} came both before and after {other}: {zone:?}, {its:?}"
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 1 is written from second 0 to 1; a write of 2 begins at second 2. Each call is its value, begin and
    /// end.
    fn allows(calls: &[(u32, u64, u64)]) -> bool {
        let mut history = History::default();
        let at = Duration::from_secs;
        history.begin_write(1, at(0));
        history.returned(1, at(0), at(1)).unwrap();
        history.begin_write(2, at(2));
        calls
            .iter()
            .all(|(value, begin, end)| history.returned(*value, at(*begin), at(*end)).is_ok())
    }

    #[test]
    fn old_value_is_valid_until_superseded() {
        assert!(allows(&[(1, 3, 4), (1, 50, 51), (2, 60, 61)]));
        assert!(allows(&[(2, 2, 4), (1, 3, 5)]));
        assert!(!allows(&[(2, 2, 3), (1, 4, 5)]));
        assert!(!allows(&[(2, 5, 6), (1, 7, 8)]));
        assert!(!allows(&[(3, 5, 6)]));
    }
}
