//! Quotas hold while mounts defer their changes, and reservations hold against fast writers.

use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nix::sys::signal::Signal;
use quorumfs_proto::FsError;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_sim::files::{File, Mount as Files};
use quorumfs_tests::Cluster;
use quorumfs_tests::healing::{ask, number};

use super::deletion::{start_on_disks, wait_slowly};
use super::mount::Mount;
use super::stage::stage;

#[test]
fn new_leader_keeps_quota_of_paused_mount() {
    const INODES_MAX: usize = 100;
    /// Long enough for the other mount to fill the quota if it could, and shorter than the eviction time.
    const PAUSE: Duration = Duration::from_secs(20);
    let sandbox = stage("space-failover");
    let cluster = Cluster::start_for_faults(&sandbox);
    cluster
        .http(1)
        .ask("PUT", "/durability", r#"{"eviction_s": 60}"#)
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

/// The writer is fast enough to use the reservation up between two measurements of a disk. The rounds vary
/// the time between a follower's measurement and the leader's request for it.
#[test]
fn fast_writer_leaves_reservation() {
    const RESERVED_BYTES: usize = 48 << 20;
    /// Reservations leave 80 MiB for the log and the metadata, and the last file may take part of that.
    const HEADROOM_BYTES_MIN: u64 = 76 << 20;
    let sandbox = stage("space-reservation");
    let cluster = Cluster::builder(&sandbox).build();
    start_on_disks(&cluster, &[512; 3]);
    let writer = Mount::new(&cluster);
    let owner = Mount::new(&cluster);
    let content = Bytes::from(vec![2; RESERVED_BYTES]);
    let leader = cluster.leader();
    let free_bytes = || {
        let status = ask(&cluster, leader, "/status");
        number(&status["cluster_space"], "available_bytes")
    };
    for round in 0..4 {
        owner.at("kept", async |files, path| {
            let reserve = async |file: &File<'_>| file.reserve(RESERVED_BYTES as u64).await;
            let reserved = files.with_file(path, libc::O_WRONLY | libc::O_EXCL, reserve);
            reserved.await.expect("fallocate");
        });
        sleep(Duration::from_millis(round * 130));
        let refusal = (0..).find_map(|number| writer.write(number, vec![1; 4 << 20]).err());
        assert_eq!(refusal, Some(FsError::NoSpace));
        // Afterwards, the leader has a new report from each node.
        sleep(Duration::from_secs(2));
        let left = free_bytes();
        assert!(
            left >= HEADROOM_BYTES_MIN,
            "only {left} bytes are left beside the reservation"
        );
        owner.at("kept", async |files, path| {
            let write = async |file: &File<'_>| file.write_bytes(&"content", content.clone()).await;
            let written = files.with_file(path, libc::O_WRONLY, write);
            written.await.expect("write to the reserved space");
        });
        assert!(writer.read("kept").expect("read") == content);
        for name in writer.list("") {
            writer.at(name, Files::remove).expect("unlink");
        }
        wait_slowly("the freed space", || free_bytes() > 400 << 20);
    }
}
