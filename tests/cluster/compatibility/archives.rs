//! The data of a crashed three-node cluster of each earlier release opens, and everything in it is intact,
//! even if one node never returns.
//!
//! `archives/COMMIT/data.tar.xz` has the data directories `node-1` to `node-3`. All processes were killed at
//! once, while one node was behind and removed files were open. `files.txt.xz` is the output of
//! `archives/describe.sh` for the acknowledged state. `token`, where the release had tokens, may read
//! `rest/`.

use std::path::{Path, PathBuf};

use quorumfs_metadata::{MetadataStore, level};
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::assert_same_metadata;
use quorumfs_tests::{Cluster, Mount, Sandbox, posix, shell};

use crate::journal::office::{actor_of, entries, wait_for_journal};

fn archive_of(release: &str) -> PathBuf {
    let archives = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster/compatibility/archives");
    archives.join(release)
}

/// Starts the nodes in `slots` on the data of `release`. All their addresses have changed.
fn open<'a>(sandbox: &'a Sandbox, release: &str, slots: &[usize]) -> Cluster<'a> {
    shell(&format!(
        "tar xJf '{}/data.tar.xz' -C '{}'",
        archive_of(release).display(),
        sandbox.folder().display()
    ));
    let cluster = Cluster::builder(sandbox).guarded().for_faults().build();
    slots.iter().for_each(|slot| cluster.start_node(*slot));
    cluster.wait_ready();
    cluster
}

/// Compares the files with those that `release` has stored, and then writes one more. Returns the mount.
fn assert_intact_and_writable(sandbox: &Sandbox, cluster: &Cluster, release: &str) -> Mount {
    let mount = cluster.mount();
    shell(&format!(
        r#"archive='{}' described='{}'; cd '{}'
        "$archive/../describe.sh" >"$described"
        xz -dc "$archive/files.txt.xz" | diff - "$described" >&2"#,
        archive_of(release).display(),
        sandbox.path("files.txt").display(),
        mount.directory().display()
    ));
    std::fs::write(mount.path("new"), vec![7; 1 << 20]).expect("write");
    let token = archive_of(release).join("token");
    if token.exists() {
        let reader = cluster.http(cluster.leader()).clone().with_token_in(token);
        reader.get("/files?prefix=rest/").expect(&[200]);
        reader.get("/download/new").expect(&[403]);
    }
    mount
}

/// The directory `rest` is from the archive, so its place is known only after the upgrade.
fn assert_changes_are_recorded(cluster: &Cluster, mount: Mount) {
    let node = cluster.http(cluster.leader());
    wait_for_journal(node);
    posix::write_synced(&mount.path("rest/recorded"), b"text").expect("write");
    let log = entries("rest", |url| node.get(url));
    assert_eq!(actor_of(&log, "created", "rest/recorded")["through"], "mount");
}

fn assert_opens(release: &str) {
    {
        let sandbox = Sandbox::light(&format!("archive-{release}"));
        let cluster = open(&sandbox, release, &[1, 2, 3]);
        let mount = assert_intact_and_writable(&sandbox, &cluster, release);
        assert_changes_are_recorded(&cluster, mount);
        check_upgraded_metadata(&cluster);
    }
    for missing in 1..=3 {
        let sandbox = Sandbox::light(&format!("archive-{release}-without-{missing}"));
        let present = Vec::from_iter((1..=3).filter(|slot| *slot != missing));
        let cluster = open(&sandbox, release, &present);
        assert_intact_and_writable(&sandbox, &cluster, release);
        assert_same_metadata(&cluster);

        std::fs::remove_dir_all(cluster.data_directory(missing)).expect("wipe the missing node");
        // The cluster knows the missing node by its old address.
        let mut replacement = cluster.command(missing);
        replacement.arg("--replace");
        cluster.start_node_by(missing, replacement);
        wait_for("the replacement has joined", HANG, || {
            cluster
                .status(missing)
                .is_ok_and(|status| status.leader.is_some())
        });
        cluster.wait_voters(&[1, 2, 3], HANG);
        cluster.wait_at_rest();
        wait_for_journal(cluster.http(missing));
        assert_same_metadata(&cluster);
        check_upgraded_metadata(&cluster);
    }
}

/// Stops the nodes, and checks the invariants of the state that each leaves.
fn check_upgraded_metadata(cluster: &Cluster) {
    let applied = cluster.status(cluster.leader()).expect("a status").applied_index;
    let inspect = |slot| MetadataStore::inspect(&cluster.data_directory(slot).join("metadata.redb"));
    // A node does not flush when it stops. Until it has stopped, a flush may make an inspection fail.
    wait_for("the nodes have flushed the upgraded state", HANG, || {
        cluster.slots().all(|slot| {
            inspect(slot).is_ok_and(|store| {
                store.view().feature_level() == level::NEWEST
                    && Some(store.position().index) >= applied
                    && matches!(store.view().is_filling_places(), Ok(false))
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
    assert_opens("1281b58");
}

#[test]
fn data_of_383fea2_opens() {
    assert_opens("383fea2");
}

#[test]
fn data_of_b44cbbd_opens() {
    assert_opens("b44cbbd");
}

#[test]
fn data_of_458bb50_opens() {
    assert_opens("458bb50");
}

#[test]
fn data_of_5888174_opens() {
    assert_opens("5888174");
}

#[test]
fn data_of_520411e_opens() {
    assert_opens("520411e");
}

#[test]
fn data_of_081ef2f_opens() {
    assert_opens("081ef2f");
}

#[test]
fn data_of_4655065_opens() {
    assert_opens("4655065");
}
