//! Reachability, clock skew and readiness, as an administrator or a load balancer sees them.

use std::time::{Duration, UNIX_EPOCH};

use quorumfs_machines::Link;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::health::{health, not_ready, texts, wait_healthy};
use quorumfs_tests::{Cluster, Random, Stopwatch, wait_until};
use serde_json::Value;

use super::mount::Mount;
use super::stage::{machine_of, set_cut, stage};

/// Frequent probes keep the detection time short.
const QUICK: [&str; 2] = ["--probe-interval-ms", "300"];

/// Returns the entry for node `slot` in one of the lists of `report` (`peers` or `nodes`).
fn entry(report: &Value, list: &str, slot: usize) -> Value {
    let entries = report[list].as_array().expect("a list");
    let found = entries.iter().find(|entry| entry["slot"] == slot);
    found.cloned().unwrap_or_else(|| panic!("no {slot} in {report}"))
}

#[test]
fn dead_node_is_reported_until_back() {
    let sandbox = stage("health-dead");
    // Use the default probe interval.
    let cluster = Cluster::start(&sandbox);
    wait_healthy(&cluster, HANG);
    let report = wait_until("the views of all have come", HANG, || {
        Some(health(&cluster, 1)).filter(|report| {
            report["healthy"] == true
                && !report["views"][2].is_null()
                && entry(report, "peers", 2)["failures_in_row"] == 0
        })
    });
    assert_eq!(report["probe_interval_ms"], 5000);
    assert!(texts(&report["problems"]).is_empty(), "{report}");
    assert_eq!(report["views"].as_array().map(Vec::len), Some(3), "{report}");
    let peer = entry(&report, "peers", 2);
    assert_eq!(
        (&peer["state"], &peer["failures_in_row"]),
        (&"healthy".into(), &0.into())
    );
    for time in ["last_us", "mean_us", "p99_us"] {
        let time = peer["response"][time].as_u64().expect("a time");
        assert!((1..2_000_000).contains(&time), "{peer}");
    }
    assert!(
        peer["clock_ahead_us"].as_i64().expect("a clock").abs() < 500_000,
        "{peer}"
    );
    println!("response times: {}", peer["response"]);

    let dead = cluster.followers()[0];
    let lives = cluster.running().into_iter().filter(|slot| *slot != dead);
    let lives: Vec<usize> = lives.collect();
    cluster.kill(dead);
    let begun = Stopwatch::start();
    for slot in &lives {
        wait_for("the dead node is unhealthy", HANG, || {
            entry(&health(&cluster, *slot), "peers", dead)["state"] == "unhealthy"
        });
    }
    println!("named after {:?}", begun.elapsed());
    assert!(begun.elapsed() < HANG);
    for slot in &lives {
        // The other node's view arrives with the next probe.
        let problems = wait_until("the merged view says so in words", HANG, || {
            let report = health(&cluster, *slot);
            let merged = entry(&report, "nodes", dead)["state"] == "unhealthy";
            merged.then(|| (texts(&report["problems"]), texts(&report["partitions"])))
        });
        assert!(
            problems.0[0].starts_with(&format!("node {dead} is unhealthy: no node reaches it")),
            "{problems:?}"
        );
        assert!(problems.1.is_empty(), "death is not a partition: {problems:?}");
        assert_eq!(cluster.http(*slot).get("/healthz").status, 200);
        wait_for("two of three are a quorum", HANG, || {
            not_ready(&cluster, *slot).is_none()
        });
        cluster.wait_log(*slot, "node is unhealthy", HANG);
    }
    cluster.start_node(dead);
    cluster.wait_ready();
    let begun = Stopwatch::start();
    wait_healthy(&cluster, HANG);
    println!("healthy again {:?} after it was back", begun.elapsed());
    for slot in lives {
        let told = |text: &str| cluster.log(slot).matches(text).count();
        cluster.wait_log(slot, "node is healthy again", HANG);
        assert_eq!(
            (told("node is unhealthy"), told("node is healthy again")),
            (1, 1),
            "told once"
        );
    }
}

/// Kills two of three nodes, checks the survivor's report, and restarts them.
fn the_last_one_says_why(cluster: &Cluster, last: usize) {
    let killed: Vec<usize> = cluster.slots().filter(|slot| *slot != last).collect();
    killed.iter().for_each(|slot| cluster.kill(*slot));
    let begun = Stopwatch::start();
    let why = wait_until("/readyz of the last node is 503", HANG, || {
        not_ready(cluster, last).filter(|why| killed.iter().all(|slot| why.contains(&format!("node {slot}"))))
    });
    println!("/readyz after {:?}: {why}", begun.elapsed());
    let status = wait_until("/status of the last node says why", HANG, || {
        cluster.status(last).ok().filter(|status| {
            let named = |slot: &usize| {
                let reason = status.reason.as_deref().unwrap_or_default();
                reason.contains(&format!("node {slot}"))
            };
            !status.writable && killed.iter().all(named)
        })
    });
    println!("/status after {:?}: {:?}", begun.elapsed(), status.reason);
    assert!(begun.elapsed() < HANG, "{:?}", begun.elapsed());
    assert_eq!(
        cluster.http(last).get("/healthz").status,
        200,
        "the process serves"
    );

    killed.iter().for_each(|slot| cluster.start_node(*slot));
    cluster.leader();
    let begun = Stopwatch::start();
    for slot in cluster.slots() {
        wait_for("ready after the return", HANG, || {
            cluster
                .http(slot)
                .try_get("/readyz")
                .is_ok_and(|reply| reply.status == 200)
        });
    }
    println!("all ready {:?} after the return", begun.elapsed());
    let path = format!("/upload/after-{last}");
    cluster.http(last).post(&path, "back").expect(&[201]);
    for slot in cluster.slots() {
        assert_eq!(cluster.http(slot).get(&path).expect(&[200]).body, b"back");
    }
}

#[test]
fn without_a_quorum_the_last_node_says_why() {
    let sandbox = stage("health-quorum");
    let cluster = Cluster::start(&sandbox);
    for slot in cluster.slots() {
        wait_for("ready", HANG, || not_ready(&cluster, slot).is_none());
    }
    the_last_one_says_why(&cluster, cluster.leader());
    cluster.wait_ready();
    the_last_one_says_why(&cluster, cluster.followers()[0]);
}

#[test]
fn waiting_node_is_alive_but_unready() {
    let sandbox = stage("health-waits");
    let cluster = Cluster::builder(&sandbox).build();
    cluster.start_node(1);
    wait_for("it serves", HANG, || cluster.http(1).try_get("/healthz").is_ok());
    assert_eq!(cluster.http(1).get("/healthz").status, 200);
    let why = not_ready(&cluster, 1).expect("it is not ready");
    println!("{why}");
    cluster.http(1).get("/health/status").expect(&[503]);
}

#[test]
fn idle_single_node_stays_healthy() {
    let sandbox = stage("health-single");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    wait_for("ready", HANG, || not_ready(&cluster, 1).is_none());
    // Wait more than twice the maximum election timeout. A leader that has heard from neither follower by
    // then has lost its quorum.
    std::thread::sleep(Duration::from_secs(4));
    assert_eq!(not_ready(&cluster, 1), None);
    assert!(cluster.status(1).expect("it answers").writable);
    assert_eq!(health(&cluster, 1)["healthy"], true);
}

/// Nodes die and return at random moments, and often just when another has returned.
#[test]
fn deaths_and_restarts_are_no_partitions() {
    let sandbox = stage("health-no-partition");
    let cluster = Cluster::start(&sandbox);
    let mut random = Random::announced();
    for _ in 0..24 {
        let slot = 1 + random.below(3) as usize;
        if cluster.running().contains(&slot) {
            cluster.kill(slot);
        } else {
            cluster.start_node(slot);
        }
        for _ in 0..1 + random.below(25) {
            std::thread::sleep(Duration::from_secs(1));
            for observer in cluster.running() {
                let reply = cluster.http(observer).try_get("/health/status");
                if let Some(reply) = reply.ok().filter(|reply| reply.status == 200) {
                    let report: Value = reply.json();
                    assert!(texts(&report["partitions"]).is_empty(), "{report}");
                }
            }
        }
    }
}

#[test]
fn partitions_are_named_with_their_direction_by_every_node() {
    let sandbox = stage("health-partition");
    let cluster = Cluster::builder(&sandbox).arguments(&QUICK).start();
    wait_healthy(&cluster, HANG);
    let followers = cluster.followers();
    let (a, b) = (followers[0], followers[1]);
    let third = cluster
        .slots()
        .find(|slot| !followers.contains(slot))
        .expect("three nodes");
    let all_say = |what: &dyn Fn(&[String]) -> bool| {
        for slot in cluster.slots() {
            let begun = Stopwatch::start();
            loop {
                let report = health(&cluster, slot);
                if what(&texts(&report["partitions"])) {
                    break;
                }
                assert!(begun.elapsed() < HANG, "node {slot} does not see it: {report}");
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    };
    // Calls from a to b do not arrive.
    let cuts = |from: usize, to: usize| {
        let link = Link {
            refuses: true,
            ..Link::default()
        };
        machine_of(&cluster, from).set_link(machine_of(&cluster, to), link);
    };
    cuts(a, b);
    let words = format!("one-way partition: node {b} reaches node {a}, but node {a} does not reach node {b}");
    all_say(&|partitions| partitions == [words.clone()]);
    let report = health(&cluster, third);
    assert_eq!(entry(&report, "nodes", b)["state"], "disputed", "{report}");
    println!("{words}");
    // And the other way too.
    cuts(b, a);
    let (low, high) = (a.min(b), a.max(b));
    let words =
        format!("node {low} and node {high} do not reach each other, though node {third} reaches both");
    all_say(&|partitions| partitions.len() == 1 && partitions[0].starts_with(&words));
    println!("{words}");
    wait_for("it reaches the leader, and the leader a quorum", HANG, || {
        not_ready(&cluster, a).is_none()
    });
    set_cut(machine_of(&cluster, a), machine_of(&cluster, b), false);
    wait_healthy(&cluster, HANG);
}

#[test]
fn a_leader_whose_clock_leaps_ahead_does_not_stamp_with_it() {
    let sandbox = stage("health-leap");
    let cluster = Cluster::builder(&sandbox).arguments(&QUICK).start();
    let (cluster, mount) = (&cluster, Mount::new(&cluster));
    wait_healthy(cluster, HANG);
    let stamp = |name: &str| {
        mount.mkdir(name).expect("mkdir");
        mount.stat(name).expect("stat").ctime
    };
    let stamped_ahead =
        |name| stamp(name).seconds - UNIX_EPOCH.elapsed().expect("after 1970").as_secs() as i64;
    assert!(stamped_ahead("before").abs() <= 1);
    let leader = cluster.leader();
    let set_shift = |shift_s| machine_of(cluster, leader).set_clock_error(shift_s);
    set_shift(3600);
    // Timestamps are correct from the first command, before any probe could detect the clock error.
    let ahead = stamped_ahead("at-once");
    assert!(ahead.abs() <= 60, "stamped {ahead} s ahead");
    let problem = wait_until("health names the clock", HANG, || {
        let problems = texts(&health(cluster, leader)["clock_problems"]);
        problems
            .into_iter()
            .find(|problem| problem.contains("does not use its clock"))
    });
    println!("{problem}");
    cluster.wait_log(leader, "is not used for timestamps", HANG);
    let other = cluster.slots().find(|slot| *slot != leader).expect("three nodes");
    wait_for("the others name it too", HANG, || {
        let begins = [3599, 3600].map(|ahead_s| format!("the clock of node {leader} is {ahead_s}."));
        let words = texts(&health(cluster, other)["problems"]);
        let named = |word: &String| begins.iter().any(|begins| word.starts_with(begins));
        words.iter().any(named)
    });
    let ahead = stamped_ahead("later");
    assert!(ahead.abs() <= 60, "stamped {ahead} s ahead");

    // A corrected clock gives normal timestamps. If the clock goes backwards, timestamps continue from the
    // latest one.
    set_shift(0);
    wait_healthy(cluster, HANG);
    assert!(stamped_ahead("corrected").abs() <= 60);
    let before = stamp("last");
    set_shift(-3600);
    let after = stamp("backwards");
    assert!(after > before, "time runs on: {before:?} {after:?}");
    // Timestamps still advance, although slowly.
    std::thread::sleep(Duration::from_secs(1));
    assert!(
        stamp("onwards") > after.plus_nanoseconds(100_000_000),
        "time stands still"
    );
    assert_eq!(cluster.leader(), leader);
}
