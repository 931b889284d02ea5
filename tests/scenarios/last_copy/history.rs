//! A node that has files which its cluster lacks keeps them until an administrator decides, and garbage is
//! freed nevertheless.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use quorumfs_node_cluster::membership::recover::{Consent, recover};
use quorumfs_proto::Sha256;
use quorumfs_sim::nodes::run_rejoin;
use quorumfs_sim::time::block_on;
use quorumfs_tests::damage::files_below;
use quorumfs_tests::healing::{SeededFile, ask, damage, number};
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::json;

use super::{
    LIMIT, QUICK, add_homes, assert_healed, assert_unhealthy_for, bootstrap, count_stored, health,
    held_chunks, make_leader, post, require, run_command, wait_healthy, wait_problem, wait_until,
    write_files,
};
use crate::mount::Mount;
use crate::stage::{machine_of, stage};

/// Time for several sweeps.
const SWEEPS: Duration = Duration::from_secs(20);

fn recover_from(cluster: &Cluster, slot: usize) {
    run_command(cluster, slot, |config| {
        block_on(recover(config, Consent::AcceptLoss))
    })
    .expect("recover");
    cluster.start_node(slot);
    cluster.wait_ready();
}

fn rejoin(cluster: &Cluster, slot: usize) {
    run_command(cluster, slot, |config| run_rejoin(config, false)).expect("recover --rejoin");
    cluster.start_node(slot);
}

fn rejoin_with_consent(cluster: &Cluster, slot: usize) {
    wait_until("--discard-history succeeds", || {
        run_command(cluster, slot, |config| run_rejoin(config, true)).map_err(|error| format!("{error:#}"))
    });
    cluster.start_node(slot);
}

fn checksums(directory: &Path) -> Vec<(PathBuf, Sha256)> {
    let checksum = |path: PathBuf| {
        let bytes = std::fs::read(&path).expect("read");
        (path, Sha256::of(&bytes))
    };
    files_below(directory).into_iter().map(checksum).collect()
}

#[track_caller]
fn assert_rejoin_needs_consent(cluster: &Cluster, slot: usize) {
    let before = checksums(cluster.data_directory(slot));
    let outcome = run_command(cluster, slot, |config| run_rejoin(config, false));
    let refusal = format!("{:#}", outcome.expect_err("a plain --rejoin is refused"));
    assert!(refusal.contains("--discard-history"), "{refusal}");
    assert_eq!(checksums(cluster.data_directory(slot)), before);
}

/// Lets node 2, which has lagged, and node 3, which is restored from an image, form a majority. Then starts
/// node 1, which alone has the newer files. Returns the common files and the newer ones.
fn fork_history(sandbox: &Sandbox) -> (Cluster<'_>, Vec<SeededFile>, Vec<SeededFile>) {
    let cluster = Cluster::builder(sandbox).arguments(&QUICK).build();
    let homes = add_homes(&cluster, &[256; 3]);
    bootstrap(&cluster, 3);
    make_leader(&cluster, 1);
    let common = write_files(&cluster, "common", 3);
    let image = homes[2].image();
    cluster.terminate(2);
    let newer = write_files(&cluster, "newer", 4);
    // The applied entries reach the disk.
    sleep(Duration::from_secs(3));
    cluster.kill_all();
    homes[2].restore(&image);
    [2, 3].into_iter().for_each(|slot| cluster.start_node(slot));
    write_files(&cluster, "later", 6);

    cluster.start_node(1);
    // An audit must not take the newer metadata for corrupt.
    sleep(Duration::from_secs(5));
    cluster.http(2).post("/repair/audit", "");
    sleep(SWEEPS);
    assert_eq!(count_stored(cluster.data_directory(1), &newer), newer.len());
    for slot in cluster.slots() {
        assert_eq!(wait_problem(&cluster, slot, "history_diverged")["node"], 1);
    }
    let own = health(&cluster, 1).expect("node 1 serves its status");
    assert_eq!(own["state"], "unavailable");
    for advice in ["--discard-history", "--accept-loss"] {
        assert!(own.to_string().contains(advice), "{own}");
    }
    (cluster, common, newer)
}

#[test]
fn old_image_spares_newer_node() {
    let sandbox = stage("last-copy-image");
    let (cluster, common, newer) = fork_history(&sandbox);
    cluster.kill_all();
    cluster.start_all();
    sleep(SWEEPS);
    assert_unhealthy_for(&cluster, 3);
    assert_eq!(count_stored(cluster.data_directory(1), &newer), newer.len());

    cluster.terminate(1);
    assert_rejoin_needs_consent(&cluster, 1);
    rejoin_with_consent(&cluster, 1);
    assert_healed(&cluster, &common);
    wait_until("the discarded files are freed", || {
        let counts = [1, 2].map(|slot| held_chunks(&cluster, slot));
        require(counts[0] == counts[1], format!("{counts:?}"))
    });
}

#[test]
fn newer_node_recovers_cluster() {
    let sandbox = stage("last-copy-newer");
    let (cluster, common, newer) = fork_history(&sandbox);
    cluster.slots().for_each(|slot| _ = cluster.terminate(slot));
    recover_from(&cluster, 1);
    assert_rejoin_needs_consent(&cluster, 2);
    [2, 3]
        .into_iter()
        .for_each(|slot| rejoin_with_consent(&cluster, slot));
    assert_healed(&cluster, &[common, newer].concat());
}

/// Stops all nodes, and recovers the cluster from node 3, which has lagged. Returns the common files and the
/// newer ones.
fn recover_from_older_node(sandbox: &Sandbox) -> (Cluster<'_>, Vec<SeededFile>, Vec<SeededFile>) {
    let cluster = Cluster::builder(sandbox).arguments(&QUICK).build();
    add_homes(&cluster, &[256; 3]);
    bootstrap(&cluster, 3);
    let common = write_files(&cluster, "common", 3);
    sleep(Duration::from_secs(3));
    cluster.terminate(3);
    let newer = write_files(&cluster, "newer", 4);
    sleep(Duration::from_secs(3));
    cluster.kill_all();
    recover_from(&cluster, 3);
    (cluster, common, newer)
}

#[test]
fn recovery_can_be_repeated_from_newer_survivor() {
    let sandbox = stage("last-copy-repeated");
    let (cluster, common, newer) = recover_from_older_node(&sandbox);
    rejoin_with_consent(&cluster, 2);
    cluster.wait_ready();
    sleep(SWEEPS);
    [2, 3].into_iter().for_each(|slot| _ = cluster.terminate(slot));
    recover_from(&cluster, 1);
    for slot in [2, 3] {
        assert_rejoin_needs_consent(&cluster, slot);
        rejoin_with_consent(&cluster, slot);
    }
    assert_healed(&cluster, &[common, newer].concat());
}

#[test]
fn newer_log_without_metadata_needs_consent() {
    let sandbox = stage("last-copy-log");
    let (cluster, ..) = recover_from_older_node(&sandbox);
    std::fs::write(cluster.data_directory(1).join("metadata.redb"), [7; 20_000]).expect("write");
    assert_rejoin_needs_consent(&cluster, 1);
}

#[test]
fn rejoin_of_newer_survivor_needs_consent() {
    let sandbox = stage("last-copy-rejoin");
    let (cluster, common, newer) = recover_from_older_node(&sandbox);
    assert_rejoin_needs_consent(&cluster, 1);
    cluster.start_node(1);
    sleep(SWEEPS);
    assert_eq!(count_stored(cluster.data_directory(1), &newer), newer.len());
    cluster.terminate(1);
    [1, 2]
        .into_iter()
        .for_each(|slot| rejoin_with_consent(&cluster, slot));
    assert_healed(&cluster, &common);
}

/// Starts a node that was removed while it was off, and follows its advice.
fn bring_back_removed_node(cluster: &Cluster, slot: usize) {
    cluster.start_node(slot);
    let advice = wait_until("the node learns of its removal", || {
        let health = health(cluster, slot)?;
        require(health["removed"] == true, &health).map(|()| health.to_string())
    });
    assert!(!advice.contains("no longer needed"), "{advice}");
    assert!(advice.contains("quorumfs-node recover --rejoin"), "{advice}");
    wait_problem(cluster, slot, "removed");
    cluster.terminate(slot);
    rejoin(cluster, slot);
}

#[test]
fn given_up_node_returns_lost_files() {
    let sandbox = stage("last-copy-given-up");
    let cluster = Cluster::builder(&sandbox)
        .nodes(4)
        .founders(3)
        .arguments(&QUICK)
        .start();
    cluster.start_node(4);
    cluster.wait_members(&[1, 2, 3], &[4], LIMIT);
    post(&cluster, 1, "/membership/replicas", &json!({ "replicas": 2 }));
    wait_until("node 4 has its share", || {
        let layout = ask(&cluster, 1, "/layout");
        require(
            layout["members"][3].is_object() && layout["rebalance"].is_null(),
            layout,
        )
    });
    make_leader(&cluster, 1);
    let files = write_files(&cluster, "files", 40);
    [3, 4].into_iter().for_each(|slot| cluster.kill(slot));
    wait_until("files are lost", || {
        let request = json!({ "slots": [3, 4], "accept_loss": true });
        cluster.http(1).post("/membership/remove", request.to_string());
        let repair = ask(&cluster, 1, "/repair/status");
        require(repair["unrepairable_chunks"] != 0, repair)
    });
    bring_back_removed_node(&cluster, 4);
    assert_healed(&cluster, &files);
}

#[test]
fn removed_node_replaces_unread_replica() {
    let sandbox = stage("last-copy-removed");
    let cluster = Cluster::builder(&sandbox)
        .arguments(&QUICK)
        .arguments(&["--scrub-interval-s", "86400"])
        .variable(3, "QUORUMFS_WITNESS", "true")
        .start();
    let files = write_files(&cluster, "files", 1);
    cluster.terminate(2);
    damage(&cluster, 1, &files[0], 5_000);
    wait_until("node 2 is removed", || {
        let answer = cluster.http(1).post("/membership/remove", r#"{"slots": [2]}"#);
        require(cluster.membership(1)?.len() == 2, answer.text())
    });
    bring_back_removed_node(&cluster, 2);
    assert_healed(&cluster, &files);
}

#[test]
fn garbage_is_freed_after_long_absence() {
    let sandbox = stage("last-copy-absence");
    let cluster = Cluster::builder(&sandbox).arguments(&QUICK).build();
    add_homes(&cluster, &[256; 3]);
    bootstrap(&cluster, 3);
    let kept = write_files(&cluster, "kept", 2);
    let deleted = write_files(&cluster, "deleted", 5);
    let last_index = number(&ask(&cluster, 3, "/status"), "applied_index");
    cluster.kill(3);
    for (name, ..) in &deleted {
        cluster.http(1).delete(&format!("/upload/{name}")).expect(&[204]);
    }
    // The sessions that stored the chunks end, and several terms pass.
    for slot in [1, 2, 1] {
        for machine in cluster.slots().map(|slot| machine_of(&cluster, slot)) {
            machine.suspend_for(Duration::from_hours(7 * 24));
        }
        cluster.terminate(slot);
        cluster.start_node(slot);
        cluster.wait_ready();
    }
    let mount = Mount::new(&cluster);
    let is_purged = |slot| ask(&cluster, slot, "/status")["purged_index"].as_u64() > Some(last_index + 100);
    while !(is_purged(1) && is_purged(2)) {
        mount.run(mount.files.lengthen_log()).expect("setxattr");
        sleep(Duration::from_millis(100));
    }

    cluster.start_node(3);
    wait_healthy(&cluster);
    wait_until("node 3 has freed the deleted files", || {
        let held = held_chunks(&cluster, 3);
        require(held == kept.len() as u64, held)
    });
    assert_healed(&cluster, &kept);
}
