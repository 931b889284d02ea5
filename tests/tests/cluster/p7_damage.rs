//! P7: a majority with damaged logs gives nothing up, until an administrator runs `quorumfs-node recover`.

use std::process::Command;
use std::time::Duration;

use quorumfs_tests::damage::{find_bytes, flip};
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{assert_same_metadata, assert_served, upload};
use quorumfs_tests::{Cluster, Random, Sandbox, wait_until};

const LIMIT: Duration = Duration::from_secs(90);

/// `quorumfs-node recover` for a node that is down: whether it did, and what it says.
fn recover(cluster: &Cluster, slot: usize, more: &[&str]) -> (bool, String) {
    let node = cluster.command(slot);
    let mut command = Command::new(node.get_program());
    command.arg("recover").args(node.get_args()).args(more);
    for (name, value) in node.get_envs() {
        if let Some(value) = value {
            command.env(name, value);
        }
    }
    let output = command.output().expect("run recover");
    let said = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&said).into_owned(),
    )
}

#[test]
fn p7_two_nodes_with_damaged_logs_wait_and_say_so_until_somebody_decides() {
    let sandbox = Sandbox::light("two-logs");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    let files = upload(
        &cluster,
        1,
        "folder",
        (0..40).map(|n| n * 997),
        &mut Random::announced(),
    );
    (0..100).for_each(|n| std::fs::create_dir(mount.path(format!("last-{n}"))).expect("mkdir"));
    assert_same_metadata(&cluster);
    mount.unmount();
    // While the others are a majority there is nothing to decide.
    cluster.terminate(2);
    let (done, said) = recover(&cluster, 2, &["--accept-loss"]);
    assert!(!done && said.contains("a majority"), "{said}");
    cluster.start_node(2);
    cluster.wait_ready();
    cluster.wait_at_rest();

    let incarnation = |slot| {
        wait_until("it answers", LIMIT, || cluster.status(slot).ok())
            .node
            .incarnation
    };
    let before: Vec<_> = cluster.slots().map(incarnation).collect();
    cluster.kill_all();
    for slot in [1, 3] {
        let places = find_bytes(&cluster.data_folder(slot).join("wal"), b"file-17");
        assert!(!places.is_empty(), "the log holds what was logged");
        places.iter().for_each(|(file, at)| flip(file, *at));
    }
    cluster.start_all();
    let waits = |slot: usize| {
        let reason = cluster
            .status(slot)
            .ok()
            .and_then(|status| status.reason)
            .unwrap_or_default();
        reason.contains("until a majority is intact without it") && reason.contains("recover")
    };
    for slot in [1, 3] {
        wait_for("it says what it waits for", LIMIT, || waits(slot));
    }
    std::thread::sleep(Duration::from_secs(5));
    for slot in [1, 3] {
        assert!(waits(slot));
        assert_eq!(incarnation(slot), before[slot - 1]);
        assert!(cluster.data_folder(slot).join("wal").exists());
        let said = cluster
            .log(slot)
            .matches("until a majority is intact without it")
            .count();
        assert!(said < 5, "said {said} times");
    }

    // By hand, from the one that has everything.
    let (done, said) = recover(&cluster, 2, &[]);
    assert!(!done && said.contains("in use"), "{said}");
    cluster.terminate(2);
    let (done, said) = recover(&cluster, 2, &[]);
    assert!(
        done && said.contains("Nothing was changed") && said.contains("may be missing"),
        "{said}"
    );
    let (done, said) = recover(&cluster, 2, &["--accept-loss"]);
    assert!(done && said.contains("only voter"), "{said}");
    cluster.start_node(2);
    cluster.wait_voters(&[1, 2, 3], LIMIT);
    for slot in [1, 3] {
        assert_ne!(incarnation(slot), before[slot - 1]);
    }
    cluster.wait_ready();
    let mount = cluster.mount();
    assert_served(&cluster, 1, &files);
    assert_eq!(std::fs::read_dir(mount.directory()).expect("list").count(), 101);
    std::fs::write(mount.path("after"), "after").expect("write");
    mount.unmount();
    cluster.wait_at_rest();
    assert_same_metadata(&cluster);
}
