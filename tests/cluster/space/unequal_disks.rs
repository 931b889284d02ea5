//! Honest space: `df` predicts what fits on unequal disks.

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::{ask, number};
use quorumfs_tests::posix::{self, write_synced};
use quorumfs_tests::{Cluster, Random, Sandbox};

/// The space for file data on each node, in the proportions of disks of 0.3, 0.3, 1, 1 and 2 GB.
const MEBIBYTES: [u64; 5] = [48, 48, 160, 160, 320];
/// What the empty log, the metadata and the reserve take of such a disk.
const OVERHEAD_MEBIBYTES: u64 = 41;
/// The largest node can hold only one replica of each chunk, so the others must hold two.
const ALLOWED_MEBIBYTES: u64 = (48 + 48 + 160 + 160) / 2;

fn start(sandbox: &Sandbox) -> Cluster<'_> {
    let mut builder = Cluster::builder(sandbox).nodes(5);
    for (slot, size) in (1..).zip(MEBIBYTES) {
        let disk = sandbox.small_disk(&format!("disk-{slot}"), size + OVERHEAD_MEBIBYTES);
        builder = builder.data_directory(slot, disk);
    }
    builder.start()
}

/// Writes until ENOSPC, and checks `df` on the way. Returns the mebibytes that `df` offered at first, and
/// those that fit.
fn fill(cluster: &Cluster) -> (u64, u64) {
    let mount = cluster.mount();
    let df = || {
        let space = nix::sys::statvfs::statvfs(mount.directory()).expect("statvfs");
        let mebibytes = |blocks: u64| (blocks * space.fragment_size()) >> 20;
        (
            mebibytes(space.blocks() - space.blocks_free()),
            mebibytes(space.blocks_available()),
        )
    };
    cluster.wait_status(cluster.leader(), "Healthy: 5 of 5");
    let offered = df().1;
    let content = Random::announced().bytes(2 << 20);
    let mut stored = 0;
    let is_near = |one: u64, other: u64| one.abs_diff(other) <= offered / 10;
    loop {
        let written = write_synced(&mount.path(stored.to_string()), &content);
        if written.is_err() {
            assert_eq!(posix::errno(written), libc::ENOSPC);
            break;
        }
        stored += 2;
        if stored == 140 {
            cluster.wait_status(5, "Healthy");
            wait_for("df shows what is stored and what is left", HANG, || {
                let (used, free) = df();
                is_near(used, stored) && is_near(free, offered - stored)
            });
        }
    }
    wait_for("df shows no free space", HANG, || df().1 == 0);
    assert!(
        is_near(offered, stored),
        "df offered {offered} MiB, and {stored} MiB fit"
    );
    let held_bytes = |slot| number(&ask(cluster, slot, "/status")["chunks"], "bytes");
    assert!(cluster.slots().map(held_bytes).sum::<u64>() >= 3 * (stored << 20));
    wait_for("no full node is healing", HANG, || {
        !cluster.wait_status(5, "is full").1.contains("healing")
    });
    eprintln!("df offered {offered} MiB, and {stored} of {ALLOWED_MEBIBYTES} MiB fit");
    (offered, stored)
}

#[test]
fn unequal_disks_reach_nine_tenths_of_capacity() {
    let sandbox = Sandbox::heavy("unequal-table");
    let (offered, stored) = fill(&start(&sandbox));
    assert!(stored * 10 >= ALLOWED_MEBIBYTES * 9, "{stored} MiB fit");
    assert!(
        offered.abs_diff(ALLOWED_MEBIBYTES) <= ALLOWED_MEBIBYTES / 10,
        "df offered {offered} MiB"
    );
}
