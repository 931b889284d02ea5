//! P6: a node that dies, stalls, slows down or is partitioned in the middle of a chain, or as a relay,
//! costs no data and no long pause.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use futures::future::join_all;
use nix::sys::signal::Signal;
use quorumfs_tests::Cluster;
use quorumfs_tests::environment::{HANG, wait_for};

use super::lan::{Lan, MIB, link_time};
use super::stage::{machine_of, set_cut, stage};

const PAUSE_MAX: Duration = Duration::from_secs(3);
/// A node that still makes progress takes longer to recognize than a silent one. Waiting for its link would
/// take 25 s.
const SLOWDOWN_PAUSE_MAX: Duration = Duration::from_secs(5);
const FILE_BYTES: usize = 2 * MIB;
const WRITERS: u32 = 3;

/// Keeps several writers busy, so that chunks travel along chains, and lets `strike` hit each follower in
/// turn and `heal` undo it. That may delay a file by `delay_max`.
fn writes_outlast(
    name: &str,
    delay_max: Duration,
    strike: impl Fn(&Cluster, usize),
    heal: impl Fn(&Cluster, usize),
) {
    let sandbox = stage(name);
    for nodes in [3, 5] {
        let cluster = Cluster::builder(&sandbox)
            .name(&format!("of-{nodes}"))
            .nodes(nodes)
            .start();
        let lan = Lan::new(&cluster, 1);
        lan.shape(100, 0);
        for follower in cluster.followers().into_iter().take(2) {
            let is_over = Arc::new(AtomicBool::new(false));
            let stop = Arc::clone(&is_over);
            let job = lan.start(0, async move |mount| {
                let write = async |writer| {
                    let mut written = Vec::new();
                    while !stop.load(Ordering::Relaxed) {
                        let value = written.len() as u32 * WRITERS + writer;
                        let began = Instant::now();
                        let path = format!("/{follower}-{value}");
                        mount.create(&path, value, FILE_BYTES).await.expect("write");
                        written.push((path, value, began.elapsed()));
                    }
                    written
                };
                join_all((1..=WRITERS).map(write)).await.concat()
            });
            sleep(Duration::from_millis(1_200));
            strike(&cluster, follower);
            sleep(PAUSE_MAX + Duration::from_millis(500));
            is_over.store(true, Ordering::Relaxed);
            let written = job.wait();
            let longest = written
                .iter()
                .map(|(_, _, took)| *took)
                .max()
                .expect("some files");
            eprintln!(
                "measured: {nodes} nodes, node {follower}: {} files, the longest took {longest:?}",
                written.len()
            );
            assert!(
                longest <= delay_max + link_time(100, WRITERS as usize * FILE_BYTES),
                "{nodes} nodes, node {follower}: {longest:?}"
            );
            heal(&cluster, follower);
            cluster.wait_ready();
            cluster.wait_at_rest();
            let check = lan.start(0, async move |mount| {
                for (path, value, _) in written {
                    assert_eq!(mount.read(&path).await, Ok(vec![value]), "{path}");
                }
            });
            check.wait();
        }
    }
}

#[test]
fn p6_writes_outlast_a_forwarder_that_dies() {
    writes_outlast(
        "chains-death",
        PAUSE_MAX,
        |cluster, slot| cluster.kill(slot),
        |cluster, slot| cluster.start_node(slot),
    );
}

#[test]
fn p6_writes_outlast_a_forwarder_that_stalls() {
    writes_outlast(
        "chains-stall",
        PAUSE_MAX,
        |cluster, slot| cluster.signal(slot, Signal::SIGSTOP),
        |cluster, slot| cluster.signal(slot, Signal::SIGCONT),
    );
}

#[test]
fn p6_writes_outlast_a_forwarder_that_cannot_reach_the_other_followers() {
    let cut = |is_cut| {
        move |cluster: &Cluster, slot| {
            for other in cluster.followers().into_iter().filter(|other| *other != slot) {
                set_cut(machine_of(cluster, slot), machine_of(cluster, other), is_cut);
            }
        }
    };
    writes_outlast("chains-cut", PAUSE_MAX, cut(true), cut(false));
}

#[test]
fn p6_writes_outlast_a_forwarder_whose_link_gets_slow() {
    let limit = |mbit: u64| {
        move |cluster: &Cluster, slot| machine_of(cluster, slot).set_bandwidth(Some(mbit * 1_000_000))
    };
    writes_outlast("chains-slow", SLOWDOWN_PAUSE_MAX, limit(2), limit(100));
}

#[test]
fn a_long_write_leaves_its_only_forwarder_when_that_gets_slow() {
    const MBIT: u64 = 40;
    const BYTES: usize = 240 * MIB;
    let sandbox = stage("chains-long");
    let cluster = Cluster::start(&sandbox);
    let lan = Lan::new(&cluster, 1);
    lan.shape(MBIT, 0);
    let job = lan.write(0, "file", 1, BYTES);
    // Longer than the leader remembers the speed of a link that it does not use.
    sleep(Duration::from_secs(40));
    let followers = cluster
        .followers()
        .into_iter()
        .map(|slot| machine_of(&cluster, slot));
    let forwarder = followers.max_by_key(|machine| machine.sent_bytes());
    forwarder.expect("a follower").set_bandwidth(Some(2_000_000));
    let took = job.wait();
    assert!(
        took <= link_time(MBIT, BYTES).mul_f64(1.05) + SLOWDOWN_PAUSE_MAX,
        "{took:?}"
    );
}

#[test]
fn p6_mount_follows_replaced_members() {
    let sandbox = stage("chains-members");
    let cluster = Cluster::builder(&sandbox).nodes(4).founders(1).start();
    let mount = super::mount::Mount::at_addresses(vec![cluster.grpc_address(1).to_string()]);
    let write = |name: &str| {
        let began = Instant::now();
        mount.write(name, vec![7; MIB]).expect("write");
        assert!(began.elapsed() <= PAUSE_MAX, "{name}: {:?}", began.elapsed());
    };
    write("alone");
    [2, 3].into_iter().for_each(|slot| cluster.start_node(slot));
    cluster.wait_voters(&[1, 2, 3], HANG);
    cluster.kill(1);
    write("grown");
    let founder = cluster.grpc_address(1);
    let usual = cluster.command(4);
    let mut joining = Command::new(usual.get_program());
    joining.args(usual.get_args().map(|word| {
        if word == founder {
            cluster.grpc_address(2).as_ref()
        } else {
            word
        }
    }));
    joining.env("QUORUMFS_NTP", "none");
    cluster.start_node_by(4, joining);
    wait_for("node 4 is a learner", HANG, || {
        cluster.membership(2).is_ok_and(|members| members.len() == 4)
    });
    cluster
        .http(2)
        .post("/membership/remove", r#"{"slots": [1]}"#)
        .expect(&[200, 202]);
    cluster.wait_voters(&[2, 3, 4], HANG);
    cluster.kill(cluster.leader());
    write("replaced");
    assert_eq!(mount.read("alone"), Ok(vec![7; MIB]));
    mount.unmount();
}

#[test]
fn p6_writes_outlast_a_relay_that_returns_just_in_time() {
    let sandbox = stage("chains-return");
    let cluster = Cluster::builder(&sandbox).nodes(5).start();
    let lan = Lan::new(&cluster, 1);
    lan.shape(100, 10);
    let mut longest = Duration::ZERO;
    for (round, away_ms) in (700..=1_400).step_by(50).enumerate() {
        let is_over = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_over);
        let job = lan.start(0, async move |mount| {
            let write = async |writer| {
                let mut longest = Duration::ZERO;
                while !stop.load(Ordering::Relaxed) {
                    let began = Instant::now();
                    let path = format!("/{round}-{writer}");
                    mount.create(&path, writer, MIB / 4).await.expect("write");
                    longest = longest.max(began.elapsed());
                    mount.remove(&path).await.expect("unlink");
                    tokio::time::sleep(Duration::from_millis(150)).await;
                }
                longest
            };
            join_all((1..=WRITERS).map(write))
                .await
                .into_iter()
                .max()
                .expect("writers")
        });
        let slot = cluster.followers()[round % 4];
        let others = cluster.slots().filter(|other| *other != slot);
        let others = Vec::from_iter(
            others
                .map(|other| machine_of(&cluster, other))
                .chain(lan.clients.clone()),
        );
        for (is_cut, first_ms) in [(true, 1_000), (false, away_ms)] {
            sleep(Duration::from_millis(first_ms));
            others
                .iter()
                .for_each(|other| set_cut(machine_of(&cluster, slot), *other, is_cut));
        }
        sleep(PAUSE_MAX);
        is_over.store(true, Ordering::Relaxed);
        let took = job.wait();
        eprintln!("measured: away for {away_ms} ms, the longest write took {took:?}");
        longest = longest.max(took);
        // The mount avoids a relay that has failed.
        sleep(Duration::from_secs(11));
    }
    assert!(longest <= PAUSE_MAX, "{longest:?}");
}
