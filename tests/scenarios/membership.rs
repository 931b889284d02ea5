//! P7: the cluster keeps working without intervention while nodes are wiped, added and removed.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorumfs_tests::environment::{Finally, HANG, wait_for};
use quorumfs_tests::healing::{ask, assert_same_metadata, assert_served, upload};
use quorumfs_tests::{Cluster, Random, Stopwatch};
use serde_json::Value;

use super::mount::Mount;
use super::stage::stage;

/// How long a change of members may take.
const CHANGE_LIMIT: Duration = Duration::from_secs(60);

#[test]
fn p7_one_three_five_three_nodes_under_load() {
    let sandbox = stage("p7-grow");
    let mut random = Random::announced();
    let cluster = Cluster::builder(&sandbox).nodes(5).founders(1).start();
    let mount = Mount::new(&cluster);
    let stop = AtomicBool::new(false);
    let first = random.number() % 1_000_000;
    let content = |number: u64| Random::seeded(number).bytes(1 + (first + number * 7919) as usize % 300_000);
    let written = std::thread::scope(|scope| {
        let work = |worker: u64| {
            let mount = &mount;
            let stop = &stop;
            move || {
                mount.mkdir(worker).expect("mkdir");
                let mut number = 0;
                while !stop.load(Ordering::Relaxed) {
                    let path = format!("{worker}/{number}");
                    mount.write(&path, content(number)).expect("write");
                    mount
                        .at(path, async |files, path| {
                            files.rename(path, &format!("{path}-done")).await
                        })
                        .expect("rename");
                    std::thread::sleep(Duration::from_millis(100));
                    number += 1;
                }
                number
            }
        };
        let workers: Vec<_> = (0..3).map(|worker| scope.spawn(work(worker))).collect();
        let tell = Finally(|| stop.store(true, Ordering::Relaxed));
        let change = |what: &str, voters: &[usize], act: &dyn Fn()| {
            let start = Instant::now();
            act();
            cluster.wait_voters(voters, CHANGE_LIMIT);
            eprintln!("measured: {what} after {:?}", start.elapsed());
            std::thread::sleep(Duration::from_secs(2));
        };
        change("1 to 3", &[1, 2, 3], &|| {
            [2, 3].into_iter().for_each(|slot| cluster.start_node(slot))
        });
        change("3 to 5", &[1, 2, 3, 4, 5], &|| {
            [4, 5].into_iter().for_each(|slot| cluster.start_node(slot))
        });
        // The oldest members leave, which usually includes the leader.
        change("5 to 3", &[3, 4, 5], &|| {
            let reply = cluster.http(2).post("/membership/remove", r#"{"slots": [1, 2]}"#);
            reply.expect(&[200, 202]);
        });
        for slot in [1, 2] {
            cluster.terminate(slot);
        }
        std::thread::sleep(Duration::from_secs(2));
        drop(tell);
        workers
            .into_iter()
            .map(|worker| {
                worker
                    .join()
                    .unwrap_or_else(|cause| std::panic::resume_unwind(cause))
            })
            .collect::<Vec<u64>>()
    });
    eprintln!("measured: files written meanwhile: {written:?}");
    assert!(written.iter().all(|count| *count > 10), "{written:?}");
    cluster.wait_at_rest();
    for slot in [3, 4, 5] {
        let recovery = cluster.recovery_status(slot).expect("recovery status");
        assert!(
            recovery.missing_chunks == 0 && recovery.held_chunks >= recovery.referenced_chunks,
            "node {slot}: {recovery:?}"
        );
    }
    for (worker, count) in written.iter().enumerate() {
        assert_eq!(mount.list(worker).len() as u64, *count);
        for number in 0..*count {
            let path = format!("{worker}/{number}-done");
            assert!(mount.read(&path).expect(&path) == content(number), "{path}");
        }
    }
    mount.unmount();
    assert_same_metadata(&cluster);
}

#[test]
fn p7_a_node_takes_the_place_of_another() {
    let sandbox = stage("p7-replace");
    let cluster = Cluster::builder(&sandbox).nodes(5).founders(3).start();
    cluster
        .http(1)
        .post("/upload/letter", vec![7; 3 << 20])
        .expect(&[201]);
    cluster.start_node(4);
    wait_for("node 4 is a learner", CHANGE_LIMIT, || {
        let members = cluster.membership(2).unwrap_or_default();
        members.iter().any(|member| member.slot == 4)
    });
    cluster
        .http(2)
        .post("/membership/remove", r#"{"slots": [1]}"#)
        .expect(&[200, 202]);
    cluster.wait_voters(&[2, 3, 4], CHANGE_LIMIT);
    cluster.kill(1);
    cluster.kill(2);
    cluster.start_node(2);
    let reply = cluster.http(4).get("/download/letter").expect(&[200]);
    assert_eq!(reply.body, vec![7; 3 << 20]);
}

#[test]
fn a_mistyped_slot_does_not_evict_a_node_that_restarts() {
    let sandbox = stage("mistyped-slot");
    let cluster = Cluster::builder(&sandbox).nodes(4).founders(3).start();
    let members = cluster.membership(cluster.leader());
    // The fourth machine, with its own addresses and directory, but as slot 3.
    let start_new = |more: &[&str]| {
        let meant = cluster.command(4);
        let mut command = Command::new(meant.get_program());
        command
            .args(["--slot", "3"])
            .args(meant.get_args().skip(2))
            .args(more);
        command.envs(meant.get_envs().filter_map(|(name, value)| Some((name, value?))));
        cluster.start_node_by(4, command);
    };
    let is_whole = |status: &Value| {
        status["health"]["sentence"] == "Healthy: 3 of 3 nodes are reachable; the cluster can lose 1 node."
    };
    cluster.kill(3);
    start_new(&[]);
    wait_for("both ways on are named", HANG, || {
        cluster
            .log(4)
            .lines()
            .any(|line| line.contains("another slot") && line.contains("--replace"))
    });
    cluster.start_node(3);
    wait_for("node 3 is back", HANG, || {
        cluster.status(3).is_ok() && is_whole(&ask(&cluster, 3, "/status"))
    });
    assert_eq!(cluster.membership(cluster.leader()), members);

    cluster.kill(4);
    cluster.kill(3);
    start_new(&["--replace"]);
    let new = cluster.http(4).address();
    wait_for("the new node has the slot", CHANGE_LIMIT, || {
        let status = ask(&cluster, 1, "/status");
        let members = status["members"].as_array().expect("a list");
        is_whole(&status) && members.iter().any(|member| member["http_address"] == new)
    });
}

#[test]
fn p7_a_removal_that_takes_long_goes_on_by_itself() {
    let sandbox = stage("p7-removal");
    let mut random = Random::announced();
    let cluster = Cluster::builder(&sandbox).nodes(5).start();
    let files = upload(&cluster, 1, "f", (0..30).map(|_| 300_000), &mut random);
    cluster.wait_at_rest();
    let (leader, followers) = cluster.roles();
    let (away, leaving) = followers.split_at(2);
    away.iter().for_each(|slot| cluster.kill(*slot));
    // Of the three remaining nodes, only the leader can confirm that it holds all chunks.
    let start = Instant::now();
    let remove = || {
        cluster
            .http(leaving[0])
            .post("/membership/remove", format!(r#"{{"slots": {leaving:?}}}"#))
    };
    let view: Value = remove().expect(&[202]).json();
    eprintln!(
        "measured: answered after {:?}: {}",
        start.elapsed(),
        view["removal"]
    );
    let says = |view: &Value, what: &str| view["removal"].as_str().is_some_and(|text| text.contains(what));
    assert!(
        says(&view, "no majority") && says(&view, "repeat the request"),
        "{view}"
    );
    assert!(says(&ask(&cluster, leader, "/membership"), "no majority"));
    // An invalid request does not replace the pending removal.
    let refused = cluster
        .http(leader)
        .post("/membership/remove", r#"{"slots": [9]}"#)
        .expect(&[409]);
    assert!(
        refused.text().contains("no member in slot 9"),
        "{}",
        refused.text()
    );
    assert!(says(&ask(&cluster, leader, "/membership"), "no majority"));

    away.iter().for_each(|slot| cluster.start_node(*slot));
    let start = Instant::now();
    let mut remain = vec![leader, away[0], away[1]];
    remain.sort_unstable();
    let mut leads = leader;
    wait_for("the others are out", CHANGE_LIMIT, || {
        // A pending removal is lost when the leader changes, and the caller has been told to retry.
        if std::mem::replace(&mut leads, cluster.leader()) != leads {
            remove();
        }
        let members = cluster.membership(leads).unwrap_or_default();
        members
            .iter()
            .map(|member| member.slot)
            .eq(remain.iter().copied())
    });
    cluster.wait_voters(&remain, CHANGE_LIMIT);
    eprintln!(
        "measured: they are out {:?} after the others are back",
        start.elapsed()
    );
    // The reported members come from the latest log entry. The removal is complete only when that entry is
    // committed.
    wait_for("the removal is over", CHANGE_LIMIT, || {
        ask(&cluster, leader, "/membership")["removal"].is_null()
    });
    leaving.iter().for_each(|slot| {
        cluster.terminate(*slot);
    });
    cluster.wait_at_rest();
    for slot in remain {
        let recovery = cluster.recovery_status(slot).expect("recovery status");
        assert!(
            recovery.missing_chunks == 0 && recovery.held_chunks == recovery.referenced_chunks,
            "node {slot}: {recovery:?}"
        );
        assert_served(&cluster, slot, &files);
    }
}

#[test]
fn p7_a_learner_leaves_at_once_though_a_voter_is_away() {
    let sandbox = stage("p7-learner");
    let mut random = Random::announced();
    let cluster = Cluster::builder(&sandbox).nodes(4).founders(3).start();
    upload(&cluster, 1, "f", (0..5).map(|_| 300_000), &mut random);
    cluster.start_node(4);
    let leader = cluster.leader();
    let members = || cluster.membership(leader).map_or(0, |members| members.len());
    wait_for("the fourth is a learner", CHANGE_LIMIT, || members() == 4);
    let away = (1..=3).find(|slot| *slot != leader).expect("three voters");
    cluster.kill(away);
    let start = Instant::now();
    let reply = cluster
        .http(leader)
        .post("/membership/remove", r#"{"slots": [4]}"#);
    let view: Value = reply.expect(&[200]).json();
    eprintln!("measured: out after {:?}", start.elapsed());
    assert_eq!(view["removal"], Value::Null, "{view}");
    assert!(start.elapsed() < HANG, "nobody's content had to be waited for");
    cluster.wait_voters(&[1, 2, 3], CHANGE_LIMIT);
}

#[test]
fn changes_that_cannot_be_are_refused_in_words() {
    let sandbox = stage("p7-refused");
    let cluster = Cluster::builder(&sandbox).start();
    let refused = |path: &str, body: &str, status: u16, says: &str| {
        let reply = cluster.http(1).post(path, body).expect(&[status]);
        assert!(reply.text().contains(says), "{path} {body}: {}", reply.text());
    };
    refused("/membership/remove", "{", 400, "the body is not valid");
    refused("/membership/remove", &" ".repeat(100 << 10), 413, "length limit");
    refused("/membership/remove", r#"{"slots": []}"#, 400, "at least one");
    refused(
        "/membership/remove",
        r#"{"slots": [9]}"#,
        409,
        "no member in slot 9",
    );
    refused(
        "/membership/remove",
        r#"{"slots": [1, 2, 3]}"#,
        409,
        "no node that stores data",
    );
    refused("/membership/add", r#"{"address": "x"}"#, 400, "grpc_address");
    refused("/membership/add", r#"{"grpc_address": ""}"#, 400, "HOST:PORT");
    let nobody = sandbox.address();
    refused(
        "/membership/add",
        &format!(r#"{{"grpc_address": "{nobody}"}}"#),
        422,
        "no node is reachable",
    );
    // Adding a live member changes nothing.
    let own = cluster.grpc_address(2).to_string();
    cluster
        .http(3)
        .post("/membership/add", format!(r#"{{"grpc_address": "{own}"}}"#))
        .expect(&[202]);
    cluster.wait_voters(&[1, 2, 3], HANG);
}

#[test]
fn p7_wiped_node_never_votes_alone() {
    let sandbox = stage("p7-wiped");
    let cluster = Cluster::start(&sandbox);
    cluster.http(1).post("/upload/file", "kept").expect(&[201]);
    let [wiped, away] = cluster.followers()[..] else {
        panic!("two followers")
    };
    cluster.kill(wiped);
    cluster.kill(away);
    fs::remove_dir_all(cluster.data_directory(wiped)).expect("wipe the data folder");
    cluster.start_node(wiped);
    wait_for("it answers", HANG, || cluster.status(wiped).is_ok());
    // The wiped node and the survivor must not form a quorum, or writes acknowledged with the third node
    // could be lost.
    let why = "it must rejoin before it votes";
    cluster.wait_log(wiped, why, Duration::from_secs(30));
    let status = |slot| cluster.status(slot).expect("a node that runs answers");
    wait_for(
        "the one that is left sees no quorum",
        Duration::from_secs(30),
        || cluster.running().into_iter().all(|slot| !status(slot).writable),
    );
    // Ten times as long as an election takes.
    let alone = Stopwatch::start();
    while alone.elapsed() < Duration::from_secs(6) {
        for slot in cluster.running() {
            let status = status(slot);
            assert!(
                !status.writable,
                "node {slot} found a quorum with the wiped one: {status:?}"
            );
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let reason = status(wiped).reason.unwrap_or_default();
    assert!(reason.contains(why), "its status says {reason:?}");
    cluster.start_node(away);
    cluster.wait_voters(&[1, 2, 3], Duration::from_secs(30));
    for slot in cluster.slots() {
        assert_eq!(
            cluster.http(slot).get("/upload/file").expect(&[200]).text(),
            "kept"
        );
    }
}

#[test]
fn a_data_folder_of_another_cluster_is_refused() {
    let sandbox = stage("bad-cluster");
    let ours = Cluster::start(&sandbox);
    ours.http(1).post("/upload/ours", "ours").expect(&[201]);
    let foreign = {
        let other = Cluster::builder(&sandbox).name("other").start();
        other.http(1).post("/upload/theirs", "theirs").expect(&[201]);
        other.wait_at_rest();
        other.kill_all();
        other.data_directory(3).to_path_buf()
    };
    ours.kill(3);
    let own = ours.data_directory(3).to_path_buf();
    let aside = sandbox.path("aside");
    fs::rename(&own, &aside).expect("put the own folder aside");
    fs::rename(&foreign, &own).expect("put the foreign folder there");
    ours.start_node(3);
    let line = ours.wait_log(
        3,
        "this node's data directory belongs to cluster",
        Duration::from_secs(30),
    );
    eprintln!("said: {line}");
    // The node has not joined, so it cannot form a quorum with one other node.
    ours.kill(2);
    std::thread::sleep(Duration::from_secs(3));
    let reply = ours.http(1).post("/upload/file", "x").expect(&[503]);
    assert!(!reply.text().is_empty());
    ours.start_node(2);
    if ours.ended(3).is_none() {
        ours.kill(3);
    } else {
        ours.wait_ended(3, HANG);
    }
    fs::remove_dir_all(&own).expect("remove the foreign folder");
    fs::rename(&aside, &own).expect("put the own folder back");
    ours.start_node(3);
    ours.wait_ready();
    assert_eq!(ours.http(3).get("/upload/ours").expect(&[200]).text(), "ours");
    ours.http(3).get("/upload/theirs").expect(&[404]);
}
