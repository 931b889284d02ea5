//! A node says that it was removed, and that its data may be deleted, only when that is certain.

use std::thread::sleep;

use quorumfs_tests::Cluster;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::ask;

use super::stage::stage;

const NOTICE: &str = "its data directory is no longer needed";

#[test]
fn stale_peer_cannot_declare_removal() {
    let sandbox = stage("removal-stale");
    let cluster = Cluster::builder(&sandbox).nodes(4).founders(3).start();
    cluster.kill(3);
    cluster.start_node(4);
    wait_for("node 4 has joined", HANG, || {
        cluster.membership(4).is_ok_and(|members| members.len() == 4)
    });
    cluster.kill_all();
    cluster.start_node(3);
    cluster.start_node(4);
    sleep(HANG);
    assert_eq!(cluster.membership(3).expect("the members").len(), 3);
    assert!(!cluster.any_log_says(NOTICE));
}

#[test]
fn removal_is_learned_from_unknown_leader() {
    let sandbox = stage("removal-new-leader");
    let cluster = Cluster::builder(&sandbox)
        .nodes(4)
        .founders(3)
        .variable(4, "QUORUMFS_LEADER_PRIORITY", "100")
        .start();
    cluster.kill(3);
    cluster.start_node(4);
    wait_for("node 4 has joined", HANG, || {
        cluster.membership(4).is_ok_and(|members| members.len() == 4)
    });
    wait_for("node 3 is removed", 3 * HANG, || {
        cluster.http(1).post("/membership/remove", r#"{"slots": [3]}"#);
        cluster.membership(1).is_ok_and(|members| members.len() == 3)
    });
    wait_for("node 4 leads", 5 * HANG, || cluster.leader() == 4);
    cluster.start_node(3);
    cluster.wait_log(3, NOTICE, HANG);

    // The node does not forget this while the cluster is unreachable.
    [1, 2, 4].into_iter().for_each(|slot| cluster.kill(slot));
    sleep(HANG);
    assert!(ask(&cluster, 3, "/status").to_string().contains(NOTICE));
}
