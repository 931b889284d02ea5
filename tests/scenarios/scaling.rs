//! More machines are faster, and adding one costs little. The ignored scenarios cover more cluster sizes.

use std::time::{Duration, Instant};

use quorumfs_tests::Cluster;
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{ask, number};

use super::lan::{Job, Lan, MIB, link_time};
use super::stage::stage;

const REPLICAS: usize = 3;
const MBIT: u64 = 100;
const REBALANCE_LIMIT: Duration = Duration::from_secs(600);

/// Runs one job on every mount, and returns the time of the slowest.
fn on_all_mounts(lan: &Lan, name: &str, job: impl Fn(usize, &str) -> Job<Duration>) -> Duration {
    let jobs = Vec::from_iter((0..lan.clients.len()).map(|client| job(client, &format!("{name}-{client}"))));
    jobs.into_iter().map(Job::wait).max().expect("a mount")
}

fn total(cluster: &Cluster, field: &str) -> u64 {
    let of = |slot| number(&ask(cluster, slot, "/recovery/status"), field);
    cluster.running().into_iter().map(of).sum()
}

/// Asserts that mounts write at 0.85 of what the links of the nodes can carry. The time ends when all
/// replicas are stored.
fn assert_fast_writes(nodes: usize, mib_per_mount: usize) {
    let sandbox = stage(&format!("scaling-{nodes}"));
    let cluster = Cluster::builder(&sandbox).nodes(nodes).start();
    let lan = Lan::new(&cluster, nodes.div_ceil(REPLICAS) + 1);
    lan.shape(MBIT, 0);
    let bytes = REPLICAS * lan.clients.len() * mib_per_mount * MIB;
    let began = Instant::now();
    let before = lan.sent_bytes();
    on_all_mounts(&lan, "file", |client, name| {
        lan.write(client, name, 1, mib_per_mount * MIB)
    });
    wait_for("all replicas are stored", REBALANCE_LIMIT, || {
        total(&cluster, "held_bytes") >= bytes as u64
    });
    let efficiency = link_time(MBIT, bytes / nodes).div_duration_f64(began.elapsed());
    let sent = (lan.sent_bytes() - before) as f64 / bytes as f64;
    eprintln!(
        "measured: {nodes} nodes write at {efficiency:.3} of the limit, and send {sent:.3} of the bytes"
    );
    assert!(efficiency >= 0.85);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn three_nodes_write_nearly_as_fast_as_their_links_allow() {
    assert_fast_writes(3, 64);
}

#[test]
fn four_nodes_write_nearly_as_fast_as_their_links_allow() {
    // This takes 25 s, like the measurement on real links.
    assert_fast_writes(4, 128);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn five_nodes_write_nearly_as_fast_as_their_links_allow() {
    assert_fast_writes(5, 64);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn seven_nodes_write_nearly_as_fast_as_their_links_allow() {
    assert_fast_writes(7, 96);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn nine_nodes_write_nearly_as_fast_as_their_links_allow() {
    assert_fast_writes(9, 112);
}

/// Adds a node to `nodes` others, while `mounts` write and then read `work_mib` each.
fn assert_cheap_growth(nodes: usize, mounts: usize, stored_mib: usize, work_mib: usize) {
    let sandbox = stage(&format!("scaling-growth-{nodes}"));
    let cluster = Cluster::builder(&sandbox)
        .nodes(nodes + 1)
        .founders(nodes)
        .start();
    let lan = Lan::new(&cluster, mounts);
    // Many small chunks fill the groups evenly.
    lan.write(0, "old", 4 * stored_mib, MIB / 4).wait();
    lan.shape(MBIT, 0);
    let work = |name| {
        [
            on_all_mounts(&lan, name, |client, name| {
                lan.write(client, name, 1, work_mib * MIB)
            }),
            on_all_mounts(&lan, name, |client, name| lan.read(client, name, 1)),
        ]
    };
    let alone = work("alone");
    cluster.wait_at_rest();
    let fetched_before = total(&cluster, "fetched_bytes");
    let began = Instant::now();
    cluster.start_node(nodes + 1);
    cluster.wait_ready();
    wait_for("data moves", REBALANCE_LIMIT, || {
        total(&cluster, "fetched_bytes") > fetched_before
    });
    let beside = work("beside");
    let is_done = || ask(&cluster, cluster.leader(), "/layout")["rebalance"].is_null();
    assert!(!is_done(), "the rebalance outlasts the work");
    wait_for("the rebalance ends", REBALANCE_LIMIT, is_done);
    let necessary = REPLICAS * (stored_mib + 2 * mounts * work_mib) * MIB / (nodes + 1);
    let moved = (total(&cluster, "fetched_bytes") - fetched_before) as f64 / necessary as f64;
    let speeds = [0, 1].map(|at| alone[at].div_duration_f64(beside[at]));
    eprintln!(
        "measured: {nodes} + 1 nodes move {moved:.2} of the bytes in {:?}; writes and reads keep {speeds:.2?} of their speed",
        began.elapsed()
    );
    assert!((0.7..=1.2).contains(&moved));
    assert!(speeds.iter().all(|speed| *speed >= 0.5));
}

#[test]
fn fifth_node_gets_its_share() {
    assert_cheap_growth(4, 2, 32, 8);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn ninth_node_gets_its_share() {
    assert_cheap_growth(8, 4, 192, 24);
}
