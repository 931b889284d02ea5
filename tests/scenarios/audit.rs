//! P7: an audit detects a node whose metadata has diverged from the log, and the node rebuilds its metadata.

use std::path::Path;
use std::time::Duration;

use quorumfs_tests::Cluster;
use quorumfs_tests::damage::open_metadata;
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::assert_same_metadata;
use redb::{ReadableDatabase as _, ReadableTable as _};

use super::mount::Mount;
use super::stage::stage;

const LIMIT: Duration = Duration::from_secs(60);
const DIRENTS: redb::TableDefinition<&[u8], &[u8]> = redb::TableDefinition::new("dirents");

/// Deletes a directory entry directly from a node's database. Returns false if the row is not on disk yet.
fn forget_name(database: &Path, name: &str) -> bool {
    let database = open_metadata(database);
    let is_it = |key: &[u8]| key.ends_with(name.as_bytes());
    let found = {
        let transaction = database.begin_read().expect("read");
        let table = transaction.open_table(DIRENTS).expect("names");
        let mut rows = table.iter().expect("rows");
        rows.find_map(|row| {
            let key = row.expect("a row").0.value().to_vec();
            is_it(&key).then_some(key)
        })
    };
    let Some(key) = found else { return false };
    let transaction = database.begin_write().expect("write");
    {
        let mut table = transaction.open_table(DIRENTS).expect("names");
        table.remove(&key[..]).expect("remove").expect("it was there");
    }
    transaction.commit().expect("commit");
    true
}

/// Restarts a node with one directory entry deleted from its database.
fn make_wrong(cluster: &Cluster, slot: usize, name: &str) {
    // Applied changes are flushed to disk two seconds later.
    wait_for("the name is on disk", LIMIT, || {
        std::thread::sleep(Duration::from_secs(4));
        cluster.terminate(slot);
        let forgotten = forget_name(&cluster.data_directory(slot).join("metadata.redb"), name);
        cluster.start_node(slot);
        forgotten
    });
    cluster.wait_ready();
}

#[test]
fn p7_divergent_node_rebuilds_metadata() {
    let sandbox = stage("audit");
    let cluster = Cluster::start(&sandbox);
    let mount = Mount::new(&cluster);
    for n in 0..50 {
        mount
            .write(format!("file-{n}"), format!("content {n}"))
            .expect("write");
    }
    mount.write("file-to-forget", vec![7; 100_000]).expect("write");
    cluster.wait_at_rest();
    assert_same_metadata(&cluster);

    let wrong = cluster.followers()[0];
    make_wrong(&cluster, wrong, "file-to-forget");
    let incarnation = || cluster.incarnation(wrong);
    let before = incarnation();
    let other = wrong % 3 + 1;
    cluster.http(other).post("/repair/audit", "").expect(&[202]);
    cluster.wait_log(wrong, "differs from that of a majority", LIMIT);
    wait_for("it takes part as a new incarnation", LIMIT, || {
        incarnation() != before
    });
    cluster.wait_voters(&[1, 2, 3], LIMIT);
    cluster.wait_at_rest();
    assert_same_metadata(&cluster);
    let recovery = cluster.recovery_status(wrong).expect("recovery status");
    assert_eq!(recovery.fetched_chunks, 0, "it kept its content: {recovery:?}");
    // The rebuilt node counts toward the quorum again: together with one other node it serves everything.
    cluster.kill(other);
    assert_eq!(mount.read("file-to-forget").expect("read"), vec![7; 100_000]);
    mount.unmount();
}

#[test]
fn p7_divergent_leader_resigns_and_rebuilds() {
    // An audit starts half a minute after a leader change. The rest is a margin.
    const FOUND_LIMIT: Duration = Duration::from_secs(120);
    let sandbox = stage("audit-leader");
    let cluster = Cluster::start(&sandbox);
    let mount = Mount::new(&cluster);
    mount.write("file-to-forget", vec![7; 100_000]).expect("write");
    let wrong = cluster.followers()[0];
    make_wrong(&cluster, wrong, "file-to-forget");
    let before = cluster.incarnation(wrong);
    // No audit is requested. The diverged node must be the leader when the first automatic audit starts.
    wait_for("it is found", FOUND_LIMIT, || {
        let is_found = || cluster.log(wrong).contains("differs from that of a majority");
        let leader = cluster.leader();
        if leader != wrong && !is_found() {
            // Wait for another leader, because a leader that restarts immediately may keep its role.
            cluster.kill(leader);
            cluster.leader();
            cluster.start_node(leader);
            cluster.wait_ready();
        }
        is_found()
    });
    wait_for("it takes part as a new incarnation", LIMIT, || {
        cluster.incarnation(wrong) != before
    });
    let log = cluster.log(wrong);
    let hands_on = log.find("transferring leadership, because this node must rebuild");
    let begins_anew = log.find("it was quarantined, and the node rejoins as a new incarnation");
    assert!(
        hands_on.is_some() && hands_on < begins_anew,
        "{hands_on:?}, {begins_anew:?}"
    );
    cluster.wait_voters(&[1, 2, 3], LIMIT);
    cluster.wait_at_rest();
    assert_same_metadata(&cluster);
    assert_eq!(mount.read("file-to-forget").expect("read"), vec![7; 100_000]);
    mount.unmount();
}

/// Records a failed audit on disk, as a node does before it reacts to one.
fn note_contradicted(cluster: &Cluster, slot: usize) {
    let path = cluster.data_directory(slot).join("identity.toml");
    let text = std::fs::read_to_string(&path).expect("read the identity");
    // Its audit may have found the difference before it was killed.
    if !text.contains("contradicted_at") {
        std::fs::write(&path, format!("contradicted_at = 9\n{text}")).expect("note it");
    }
}

#[test]
fn p3_diverged_metadata_is_not_served_after_restart() {
    let sandbox = stage("audit-restart");
    let cluster = Cluster::start(&sandbox);
    let mount = Mount::new(&cluster);
    mount.write("file-to-forget", vec![7; 100_000]).expect("write");
    let wrong = cluster.followers()[0];
    make_wrong(&cluster, wrong, "file-to-forget");
    cluster.wait_at_rest();
    let before = cluster.incarnation(wrong);

    // With one node down, the diverged node is needed for the majority and cannot discard its state.
    let absent = cluster.slots().find(|slot| *slot != wrong).expect("another");
    let other = 6 - wrong - absent;
    cluster.kill_all();
    note_contradicted(&cluster, wrong);
    cluster.start_node(wrong);
    cluster.start_node(other);
    for round in 0..2 {
        assert_eq!(mount.read("file-to-forget").expect("read"), vec![7; 100_000]);
        mount.write(format!("round-{round}"), "it votes").expect("write");
        assert_eq!(cluster.leader(), other);
        let status: serde_json::Value = cluster.http(wrong).get("/status").expect(&[200]).json();
        let reason = status["reason"].as_str().unwrap_or_default();
        assert!(reason.contains("differs from that of a majority"), "{status}");
        cluster.restart(other);
        cluster.wait_log(wrong, "until a majority is intact without it", LIMIT);
    }

    cluster.start_node(absent);
    wait_for("it takes part as a new incarnation", LIMIT, || {
        cluster.incarnation(wrong) != before
    });
    cluster.wait_voters(&[1, 2, 3], LIMIT);
    cluster.wait_at_rest();
    assert_same_metadata(&cluster);
    mount.unmount();
}
