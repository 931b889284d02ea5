//! A member that responds but makes no progress counts as failed.

use std::time::{Duration, Instant};

use quorumfs_machines::Link;
use quorumfs_tests::Cluster;

use super::deletion::health;
use super::stage::{machine_of, stage, wait_slowly};

#[test]
fn leader_without_large_packets_steps_down() {
    let sandbox = stage("progress-packets");
    let cluster = Cluster::start(&sandbox);
    let (leader, followers) = cluster.roles();
    let set_port = |packet_bytes_max| {
        for follower in &followers {
            let link = Link {
                packet_bytes_max,
                ..Link::default()
            };
            machine_of(&cluster, leader).set_link(machine_of(&cluster, *follower), link);
        }
    };
    set_port(4000);
    let began = Instant::now();
    cluster.http(leader).post("/upload/small", "x").expect(&[201]);
    wait_slowly("another node leads", || cluster.leader() != leader);
    assert!(began.elapsed() < Duration::from_secs(40));
    cluster
        .http(followers[0])
        .post("/upload/large", vec![1; 4 << 20])
        .expect(&[201]);
    wait_slowly("the status names the cause", || {
        let health = health(&cluster, followers[0]);
        health.contains("check the MTU")
            && health.contains("warning: the next node failure may stop the cluster")
    });
    set_port(usize::MAX);
    wait_slowly("the cluster heals", || {
        health(&cluster, leader).contains("can lose 1 node")
    });
}
