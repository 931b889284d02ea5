//! With a layout table, the cluster chooses its voters, and any single member can be added, lost or removed.

use std::fs;
use std::time::Duration;

use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{SeededFile, ask, assert_served, number, upload};
use quorumfs_tests::{Cluster, Random};
use serde_json::{Value, json};

use super::placement::{set_replicas, wait_replicas};
use super::stage::{machine_of, stage};

const LIMIT: Duration = Duration::from_secs(180);

fn some_files(cluster: &Cluster, folder: &str) -> Vec<SeededFile> {
    let lengths = (0..12).map(|_| 150_000);
    upload(
        cluster,
        cluster.leader(),
        folder,
        lengths,
        &mut Random::announced(),
    )
}

#[track_caller]
fn remove(cluster: &Cluster, body: &Value, statuses: &[u16]) -> Value {
    let http = cluster.http(cluster.leader());
    http.post("/membership/remove", body.to_string())
        .expect(statuses)
        .json()
}

fn wipe(cluster: &Cluster, slot: usize) {
    let before = cluster.incarnation(slot);
    cluster.kill(slot);
    fs::remove_dir_all(cluster.data_directory(slot)).expect("wipe the data directory");
    cluster.start_node(slot);
    wait_for("the new incarnation has the slot", LIMIT, || {
        cluster.incarnation(slot).is_some_and(|now| Some(now) != before)
    });
}

fn start_and_serve(nodes: usize) {
    let sandbox = stage(&format!("voters-of-{nodes}"));
    let cluster = Cluster::builder(&sandbox).nodes(nodes).start();
    cluster.wait_members(&[1, 2, 3, 4, 5], &Vec::from_iter(6..=nodes), LIMIT);
    let files = some_files(&cluster, "f");
    assert_served(&cluster, nodes, &files);
    wait_for("a learner finds the cluster healthy", LIMIT, || {
        ask(&cluster, nodes, "/status")["health"]["state"] == "healthy"
    });
    assert_eq!(ask(&cluster, nodes, "/membership")["replica_count"], 3);
    // Three voters can continue, although they are a minority of the members.
    cluster.kill_all();
    (1..=3).for_each(|slot| cluster.start_node(slot));
    assert_served(&cluster, 1, &some_files(&cluster, "g"));
}

#[test]
fn ten_nodes_start_together_and_five_vote() {
    start_and_serve(10);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn thirty_two_nodes_start_together_and_five_vote() {
    start_and_serve(32);
}

#[test]
fn p7_the_leader_is_removed_until_one_node_is_left() {
    let sandbox = stage("voters-shrink");
    let cluster = Cluster::builder(&sandbox).nodes(4).start();
    let files = some_files(&cluster, "f");
    for (left, voters, warning) in [
        (3, 3, "null"),
        (2, 1, "may fail falls from 1 to 0"),
        (1, 1, "replicas falls from 2 to 1"),
    ] {
        let leader = cluster.leader();
        let view = remove(&cluster, &json!({"slots": [leader]}), &[200, 202]);
        assert!(view["warning"].to_string().contains(warning), "{view}");
        wait_for("it has left", LIMIT, || {
            let members = cluster.membership(cluster.leader()).unwrap_or_default();
            members.len() == left && members.iter().filter(|member| member.voter).count() == voters
        });
        cluster.kill(leader);
        assert_served(&cluster, cluster.leader(), &files);
    }
    let refusal = remove(&cluster, &json!({"slots": [cluster.leader()]}), &[409]);
    assert!(
        refusal.to_string().contains("no node that stores data"),
        "{refusal}"
    );
}

#[test]
fn p7_empty_learner_replaces_all_voters() {
    let sandbox = stage("voters-all");
    let cluster = Cluster::builder(&sandbox).nodes(4).start();
    let files = some_files(&cluster, "f");
    remove(&cluster, &json!({"slots": [1, 2, 3]}), &[200, 202]);
    cluster.wait_voters(&[4], LIMIT);
    (1..=3).for_each(|slot| cluster.kill(slot));
    assert_served(&cluster, 4, &files);
}

#[test]
fn p7_wiped_members_regain_their_roles() {
    let sandbox = stage("voters-wiped");
    let cluster = Cluster::builder(&sandbox).nodes(4).start();
    let files = some_files(&cluster, "f");
    for slot in [4, 2] {
        wipe(&cluster, slot);
        cluster.wait_members(&[1, 2, 3], &[4], LIMIT);
    }
    cluster.kill(1);
    remove(&cluster, &json!({"slots": [1]}), &[200, 202]);
    cluster.wait_voters(&[2, 3, 4], LIMIT);
    cluster.kill(3);
    assert_served(&cluster, cluster.leader(), &files);
}

#[test]
fn p7_removal_waits_for_last_replica() {
    let sandbox = stage("voters-lost");
    let cluster = Cluster::builder(&sandbox).nodes(2).start();
    let files = some_files(&cluster, "f");
    cluster.wait_at_rest();
    let as_lost = json!({"slots": [2], "accept_loss": true});
    assert!(
        remove(&cluster, &as_lost, &[409])
            .to_string()
            .contains("is running")
    );
    let remove_last_holder = || {
        cluster.kill_all();
        fs::remove_dir_all(cluster.data_directory(1).join("content")).expect("lose the data");
        cluster.start_node(1);
        let view = remove(&cluster, &json!({"slots": [2]}), &[202]);
        assert!(view["removal"].to_string().contains("--accept-loss"), "{view}");
    };
    let is_pending = || ask(&cluster, cluster.leader(), "/membership")["removal"].is_string();
    remove_last_holder();
    cluster.restart(1);
    wait_for("the removal has survived the restart", LIMIT, is_pending);
    remove(&cluster, &json!({"slots": [2], "cancel": true}), &[200]);
    assert!(!is_pending());
    cluster.start_node(2);
    cluster.wait_ready();
    cluster.wait_at_rest();
    cluster.wait_members(&[1], &[2], LIMIT);
    assert_served(&cluster, 1, &files);

    remove_last_holder();
    remove(&cluster, &as_lost, &[200]);
    cluster.wait_voters(&[1], LIMIT);
    assert_served(&cluster, 1, &some_files(&cluster, "g"));
}

#[test]
fn witness_gives_two_nodes_tolerance() {
    let sandbox = stage("voters-witness");
    let builder = Cluster::builder(&sandbox).founders(2);
    let cluster = builder.variable(3, "QUORUMFS_WITNESS", "true").start();
    let mut files = some_files(&cluster, "f");
    cluster.start_node(3);
    cluster.wait_voters(&[1, 2, 3], LIMIT);
    cluster.kill(1);
    files.extend(some_files(&cluster, "g"));
    // Only the witness has the complete log now.
    cluster.kill(2);
    cluster.start_node(1);
    cluster.wait_log(3, "is_witness=true", LIMIT);
    wait_for("the data node leads", LIMIT, || cluster.leader() == 1);
    assert_served(&cluster, 1, &files);
}

#[test]
fn p7_dead_voter_is_replaced_across_zones() {
    let sandbox = stage("voters-dead-in-zone");
    let cluster = Cluster::builder(&sandbox)
        .nodes(4)
        .founders(3)
        .variable(1, "QUORUMFS_WITNESS", "true")
        .variable(2, "QUORUMFS_ZONE", "cellar")
        .variable(3, "QUORUMFS_ZONE", "cellar")
        .start();
    super::placement::set_replicas(&cluster, 2, 2);
    let files = some_files(&cluster, "f");
    cluster.kill(3);
    cluster.start_node(4);
    wait_for("node 4 has its groups", LIMIT, || {
        let layout = ask(&cluster, cluster.leader(), "/layout");
        layout["members"][3]["share"] == 1.0 && layout["rebalance"].is_null()
    });
    cluster.wait_members(&[1, 2, 3], &[4], LIMIT);
    remove(&cluster, &json!({"slots": [3]}), &[200, 202]);
    cluster.wait_members(&[1, 2, 4], &[], LIMIT);
    assert_served(&cluster, 4, &files);
}

#[test]
fn a_fifth_member_forces_no_third_replica() {
    let sandbox = stage("voters-two-replicas");
    let cluster = Cluster::builder(&sandbox).nodes(5).founders(4).start();
    let files = some_files(&cluster, "f");
    set_replicas(&cluster, 1, 2);
    cluster.start_node(5);
    wait_for("node 5 has its groups", LIMIT, || {
        let layout = ask(&cluster, cluster.leader(), "/layout");
        layout["members"][4]["share"].as_f64() > Some(0.0) && layout["rebalance"].is_null()
    });
    wait_replicas(&cluster, 2);
    cluster.wait_members(&[1, 2, 3], &[4, 5], LIMIT);
    assert!(ask(&cluster, 1, "/layout")["new_node_bytes_min"].is_null());

    set_replicas(&cluster, 1, 3);
    cluster.wait_members(&[1, 2, 3, 4, 5], &[], LIMIT);
    let kept = cluster.http(1).post("/membership/replicas", r#"{"replicas": 2}"#);
    let kept: Value = kept.expect(&[200]).json();
    assert!(
        kept["replica_count"] == 3 && kept["warning"].is_string(),
        "{kept}"
    );
    (1..=2).for_each(|slot| cluster.kill(slot));
    assert_served(&cluster, 5, &files);
    wait_for("the members say that no other node may fail", LIMIT, || {
        let view = ask(&cluster, 5, "/membership");
        view["failures_tolerated"] == 2 && view["survives"]["nodes"] == 0
    });
}

#[test]
fn third_zone_gets_a_vote() {
    let sandbox = stage("voters-zones");
    let mut builder = Cluster::builder(&sandbox).nodes(4).founders(3);
    for (slot, zone) in (1..).zip(["a", "a", "b", "c"]) {
        builder = builder.variable(slot, "QUORUMFS_ZONE", zone);
    }
    let cluster = builder.start();
    let files = some_files(&cluster, "f");
    cluster.start_node(4);
    wait_for("the voters have changed", LIMIT, || {
        cluster.any_log_says("the cluster has new voters")
    });
    (1..=2).for_each(|slot| cluster.kill(slot));
    assert_served(&cluster, cluster.leader(), &files);
    assert_served(&cluster, 4, &some_files(&cluster, "g"));
}

#[test]
fn a_removal_is_refused_if_the_data_would_not_fit() {
    let sandbox = stage("voters-no-space");
    let card = sandbox.path("card");
    let cluster = Cluster::builder(&sandbox)
        .nodes(4)
        .founders(3)
        .data_directory(4, card.join("data"))
        .start();
    machine_of(&cluster, 4).add_volume(&card, 64 << 20);
    cluster.start_node(4);
    let small = || ask(&cluster, 1, "/layout")["members"][3].clone();
    wait_for("the small node has a weight", LIMIT, || {
        small()["weight_bytes"].as_u64() > Some(0)
    });
    let lengths = [number(&small(), "weight_bytes") + (1 << 20)].into_iter();
    upload(&cluster, 1, "f", lengths, &mut Random::announced());
    cluster.wait_at_rest();
    let refusal = remove(&cluster, &json!({"slots": [1]}), &[409]);
    assert!(
        refusal.to_string().contains("of space for 3 replicas"),
        "{refusal}"
    );
    cluster.wait_members(&[1, 2, 3], &[4], LIMIT);
}

#[test]
fn p7_three_members_become_two_although_none_has_all_data() {
    let sandbox = stage("voters-two");
    let cluster = Cluster::builder(&sandbox).start();
    let files = some_files(&cluster, "f");
    set_replicas(&cluster, 1, 2);
    wait_replicas(&cluster, 2);
    let leader = cluster.leader();
    let others = cluster.followers();
    remove(&cluster, &json!({"slots": [others[0]]}), &[200, 202]);
    cluster.wait_members(&[leader], &[others[1]], LIMIT);
    wait_for("the removed node knows that it has left", LIMIT, || {
        ask(&cluster, others[0], "/membership")["removal"].is_null()
    });
    let pair = [leader.min(others[1]), leader.max(others[1])];
    assert!(cluster.any_log_says(&format!("voters={pair:?}")));
    others.iter().for_each(|slot| cluster.kill(*slot));
    assert_served(&cluster, leader, &files);
}

#[test]
fn p7_a_removal_can_leave_one_data_node_and_a_witness() {
    let sandbox = stage("voters-last-with-witness");
    let builder = Cluster::builder(&sandbox).nodes(4);
    let cluster = builder.variable(4, "QUORUMFS_WITNESS", "true").start();
    let files = some_files(&cluster, "f");
    set_replicas(&cluster, 1, 2);
    wait_replicas(&cluster, 2);
    remove(&cluster, &json!({"slots": [2, 3]}), &[200, 202]);
    cluster.wait_members(&[1], &[4], LIMIT);
    (2..=3).for_each(|slot| cluster.kill(slot));
    assert_served(&cluster, 1, &files);
}

#[test]
fn p7_a_replacement_counts_as_soon_as_it_has_joined() {
    let sandbox = stage("voters-replacement");
    let cluster = Cluster::builder(&sandbox).nodes(4).founders(3).start();
    let leader = cluster.leader();
    let old = cluster.followers()[0];
    cluster.start_node(4);
    wait_for("it has joined", LIMIT, || {
        cluster.membership(leader).is_ok_and(|members| members.len() == 4)
    });
    let view = remove(&cluster, &json!({"slots": [old]}), &[200]);
    assert!(view["warning"].is_null(), "{view}");
    assert!(!cluster.any_log_says(&format!("voters=[{leader}]")));
}

#[test]
fn p7_a_running_member_stays_while_it_has_the_second_replica() {
    let sandbox = stage("voters-second-replica");
    let cluster = Cluster::builder(&sandbox).start();
    let leader = cluster.leader();
    let others = cluster.followers();
    cluster.kill(others[0]);
    some_files(&cluster, "f");
    let view = remove(&cluster, &json!({"slots": [others[1]]}), &[202]);
    assert!(
        view["removal"]
            .to_string()
            .contains("must first have all its data"),
        "{view}"
    );
    cluster.start_node(others[0]);
    cluster.wait_members(&[leader], &[others[0]], LIMIT);
}
