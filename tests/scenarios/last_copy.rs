//! The last copy of a file is never deleted, and the status is healthy only if nothing is missing.
//!
//! Where the status gives advice, a scenario follows it until the cluster is healthy. This module has the
//! shared steps.

mod bad_replicas;
mod hardware;
mod history;

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::sleep;
use std::time::Duration;

use clap::Parser as _;
use quorumfs_machines::Volume;
use quorumfs_node_cluster::config::{Config, Settings};
use quorumfs_tests::damage::find_bytes;
use quorumfs_tests::healing::{SeededFile, ask, assert_served, number, upload};
use quorumfs_tests::random::Content;
use quorumfs_tests::{Cluster, Random, Stopwatch};
use serde_json::{Value, json};

use super::stage::{add_homes, bootstrap, machine_of};

const LIMIT: Duration = Duration::from_secs(150);
const FILE_BYTES: u64 = 200_000;
/// Problems are reported within seconds, and garbage is freed as quickly.
const QUICK: [&str; 4] = ["--probe-interval-ms", "1000", "--sweep-interval-s", "2"];

/// Mounts a disk, and adds it to a running node.
fn add_disk(cluster: &Cluster, slot: usize, path: &Path, mib: u64) -> Volume {
    let disk = machine_of(cluster, slot).add_volume(path, mib << 20);
    post(cluster, slot, "/disks/add", &json!({ "path": path }));
    wait_healthy(cluster);
    disk
}

#[track_caller]
fn post(cluster: &Cluster, slot: usize, path: &str, body: &Value) {
    cluster
        .http(slot)
        .post(path, body.to_string())
        .expect(&[200, 202]);
}

fn make_leader(cluster: &Cluster, slot: usize) {
    wait_until("the leadership is transferred", || {
        let answer = cluster
            .http(slot)
            .post("/membership/transfer-leader", json!({ "slot": slot }).to_string());
        require(cluster.leader() == slot, answer.text())
    });
}

/// Uploads `count` files of one chunk each. Files in different directories have different data.
fn write_files(cluster: &Cluster, directory: &str, count: usize) -> Vec<SeededFile> {
    let seed = directory
        .bytes()
        .fold(0, |seed: u64, byte| seed.rotate_left(8) ^ u64::from(byte));
    let lengths = std::iter::repeat_n(FILE_BYTES, count);
    let files = upload(
        cluster,
        cluster.leader(),
        directory,
        lengths,
        &mut Random::seeded(seed),
    );
    cluster.wait_at_rest();
    files
}

/// Returns the segment and the offset of some bytes from the middle of each replica of `file` below
/// `directory`.
fn find_replicas(directory: &Path, (_, seed, length): &SeededFile) -> Vec<(PathBuf, u64)> {
    let mut bytes = vec![0; 20_000];
    Content::new(*seed, *length)
        .read_exact(&mut bytes)
        .expect("made in memory");
    find_bytes(&directory.join("content"), &bytes[bytes.len() - 64..])
}

/// Counts the `files` whose bytes are in the chunk store below `directory`.
fn count_stored(directory: &Path, files: &[SeededFile]) -> usize {
    let is_stored = |file: &&SeededFile| !find_replicas(directory, file).is_empty();
    files.iter().filter(is_stored).count()
}

/// Returns the settings of a node that has no variables of its own.
fn config_of(cluster: &Cluster, slot: usize) -> Config {
    let command = cluster.command(slot);
    let common = "quorumfs-node --insecure-plaintext --open --ntp none --usual-schedule false";
    let flags = common.split(' ').map(AsRef::as_ref).chain(command.get_args());
    Settings::parse_from(flags).resolve().expect("valid settings")
}

/// Runs a subcommand on the machine of a stopped node.
fn run_command<T: Send + 'static>(cluster: &Cluster, slot: usize, command: fn(&Config) -> T) -> T {
    let machine = machine_of(cluster, slot);
    let config = config_of(cluster, slot);
    let (sender, result) = mpsc::channel();
    machine.start(move || drop(sender.send(command(&config))));
    let result = result.recv().expect("the command ends");
    machine.kill();
    result
}

fn require(holds: bool, otherwise: impl ToString) -> Result<(), String> {
    holds.ok_or_else(|| otherwise.to_string())
}

/// Polls `look` until it succeeds, and panics with its last error after [`LIMIT`].
#[track_caller]
fn wait_until<T>(what: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
    let start = Stopwatch::start();
    loop {
        match look() {
            Ok(found) => return found,
            Err(why) => assert!(start.elapsed() < LIMIT, "waited in vain until {what}: {why}"),
        }
        sleep(Duration::from_millis(500));
    }
}

fn health(cluster: &Cluster, slot: usize) -> Result<Value, String> {
    let mut status: Value = cluster.http(slot).try_get("/status")?.json();
    Ok(status["health"].take())
}

/// Returns a problem with this code, from the `problems` of a status or a notification.
fn find_problem(report: &Value, code: &str) -> Result<Value, String> {
    let mut problems = report["problems"].as_array().into_iter().flatten();
    let found = problems.find(|problem| problem["code"] == code);
    found.cloned().ok_or_else(|| report.to_string())
}

/// Waits until a node reports a problem with this code, and returns the problem.
#[track_caller]
fn wait_problem(cluster: &Cluster, slot: usize, code: &str) -> Value {
    wait_until(&format!("node {slot} reports {code}"), || {
        let health = health(cluster, slot)?;
        let problem = find_problem(&health, code)?;
        assert_ne!(health["state"], "healthy", "{health}");
        Ok(problem)
    })
}

/// Waits until all running nodes report a healthy cluster.
#[track_caller]
fn wait_healthy(cluster: &Cluster) {
    wait_until("the cluster is healthy", || {
        cluster.running().into_iter().try_for_each(|slot| {
            let health = health(cluster, slot)?;
            require(health["state"] == "healthy", format!("node {slot} has {health}"))
        })
    });
}

/// Waits until the cluster is healthy, and asserts that each running node serves the `files`.
#[track_caller]
fn assert_healed(cluster: &Cluster, files: &[SeededFile]) {
    wait_healthy(cluster);
    cluster.wait_at_rest();
    for slot in cluster.running() {
        assert_served(cluster, slot, files);
    }
}

/// Asserts that no running node reports a healthy cluster for some `seconds`.
#[track_caller]
fn assert_unhealthy_for(cluster: &Cluster, seconds: u32) {
    for _ in 0..seconds {
        for slot in cluster.running() {
            let health = health(cluster, slot).unwrap_or_default();
            assert_ne!(health["state"], "healthy", "node {slot} has {health}");
        }
        sleep(Duration::from_secs(1));
    }
}

fn held_chunks(cluster: &Cluster, slot: usize) -> u64 {
    number(&ask(cluster, slot, "/recovery/status"), "held_chunks")
}
