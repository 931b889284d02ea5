//! An unused disk rests between scrub passes, and a restart keeps the scrub's position and schedule.

use quorumfs_tests::environment::{HANG, wait_for, wait_until};
use quorumfs_tests::healing::{ask, number, upload};
use quorumfs_tests::{Cluster, Random, Sandbox};

use crate::disks::several::LoopDisk;

/// Longer than the intervals of the watchdog's checks and of the search for sparse segments.
const REST_S: u64 = 12;

/// Builds a node whose scrub takes a second for each MiB.
fn build<'a>(sandbox: &'a Sandbox, disk: &str) -> Cluster<'a> {
    Cluster::builder(sandbox)
        .nodes(1)
        .for_faults()
        .arguments(&["--scrub-mib-per-s", "1", "--sweep-interval-s", "1"])
        .data_directory(1, sandbox.small_disk("ssd", 192))
        .variable(1, "QUORUMFS_DISK", disk)
        .build()
}

fn fill(cluster: &Cluster) {
    cluster.start_all();
    cluster.wait_ready();
    cluster.wait_at_rest();
    upload(
        cluster,
        1,
        "films",
        [1 << 20; 12].into_iter(),
        &mut Random::seeded(1),
    );
}

#[test]
fn unused_disk_gets_no_io() {
    let sandbox = Sandbox::light("idle-disk");
    let cluster = build(&sandbox, sandbox.path("media").to_str().expect("UTF-8"));
    let disk = LoopDisk::new(&sandbox, "media");
    // Even a cached read now causes a write, and ext4 itself has no background work.
    disk.run("mount -o remount,strictatime,noinit_itable,commit=1 $disk");
    fill(&cluster);
    cluster.restart(1);
    cluster.wait_ready();
    disk.run("sync -f $disk");

    let requests = || disk.run("awk '{ print $1, $5 }' /sys/dev/block/$(mountpoint -d $disk)/stat");
    let mut quiet_since = (String::new(), 0);
    wait_for("the disk rests", HANG, || {
        disk.run("sleep 1; dd if=$disk/quorumfs-disk.toml iflag=nocache count=0 status=none");
        let left_s = number(&ask(&cluster, 1, "/repair/status"), "next_scrub_pass_in_seconds");
        if requests() != quiet_since.0 {
            quiet_since = (requests(), left_s);
        }
        left_s + REST_S <= quiet_since.1
    });
    let status = ask(&cluster, 1, "/repair/status");
    assert_eq!(number(&status, "verified_chunks"), 0, "{status}");
    assert!(number(&status, "scrub_interval_seconds") >= 600, "{status}");

    disk.run("rm $disk/content/*");
    disk.wait(&cluster, "failed");
}

#[test]
fn scrub_resumes_after_restart() {
    let sandbox = Sandbox::light("scrub-resumes");
    let cluster = build(&sandbox, "");
    let restart = |interval_s| {
        cluster.kill(1);
        let mut command = cluster.command(1);
        command.args(["--scrub-interval-s", interval_s]);
        cluster.start_node_by(1, command);
        cluster.wait_ready();
    };
    let status = || ask(&cluster, 1, "/repair/status");
    fill(&cluster);
    restart("1");
    wait_for("the position was saved", HANG, || {
        number(&status(), "progress_bytes") >= 7 << 20
    });
    restart("31536000");
    let ended = wait_until("the pass ends", HANG, || {
        Some(status()).filter(|status| status["next_scrub_pass_in_seconds"].is_u64())
    });
    assert!(
        number(&ended, "verified_chunks") < number(&ended, "last_scrub_pass_chunks"),
        "{ended}"
    );
    let left_s = number(&ended, "next_scrub_pass_in_seconds");
    assert!((31_535_000..31_535_990).contains(&left_s), "{ended}");
}
