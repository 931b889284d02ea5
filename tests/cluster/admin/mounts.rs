//! Tests `quorumfs mounts`, and the life of a mount token from `quorumfs token create` to its revocation.

use std::fs::{self, File};
use std::io::Write as _;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::{errno, lock_range, open_to_lock, write_synced};
use quorumfs_tests::{Cluster, Mount, Sandbox};
use serde_json::{Value, json};

/// Runs the command on a follower, and returns its output and its warnings.
fn run(cluster: &Cluster, arguments: &[&str]) -> (String, String) {
    let output = cluster.quorumfs(&cluster.followers()[..1], arguments);
    let [printed, warned] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
    assert!(output.status.success(), "{arguments:?}: {warned}");
    (printed, warned)
}

/// Returns the entry of `mount` in the list, or null.
fn listed(cluster: &Cluster, mount: &Mount) -> Value {
    let mounts: Vec<Value> = cluster.http(2).get("/mounts").expect(&[200]).json();
    let suffix = format!(":{}", mount.directory().display());
    let is_it = |row: &Value| row["location"].as_str().expect("a location").ends_with(&suffix);
    mounts.into_iter().find(is_it).unwrap_or_default()
}

#[test]
fn an_evicted_mount_loses_its_locks_but_not_its_data() {
    let sandbox = Sandbox::light("mounts-evict");
    let cluster = Cluster::start(&sandbox);
    let [one, other] = [cluster.mount_by_default(), cluster.mount_by_default()];
    // The session that this opens is not a mount.
    cluster.http(1).post("/upload/file", "").expect(&[201]);
    let try_lock = |file: &File| lock_range(file, libc::F_OFD_SETLK, libc::F_WRLCK, 0, 10);
    let [mut held, wanted] = [&one, &other].map(|mount| open_to_lock(&mount.path("file")));
    try_lock(&held).expect("nobody has it");
    assert_eq!(errno(try_lock(&wanted)), libc::EAGAIN);
    held.write_all(b"early").expect("write");
    wait_for("the traffic is reported", HANG, || {
        listed(&cluster, &one)["written_bytes"] == 5
    });
    let row = listed(&cluster, &one);
    assert_eq!(row["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(row["locked_files"], 1);
    assert!(row["address"].is_string() && row["token"].is_null(), "{row}");
    assert_eq!(listed(&cluster, &other)["locked_files"], 0);
    assert_eq!(run(&cluster, &["mounts"]).0.matches("all files").count(), 2);

    let session = row["session"].as_str().expect("a session");
    held.write_all(b", late").expect("write");
    run(&cluster, &["mounts", "evict", session]);
    try_lock(&wanted).expect("the lock was released");
    assert_eq!(fs::read(other.path("file")).expect("read"), b"early, late");
    write_synced(&one.path("next"), b"new session").expect("the mount continues");
    assert_eq!(
        errno(held.write_all(b"!").and_then(|()| held.sync_all())),
        libc::EIO
    );
    for gone in [session, "nonsense"] {
        cluster.http(1).delete(&format!("/mounts/{gone}")).expect(&[404]);
    }
    drop(held);

    // A child process would close its copy of `wanted`, and so wait for the stopped mount.
    let session = listed(&cluster, &other)["session"].take();
    other.signal(Signal::SIGSTOP);
    let evicted = cluster
        .http(1)
        .delete(&format!("/mounts/{}", session.as_str().expect("a session")));
    let remaining = listed(&cluster, &other);
    let locked = try_lock(&open_to_lock(&one.path("file")));
    other.signal(Signal::SIGCONT);
    evicted.expect(&[204]);
    assert_eq!(remaining, Value::Null);
    locked.expect("a mount that does not respond is evicted too");
}

#[test]
fn a_mount_token_works_from_its_creation_until_its_revocation() {
    let sandbox = Sandbox::light("mounts-token");
    let cluster = Cluster::builder(&sandbox).guarded().start();
    let http = cluster.http(1);
    let whole = cluster.mount_by_default();
    let create = |request: Value| http.post("/tokens", request.to_string());
    // The mount defers some of these, so the nodes do not know them yet.
    fs::create_dir_all(whole.path("a/b/c")).expect("mkdir");
    fs::write(whole.path("a/b/c/file"), "inside").expect("write");
    let request = json!({"name": "desk", "scope": "read", "mount": true, "directory": "a/b/c", "owner": "7:8", "days": 1});
    let made: Value = create(request.clone()).expect(&[201]).json();
    assert!(made["ready"] == true && made["expires"].is_string(), "{made}");
    for (field, value, status) in [
        ("scope", json!("admin"), 400),
        ("owner", json!("anna"), 400),
        ("directory", json!(".snapshots"), 404),
        ("directory", json!("missing"), 404),
        ("directory", json!("a/b/c/file"), 404),
    ] {
        let mut wrong = request.clone();
        wrong[field] = value;
        create(wrong).expect(&[status]);
    }
    assert_eq!(http.get("/tokens").json::<Vec<Value>>().len(), 1);

    let file = sandbox.path("token");
    fs::write(&file, made["token"].as_str().expect("a mount string")).expect("write");
    let options = MountOptions::options(&format!("token-file={}", file.display()));
    let confined = Mount::start(&sandbox, "desk", options);
    assert_eq!(fs::read(confined.path("file")).expect("read"), b"inside");
    assert_eq!(listed(&cluster, &confined)["token"]["id"], made["id"]);
    let secret = quorumfs_runtime::mount_string::MountString::read(&file)
        .expect("decode")
        .token;
    quorumfs_tests::http::Http::new(http.address())
        .get_with(
            "/download/a/b/c/file",
            ("Authorization", &format!("Bearer {secret}")),
        )
        .expect(&[401]);

    let admin = cluster.data_directory(cluster.followers()[0]).join("admin-token");
    let run = |words: &[&str]| {
        run(
            &cluster,
            &[&["--token-file", admin.to_str().expect("UTF-8")], words].concat(),
        )
    };
    assert!(run(&["mounts"]).0.contains("read /a/b/c as 7:8"));
    let (printed, warned) = run(&["token", "create", "everything", "--mount"]);
    assert!(
        printed.starts_with("qfsmount") && warned.contains("does not use TLS"),
        "{warned}"
    );
    run(&["token", "revoke", made["id"].as_str().expect("an ID")]);
    let (tokens, _) = run(&["token", "list"]);
    assert!(
        tokens.contains("everything (mount)") && tokens.contains(" write ") && !tokens.contains("desk"),
        "{tokens}"
    );
    assert_eq!(listed(&cluster, &confined), Value::Null);
    wait_for("the mount has lost its access", HANG, || {
        fs::read(confined.path("file")).is_err()
    });
}

#[test]
fn the_creation_of_a_mount_token_waits_for_the_next_leader() {
    let sandbox = Sandbox::light("mounts-election");
    let cluster = Cluster::start_for_faults(&sandbox);
    let (leader, followers) = cluster.roles();
    let create = || {
        cluster
            .http(followers[0])
            .post("/tokens", r#"{"name": "a", "scope": "read", "mount": true}"#)
    };
    create().expect(&[201]);
    cluster.kill(leader);
    create().expect(&[201]);
}
