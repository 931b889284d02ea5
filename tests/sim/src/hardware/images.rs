//! Restores nodes from old images of their disks, and reacts as the status advises.
//!
//! A restored node has forgotten what it acknowledged. That is harmless while the others run. If it forms a
//! majority with lagging voters instead, the history forks, and only the members that were off have the newer
//! files. Those must stay until the administrator has chosen a side.

use anyhow::{Context as _, ensure};
use quorumfs_fs::Durability;
use quorumfs_machines::{Image, Volume};
use rand::seq::SliceRandom as _;
use rand::{random_bool, random_range};
use serde_json::json;

use super::disaster::{recover_from_newest, rejoin, wait_for_whole_log};
use super::plan::Side;
use crate::files::{Mount, Outcome};
use crate::nodes::{Node, run_rejoin};
use crate::time::{sleep_ms, sleep_up_to, wait_until};
use crate::trace::tell_fault;
use crate::truth::site::{Host, Site, View};
use crate::truth::{damage, oracle, user};

/// Time after which an applied entry is known to be committed even after a power failure.
const FLUSH_MS: u64 = 3_000;

/// Takes images of the home disk and, unless they are outside the virtual machine, of the other disks.
fn take_images(host: &Host) -> Vec<(Volume, Image)> {
    let disks = host.disks.borrow();
    let count = if random_bool(0.7) { disks.len() } else { 1 };
    tell_fault(format_args!(
        "node-{} gets images of {count} disks",
        host.node.slot
    ));
    let working = disks[..count].iter().filter(|disk| !disk.is_lost);
    Vec::from_iter(working.map(|disk| (disk.volume.clone(), disk.volume.image())))
}

/// Restores one member, which must catch up by itself.
pub async fn restore_member(site: &Site) -> Outcome {
    if site.wait_for_view().await.f == 0 {
        return Ok(());
    }
    let host = site.victim(None);
    let images = take_images(host);
    make_history(site, false).await?;
    oracle::wait_until_safe(site).await;
    wait_for_whole_log(site).await;
    tell_fault(format_args!("node-{} is restored", host.node.slot));
    site.restore(host, &images);
    site.nodes.revive(host.node);
    make_history(site, false).await
}

/// A node that has just returned from an outage may be about to get its vote back.
async fn wait_for_steady_voters(site: &Site) -> View {
    wait_until("the voters stay the same", async || {
        let view = site.wait_for_view().await;
        wait_for_whole_log(site).await;
        sleep_ms(3_000).await;
        anyhow::ensure!(site.wait_for_view().await == view, "they were {view:?}");
        Ok(view)
    })
    .await
}

/// Forks the history, waits until the status says so, and keeps the history of one side.
pub async fn fork_history(site: &Site, purges: Option<Side>, keeps: Side) -> Outcome {
    let view = wait_for_steady_voters(site).await;
    if view.f == 0 {
        return Ok(());
    }
    let mut hosts = Vec::from_iter(site.members());
    hosts.shuffle(&mut rand::rng());
    hosts.sort_by_key(|host| !view.voters.contains(&host.node.slot));
    let (majority, newer) = hosts.split_at(view.f + 1);
    let restored = majority[0];
    let lagging = &majority[1..];

    wait_for_whole_log(site).await;
    let images = take_images(restored);
    let common_files = site.files.clone().into_inner();
    switch(site, lagging, false);
    make_history(site, purges == Some(Side::Newer)).await?;
    wait_for_whole_log(site).await;
    sleep_ms(FLUSH_MS).await;

    switch(site, newer, false);
    tell_fault(format_args!("node-{} is restored", restored.node.slot));
    site.restore(restored, &images);
    let newer_files = site.files.replace(common_files);
    site.stranded.replace(newer_files);
    switch(site, majority, true);
    make_history(site, purges == Some(Side::Restored)).await?;

    switch(site, newer, true);
    wait_until_reported(site, majority, newer).await;
    if random_bool(0.3) {
        switch(site, newer, false);
        switch(site, newer, true);
        wait_until_reported(site, majority, newer).await;
    }
    sleep_up_to(10_000).await;

    tell_fault(format_args!("the administrator keeps the history of {keeps:?}"));
    for host in newer {
        host.node.stop().await;
    }
    if keeps == Side::Restored {
        for host in newer {
            point_to(host, restored.node);
            let outcome = host.node.run_command(|config| run_rejoin(&config, false)).await;
            assert!(
                outcome.is_err(),
                "node-{} has discarded its history without consent",
                host.node.slot
            );
        }
        site.stranded.take();
        discard_history(site, newer, restored.node).await;
    } else {
        for host in majority {
            host.node.stop().await;
        }
        site.is_recovering.set(true);
        site.files.replace(site.stranded.take());
        let chosen = recover_from_newest(site, newer.iter().copied()).await;
        let others = hosts.iter().filter(|host| host.node.slot != chosen.slot);
        discard_history(site, &Vec::from_iter(others.copied()), chosen).await;
    }
    Ok(())
}

/// Switches machines on or off.
fn switch(site: &Site, hosts: &[&Host], is_on: bool) {
    for host in hosts {
        let state = if is_on { "on" } else { "off" };
        tell_fault(format_args!("node-{} is switched {state}", host.node.slot));
        if !is_on {
            host.node.machine.cut_power();
        }
        site.nodes.expect_running(host.node, is_on);
    }
}

/// Writes files in one to three terms, so that either side of a fork may have the higher term or the longer
/// log.
async fn make_history(site: &Site, purges_log: bool) -> Outcome {
    site.wait_for_view().await;
    let mount = Mount::new(site.addresses(), Durability::Close).await;
    for term in 0..random_range(1..=3) {
        if term > 0
            && let Ok(node) = site.some_node()
        {
            // A transfer is refused if no other voter is fit to lead.
            let _ = site.post(node, "/membership/transfer-leader", &json!({})).await;
        }
        for _ in 0..random_range(1..6) {
            user::write(site, &mount).await;
        }
    }
    if purges_log {
        purge_log(site, &mount).await?;
    }
    mount.unmount().await
}

/// Lengthens the log until all running nodes have purged the entries that it has now.
async fn purge_log(site: &Site, mount: &Mount) -> Outcome {
    let indexes = async |name: &str| {
        wait_until("the nodes tell their status", async || {
            let all = site.nodes.get_all("/status").await?;
            Ok(Vec::from_iter(all.iter().map(|status| status[name].as_u64())))
        })
        .await
    };
    let last = indexes("applied_index").await.into_iter().max().flatten();
    while indexes("purged_index").await.iter().any(|purged| *purged < last) {
        mount.lengthen_log().await?;
        sleep_ms(100).await;
    }
    tell_fault(format_args!("the log is purged beyond {last:?}"));
    Ok(())
}

/// Waits until each of the `newer` members names itself, and the `majority` names them all and accepts
/// writes.
async fn wait_until_reported(site: &Site, majority: &[&Host], newer: &[&Host]) {
    let names = async |host: &Host, named: &Host, is_writable: bool| {
        let status = site.nodes.get(host.node, "/status").await?;
        let is_named =
            damage::problems(&status, "history_diverged").any(|problem| problem["node"] == named.node.slot);
        let is_right = is_named && status["writable"] == is_writable;
        ensure!(is_right, "node-{} reports {}", host.node.slot, status["health"]);
        Ok(())
    };
    wait_until("the status names the nodes with the newer history", async || {
        for named in newer {
            names(named, named, false).await?;
            for host in majority {
                let told = names(host, named, true).await;
                told.with_context(|| format!("node-{} has diverged", named.node.slot))?;
            }
        }
        Ok(())
    })
    .await;
}

/// Makes sure that the settings of `host` name the running node `contact`.
fn point_to(host: &Host, contact: &Node) {
    if !contact.is_founder {
        host.node.join_through(contact);
    }
}

/// Lets the stopped `hosts` join the cluster of `contact`.
async fn discard_history(site: &Site, hosts: &[&Host], contact: &Node) {
    for host in hosts {
        point_to(host, contact);
        rejoin(host.node, true).await;
        tell_fault(format_args!(
            "node-{} has discarded its history, and starts",
            host.node.slot
        ));
        site.nodes.revive(host.node);
        sleep_up_to(3_000).await;
    }
}
