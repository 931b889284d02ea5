//! P6: a follower whose disk fills up in the middle of a chain costs no data and no long pause.
//!
//! The other faults of a forwarder are scenarios of the simulation, whose nodes share one disk.

use std::fs;
use std::time::{Duration, Instant};

use quorumfs_tests::healing::{ask, content_directory, disk_bytes};
use quorumfs_tests::posix::{fill_disk, write_synced};
use quorumfs_tests::{Cluster, Random, Sandbox};

/// More than fit into the segments that a node has allocated in advance.
const FILES: u64 = 28;
/// Several chunks in flight together, so that they travel along chains.
const FILE_BYTES: usize = 8 << 20;
const DELAY_MAX: Duration = Duration::from_secs(10);

#[test]
fn p6_writes_outlast_a_forwarder_whose_disk_fills_up() {
    let sandbox = Sandbox::heavy("forwarder-is-full");
    let mut builder = Cluster::builder(&sandbox).for_faults();
    for slot in 1..=3 {
        builder = builder.data_directory(slot, sandbox.small_disk(&format!("disk-{slot}"), 700));
    }
    let cluster = builder.start();
    let mount = cluster.mount();
    let other = cluster.mount();
    let seed = Random::announced().number();
    let content = |number| Random::seeded(seed.wrapping_add(number)).bytes(FILE_BYTES);
    let (leader, followers) = cluster.roles();
    write_synced(&mount.path("0"), &content(0)).expect("write");
    // The leader pushes more to the forwarder than to the end of the chain.
    let metrics = ask(&cluster, leader, "/metrics");
    let pushed_to = |slot: &usize| {
        let links = metrics["links"].as_array().expect("links");
        let link = links.iter().find(|link| link["to_slot"] == *slot)?;
        link["pushes"]["transferred_bytes"].as_u64()
    };
    let forwarder = followers.into_iter().max_by_key(pushed_to).expect("a follower");
    let foreign = sandbox.path(format!("disk-{forwarder}/foreign"));
    fill_disk(&foreign, 12 << 20);

    for number in 1..FILES {
        let bytes = content(number);
        let began = Instant::now();
        write_synced(&mount.path(number.to_string()), &bytes).expect("write");
        assert!(
            began.elapsed() < DELAY_MAX,
            "file {number} took {:?}",
            began.elapsed()
        );
    }
    let stored_bytes = disk_bytes(&content_directory(&cluster, forwarder));
    assert!(
        stored_bytes < FILES * FILE_BYTES as u64,
        "the forwarder's disk has not filled up"
    );

    fs::remove_file(foreign).expect("unlink");
    cluster.wait_at_rest();
    cluster.kill(cluster.leader());
    for number in 0..FILES {
        let read = fs::read(other.path(number.to_string())).expect("read");
        assert!(read == content(number), "file {number} differs");
    }
}
