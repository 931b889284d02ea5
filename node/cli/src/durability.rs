//! `quorumfs durability`: shows or sets the default durability mode of mounts and the cluster's write-back
//! settings.

use quorumfs_api::files::{DurabilityChange, DurabilityView};
use quorumfs_proto::Durability;
use serde_json::json;

use crate::arguments::DurabilityArgs;
use crate::node::Node;
use crate::output::say;

/// Applies `change`, and shows the resulting settings.
pub fn run(node: &Node, change: &DurabilityArgs, json: bool) -> anyhow::Result<()> {
    let body = DurabilityChange {
        durability: change.durability,
        eviction_s: change.eviction_s.map(i64::from),
        defer_appends: change.defer_appends,
        defer_rewrites: change.defer_rewrites,
    };
    if body != DurabilityChange::default() {
        node.put("/durability", &body)?;
    }
    let settings: DurabilityView = node.get("/durability")?;
    if json {
        say!("{}", json!(settings));
        return Ok(());
    }
    let meaning = match settings.durability {
        Durability::Close => "a change is durable when close, mkdir or rename returns",
        Durability::Fsync => "a change is durable after fsync, or within a second",
    };
    say!("{}: {meaning}", settings.durability);
    if change.durability.is_some() {
        say!("this applies to new mounts that do not set the `durability` option");
    }
    if let Some(seconds) = settings.eviction_s {
        say!(
            "eviction time: {seconds} s (how long other mounts wait for an unresponsive mount with deferred changes)"
        );
    }
    match settings.defer_appends {
        Some(true) => say!(
            "defer appends: yes (with durability fsync, small O_APPEND writes are deferred like other writes)"
        ),
        Some(false) => say!("defer appends: no (an O_APPEND write is durable when it returns)"),
        None => {}
    }
    match settings.defer_rewrites {
        Some(true) => {
            say!("defer rewrites: yes (with durability fsync, O_TRUNC is deferred with the new content)")
        }
        Some(false) => say!("defer rewrites: no (O_TRUNC and the next close are durable when they return)"),
        None => {}
    }
    Ok(())
}
