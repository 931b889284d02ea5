//! Corrupts replicas, makes others unreadable for a while, and restarts nodes before they can repair the
//! damage.
//!
//! Invariant: each of the user's files keeps an intact replica, although it may be unreadable.

use anyhow::ensure;
use quorumfs_fs::Durability;
use quorumfs_machines::Machine;
use rand::seq::{IteratorRandom as _, SliceRandom as _};
use rand::{random_bool, random_range};
use reqwest::Method;
use serde_json::json;

use super::outages;
use crate::content;
use crate::files::{Mount, Outcome};
use crate::plan::one_of;
use crate::time::{sleep_ms, sleep_up_to, wait_until};
use crate::trace::tell_fault;
use crate::truth::damage::{self, REPORT_DELAY_MS};
use crate::truth::site::{Flaw, Host, SCRUB_INTERVAL_S, Site};
use crate::truth::{oracle, user};

/// Time in which a node verifies a file, or stores its list of bad replicas.
const REACTION_MS: u64 = 2_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    Corrupt,
    Unreadable,
}

/// Makes the chunks of the user's files unreadable on one node for a while. The other replicas are intact.
pub async fn fail_reads_of_node(site: &Site, host: &Host) {
    tell_fault(format_args!("node-{} cannot read its replicas", host.node.slot));
    let mut volumes = Vec::new();
    for disk in host.disks.borrow_mut().iter_mut() {
        site.write_off(host, disk);
        for place in site
            .files
            .borrow()
            .keys()
            .flat_map(|value| disk.census.places(*value))
        {
            disk.volume.make_unreadable(place.file, place.offset);
        }
        volumes.push(disk.volume.clone());
    }
    sleep_ms(random_range(0..12_000)).await;
    tell_fault(format_args!("node-{} can read again", host.node.slot));
    volumes.iter().for_each(|volume| volume.end_read_errors());
}

/// Harms the replicas of a few files, lets the nodes notice, and restarts them. Returns when the read errors
/// have ended.
pub async fn endanger_files(site: &Site, restarts: usize, loses_file: bool) -> Outcome {
    let mount = Mount::new(site.addresses(), Durability::Close).await;
    let doomed = content::unique();
    if loses_file {
        mount
            .create(&format!("/{doomed}"), doomed, user::CHUNK_BYTES)
            .await?;
    }
    // A start verifies only the newest records.
    for _ in 0..random_range(0..12) {
        user::write(site, &mount).await;
    }
    mount.unmount().await?;
    oracle::wait_until_safe(site).await;

    // One file that is reported would hide another that is not, so there is often only one.
    let mut values = harm_files(site, one_of(&[1, 1, 1, 2, 6]) - usize::from(loses_file));
    if loses_file {
        site.members()
            .for_each(|host| harm(site, host, doomed, Harm::Corrupt));
        values.push(doomed);
    }
    expose(site, &values).await;
    damage::note_reads(site);
    sleep_ms(REACTION_MS).await;
    for _ in 0..restarts {
        restart_some(site).await;
        sleep_ms(REPORT_DELAY_MS + 2 * REACTION_MS).await;
    }
    sleep_up_to(REPORT_DELAY_MS).await;

    tell_fault("the read errors end");
    damage::end_read_errors(site);
    if loses_file {
        let mount = Mount::new(site.addresses(), Durability::Close).await;
        mount.remove(&format!("/{doomed}")).await?;
        mount.unmount().await?;
        purge(site, doomed).await;
    }
    Ok(())
}

/// Removes a file from the scheduled snapshots, if any has it.
async fn purge(site: &Site, value: u32) {
    let path = format!("/snapshot-purge/{value}");
    wait_until("a lost file is purged", async || {
        let (status, text) = site
            .nodes
            .send(site.some_node()?, Method::POST, &path, "{}".into())
            .await?;
        ensure!([202, 404].contains(&status), "{status} {text}");
        Ok(())
    })
    .await;
}

/// Leaves one replica of up to `count` files intact, and mostly unreadable. Returns the values of the files.
fn harm_files(site: &Site, count: usize) -> Vec<u32> {
    let mut replicas = site.replicas_by_value();
    // The deletion of an excess replica may already have been confirmed.
    replicas.retain(|value, slots| {
        site.files.borrow().get(value).is_some_and(|file| file.is_live) && slots.len() == site.floor.get()
    });
    let mut values = Vec::new();
    for (value, mut slots) in replicas.into_iter().sample(&mut rand::rng(), count) {
        slots.shuffle(&mut rand::rng());
        for (number, slot) in slots.into_iter().enumerate() {
            let host = &site.hosts[slot - 1];
            if number > 0 && random_bool(0.6) {
                harm(site, host, value, Harm::Corrupt);
            } else if random_bool(0.8) {
                harm(site, host, value, Harm::Unreadable);
            }
        }
        values.push(value);
    }
    values
}

/// Harms the replicas of `value` on `host`, unless the data is inline.
fn harm(site: &Site, host: &Host, value: u32, how: Harm) {
    let slot = host.node.slot;
    for disk in host.disks.borrow_mut().iter_mut().filter(|disk| !disk.is_lost) {
        let places = disk.census.places(value);
        if places.is_empty() {
            continue;
        }
        tell_fault(format_args!("/{value} is {how:?} on node-{slot}"));
        site.destroyed.borrow_mut().insert((value, slot));
        if how == Harm::Corrupt {
            disk.census.corrupt(&disk.volume, value);
        }
        for place in places {
            if how == Harm::Unreadable {
                disk.volume.make_unreadable(place.file, place.offset);
            }
            site.flaws.borrow_mut().push(Flaw {
                value,
                slot,
                volume: disk.volume.clone(),
                place,
                is_seen: false,
            });
        }
    }
}

/// Waits for the scrub, or verifies the files.
async fn expose(site: &Site, values: &[u32]) {
    if random_bool(0.5) {
        return sleep_ms(u64::from(SCRUB_INTERVAL_S) * 1_000 + REACTION_MS).await;
    }
    let verify = async |value: &u32| {
        let request = json!({ "file_path": value.to_string() });
        site.post(site.some_node()?, "/repair/verify", &request).await
    };
    // A response waits for repairs that may be impossible.
    tokio::select! {
        _ = futures::future::join_all(values.iter().map(verify)) => {}
        () = sleep_ms(REACTION_MS) => {}
    }
}

/// Restarts some or all members. Their scrubs become as rare as with much data, so that they do not find the
/// damage again by chance.
async fn restart_some(site: &Site) {
    let stops_cleanly = random_bool(0.3);
    let how = one_of::<fn(Machine)>(&[Machine::kill, Machine::kill, Machine::cut_power]);
    let restart = async |host: &Host| {
        tell_fault(format_args!("node-{} restarts", host.node.slot));
        host.scrub_interval_s.set(86_400);
        host.write_settings();
        if stops_cleanly {
            host.node.stop().await;
        }
        outages::down(site, host, how).await;
    };
    let share = one_of(&[0.5, 1.0, 1.0]);
    futures::future::join_all(site.members().filter(|_| random_bool(share)).map(restart)).await;
}
