//! A replica that cannot be read is kept and tried again, and known damage stays in the status until there is
//! evidence of its end.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::sync::mpsc;
use std::thread::sleep;
use std::time::Duration;

use quorumfs_machines::{Health, Machine, Volume};
use quorumfs_tests::damage::flip;
use quorumfs_tests::healing::{ask, assert_served, damage, number};
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::{
    LIMIT, QUICK, add_disk, add_homes, assert_healed, assert_unhealthy_for, bootstrap, find_problem,
    find_replicas, held_chunks, require, wait_healthy, wait_problem, wait_until, write_files,
};
use crate::lan::MIB;
use crate::mount::Mount;
use crate::stage::stage;

/// A disk of this size gets nearly all of its node's data.
const LARGE_MIB: u64 = 1 << 20;

/// Starts a single node, and returns it with its home disk.
fn start_single_node<'a>(sandbox: &'a Sandbox, scrub_interval_s: &str) -> (Cluster<'a>, Volume) {
    let flags = ["--scrub-interval-s", scrub_interval_s];
    let cluster = Cluster::builder(sandbox).nodes(1).arguments(&flags).build();
    let home = add_homes(&cluster, &[100]).remove(0);
    bootstrap(&cluster, 1);
    (cluster, home)
}

/// Makes all reads of the added `disk` fail, and waits until the node has tried each replica there.
fn fail_reads(cluster: &Cluster, disk: &Volume) {
    let chunks = number(&ask(cluster, 1, "/disks")["disks"][1], "chunks");
    disk.set_health(Health::FailingReads);
    wait_found_corrupt(cluster, chunks);
}

fn wait_found_corrupt(cluster: &Cluster, count: u64) {
    wait_until("the node has found the bad replicas", || {
        let repair = ask(cluster, 1, "/repair/status");
        require(number(&repair, "found_corrupt") >= count, repair)
    });
}

fn restart(cluster: &Cluster, slot: usize) {
    cluster.terminate(slot);
    cluster.start_node(slot);
    cluster.wait_ready();
}

#[test]
fn brief_read_errors_end_by_themselves() {
    let sandbox = stage("last-copy-brief");
    let (cluster, _) = start_single_node(&sandbox, "2");
    let disk = add_disk(&cluster, 1, &sandbox.path("disk"), LARGE_MIB);
    let files = write_files(&cluster, "files", 8);
    fail_reads(&cluster, &disk);
    assert_unhealthy_for(&cluster, 3);
    disk.set_health(Health::Working);
    assert_healed(&cluster, &files);
}

#[test]
fn read_retries_quarantined_replica() {
    let sandbox = stage("last-copy-retry");
    let (cluster, _) = start_single_node(&sandbox, "2");
    let disk = add_disk(&cluster, 1, &sandbox.path("disk"), LARGE_MIB);
    let files = write_files(&cluster, "files", 4);
    fail_reads(&cluster, &disk);
    // The node's own pauses grow to a minute.
    assert_unhealthy_for(&cluster, 70);
    disk.set_health(Health::Working);
    assert_served(&cluster, 1, &files);
}

#[test]
fn corrupt_newest_record_is_kept() {
    let sandbox = stage("last-copy-newest");
    let (cluster, disk) = start_single_node(&sandbox, "2");
    let files = write_files(&cluster, "files", 1);
    cluster.kill(1);
    let (segment, offset) = find_replicas(disk.path(), &files[0]).remove(0);
    flip(&segment, offset);
    cluster.start_node(1);
    cluster.wait_ready();
    wait_found_corrupt(&cluster, 1);
    flip(&segment, offset);
    assert_healed(&cluster, &files);
}

#[test]
fn flapping_disk_loses_nothing() {
    let sandbox = stage("last-copy-flapping");
    let (cluster, _) = start_single_node(&sandbox, "1");
    let disk = add_disk(&cluster, 1, &sandbox.path("disk"), LARGE_MIB);
    let files = write_files(&cluster, "files", 12);
    // The periods drift against the pauses of the repair, so errors begin at every one of its steps.
    for round in 0..100 {
        disk.set_health(Health::FailingReads);
        for (name, ..) in &files {
            cluster
                .http(1)
                .post("/repair/verify", json!({ "file_path": name }).to_string());
        }
        disk.set_health(Health::Working);
        sleep(Duration::from_millis(900 + 3 * round));
    }
    // The pauses have grown to minutes. A start reads at once, and finds only what is still on the disk.
    restart(&cluster, 1);
    assert_healed(&cluster, &files);
}

#[test]
fn read_errors_at_start_end_by_themselves() {
    let sandbox = stage("last-copy-start");
    let (cluster, disk) = start_single_node(&sandbox, "2");
    let files = write_files(&cluster, "files", 4);
    cluster.kill(1);
    // A start verifies the newest record.
    let (segment, offset) = find_replicas(disk.path(), &files[3]).remove(0);
    disk.make_unreadable(fs::metadata(segment).expect("stat").ino(), offset);
    cluster.start_node(1);
    wait_until("the file is reported", || {
        let repair = cluster.http(1).try_get("/repair/status")?.text();
        require(repair.contains(&files[3].0), repair)
    });
    disk.end_read_errors();
    assert_healed(&cluster, &files);
}

#[test]
fn many_read_errors_free_nothing() {
    let sandbox = stage("last-copy-many");
    let (cluster, _) = start_single_node(&sandbox, "60");
    let disk = add_disk(&cluster, 1, &sandbox.path("disk"), LARGE_MIB);
    let mount = Mount::new(&cluster);
    // The second file gets a segment of its own, which is read after more than 256 MiB of bad replicas.
    for (name, mib) in [("large", 260), ("small", 2)] {
        mount.write(name, vec![1; mib * MIB]).expect("write");
        restart(&cluster, 1);
    }
    cluster.wait_at_rest();
    let held = held_chunks(&cluster, 1);
    fail_reads(&cluster, &disk);
    sleep(Duration::from_secs(5));
    disk.set_health(Health::Working);
    restart(&cluster, 1);
    wait_until("all replicas are back", || {
        let left = held_chunks(&cluster, 1);
        require(left == held, format!("{left} of {held}"))
    });
    assert!(mount.read("small").expect("read") == vec![1; 2 * MIB]);
}

#[test]
fn compaction_keeps_bad_replica() {
    let sandbox = stage("last-copy-compaction");
    let (cluster, disk) = start_single_node(&sandbox, "86400");
    let files = write_files(&cluster, "files", 2);
    // Holes cannot free records that share their pages with live ones, so the segment has to be rewritten.
    let mount = Mount::new(&cluster);
    let names = Vec::from_iter((0..200).map(|number| format!("garbage-{number}")));
    names
        .iter()
        .for_each(|name| mount.write(name, vec![1; 1_900]).expect("write"));
    restart(&cluster, 1);
    // The disk returns a wrong byte for a while, as with a bad cable.
    let (segment, offset) = find_replicas(disk.path(), &files[0]).remove(0);
    flip(&segment, offset);
    for name in names.iter().step_by(2) {
        mount
            .at(name, quorumfs_sim::files::Mount::remove)
            .expect("remove");
    }
    wait_found_corrupt(&cluster, 1);
    sleep(Duration::from_secs(25));
    assert!(segment.exists(), "the only replica was freed");
    flip(&segment, offset);
    assert_healed(&cluster, &files);
}

#[test]
fn lost_data_is_reported_after_restart() {
    let sandbox = stage("last-copy-restart");
    let cluster = Cluster::builder(&sandbox)
        .arguments(&QUICK)
        .arguments(&["--scrub-interval-s", "86400"])
        .variable(3, "QUORUMFS_WITNESS", "true")
        .start();
    let files = write_files(&cluster, "files", 3);
    let name = &files[0].0;
    [1, 2]
        .into_iter()
        .for_each(|slot| damage(&cluster, slot, &files[0], 5_000));
    cluster
        .http(1)
        .post("/repair/verify", json!({ "file_path": name }).to_string());

    cluster.kill_all();
    cluster.start_all();
    assert_unhealthy_for(&cluster, 20);
    for slot in cluster.slots() {
        wait_problem(&cluster, slot, "data_lost");
        wait_until("the file is named", || {
            let repair = ask(&cluster, slot, "/repair/status");
            require(repair["unrepairable_files"].to_string().contains(name), repair)
        });
    }
    cluster.http(1).delete(&format!("/upload/{name}")).expect(&[204]);
    assert_healed(&cluster, &files[1..]);
}

/// A webhook on the test's machine, which accepts every message.
struct Receiver {
    url: String,
    messages: mpsc::Receiver<Value>,
    _runtime: tokio::runtime::Runtime,
}

impl Receiver {
    fn start(sandbox: &Sandbox) -> Receiver {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("start a runtime");
        let address = (
            Machine::current().expect("a simulated thread").address(),
            sandbox.port(),
        );
        let listener = runtime.block_on(TcpListener::bind(address)).expect("listen");
        let (sender, messages) = mpsc::channel();
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // A node may be killed while it sends, and the test may have ended.
                let _ = accept_message(stream).await.map(|message| sender.send(message));
            }
        });
        Receiver {
            url: format!("http://{}:{}/", address.0, address.1),
            messages,
            _runtime: runtime,
        }
    }

    /// Waits for a message in which the problem `code` has this `change`, and returns the problem.
    fn expect(&self, code: &str, change: &str) -> Value {
        loop {
            let message = self.messages.recv_timeout(LIMIT);
            let message = message.unwrap_or_else(|_| panic!("no message says that {code} is {change}"));
            if let Ok(problem) = find_problem(&message, code)
                && problem["change"] == change
            {
                return problem;
            }
        }
    }
}

async fn accept_message(stream: TcpStream) -> std::io::Result<Value> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    let mut length = 0;
    while stream.read_line(&mut line).await? > "\r\n".len() {
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().expect("a length");
        }
        line.clear();
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    stream
        .write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        .await?;
    Ok(serde_json::from_slice(&body)?)
}

#[test]
fn rotting_disk_is_reported_until_scrubs_are_clean() {
    let sandbox = stage("last-copy-rot");
    let receiver = Receiver::start(&sandbox);
    let cluster = Cluster::builder(&sandbox)
        .arguments(&QUICK)
        .arguments(&["--webhook", &receiver.url, "--scrub-interval-s", "10"])
        .build();
    add_homes(&cluster, &[256, 256, 100]);
    bootstrap(&cluster, 3);
    let disk = add_disk(&cluster, 3, &sandbox.path("disk"), LARGE_MIB);
    let files = write_files(&cluster, "files", 20);
    // Each pass with errors takes a clean one to outweigh it, and a failing disk is scrubbed every few
    // seconds.
    let mut corrupted = 0;
    for _ in 0..6 {
        for (path, offset) in files.iter().flat_map(|file| find_replicas(disk.path(), file)) {
            flip(&path, offset);
            corrupted += 1;
        }
        wait_until("the replicas are replaced", || {
            let repair = ask(&cluster, 3, "/repair/status");
            require(repair["repaired"] == corrupted, repair)
        });
    }
    assert_unhealthy_for(&cluster, 3);

    let assert_names_disk = |problem: Value| {
        assert_eq!(
            (&problem["node"], &problem["disk"]),
            (&json!(3), &json!(disk.path())),
            "{problem}"
        );
    };
    assert_names_disk(receiver.expect("disk_errors", "new"));
    let metrics = cluster.http(1).get("/metrics?format=prometheus").text();
    let series = format!(
        r#"quorumfs_problem{{code="disk_errors",disk="{}",node="3"}} 1"#,
        disk.path().display()
    );
    assert!(
        metrics.lines().any(|line| line == series),
        "no {series} in {metrics}"
    );

    cluster.restart(3);
    cluster.wait_ready();
    assert_unhealthy_for(&cluster, 7);
    for slot in cluster.slots() {
        assert_names_disk(wait_problem(&cluster, slot, "disk_errors"));
    }
    wait_healthy(&cluster);
    assert_names_disk(receiver.expect("disk_errors", "ended"));
    assert_healed(&cluster, &files);
}
