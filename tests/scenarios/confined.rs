//! A mount with a mount token through a leader change, the loss of its session, a revocation and its expiry.

use std::time::{Duration, Instant};

use quorumfs_machines::Machine;
use quorumfs_proto::FsError;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::{Cluster, Random};
use serde_json::json;

use super::mount::Mount;
use super::stage::{machine_of, set_cut, stage};
use quorumfs_sim::files;

#[test]
fn a_confined_mount_survives_faults_and_reports_a_revocation() {
    let sandbox = stage("confined");
    let cluster = Cluster::start_for_faults(&sandbox);
    let data = Random::seeded(1).bytes(300_000);
    cluster
        .http(1)
        .post("/upload/a/foreign", data.clone())
        .expect(&[201]);
    let token = MountToken::create(
        &sandbox,
        &cluster,
        json!({"name": "a", "directory": "a", "scope": "write"}),
    );
    let mount = Mount::confined(&token);
    mount.write("before", &data).expect("write");
    cluster.restart(cluster.leader());
    assert!(mount.read("foreign").expect("read") == data);
    cluster.wait_ready();

    let session = || mount.at("", async |files, _| files.fs.cluster().session());
    let first = session();
    let own = Machine::current().expect("a simulated machine");
    let cut = |is_cut| {
        cluster
            .slots()
            .for_each(|slot| set_cut(own, machine_of(&cluster, slot), is_cut))
    };
    cut(true);
    std::thread::sleep(Duration::from_secs(90));
    cut(false);
    mount.write("after", &data).expect("write");
    assert_ne!(session(), first);
    assert!(mount.read("before").expect("read") == data);

    // The removal is deferred, and the revocation must let the mount commit it.
    mount.mkdir("directory").expect("mkdir");
    mount.write("directory/file", "text").expect("write");
    mount
        .at("directory", files::Mount::sync_directory)
        .expect("fsync");
    mount.at("directory/file", files::Mount::remove).expect("remove");
    token.revoke(&cluster);
    let revoked_at = Instant::now();
    wait_for("calls fail", HANG, || {
        mount.read("foreign") == Err(FsError::AccessDenied)
    });
    assert!(revoked_at.elapsed() < Duration::from_secs(3));
    cluster.http(1).get("/download/a/directory/file").expect(&[404]);
}

#[test]
fn fsync_reports_revoked_change() {
    let sandbox = stage("confined-lost");
    let cluster = Cluster::start_for_faults(&sandbox);
    let token = MountToken::create(&sandbox, &cluster, json!({"name": "a", "scope": "write"}));
    let mount = Mount::confined(&token);
    mount.mkdir("directory").expect("mkdir");
    mount.write("directory/file", "text").expect("write");
    let directory = mount.stat("directory").expect("stat").inode;
    let sync = || mount.at("", async |files, _| files.fs.fsync_directory(directory).await);
    sync().expect("fsync");

    let leader = cluster.leader();
    let own = Machine::current().expect("a simulated machine");
    set_cut(own, machine_of(&cluster, leader), true);
    mount.at("directory/file", files::Mount::remove).expect("remove");
    let follower = cluster.http(leader % 3 + 1);
    follower
        .delete(&format!("/tokens/{}", token.id))
        .expect(&[200, 204]);
    set_cut(own, machine_of(&cluster, leader), false);
    assert!(sync().is_err());
    follower.get("/download/directory/file").expect(&[200]);
}

#[test]
fn nothing_that_was_acknowledged_is_lost_when_a_token_expires() {
    let sandbox = stage("confined-expiry");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let token = MountToken::create(
        &sandbox,
        &cluster,
        json!({"name": "a", "scope": "write", "days": 1}),
    );
    machine_of(&cluster, 1).suspend_for(Duration::from_secs(86_400 - 6));
    let mount = Mount::confined(&token);
    let is_written = |number: &usize| {
        std::thread::sleep(Duration::from_millis(50));
        mount.write(number, "text").is_ok()
    };
    let written = (0..200).take_while(is_written).count();
    assert!((20..200).contains(&written), "{written}");
    assert_eq!(mount.read(0), Err(FsError::AccessDenied));
    let last = cluster.http(1).get(&format!("/download/{}", written - 1));
    assert_eq!(last.text(), "text");
}
