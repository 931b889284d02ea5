//! The messages and safeguards that an administrator meets when nodes are lost or removed, or a disk is too
//! small.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use quorumfs_tests::damage::fingerprint;
use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::healing::{ask, number};
use quorumfs_tests::{Browser, Cluster, Sandbox, shell};

/// Waits until the command prints `sentence` for a node, and checks that all of the node's endpoints report
/// it as not writable.
#[track_caller]
fn assert_stopped(cluster: &Cluster<'_>, slot: usize, sentence: &str) {
    assert_eq!(cluster.wait_status(slot, sentence).0, 2);
    let (status, health) = (
        ask(cluster, slot, "/status"),
        ask(cluster, slot, "/health/status"),
    );
    for answer in [&status, &health] {
        assert_eq!(answer["health"]["state"], "unavailable", "{answer}");
    }
    assert!(status["writable"] == false && health["healthy"] == false);
    cluster.http(slot).get("/readyz").expect(&[503]);
    let metrics = cluster.http(slot).get("/metrics?format=prometheus").text();
    assert!(metrics.contains("\nquorumfs_writable 0\n"), "{metrics}");
    assert!(
        metrics.contains("\nquorumfs_refusals_total{reason=\"not_leader\"} "),
        "{metrics}"
    );
}

#[test]
fn all_pages_agree_without_a_majority_and_on_a_removed_node() {
    let sandbox = Sandbox::heavy("one-health");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(5).for_faults().start();
    let open = |slot: usize| browser.open(&format!("http://{}/", cluster.http(slot).address()));
    cluster.wait_status(1, "5 of 5 nodes are reachable; the cluster can lose 2 nodes.");
    // The follower that is left still hears its leader.
    let followers = cluster.followers();
    let (left, lost) = followers.split_first().expect("followers");
    lost.iter().for_each(|slot| cluster.kill(*slot));
    let too_few =
        "2 of 5 nodes are reachable, which is not a majority. Applications wait until a majority is back.";
    cluster
        .running()
        .into_iter()
        .for_each(|slot| assert_stopped(&cluster, slot, too_few));
    open(*left);
    browser.wait_text(too_few);
    browser.wait_text("Not known without a leader.");
    assert_eq!(
        browser.script("return document.querySelector('.banner').className"),
        "banner bad"
    );
    browser.picture("no-majority");

    lost.iter().for_each(|slot| cluster.start_node(*slot));
    browser.wait_text("5 of 5 nodes are reachable; the cluster can lose 2 nodes.");
    // A pending removal is lost when the leader changes.
    wait_for("two nodes are removed", HANG, || {
        cluster.http(1).post("/membership/remove", r#"{"slots": [4, 5]}"#);
        cluster.membership(1).is_ok_and(|members| members.len() == 3)
    });
    cluster.wait_status(1, "3 of 3 nodes are reachable; the cluster can lose 1 node.");
    let removed = "Unavailable: this node was removed from its cluster.";
    assert_stopped(&cluster, 5, removed);
    open(5);
    browser.wait_text(removed);
    assert!(!browser.text().contains("nodes are reachable"));
    browser.picture("removed");
}

#[test]
fn recover_writes_nothing_without_consent_and_keeps_the_owner() {
    const SERVICE_USER: u32 = 4711;
    let sandbox = Sandbox::light("recover-owner");
    let cluster = Cluster::start_for_faults(&sandbox);
    cluster.http(1).post("/upload/letter", "Dear all").expect(&[201]);
    cluster.wait_at_rest();
    cluster.kill_all();
    let data = cluster.data_directory(1);
    shell(&format!(
        "chown -R {SERVICE_USER}:{SERVICE_USER} '{}'",
        data.display()
    ));
    let recover = |more: &[&str]| {
        let mut command = Command::new(binary("quorumfs-node"));
        let output = command
            .arg("recover")
            .args(more)
            .args(cluster.command(1).get_args())
            .output();
        let output = output.expect("run recover");
        assert!(output.status.success(), "{output:?}");
    };
    let before = fingerprint(data);
    recover(&[]);
    assert_eq!(fingerprint(data), before);
    recover(&["--accept-loss"]);
    assert_eq!(shell(&format!("find '{}' -uid 0 -o -gid 0", data.display())), "");

    // That user may lack access to the build directory.
    let program = sandbox.path("quorumfs-node");
    std::fs::copy(binary("quorumfs-node"), &program).expect("copy");
    let mut service = cluster.command_of(&program, 1);
    service.uid(SERVICE_USER).gid(SERVICE_USER);
    cluster.start_node_by(1, service);
    cluster.wait_ready();
    assert_eq!(
        cluster.http(1).get("/upload/letter").expect(&[200]).text(),
        "Dear all"
    );
}

#[test]
fn each_node_tells_the_free_space_of_the_smallest() {
    let sandbox = Sandbox::light("one-small-disk");
    let builder = Cluster::builder(&sandbox).data_directory(3, sandbox.small_disk("disk", 400));
    let cluster = builder.start();
    let free_bytes = |slot, of: &str| number(&ask(&cluster, slot, "/status")[of], "available_bytes");
    for slot in cluster.slots() {
        wait_for("it knows the small disk", HANG, || {
            free_bytes(slot, "cluster_space") == free_bytes(3, "space")
        });
    }
}

#[test]
fn check_refuses_file_as_data_path() {
    let sandbox = Sandbox::light("check-file");
    std::fs::write(sandbox.path("file"), "").expect("write");
    let mut check = Command::new(binary("quorumfs-node"));
    check.args([
        "--check",
        "--slot",
        "1",
        "--members",
        "127.0.0.1:1",
        "--http",
        "127.0.0.1:2",
        "--data",
    ]);
    let output = check.arg(sandbox.path("file")).output().expect("run the check");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(2) && said.contains("Not a directory"),
        "{output:?}"
    );
}

#[test]
fn log_write_survives_enomem() {
    let sandbox = Sandbox::light("submit-again");
    let cluster = Cluster::builder(&sandbox).nodes(1).for_faults().start();
    cluster.terminate(1);
    let mut traced = Command::new("strace");
    traced.args([
        "-D",
        "-f",
        "--seccomp-bpf",
        "-e",
        "trace=io_submit",
        "-e",
        "inject=io_submit:error=EAGAIN:when=2+3",
        "-o",
    ]);
    let node = cluster.command(1);
    traced
        .arg(sandbox.path("trace"))
        .arg(node.get_program())
        .args(node.get_args());
    traced.envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
    cluster.start_node_by(1, traced);
    cluster.wait_ready();
    for number in 0..20 {
        cluster
            .http(1)
            .post(&format!("/upload/{number}"), "text")
            .expect(&[201]);
    }
    assert_eq!(cluster.ended(1), None);
    let trace = std::fs::read_to_string(sandbox.path("trace")).expect("read the trace");
    // On a filesystem without direct writes the log does not use this call.
    assert!(
        trace.contains("INJECTED") || !trace.contains("io_submit"),
        "{trace}"
    );
}
