//! The logins that were ended by logging out. Valid logins are not stored.
//!
//! An account's logins differ in their expiry, which therefore identifies one.
//!
//! Invariant: a login that has ended never becomes valid again, whatever the clocks say.

use serde::{Deserialize, Serialize};

/// The number of an account's ended logins that are remembered one by one.
const LISTED_MAX: usize = 256;

/// The ended logins of one account.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedLogins {
    /// All have ended that expire at this Unix time or before.
    through_s: u32,
    /// The expiry times of the others, in ascending order.
    listed_s: Vec<u32>,
}

impl EndedLogins {
    /// Whether the login that expires at this Unix time has ended.
    pub fn contains(&self, expires_s: u32) -> bool {
        expires_s <= self.through_s || self.listed_s.binary_search(&expires_s).is_ok()
    }

    pub(super) fn insert(&mut self, expires_s: u32) {
        if !self.contains(expires_s) {
            let at = self.listed_s.partition_point(|listed| *listed < expires_s);
            self.listed_s.insert(at, expires_s);
        }
        if self.listed_s.len() > LISTED_MAX {
            self.through_s = self.listed_s.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ended_login_outlasts_its_place_in_the_list() {
        let mut ended = EndedLogins::default();
        let times = Vec::from_iter((1..=300).map(|number| 1000 + 2 * (number * 7 % 300)));
        for (at, time) in times.iter().enumerate() {
            ended.insert(*time);
            assert!(times[..=at].iter().all(|time| ended.contains(*time)));
        }
        assert_eq!(ended.listed_s.len(), LISTED_MAX);
        assert!(!ended.contains(1501));
    }
}
