//! The data of a crashed three-node cluster of each earlier release opens, and everything in it is intact.
//!
//! `archives/COMMIT/data.tar.xz` has the data directories `node-1` to `node-3`. All processes were killed at
//! once, while one node was behind and removed files were open. `files.txt.xz` is the output of
//! `archives/describe.sh` for the acknowledged state. `token`, where the release had tokens, may read
//! `rest/`.

use std::path::Path;

use quorumfs_metadata::{MetadataStore, level};
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::{Cluster, Sandbox, shell};

fn assert_intact(release: &str) {
    let sandbox = Sandbox::light(&format!("archive-{release}"));
    let archives = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster/compatibility/archives");
    let run = |script: &str| {
        let archives = archives.display();
        let folder = sandbox.folder().display();
        shell(&format!(
            "archive='{archives}/{release}' sandbox='{folder}'\n{script}"
        ))
    };
    run(r#"tar xJf "$archive/data.tar.xz" -C "$sandbox""#);
    // All addresses have changed too.
    let cluster = Cluster::builder(&sandbox).guarded().for_faults().start();
    let mount = cluster.mount();
    run(&format!(
        r#"cd '{}'; "$archive/../describe.sh" >"$sandbox/files.txt"
        xz -dc "$archive/files.txt.xz" | diff - "$sandbox/files.txt" >&2"#,
        mount.directory().display()
    ));
    std::fs::write(mount.path("new"), "new").expect("write");
    let token = archives.join(release).join("token");
    if token.exists() {
        let reader = cluster.http(cluster.leader()).clone().with_token_in(token);
        reader.get("/files?prefix=rest/").expect(&[200]);
        reader.get("/download/new").expect(&[403]);
    }
    drop(mount);
    check_upgraded_metadata(&cluster);
}

/// Stops the nodes, and checks the invariants of the state that each leaves.
fn check_upgraded_metadata(cluster: &Cluster) {
    let applied = cluster.status(cluster.leader()).expect("a status").applied_index;
    let inspect = |slot| MetadataStore::inspect(&cluster.data_directory(slot).join("metadata.redb"));
    // A node does not flush when it stops. Until it has stopped, a flush may make an inspection fail.
    wait_for("the nodes have flushed the upgraded state", HANG, || {
        cluster.slots().all(|slot| {
            inspect(slot).is_ok_and(|store| {
                store.view().feature_level() == level::NEWEST && Some(store.position().index) >= applied
            })
        })
    });
    cluster.kill_all();
    for slot in cluster.slots() {
        let store = inspect(slot).expect("open the metadata");
        store.view().check_invariants().expect("read the metadata");
    }
}

#[test]
fn data_of_1281b58_opens() {
    assert_intact("1281b58");
}

#[test]
fn data_of_383fea2_opens() {
    assert_intact("383fea2");
}

#[test]
fn data_of_b44cbbd_opens() {
    assert_intact("b44cbbd");
}

#[test]
fn data_of_458bb50_opens() {
    assert_intact("458bb50");
}

#[test]
fn data_of_5888174_opens() {
    assert_intact("5888174");
}

#[test]
fn data_of_520411e_opens() {
    assert_intact("520411e");
}
