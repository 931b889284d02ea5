//! Leader placement by network distance and priority, and leadership transfers on request.

use std::thread::sleep;
use std::time::{Duration, Instant};

use quorumfs_machines::Hardware;
use quorumfs_tests::Cluster;
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::http::Reply;
use serde_json::{Value, json};

use super::lan::{Lan, MIB};
use super::mount::Mount;
use super::stage::{machine_of, set_distance, stage};

const ROUTE: &str = "/membership/transfer-leader";
/// Probes every half second shorten the window of round trips from 60 s to 6 s.
const FAST_PROBES: [&str; 2] = ["--probe-interval-ms", "500"];
/// With fast probes, this is longer than an automatic transfer takes.
const DECISION_TIME: Duration = Duration::from_secs(45);

fn transfer(cluster: &Cluster, through: usize, to: usize) -> Reply {
    cluster.http(through).post(ROUTE, json!({"slot": to}).to_string())
}

#[track_caller]
fn assert_rejected(reply: Reply, reason: &str) {
    let text = reply.expect(&[409]).text();
    assert!(text.contains(reason), "{text}");
}

#[track_caller]
fn assert_no_election(cluster: &Cluster, during: impl FnOnce()) {
    let state = || {
        let leader = cluster.leader();
        (leader, cluster.status(leader).expect("status").term)
    };
    let before = state();
    during();
    assert_eq!(state(), before, "leader and term");
}

#[test]
fn leadership_leaves_a_distant_node_and_stays_near_the_majority() {
    let sandbox = stage("leader-distance");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .arguments(&FAST_PROBES)
        .start();
    let far = cluster.leader();
    set_distance(&cluster, far, 20);
    sleep(DECISION_TIME);
    assert_ne!(cluster.leader(), far);
    assert_no_election(&cluster, || sleep(DECISION_TIME));
}

#[test]
fn a_leader_whose_probes_are_delayed_only_under_load_stays() {
    let sandbox = stage("leader-load");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .arguments(&FAST_PROBES)
        .start();
    let mount = Mount::new(&cluster);
    sleep(Duration::from_secs(5));
    assert_no_election(&cluster, || {
        let began = Instant::now();
        while began.elapsed() < DECISION_TIME {
            let name = began.elapsed().as_millis();
            mount.write(name, vec![1; 400_000]).expect("write");
            // A standing queue on the leader's link.
            set_distance(&cluster, cluster.leader(), 20);
            sleep(Duration::from_secs(2));
        }
    });
}

#[test]
fn a_leader_stays_while_a_slow_write_has_not_committed_anything() {
    let sandbox = stage("leader-slow-write");
    let cluster = Cluster::builder(&sandbox).arguments(&FAST_PROBES).start();
    let lan = Lan::new(&cluster, 1);
    lan.clients[0].set_bandwidth(Some(2_000_000));
    assert_no_election(&cluster, || {
        let writing = lan.write(0, "file", 1, 16 * MIB);
        set_distance(&cluster, cluster.leader(), 20);
        assert!(writing.wait() > DECISION_TIME);
    });
}

#[test]
fn highest_priority_leads() {
    let sandbox = stage("leader-priority");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .variable(2, "QUORUMFS_LEADER_PRIORITY", "80")
        .variable(3, "QUORUMFS_LEADER_PRIORITY", "60")
        .start();
    transfer(&cluster, 2, 1).expect(&[200]);
    assert_no_election(&cluster, || sleep(DECISION_TIME));

    // A leader that shuts down picks its successor by priority, too.
    cluster.terminate(1);
    assert_eq!(cluster.leader(), 2);
    cluster.start_node(1);
    cluster.kill(2);
    cluster.leader();
    cluster.start_node(2);
    sleep(DECISION_TIME);
    assert_eq!(cluster.leader(), 2);

    // The nodes share one simulated disk, so all of them see slow flushes. Node 3 forgets that when it
    // restarts.
    let mount = Mount::new(&cluster);
    let machine = machine_of(&cluster, 2);
    machine.set_flush_time(Duration::from_secs(3));
    std::thread::scope(|scope| {
        scope.spawn(|| mount.mkdir("slow").expect("mkdir"));
        sleep(Duration::from_secs(1));
        machine.set_flush_time(Hardware::default().flush_time);
    });
    sleep(Duration::from_secs(5));
    cluster.restart(3);
    transfer(&cluster, 1, 1).expect(&[200]);
    sleep(Duration::from_secs(5));
    cluster.terminate(1);
    assert_no_election(&cluster, || sleep(DECISION_TIME));
    assert_eq!(cluster.leader(), 3);
}

#[test]
fn any_node_accepts_a_transfer_and_explains_a_rejection() {
    let sandbox = stage("leader-transfer");
    let cluster = Cluster::builder(&sandbox)
        .nodes(5)
        .founders(3)
        .for_faults()
        .start();
    let mount = Mount::new(&cluster);
    let (first, followers) = cluster.roles();
    let second = followers[0];
    let third = followers[1];
    let moved = |reply: Reply, from: usize, to: usize| {
        let expected = json!({"leader": to, "previous_leader": from});
        assert_eq!(reply.expect(&[200]).json::<Value>(), expected);
        assert_eq!(cluster.leader(), to);
    };
    moved(transfer(&cluster, third, second), first, second);
    mount.write("file", "content").expect("write");
    assert_no_election(&cluster, || {
        moved(transfer(&cluster, first, second), second, second)
    });

    cluster.start_node(4);
    wait_for("node 4 is a learner", DECISION_TIME, || {
        cluster.membership(second).is_ok_and(|members| members.len() == 4)
    });
    cluster.kill(third);
    assert_no_election(&cluster, || {
        assert_rejected(transfer(&cluster, first, 9), "there is no member in slot 9");
        assert_rejected(transfer(&cluster, first, 4), "node 4 is a learner");
        assert_rejected(transfer(&cluster, first, third), "it does not respond");
        cluster
            .http(first)
            .post(ROUTE, r#"{"slot": "one"}"#)
            .expect(&[400]);
    });
    moved(cluster.http(second).post(ROUTE, ""), second, first);
    assert_eq!(mount.read("file").expect("read"), b"content");
}
