//! Checks what the status says about the failures that the cluster would survive, such as "can lose 1 node".

use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorumfs_machines::elapsed;
use serde_json::Value;

use super::site::{Site, Slots};
use crate::time::sleep_ms;

/// With a probe each second, the status may ignore a permanent loss for this long.
const LOSS_DELAY: Duration = Duration::from_secs(8);
/// A claim that has stood for this long must be true, whatever keeps a member from working.
const OUTAGE_DELAY: Duration = Duration::from_secs(30);

/// Fails if a status claims to survive a failure that would stop the cluster or lose a file. Only `working`
/// members count.
pub fn check(site: &Site, status: &Value, working: &Slots) -> anyhow::Result<()> {
    let claim = &status["health"]["survives"];
    let count = |name: &str| {
        claim[name]
            .as_u64()
            .with_context(|| format!("no {name} in {claim}"))
    };
    let failures = count("nodes")?.max(count("disks")?) as usize;
    let added_disks = count("added_disks").unwrap_or(0) as usize;
    let named = site
        .members()
        .filter(|host| claim["zone"] == true && host.zone.get().is_some());
    let zones = Vec::from_iter(named.map(|host| site.zone_around(host.node.slot)));
    let keeps = |slots: &Slots, needed: usize| {
        (failures == 0 || slots.len() >= needed + failures)
            && zones.iter().all(|zone| (slots - zone).len() >= needed)
    };
    let view = site.view.borrow();
    let voters = &view.voters & working;
    ensure!(
        keeps(&voters, view.f + 1),
        "the status claims {claim}, but the working voters are {voters:?} of {view:?}"
    );
    let replicas = site.holders_by_value();
    // A node cannot know of a bad replica before it reads it. From then on, `damage` checks the status.
    let flaws = site.flaws.borrow();
    let is_sound = |value: &&u32| flaws.iter().all(|flaw| flaw.value != **value);
    for value in site.files.borrow().keys().filter(is_sound) {
        let slots = &Slots::from_iter(replicas[value].iter().copied()) & working;
        ensure!(
            keeps(&slots, 1) && (added_disks == 0 || slots.len() > added_disks),
            "the status claims {claim}, but /{value} is on {slots:?}"
        );
    }
    Ok(())
}

/// Applies the stricter limit for permanent losses.
pub async fn watch_losses(site: &Site) {
    let mut true_at = elapsed();
    loop {
        sleep_ms(1_000).await;
        let Ok(node) = site.some_node() else { continue };
        let status = site.nodes.get(node, "/status").await;
        match status.map(|status| check(site, &status, &site.living_slots())) {
            Ok(Err(lie)) if !site.has_unnoticed_loss.get() => {
                assert!(elapsed() < true_at + LOSS_DELAY, "{lie}")
            }
            _ => true_at = elapsed(),
        }
    }
}

/// Returns the members that run and can write their logs.
pub fn working_slots(site: &Site) -> Slots {
    let working = site.members().filter(|host| {
        host.node.machine.has_process() && !host.node.machine.is_paused() && !host.is_frozen.get()
    });
    working.map(|host| host.node.slot).collect()
}

/// Polls random nodes, and stays with one for as long as its claim is false.
pub async fn watch_outages(site: &Site) {
    loop {
        sleep_ms(2_000).await;
        let Ok(node) = site.some_node() else { continue };
        let began = elapsed();
        while let Ok(status) = site.nodes.get(node, "/status").await
            && let Err(lie) = check(site, &status, &working_slots(site))
        {
            assert!(
                elapsed() < began + OUTAGE_DELAY,
                "for {OUTAGE_DELAY:?} on node-{}, {lie}",
                node.slot
            );
            sleep_ms(2_000).await;
        }
    }
}
