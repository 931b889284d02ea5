//! P7: recovery from corrupt logs on disk.

use std::path::PathBuf;
use std::time::Duration;

use quorumfs_tests::damage::{files_below, find_bytes, flip, last_used_byte};
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{assert_served, upload};
use quorumfs_tests::random::Content;
use quorumfs_tests::{Cluster, Random};

use super::mount::Mount;
use super::stage::stage;

/// Returns a node's log files, identified by their paths.
fn log_files(cluster: &Cluster, slot: usize) -> Vec<PathBuf> {
    let data = cluster.data_directory(slot);
    let is_log = |path: &PathBuf| {
        let below = path
            .strip_prefix(data)
            .expect("below the data folder")
            .to_string_lossy()
            .to_lowercase();
        below.contains("wal") || below.contains("log")
    };
    let files: Vec<PathBuf> = files_below(data).into_iter().filter(is_log).collect();
    assert!(!files.is_empty(), "no log in {:?}", files_below(data));
    files
}

#[test]
fn p7_corrupt_log_keeps_node_data() {
    let sandbox = stage("bad-wal");
    let cluster = Cluster::start(&sandbox);
    let mount = Mount::new(&cluster);
    let files = upload(
        &cluster,
        1,
        "kept",
        [1 << 20; 4].into_iter(),
        &mut Random::announced(),
    );
    (0..400).for_each(|n| mount.mkdir(format!("wal-marker-{n:04}")).expect("mkdir"));
    cluster.wait_at_rest();
    let damaged = cluster.followers()[0];
    let before = cluster.status(damaged).expect("status").node.incarnation;
    let member = cluster.incarnation(damaged);
    cluster.kill(damaged);
    let logs = log_files(&cluster, damaged);
    // Corrupt records that later flushes are known to have followed. Pick several, in case part of the log is
    // no longer needed.
    let mut places = Vec::new();
    for n in [200, 300, 350, 380] {
        let needle = format!("wal-marker-{n:04}");
        places.extend(
            find_bytes(cluster.data_directory(damaged), needle.as_bytes())
                .into_iter()
                .filter(|(file, _)| logs.contains(file)),
        );
    }
    assert!(!places.is_empty(), "the log holds what was logged");
    places.iter().for_each(|(file, at)| flip(file, *at + 3));
    cluster.start_node(damaged);
    let line = cluster.wait_log(damaged, "is corrupt at byte", Duration::from_secs(20));
    // The message names the file and the offset of the first corrupt record.
    let (file, first) = places.iter().min().expect("not empty");
    let byte: Option<u64> = line
        .split_once(&format!("log file {} is corrupt at byte ", file.display()))
        .and_then(|(_, rest)| rest.split_once(", within data that had been flushed"))
        .and_then(|(byte, _)| byte.parse().ok());
    assert!(
        byte.is_some_and(|byte| (byte..byte + 4096).contains(first)),
        "{} at {first}: {line}",
        file.display()
    );
    // The slot's next voter is a new incarnation, which has not cast any vote yet.
    wait_for("it takes part again", Duration::from_secs(60), || {
        let Ok(status) = cluster.status(damaged) else {
            return false;
        };
        let votes = ["leader", "follower", "candidate"].contains(&status.role.as_str());
        assert!(
            !votes || status.node.incarnation != before,
            "it votes with a damaged log: {status:?}"
        );
        votes
    });
    cluster.wait_voters(&[1, 2, 3], Duration::from_secs(60));
    assert_ne!(cluster.incarnation(damaged), member);
    // The cluster continues and has everything.
    assert_eq!(mount.list("").len(), 401);
    cluster.wait_at_rest();
    let recovery = cluster.recovery_status(damaged).expect("recovery status");
    assert_eq!(
        (recovery.held_chunks, recovery.fetched_chunks),
        (4, 0),
        "it kept its content"
    );
    assert_served(&cluster, damaged, &files);
    for (name, seed, length) in &files {
        Content::new(*seed, *length).assert_equals(&mount.read(name).expect("read")[..], name);
    }
    mount.mkdir("after").expect("mkdir");
    mount.unmount();
}

#[test]
fn torn_log_tail_is_truncated() {
    let sandbox = stage("bad-torn-tail");
    let mut random = Random::announced();
    let cluster = Cluster::start(&sandbox);
    let mount = Mount::new(&cluster);
    (0..100).for_each(|n| mount.mkdir(format!("before-{n}")).expect("mkdir"));
    let torn = cluster.followers()[0];
    let before = cluster.status(torn).expect("status").node.incarnation;
    for round in 0..5 {
        cluster.kill(torn);
        // Tear the last bytes of the newest file, as a power failure during a write would.
        let newest = log_files(&cluster, torn)
            .into_iter()
            .filter(|path| last_used_byte(path).is_some())
            .max()
            .expect("a log with something in it");
        let last = last_used_byte(&newest).expect("not empty");
        (0..=random.below(6)).for_each(|back| flip(&newest, last - back));
        mount.mkdir(format!("meanwhile-{round}")).expect("mkdir");
        cluster.start_node(torn);
        cluster.wait_ready();
        cluster.wait_at_rest();
        let status = cluster.status(torn).expect("status");
        assert_eq!(status.node.incarnation, before, "a torn tail is no damage");
        let role = status.role;
        assert!(
            ["follower", "candidate", "leader"].contains(&role.as_str()),
            "{role}"
        );
    }
    let other = cluster
        .followers()
        .into_iter()
        .find(|slot| *slot != torn)
        .expect("two followers");
    cluster.kill(other);
    cluster.leader();
    assert_eq!(mount.list("").len(), 105);
    mount.unmount();
}
