//! The arguments of `quorumfs snapshot lock` and `settings`. The node checks the ranges of dates.

use clap::builder::BoolishValueParser;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("end").required(true))]
pub struct LockArgs {
    /// Snapshot name.
    pub name: String,
    /// Lock it for this many days from now.
    #[arg(long, value_name = "COUNT", group = "end")]
    pub days: Option<u32>,
    /// Lock it until this local time, such as '2027-06-30 18:00'. A date alone means the start of that day.
    #[arg(long, value_name = "TIME", group = "end", value_parser = date)]
    pub until: Option<Timestamp>,
    /// Confirm a lock of more than a year.
    #[arg(long)]
    pub allow_long: bool,
}

/// Changes to the snapshot settings. Omitted settings keep their values.
#[derive(Debug, clap::Args)]
pub struct SettingsChanges {
    /// Lock each daily snapshot for this many days, up to 366; 0 stops locking. Locks cannot be undone, even when the disks are full.
    #[arg(long, value_name = "COUNT")]
    pub lock_days: Option<u16>,
    /// Limit the space that automatic snapshots retain to this percentage of the capacity.
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    pub cap: Option<u8>,
    /// Remove the cap.
    #[arg(long, conflicts_with = "cap")]
    pub no_cap: bool,
    /// Whether root on a mount may delete automatic and before-restore snapshots.
    #[arg(long, value_name = "yes|no", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub mounts_may_delete: Option<bool>,
}

fn date(text: &str) -> Result<Timestamp, &'static str> {
    let local = || {
        text.parse::<DateTime>()
            .ok()?
            .to_zoned_datetime(TimeZone::system())
            .ok()
    };
    let time = text.parse().ok().or_else(|| Some(local()?.timestamp()));
    time.ok_or("expected a date such as 2027-06-30 or '2027-06-30 18:00'; for a duration, use --days")
}

fn percent(text: &str) -> Result<u8, &'static str> {
    match text.trim_end_matches('%').parse() {
        Ok(percent @ 1..=100) => Ok(percent),
        _ => Err("expected a whole percentage from 1 to 100; --no-cap removes the cap"),
    }
}
