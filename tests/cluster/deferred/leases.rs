//! Cases in which a mount must hold no write lease, so that it blocks no other mount if it disappears.

use std::fs;
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::Finally;
use quorumfs_tests::posix::{write_closed, write_synced};
use quorumfs_tests::{Cluster, Mount, Sandbox};

/// Stops `holder`, and creates a file in the directory `work` through `other`. That must not require an
/// eviction.
fn assert_blocks_nobody(cluster: &Cluster<'_>, holder: &Mount, other: &Mount) {
    holder.signal(Signal::SIGSTOP);
    let _resume = Finally(|| holder.signal(Signal::SIGCONT));
    write_synced(&other.path("work/other"), b"other").expect("write");
    assert!(!cluster.any_log_says("evicted a mount"));
}

#[test]
fn p6_a_mount_that_has_finished_its_work_blocks_nobody() {
    /// Several times what a mount needs to return an idle lease.
    const IDLE: Duration = Duration::from_secs(6);
    let sandbox = Sandbox::light("deferred-idle");
    let cluster = Cluster::start(&sandbox);
    let holder = cluster.mount_by_default();
    let other = cluster.mount();
    fs::create_dir(holder.path("work")).expect("mkdir");
    write_synced(&holder.path("work/own"), b"own").expect("write");
    std::thread::sleep(IDLE);
    assert_blocks_nobody(&cluster, &holder, &other);
}

#[test]
fn p6_a_mount_that_vanishes_does_not_block_a_shared_directory() {
    let sandbox = Sandbox::light("deferred-shared");
    let cluster = Cluster::start(&sandbox);
    let holder = cluster.mount_by_default();
    let other = cluster.mount();
    fs::create_dir(holder.path("work")).expect("mkdir");
    // REST takes no read lease, so only the leader's record of these accesses prevents a write lease. The
    // second one counts for twice the pause before it.
    cluster.http(1).get("/files?dir=work").expect(&[200]);
    std::thread::sleep(std::time::Duration::from_secs(2));
    cluster.http(1).get("/files?dir=work").expect(&[200]);
    write_closed(&holder.path("work/own"), b"own").expect("write");
    assert_blocks_nobody(&cluster, &holder, &other);
    assert_eq!(fs::read(other.path("work/own")).expect("read"), b"own");
}
