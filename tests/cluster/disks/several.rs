//! Nodes with several disks, on loop devices that are drained, unmounted, pulled, frozen and made read-only.
//! Node 1 has the disks.

use std::time::Duration;

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::{SeededFile, ask, assert_served, number, upload};
use quorumfs_tests::{Cluster, Random, Sandbox, shell};
use serde_json::Value;

/// The time for which a node waits for a silent disk.
const SILENCE: Duration = Duration::from_secs(60);

/// An ext4 filesystem on a loop device, and the directory at which it is mounted.
pub(super) struct LoopDisk(String);

impl LoopDisk {
    pub(super) fn new(sandbox: &Sandbox, name: &str) -> LoopDisk {
        let disk = LoopDisk(sandbox.make_directory(name).display().to_string());
        disk.run("truncate -s 512M $disk.img; mkfs.ext4 -q $disk.img; mount -o loop $disk.img $disk");
        disk
    }

    pub(super) fn run(&self, script: &str) -> String {
        shell(&format!("disk='{}'; {script}", self.0))
    }

    /// Returns the disk's entry in the node's list, or null.
    fn status(&self, cluster: &Cluster) -> Value {
        let list = ask(cluster, 1, "/disks");
        let mut disks = list["disks"].as_array().expect("a list").iter();
        disks
            .find(|disk| disk["path"] == self.0)
            .cloned()
            .unwrap_or_default()
    }

    #[track_caller]
    pub(super) fn wait(&self, cluster: &Cluster, state: &str) {
        wait_for(&format!("{} is {state}", self.0), SILENCE + HANG, || {
            self.status(cluster)["state"] == state
        });
    }
}

impl Drop for LoopDisk {
    /// A process that waits for a frozen filesystem cannot be killed, so the disks must be dropped before
    /// their cluster.
    fn drop(&mut self) {
        quorumfs_tests::shell::run(&format!(
            "mountpoint -q '{0}' && fsfreeze --unfreeze '{0}'",
            self.0
        ));
    }
}

/// Builds a cluster whose first node has a small data directory, and the `configured` disks in its settings.
fn build<'a>(sandbox: &'a Sandbox, nodes: usize, configured: &[&str]) -> Cluster<'a> {
    let paths = Vec::from_iter(
        configured
            .iter()
            .map(|name| sandbox.path(name).display().to_string()),
    );
    Cluster::builder(sandbox)
        .nodes(nodes)
        .for_faults()
        .data_directory(1, sandbox.small_disk("ssd", 192))
        .variable(1, "QUORUMFS_DISK", &paths.join(","))
        .build()
}

fn run(cluster: &Cluster, sandbox: &Sandbox, script: &str) {
    let script = format!("export QUORUMFS_NODE={}\n{script}", cluster.http(1).address());
    shell(&cluster.script_in(sandbox.folder(), &script));
}

#[test]
fn follower_with_frozen_log_counts_as_failed() {
    let sandbox = Sandbox::light("disks-frozen-log");
    // With a single worker, the node would stop responding altogether.
    let cluster = Cluster::builder(&sandbox)
        .data_directory(3, sandbox.path("home/data"))
        .variable(3, "TOKIO_WORKER_THREADS", "4")
        .build();
    let disk = LoopDisk::new(&sandbox, "home");
    cluster.start_all();
    cluster.wait_ready();
    cluster.wait_feature_level();
    run(&cluster, &sandbox, "quorumfs members transfer-leader 1");
    cluster.wait_status(2, "can lose 1 node");
    disk.run("fsfreeze --freeze $disk");
    cluster.http(1).post("/upload/letter", "x").expect(&[201]);
    wait_for("the status counts node 3 as failed", SILENCE, || {
        ask(&cluster, 2, "/status")["health"]["may_fail"] == 0
    });
    disk.run("fsfreeze --unfreeze $disk");
    cluster.wait_status(2, "can lose 1 node");
}

/// Nothing is committed, so no member falls behind the commit index.
#[test]
fn frozen_majority_is_unavailable() {
    let sandbox = Sandbox::light("disks-frozen-majority");
    let cluster = Cluster::builder(&sandbox)
        .data_directory(2, sandbox.path("home/2"))
        .data_directory(3, sandbox.path("home/3"))
        .variable(2, "TOKIO_WORKER_THREADS", "4")
        .variable(3, "TOKIO_WORKER_THREADS", "4")
        .build();
    let disk = LoopDisk::new(&sandbox, "home");
    cluster.start_all();
    cluster.wait_ready();
    cluster.wait_feature_level();
    run(&cluster, &sandbox, "quorumfs members transfer-leader 1");
    cluster.http(1).post("/upload/before", "x").expect(&[201]);
    cluster.wait_status(1, "can lose 1 node");
    disk.run("fsfreeze --freeze $disk");
    let upload = "! curl -sf --max-time 1 -d x $QUORUMFS_NODE/upload/during";
    run(&cluster, &sandbox, upload);
    wait_for("the status reports the outage", SILENCE, || {
        ask(&cluster, 1, "/status")["health"]["state"] == "unavailable"
    });
    disk.run("fsfreeze --unfreeze $disk");
    cluster.wait_status(1, "can lose 1 node");
}

/// Uploads files until each of `disks` has a chunk.
fn fill(cluster: &Cluster, disks: &[&LoopDisk], files: &mut Vec<SeededFile>) {
    wait_for("each disk has a chunk", HANG, || {
        write_more(cluster, files);
        disks
            .iter()
            .all(|disk| number(&disk.status(cluster), "chunks") > 0)
    });
}

fn write_more(cluster: &Cluster, files: &mut Vec<SeededFile>) {
    let folder = files.len().to_string();
    let mut random = Random::seeded(files.len() as u64);
    files.extend(upload(
        cluster,
        1,
        &folder,
        [100, 400_000, 400_000, 1 << 20].into_iter(),
        &mut random,
    ));
}

/// Waits until the node holds each chunk exactly once.
#[track_caller]
fn wait_complete(cluster: &Cluster, files: &[SeededFile]) {
    let bytes: u64 = files.iter().map(|(.., length)| length).sum();
    wait_for("the node has each chunk once", HANG, || {
        cluster
            .recovery_status(1)
            .is_ok_and(|status| status.counted && status.held_bytes == bytes && status.missing_chunks == 0)
    });
    assert_served(cluster, 1, files);
}

#[test]
fn disks_are_added_drained_and_forgotten_without_another_replica() {
    let sandbox = Sandbox::light("disks-commands");
    let cluster = build(&sandbox, 1, &["late"]);
    cluster.start_all();
    cluster.wait_ready();
    let a = LoopDisk::new(&sandbox, "a");
    run(
        &cluster,
        &sandbox,
        r"
        mkdir ssd/beside a/inside
        fails 'same filesystem' quorumfs disk add ssd/beside
        fails 'does not exist' quorumfs disk add nowhere
        fails 'data directory' quorumfs disk drain ssd/data
        fails 'not a disk of this node' quorumfs disk forget a
        grep -x 'version = 2' ssd/data/identity.toml
        quorumfs disk add a/
        grep -x 'version = 3' ssd/data/identity.toml
        fails 'same filesystem' quorumfs disk add a/inside
        fails 'not drained' quorumfs disk forget a",
    );
    cluster
        .http(1)
        .post("/disks/add", r#"{"path": "a"}"#)
        .expect(&[400]);
    let late = LoopDisk::new(&sandbox, "late");
    late.wait(&cluster, "active");
    let mut files = Vec::new();
    fill(&cluster, &[&a, &late], &mut files);

    // No other node can acknowledge the writes that a frozen disk holds up.
    a.run("fsfreeze --freeze $disk");
    for _ in 0..3 {
        write_more(&cluster, &mut files);
    }
    assert_eq!(
        a.status(&cluster)["state"],
        "active",
        "writes have waited for the disk"
    );
    a.run("fsfreeze --unfreeze $disk");
    wait_complete(&cluster, &files);

    run(&cluster, &sandbox, "quorumfs disk drain late");
    cluster.restart(1);
    cluster.wait_ready();
    late.wait(&cluster, "drained");
    run(
        &cluster,
        &sandbox,
        "quorumfs disk drain --wait late; quorumfs disk forget late; umount late",
    );
    wait_complete(&cluster, &files);

    // The forgotten disk is still in the settings, and the other one is not mounted at startup.
    cluster.kill(1);
    a.run("umount $disk");
    late.run("mount -o loop $disk.img $disk");
    cluster.start_node(1);
    cluster.wait_ready();
    assert_eq!(late.status(&cluster), Value::Null);
    a.wait(&cluster, "missing");
    write_more(&cluster, &mut files);
    assert_eq!(a.run("ls -A $disk; mount -o loop $disk.img $disk").trim(), "");
    wait_complete(&cluster, &files);

    // Without its data directory, the node must not start a new cluster in which its chunks would be garbage.
    cluster.kill(1);
    run(&cluster, &sandbox, "rm -r ssd/data");
    cluster.start_node(1);
    cluster.wait_log(1, "to create a new one, remove it from", HANG);
}

#[test]
fn read_only_disks_are_served_and_drained() {
    let sandbox = Sandbox::light("disks-read-only");
    let names = ["broken", "remounted"];
    let cluster = build(&sandbox, 1, &names);
    let [broken, remounted] = names.map(|name| LoopDisk::new(&sandbox, name));
    cluster.start_all();
    cluster.wait_ready();
    let mut files = Vec::new();
    fill(&cluster, &[&broken, &remounted], &mut files);

    broken.run(
        "mount -o remount,errors=remount-ro $disk
        echo test >/sys/fs/ext4/$(basename $(findmnt -no SOURCE $disk))/trigger_fs_error",
    );
    wait_for("the node notices the error", HANG, || {
        write_more(&cluster, &mut files);
        assert_served(&cluster, 1, &files);
        broken.status(&cluster)["state"] == "read-only"
    });
    cluster.wait_status(1, "broken of node 1 is read-only");
    wait_for("the chunks are copied unasked", HANG, || {
        number(&broken.status(&cluster), "chunks") == 0
    });
    run(
        &cluster,
        &sandbox,
        "quorumfs disk drain --wait broken; quorumfs disk forget broken; umount broken",
    );
    wait_complete(&cluster, &files);

    // The crash leaves unsealed segments.
    cluster.kill(1);
    remounted.run("mount -o remount,ro $disk");
    cluster.start_node(1);
    cluster.wait_status(1, "remounted of node 1 is read-only");
    assert_served(&cluster, 1, &files);
    run(
        &cluster,
        &sandbox,
        "fails 'not drained' quorumfs disk forget remounted
        mount -o remount,rw remounted; quorumfs disk add remounted",
    );
    assert_eq!(remounted.status(&cluster)["state"], "active");
    wait_complete(&cluster, &files);
}

#[test]
fn p7_a_lost_disk_costs_only_its_own_chunks() {
    let sandbox = Sandbox::light("disks-lost");
    let names = ["pulled", "unmounted", "good"];
    let cluster = build(&sandbox, 3, &names);
    let [pulled, unmounted, good] = names.map(|name| LoopDisk::new(&sandbox, name));
    cluster.start_all();
    cluster.wait_ready();
    let mut files = Vec::new();
    fill(&cluster, &[&pulled, &unmounted, &good], &mut files);

    // A device without sectors fails every request.
    pulled.run("truncate -s 0 $disk.img; losetup --set-capacity $(findmnt -no SOURCE $disk)");
    wait_for("the pulled disk fails", HANG, || {
        write_more(&cluster, &mut files);
        pulled.status(&cluster)["state"] == "failed"
    });
    unmounted.run("umount --lazy $disk");
    unmounted.wait(&cluster, "failed");
    wait_complete(&cluster, &files);
    cluster.wait_status(1, &pulled.0);
    assert_eq!(
        unmounted.run("ls -A $disk; mount -o loop $disk.img $disk").trim(),
        ""
    );
    run(
        &cluster,
        &sandbox,
        "quorumfs disk add unmounted; quorumfs disk forget pulled",
    );
    wait_complete(&cluster, &files);
    assert_eq!(cluster.log(1).matches("node starts").count(), 1);

    // The other disks keep their chunks when that of the data directory is replaced.
    let kept = number(&good.status(&cluster), "chunks") + number(&unmounted.status(&cluster), "chunks");
    cluster.kill(1);
    run(&cluster, &sandbox, "rm -r ssd/data");
    cluster.start_node(1);
    cluster.wait_ready();
    wait_complete(&cluster, &files);
    let status = cluster.recovery_status(1).expect("a status");
    assert!(
        status.fetched_chunks + kept <= status.held_chunks,
        "{kept} kept: {status:?}"
    );
}

#[test]
fn frozen_disk_is_taken_out() {
    let sandbox = Sandbox::light("disks-frozen");
    let names = ["early", "later"];
    let cluster = build(&sandbox, 3, &names);
    let [early, later] = names.map(|name| LoopDisk::new(&sandbox, name));
    early.run("fsfreeze --freeze $disk");
    cluster.start_all();
    cluster.wait_log(1, "the node runs without one of its disks", HANG);
    cluster.wait_ready();
    let mut files = Vec::new();
    fill(&cluster, &[&later], &mut files);
    early.run("fsfreeze --unfreeze $disk");
    early.wait(&cluster, "active");

    later.run("fsfreeze --freeze $disk");
    // The drain is certain to write to the frozen disk, whereas new chunks may all go elsewhere.
    write_more(&cluster, &mut files);
    run(&cluster, &sandbox, "quorumfs disk drain later");
    write_more(&cluster, &mut files);
    assert_served(&cluster, 1, &files);
    assert_ne!(
        later.status(&cluster)["state"],
        "failed",
        "clients have waited for the disk"
    );
    later.wait(&cluster, "failed");
    wait_complete(&cluster, &files);
    later.run("fsfreeze --unfreeze $disk");
    run(&cluster, &sandbox, "quorumfs disk add later");
    wait_complete(&cluster, &files);
}
