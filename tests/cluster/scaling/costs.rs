//! The total cost of one synchronously committed command, in messages, log entries and context switches.
//!
//! These counts are nearly the same in debug and release builds and on a busy machine. CPU time is not, so it
//! is printed but has no limit.

use std::fs;
use std::time::{Duration, Instant};

use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::get_xattr;
use quorumfs_tests::process::{Spent, spent};
use quorumfs_tests::{Cluster, Mount, Sandbox};
use serde_json::Value;

/// Commands in one measurement.
const COMMANDS: u64 = 500;
/// The number of measurements. The cheapest one counts, because background work can only add to the cost.
const ROUNDS: usize = 4;
/// Maximum number of calls and log entries per second in an idle cluster.
const OTHERS_PER_S: u64 = 2;
/// Maximum number of voluntary context switches per command, over all threads. Three nodes and a mount need
/// 12 to 13. A separate log writer thread on each node would add 10.
const WAITS_MAX: f64 = 16.0;

/// Returns the number of calls from mounts that the nodes have handled, of one kind or of all kinds.
fn calls(cluster: &Cluster<'_>, kind: Option<&str>) -> u64 {
    let is_meant = |row: &&Value| row["origin"] == "mount" && kind.is_none_or(|kind| row["kind"] == kind);
    let rows = cluster.operations();
    let meant = rows.iter().filter(is_meant);
    meant.filter_map(|row| row["count"].as_u64()).sum()
}

fn spent_by_all(cluster: &Cluster<'_>, mount: &Mount) -> Spent {
    let nodes = cluster.slots().map(|slot| cluster.process_id(slot));
    nodes.chain([mount.process_id()]).map(spent).sum()
}

#[test]
fn a_strict_command_costs_one_call_one_entry_and_few_waits() {
    let sandbox = Sandbox::alone("costs");
    // The limit is for one worker thread per node. Four workers wake each other, and wait about 35 times.
    let with_one_worker = (1..=3).fold(Cluster::builder(&sandbox), |builder, slot| {
        builder.variable(slot, "TOKIO_WORKER_THREADS", "1")
    });
    let cluster = with_one_worker.start();
    let mount = cluster.mount();
    let leader = cluster.leader();
    let entries = || cluster.entries_flushed(leader);
    let mut least_waits = f64::INFINITY;
    for round in 0..ROUNDS {
        let folder = mount.path(format!("round-{round}"));
        fs::create_dir(&folder).expect("mkdir");
        let calls_before = calls(&cluster, None);
        let entries_before = entries();
        let before = spent_by_all(&cluster, &mount);
        let start = Instant::now();
        (0..COMMANDS).for_each(|number| fs::create_dir(folder.join(format!("{number}"))).expect("mkdir"));
        let cost = spent_by_all(&cluster, &mount) - before;
        let each = |count: u64| count as f64 / COMMANDS as f64;
        let made = each(calls(&cluster, None) - calls_before);
        let logged = each(entries() - entries_before);
        let waits = each(cost.waits);
        let cpu_us = each(cost.cpu.as_micros() as u64);
        eprintln!(
            "measured: one mkdir: {made:.2} calls, {logged:.2} entries, {waits:.1} waits, {cpu_us:.0} µs of processor time"
        );
        // The sessions' keep-alives and the cluster's own entries are few, but a slow machine accumulates
        // more of them.
        let most = 1.1 + each(OTHERS_PER_S * start.elapsed().as_secs());
        assert!((1.0..most).contains(&made), "{made} calls");
        assert!((1.0..most).contains(&logged), "{logged} entries");
        least_waits = least_waits.min(waits);
    }
    assert!(
        least_waits <= WAITS_MAX,
        "one mkdir makes the threads wait {least_waits} times"
    );
}

#[test]
fn a_new_file_in_a_shared_directory_takes_two_entries() {
    const FILES: u64 = 300;
    let sandbox = Sandbox::alone("costs-shared");
    let cluster = Cluster::start(&sandbox);
    let mounts = [cluster.mount_by_default(), cluster.mount_by_default()];
    fs::create_dir(mounts[0].path("shared")).expect("mkdir");
    let entries = || cluster.entries_flushed(cluster.leader());
    let before = entries();
    let start = Instant::now();
    for number in 0..FILES {
        let path = mounts[number as usize % 2].path(format!("shared/{number}"));
        fs::write(path, number.to_string()).expect("write");
    }
    let logged = entries() - before;
    let most = FILES * 9 / 4 + 4 * OTHERS_PER_S * start.elapsed().as_secs();
    assert!(logged < most, "{logged} entries for {FILES} files");
    for number in (0..FILES).rev() {
        let path = mounts[(number as usize + 1) % 2].path(format!("shared/{number}"));
        assert_eq!(fs::read_to_string(path).expect("read"), number.to_string());
    }
}

/// Returns the number of requests that `mount` sends during `work`.
fn requests(mount: &Mount, work: impl FnOnce()) -> u64 {
    let sent = || -> u64 {
        let text = get_xattr(mount.directory(), "user.quorumfs.statistics").expect("getxattr");
        let statistics: Value = serde_json::from_slice(&text).expect("JSON");
        let kinds = ["queries", "commands", "reads", "prefetches"].iter();
        kinds
            .map(|kind| statistics["requests"][kind].as_u64().expect("a count"))
            .sum()
    };
    let before = sent();
    work();
    sent() - before
}

#[test]
fn listed_files_are_recalled_in_batches() {
    const FILES: u64 = 150;
    /// Longer than an isolated use of a directory keeps others from prefetching write leases in it.
    const USE_EXPIRY: Duration = Duration::from_secs(1);
    let sandbox = Sandbox::alone("costs-listed");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let writer = cluster.mount_by_default();
    let reader = cluster.mount_by_default();
    let is_cheap = |round: usize| {
        let folder = format!("round-{round}");
        let write_all = |text: &str| {
            for number in 0..FILES {
                fs::write(writer.path(format!("{folder}/{number:03}")), text).expect("write");
            }
            let synced = fs::File::open(writer.path(&folder)).and_then(|folder| folder.sync_all());
            synced.expect("fsync");
        };
        let listed_bytes = || -> u64 {
            let entries = fs::read_dir(reader.path(&folder)).expect("opendir");
            let sizes = entries.map(|entry| entry.and_then(|entry| entry.metadata()).expect("stat").len());
            sizes.sum()
        };
        fs::create_dir(writer.path(&folder)).expect("mkdir");
        write_all("old");
        // A listing omits the attributes of files whose write leases have yet to be returned.
        std::thread::sleep(2 * USE_EXPIRY);
        assert_eq!(listed_bytes(), 3 * FILES);
        std::thread::sleep(USE_EXPIRY);
        let cached = requests(&reader, || assert_eq!(listed_bytes(), 3 * FILES));
        let overwriting = requests(&writer, || write_all("newer"));
        eprintln!("measured: {cached} requests to list again, {overwriting} to overwrite");
        assert_eq!(listed_bytes(), 5 * FILES);
        cached == 0 && overwriting <= 40
    };
    assert!((0..ROUNDS).any(is_cheap));
}

#[test]
fn tree_removal_takes_few_entries() {
    const BRANCHES: u64 = 100;
    let sandbox = Sandbox::alone("costs-tree");
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount_by_default();
    for branch in 0..BRANCHES {
        let leaf = mount.path(format!("tree/{branch}/leaf"));
        fs::create_dir_all(&leaf).expect("mkdir");
        fs::write(leaf.join("file"), b"").expect("write");
    }
    mount.unmount();
    // A new mount has no leases yet.
    let mount = cluster.mount_by_default();
    let entries = || cluster.entries_flushed(cluster.leader());
    let before = entries();
    let start = Instant::now();
    fs::remove_dir_all(mount.path("tree")).expect("remove");
    let logged = entries() - before;
    eprintln!("measured: the removal of {BRANCHES} branches: {logged} entries");
    // Leases are recorded again, and the queue is committed, a few times each second.
    let most = BRANCHES / 2 + 4 * OTHERS_PER_S * start.elapsed().as_secs();
    assert!(logged < most, "{logged} entries");
}

#[test]
fn disk_cache_outlasts_mount() {
    // The files are small, because a mount reads larger ones directly from the disk of a node on the same
    // machine.
    const FILES: usize = 20;
    const BYTES: usize = 50_000;
    let sandbox = Sandbox::light("costs-disk-cache");
    let cluster = Cluster::start(&sandbox);
    let content = |number: usize| vec![number as u8; BYTES];
    {
        let mount = cluster.mount();
        for number in 0..FILES {
            fs::write(mount.path(format!("{number}")), content(number)).expect("write");
        }
        mount.unmount();
    }
    let folder = sandbox.path("cache");
    let options = format!("cache-dir={},cache-size=100M", folder.display());
    let mut sent = Vec::new();
    for _ in 0..2 {
        let mount = cluster.mount_with(MountOptions::options(&options));
        let before = calls(&cluster, Some("read"));
        for number in 0..FILES {
            let read = fs::read(mount.path(format!("{number}"))).expect("read");
            assert!(read == content(number), "{number}");
        }
        sent.push(calls(&cluster, Some("read")) - before);
        mount.unmount();
    }
    // Prefetching reads several files with one request.
    assert!(sent[0] >= 2, "{sent:?}");
    assert!(
        sent[1] <= sent[0] / 4,
        "the second mount has them on its disk: {sent:?}"
    );
}

#[test]
fn a_download_is_read_from_the_node_that_serves_it() {
    const FILE_BYTES: u64 = 48 << 20;
    let sandbox = Sandbox::light("own-replica");
    let cluster = Cluster::start(&sandbox);
    let data = quorumfs_tests::Random::seeded(1).bytes(FILE_BYTES as usize);
    let (leader, followers) = cluster.roles();
    cluster
        .http(leader)
        .post("/upload/a", data.clone())
        .expect(&[201]);
    cluster.wait_at_rest();
    let read_by = |slot: usize| -> u64 {
        let io = fs::read_to_string(format!("/proc/{}/io", cluster.process_id(slot))).expect("read");
        io.split_whitespace()
            .nth(1)
            .expect("rchar")
            .parse()
            .expect("a number")
    };
    let read_by_others = || read_by(leader) + read_by(followers[1]);
    let before = read_by_others();
    assert!(cluster.http(followers[0]).get("/download/a").body == data);
    assert!(read_by_others() - before < FILE_BYTES / 8);
}
