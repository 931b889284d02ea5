//! Operator mistakes and bad input produce a clear message, and cause no data loss or panic. Every sandbox
//! checks the logs of its processes for panics.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, ExitStatus};

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::mount::is_mounted;
use quorumfs_tests::process::{ManagedProcess, read_log};
use quorumfs_tests::{Cluster, Sandbox};

/// Runs `command`, which must fail soon. Returns its output.
#[track_caller]
fn fails(sandbox: &Sandbox, what: &str, command: Command) -> String {
    let log = sandbox.log_path(&what.replace(' ', "-"));
    let mut process = ManagedProcess::start(what, command, &log);
    let status = process
        .wait(HANG)
        .unwrap_or_else(|| panic!("{what}: still runs after {HANG:?}"));
    let said: String = read_log(&log)
        .lines()
        .filter(|line| !line.starts_with("--- test:"))
        .map(|l| format!("{l}\n"))
        .collect();
    assert_failed(what, status, &said);
    said
}

#[track_caller]
fn assert_failed(what: &str, status: ExitStatus, said: &str) {
    assert!(
        status.code().is_some_and(|code| code != 0),
        "{what}: ended with {status}: {said}"
    );
    assert!(!said.trim().is_empty(), "{what}: said nothing");
}

#[track_caller]
fn assert_says(said: &str, words: &[&str]) {
    for word in words {
        assert!(said.contains(word), "no {word:?} in: {said}");
    }
}

fn with(mut command: Command, arguments: &[&str]) -> Command {
    command.args(arguments);
    command
}

#[test]
fn node_flags_that_cannot_be_are_named() {
    let sandbox = Sandbox::light("bad-node-flags");
    let cluster = Cluster::builder(&sandbox).build();
    let said = fails(&sandbox, "unknown flag", with(cluster.command(1), &["--bogus"]));
    assert_says(&said, &["--bogus"]);
    let members = cluster.members();
    let http = cluster.http(1).address();
    // One invalid setting is enough to show that the binary reports them. The individual messages are tested
    // in `node/cluster/src/config`.
    let mut command = Command::new(binary("quorumfs-node"));
    command
        .args(["--slot", "4", "--members", &members, "--http", http, "--data"])
        .arg(sandbox.path("data"));
    assert_says(
        &fails(&sandbox, "slot 4 of 3", command),
        &["--slot", "4 is not a position"],
    );
    let file = sandbox.path("file");
    fs::write(&file, "not a folder").expect("write");
    let mut command = Command::new(binary("quorumfs-node"));
    command
        .args(["--slot", "1", "--members", &members, "--http", http, "--data"])
        .arg(&file);
    assert_says(
        &fails(&sandbox, "data is a file", command),
        &[file.to_str().expect("UTF-8")],
    );
}

#[test]
fn ports_in_use_are_named() {
    let sandbox = Sandbox::light("bad-ports");
    let cluster = Cluster::builder(&sandbox).build();
    for (what, address) in [
        ("gRPC port in use", cluster.grpc_address(1)),
        ("HTTP port in use", cluster.http(1).address()),
    ] {
        let _taken = TcpListener::bind(address).expect("take the port");
        let said = fails(&sandbox, what, cluster.command(1));
        assert_says(&said, &[address]);
        assert_says(&said, &["in use"]);
    }
}

#[test]
fn data_directory_has_one_owner() {
    let sandbox = Sandbox::light("bad-slot");
    let cluster = Cluster::start_for_faults(&sandbox);
    cluster.kill(3);
    // Start slot 3 with the data directory of slot 2, first while node 2 is running and then while it is
    // stopped.
    let mut command = Command::new(binary("quorumfs-node"));
    let members = cluster.members();
    let arguments = [
        "--slot",
        "3",
        "--members",
        &members,
        "--http",
        cluster.http(3).address(),
        "--data",
    ];
    command.args(arguments).arg(cluster.data_directory(2));
    let said = fails(&sandbox, "folder in use", command);
    assert_says(&said, &["is in use by another process"]);
    cluster.kill(2);
    let mut command = Command::new(binary("quorumfs-node"));
    command.args(arguments).arg(cluster.data_directory(2));
    let said = fails(&sandbox, "folder of another slot", command);
    assert_says(&said, &["belongs to slot 2"]);
    cluster.start_node(2);
    cluster.start_node(3);
    cluster.wait_ready();
}

#[test]
fn mount_points_that_cannot_be_are_named() {
    let sandbox = Sandbox::light("bad-mount-points");
    let cluster = Cluster::start(&sandbox);
    let mount_of = |members: &str, place: &Path| {
        let mut command = Command::new(binary("quorumfs-mount"));
        command.arg(members).arg(place);
        command
    };
    // The error is reported before any attempt to connect: nothing listens at this address.
    let nobody = sandbox.address();
    let hopeless = |place: &Path| with(mount_of(&nobody, place), &["-o", "mount-timeout=3"]);
    let missing = sandbox.path("missing");
    let said = fails(&sandbox, "missing mount point", hopeless(&missing));
    assert_says(&said, &[missing.to_str().expect("UTF-8")]);
    assert_says(&said, &["does not exist"]);
    let file = sandbox.path("file");
    fs::write(&file, "").expect("write");
    let said = fails(&sandbox, "mount point is a file", hopeless(&file));
    assert_says(&said, &["is not a directory"]);
    let mount = |place: &Path| mount_of(&cluster.members(), place);
    let busy = cluster.mount();
    let said = fails(&sandbox, "mount point in use", mount(busy.directory()));
    assert_says(&said, &["is busy"]);
    assert!(is_mounted(busy.directory()), "the mount that was there still is");
    fs::write(busy.path("file"), "works").expect("write");
    for (what, arguments, says) in [
        (
            "unknown mount flag",
            &["--bogus"][..],
            "unexpected argument '--bogus'",
        ),
        (
            "unknown mount option",
            &["-o", "bogus"],
            "unknown mount option `bogus`",
        ),
    ] {
        let said = fails(
            &sandbox,
            what,
            with(mount(&sandbox.make_directory("mnt")), arguments),
        );
        assert_says(&said, &[says]);
    }
    // The other ways to get the nodes wrong are tested in `mount/src/options/spec.rs`.
    let without_port = mount_of("127.0.0.1", &sandbox.make_directory("mnt"));
    let said = fails(&sandbox, "node without port", without_port);
    assert_says(&said, &["`127.0.0.1` is not HOST:PORT"]);
    busy.unmount();
}

#[test]
fn a_sigterm_ends_a_node_in_order() {
    let sandbox = Sandbox::light("bad-sigterm");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    let mut file = File::create(mount.path("file")).expect("create");
    file.write_all(b"before").expect("write");
    for slot in cluster.slots() {
        assert!(
            cluster.terminate(slot).success(),
            "node {slot}: {}",
            cluster.log(slot)
        );
        cluster.start_node(slot);
        cluster.wait_ready();
        writeln!(file, "after node {slot}").expect("write");
        file.sync_all().expect("fsync");
    }
    drop(file);
    mount.unmount();
}

#[test]
fn mount_gives_up_on_outage_during_startup() {
    let sandbox = Sandbox::light("outage-during-startup");
    let cluster = Cluster::start_for_faults(&sandbox);
    // The write lease of a stopped mount delays the first queries of the next one.
    let holder = cluster.mount_by_default();
    for number in 0..20 {
        fs::create_dir(holder.path(number.to_string())).expect("mkdir");
    }
    holder.signal(Signal::SIGSTOP);
    let place = sandbox.make_directory("late");
    let mut command = Command::new(binary("quorumfs-mount"));
    command.arg(cluster.members()).arg(&place);
    command.args(["--foreground", "-o", "mount-timeout=10"]);
    let mut late = ManagedProcess::start("late mount", command, &sandbox.log_path("late"));
    wait_for("it is connected", HANG, || {
        late.log().contains("connected to the cluster")
    });
    cluster.kill_all();
    assert!(!is_mounted(&place), "the lease has not delayed the mount");
    assert!(!late.wait(HANG).expect("the mount gives up").success());
    assert_says(&late.log(), &["the cluster has stopped responding"]);
    assert!(!is_mounted(&place));
    cluster.start_all();
    holder.signal(Signal::SIGCONT);
}
