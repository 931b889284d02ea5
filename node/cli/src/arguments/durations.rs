//! Parses durations such as `90m` and `2d`.

use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};

pub fn whole_seconds(text: &str) -> Result<u32, &'static str> {
    seconds_after(Timestamp::UNIX_EPOCH, text)
        .ok_or("expected a time of at least one second with its unit, such as 90m, 4h or 2d")
}

/// Returns the length of a positive duration in seconds. Days and months have a length only from a given
/// `start`.
pub fn seconds_after<T: TryFrom<i64>>(start: Timestamp, text: &str) -> Option<T> {
    let end = start
        .to_zoned_datetime(TimeZone::UTC)
        .checked_add(text.parse::<Span>().ok()?)
        .ok()?;
    let seconds = end.timestamp().as_second() - start.as_second();
    if seconds > 0 {
        T::try_from(seconds).ok()
    } else {
        None
    }
}
