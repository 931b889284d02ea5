//! Quotas hold while mounts defer their changes, and space that `fallocate` has reserved stays free.

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nix::sys::signal::Signal;
use quorumfs_proto::FsError;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_sim::files::{File, Mount as Files, Outcome};
use quorumfs_tests::healing::{ask, number};
use quorumfs_tests::{Cluster, Sandbox};

use super::mount::Mount;
use super::stage::{set_distance, stage, start_on_disks, wait_slowly};

#[test]
fn new_leader_keeps_quota_of_paused_mount() {
    const INODES_MAX: usize = 100;
    /// Long enough for the other mount to fill the quota if it could, and shorter than the eviction time.
    const PAUSE: Duration = Duration::from_secs(20);
    let sandbox = stage("space-failover");
    let cluster = Cluster::start_for_faults(&sandbox);
    cluster
        .http(1)
        .ask("PUT", "/settings", r#"{"eviction_s": 60}"#)
        .expect(&[204]);
    let holder = Mount::deferring(&cluster);
    let other = Mount::new(&cluster);
    for name in ["unlimited", "limited", "limited/holder", "limited/other"] {
        other.mkdir(name).expect("mkdir");
    }
    let limits = QuotaLimits {
        bytes: None,
        inodes: Some(INODES_MAX as u64),
    };
    let limited = other.stat("limited").expect("stat").inode;
    other
        .run(other.files.fs.set_quota(limited, Some(limits)))
        .expect("set a quota");
    let work = "limited/holder/work";
    holder.mkdir(work).expect("mkdir");
    // The first files wait for the count of the new quota, and for the lease.
    for number in 0..10 {
        holder.write(format!("{work}/{number}"), "").expect("write");
        holder.sync_directory(work).expect("fsync");
        sleep(Duration::from_millis(100));
    }

    cluster.signal(cluster.leader(), Signal::SIGSTOP);
    let began = Instant::now();
    for number in 10..20 {
        holder.write(format!("{work}/{number}"), "").expect("write");
    }
    assert!(
        began.elapsed() < Duration::from_millis(100),
        "the files were not deferred"
    );
    let fill =
        || (0..INODES_MAX).find_map(|made| Some((made, other.mkdir(format!("limited/other/{made}")).err()?)));
    let refusal = std::thread::scope(|scope| {
        let filling = holder.paused(|| {
            other
                .mkdir("unlimited/proof")
                .expect("a new leader serves the other mount");
            let filling = scope.spawn(fill);
            sleep(PAUSE);
            assert!(began.elapsed() < 2 * PAUSE, "the holder may have been evicted");
            filling
        });
        filling.join().expect("no panic")
    });
    holder.sync_directory(work).expect("fsync");
    assert_eq!(other.list(work).len(), 20);
    assert_eq!(refusal, Some((INODES_MAX - 3 - 20, FsError::QuotaExceeded)));
}

const MIB: u64 = 1 << 20;

/// Calls fallocate(2) for `bytes` of a file, which `flags` may create.
fn reserve(mount: &Mount, name: &str, flags: i32, bytes: Range<u64>) -> Outcome {
    mount.at(name, async |files, path| {
        let reserve = async |file: &File<'_>| file.reserve_range(bytes).await;
        files.with_file(path, libc::O_WRONLY | flags, reserve).await
    })
}

/// Writes the first `bytes` of a file, which were reserved, and reads them back.
#[track_caller]
fn assert_writable(mount: &Mount, name: &str, bytes: u64) {
    let content = Bytes::from(vec![2; bytes as usize]);
    let written = mount.at(name, async |files, path| {
        let write = async |file: &File<'_>| file.write_bytes(&"content", content.clone()).await;
        files.with_file(path, libc::O_WRONLY, write).await
    });
    assert_eq!(written, Ok(()), "a write to reserved space");
    assert!(mount.read(name).expect("read") == content);
}

/// Writes new files until the disks are full.
#[track_caller]
fn fill(mount: &Mount, prefix: &str) {
    let write = |number| mount.write(format!("{prefix}{number}"), vec![1; 4 << 20]);
    assert_eq!(
        (0..).find_map(|number| write(number).err()),
        Some(FsError::NoSpace)
    );
}

/// The writer is fast enough to use the reservation up between two measurements of a disk. The rounds vary
/// the time between a follower's measurement and the leader's request for it.
#[test]
fn fast_writer_leaves_reservation() {
    /// Reservations leave 80 MiB for the log and the metadata, and the last file may take part of that.
    const HEADROOM_BYTES_MIN: u64 = 76 * MIB;
    let sandbox = stage("space-reservation");
    let cluster = Cluster::builder(&sandbox).build();
    start_on_disks(&cluster, &[512; 3]);
    let writer = Mount::new(&cluster);
    let owner = Mount::new(&cluster);
    let leader = cluster.leader();
    let free_bytes = || {
        let status = ask(&cluster, leader, "/status");
        number(&status["cluster_space"], "available_bytes")
    };
    for round in 0..4 {
        reserve(&owner, "kept", libc::O_EXCL, 0..48 * MIB).expect("fallocate");
        sleep(Duration::from_millis(round * 130));
        fill(&writer, "");
        // Afterwards, the leader has a new report from each node.
        sleep(Duration::from_secs(2));
        let left = free_bytes();
        assert!(
            left >= HEADROOM_BYTES_MIN,
            "only {left} bytes are left beside the reservation"
        );
        assert_writable(&owner, "kept", 48 * MIB);
        for name in writer.list("") {
            writer.at(name, Files::remove).expect("unlink");
        }
        wait_slowly("the freed space", || free_bytes() > 400 * MIB);
    }
}

/// Starts a cluster that has space for about 215 MiB.
fn start_small(sandbox: &Sandbox) -> Cluster<'_> {
    let cluster = Cluster::builder(sandbox).build();
    start_on_disks(&cluster, &[256; 3]);
    cluster
}

#[test]
fn concurrent_reservations_do_not_overbook() {
    let sandbox = stage("space-concurrent");
    let cluster = start_small(&sandbox);
    let mounts = ["a", "b", "c"].map(|name| (Mount::new(&cluster), name));
    for (mount, name) in &mounts {
        mount.write(name, "").expect("create");
    }
    let outcomes = std::thread::scope(|scope| {
        let calls = mounts
            .each_ref()
            .map(|(mount, name)| scope.spawn(|| reserve(mount, name, 0, 0..90 * MIB)));
        calls.map(|call| call.join().expect("no panic"))
    });
    let refusals = Vec::from_iter(outcomes.iter().filter_map(|outcome| outcome.err()));
    assert_eq!(refusals, [FsError::NoSpace]);
    for ((mount, name), _) in mounts.iter().zip(outcomes).filter(|(_, outcome)| outcome.is_ok()) {
        assert_writable(mount, name, 90 * MIB);
    }
}

#[test]
fn reservation_counts_recent_writes() {
    let sandbox = stage("space-recent");
    let cluster = start_small(&sandbox);
    let mount = Mount::new(&cluster);
    mount.write("new", vec![1; 60 << 20]).expect("write");
    assert_eq!(
        reserve(&mount, "kept", libc::O_EXCL, 0..180 * MIB),
        Err(FsError::NoSpace)
    );
    reserve(&mount, "kept", 0, 0..130 * MIB).expect("fallocate");
    assert_writable(&mount, "kept", 130 * MIB);
}

#[test]
fn reservation_counts_holes_of_its_range() {
    let sandbox = stage("space-holes");
    let cluster = start_small(&sandbox);
    let mount = Mount::new(&cluster);
    reserve(&mount, "kept", libc::O_EXCL, 200 * MIB..300 * MIB).expect("fallocate");
    for range in [0..150 * MIB, 300 * MIB..450 * MIB, 120 * MIB..380 * MIB] {
        let reserved = reserve(&mount, "kept", 0, range.clone());
        assert_eq!(reserved, Err(FsError::NoSpace), "{range:?}");
    }
    reserve(&mount, "kept", 0, 160 * MIB..340 * MIB).expect("fallocate around the first range");
}

#[test]
fn returning_node_keeps_reservation() {
    let sandbox = stage("space-returning");
    let cluster = Cluster::builder(&sandbox)
        .arguments(&["--recovery-mib-per-s", "4"])
        .build();
    start_on_disks(&cluster, &[600, 400, 400]);
    let mount = Mount::new(&cluster);
    reserve(&mount, "kept", libc::O_EXCL, 0..100 * MIB).expect("fallocate");
    cluster.kill(3);
    sleep(Duration::from_secs(10));
    fill(&mount, "during-");
    cluster.start_node(3);
    sleep(Duration::from_secs(3));
    fill(&mount, "after-");
    wait_slowly("the recovery", || {
        number(&ask(&cluster, 3, "/recovery/status"), "missing_bytes") == 0
    });
    assert_writable(&mount, "kept", 100 * MIB);
}

#[test]
fn dead_node_does_not_fail_reservation() {
    let sandbox = stage("space-dead");
    let cluster = start_small(&sandbox);
    let mount = Mount::new(&cluster);
    cluster.kill(cluster.followers()[0]);
    mount.write("new", vec![1; 60 << 20]).expect("write");
    sleep(Duration::from_secs(1));
    reserve(&mount, "kept", libc::O_EXCL, 0..130 * MIB).expect("fallocate");
    assert_writable(&mount, "kept", 130 * MIB);
}

#[test]
fn same_range_is_reserved_once() {
    let sandbox = stage("space-same");
    let cluster = start_small(&sandbox);
    let mounts = [Mount::new(&cluster), Mount::new(&cluster)];
    mounts[0].write("kept", "").expect("create");
    for slot in cluster.followers() {
        set_distance(&cluster, slot, 50);
    }
    std::thread::scope(|scope| {
        for mount in &mounts {
            scope.spawn(|| reserve(mount, "kept", 0, 0..150 * MIB).expect("fallocate"));
        }
    });
}
