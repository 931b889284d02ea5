//! Transfers saturate their links at any bandwidth, and send each byte once per replica.

use std::time::Duration;

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::ask;
use quorumfs_tests::{Cluster, Random};

use super::lan::{Job, Lan, MIB, link_time};
use super::stage::{machine_of, stage};

const REPLICAS: usize = 3;
/// The maximum time of a transfer, as a multiple of what the links need.
const TIME_MAX: f64 = 1.3;
/// With more nodes than replicas, single writes take 1.14 to 1.33 depending on the seed. Their mean must
/// still meet [`TIME_MAX`].
const GROUP_WRITE_TIME_MAX: f64 = 1.4;

/// Asserts that `work` takes at most `time_max` times `needed_time`, and that the machines send at most 1.1
/// times `needed_bytes` until every replica is there. Returns the ratio of the times.
#[track_caller]
fn assert_efficient(
    lan: &Lan,
    what: &str,
    needed_time: Duration,
    time_max: f64,
    needed_bytes: usize,
    work: impl FnOnce() -> Duration,
) -> f64 {
    let before = lan.sent_bytes();
    let time = work().div_duration_f64(needed_time);
    lan.cluster.wait_at_rest();
    let bytes = (lan.sent_bytes() - before) as f64 / needed_bytes as f64;
    eprintln!("measured: {what}: {time:.2} of the time, {bytes:.3} of the bytes");
    assert!(
        time <= time_max,
        "{what} took {time:.2} times what the links need"
    );
    assert!(
        (1.0..=1.1).contains(&bytes),
        "{what} sent {bytes:.3} times the necessary bytes"
    );
    time
}

fn write_and_read_at(mbit: u64, nodes: usize, total_bytes: usize) {
    let sandbox = stage(&format!("links-{mbit}-{nodes}"));
    let cluster = Cluster::builder(&sandbox).nodes(nodes).start();
    let lan = Lan::new(&cluster, 1);
    let time = link_time(mbit, total_bytes);
    let write_time_max = if nodes > REPLICAS {
        GROUP_WRITE_TIME_MAX
    } else {
        TIME_MAX
    };
    let mut writes = Vec::new();
    for (streams, round_trip_ms) in [(1, 0), (12, 40), (12, 0), (1, 40)] {
        lan.shape(mbit, round_trip_ms);
        let name = format!("{streams}-streams-{round_trip_ms}-ms");
        writes.push(assert_efficient(
            &lan,
            &format!("writing {name}"),
            time,
            write_time_max,
            REPLICAS * total_bytes,
            || lan.write(0, &name, streams, total_bytes / streams).wait(),
        ));
        assert_efficient(
            &lan,
            &format!("reading {name}"),
            time,
            TIME_MAX,
            total_bytes,
            || lan.read(0, &name, streams).wait(),
        );
    }
    let mean = writes.iter().sum::<f64>() / writes.len() as f64;
    assert!(
        mean <= TIME_MAX,
        "the writes took {writes:.2?} times what the links need"
    );
}

#[test]
fn links_of_2_mbit_are_filled() {
    write_and_read_at(2, 3, 12 * MIB);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn links_of_10_mbit_are_filled() {
    write_and_read_at(10, 3, 24 * MIB);
}

#[test]
fn links_of_100_mbit_are_filled() {
    write_and_read_at(100, 3, 48 * MIB);
}

#[test]
fn groups_fill_10_mbit_links() {
    write_and_read_at(10, 5, 24 * MIB);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn groups_fill_2_mbit_links() {
    write_and_read_at(2, 5, 24 * MIB);
}

#[test]
fn slow_stream_causes_no_election() {
    let sandbox = stage("links-2-5-write");
    let cluster = Cluster::builder(&sandbox).nodes(5).start();
    let lan = Lan::new(&cluster, 1);
    let term = || {
        ask(&cluster, 1, "/metrics")["raft"]["term"]
            .as_u64()
            .expect("a term")
    };
    let before = term();
    let bytes = 24 * MIB;
    lan.shape(2, 0);
    assert_efficient(
        &lan,
        "writing",
        link_time(2, bytes),
        TIME_MAX,
        REPLICAS * bytes,
        || lan.write(0, "file", 1, bytes).wait(),
    );
    assert_eq!(term(), before);
}

#[test]
fn relays_get_each_chunk_once() {
    let sandbox = stage("links-slow-uplink");
    let cluster = Cluster::builder(&sandbox).nodes(5).start();
    let lan = Lan::new(&cluster, 1);
    let client = lan.clients[0];
    client.set_bandwidth(Some(1_000_000));
    lan.write(0, "file", 1, 12 * MIB).wait();
    let bytes = client.sent_bytes() as f64 / (12 * MIB) as f64;
    assert!((1.0..1.05).contains(&bytes), "{bytes:.3}");
}

#[test]
fn writers_exceed_leader_link() {
    let sandbox = stage("links-relays");
    let link_times = |name: &str, arguments: &[&str]| {
        let cluster = Cluster::builder(&sandbox)
            .name(name)
            .nodes(5)
            .arguments(arguments)
            .start();
        let lan = Lan::new(&cluster, 3);
        lan.shape(100, 0);
        let jobs =
            Vec::from_iter((0..3).map(|client| lan.write(client, &format!("of-{client}"), 1, 32 * MIB)));
        let longest = jobs.into_iter().map(Job::wait).max().expect("three jobs");
        longest.div_duration_f64(link_time(100, 3 * 32 * MIB))
    };
    let spread = link_times("spread", &[]);
    let through_leader = link_times("leader", &["--data-through-leader", "true"]);
    eprintln!(
        "measured: {spread:.2} of the time that one link needs, and {through_leader:.2} through the leader"
    );
    // The ideal ratio for three replicas over five links is 0.6.
    assert!(spread < 0.8, "{spread:.2}");
    assert!((1.0..1.3).contains(&through_leader), "{through_leader:.2}");
}

#[test]
fn an_upload_does_not_return_to_its_node() {
    let sandbox = stage("links-upload");
    let cluster = Cluster::start(&sandbox);
    let lan = Lan::new(&cluster, 0);
    let bytes = 4 * MIB;
    for slot in cluster.slots() {
        let before = lan.sent_bytes();
        cluster
            .http(slot)
            .post(&format!("/upload/{slot}"), vec![7; bytes])
            .expect(&[201]);
        cluster.wait_at_rest();
        let sent = (lan.sent_bytes() - before) as f64 / bytes as f64;
        assert!(sent < REPLICAS as f64 - 0.5, "through node {slot}: {sent:.2}");
    }
}

#[test]
fn slow_follower_delays_no_write() {
    let sandbox = stage("links-slow-follower");
    let cluster = Cluster::start(&sandbox);
    let lan = Lan::new(&cluster, 1);
    lan.shape(400, 0);
    let (leader, followers) = cluster.roles();
    machine_of(&cluster, followers[0]).set_bandwidth(Some(10_000_000));
    assert_efficient(
        &lan,
        "writing",
        link_time(400, 48 * MIB) + Duration::from_millis(750),
        TIME_MAX,
        REPLICAS * 48 * MIB,
        || {
            let took = lan.write(0, "file", 1, 48 * MIB).wait();
            let (host, _) = cluster.grpc_address(followers[0]).split_once(':').unwrap();
            let named = format!(
                "to node {} ({host}), or the disk of node {0}, is slow: ",
                followers[0]
            );
            wait_for("the status names the link", HANG, || {
                ask(&cluster, leader, "/status").to_string().contains(&named)
            });
            took
        },
    );
    let metrics = ask(&cluster, leader, "/metrics");
    let pushed_to = |slot: usize| {
        let link = metrics["links"]
            .as_array()?
            .iter()
            .find(|link| link["to_slot"] == slot)?;
        link["pushes"]["transferred_bytes"].as_u64()
    };
    assert!(
        pushed_to(followers[1]) >= Some(40 << 20),
        "{:#}",
        metrics["links"]
    );
}

#[test]
fn recovery_yields_slow_link() {
    let sandbox = stage("links-recovery");
    let cluster = Cluster::start(&sandbox);
    let lan = Lan::new(&cluster, 1);
    let away = cluster.followers()[0];
    cluster.kill(away);
    lan.write(0, "missed", 1, 24 * MIB).wait();
    // The pushes to the node are retried for a moment. They would deliver the chunks in place of recovery.
    std::thread::sleep(Duration::from_secs(2));
    lan.shape(10, 0);
    cluster.start_node(away);
    assert_efficient(
        &lan,
        "writing beside recovery",
        link_time(10, 24 * MIB) * 5 / 4,
        TIME_MAX,
        (REPLICAS + 1) * 24 * MIB,
        || lan.write(0, "new", 1, 24 * MIB).wait(),
    );
}

#[test]
fn leader_survives_long_round_trips() {
    let sandbox = stage("links-far");
    let cluster = Cluster::start(&sandbox);
    let lan = Lan::new(&cluster, 1);
    let term = || {
        ask(&cluster, 1, "/metrics")["raft"]["term"]
            .as_u64()
            .expect("a term")
    };
    let before = term();
    lan.shape(10, 200);
    lan.write(0, "file", 1, 8 * MIB).wait();
    lan.read(0, "file", 1).wait();
    assert_eq!(term(), before);
}

#[test]
fn distant_leader_keeps_serving() {
    let sandbox = stage("links-very-far");
    let cluster = Cluster::start(&sandbox);
    let lan = Lan::new(&cluster, 0);
    cluster.http(1).post("/upload/letter", "Dear all").expect(&[201]);
    // In steps, so that the leader learns that its links are slow before it could lose an election.
    for round_trip_ms in [200, 400, 600] {
        lan.shape(100, round_trip_ms);
        std::thread::sleep(Duration::from_secs(5));
    }
    let leader = cluster.http(cluster.leader());
    assert_eq!(leader.get("/download/letter").expect(&[200]).text(), "Dear all");
    leader.post("/upload/answer", "Dear you").expect(&[201]);
}

#[test]
fn a_reader_leaves_a_slow_node_for_a_fast_one() {
    let sandbox = stage("links-slow-source");
    let cluster = Cluster::start(&sandbox);
    let lan = Lan::new(&cluster, 1);
    lan.write(0, "file", 1, 12 * MIB).wait();
    cluster.wait_at_rest();
    // The reader begins with one of them.
    for slow in cluster.slots() {
        lan.shape(100, 0);
        machine_of(&cluster, slow).set_bandwidth(Some(2_000_000));
        let took = lan.read(0, "file", 1).wait();
        assert!(took < link_time(2, MIB), "node {slow} is slow: {took:?}");
        // `cat` begins with a short read, whose response says nothing about the bandwidth.
        for step in [MIB, 128 << 10] {
            let took = lan.read_in_steps(0, "/file-0", 12 * MIB, step).wait();
            assert!(took < link_time(2, MIB), "node {slow}, steps of {step}: {took:?}");
        }
    }
}

#[test]
fn rest_transfers_outlast_the_request_timeout_while_they_make_progress() {
    let sandbox = stage("links-rest");
    let cluster = Cluster::builder(&sandbox)
        .nodes(5)
        .arguments(&["--request-timeout-ms", "3000"])
        .start();
    let lan = Lan::new(&cluster, 0);
    lan.shape(2, 0);
    let slot = cluster.followers()[0];
    let content = Random::announced().bytes(3 * MIB);
    cluster
        .http(slot)
        .post("/upload/file", content.clone())
        .expect(&[201]);
    for slot in cluster.followers() {
        assert!(cluster.http(slot).get("/download/file").expect(&[200]).body == content);
    }
}

#[test]
fn small_synced_files_are_sent_once_over_a_slow_link() {
    let sandbox = stage("links-small");
    let cluster = Cluster::start(&sandbox);
    let lan = Lan::new(&cluster, 1);
    lan.shape(2, 0);
    let files = 60;
    let bytes = 30_000;
    // Their content is in the log, which the leader sends to both followers.
    assert_efficient(
        &lan,
        "writing",
        link_time(2, 3 * files * bytes),
        TIME_MAX,
        REPLICAS * files * bytes,
        || lan.write(0, "small", files, bytes).wait(),
    );
}

#[test]
fn five_idle_nodes_send_less_than_20_kb_per_second() {
    let sandbox = stage("links-idle");
    let cluster = Cluster::builder(&sandbox).nodes(5).start();
    let lan = Lan::new(&cluster, 0);
    std::thread::sleep(Duration::from_secs(20));
    let before = lan.sent_bytes();
    std::thread::sleep(Duration::from_secs(60));
    let bytes_per_s = (lan.sent_bytes() - before) / 60;
    eprintln!("measured: five idle nodes send {bytes_per_s} bytes per second");
    assert!(bytes_per_s < 20_000, "{bytes_per_s}");
}
