//! P7: if a majority has corrupt logs, no node discards its state until an administrator runs
//! `quorumfs-node recover`.

use std::process::Command;
use std::time::Duration;

use quorumfs_tests::damage::{find_bytes, flip};
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{assert_same_metadata, assert_served, damage, number, upload};
use quorumfs_tests::{Cluster, Random, Sandbox, wait_until};

const LIMIT: Duration = Duration::from_secs(90);

/// Runs `quorumfs-node recover` for a stopped node. Returns whether it succeeded, and its output.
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
fn p7_two_corrupt_logs_wait_for_decision() {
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
    // No recovery is needed while the other nodes form a majority.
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
        let places = find_bytes(&cluster.data_directory(slot).join("wal"), b"file-17");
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
        assert!(cluster.data_directory(slot).join("wal").exists());
        let said = cluster
            .log(slot)
            .matches("until a majority is intact without it")
            .count();
        assert!(said < 5, "said {said} times");
    }

    // Recover manually from the node that has all the data.
    let (done, said) = recover(&cluster, 2, &[]);
    assert!(!done && said.contains("in use"), "{said}");
    cluster.terminate(2);
    let (done, said) = recover(&cluster, 2, &[]);
    assert!(
        done && said.contains("Nothing was changed") && said.contains("Recovery loses"),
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

#[test]
fn mount_finds_recovered_cluster() {
    let sandbox = Sandbox::light("left-behind");
    let cluster = Cluster::start_for_faults(&sandbox);
    cluster.wait_feature_level();
    cluster
        .http(1)
        .post("/upload/file", b"kept".to_vec())
        .expect(&[201]);
    cluster.wait_at_rest();
    let followers = cluster.followers();
    let survivor = followers[0];
    let left_behind = followers[1];
    cluster.kill_all();
    let (done, said) = recover(&cluster, survivor, &["--accept-loss"]);
    assert!(done, "{said}");
    cluster.start_node(left_behind);
    wait_until("the old cluster responds", LIMIT, || {
        cluster.membership(left_behind).ok()
    });
    cluster.start_node(survivor);
    assert_eq!(std::fs::read(cluster.mount().path("file")).unwrap(), b"kept");
}

#[test]
fn p7_recovery_merges_survivors_and_lists_losses() {
    let sandbox = Sandbox::light("two-of-five");
    let cluster = Cluster::builder(&sandbox).nodes(5).for_faults().start();
    let files = upload(
        &cluster,
        1,
        "folder",
        (0..150).map(|_| 100_000),
        &mut Random::announced(),
    );
    cluster.wait_at_rest();
    let holders = |path: &str| {
        let request = serde_json::json!({"file_path": path}).to_string();
        let headers = [("content-type", "application/json")];
        let verdict = cluster
            .http(1)
            .post_with("/repair/verify", &headers, request)
            .expect(&[200])
            .json::<serde_json::Value>();
        let nodes = verdict["nodes"].as_array().expect("nodes").iter();
        Vec::from_iter(
            nodes
                .filter(|node| node["healthy"] == 1)
                .map(|node| number(node, "slot")),
        )
    };
    let (lost, kept): (Vec<_>, Vec<_>) = files
        .into_iter()
        .partition(|(path, ..)| holders(path).iter().all(|slot| *slot <= 3));
    assert!(!lost.is_empty() && kept.iter().any(|(path, ..)| !holders(path).contains(&4)));
    cluster.kill_all();
    for slot in 1..=3 {
        std::fs::remove_dir_all(cluster.data_directory(slot)).expect("wipe");
    }

    let (done, said) = recover(&cluster, 5, &["--rejoin"]);
    assert!(!done && said.contains("nothing was changed"), "{said}");
    let (done, said) = recover(&cluster, 4, &["--accept-loss"]);
    assert!(done && said.contains("--rejoin"), "{said}");
    // The second survivor returns late, after the new cluster has given up on its data.
    [4, 1, 2].into_iter().for_each(|slot| cluster.start_node(slot));
    cluster.wait_voters(&[1, 2, 4], LIMIT);
    for _ in 0..2 {
        let (done, said) = recover(&cluster, 5, &["--rejoin"]);
        assert!(done, "{said}");
    }
    cluster.start_node(5);
    let mut expected = Vec::from_iter(lost.iter().map(|(path, ..)| format!("lost data in: /{path}")));
    expected.sort();
    wait_for("the status lists exactly the lost files", LIMIT, || {
        let screen = String::from_utf8(cluster.quorumfs(&[4], &["status"]).stdout).expect("text");
        let mut listed = Vec::from_iter(screen.lines().filter(|line| line.starts_with("lost data")));
        listed.sort_unstable();
        // Each node lacks only its share of the lost chunks.
        let missing =
            [1, 2, 4, 5].map(|slot| cluster.recovery_status(slot).map(|status| status.missing_chunks));
        listed == expected
            && missing
                .into_iter()
                .sum::<Result<u64, _>>()
                .is_ok_and(|missing| missing == 3 * lost.len() as u64)
    });
    cluster.kill(5);
    assert_served(&cluster, 4, &kept);
}

#[test]
fn p7_rejoined_survivor_stays_until_copied() {
    let sandbox = Sandbox::light("survivor-removed");
    let builder = Cluster::builder(&sandbox).for_faults();
    let cluster = builder.arguments(&["--recovery-mib-per-s", "1"]).start();
    let files = upload(
        &cluster,
        1,
        "folder",
        (0..8).map(|_| 1 << 20),
        &mut Random::announced(),
    );
    cluster.wait_at_rest();
    cluster.kill_all();
    std::fs::remove_dir_all(cluster.data_directory(1).join("content")).expect("lose the content");
    assert!(recover(&cluster, 1, &["--accept-loss"]).0);
    cluster.start_node(1);
    wait_for("the lone survivor reports the loss", LIMIT, || {
        String::from_utf8_lossy(&cluster.quorumfs(&[1], &["status"]).stdout)
            .matches("lost data in: ")
            .count()
            == files.len()
    });
    // No replica may leave while the recovery awaits node 3.
    cluster
        .http(1)
        .post("/membership/remove", r#"{"slots": [3], "accept_loss": true}"#)
        .expect(&[200]);
    assert!(recover(&cluster, 2, &["--rejoin"]).0);
    cluster.start_node(2);
    let members = || cluster.membership(1).map_or(0, |members| members.len());
    wait_for("it joins", LIMIT, || members() == 2);
    // It is paused for longer than the leader waits for its response.
    cluster.signal(2, nix::sys::signal::Signal::SIGSTOP);
    let removed = std::thread::scope(|scope| {
        scope.spawn(|| {
            cluster.wait_log(1, "the removal of nodes has begun", LIMIT);
            std::thread::sleep(std::time::Duration::from_secs(4));
            cluster.signal(2, nix::sys::signal::Signal::SIGCONT);
        });
        cluster.quorumfs(&[1], &["members", "remove", "2"])
    });
    wait_for(&format!("it is removed: {removed:?}"), LIMIT, || members() == 1);
    cluster.kill(2);
    assert_served(&cluster, 1, &files);
}

#[test]
fn p7_a_cluster_is_recovered_from_a_member_that_never_voted() {
    let sandbox = Sandbox::light("learner-recovers");
    let cluster = Cluster::builder(&sandbox).nodes(2).for_faults().start();
    let mut random = Random::announced();
    let mut files = upload(&cluster, 1, "old", (0..4).map(|_| 200_000), &mut random);
    cluster.wait_at_rest();
    cluster.kill(2);
    let (done, said) = recover(&cluster, 2, &["--accept-loss"]);
    assert!(!done && said.contains("nothing is lost"), "{said}");
    cluster.kill(1);
    assert!(recover(&cluster, 2, &["--accept-loss"]).0);
    cluster.start_node(2);
    cluster.wait_ready();
    files.extend(upload(&cluster, 2, "new", (0..4).map(|_| 200_000), &mut random));
    cluster.wait_status(2, "members remove --accept-loss 1");
    let remove = |body| cluster.http(2).post("/membership/remove", body);
    remove(r#"{"slots": [1]}"#).expect(&[409]);
    remove(r#"{"slots": [1], "accept_loss": true}"#).expect(&[200]);
    wait_for("the lost member has left the table", LIMIT, || {
        let layout: serde_json::Value = cluster.http(2).get("/layout").json();
        layout["members"].as_array().map(Vec::len) == Some(1) && layout["rebalance"].is_null()
    });
    assert_served(&cluster, 2, &files);
}

#[test]
fn rejoining_nodes_keep_their_replicas() {
    let sandbox = Sandbox::light("rejoin-keeps");
    let cluster = Cluster::start_for_faults(&sandbox);
    // With 16 corrupt replicas, the status would rightly keep reporting the disk.
    let files = upload(
        &cluster,
        1,
        "f",
        (0..12).map(|_| 200_000),
        &mut Random::announced(),
    );
    cluster.wait_at_rest();
    cluster.kill_all();
    assert!(recover(&cluster, 1, &["--accept-loss"]).0);
    cluster.start_node(1);
    cluster.wait_status(1, "members remove --accept-loss 2 3");
    files.iter().for_each(|file| damage(&cluster, 1, file, 5000));
    for slot in [2, 3] {
        assert!(recover(&cluster, slot, &["--rejoin"]).0);
        cluster.start_node(slot);
    }
    cluster.wait_voters(&[1, 2, 3], LIMIT);
    assert_served(&cluster, 1, &files);
    cluster.wait_status(1, "Healthy");
    assert!(!cluster.any_log_says("excess replicas were deleted"));
}

#[test]
fn recovered_witness_awaits_the_data() {
    let sandbox = Sandbox::light("witness-recovers");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .variable(3, "QUORUMFS_WITNESS", "true")
        .start();
    let files = upload(
        &cluster,
        1,
        "f",
        (0..4).map(|_| 200_000),
        &mut Random::announced(),
    );
    cluster.wait_at_rest();
    cluster.kill_all();
    assert!(recover(&cluster, 3, &["--accept-loss"]).0);
    cluster.start_node(3);
    let (code, screen) = cluster.wait_status(3, "recovery is unfinished");
    assert!(code == 1 && !screen.contains("snapshots hold"), "{screen}");
    assert!(recover(&cluster, 1, &["--rejoin"]).0);
    cluster.start_node(1);
    cluster.wait_members(&[1], &[3], LIMIT);
    assert_served(&cluster, 3, &files);
}
