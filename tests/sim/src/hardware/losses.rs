//! Destroys disks, nodes and zones permanently, and reacts as an administrator would.
//!
//! A round has at most one loss, and only one that the cluster must survive before, during and after the
//! round's change.

use std::collections::BTreeSet;

use anyhow::ensure;
use quorumfs_fs::Durability;
use quorumfs_machines::{Health, Machine, Volume};
use rand::random_bool;
use rand::seq::IteratorRandom as _;

use super::plan::{Change, Loss, Round};
use super::{bad_replicas, changes, outages};
use crate::files::{Mount, Outcome};
use crate::plan::one_of;
use crate::time::{sleep_ms, sleep_up_to};
use crate::trace::tell_fault;
use crate::truth::site::{Erasure, Host, Site, Slots, Status};
use crate::truth::{oracle, user};
use crate::{content, cues};

/// Inflicts the loss of a round whose change concerns `subject`.
pub async fn suffer(site: &Site, round: &Round, subject: Option<&Host>) {
    let Some(loss) = round.loss else { return };
    if let (Loss::BadDuplicate, Some(host)) = (loss, subject) {
        return corrupt_duplicate(site, host).await;
    }
    let leaving = usize::from(matches!(round.change, Change::Remove | Change::Swap));
    let tolerates_loss = site.members().count() >= 3 + leaving && site.data_slots().len() >= 2 + 2 * leaving;
    // A member that is only joining may not have a vote yet.
    if !tolerates_loss || site.view.borrow().f == 0 {
        return;
    }
    let host = site.victim(cues::some_steps().await);
    // In a swap, the removal may have overtaken the join meanwhile. That leaves a single voter, which the
    // view shows only later.
    let staying = (&site.view.borrow().members - &site.leaving.borrow()).len();
    if (round.change == Change::Swap && staying < 3) || site.view.borrow().f == 0 {
        return;
    }
    match loss {
        Loss::DeadNode => destroy(site, round, &[host.node.slot].into()).await,
        Loss::DeadZone => {
            let view = site.wait_for_view().await;
            let zone = site.zone_around(host.node.slot);
            let keeps_voters = leaving == 0 && !matches!(round.change, Change::Join | Change::Rezone);
            let survives = (&view.voters - &zone).len() > view.f && !site.data_slots().is_subset(&zone);
            if keeps_voters && !view.is_changing && survives {
                destroy(site, round, &zone).await;
            }
        }
        Loss::NewHome => {
            site.replace_home(host.node);
            outages::down(site, host, |_| ()).await;
        }
        Loss::UnreadableNode => bad_replicas::fail_reads_of_node(site, host).await,
        Loss::BadDuplicate => {}
        _ => {
            let has_disk = |host: &Host| host.some_disk().is_some();
            if let Some(host) = subject
                .filter(|host| has_disk(host))
                .or_else(|| site.choose(has_disk))
                && let Some(volume) = host.some_disk()
            {
                lose_disk(site, host, &volume, loss).await;
            }
        }
    }
}

async fn destroy(site: &Site, round: &Round, slots: &Slots) {
    let victims = Vec::from_iter(site.members().filter(|host| slots.contains(&host.node.slot)));
    for host in &victims {
        tell_fault(format_args!("node-{} is destroyed", host.node.slot));
        for disk in host.disks.borrow_mut().iter_mut() {
            site.write_off(host, disk);
        }
        site.set_status(host, Status::Dead);
    }
    let replicas = site.replicas.get().max(site.view.borrow().f + 1);
    let keeps_counts = matches!(
        round.change,
        Change::Nothing | Change::Reweigh | Change::AddDisk | Change::Drain
    );
    let rebuilds = round.rebuild_after_s.is_some()
        && keeps_counts
        && victims.len() == 1
        && site.data_slots().len() >= replicas;
    if !rebuilds {
        sleep_up_to(3_000).await;
        changes::remove(site, &victims).await;
    }
}

async fn lose_disk(site: &Site, host: &Host, volume: &Volume, loss: Loss) {
    tell_fault(format_args!(
        "{loss:?} at {} of node-{}",
        volume.path().display(),
        host.node.slot
    ));
    if loss == Loss::FailedFlush {
        volume.set_health(Health::FailingFlushes);
        sleep_up_to(4_000).await;
    }
    for disk in host
        .disks
        .borrow_mut()
        .iter_mut()
        .filter(|disk| disk.volume == *volume)
    {
        site.write_off(host, disk);
        disk.is_lost = true;
        disk.erasure = (loss == Loss::ErasedDisk).then_some(Erasure::Listed);
    }
    site.has_unnoticed_loss.set(true);
    match loss {
        Loss::HungDisk => volume.set_health(Health::Hung),
        Loss::UnmountedDisk => volume.set_mounted(false),
        Loss::ErasedDisk => {
            volume.wipe();
            site.take_census();
        }
        _ => volume.set_health(Health::Failed),
    }
    if random_bool(0.3) {
        sleep_up_to(1_000).await;
        outages::down(site, host, Machine::kill).await;
    }
    changes::while_member(host, "a node notices that it has lost a disk", async || {
        let state = changes::state_of(site, host, volume).await?;
        ensure!(
            matches!(state.as_deref(), None | Some("failed" | "missing")) || !host.has_lost(volume),
            "it is {state:?}"
        );
        Ok(())
    })
    .await;
    site.has_unnoticed_loss.set(false);
    if matches!(loss, Loss::FailedDisk | Loss::FailedFlush) && random_bool(0.6) {
        changes::replace_disk(site, host, volume).await;
    }
}

/// The node keeps one intact replica, so this loss excuses nothing.
async fn corrupt_duplicate(site: &Site, host: &Host) {
    let duplicates = || {
        site.take_census();
        let disks = host.disks.borrow();
        let mut seen = BTreeSet::new();
        let working = disks.iter().filter(|disk| !disk.is_lost);
        let values = working.flat_map(|disk| BTreeSet::from_iter(disk.census.values()));
        Vec::from_iter(values.filter(|value| !seen.insert(*value)))
    };
    for _ in 0..500 {
        sleep_ms(2).await;
        if duplicates().is_empty() {
            continue;
        }
        // A start verifies the newest records and seals their segment. Only corruption after that is left for
        // the mover to find.
        let machine = host.node.machine;
        machine.kill();
        site.nodes.revive(host.node);
        let added_disks = host.disks.borrow().len() - 1;
        for _ in 0..added_disks {
            while cues::next(1_000).await.is_some_and(|active| active != machine) {}
        }
        machine.cut_power();
        let values = duplicates();
        for value in &values {
            let mut disks = host.disks.borrow_mut();
            let holding = disks
                .iter_mut()
                .filter(|disk| disk.census.values().any(|held| held == *value));
            if let Some(disk) = holding.choose(&mut rand::rng()) {
                tell_fault(format_args!(
                    "/{value} is corrupted on {}",
                    disk.volume.path().display()
                ));
                disk.census.corrupt(&disk.volume, *value);
            }
        }
        return site.nodes.revive(host.node);
    }
}

/// Replaces a home disk while all replicas of one file are corrupt. That file is lost, but must not hold up
/// the repair of the rest.
pub async fn rebuild_with_bad_block(site: &Site) -> Outcome {
    if site.wait_for_view().await.f == 0 {
        return Ok(());
    }
    let mount = Mount::new(site.addresses(), Durability::Close).await;
    let value = content::unique();
    mount.create("/doomed", value, user::CHUNK_BYTES).await?;
    mount.unmount().await?;
    oracle::wait_until_safe(site).await;
    let holder = &site.hosts[one_of(&site.replicas_by_value()[&value]) - 1];
    tell_fault("all replicas of /doomed are corrupted");
    for host in site.members() {
        for disk in host.disks.borrow_mut().iter_mut() {
            disk.census.corrupt(&disk.volume, value);
        }
    }
    site.replace_home(holder.node);
    site.nodes.revive(holder.node);
    oracle::wait_until_rebuilt(site, holder).await;
    Ok(())
}

/// Nodes whose other disks hold the last replicas must not bootstrap a new cluster, which would sweep them
/// away.
pub async fn lose_all_homes(site: &Site) {
    if site
        .choose(|host| host.node.is_founder && host.some_disk().is_some())
        .is_none()
    {
        return;
    }
    site.members().for_each(|host| site.replace_home(host.node));
    let before = site.replicas_by_value();
    site.nodes.revive_all();
    // The first requests fail in any case, on connections from before the power failure.
    for _ in 0..10 {
        sleep_ms(400).await;
        assert!(
            site.nodes.leader().await.is_none(),
            "nodes with marked disks have bootstrapped a cluster"
        );
    }
    assert_eq!(
        site.replicas_by_value(),
        before,
        "replicas have changed without a cluster"
    );
}
