//! P2 under a layout table: where new chunks go, when excess replicas are deleted, and what a rebalance
//! costs.

use std::thread::sleep;
use std::time::{Duration, Instant};

use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{ask, assert_served, number, upload};
use quorumfs_tests::{Cluster, Random, Sandbox};

use super::lan::{Lan, MIB};
use super::placement::{lengths, set_replicas, wait_replicas};
use super::stage::{machine_of, set_cut, stage};

const LIMIT: Duration = Duration::from_secs(120);

fn count(cluster: &Cluster, slot: usize, field: &str) -> u64 {
    number(&ask(cluster, slot, "/recovery/status"), field)
}

#[test]
fn p2_witness_keeps_second_replica() {
    let sandbox = stage("groups-witness");
    let mut random = Random::announced();
    let cluster = Cluster::builder(&sandbox)
        .variable(3, "QUORUMFS_WITNESS", "true")
        .start();
    upload(&cluster, 1, "before", lengths().take(6), &mut random);
    assert_eq!(wait_replicas(&cluster, 2), [6, 6, 0]);

    cluster.kill(2);
    let files = upload(&cluster, 1, "during", lengths().take(6), &mut random);
    // The witness tries several times to delete its replicas.
    sleep(Duration::from_secs(20));
    assert_eq!(count(&cluster, 3, "held_chunks"), 6);
    cluster.kill(1);
    cluster.start_node(2);
    cluster.wait_ready();
    assert_served(&cluster, 2, &files);
    cluster.start_node(1);
    cluster.wait_ready();
    assert_eq!(wait_replicas(&cluster, 2), [12, 12, 0]);

    let walks = || {
        Vec::from_iter(
            cluster
                .slots()
                .map(|slot| count(&cluster, slot, "complete_passes")),
        )
    };
    let before = walks();
    cluster
        .http(1)
        .post("/layout/rebuild-after", r#"{"seconds": 600}"#)
        .expect(&[200]);
    sleep(Duration::from_secs(2));
    assert_eq!(walks(), before, "no group has moved");
}

/// Starts a cluster whose node 4 has no groups, but holds second replicas in place of a follower that is
/// down. Returns that follower.
fn with_substitute(sandbox: &Sandbox) -> (Cluster<'_>, usize) {
    let cluster = Cluster::builder(sandbox)
        .nodes(4)
        .variable(4, "QUORUMFS_WEIGHT", "1MiB")
        .start();
    set_replicas(&cluster, 1, 2);
    wait_for("the groups have two holders", LIMIT, || {
        ask(&cluster, 1, "/layout")["rebalance"].is_null()
    });
    assert_eq!(ask(&cluster, 1, "/layout")["members"][3]["share"], 0.0);
    let away = cluster.followers()[0];
    cluster.kill(away);
    upload(
        &cluster,
        cluster.leader(),
        "f",
        [40_000; 100].into_iter(),
        &mut Random::announced(),
    );
    assert!(count(&cluster, 4, "held_chunks") > 0);
    (cluster, away)
}

#[test]
fn p2_removal_waits_for_holders() {
    let sandbox = stage("groups-leaving");
    let (cluster, away) = with_substitute(&sandbox);
    cluster
        .http(cluster.leader())
        .post("/membership/remove", r#"{"slots": [4]}"#)
        .expect(&[202]);
    sleep(Duration::from_secs(10));
    cluster.wait_members(&[1, 2, 3], &[4], LIMIT);
    cluster.start_node(away);
    cluster.wait_members(&[1, 2, 3], &[], LIMIT);
}

#[test]
fn p2_a_member_with_an_outdated_table_deletes_no_replica() {
    let sandbox = stage("groups-epoch");
    let (cluster, away) = with_substitute(&sandbox);
    let leader = cluster.leader();
    let cut_off = |is_cut| set_cut(machine_of(&cluster, leader), machine_of(&cluster, 4), is_cut);
    cut_off(true);
    cluster
        .http(leader)
        .post("/layout/rebuild-after", r#"{"seconds": 600}"#)
        .expect(&[200]);
    let held = count(&cluster, 4, "held_chunks");
    cluster.start_node(away);
    sleep(Duration::from_secs(40));
    assert_eq!(count(&cluster, 4, "held_chunks"), held);
    cut_off(false);
    assert_eq!(wait_replicas(&cluster, 2)[3], 0);
}

#[test]
fn p2_voters_grow_only_when_recent_writes_survive_two_failures() {
    let sandbox = stage("groups-growth");
    let mut random = Random::announced();
    let cluster = Cluster::builder(&sandbox).nodes(5).founders(3).start();
    let (leader, followers) = cluster.roles();
    // Writes are acknowledged without this node, so they have two replicas for a while.
    machine_of(&cluster, followers[0]).set_bandwidth(Some(4_000_000));
    let mut files = upload(&cluster, leader, "before", lengths(), &mut random);
    [4, 5].into_iter().for_each(|slot| cluster.start_node(slot));
    let began = Instant::now();
    while ask(&cluster, leader, "/membership")["failures_tolerated"] != 2 {
        assert!(began.elapsed() < LIMIT, "the voters grow in spite of the writes");
        sleep(Duration::from_secs(1));
        let name = format!("during-{}", files.len());
        files.extend(upload(
            &cluster,
            leader,
            &name,
            [100_000, 900].into_iter(),
            &mut random,
        ));
    }
    cluster.wait_voters(&[1, 2, 3, 4, 5], LIMIT);
    [leader, followers[1]]
        .into_iter()
        .for_each(|slot| cluster.kill(slot));
    machine_of(&cluster, followers[0]).set_bandwidth(None);
    assert_served(&cluster, cluster.leader(), &files);
}

#[test]
fn a_rebalance_leaves_clients_half_their_speed_and_no_excess_replicas() {
    let sandbox = stage("groups-speed");
    let cluster = Cluster::builder(&sandbox).nodes(4).founders(3).start();
    let lan = Lan::new(&cluster, 1);
    lan.write(0, "old", 4, 16 * MIB).wait();
    lan.shape(50, 0);
    let work = |name| [lan.write(0, name, 2, 6 * MIB).wait(), lan.read(0, name, 2).wait()];
    let alone = work("alone");
    cluster.start_node(4);
    cluster.wait_ready();
    wait_for("data moves", LIMIT, || count(&cluster, 4, "fetched_chunks") > 0);
    let beside = work("beside");
    eprintln!("measured: writing and reading take {alone:?} alone, and {beside:?} beside a rebalance");
    let is_done = || ask(&cluster, cluster.leader(), "/layout")["rebalance"].is_null();
    assert!(!is_done(), "the rebalance outlasts the work");
    assert!(
        beside
            .into_iter()
            .zip(alone)
            .all(|(beside, alone)| beside < 2 * alone)
    );
    wait_for("the rebalance ends", LIMIT, is_done);
    upload(
        &cluster,
        4,
        "inline",
        [900; 30].into_iter(),
        &mut Random::announced(),
    );
    wait_replicas(&cluster, 3);
}
