//! The invitations of workers, and how workers follow a rotation of the CA.

use quorumfs_tests::Sandbox;

use super::volumes::CALL;
use crate::setup::machines::{eventually, installed, invite, run};

const PLUGIN: &str = "sh -ac '. /etc/quorumfs/volumes.env; exec quorumfs volume-plugin'";
const FILE: &str = "/run/quorumfs-volumes/data/mount/file";
const KEY: &str = "/var/lib/quorumfs-volumes/.ca-*.key";

#[test]
fn absent_worker_follows_a_rotation() {
    let sandbox = Sandbox::heavy("worker-rotation");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    run(a, "quorumfs init a");
    invite(a, "b --volumes", b);
    run(b, "quorumfs join <invitation");
    b.start(&sandbox, "plugin", PLUGIN);
    eventually(a, r#"quorumfs --json token list | grep '"has_contact_key":true'"#);

    // The container starts while the worker has only the old CA.
    run(
        b,
        &format!(
            "{CALL}; call Create data '' '\"access\": \"shared\"'
            call Mount data one; echo kept >{FILE}; call Unmount data one
            cp {KEY} old-key; call Mount data one; ip link set eth0 down"
        ),
    );
    let said = run(a, "quorumfs tls rotate --yes 2>&1");
    assert!(
        !said.contains("the worker") && !said.contains("plugins"),
        "{said}"
    );
    assert_eq!(run(b, &format!("ip link set eth0 up; cat {FILE}")), "kept\n");
    eventually(b, &format!("! grep -qFf old-key {KEY}"));

    // The next refresh is not due yet, and the mount must get the new CA instead of failing with its token.
    let token = "quorumfs token list | grep 'volume on b'";
    run(b, &format!("{CALL}; call Unmount data one"));
    let before = run(a, &format!("quorumfs tls rotate --yes >&2; {token}"));
    run(b, &format!("{CALL}; call Mount data one; grep kept {FILE}"));
    assert_eq!(run(a, token), before);
}

#[test]
fn invitation_of_a_worker_works_once() {
    let sandbox = Sandbox::heavy("worker-invitation");
    let [a, b, c] = &installed(&sandbox, ["a", "b", "c"]);
    run(a, "quorumfs init a");
    let text = invite(a, "first --volumes --expires 1h", b);
    std::fs::write(c.home().join("invitation"), text).expect("pass the invitation on");
    run(a, "quorumfs invite --list | grep 'volumes *open .* first'");

    // An attempt that fails after the redemption keeps the invitation for its own machine.
    run(
        b,
        "mkdir /etc/quorumfs/volumes-ca.pem; fails volumes-ca quorumfs join <invitation; rmdir /etc/quorumfs/volumes-ca.pem",
    );
    run(c, "fails 'already used' quorumfs join <invitation");
    run(
        b,
        "quorumfs join <invitation; set -a; . /etc/quorumfs/volumes.env; quorumfs token list | grep 'volumes of first$'",
    );

    invite(a, "second --volumes --long", c);
    run(c, "quorumfs join <invitation; quorumfs join <invitation");
    invite(a, "third --volumes", c);
    let said = run(
        a,
        "quorumfs invite fourth --volumes --long >long; quorumfs tls rotate --yes 2>&1",
    );
    let names = ["first", "second", "third", "fourth"];
    let listed = names.map(|name| said.contains(&format!("the worker {name}:")));
    assert_eq!(listed, [true, true, false, false], "{said}");
    run(
        a,
        "quorumfs invite --list | grep 'expired .* third'; test -z \"$(quorumfs token list | grep 'invitation for')\"",
    );
}

#[test]
fn workers_have_distinct_host_names() {
    let sandbox = Sandbox::heavy("worker-names");
    let [a, b, c] = &installed(&sandbox, ["a", "b", "c"]);
    run(a, "quorumfs init a");
    invite(a, "first --volumes", b);
    run(b, "quorumfs join <invitation");
    invite(a, "second --volumes", c);
    run(
        c,
        "hostname b; fails 'same host name' quorumfs join <invitation; test ! -e /etc/quorumfs/volumes.token",
    );
    run(a, "test -z \"$(quorumfs token list | grep second)\"");

    // A worker is no rival to itself, nor to its successor once its token is revoked.
    invite(a, "again --volumes", b);
    run(b, "quorumfs join <invitation");
    run(a, "quorumfs token revoke 'volumes of again'");
    invite(a, "third --volumes", c);
    run(c, "quorumfs join <invitation");
}
