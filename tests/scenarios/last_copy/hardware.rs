//! Lost, full, hung and slow disks cost no snapshot and no headroom, and the status reports the replicas that
//! they leave missing.

use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;
use quorumfs_tests::Cluster;
use quorumfs_tests::healing::{ask, assert_served, number};
use serde_json::{Value, json};

use super::{
    FILE_BYTES, LIMIT, QUICK, add_disk, add_homes, assert_healed, assert_unhealthy_for, bootstrap,
    held_chunks, make_leader, post, require, wait_healthy, wait_problem, wait_until, write_files,
};
use crate::lan::MIB;
use crate::mount::Mount;
use crate::retention::{make_history, snapshots};
use crate::stage::stage;

#[test]
fn forgotten_disk_keeps_snapshots() {
    let sandbox = stage("last-copy-forget");
    let cluster = Cluster::builder(&sandbox)
        .arguments(&QUICK)
        .variable(3, "QUORUMFS_WITNESS", "true")
        .build();
    add_homes(&cluster, &[2_000, 100, 600]);
    bootstrap(&cluster, 3);
    let disk = add_disk(&cluster, 2, &sandbox.path("disk"), 2_000);
    make_leader(&cluster, 1);
    let mount = Mount::new(&cluster);
    mount.write("large", vec![1; 80 * MIB]).expect("write");
    make_history(&mount, &[("a", 0), ("b", 6), ("c", 6), ("d", 6), ("e", 6)]);
    let before = snapshots(&mount);

    disk.set_mounted(false);
    wait_until("the disk is forgotten", || {
        let answer = cluster
            .http(2)
            .post("/disks/forget", json!({ "path": disk.path() }).to_string());
        require(answer.status == 200, answer.text())
    });
    sleep(Duration::from_secs(10));
    assert_unhealthy_for(&cluster, 30);
    assert_eq!(snapshots(&mount), before);
    add_disk(&cluster, 2, &sandbox.path("new-disk"), 2_000);
    assert_eq!(snapshots(&mount), before);
}

#[test]
fn missing_replicas_are_not_healthy() {
    let sandbox = stage("last-copy-missing");
    let cluster = Cluster::builder(&sandbox).nodes(4).arguments(&QUICK).build();
    add_homes(&cluster, &[500, 500, 160, 500]);
    bootstrap(&cluster, 4);
    Mount::new(&cluster)
        .write("large", vec![1; 140 * MIB])
        .expect("write");
    cluster.wait_at_rest();
    cluster.kill(4);
    wait_until("node 4 is given up", || {
        let answer = cluster
            .http(1)
            .post("/membership/remove", r#"{"slots": [4], "accept_loss": true}"#);
        require([200, 202].contains(&answer.status), answer.text())
    });
    sleep(Duration::from_secs(10));
    assert_unhealthy_for(&cluster, 30);
    let chunks = number(&ask(&cluster, 1, "/recovery/status"), "referenced_chunks");
    assert!(held_chunks(&cluster, 3) < chunks);
    wait_problem(&cluster, 1, "replicas_missing");

    add_disk(&cluster, 3, &sandbox.path("disk"), 500);
    wait_until("node 3 has all chunks", || {
        let held = held_chunks(&cluster, 3);
        require(held == chunks, held)
    });
    wait_healthy(&cluster);
}

#[test]
fn hung_leader_is_rebuilt() {
    let sandbox = stage("last-copy-hung");
    let cluster = Cluster::builder(&sandbox)
        .nodes(4)
        .founders(3)
        .arguments(&QUICK)
        .build();
    let homes = add_homes(&cluster, &[256; 4]);
    bootstrap(&cluster, 3);
    cluster.start_node(4);
    cluster.wait_members(&[1, 2, 3], &[4], LIMIT);
    wait_healthy(&cluster);
    make_leader(&cluster, 3);
    post(&cluster, 1, "/layout/rebuild-after", &json!({ "seconds": 5 }));
    let files = write_files(&cluster, "files", 12);

    // Flushes are asynchronous, so the node keeps responding.
    homes[2].set_flush_time(Duration::from_hours(24));
    let mut names = 0..;
    wait_until("node 4 has the vote and the data of node 3", || {
        let path = format!("/upload/{}", names.next().expect("there are enough"));
        cluster.http(1).try_post(&path, vec![1; 40_000])?;
        let layout = ask(&cluster, 1, "/layout");
        let recovery = ask(&cluster, 4, "/recovery/status");
        let votes = [2, 3].map(|index| layout["members"][index]["voter"] == true);
        let has_all = number(&recovery, "held_bytes") >= files.len() as u64 * FILE_BYTES;
        require(votes == [false, true] && has_all, format!("{layout} {recovery}"))
    });
    assert_eq!(wait_problem(&cluster, 1, "node_inactive")["node"], 3);
    cluster.kill(2);
    wait_until("nodes 1 and 4 are a majority", || {
        let status = cluster.status(4)?;
        require(status.writable, format!("{status:?}"))
    });
    assert_served(&cluster, 4, &files);
}

#[test]
fn absent_disk_spares_home_disk() {
    let sandbox = stage("last-copy-home");
    let cluster = Cluster::builder(&sandbox).arguments(&QUICK).build();
    add_homes(&cluster, &[900, 900, 140]);
    bootstrap(&cluster, 3);
    let disk = add_disk(&cluster, 3, &sandbox.path("disk"), 4_000);
    Mount::new(&cluster)
        .write("large", vec![1; 112 * MIB])
        .expect("write");
    cluster.wait_at_rest();

    cluster.terminate(3);
    disk.set_mounted(false);
    cluster.start_node(3);
    sleep(Duration::from_secs(30));
    let space = statvfs(cluster.data_directory(3)).expect("statvfs");
    let free_mib = (space.blocks_available() * space.fragment_size()) >> 20;
    assert!(free_mib >= 30, "{free_mib} MiB are free");
    assert_eq!(wait_problem(&cluster, 1, "disk_lost")["disk"], json!(disk.path()));
    disk.set_mounted(true);
    wait_healthy(&cluster);
}

#[test]
fn nodes_restart_on_full_disks() {
    let sandbox = stage("last-copy-full");
    let cluster = Cluster::builder(&sandbox).arguments(&QUICK).build();
    let homes = add_homes(&cluster, &[150; 3]);
    bootstrap(&cluster, 3);
    let files = write_files(&cluster, "files", 4);
    let fill = || homes.iter().for_each(|home| home.fill(Some(0)));
    for restart in 1..=8 {
        fill();
        cluster.slots().for_each(|slot| _ = cluster.terminate(slot));
        fill();
        cluster.start_all();
        wait_until(&format!("a file is served after restart {restart}"), || {
            let answer = cluster.http(1).try_get(&format!("/upload/{}", files[0].0))?;
            require(answer.status == 200, answer.text())
        });
        for slot in cluster.slots() {
            assert_eq!(cluster.ended(slot), None, "node {slot} after restart {restart}");
        }
    }
    homes.iter().for_each(|home| home.fill(None));
    assert_healed(&cluster, &files);
}

#[test]
fn slow_node_spares_witness() {
    let sandbox = stage("last-copy-slow");
    let cluster = Cluster::builder(&sandbox)
        .variable(3, "QUORUMFS_WITNESS", "true")
        .start();
    make_leader(&cluster, 1);
    // A probe that was sent while node 2 was starting has failed.
    wait_until("the latest probe of node 2 has succeeded", || {
        let peers = ask(&cluster, 1, "/health/status")["peers"].take();
        let is_probed = |peer: &Value| peer["slot"] == 2 && peer["failures_in_row"] == 0;
        require(
            peers.as_array().is_some_and(|all| all.iter().any(is_probed)),
            peers,
        )
    });
    let mount = Mount::new(&cluster);
    mount.write("first", vec![1; 4 * MIB]).expect("write");
    let witness_puts = || number(&ask(&cluster, 3, "/status")["content"], "puts");
    let before = witness_puts();
    for number in 0..3 {
        cluster.signal(2, Signal::SIGSTOP);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                sleep(Duration::from_millis(1_200));
                cluster.signal(2, Signal::SIGCONT);
            });
            mount.write(number, vec![1; 4 * MIB]).expect("write");
        });
        assert_eq!(witness_puts(), before);
        sleep(Duration::from_secs(2));
    }
    cluster.signal(2, Signal::SIGSTOP);
    mount.write("last", vec![1; 4 * MIB]).expect("write");
    assert!(witness_puts() > before);
}
