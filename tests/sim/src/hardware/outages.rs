//! Injects and heals the faults that destroy nothing durable. Each strikes right after a [step](crate::cues).

use std::time::Duration;

use futures::future::join_all;
use quorumfs_machines::{Health, Link, Machine};
use rand::{random_bool, random_range};
use serde_json::json;

use super::plan::{Outage, Round, some_flush_time};
use crate::cues;
use crate::faults::{both_ways, cut, paused, with_links};
use crate::plan::one_of;
use crate::time::{sleep_ms, sleep_up_to};
use crate::trace::tell_fault;
use crate::truth::claims;
use crate::truth::site::{Host, Site};

/// A little less than the reserve of a home disk, so that the log still has space.
const FULL_HOME_FREE_BYTES: u64 = 15 << 20;
/// Less than the 5 s after which a read fails if no holder of its chunk can be reached.
const OUTAGE_MS_MAX: u64 = 4_000;

/// Sometimes lasts longer than an election, the removal of excess replicas, and the wait before a rebuild.
async fn a_while() {
    sleep_up_to(OUTAGE_MS_MAX).await;
}

pub async fn down(site: &Site, host: &Host, how: fn(Machine)) {
    how(host.node.machine);
    a_while().await;
    site.nodes.revive(host.node);
}

async fn stall(host: &Host) {
    if let Some(volume) = host.some_disk() {
        volume.set_health(Health::Hung);
        a_while().await;
        if !host.has_lost(&volume) {
            volume.set_health(Health::Working);
        }
    }
}

async fn freeze(site: &Site, round: &Round, host: &Host) {
    let home = host.node.machine.root_volume();
    host.is_frozen.set(true);
    home.set_health(one_of(&[Health::Frozen, Health::Frozen, Health::Hung]));
    sleep_ms(OUTAGE_MS_MAX).await;
    // Two replicas tolerate one failure, and this node may have the only one that the round's loss leaves.
    if round.loss.is_none() || site.replicas.get().min(site.data_slots().len()) > 2 {
        wait_for_true_claims(site).await;
    }
    home.set_health(Health::Working);
    host.is_frozen.set(false);
}

/// A false claim keeps the disk hanging, until [`claims::watch_outages`] fails the run.
async fn wait_for_true_claims(site: &Site) {
    // Until the other outages have ended, a claim may be modest because of them.
    sleep_ms(6_000).await;
    for other in site.members() {
        while let Ok(status) = site.nodes.get(other.node, "/status").await
            && claims::check(site, &status, &claims::working_slots(site)).is_err()
        {
            sleep_ms(1_000).await;
        }
    }
}

/// Returns when the outage has ended.
pub async fn strike(site: &Site, round: &Round, outage: Outage) {
    let active = cues::some_steps().await;
    if random_bool(0.5) {
        sleep_up_to(30).await;
    }
    let witness = site.choose(|host| host.is_witness && outage == Outage::Full);
    let host = witness.unwrap_or_else(|| site.victim(active));
    let victim = host.node.machine;
    let other = site.victim(active).node.machine;
    let all = Vec::from_iter(site.nodes.all.iter().map(|node| node.machine));
    tell_fault(format_args!("{outage:?} at {}", victim.name()));
    match outage {
        Outage::Kill => down(site, host, Machine::kill).await,
        Outage::PowerCut => down(site, host, Machine::cut_power).await,
        Outage::Blackout => {
            _ = join_all(site.members().map(|host| down(site, host, Machine::cut_power))).await
        }
        Outage::Pause => paused(victim, a_while()).await,
        Outage::Isolation => both_ways(&[victim], &all, cut(), a_while()).await,
        Outage::ZoneApart => {
            let inside = Vec::from_iter(site.zone_around(host.node.slot).iter().map(|slot| all[slot - 1]));
            let outside = Vec::from_iter(all.into_iter().filter(|machine| !inside.contains(machine)));
            both_ways(&inside, &outside, cut(), a_while()).await;
        }
        Outage::CutPair => both_ways(&[victim], &[other], cut(), a_while()).await,
        Outage::Lag => {
            let link = Link {
                delay: Duration::from_millis(one_of(&[100, 500, 2_000])),
                ..Link::default()
            };
            with_links(&[other], &[victim], link, a_while()).await;
        }
        // A transfer is refused if no other voter is fit to lead.
        Outage::Transfer => {
            _ = site
                .post(host.node, "/membership/transfer-leader", &json!({}))
                .await
        }
        Outage::SlowFlushes => {
            victim.set_flush_time(Duration::from_millis(random_range(50..700)));
            a_while().await;
            victim.set_flush_time(some_flush_time());
        }
        Outage::Stall => stall(host).await,
        Outage::SlowStart => {
            down(site, host, Machine::cut_power).await;
            stall(host).await;
        }
        Outage::Freeze => freeze(site, round, host).await,
        Outage::Full => {
            site.filled.borrow_mut().insert(host.node.slot);
            let volumes = Vec::from_iter(host.disks.borrow().iter().map(|disk| disk.volume.clone()));
            volumes.iter().for_each(|volume| volume.fill(Some(0)));
            victim.fill_disk(Some(FULL_HOME_FREE_BYTES));
            a_while().await;
            volumes.iter().for_each(|volume| volume.fill(None));
        }
    }
    tell_fault(format_args!("{outage:?} at {} is over", victim.name()));
}
