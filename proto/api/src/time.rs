//! Timestamps in JSON.

use jiff::SignedDuration;
use jiff::civil::date;
use quorumfs_proto::Timestamp;

/// Formats a time according to RFC 3339, in UTC with nanoseconds, such as `2026-11-05T12:34:56.000000789Z`.
/// A file can have any time, so one outside the years 0 to 9999 becomes the nearest that the format has.
pub fn rfc3339(time: Timestamp) -> String {
    let since_epoch = SignedDuration::from_secs(time.seconds)
        .saturating_add(SignedDuration::from_nanos(time.nanoseconds.into()));
    let civil = date(1970, 1, 1).at(0, 0, 0, 0).saturating_add(since_epoch);
    format!("{:.9}Z", civil.max(date(0, 1, 1).at(0, 0, 0, 0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64, nanoseconds: u32) -> Timestamp {
        Timestamp { seconds, nanoseconds }
    }

    #[test]
    fn json_times_are_rfc_3339() {
        // Expected values from `date -u -d @N +%FT%TZ`.
        assert_eq!(rfc3339(at(0, 0)), "1970-01-01T00:00:00.000000000Z");
        assert_eq!(rfc3339(at(951_827_696, 7)), "2000-02-29T12:34:56.000000007Z");
        assert_eq!(rfc3339(at(1_783_253_696, 0)), "2026-07-05T12:14:56.000000000Z");
        assert_eq!(rfc3339(at(-1, 999_999_999)), "1969-12-31T23:59:59.999999999Z");
        assert_eq!(rfc3339(at(253_402_300_799, 0)), "9999-12-31T23:59:59.000000000Z");
        assert_eq!(rfc3339(at(i64::MAX, 7)), "9999-12-31T23:59:59.999999999Z");
        assert_eq!(rfc3339(at(i64::MIN, 0)), "0000-01-01T00:00:00.000000000Z");
    }
}
