//! Timestamps in JSON.
//!
//! The calendar is implemented here because a timestamp can be any 64-bit number of seconds, while the range
//! of `jiff` ends around the year 10000.

use quorumfs_proto::Timestamp;

/// Formats a time according to RFC 3339, in UTC with nanoseconds, such as `2026-11-05T12:34:56.000000789Z`.
pub fn rfc3339(time: Timestamp) -> String {
    let days = time.seconds.div_euclid(86_400);
    let second_of_day = time.seconds.rem_euclid(86_400);
    let (year, month, day) = civil_from_days(i128::from(days));
    format!(
        "{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{:09}Z",
        second_of_day / 3600,
        second_of_day / 60 % 60,
        second_of_day % 60,
        time.nanoseconds
    )
}

/// Returns the date (year, month, day) `days` after 1970-01-01 in the proleptic Gregorian calendar: Howard
/// Hinnant's `civil_from_days` (<https://howardhinnant.github.io/date_algorithms.html>). Years start in March
/// here, so that the leap day is last.
fn civil_from_days(days: i128) -> (i128, i128, i128) {
    let days = days + 719_468;
    let era = days.div_euclid(146_097);
    let day_of_era = days.rem_euclid(146_097);
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 {
        month_from_march + 3
    } else {
        month_from_march - 9
    };
    let year = year_of_era + era * 400 + i128::from(month <= 2);
    (year, month, day)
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
        rfc3339(at(i64::MAX, 0));
        rfc3339(at(i64::MIN, 0));
    }
}
