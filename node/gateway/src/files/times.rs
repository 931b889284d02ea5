//! Timestamps in HTTP headers. Applications can set arbitrary timestamps, and those that HTTP dates cannot
//! express are omitted.

use quorumfs_proto::Timestamp;

/// The first second that an HTTP date cannot express: the year 10000.
const HTTP_DATE_END_S: i64 = 253_402_300_800;

/// Formats a time for `Last-Modified`, in whole seconds; `None` before 1970 and after the year 9999.
pub(crate) fn http_date(time: Timestamp) -> Option<String> {
    (0..HTTP_DATE_END_S)
        .contains(&time.seconds)
        .then(|| httpdate::fmt_http_date(time.into()))
}

/// Parses the value of a WebDAV property: an HTTP date, or Unix seconds as rclone and ownCloud send them.
pub(crate) fn parse_property(text: &str) -> Option<Timestamp> {
    parse_seconds(text).or_else(|| httpdate::parse_http_date(text.trim()).ok().map(Timestamp::from))
}

/// Parses Unix seconds.
pub(crate) fn parse_seconds(text: &str) -> Option<Timestamp> {
    let seconds: f64 = text.trim().parse().ok()?;
    // Most clients do not preserve fractions of a second anyway.
    (seconds.is_finite() && seconds.abs() < 1e12).then(|| Timestamp::from_seconds(seconds.floor() as i64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64, nanoseconds: u32) -> Timestamp {
        Timestamp { seconds, nanoseconds }
    }

    #[test]
    fn properties_have_dates_or_seconds() {
        for (text, seconds) in [
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(784_111_777)),
            ("\n 784111777 ", Some(784_111_777)),
            ("-86400", Some(-86_400)),
            ("yesterday", None),
            ("", None),
        ] {
            assert_eq!(
                parse_property(text),
                seconds.map(|seconds| at(seconds, 0)),
                "{text:?}"
            );
        }
    }

    #[test]
    fn http_dates_never_panic() {
        assert_eq!(
            http_date(at(784_111_777, 5)).as_deref(),
            Some("Sun, 06 Nov 1994 08:49:37 GMT")
        );
        for beyond in [i64::MIN, -1, HTTP_DATE_END_S, i64::MAX] {
            assert_eq!(http_date(at(beyond, 0)), None);
        }
        assert!(http_date(at(HTTP_DATE_END_S - 1, 0)).is_some());
    }
}
