//! One request ID in the logs traces a command from its mount to the disks of all nodes.

use std::fs;

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Cluster, Sandbox};

const FILTER: &str = "info,requests=debug";

/// Checks that the lines of `log` with `id` mention `steps`, in this order.
#[track_caller]
fn assert_steps(log: &str, id: &str, steps: &[&str]) {
    let mut lines = log.lines().filter(|line| line.contains(id));
    for step in steps {
        assert!(
            lines.any(|line| line.contains(step)),
            "{id} lacks '{step}':\n{log}"
        );
    }
}

#[test]
fn a_command_has_one_id_from_its_mount_to_all_disks() {
    let sandbox = Sandbox::light("requests");
    let following = (1..=3).fold(Cluster::builder(&sandbox), |builder, slot| {
        builder.variable(slot, "QUORUMFS_LOG", FILTER)
    });
    let cluster = following.start();
    let quiet = cluster.mount();
    let mount = cluster.mount_with(MountOptions {
        variables: vec![("QUORUMFS_LOG".to_string(), FILTER.to_string())],
        ..MountOptions::default()
    });
    fs::create_dir(quiet.path("first")).expect("mkdir");
    assert!(!quiet.log().contains("request{"), "{}", quiet.log());
    fs::create_dir(mount.path("followed\n")).expect("mkdir");
    let log = mount.log();
    let sent = log.lines().find(|line| line.contains("Create #1/followed\\n"));
    let sent = sent.unwrap_or_else(|| panic!("the name is not in the log:\n{log}"));
    let id = sent
        .split_whitespace()
        .find(|word| word.starts_with("request{"))
        .expect("an id");
    assert_steps(&log, id, &["sent", "answered"]);
    let leader = cluster.leader();
    assert_steps(
        &cluster.log(leader),
        id,
        &["arrived", "proposed", "applied", "answered"],
    );
    for slot in cluster.slots() {
        wait_for("each node has applied it", HANG, || {
            let log = cluster.log(slot);
            let has = |step| log.lines().any(|line| line.contains(id) && line.contains(step));
            has("applied") && has("on the disk")
        });
        assert_steps(&cluster.log(slot), id, &["in the log", "on the disk"]);
    }
}
