//! The administrator of a run on unequal hardware. It uses only flags and REST, and repeats a request until
//! it has taken effect.
//!
//! It takes a disk or a machine away as soon as the cluster says that this is safe.

use anyhow::{Context as _, ensure};
use quorumfs_machines::Volume;
use rand::{random_bool, random_range};
use serde_json::{Value, json};

use super::plan::{Change, ZONES};
use crate::cues;
use crate::plan::one_of;
use crate::time::{sleep_ms, wait_until};
use crate::trace::tell_fault;
use crate::truth::site::{Host, Site, Slots, Status};

/// Returns the member to which a change applies, unless none suits it.
pub fn choose_subject(site: &Site, change: Change) -> Option<&Host> {
    site.choose(|host| match change {
        Change::Remove | Change::Swap => host.is_witness || site.data_slots().len() > 1,
        Change::Reweigh | Change::AddDisk => !host.is_witness,
        Change::Drain | Change::WrongDisk => host.some_disk().is_some(),
        _ => true,
    })
}

pub async fn make(site: &Site, change: Change, subject: Option<&Host>) {
    let Some(host) = subject else { return };
    tell_fault(format_args!("{change:?} with node-{}", host.node.slot));
    match change {
        Change::Nothing => {}
        Change::Join => join(site),
        Change::Remove => remove(site, &[host]).await,
        Change::Swap => {
            join(site);
            cues::some_steps().await;
            remove(site, &[host]).await;
        }
        Change::Reweigh => {
            let weights = [16_u64 << 20, 2 << 30].into_iter().cycle();
            for bytes in weights.skip(random_range(0..2)).take(random_range(1..4)) {
                set_member(
                    site,
                    host,
                    json!({ "slot": host.node.slot, "weight_bytes": bytes }),
                )
                .await;
                cues::some_steps().await;
            }
        }
        Change::Rezone => {
            site.knows_zones.set(false);
            host.zone.set(Some(one_of(&ZONES)));
            host.write_settings();
            set_member(
                site,
                host,
                json!({ "slot": host.node.slot, "zone": host.zone.get() }),
            )
            .await;
        }
        Change::Recount => set_replicas(site, random_range(2..=4)).await,
        Change::AddDisk => add_disk(site, host).await,
        Change::Drain => drain(site, host).await,
        Change::Maintenance => maintain(site, host).await,
        Change::WrongDisk => offer_wrong_disk(site, host).await,
    }
}

pub async fn set_replicas(site: &Site, replicas: usize) {
    site.replicas.set(replicas);
    site.lower_floor();
    site.order("/membership/replicas", &json!({ "replicas": replicas }))
        .await;
}

pub async fn set_rebuild_after(site: &Site, seconds: Option<u32>) {
    site.order("/layout/rebuild-after", &json!({ "seconds": seconds }))
        .await;
}

/// Like [`wait_until`], but gives up when `host` is destroyed or removed.
pub async fn while_member(host: &Host, what: &str, mut attempt: impl AsyncFnMut() -> anyhow::Result<()>) {
    wait_until(what, async || {
        if host.status.get() == Status::Member {
            attempt().await
        } else {
            Ok(())
        }
    })
    .await;
}

async fn set_member(site: &Site, host: &Host, request: Value) {
    while_member(host, "a member is changed", async || {
        site.post(site.some_node()?, "/membership/set", &request).await
    })
    .await;
}

async fn maintain(site: &Site, host: &Host) {
    let announce = async |seconds: u32| {
        let request = json!({ "slot": host.node.slot, "seconds": seconds });
        wait_until("a maintenance begins or ends", async || {
            let answer = site
                .post(site.some_node()?, "/membership/maintenance", &request)
                .await;
            if site.leaving.borrow().contains(&host.node.slot) {
                Ok(())
            } else {
                answer
            }
        })
        .await;
    };
    announce(3_600).await;
    host.node.stop().await;
    sleep_ms(random_range(3_000..15_000)).await;
    site.nodes.revive(host.node);
    announce(0).await;
}

fn join(site: &Site) {
    let host = site
        .with_status(Status::Spare)
        .next()
        .expect("each round has a spare machine");
    site.set_status(host, Status::Member);
}

pub async fn remove(site: &Site, hosts: &[&Host]) {
    let slots = Slots::from_iter(hosts.iter().map(|host| host.node.slot));
    tell_fault(format_args!("{slots:?} are to be removed"));
    site.note_leaving(&slots);
    wait_until("members are removed", async || {
        let left = &site.refresh_view().await?.members & &slots;
        let answer = site
            .post(site.some_node()?, "/membership/remove", &json!({ "slots": left }))
            .await;
        // The leader's view includes changes that are not committed.
        let mut unaware = Slots::new();
        for host in site.members().filter(|host| !slots.contains(&host.node.slot)) {
            if !site.view_of(host.node).await?.members.is_disjoint(&slots) {
                unaware.insert(host.node.slot);
            }
        }
        ensure!(unaware.is_empty(), "{unaware:?} still know {slots:?}: {answer:?}");
        Ok(())
    })
    .await;
    tell_fault(format_args!("{slots:?} are taken away"));
    hosts
        .iter()
        .for_each(|host| site.set_status(host, Status::Removed));
}

/// Returns the state of a disk, if its node lists it.
pub async fn state_of(site: &Site, host: &Host, volume: &Volume) -> anyhow::Result<Option<String>> {
    let answer = site.nodes.get(host.node, "/disks").await?;
    let disks = answer["disks"].as_array().context("no disks")?;
    let disk = disks.iter().find(|disk| disk["path"] == json!(volume.path()));
    Ok(disk.and_then(|disk| disk["state"].as_str()).map(str::to_owned))
}

/// Repeats a request for a disk until the disk is in the state `goal`, or is lost.
async fn bring_disk(site: &Site, host: &Host, volume: &Volume, route: &str, goal: Option<&str>) {
    while_member(host, &format!("{route} has taken effect"), async || {
        if goal.is_some() && host.has_lost(volume) {
            return Ok(());
        }
        let answer = site
            .post(host.node, route, &json!({ "path": volume.path() }))
            .await;
        let state = state_of(site, host, volume).await?;
        ensure!(state.as_deref() == goal, "the disk is {state:?}: {answer:?}");
        Ok(())
    })
    .await;
}

async fn add_disk(site: &Site, host: &Host) {
    let volume = host.plug_in(one_of(&[64, 512]));
    bring_disk(site, host, &volume, "/disks/add", Some("active")).await;
}

/// Adds a disk in place of one that has failed.
pub async fn replace_disk(site: &Site, host: &Host, failed: &Volume) {
    tell_fault(format_args!("{} is replaced", failed.path().display()));
    add_disk(site, host).await;
    bring_disk(site, host, failed, "/disks/forget", None).await;
}

async fn drain(site: &Site, host: &Host) {
    let Some(volume) = host.some_disk() else { return };
    bring_disk(site, host, &volume, "/disks/drain", Some("drained")).await;
    if host.has_lost(&volume) {
        return;
    }
    tell_fault(format_args!("{} is taken away", volume.path().display()));
    host.disks.borrow_mut().retain(|disk| disk.volume != volume);
    host.write_settings();
    volume.set_mounted(false);
    site.needs_check.set(true);
    bring_disk(site, host, &volume, "/disks/forget", None).await;
}

/// Mounts a disk of `owner` on another member, or offers `owner` a second directory on its home disk.
async fn offer_wrong_disk(site: &Site, owner: &Host) {
    let other = site.choose(|host| host.node.slot != owner.node.slot && !host.is_witness && random_bool(0.5));
    let (host, path) = match (other, owner.some_disk()) {
        (Some(host), Some(volume)) => {
            volume.copy_to(host.node.machine, "/foreign");
            (host, "/foreign")
        }
        _ => (owner, "/mnt"),
    };
    let answer = site
        .post(host.node, "/disks/add", &json!({ "path": path, "force": true }))
        .await;
    assert!(
        answer.is_err(),
        "node-{} has accepted {path} as a disk",
        host.node.slot
    );
}
