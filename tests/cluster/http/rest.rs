//! Files over HTTP, through every node, and the same files in the mount.

use std::fs;

use quorumfs_tests::{Cluster, Random, Sandbox};

#[test]
fn rest_upload_is_served_by_every_node() {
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

#[test]
fn http_creation_inherits_default_acl() {
    let sandbox = Sandbox::light("rest-default-acl");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let rest = cluster.http(1);
    let run = |script: &str| quorumfs_tests::shell(&cluster.script_in(mount.directory(), script));
    run("mkdir team source; echo x >source/file; chmod 666 source/file; chmod 777 source; setfacl -dm g:600:rwx,o::- team
        touch team/file; mkdir team/directory; echo old >team/kept; setfacl -b team/kept; chmod 600 team/kept");
    let deep = "d/".repeat(20);
    for (path, bytes) in [
        ("small", 1),
        ("large", 3 << 20),
        (&format!("{deep}below"), 1),
        ("kept", 1),
    ] {
        rest.post(&format!("/upload/team/{path}"), vec![7; bytes])
            .expect(&[200, 201]);
    }
    rest.ask("MKCOL", "/dav/team/collection", "").expect(&[201]);
    for (from, to) in [
        ("/dav/source/file", "/dav/team/copy"),
        ("/dav/source", "/dav/team/tree"),
    ] {
        rest.ask_with("COPY", from, &[("Destination", to)], "")
            .expect(&[201]);
    }
    let lists = |path: &str| run(&format!("getfacl -cn team/{path}"));
    for path in ["small", "large", &format!("{deep}below"), "copy", "tree/file"] {
        assert_eq!(lists(path), lists("file"), "{path}");
    }
    for path in ["d", &deep, "collection", "tree"] {
        assert_eq!(lists(path), lists("directory"), "{path}");
    }
    assert_eq!(lists("kept"), "user::rw-\ngroup::---\nother::---\n\n");
}
