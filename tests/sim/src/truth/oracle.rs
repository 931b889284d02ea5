//! Judges a run by what is on the disks: whether P2 holds at every moment, the cluster converges, and the
//! status tells the truth.
//!
//! It must not use the product's rules, its table or its counts. It takes only Raft's members and voters from
//! the nodes, and asks them whether they are still rebalancing.
//!
//! A run fails unless all of this holds:
//!
//! - At each acknowledgement, and at each later census, each file is on f + 1 members, and not only in a zone
//!   whose loss the voters would survive. The replicas that the current round has destroyed still count. So
//!   does inline data in a node's log, until that node has stored it.
//! - Every read returns the right data, and a write fails only with ENOSPC after a disk was full.
//! - After each round, every file has all its replicas, in two zones if there are two, and enough members
//!   vote. One run in four also waits until no excess replica is left.
//! - After a round, no node claims that the cluster survives a failure that it would not.
//! - No data is stored below the mount point of an unmounted disk. Nodes that have all lost their home disks
//!   do not bootstrap a new cluster.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use quorumfs_machines::elapsed;

use super::claims;
use super::site::{Acknowledged, Host, Site, Slots, Status, View};
use crate::time::{sleep_ms, wait_until};
use crate::trace::tell_fault;

/// The replicas of one file at one moment.
#[derive(Debug)]
struct Holders {
    file: Acknowledged,
    living: Slots,
    destroyed: Slots,
}

impl Holders {
    /// Whether the data outlives the loss of any f members, and of any zone that the voters outlive.
    fn suffice(&self, site: &Site, view: &View) -> bool {
        let slots = &(&self.living & &view.members) | &self.destroyed;
        let dies_with_zone = slots.first().is_some_and(|slot| {
            let zone = site.zone_around(*slot);
            slots.is_subset(&zone) && (&view.voters - &zone).len() > view.f
        });
        // A sole voter tolerates no loss at all.
        let zones_count =
            self.file.respects_zones && site.knows_zones.get() && !view.is_changing && view.f > 0;
        slots.len() > view.f && !(zones_count && dies_with_zone)
    }
}

/// Checks that every acknowledged file is durable on enough members at this moment (P2).
pub async fn check_replicas(site: &Site) {
    let replicas = site.holders_by_value();
    let time = elapsed();
    site.needs_check.set(false);
    let mut suspects = BTreeMap::new();
    for (value, file) in site.files.borrow().iter() {
        let holders = Holders {
            file: *file,
            living: replicas[value].iter().copied().collect(),
            destroyed: site.destroyed_holders(*value),
        };
        if !holders.suffice(site, &site.view.borrow()) {
            suspects.insert(*value, holders);
        }
    }
    if suspects.is_empty() {
        return;
    }
    // The remembered view may be out of date. The replicas must suffice either for it or for the next one.
    let view = site.wait_for_view().await;
    for (value, holders) in suspects {
        assert!(
            holders.suffice(site, &view),
            "P2: at {time:.3?}, /{value} has only {holders:?} under {view:?}"
        );
    }
}

pub async fn watch_replicas(site: &Site, census_ms: u64) {
    loop {
        sleep_ms(census_ms).await;
        site.take_census();
        if site.needs_check.get() && !site.is_recovering.get() {
            check_replicas(site).await;
        }
    }
}

/// Keeps the view current, so that a premature change of members is noticed before the data has followed.
pub async fn watch_view(site: &Site) {
    loop {
        sleep_ms(50).await;
        crate::cues::next(500).await;
        if let Ok(node) = site.some_node()
            && let Ok(view) = site.view_of(node).await
            && view != site.view.clone().into_inner()
        {
            // Without a leader, the members do not change.
            let _ = site.refresh_view().await;
        }
    }
}

/// Returns the number of replicas that the manual promises.
fn replicas_due(site: &Site) -> usize {
    site.replicas
        .get()
        .max(site.view.borrow().f + 1)
        .min(site.data_slots().len())
}

/// Fails unless every file has all its replicas on data members, in two zones if there are two.
fn check_redundancy(site: &Site) -> anyhow::Result<()> {
    let replicas = site.holders_by_value();
    let data = site.data_slots();
    let due = replicas_due(site);
    let spans_zones = |slots: &Slots| {
        slots
            .iter()
            .any(|slot| !slots.is_subset(&site.zone_around(*slot)))
    };
    let needs_zones = due > 1 && spans_zones(&data);
    for value in site.files.borrow().keys() {
        let slots = &Slots::from_iter(replicas[value].iter().copied()) & &data;
        ensure!(
            slots.len() >= due,
            "/{value} is on {slots:?} instead of {due} members"
        );
        ensure!(
            !needs_zones || spans_zones(&slots),
            "/{value} is in one zone, on {slots:?}"
        );
    }
    Ok(())
}

/// Fails unless the right nodes are members, and as many of them vote as the manual promises.
fn check_members(site: &Site, view: &View) -> anyhow::Result<()> {
    let living = site.living_slots();
    let dead = Slots::from_iter(site.with_status(Status::Dead).map(|host| host.node.slot));
    ensure!(
        view.members == &living | &dead && !view.is_changing,
        "the leader has {view:?}"
    );
    let f_max = if site.replicas.get() < 3 { 1 } else { 2 };
    let f = ((living.len() - 1) / 2)
        .min(site.data_slots().len() - 1)
        .min(f_max);
    // Three voters in three zones are better than five that depend on one zone.
    let zones = BTreeSet::from_iter(
        view.members
            .iter()
            .map(|slot| &site.zone_around(*slot) & &view.members),
    );
    let votes_spread: usize = zones.iter().map(|zone| zone.len().min(2)).sum();
    let f = if zones.len() >= 3 && votes_spread < 5 {
        f.min(1)
    } else {
        f
    };
    ensure!(view.f >= f, "too few of {living:?} vote: {view:?}");
    ensure!(
        view.voters.is_disjoint(&dead) || living.is_subset(&view.voters),
        "no learner takes the vote of {dead:?}: {view:?}"
    );
    Ok(())
}

/// Waits until the cluster has restored its redundancy (P7). Destroyed replicas no longer count from then on.
pub async fn wait_until_safe(site: &Site) {
    wait_until("the cluster has converged (P7)", async || {
        let node = site.some_node()?;
        let layout = site.nodes.get(node, "/layout").await?;
        ensure!(layout["enabled"] == true, "{layout}");
        ensure!(layout["rebalance"].is_null(), "{}", layout["rebalance"]);
        check_members(site, &site.view_of(node).await?)?;
        check_redundancy(site)?;
        check_members(site, &site.refresh_view().await?)?;
        for status in site.nodes.get_all("/status").await? {
            let slot = &status["node"]["slot"];
            ensure!(status["writable"] == true, "node-{slot}: {}", status["reason"]);
            ensure!(
                status["chunks"]["missing"] == 0,
                "node-{slot} has {}",
                status["chunks"]
            );
            let members = status["members"].as_array().context("no members")?;
            ensure!(members.contains(&status["node"]), "node-{slot} has not joined");
            claims::check(site, &status, &site.living_slots())?;
        }
        check_redundancy(site)
    })
    .await;
    tell_fault("the cluster has converged");
    site.destroyed.borrow_mut().clear();
    site.is_recovering.set(false);
    site.floor.set(replicas_due(site));
    site.knows_zones.set(true);
    for file in site.files.borrow_mut().values_mut() {
        file.respects_zones = true;
    }
}

/// Waits until a member with a new home disk has taken its old place, even if the cluster has lost a file
/// that is not counted.
pub async fn wait_until_rebuilt(site: &Site, host: &Host) {
    wait_until("a member is rebuilt (P7)", async || {
        // A new incarnation has no view before it has joined.
        check_members(site, &site.view_of(host.node).await?)?;
        check_members(site, &site.refresh_view().await?)?;
        check_redundancy(site)
    })
    .await;
}

/// Waits until each file has exactly the replicas that are due, and the status claims all that is true.
pub async fn wait_until_tidy(site: &Site) {
    wait_until("no excess replica is left (P7)", async || {
        check_redundancy(site)?;
        let replicas = site.replicas_by_value();
        let due = replicas_due(site);
        // Removed files are left out, because the session of a crashed node keeps them for a minute.
        for value in site.files.borrow().keys() {
            let slots = &replicas[value];
            ensure!(
                slots.len() == due,
                "/{value} is on {slots:?} instead of {due} members"
            );
        }
        let health = site.nodes.get(site.some_node()?, "/status").await?["health"].take();
        let is_intact = site.with_status(Status::Dead).next().is_none();
        ensure!(
            !is_intact || health["survives"]["nodes"] == site.view.borrow().f,
            "{health}"
        );
        Ok(())
    })
    .await;
    crate::checkers::states_are_equal(&site.nodes).await;
}
