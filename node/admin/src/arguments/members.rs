//! The arguments of `quorumfs members` and `quorumfs layout`. The node checks zones and the range of weights.

use bytesize::ByteSize;
use clap::Subcommand;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};

#[derive(Debug, Subcommand)]
pub enum MembersAction {
    /// Add a node that is waiting to join.
    Add {
        /// The node's gRPC address.
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Remove nodes, after re-replicating their data to the remaining ones.
    Remove {
        /// Node IDs (slots).
        #[arg(required = true)]
        slots: Vec<u16>,
        /// Cancel the removal of these nodes, which has not finished yet.
        #[arg(long)]
        cancel: bool,
        /// The nodes are permanently lost: remove them now, even if some data has no other replica.
        #[arg(long, conflicts_with = "cancel")]
        accept_loss: bool,
        /// Do not ask for confirmation if only two nodes remain, which cannot tolerate a failure.
        #[arg(long, short)]
        yes: bool,
    },
    /// Change a node's zone or weight. Data is rebalanced in the background.
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Set {
        /// Node ID (slot).
        slot: u16,
        /// Name of the room, rack or site whose nodes may fail together.
        #[arg(long, value_name = "NAME", group = "change")]
        zone: Option<String>,
        /// Take the node out of its zone.
        #[arg(long, group = "change", conflicts_with = "zone")]
        no_zone: bool,
        /// The size by which the node's share is computed, such as 2TB; `auto` follows its disks, and 0 makes it a witness.
        #[arg(long, value_name = "SIZE|auto", group = "change", value_parser = weight)]
        weight: Option<Setting<u64>>,
    },
    /// Announce planned work on a node, so that its absence does not cause a rebuild of its data.
    Maintenance {
        /// Node ID (slot).
        slot: u16,
        /// How long the maintenance lasts, such as 90m, 4h or 2d.
        #[arg(long = "for", value_name = "TIME", default_value = "24h", value_parser = seconds)]
        seconds: u32,
        /// End the maintenance now.
        #[arg(long, conflicts_with = "seconds")]
        end: bool,
    },
    /// Set the number of replicas of file data.
    Replicas {
        /// Number of replicas. The effective number is at least a majority of the voters, and at most the nodes that store data.
        #[arg(value_parser = clap::value_parser!(u8).range(1..=9))]
        count: u8,
    },
    /// Transfer leadership to another node. Automatic transfers for priority or latency then pause for an hour.
    TransferLeader {
        /// Node ID (slot) of the new leader; defaults to the most suitable other voter.
        slot: Option<u16>,
    },
}

#[derive(Debug, Subcommand)]
pub enum LayoutAction {
    /// Turn on weights, zones, witnesses and automatic rebuilds in an upgraded cluster. This may move data, and cannot be undone.
    Enable,
    /// Set how long a node may be silent before its data is rebuilt on the other nodes.
    RebuildAfter {
        /// A time such as 30m, 1h or 2d, or `never`.
        #[arg(value_parser = seconds_or_never)]
        time: Setting<u32>,
    },
    /// Show the progress of a rebalance or removal, and return when it has finished.
    Wait,
}

/// A number, or `None` for the word that the argument accepts in its place.
#[derive(Clone, Copy, Debug)]
pub struct Setting<T>(pub Option<T>);

fn weight(text: &str) -> Result<Setting<u64>, &'static str> {
    match (text, text.parse()) {
        ("auto", _) => Ok(Setting(None)),
        // A weight such as 0.5 must not be rounded down to that of a witness.
        (_, Ok(ByteSize(bytes))) if bytes > 0 || text == "0" => Ok(Setting(Some(bytes))),
        _ => Err("expected a size such as 500GB or 2TiB, `auto`, or 0 for a witness"),
    }
}

fn seconds(text: &str) -> Result<u32, &'static str> {
    // Days and months have a length only from a given date.
    let start = Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC);
    let end = text.parse::<Span>().and_then(|span| start.checked_add(span));
    let seconds = end
        .ok()
        .and_then(|end| u32::try_from(end.timestamp().as_second()).ok());
    seconds
        .filter(|seconds| *seconds > 0)
        .ok_or("expected a time of at least one second with its unit, such as 90m, 4h or 2d")
}

fn seconds_or_never(text: &str) -> Result<Setting<u32>, String> {
    let seconds = (text != "never").then(|| seconds(text)).transpose();
    seconds
        .map(Setting)
        .map_err(|expected| format!("{expected}, or `never`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_a_unit_and_must_be_positive() {
        assert_eq!(["1s", "1h 30m", "2d"].map(seconds), [1, 5400, 172_800].map(Ok));
        for text in ["", "60", "0s", "500ms", "-1h", "1h ago", "200y", "never"] {
            assert!(seconds(text).is_err(), "{text}");
        }
        assert_eq!(seconds_or_never("never").unwrap().0, None);
    }

    #[test]
    fn only_zero_makes_a_witness() {
        assert_eq!(
            ["0", "2MB", "auto"].map(|text| weight(text).unwrap().0),
            [Some(0), Some(2_000_000), None]
        );
        assert!(weight("0.5").is_err());
    }
}
