//! Support for the recovery and repair tests: status queries, and seeded files that can be verified without
//! keeping a copy.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::Cluster;
use crate::damage::{files_below, find_bytes, flip};
use crate::environment::{HANG, wait_for, wait_until, wait_within};
use crate::random::{Content, Random};

/// A file: its path, and the seed and length of its content.
pub type SeededFile = (String, u64, u64);

/// `GET /repair/status` or `/recovery/status` of one node.
#[track_caller]
pub fn ask(cluster: &Cluster, slot: usize, path: &str) -> Value {
    cluster.http(slot).get(path).expect(&[200]).json()
}

/// Returns a numeric field of a JSON object.
#[track_caller]
pub fn number(of: &Value, field: &str) -> u64 {
    of[field].as_u64().unwrap_or_else(|| panic!("{field} in {of}"))
}

/// Where a node keeps its content.
pub fn content_directory(cluster: &Cluster, slot: usize) -> PathBuf {
    cluster.data_directory(slot).join("content")
}

/// Returns the disk usage of a directory.
pub fn disk_bytes(folder: &Path) -> u64 {
    files_below(folder)
        .iter()
        .map(|path| fs::metadata(path).map_or(0, |metadata| metadata.blocks() * 512))
        .sum()
}

/// Uploads files with random data.
pub fn upload(
    cluster: &Cluster,
    slot: usize,
    folder: &str,
    lengths: impl Iterator<Item = u64>,
    random: &mut Random,
) -> Vec<SeededFile> {
    let mut files = Vec::new();
    for (n, length) in lengths.enumerate() {
        let name = format!("{folder}/file-{n}");
        let seed = random.number();
        let body = Content::new(seed, length);
        cluster
            .http(slot)
            .post_stream(&format!("/upload/{name}"), body, Some(length))
            .expect(&[201]);
        files.push((name, seed, length));
    }
    files
}

/// Starts an audit, and waits until every node reports that all metadata is equal.
#[track_caller]
pub fn assert_same_metadata(cluster: &Cluster) {
    let slots = cluster.running();
    let report = |slot: usize| ask(cluster, slot, "/repair/audit");
    let earlier = report(slots[0])["index"].as_u64().unwrap_or_default();
    // The audit is rejected until the leader knows that all nodes support it, which takes a second or two.
    wait_for("all can compare", HANG, || {
        cluster.http(slots[0]).post("/repair/audit", "").status == 202
    });
    // An automatic audit may overlap this one, so the nodes can briefly report different log indexes.
    let digests = wait_until("all nodes know that they have the same metadata", HANG, || {
        let reports: Vec<Value> = slots.iter().map(|slot| report(*slot)).collect();
        let index = &reports[0]["index"];
        let is_new = index.as_u64().is_some_and(|index| index > earlier);
        let is_same = |report: &Value| {
            report["index"] == *index && report["same"].as_array().map_or(0, Vec::len) == slots.len()
        };
        (is_new && reports.iter().all(is_same)).then(|| {
            reports
                .iter()
                .map(|report| report["sha256"].clone())
                .collect::<Vec<_>>()
        })
    });
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:?}");
}

/// Asserts that a node serves these files as they were written.
#[track_caller]
pub fn assert_served(cluster: &Cluster, slot: usize, files: &[SeededFile]) {
    for (name, seed, length) in files {
        let reply = cluster.http(slot).get(&format!("/upload/{name}")).expect(&[200]);
        Content::new(*seed, *length).assert_equals(&reply.body[..], name);
    }
}

/// Corrupts one node's replica of a file at offset `at`. The bytes there must lie within one block.
pub fn damage(cluster: &Cluster, slot: usize, (_, seed, length): &SeededFile, at: u64) {
    let mut bytes = Vec::new();
    std::io::copy(&mut Content::new(*seed, *length), &mut bytes).expect("made in memory");
    let from = (at / 4096 * 4096) as usize;
    let places = find_bytes(&content_directory(cluster, slot), &bytes[from..from + 64]);
    assert_eq!(places.len(), 1, "the content lies once on node {slot}");
    let (file, place) = &places[0];
    flip(file, place + (at - from as u64).min(63));
}

/// Waits until the leader has `count` sessions. The time limit is shorter than session expiry.
#[track_caller]
pub fn wait_for_sessions(cluster: &Cluster, count: u64) {
    wait_within(&format!("{count} sessions live"), Duration::from_secs(30), || {
        (ask(cluster, cluster.leader(), "/status")["sessions"] == count).then_some(())
    });
}
