//! Routine maintenance deletes no snapshot and no needed replica, and repair gets the space that it needs.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use quorumfs_proto::FsError;
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{SeededFile, ask, assert_served, damage, number, upload};
use quorumfs_tests::{Cluster, Random};

use super::lan::MIB;
use super::mount::Mount;
use super::retention::{make_history, snapshots};
use super::stage::{machine_of, stage, start_on_disks, wait_slowly};

const LIMIT: Duration = Duration::from_secs(120);
const HISTORY: [(&str, usize); 4] = [("a", 0), ("b", 6), ("c", 6), ("d", 6)];

pub fn health(cluster: &Cluster, slot: usize) -> String {
    ask(cluster, slot, "/status")["health"].to_string()
}

fn some_files(cluster: &Cluster) -> Vec<SeededFile> {
    let files = upload(cluster, 1, "f", (0..8).map(|_| 200_000), &mut Random::announced());
    cluster.wait_at_rest();
    files
}

#[test]
fn replaced_disk_keeps_snapshots() {
    let sandbox = stage("deletion-new-disk");
    let cluster = Cluster::builder(&sandbox)
        .arguments(&["--recovery-mib-per-s", "1"])
        .start();
    let mount = Mount::new(&cluster);
    make_history(&mount, &HISTORY);
    let (leader, followers) = cluster.roles();
    cluster.kill(followers[0]);
    fs::remove_dir_all(cluster.data_directory(followers[0])).expect("wipe");
    cluster.start_node(followers[0]);
    for _ in 0..25 {
        sleep(Duration::from_secs(1));
        assert!(
            number(
                &ask(&cluster, leader, "/status")["cluster_space"],
                "available_bytes"
            ) > 1 << 30
        );
    }
    assert_eq!(snapshots(&mount).len(), HISTORY.len());
}

#[test]
fn absent_large_node_keeps_snapshots() {
    let sandbox = stage("deletion-reboot");
    let cluster = Cluster::builder(&sandbox).build();
    let disks = start_on_disks(&cluster, &[900; 3]);
    let mount = Mount::new(&cluster);
    make_history(&mount, &HISTORY);
    let (leader, followers) = cluster.roles();
    cluster.kill(followers[1]);
    // An idle node returns its preallocated space, which must be taken too.
    for _ in 0..45 {
        disks[followers[0] - 1].fill(Some(8 << 20));
        sleep(Duration::from_secs(1));
    }
    assert_eq!(mount.write("more", vec![1; 8 * MIB]), Err(FsError::NoSpace));
    assert!(health(&cluster, leader).contains("are absent"));
    assert_eq!(snapshots(&mount).len(), HISTORY.len());
}

/// Replaces a dead node by one with 192 MiB, after `fill` has written to the cluster.
fn replace_dead_node(name: &str, old_mib: u64, fill: fn(&Mount, usize)) -> Vec<String> {
    let sandbox = stage(name);
    let cluster = Cluster::builder(&sandbox)
        .nodes(4)
        .founders(3)
        .for_faults()
        .build();
    start_on_disks(&cluster, &[old_mib, old_mib, old_mib, 192]);
    let mount = Mount::new(&cluster);
    fill(
        &mount,
        number(&ask(&cluster, 1, "/status")["cluster_space"], "available_bytes") as usize,
    );
    cluster.wait_at_rest();
    cluster.kill(3);
    cluster.start_node(4);
    wait_slowly("node 4 has joined", || {
        ask(&cluster, 1, "/layout")["members"][3].is_object()
    });
    cluster
        .http(1)
        .post("/layout/rebuild-after", r#"{"seconds": 5}"#)
        .expect(&[200]);
    wait_slowly("node 3 is out", || {
        ask(&cluster, 1, "/layout")["members"][2]["state"] == "out"
    });
    cluster
        .http(1)
        .post("/membership/remove", r#"{"slots": [3]}"#)
        .expect(&[200, 202]);
    cluster.wait_voters(&[1, 2, 4], LIMIT);
    cluster.wait_at_rest();
    snapshots(&mount)
}

#[test]
fn nearly_full_cluster_replaces_dead_node() {
    replace_dead_node("deletion-full", 192, |mount, free_bytes| {
        mount
            .write("large", vec![1; free_bytes / 100 * 93])
            .expect("write")
    });
}

#[test]
fn nearly_full_cluster_replaces_running_node() {
    let sandbox = stage("deletion-full-running");
    let cluster = Cluster::builder(&sandbox).nodes(4).founders(3).build();
    start_on_disks(&cluster, &[192; 4]);
    let free_bytes = number(&ask(&cluster, 1, "/status")["cluster_space"], "available_bytes") as usize;
    Mount::new(&cluster)
        .write("large", vec![1; free_bytes / 100 * 93])
        .expect("write");
    cluster.wait_at_rest();
    cluster.start_node(4);
    wait_slowly("node 4 has joined", || {
        ask(&cluster, 1, "/layout")["members"][3].is_object()
    });
    cluster
        .http(1)
        .post("/membership/remove", r#"{"slots": [3]}"#)
        .expect(&[200, 202]);
    wait_slowly("node 3 has left", || {
        cluster.membership(1).is_ok_and(|members| members.len() == 3)
    });
}

#[test]
fn snapshots_give_way_to_rebuild() {
    let left = replace_dead_node("deletion-rebuild", 400, |mount, _| {
        make_history(mount, &[("a", 0), ("b", 60), ("c", 60), ("d", 60), ("e", 0)]);
        // Deleted files are freed only after all nodes have responded.
        sleep(Duration::from_secs(10));
    });
    assert_eq!(left.len(), 4, "{left:?}");
}

#[test]
fn removal_waits_for_missing_disk() {
    let sandbox = stage("deletion-missing-disk");
    let path = sandbox.path("hard");
    let cluster = Cluster::builder(&sandbox)
        .nodes(2)
        .founders(1)
        .variable(1, "QUORUMFS_DISK", &path.display().to_string())
        .build();
    let disk = machine_of(&cluster, 1).add_volume(&path, 64 << 30);
    cluster.start_node(1);
    cluster.wait_ready();
    cluster.wait_at_rest();
    let files = some_files(&cluster);
    cluster.kill(1);
    disk.set_mounted(false);
    cluster.start_all();
    cluster.wait_ready();
    cluster.wait_members(&[1], &[2], LIMIT);
    cluster
        .http(2)
        .post("/membership/remove", r#"{"slots": [1]}"#)
        .expect(&[202]);
    wait_slowly("the removal names the disk", || {
        ask(&cluster, 2, "/membership")["removal"]
            .to_string()
            .contains("disk forget")
    });
    disk.set_mounted(true);
    wait_slowly("node 1 has left", || {
        cluster.membership(2).is_ok_and(|members| members.len() == 1)
    });
    cluster.kill(1);
    assert_served(&cluster, 2, &files);
}

#[test]
fn rebuilt_node_votes_despite_bad_block() {
    let sandbox = stage("deletion-bad-block");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .variable(3, "QUORUMFS_WITNESS", "true")
        .start();
    let files = some_files(&cluster);
    cluster.kill(2);
    fs::remove_dir_all(cluster.data_directory(2)).expect("wipe");
    damage(&cluster, 1, &files[0], 5000);
    cluster.start_node(2);
    wait_slowly("the loss is reported", || {
        health(&cluster, 1).contains("intact replica of 1 chunk")
    });
    cluster.wait_voters(&[1, 2, 3], LIMIT);
    cluster.kill(3);
    assert_served(&cluster, 2, &files[1..]);
}

#[test]
fn last_intact_replica_is_not_excess() {
    let sandbox = stage("deletion-verify");
    let cluster = Cluster::builder(&sandbox)
        .arguments(&["--scrub-interval-s", "3600"])
        .start();
    let files = some_files(&cluster);
    for slot in [1, 2] {
        damage(&cluster, slot, &files[0], 5000);
    }
    cluster
        .http(1)
        .post("/membership/set", r#"{"slot": 3, "weight_bytes": 0}"#)
        .expect(&[200]);
    wait_slowly("the witness is empty", || {
        ask(&cluster, 3, "/recovery/status")["held_chunks"] == 0
    });
    assert_served(&cluster, 1, &files);
}

#[test]
fn last_intact_replica_does_not_leave() {
    let sandbox = stage("deletion-handover");
    let cluster = Cluster::builder(&sandbox)
        .nodes(2)
        .founders(1)
        .arguments(&["--scrub-interval-s", "3600"])
        .build();
    cluster.start_all();
    cluster.wait_ready();
    cluster.wait_members(&[1], &[2], LIMIT);
    let files = some_files(&cluster);
    wait_slowly("node 2 has all files", || {
        ask(&cluster, 2, "/recovery/status")["held_chunks"] == files.len()
    });
    damage(&cluster, 1, &files[0], 5000);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            cluster
                .http(1)
                .post("/membership/remove", r#"{"slots": [2]}"#)
                .expect(&[200, 202])
        });
        // A restart must not count as death.
        wait_for("node 2 is leaving", LIMIT, || {
            ask(&cluster, 1, "/layout")["members"][1]["state"] == "leaving"
        });
        cluster.kill(2);
        sleep(Duration::from_secs(10));
        cluster.start_node(2);
    });
    cluster.wait_members(&[1], &[], LIMIT);
    cluster.kill(2);
    assert_served(&cluster, 1, &files);
}

#[test]
fn member_leaves_beside_dead_holder() {
    let sandbox = stage("deletion-dead-holder");
    let cluster = Cluster::builder(&sandbox)
        .variable(4, "QUORUMFS_WITNESS", "true")
        .variable(5, "QUORUMFS_WITNESS", "true")
        .nodes(5)
        .founders(3)
        .for_faults()
        .build();
    (1..=3).for_each(|slot| cluster.start_node(slot));
    cluster.wait_ready();
    let files = some_files(&cluster);

    cluster.start_node(4);
    cluster.start_node(5);
    wait_slowly("both witnesses vote", || {
        let members = ask(&cluster, 1, "/membership");
        (3..5).all(|at| members["members"][at]["voter"] == true)
    });

    cluster.wait_at_rest();
    cluster.kill(3);
    // Every member stores inline data, and node 4 cannot drop it while a holder is down.
    let mount = Mount::new(&cluster);
    mount.write("small", "inline").expect("write");
    cluster
        .http(1)
        .post("/membership/remove", r#"{"slots": [4]}"#)
        .expect(&[200]);
    cluster.kill(4);
    assert_served(&cluster, 1, &files);
    assert_eq!(mount.read("small").expect("read"), b"inline");
}

#[test]
fn compaction_spares_witness() {
    let sandbox = stage("deletion-compaction");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .variable(3, "QUORUMFS_WITNESS", "true")
        .start();
    let mount = Mount::new(&cluster);
    mount.write("image", vec![1; 8 * MIB]).expect("write");
    cluster.wait_at_rest();
    cluster.kill(2);
    wait_slowly("the witness stands in", || {
        ask(&cluster, cluster.leader(), "/status")["cluster_space"]["needs_witness"] == true
    });
    for mib in 0..8 {
        let written = mount.at("image", async |files, path| {
            files
                .with_file(path, libc::O_WRONLY, async |file| {
                    file.write_at(mib * MIB, vec![2; MIB / 4].into()).await?;
                    Ok(())
                })
                .await
        });
        written.expect("write");
    }
    sleep(Duration::from_secs(20));
    assert_eq!(ask(&cluster, 3, "/recovery/status")["held_bytes"], 2 * MIB);
    cluster.start_node(2);
    wait_slowly("compaction resumes", || {
        ask(&cluster, cluster.leader(), "/metrics")["compaction"]["moved_bytes"] != 0
    });
}
