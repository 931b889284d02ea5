//! The rebalancer under faults: when it rebuilds, what it waits for, and that it rests afterwards.

use std::thread::sleep;
use std::time::Duration;

use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{SeededFile, ask, assert_served, number, upload};
use quorumfs_tests::{Cluster, Random};
use serde_json::{Value, json};

use super::placement::{set_replicas, wait_replicas};
use super::stage::{machine_of, stage};

const LIMIT: Duration = Duration::from_secs(90);

fn some_files(cluster: &Cluster, count: usize) -> Vec<SeededFile> {
    upload(
        cluster,
        cluster.leader(),
        "f",
        (0..count).map(|_| 50_000),
        &mut Random::announced(),
    )
}

fn layout(cluster: &Cluster) -> Value {
    ask(cluster, cluster.leader(), "/layout")
}

fn member(cluster: &Cluster, slot: usize) -> Value {
    layout(cluster)["members"][slot - 1].take()
}

fn post(cluster: &Cluster, path: &str, body: &Value) {
    cluster
        .http(cluster.leader())
        .post(path, body.to_string())
        .expect(&[200]);
}

#[track_caller]
fn wait_layout(cluster: &Cluster, what: &str, holds: impl Fn(&Value) -> bool) {
    wait_for(what, LIMIT, || {
        sleep(Duration::from_millis(250));
        holds(&layout(cluster))
    });
}

#[track_caller]
fn wait_balanced(cluster: &Cluster, holders: &[u64]) {
    wait_layout(cluster, "the groups are on their final holders", |layout| {
        let members = layout["members"].as_array().into_iter().flatten();
        let holding = members.filter(|member| member["share"] != 0.0);
        layout["rebalance"].is_null()
            && Vec::from_iter(holding.map(|member| number(member, "slot"))) == holders
    });
}

#[test]
fn silence_counts_across_leaders_but_not_during_an_outage_or_maintenance() {
    let sandbox = stage("rebalancing-silence");
    let cluster = Cluster::builder(&sandbox).nodes(4).start();
    let files = some_files(&cluster, 12);
    post(&cluster, "/layout/rebuild-after", &json!({"seconds": 30}));
    let epoch = layout(&cluster)["epoch"].take();
    let survivor = cluster.leader();
    let others = cluster.followers();
    others.iter().for_each(|slot| cluster.kill(*slot));
    sleep(Duration::from_secs(40));
    cluster.start_node(others[0]);
    sleep(Duration::from_secs(8));
    let notices = ask(&cluster, survivor, "/layout")["notices"].to_string();
    assert!(notices.contains("node 4 will be rebuilt"), "{notices}");
    others[1..].iter().for_each(|slot| cluster.start_node(*slot));
    cluster.wait_ready();
    assert_eq!(layout(&cluster)["epoch"], epoch);

    post(
        &cluster,
        "/membership/maintenance",
        &json!({"slot": 4, "seconds": 40}),
    );
    cluster.kill(4);
    sleep(Duration::from_secs(35));
    assert_eq!(member(&cluster, 4)["state"], "in");
    let leader = cluster.leader();
    cluster.kill(leader);
    wait_for(
        "the new leader knows of the silence",
        Duration::from_secs(15),
        || member(&cluster, 4)["state"] == "out",
    );
    cluster.start_node(leader);
    wait_balanced(&cluster, &[1, 2, 3]);
    assert_eq!(wait_replicas(&cluster, 3), [12; 3]);

    cluster.start_node(4);
    wait_balanced(&cluster, &[1, 2, 3, 4]);
    wait_replicas(&cluster, 3);
    assert_served(&cluster, 4, &files);
    let epoch = layout(&cluster)["epoch"].take();
    sleep(Duration::from_secs(35));
    assert_eq!(layout(&cluster)["epoch"], epoch, "a balanced cluster rests");
}

#[test]
fn dead_members_are_rebuilt_where_possible() {
    let sandbox = stage("rebalancing-two-dead");
    let cluster = Cluster::builder(&sandbox).nodes(4).start();
    let files = some_files(&cluster, 30);
    set_replicas(&cluster, 1, 2);
    wait_replicas(&cluster, 2);
    post(&cluster, "/layout/rebuild-after", &json!({"seconds": 5}));
    [3, 4].into_iter().for_each(|slot| cluster.kill(slot));
    wait_layout(
        &cluster,
        "only the sixth of the groups that both held remains",
        |layout| {
            let left = layout["rebalance"]["groups_degraded"].as_u64();
            left.is_some_and(|groups| groups < 200)
        },
    );
    let stalled = "cannot fetch their new groups";
    assert!(
        !cluster.any_log_says(stalled),
        "the groups with a live replica go first"
    );
    cluster.wait_log(cluster.leader(), stalled, LIMIT);
    cluster.start_node(4);
    wait_balanced(&cluster, &[1, 2, 4]);
    wait_replicas(&cluster, 2);
    assert_served(&cluster, 1, &files);
}

#[test]
fn rebalance_survives_receiver_and_leader_faults() {
    let sandbox = stage("rebalancing-receiver");
    let disk = sandbox.path("disk");
    let cluster = Cluster::builder(&sandbox)
        .nodes(4)
        .founders(3)
        .data_directory(4, disk.join("data"))
        .start();
    let receiver = machine_of(&cluster, 4);
    let volume = receiver.add_volume(&disk, 4 << 30);
    let files = some_files(&cluster, 80);
    let wait_moving = || {
        wait_layout(&cluster, "there is an estimate", |layout| {
            layout["rebalance"]["seconds_to_go"].is_u64()
        })
    };
    let wait_blocked = |reason| {
        wait_layout(&cluster, reason, |layout| {
            layout["rebalance"]["waiting_for"].to_string().contains(reason)
        });
        let before = layout(&cluster);
        sleep(Duration::from_secs(5));
        assert_eq!(before["rebalance"]["groups_moving"], 0);
        assert_eq!(layout(&cluster)["epoch"], before["epoch"]);
    };
    cluster.start_node(4);
    receiver.set_bandwidth(Some(1_000_000));
    wait_moving();
    cluster.kill(4);
    wait_blocked("node 4 does not respond");
    cluster.start_node(4);
    wait_moving();
    // The node frees what it has preallocated, so another application keeps taking that too.
    for _ in 0..150 {
        volume.fill(Some(0));
        sleep(Duration::from_millis(100));
    }
    wait_blocked("node 4 would be more than 90 % full");
    volume.fill(None);
    wait_moving();
    cluster.restart(cluster.leader());
    receiver.set_bandwidth(None);
    wait_balanced(&cluster, &[1, 2, 3, 4]);
    wait_replicas(&cluster, 3);
    assert_served(&cluster, 4, &files);
}

#[test]
fn a_late_founder_gets_its_share() {
    let late = 2;
    let sandbox = stage("rebalancing-late");
    let cluster = Cluster::builder(&sandbox).nodes(4).build();
    cluster
        .slots()
        .filter(|slot| *slot != late)
        .for_each(|slot| cluster.start_node(slot));
    sleep(Duration::from_secs(10));
    cluster.start_node(late);
    wait_balanced(&cluster, &[1, 2, 3, 4]);
    assert_eq!(member(&cluster, late)["share"], member(&cluster, 1)["share"]);
}
