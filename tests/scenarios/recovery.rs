//! Recovery as an administrator sees it: missing chunks are restored automatically.

use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use quorumfs_proto::call::ClientResponse;
use quorumfs_proto::command::{Command, NewKind, Operation, Privileges, Target};
use quorumfs_proto::limits::{CHUNK_BYTES_MAX, COMMAND_CHUNKS_MAX};
use quorumfs_proto::{ChunkBody, ChunkId, Extent, NewChunk, Sha256};
use quorumfs_tests::environment::{wait_for, wait_until};
use quorumfs_tests::healing::{ask, assert_served, content_directory, number, upload};
use quorumfs_tests::wire_client::{WireClient, create_in_root};
use quorumfs_tests::{Cluster, Random, scaled};
use serde_json::Value;

use super::stage::stage;

#[test]
fn p7_a_node_without_its_content_folder_is_made_whole() {
    let sandbox = stage("repair-content");
    let mut random = Random::announced();
    let cluster = Cluster::start(&sandbox);
    let mebibytes = scaled(256).max(64);
    let large = (0..mebibytes / 8).map(|_| 7 << 20);
    let small = (0..scaled(2000).max(100)).map(|n| 1 + n * 13 % 20_000);
    let mut files = upload(&cluster, 1, "large", large, &mut random);
    files.extend(upload(&cluster, 1, "small", small, &mut random));
    cluster.wait_at_rest();
    let hurt = cluster.followers()[0];
    let before = ask(&cluster, hurt, "/recovery/status");
    cluster.kill(hurt);
    fs::remove_dir_all(content_directory(&cluster, hurt)).expect("delete the content");
    cluster.start_node(hurt);
    let began = Instant::now();
    cluster.wait_ready();
    let mut most = 0;
    let status = wait_until("it is whole again", Duration::from_secs(300), || {
        let status = ask(&cluster, hurt, "/recovery/status");
        most = most.max(number(&status, "missing_chunks"));
        (number(&status, "missing_chunks") == 0 && status["counted"] == true).then_some(status)
    });
    let took = began.elapsed();
    let bytes = number(&status, "fetched_bytes");
    eprintln!(
        "{} chunks, {} MiB in {took:?}: {:.1} MiB/s; at most {most} were missing; {status}",
        number(&status, "fetched_chunks"),
        bytes >> 20,
        (bytes >> 20) as f64 / took.as_secs_f64(),
    );
    assert!(bytes > 0, "the loss was seen");
    assert_eq!(
        number(&status, "held_chunks"),
        number(&before, "referenced_chunks")
    );
    assert_eq!(
        number(&status, "referenced_chunks"),
        number(&before, "referenced_chunks")
    );
    assert_eq!(number(&status, "held_bytes"), number(&before, "referenced_bytes"));
    assert_eq!(status["local_files"], status["total_files"]);
    let gone = hurt % 3 + 1;
    cluster.kill(gone);
    cluster.leader();
    assert_served(&cluster, hurt, &files);
}

#[test]
fn p7_absent_node_catches_up() {
    let sandbox = stage("repair-away");
    let mut random = Random::announced();
    let cluster = Cluster::start(&sandbox);
    let away = cluster.followers()[0];
    cluster.kill(away);
    let leader = cluster.leader();
    let small = (0..scaled(2000).max(100)).map(|_| 2000);
    let mut files = upload(&cluster, leader, "many", small, &mut random);
    let large = [scaled(128).max(32) << 20].into_iter();
    files.extend(upload(&cluster, leader, "large", large, &mut random));
    // Wait until the leader has given up its pushes.
    std::thread::sleep(Duration::from_secs(30));
    cluster.start_node(away);
    cluster.wait_ready();
    cluster.wait_at_rest();
    // Reading is not proof enough, because a node serves missing chunks from its peers.
    let written: u64 = files.iter().map(|(_, _, length)| length).sum();
    wait_for("it holds all itself", Duration::from_secs(60), || {
        number(&ask(&cluster, away, "/recovery/status"), "held_bytes") == written
    });
    cluster.kill(away % 3 + 1);
    cluster.leader();
    assert_served(&cluster, away, &files);
}

#[test]
fn p7_requested_pass_is_free_when_unchanged() {
    let sandbox = stage("repair-sync");
    let mut random = Random::announced();
    let cluster = Cluster::start(&sandbox);
    let files = upload(&cluster, 1, "f", (0..20).map(|_| 50_000), &mut random);
    // The first layout table causes a pass of its own, within a second.
    std::thread::sleep(Duration::from_secs(1));
    cluster.wait_at_rest();
    for slot in cluster.slots() {
        let status = ask(&cluster, slot, "/recovery/status");
        assert_eq!(number(&status, "referenced_chunks"), 20, "{status}");
        assert_eq!(number(&status, "referenced_bytes"), 20 * 50_000, "{status}");
        let before = number(&ask(&cluster, slot, "/recovery/status"), "complete_passes");
        let answer: Value = cluster
            .http(slot)
            .post("/recovery/sync", "")
            .expect(&[202])
            .json();
        assert_eq!(answer["started"], true, "none is under way: {answer}");
        let status = wait_until("the pass is told", Duration::from_secs(10), || {
            let status = ask(&cluster, slot, "/recovery/status");
            (number(&status, "complete_passes") > before).then_some(status)
        });
        assert_eq!(number(&status, "complete_passes"), before + 1, "{status}");
        assert_eq!(status["last_complete_pass"]["reason"], "requested", "{status}");
        assert_eq!(
            number(&status["last_complete_pass"], "chunks_checked"),
            20,
            "{status}"
        );
        assert_eq!(status["running"], false, "{status}");
    }
    // These nodes were given no secret.
    for path in [
        "/replicate/000000000000002a.7",
        "/delete-content/000000000000002a.7",
    ] {
        let shown = [("authorization", "Bearer 0123456789abcdef")];
        cluster.http(1).post_with(path, &shown, "").expect(&[403]);
        cluster.http(1).post(path, "").expect(&[403]);
    }
    // Changes are tracked without a full scan.
    cluster
        .http(1)
        .delete(&format!("/upload/{}", files[0].0))
        .expect(&[204]);
    upload(&cluster, 2, "more", [3 << 20].into_iter(), &mut random);
    cluster.wait_at_rest();
    for slot in cluster.slots() {
        wait_for("the numbers follow", Duration::from_secs(20), || {
            let status = ask(&cluster, slot, "/recovery/status");
            number(&status, "referenced_chunks") == 22
                && status["last_complete_pass"]["reason"] == "requested"
        });
    }
}

/// Creates files that reference `chunks` one-byte chunks, spaced too widely to be merged in the background.
fn name_many_chunks(cluster: &Cluster, chunks: u64) {
    let client = WireClient::connect(&cluster.members());
    let counters: Vec<u64> = (1..=chunks).collect();
    for (n, counters) in (1..).zip(counters.chunks(COMMAND_CHUNKS_MAX)) {
        let chunk = |counter: &u64| NewChunk {
            id: ChunkId {
                session: client.session(),
                counter: *counter,
            },
            length: 1,
            sha256: Sha256::of(b"x"),
            body: ChunkBody::Inline(b"x".as_slice().into()),
        };
        let chunks: Vec<NewChunk> = counters.iter().map(chunk).collect();
        let piece = |(file_offset, chunk): (u64, &NewChunk)| Extent {
            file_offset,
            length: 1,
            chunk: chunk.id,
            chunk_offset: 0,
        };
        let create = create_in_root(&format!("many-{n}"), NewKind::File);
        let append = Operation::Append {
            inode: Target::Created(0),
            extents: (0..)
                .step_by(CHUNK_BYTES_MAX as usize)
                .zip(&chunks)
                .map(piece)
                .collect(),
            privileges: Privileges::Keep,
        };
        let command = Command {
            chunks,
            operations: vec![create, append],
        };
        let reply = client.mutate(&client.mutation(0, n, command));
        assert!(matches!(reply, ClientResponse::Outcome(Ok(_))), "{reply:?}");
    }
    client.close();
}

#[test]
fn p7_concurrent_requests_start_one_pass() {
    /// More than one page of a pass.
    const CHUNKS: u64 = 100 * COMMAND_CHUNKS_MAX as u64;
    const ASKING: usize = 8;
    const REQUESTS_EACH: usize = 10;
    let sandbox = stage("repair-sync-once");
    let cluster = Cluster::start(&sandbox);
    name_many_chunks(&cluster, CHUNKS);
    cluster.wait_at_rest();
    let slot = cluster.followers()[0];
    let status = || ask(&cluster, slot, "/recovery/status");
    let before = number(&status(), "complete_passes");
    // A pass takes no simulated time, so requests overlap only if they wait for the node.
    cluster.signal(slot, Signal::SIGSTOP);
    let answers: Vec<Value> = std::thread::scope(|scope| {
        let ask_often = || {
            let request = |_| {
                cluster
                    .http(slot)
                    .post("/recovery/sync", "")
                    .expect(&[202])
                    .json()
            };
            (0..REQUESTS_EACH).map(request).collect::<Vec<Value>>()
        };
        let asking: Vec<_> = (0..ASKING).map(|_| scope.spawn(ask_often)).collect();
        std::thread::sleep(Duration::from_millis(50));
        cluster.signal(slot, Signal::SIGCONT);
        let answers = asking.into_iter().map(|asking| asking.join().expect("ask"));
        answers.flatten().collect()
    });
    let started = answers.iter().filter(|answer| answer["started"] == true).count();
    eprintln!("measured: {} requests began {started} passes", answers.len());
    assert!(started > 0 && started < answers.len(), "{answers:?}");
    let after = wait_until("the passes end", Duration::from_secs(20), || {
        let status = status();
        (number(&status, "complete_passes") >= before + started as u64).then_some(status)
    });
    assert_eq!(
        number(&after, "complete_passes"),
        before + started as u64,
        "a pass for each that began one, and no other: {after}"
    );
    let last = &after["last_complete_pass"];
    assert_eq!(last["reason"], "requested", "{after}");
    assert_eq!(number(last, "chunks_checked"), CHUNKS, "{after}");
}

#[test]
fn recovery_shows_in_health_and_keeps_usage() {
    const MISSED_BYTES: u64 = 24 << 20;
    let sandbox = stage("healing-status");
    let cluster = Cluster::builder(&sandbox)
        .arguments(&["--recovery-mib-per-s", "2"])
        .start();
    let (leader, followers) = cluster.roles();
    let away = followers[0];
    cluster.kill(away);
    upload(
        &cluster,
        leader,
        "missed",
        [MISSED_BYTES].into_iter(),
        &mut Random::announced(),
    );
    // The pushes to the node are retried for a moment. They would deliver the chunks in place of recovery.
    std::thread::sleep(Duration::from_secs(3));
    cluster.start_node(away);
    wait_for("the node answers", Duration::from_secs(30), || {
        cluster.recovery_status(away).is_ok()
    });
    for slot in [away, leader, followers[1]] {
        wait_for("the cluster is healthy", Duration::from_secs(120), || {
            let reports = [away, leader].map(|asked| {
                cluster.http(asked).get("/nodes");
                ask(&cluster, asked, "/status")
            });
            let recovery = ask(&cluster, away, "/recovery/status");
            for report in reports {
                if report["health"]["state"] == "healthy" {
                    assert_eq!(number(&recovery, "held_bytes"), MISSED_BYTES, "{report}");
                }
            }
            if number(&recovery, "referenced_bytes") == MISSED_BYTES && recovery["counted"] == true {
                let space = &ask(&cluster, away, "/status")["cluster_space"];
                let used_bytes = number(space, "capacity_bytes") - number(space, "available_bytes");
                assert!(used_bytes >= MISSED_BYTES, "{used_bytes}");
            }
            ask(&cluster, slot, "/status")["health"]["state"] == "healthy"
        });
    }
}
