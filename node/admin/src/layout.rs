//! `quorumfs layout`: shows how data is spread over the members, and changes the layout table.

use std::time::Duration;

use anyhow::Context as _;
use bytesize::ByteSize;
use jiff::SignedDuration;
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::arguments::LayoutAction;
use crate::node::Node;
use crate::output::{complain, printable, say};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The response of `GET /layout` and of every change.
#[derive(Deserialize)]
struct Layout {
    enabled: bool,
    replica_count: usize,
    rebuild_after_s: Option<i64>,
    members: Vec<Member>,
    rebalance: Option<Rebalance>,
    notices: Vec<String>,
}

#[derive(Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "the fields are independent")]
struct Member {
    slot: u16,
    zone: Option<String>,
    voter: bool,
    witness: bool,
    reachable: bool,
    state: String,
    weight_bytes: u64,
    fixed_weight: bool,
    share: f64,
    maintenance_s: Option<u64>,
}

#[derive(Deserialize)]
pub struct Rebalance {
    bytes_to_move: u64,
    bytes_moved: u64,
    seconds_to_go: Option<i64>,
    waiting_for: Option<String>,
}

pub fn run(node: &Node, action: Option<&LayoutAction>, json: bool) -> anyhow::Result<()> {
    match action {
        None => show(&node.get("/layout")?, json),
        Some(LayoutAction::Enable) => change(node, "/layout/enable", &json!({}), json),
        Some(LayoutAction::RebuildAfter { time }) => {
            change(node, "/layout/rebuild-after", &json!({"seconds": time.0}), json)
        }
        Some(LayoutAction::Wait) => show(&wait(node)?, json),
    }
}

/// Requests a change, and prints the resulting layout.
pub fn change(node: &Node, path: &str, body: &Value, json: bool) -> anyhow::Result<()> {
    let response = node.send_json(&Method::POST, path, Some(body))?;
    show(&response.json().context("cannot parse the layout")?, json)
}

/// Returns the layout once no data has to move and no member is entering or leaving the table.
fn wait(node: &Node) -> anyhow::Result<Value> {
    let mut shown = String::new();
    loop {
        let membership: Value = node.get("/membership")?;
        let response: Value = node.get("/layout")?;
        let layout = Layout::deserialize(&response).context("cannot parse the layout")?;
        let mut slots = membership["members"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|member| &member["slot"]);
        let is_new =
            |slot: &&Value| layout.enabled && layout.members.iter().all(|member| **slot != member.slot);
        let line = match (
            &layout.rebalance,
            membership["removal"].as_str(),
            slots.find(is_new),
        ) {
            (Some(rebalance), ..) => format!("rebalance: {rebalance}"),
            (None, Some(removal), _) => removal.to_string(),
            (None, None, Some(slot)) => format!("node {slot} has not reported its size yet"),
            (None, None, None) => return Ok(response),
        };
        if line != shown {
            complain!("{line}");
            shown = line;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn show(response: &Value, json: bool) -> anyhow::Result<()> {
    if json {
        say!("{response}");
    } else {
        say!(
            "{}",
            Layout::deserialize(response)
                .context("cannot parse the layout")?
                .text()
        );
    }
    Ok(())
}

impl Layout {
    fn text(&self) -> String {
        if !self.enabled {
            let moving = self
                .rebalance
                .as_ref()
                .map(|rebalance| format!("\nrebalance: {rebalance}"));
            return "The cluster has no layout table, so it spreads its data evenly over the voters.\n\
                    `quorumfs layout enable` turns on weights, zones, witnesses and automatic rebuilds. It cannot be undone.".to_string() + &moving.unwrap_or_default();
        }
        let mut rows = vec![["NODE", "ZONE", "VOTER", "WEIGHT", "SHARE", "STATE"].map(String::from)];
        rows.extend(self.members.iter().map(Member::row));
        let width = |column: usize| {
            rows.iter()
                .map(|row| console::measure_text_width(&row[column]))
                .max()
                .unwrap_or(0)
        };
        let (zone_width, weight_width) = (width(1), width(3));
        let mut lines = Vec::from_iter(rows.iter().map(|[slot, zone, voter, weight, share, state]| {
            let zone = console::pad_str(zone, zone_width, console::Alignment::Left, None);
            format!("{slot:<5} {zone}  {voter:<5}  {weight:>weight_width$}  {share:>5}  {state}")
        }));
        let rebuild_after = self.rebuild_after_s.map_or("never".to_string(), duration);
        lines.push(format!(
            "\nreplicas: {}; rebuild a silent node's data after: {rebuild_after}",
            self.replica_count
        ));
        lines.push(match &self.rebalance {
            Some(rebalance) => format!("rebalance: {rebalance}"),
            None => "rebalance: nothing to move".to_string(),
        });
        lines.extend(self.notices.iter().map(|notice| format!("notice: {notice}")));
        lines.join("\n")
    }
}

impl Member {
    fn row(&self) -> [String; 6] {
        let mut states = vec![if self.reachable { "up" } else { "unreachable" }];
        states.extend((self.state != "in").then_some(self.state.as_str()));
        states.extend(self.maintenance_s.map(|_| "maintenance"));
        [
            self.slot.to_string(),
            printable(self.zone.as_deref().unwrap_or("-")),
            if self.voter { "yes" } else { "no" }.to_string(),
            match (self.witness, self.fixed_weight) {
                (true, _) => "witness".to_string(),
                (false, true) => format!("fixed {}", ByteSize(self.weight_bytes)),
                (false, false) => ByteSize(self.weight_bytes).to_string(),
            },
            format!("{:.0}%", self.share * 100.0),
            states.join(", "),
        ]
    }
}

impl std::fmt::Display for Rebalance {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let total = self.bytes_moved.saturating_add(self.bytes_to_move);
        write!(f, "{} of {} moved", ByteSize(self.bytes_moved), ByteSize(total))?;
        match (&self.waiting_for, self.seconds_to_go) {
            (Some(reason), _) => write!(f, "; waiting because {reason}"),
            (None, Some(seconds @ 120..)) => write!(f, ", about {} to go", duration(seconds - seconds % 60)),
            (None, Some(seconds)) => write!(f, ", about {} to go", duration(seconds)),
            (None, None) => Ok(()),
        }
    }
}

/// Formats a time as the commands accept it, such as `1h 30m`.
fn duration(seconds: i64) -> String {
    format!("{:#}", SignedDuration::from_secs(seconds))
}
