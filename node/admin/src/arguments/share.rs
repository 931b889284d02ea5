//! The arguments of `quorumfs share`. The node checks the upper limit of the duration.

#[derive(Debug, clap::Args)]
pub struct ShareArgs {
    /// File or directory, from the root of the filesystem. A directory is downloaded as a tar archive.
    pub path: String,
    /// Time until the link expires, such as 30m, 12h, 7d, 4w or 1y.
    #[arg(long = "expires", value_name = "DURATION", default_value = "7d", value_parser = seconds)]
    pub seconds: u64,
}

fn seconds(text: &str) -> Result<u64, &'static str> {
    let now = jiff::Timestamp::now().to_zoned_datetime(jiff::tz::TimeZone::UTC);
    let parsed = || {
        let end = now.checked_add(text.parse::<jiff::Span>().ok()?).ok()?;
        u64::try_from(end.timestamp().as_second() - now.timestamp().as_second()).ok()
    };
    parsed()
        .filter(|seconds| *seconds > 0)
        .ok_or("expected a positive duration with a unit, such as 30m, 12h or 7d")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_positive_and_has_a_unit() {
        assert_eq!(seconds("7d"), Ok(604_800));
        assert_eq!(seconds("1h 30m"), Ok(5_400));
        for text in ["", "7", "0s", "-1d", "2 days ago", "never", "19000y"] {
            assert!(seconds(text).is_err(), "{text}");
        }
    }
}
