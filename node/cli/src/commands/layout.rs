//! `quorumfs layout`: shows how data is spread over the members, and changes the layout table.

use std::time::Duration;

use bytesize::ByteSize;
use clap::Subcommand;
use jiff::SignedDuration;
use quorumfs_api::endpoints::{GetLayout, GetMembership, SetRebuildAfter};
use quorumfs_api::membership::{LayoutMember, LayoutView, RebalanceProgress, RebuildAfterRequest};
use quorumfs_api_client::{Node, Reply, present};
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{print, say, say_aside, table};
use quorumfs_local::progress::poll;

use crate::values::{Setting, whole_seconds};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Subcommand)]
pub enum LayoutAction {
    /// Set how long a node may be silent before its data is rebuilt on the other nodes.
    RebuildAfter {
        /// A time such as 30m, 1h or 2d, or `never`.
        #[arg(value_parser = seconds_or_never)]
        time: Setting<u32>,
    },
    /// Show the progress of a rebalance or removal, and return when it has finished.
    Wait,
}

pub fn run(node: &Node, action: Option<&LayoutAction>, json: bool) -> anyhow::Result<()> {
    let response = match action {
        None => node.reply(GetLayout),
        Some(LayoutAction::RebuildAfter { time }) => {
            let seconds = time.0.map(u32::try_into).transpose()?;
            node.reply(SetRebuildAfter {
                body: &RebuildAfterRequest { seconds },
            })
        }
        Some(LayoutAction::Wait) => wait(node),
    };
    present(&response?, json, show)
}

/// Returns the layout once no data has to move and no member is entering or leaving the table.
fn wait(node: &Node) -> anyhow::Result<Reply<LayoutView>> {
    let mut shown = String::new();
    poll(POLL_INTERVAL, || {
        let membership = node.call(GetMembership)?;
        let response = node.reply(GetLayout)?;
        let layout = response.decode()?;
        let mut slots = membership.members.iter().map(|member| member.slot);
        let is_new = |slot: &u16| layout.enabled && layout.members.iter().all(|member| *slot != member.slot);
        let line = match (&layout.rebalance, membership.removal, slots.find(is_new)) {
            (Some(rebalance), ..) => rebalance_line(rebalance),
            (None, Some(removal), _) => removal,
            (None, None, Some(slot)) => format!("node {slot} has not reported its size yet"),
            (None, None, None) => return Ok(Some(response)),
        };
        if line != shown {
            say_aside!("{line}");
            shown = line;
        }
        Ok(None)
    })
}

pub fn show(layout: LayoutView) {
    let rebalance = layout.rebalance.as_ref().map(rebalance_line);
    if !layout.enabled {
        say!("The cluster has no layout table yet. It creates one as soon as all its members respond.");
        if let Some(line) = rebalance {
            say!("{line}");
        }
        return;
    }
    let columns = [
        Left("NODE", 4),
        Left("ZONE", 0),
        Left("VOTER", 5),
        Right("WEIGHT", 0),
        Right("SHARE", 5),
        Left("STATE", 0),
    ];
    print(&table(2, columns, layout.members.iter().map(row)));
    let rebuild_after = layout.rebuild_after_s.map_or("never".to_string(), duration);
    say!(
        "\nreplicas: {}; rebuild a silent node's data after: {rebuild_after}",
        layout.replica_count
    );
    say!("{}", rebalance.as_deref().unwrap_or("rebalance: nothing to move"));
    for notice in layout.notices {
        say!("notice: {notice}");
    }
}

pub fn rebalance_line(rebalance: &RebalanceProgress) -> String {
    let outlook = match (&rebalance.waiting_for, rebalance.seconds_to_go) {
        (Some(reason), _) => format!("; waiting because {reason}"),
        (None, Some(seconds @ 120..)) => format!(", about {} to go", duration(seconds - seconds % 60)),
        (None, Some(seconds)) => format!(", about {} to go", duration(seconds)),
        (None, None) => String::new(),
    };
    let total = rebalance.bytes_moved.saturating_add(rebalance.bytes_to_move);
    format!(
        "rebalance: {} of {} moved{outlook}",
        ByteSize(rebalance.bytes_moved),
        ByteSize(total)
    )
}

fn row(member: &LayoutMember) -> [String; 6] {
    let mut states = vec![if member.reachable { "up" } else { "unreachable" }];
    states.extend((member.state != "in").then_some(member.state.as_str()));
    states.extend(member.maintenance_s.map(|_| "maintenance"));
    [
        member.slot.to_string(),
        member.zone.as_deref().unwrap_or("-").into(),
        if member.voter { "yes" } else { "no" }.to_string(),
        match (member.witness, member.fixed_weight) {
            (true, _) => "witness".to_string(),
            (false, true) => format!("fixed {}", ByteSize(member.weight_bytes)),
            (false, false) => ByteSize(member.weight_bytes).to_string(),
        },
        format!("{:.0}%", member.share * 100.0),
        states.join(", "),
    ]
}

/// Formats a time as the commands accept it, such as `1h 30m`.
fn duration(seconds: impl TryInto<i64>) -> String {
    format!(
        "{:#}",
        SignedDuration::from_secs(seconds.try_into().unwrap_or(i64::MAX))
    )
}

fn seconds_or_never(text: &str) -> Result<Setting<u32>, String> {
    let seconds = (text != "never").then(|| whole_seconds(text)).transpose();
    seconds
        .map(Setting)
        .map_err(|expected| format!("{expected}, or `never`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_a_unit_and_must_be_positive() {
        assert_eq!(
            ["1s", "1h 30m", "2d"].map(whole_seconds),
            [1, 5400, 172_800].map(Ok)
        );
        for text in ["", "60", "0s", "500ms", "-1h", "1h ago", "200y", "never"] {
            assert!(whole_seconds(text).is_err(), "{text}");
        }
        assert_eq!(seconds_or_never("never").unwrap().0, None);
    }
}
