//! Parses the values that the arguments of several commands share, such as the durations `90m` and `2d`.

use bytesize::ByteSize;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};
use quorumfs_proto::name::is_plain;

pub fn whole_seconds(text: &str) -> Result<u32, &'static str> {
    seconds_after(Timestamp::UNIX_EPOCH, text)
        .ok_or("expected a time of at least one second with its unit, such as 90m, 4h or 2d")
}

/// Returns the length of a positive duration in seconds. Days and months have a length only from a given
/// `start`.
fn seconds_after<T: TryFrom<i64>>(start: Timestamp, text: &str) -> Option<T> {
    let end = start
        .to_zoned_datetime(TimeZone::UTC)
        .checked_add(text.parse::<Span>().ok()?)
        .ok()?;
    let seconds = end.timestamp().as_second() - start.as_second();
    T::try_from(seconds).ok().filter(|_| seconds > 0)
}

pub fn link_seconds(text: &str) -> Result<u64, &'static str> {
    seconds_after(Timestamp::now(), text)
        .ok_or("expected a positive duration with a unit, such as 30m, 12h or 7d")
}

pub fn seconds(text: &str) -> Result<f64, String> {
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds| (0.1..=3600.0).contains(seconds));
    seconds.ok_or_else(|| String::from("expected a number from 0.1 to 3600"))
}

/// Accepts only what is safe in a URL and in a message. The nodes have the full rule for new names.
pub fn account_name(text: &str) -> Result<String, &'static str> {
    let is_name = !text.is_empty() && is_plain(text, b"_-");
    (is_name.then(|| text.to_string())).ok_or("expected a name of the characters a-z, 0-9, _ and -")
}

/// Truncates a time in RFC 3339 to minutes.
pub fn to_minutes(time: Option<&str>) -> String {
    time.and_then(|time| time.get(..16)).unwrap_or("never").into()
}

pub fn parse_yes_or_no(text: &str) -> Result<bool, &'static str> {
    match text {
        "yes" => Ok(true),
        "no" => Ok(false),
        _ => Err("expected `yes` or `no`"),
    }
}

/// A number, or `None` for the word that the argument accepts in its place.
#[derive(Clone, Copy, Debug)]
pub struct Setting<T>(pub Option<T>);

pub fn rate(text: &str) -> Result<u64, &'static str> {
    match text.trim_end_matches("/s").parse() {
        // A rate such as 0.5 must not be rounded down to "no limit".
        Ok(ByteSize(bytes)) if bytes > 0 || text == "0" => Ok(bytes),
        _ => Err("expected bytes per second, such as 500KB or 5MiB, or 0 for no limit"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_positive_and_has_a_unit() {
        assert_eq!(link_seconds("7d"), Ok(604_800));
        assert_eq!(link_seconds("1h 30m"), Ok(5_400));
        for text in ["", "7", "0s", "-1d", "2 days ago", "never", "19000y"] {
            assert!(link_seconds(text).is_err(), "{text}");
        }
    }
}
