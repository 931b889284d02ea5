//! Checks that no node reports a healthy cluster while damage that a node has seen is unrepaired.
//!
//! The simulated disk tells whether a node has read a bad byte, and the census whether the replica has been
//! replaced.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use quorumfs_machines::elapsed;
use serde_json::Value;

use super::census::Place;
use super::site::{Host, Site};
use crate::time::{sleep_ms, wait_until};

/// The time in which the report of one node reaches all others.
pub const REPORT_DELAY_MS: u64 = 8_000;
/// The problems that must end once the damage is repaired.
const CODES: [&str; 4] = [
    "data_lost",
    "history_diverged",
    "replicas_corrupt",
    "replicas_missing",
];

/// Records which flaws have been read. No node may have started since they were made, because a start reads
/// without verifying.
pub fn note_reads(site: &Site) {
    for flaw in site.flaws.borrow_mut().iter_mut() {
        flaw.is_seen = flaw.volume.was_flaw_read(flaw.place.file, flaw.place.offset);
    }
}

/// Makes the unreadable replicas readable, which repairs them.
pub fn end_read_errors(site: &Site) {
    for flaw in site.flaws.borrow_mut().iter_mut() {
        flaw.volume.end_read_errors();
        flaw.is_seen = false;
    }
}

/// Describes a flaw that its node has seen and not replaced, of a file that lacks a replica.
fn unrepaired(site: &Site) -> Option<String> {
    let flaws = site.flaws.borrow();
    let has_sound_replica = |host: &Host, value: u32| {
        host.disks
            .borrow()
            .iter()
            .filter(|disk| !disk.is_lost)
            .any(|disk| {
                let is_sound = |place: &Place| {
                    flaws
                        .iter()
                        .all(|flaw| flaw.volume != disk.volume || flaw.place != *place)
                };
                disk.census.places(value).iter().any(is_sound)
            })
    };
    let flaw = flaws.iter().find(|flaw| {
        let holders = site.members().filter(|host| has_sound_replica(host, flaw.value));
        flaw.is_seen
            && !has_sound_replica(&site.hosts[flaw.slot - 1], flaw.value)
            && holders.count() < site.floor.get()
    })?;
    Some(format!(
        "node-{} has read its bad replica of /{}",
        flaw.slot, flaw.value
    ))
}

pub async fn watch_health(site: &Site) {
    let mut wrong_since = BTreeMap::new();
    loop {
        sleep_ms(1_000).await;
        let Some(damage) = unrepaired(site) else {
            wrong_since.clear();
            continue;
        };
        for host in site.members().filter(|host| host.node.machine.has_process()) {
            let slot = host.node.slot;
            let status = site.nodes.get(host.node, "/status").await;
            if status.is_ok_and(|status| status["health"]["state"] == "healthy") {
                let lasted = elapsed() - *wrong_since.entry(slot).or_insert_with(elapsed);
                assert!(
                    lasted < Duration::from_millis(REPORT_DELAY_MS),
                    "node-{slot} has reported a healthy cluster for {lasted:.0?}, but {damage}"
                );
            } else {
                wrong_since.remove(&slot);
            }
        }
    }
}

/// Returns the problems in a `status` that have this code.
pub fn problems<'a>(status: &'a Value, code: &'a str) -> impl Iterator<Item = &'a Value> {
    let all = status["health"]["problems"].as_array().into_iter().flatten();
    all.filter(move |problem| problem["code"] == code)
}

/// Waits until no node reports damage.
pub async fn wait_until_unreported(site: &Site) {
    wait_until("the repaired damage is no longer reported", async || {
        for status in site.nodes.get_all("/status").await? {
            let left = Vec::from_iter(CODES.iter().flat_map(|code| problems(&status, code)));
            ensure!(
                left.is_empty(),
                "node-{} reports {left:?}",
                status["node"]["slot"]
            );
        }
        Ok(())
    })
    .await;
}
