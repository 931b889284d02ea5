//! Checks that no snapshot is deleted early while the real disks have space.
//!
//! No snapshot expires during a run, and only a fault can fill a disk. Absent, new and lost disks are not a
//! shortage.

use std::collections::BTreeMap;

use anyhow::Context as _;

use super::site::{Site, Slots};
use crate::time::{sleep_ms, wait_until};

/// The manual snapshot that the features share. The workloads look after the other manual snapshots.
pub const KEPT: &str = "kept";

/// Keeps recording whether the members that no fault has filled are too few for a durable write.
pub async fn watch_space(site: &Site) {
    loop {
        sleep_ms(200).await;
        let filled = site.filled.borrow();
        let view = site.view.borrow();
        let usable: Slots = &(&(&site.data_slots() & &view.voters) - &filled) - &site.leaving.borrow();
        let is_one_zone = usable
            .iter()
            .any(|slot| usable.is_subset(&site.zone_around(*slot)));
        if !filled.is_empty() && (usable.len() <= view.f || is_one_zone) {
            site.was_short_of_space.set(true);
        }
    }
}

/// Fails if a snapshot has vanished since the last call. Returns the number of automatic snapshots.
pub async fn check(site: &Site) -> usize {
    let listed = wait_until("the snapshots are listed", async || {
        let answer = site.nodes.get(site.some_node()?, "/snapshots").await?;
        let mut listed = BTreeMap::new();
        for snapshot in answer["snapshots"].as_array().context("no snapshots")? {
            let name = snapshot["name"].as_str().context("no name")?;
            if name == KEPT || snapshot["kind"] != "manual" {
                listed.insert(name.to_owned(), snapshot["kind"] == "automatic");
            }
        }
        Ok(listed)
    })
    .await;
    for (name, is_automatic) in site.snapshots.replace(listed.clone()) {
        if !listed.contains_key(&name) {
            assert!(is_automatic, "the protected snapshot {name} was deleted");
            assert!(
                site.was_short_of_space.get(),
                "the snapshot {name} was deleted early, although the disks had space"
            );
        }
    }
    listed.values().filter(|is_automatic| **is_automatic).count()
}
