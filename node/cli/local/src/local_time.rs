//! Formats and parses human-readable times in the local time zone.

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime};

/// Formats a timestamp from the REST API as local time.
pub fn shown(rfc3339: &str) -> String {
    let local = |time: Timestamp| {
        time.to_zoned_datetime(TimeZone::system())
            .strftime("%F %T")
            .to_string()
    };
    rfc3339.parse().map_or_else(|_| rfc3339.to_string(), local)
}

/// Parses an absolute or relative time. A weekday, a time of day or a duration is taken to lie before `now`.
pub fn parse(text: &str, now: &ZonedDateTime) -> Option<ZonedDateTime> {
    let text = text.trim();
    let zone = now.time_zone().clone();
    // Require minutes, because a bare number could be either an hour or a duration.
    let time_of_day = |text: &str| {
        Time::strptime("%H:%M", text)
            .or_else(|_| Time::strptime("%H:%M:%S", text))
            .ok()
    };
    let on = |day: &ZonedDateTime, time: Time| day.with().time(time).build().ok();
    if let Ok(exact) = text.parse::<Timestamp>() {
        return Some(exact.to_zoned_datetime(zone));
    }
    for (word, day) in [("today", now.clone()), ("yesterday", now.yesterday().ok()?)] {
        match text.strip_prefix(word).map(str::trim) {
            Some("") => return day.start_of_day().ok(),
            Some(time) => return on(&day, time_of_day(time)?),
            None => {}
        }
    }
    let (word, time) = text.split_once(' ').unwrap_or((text, "00:00"));
    // Today's weekday with a later time means last week.
    for day in std::iter::successors(Some(now.clone()), |day| day.yesterday().ok()).take(8) {
        if day.strftime("%A").to_string().eq_ignore_ascii_case(word)
            && let Some(then) = on(&day, time_of_day(time.trim())?).filter(|then| then <= now)
        {
            return Some(then);
        }
    }
    if let Some(time) = time_of_day(text) {
        return on(now, time)
            .filter(|today| today <= now)
            .or_else(|| on(&now.yesterday().ok()?, time));
    }
    match text.parse::<DateTime>() {
        Ok(local) => local.to_zoned_datetime(zone).ok(),
        Err(_) => now.checked_sub(text.parse::<Span>().ok()?.abs()).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_local_and_in_the_past() {
        let now: ZonedDateTime = "2026-12-25T09:15+01:00[+01:00]".parse().unwrap();
        for (text, meant) in [
            ("8:30", "12-25 08:30"),
            ("14:30", "12-24 14:30"),
            ("yesterday", "12-24 00:00"),
            ("yesterday 18:00", "12-24 18:00"),
            ("tuesday", "12-22 00:00"),
            ("Friday", "12-25 00:00"),
            ("friday 14:00", "12-18 14:00"),
            ("saturday 8:30", "12-19 08:30"),
            ("2 hours ago", "12-25 07:15"),
            ("2026-12-20", "12-20 00:00"),
            ("2026-12-20 18:05", "12-20 18:05"),
            ("2026-12-20T18:05:00Z", "12-20 19:05"),
            ("10 minutes ago", "12-25 09:05"),
            ("2d", "12-23 09:15"),
        ] {
            assert_eq!(
                parse(text, &now).expect(text).strftime("%m-%d %R").to_string(),
                meant,
                "{text}"
            );
        }
        for text in ["", "10", "soon", "yesterday noon", "monday noon", "25:00"] {
            assert_eq!(parse(text, &now), None, "{text}");
        }
    }
}
