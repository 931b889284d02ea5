//! The sweeper in a cluster: it removes unreferenced chunks, but keeps those that a slow writer may still
//! reference.

use std::time::{Duration, Instant};

use quorumfs_proto::call::ClientResponse;
use quorumfs_proto::command::{Command, NewKind, Operation, Privileges, Target};
use quorumfs_proto::{Extent, NewChunk, OperationResult};
use quorumfs_tests::Cluster;
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{ask, content_directory, disk_bytes, number};
use quorumfs_tests::wire_client::{WireClient, create_in_root};

use super::stage::stage;

const CHUNK_BYTES: usize = 1 << 20;
/// Node 1 sweeps once an hour, and the others every second.
const LAZY: usize = 1;

/// Creates a file that references `chunk`, using the sequence numbers `sequence` and `sequence + 1`. The
/// session declares that it will not reference any chunk below `low_water` afterwards.
fn name_it(client: &WireClient, chunk: &NewChunk, name: &str, sequence: u64, low_water: u64) {
    let create = create_in_root(name, NewKind::File);
    let reply = client.mutate(&client.operation(0, sequence, create));
    let ClientResponse::Outcome(Ok(outcome)) = reply else {
        panic!("create: {reply:?}")
    };
    let OperationResult::Entry { inode, .. } = outcome.results[0] else {
        panic!("create: {outcome:?}")
    };
    let append = Operation::Append {
        inode: Target::Inode(inode),
        extents: vec![Extent {
            file_offset: 0,
            length: chunk.length,
            chunk: chunk.id,
            chunk_offset: 0,
        }],
        privileges: Privileges::Keep,
    };
    let command = Command {
        chunks: vec![chunk.clone()],
        operations: vec![append],
    };
    let mut mutation = client.mutation(0, sequence + 1, command);
    mutation.chunk_low_water = low_water;
    let reply = client.mutate(&mutation);
    assert!(matches!(reply, ClientResponse::Outcome(Ok(_))), "{reply:?}");
}

#[test]
fn uncommitted_chunks_last_until_session_ends() {
    let sandbox = stage("sweep");
    let secret = sandbox.path("secret");
    std::fs::write(&secret, "the cluster's own secret").expect("write the secret");
    let secret = secret.to_str().expect("UTF-8");
    let mut builder = Cluster::builder(&sandbox).arguments(&["--secret-file", secret]);
    for slot in 1..=3 {
        let interval = if slot == LAZY { "3600" } else { "1" };
        builder = builder.variable(slot, "QUORUMFS_SWEEP_INTERVAL_S", interval);
    }
    let cluster = builder.start();
    let held = |slot: usize| number(&ask(&cluster, slot, "/recovery/status"), "held_chunks");
    let all_hold = |count: u64| cluster.slots().all(|slot| held(slot) == count);
    let client = WireClient::connect(&cluster.members());
    let content: Vec<u8> = (0..CHUNK_BYTES).map(|n| (n * 7 % 251) as u8).collect();
    let chunks: Vec<NewChunk> = (1..=5)
        .map(|counter| client.put_chunk(counter, &content))
        .collect();
    wait_for("all have all copies", Duration::from_secs(10), || all_hold(5));

    // After many sweeps all chunks remain and cannot be deleted, because they may still be referenced.
    let passes = Instant::now();
    let known = ("authorization", "Bearer the cluster's own secret");
    let delete = |slot: usize, chunk: &NewChunk| {
        let path = format!("/delete-content/{}", chunk.id);
        cluster.http(slot).post_with(&path, &[known], "")
    };
    while passes.elapsed() < Duration::from_secs(6) {
        assert!(all_hold(5), "a chunk that may still be named is gone");
        std::thread::sleep(Duration::from_millis(200));
    }
    let refused = delete(2, &chunks[0]).expect(&[409]);
    assert!(refused.text().contains("may still add"), "{}", refused.text());
    name_it(&client, &chunks[0], "late", 1, 0);
    for slot in cluster.slots() {
        let reply = cluster.http(slot).get("/upload/late").expect(&[200]);
        assert!(reply.body == content, "node {slot} serves what was named late");
    }

    // The live session has moved past two unreferenced chunks. Those are freed, and the chunks that it may
    // still reference stay.
    let disk_before = disk_bytes(&content_directory(&cluster, 2));
    name_it(&client, &chunks[3], "later", 3, 4);
    let others_hold = |count: u64| held(2) == count && held(3) == count;
    wait_for(
        "the others free what can be named no more",
        Duration::from_secs(20),
        || others_hold(3),
    );
    let passes = Instant::now();
    while passes.elapsed() < Duration::from_secs(4) {
        assert!(others_hold(3), "a chunk that may still be named is gone");
        std::thread::sleep(Duration::from_millis(200));
    }

    // When the session ends, the sweeping nodes free its unreferenced chunks. On the lazy node they are
    // deleted manually.
    client.close();
    wait_for(
        "the others free what nobody names",
        Duration::from_secs(20),
        || others_hold(2),
    );
    // A chunk is removed from the index before its hole is punched.
    wait_for(
        "the space of three chunks comes back",
        Duration::from_secs(20),
        || {
            let freed = disk_before.saturating_sub(disk_bytes(&content_directory(&cluster, 2)));
            freed >= 3 * CHUNK_BYTES as u64
        },
    );
    assert_eq!(held(LAZY), 5);
    for chunk in [&chunks[1], &chunks[2], &chunks[4]] {
        let reply = delete(LAZY, chunk).expect(&[200]);
        let deleted: serde_json::Value = reply.json();
        assert!(
            number(&deleted, "freed_bytes") > CHUNK_BYTES as u64 / 2,
            "{deleted}"
        );
        delete(LAZY, chunk).expect(&[404]);
    }
    let named = delete(LAZY, &chunks[0]).expect(&[409]);
    assert!(named.text().contains("files refer"), "{}", named.text());
    assert_eq!(held(LAZY), 2);
    for name in ["late", "later"] {
        for slot in cluster.slots() {
            let reply = cluster.http(slot).get(&format!("/upload/{name}")).expect(&[200]);
            assert!(reply.body == content, "node {slot} serves {name}");
        }
    }
}
