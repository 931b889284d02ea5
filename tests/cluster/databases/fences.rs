//! Tests `quorumfs mounts fence`.

use std::fs::{self, File};
use std::io::Write as _;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::posix::{errno, lock_range, open_to_lock, write_synced};
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};
use serde_json::{Value, json};

use crate::mount::mounting::run_isolated;

/// Returns the session and the state of `mount`.
pub fn listed(cluster: &Cluster, mount: &Mount) -> [String; 2] {
    let reply = cluster.http(cluster.leader()).get("/mounts?all=true");
    let mut mounts: Vec<Value> = reply.expect(&[200]).json();
    let suffix = format!(":{}", mount.directory().display());
    mounts.retain(|row| row["location"].as_str().expect("a location").ends_with(&suffix));
    assert_eq!(mounts.len(), 1, "{mounts:?}");
    ["session", "state"].map(|field| mounts[0][field].as_str().expect("a string").to_owned())
}

/// Asks the leader for a fence, and checks the `status`.
#[track_caller]
pub fn fence(cluster: &Cluster, session: &str, status: u16) {
    let path = format!("/mounts/{session}/fence");
    cluster.http(cluster.leader()).post(&path, "").expect(&[status]);
}

pub fn wait_until_noticed(mount: &Mount) {
    wait_for("the mount logs the fence", HANG, || {
        mount.log().contains("has fenced this mount")
    });
}

#[test]
fn absent_mount_changes_nothing() {
    let sandbox = Sandbox::light("fence-absent");
    let cluster = Cluster::start_for_faults(&sandbox);
    let [old, new] = [cluster.mount_by_default(), cluster.mount_by_default()];
    let [session, _] = listed(&cluster, &old);
    write_synced(&old.path("file"), b"one").expect("write");
    let mut open = File::options().write(true).open(old.path("file")).expect("open");
    open.write_all(b"old").expect("write");
    fs::write(old.path("deferred"), "old").expect("write");
    old.signal(Signal::SIGSTOP);
    cluster
        .http(1)
        .delete(&format!("/mounts/{session}"))
        .expect(&[204]);
    assert_eq!(listed(&cluster, &old), [&session, "absent"]);
    fence(&cluster, &session, 204);
    cluster.kill(cluster.leader());
    assert_eq!(listed(&cluster, &old), [&session, "fenced"]);
    for name in ["file", "deferred"] {
        write_synced(&new.path(name), b"new").expect("write");
    }

    old.signal(Signal::SIGCONT);
    wait_until_noticed(&old);
    open.write_all(b"old")
        .and_then(|()| open.sync_all())
        .expect_err("the mount is fenced");
    drop(open);
    assert_eq!(errno(fs::create_dir(old.path("late"))), libc::EACCES);
    fence(&cluster, &session, 204);
    let script = cluster.script_in(new.directory(), "ls; cat file deferred");
    assert_eq!(shell(&script), "deferred\nfile\nnewnew");
    for unknown in ["1f", "nonsense"] {
        fence(&cluster, unknown, 404);
    }
}

#[test]
fn fence_spares_other_mounts_of_the_token() {
    let sandbox = Sandbox::light("fence-token");
    let tls = format!(
        "'{}' tls --dir '{}'",
        binary("quorumfs").display(),
        sandbox.path("tls").display()
    );
    shell(&format!("exec 2>&1; {tls} init; {tls} node a 127.0.0.1"));
    let [authority, certificate, key] =
        ["ca", "a", "a-key"].map(|name| sandbox.path(format!("tls/{name}.pem")));
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .tls(&authority, &certificate, &key)
        .start();
    cluster.http(1).post("/upload/a/file", "").expect(&[201]);
    let fields = json!({"name": "a", "directory": "a", "scope": "write"});
    let token = MountToken::create(&sandbox, &cluster, fields);
    let [old, new] = [token.mount(&sandbox, ""), token.mount(&sandbox, "")];
    let try_lock = |file: &File| lock_range(file, libc::F_OFD_SETLK, libc::F_WRLCK, 0, 10);
    let [held, wanted] = [&old, &new].map(|mount| open_to_lock(&mount.path("file")));
    try_lock(&held).expect("nobody has it");
    assert_eq!(errno(try_lock(&wanted)), libc::EAGAIN);

    fence(&cluster, &listed(&cluster, &old)[0], 204);
    try_lock(&wanted).expect("the lock was released");
    write_synced(&old.path("late"), b"old").expect_err("the mount is fenced");
    assert!(!new.path("late").exists());
    wait_until_noticed(&old);
    try_lock(&held).expect_err("the mount is fenced");
}

#[test]
fn fence_lasts_until_the_next_mount() {
    let script = include_str!("fences/fence_lasts_until_the_next_mount.sh");
    run_isolated("fence-restart", script);
}
