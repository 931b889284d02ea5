//! Files over HTTP, through every node, and the same files in the mount.

use std::fs;

use quorumfs_tests::{Cluster, Random, Sandbox};

#[test]
fn rest_any_node_takes_what_any_node_serves() {
    let sandbox = Sandbox::light("rest-any-node");
    let mut random = Random::announced();
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount();
    assert_eq!(
        cluster.http(2).get("/files").expect(&[200]).text().trim(),
        "[]",
        "an empty cluster lists an empty array"
    );
    for writer in cluster.slots() {
        for length in [0usize, 1, 4096, 100_000, (5 << 20) + 7] {
            let content = random.bytes(length);
            let path = format!("from/{writer}/{length}.bin");
            cluster
                .http(writer)
                .post(&format!("/upload/{path}"), content.clone())
                .expect(&[201]);
            for reader in cluster.slots() {
                let reply = cluster
                    .http(reader)
                    .get(&format!("/upload/{path}"))
                    .expect(&[200]);
                assert!(reply.body == content, "{path} from node {reader}");
                assert_eq!(
                    reply.header("content-length"),
                    Some(length.to_string().as_str()),
                    "{path}"
                );
            }
            assert!(
                fs::read(mount.path(&path)).expect("read") == content,
                "{path} in the mount"
            );
        }
    }
    // The other way round.
    let content = random.bytes(3_000_000);
    fs::create_dir(mount.path("made")).expect("mkdir");
    fs::write(mount.path("made/by mount"), &content).expect("write");
    for reader in cluster.slots() {
        assert!(
            cluster
                .http(reader)
                .get("/upload/made/by%20mount")
                .expect(&[200])
                .body
                == content
        );
    }
    // An upload replaces; a delete is seen everywhere.
    cluster
        .http(2)
        .post("/upload/made/by%20mount", "replaced")
        .expect(&[201]);
    assert_eq!(fs::read(mount.path("made/by mount")).expect("read"), b"replaced");
    cluster.http(3).delete("/upload/made/by%20mount").expect(&[204]);
    assert!(!mount.path("made/by mount").exists());
    for slot in cluster.slots() {
        cluster.http(slot).get("/upload/made/by%20mount").expect(&[404]);
        cluster
            .http(slot)
            .delete("/upload/made/by%20mount")
            .expect(&[404]);
    }
    mount.unmount();
}
