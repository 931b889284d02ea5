//! What `quorumfs log` and `quorumfs history` print.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

use percent_encoding::percent_decode_str;
use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::process::ManagedProcess;
use quorumfs_tests::{Cluster, Sandbox, posix, shell};
use serde_json::{Value, json};

use super::office::{add_team, administer, mount_laptop, printed_entries, wait_for_journal};
use crate::s3::access::text;

/// Names that would forge a line, control the terminal, end a string, or not be text at all.
const NAMES: [&[u8]; 5] = [
    b"line\nFORGED\r",
    b"escape\x1b[2J\x07",
    "unicode\u{9b}2J\u{202e}".as_bytes(),
    b"quote\"\\",
    b"bytes\xff\xc3",
];

/// Returns the bytes of the path in `field` of an entry.
fn exact_path(entry: &Value, field: &str) -> Vec<u8> {
    match entry[format!("{field}_encoded")].as_str() {
        Some(encoded) => percent_decode_str(encoded).collect(),
        None => text(entry, field).into_bytes(),
    }
}

#[test]
fn names_in_the_log_stay_text() {
    let sandbox = Sandbox::light("journal-names");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    add_team(cluster.http(1));
    let laptop = mount_laptop(&sandbox, &cluster, "anna");
    fs::create_dir(laptop.path("moved")).unwrap();
    for name in NAMES.map(OsStr::from_bytes) {
        posix::write_synced(&laptop.path(name), b"text").unwrap();
        fs::rename(laptop.path(name), laptop.path("moved").join(name)).unwrap();
    }
    laptop.unmount();

    let on_terminal = |command: &str| {
        let output = administer(&sandbox, &cluster, &format!("script -qec '{command}' /dev/null"));
        let output = output.replace("\r\n", "\n");
        let is_harmful = |letter: char| letter != '\n' && (letter.is_control() || letter == '\u{202e}');
        assert!(!output.contains(is_harmful), "{output:?}");
        assert!(!output.contains("\nFORGED"), "{output:?}");
        output
    };
    let shown = on_terminal("quorumfs log office");
    for part in ["FORGED", "escape", "unicode", "quote", "bytes"] {
        let has_rename = |line: &str| line.matches(part).count() == 2 && line.contains("anna");
        assert!(shown.lines().any(has_rename), "{part} in {shown}");
    }

    let log = printed_entries(&on_terminal("quorumfs --json log office"));
    let renames = log.iter().filter(|entry| entry["kind"] == "renamed");
    assert_eq!(
        Vec::from_iter(renames.map(|entry| ["from", "path"].map(|field| exact_path(entry, field)))),
        NAMES.map(|name| ["office/", "office/moved/"].map(|folder| [folder.as_bytes(), name].concat()))
    );
}

#[test]
fn without_a_path_the_log_has_what_the_token_reaches() {
    let sandbox = Sandbox::light("journal-reach");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let node = cluster.http(1);
    add_team(node);
    for (file, fields) in [
        (
            "projects/one/plan",
            json!({"name": "script", "scope": "write", "directory": "projects/one"}),
        ),
        (
            "office/letter",
            json!({"name": "phone", "scope": "write", "user": "anna"}),
        ),
    ] {
        let created: Value = node.post("/tokens", fields.to_string()).expect(&[201]).json();
        for path in [file.to_string(), format!("hidden/{file}")] {
            node.ask("PUT", &format!("/upload/{path}"), "text").expect(&[201]);
        }
        let script = format!("QUORUMFS_TOKEN='{}' quorumfs --json log", text(&created, "token"));
        let output = shell(&cluster.script_in(sandbox.folder(), &script));
        let log = printed_entries(&output);
        assert!(log.iter().any(|entry| entry["path"] == file), "{output}");
        assert!(!output.contains("hidden"), "{output}");
    }
}

#[test]
fn following_outlasts_the_leader() {
    let sandbox = Sandbox::light("journal-follow");
    let cluster = Cluster::start_for_faults(&sandbox);
    let (leader, followers) = cluster.roles();
    let survivor = cluster.http(followers[0]);
    wait_for_journal(survivor);
    let upload = |name: &str| {
        wait_for("the upload succeeds", HANG, || {
            let headers = [("idempotency-key", name)];
            let reply = survivor.post_with(&format!("/upload/docs/{name}"), &headers, "text");
            (200..300).contains(&reply.status)
        });
    };
    upload("first");

    // One reader loses its own node, and the other only the leader behind its node.
    let through_leader = format!("{},{}", cluster.http(leader).address(), survivor.address());
    let readers = [
        ("leader", through_leader.as_str()),
        ("follower", survivor.address()),
    ];
    let readers = readers.map(|(name, nodes)| {
        let mut command = Command::new(binary("quorumfs"));
        command.args(["--node", nodes, "--json", "log", "docs", "--follow"]);
        command.args(["--since", "1 hour ago"]);
        ManagedProcess::start("quorumfs log", command, &sandbox.log_path(&format!("log-{name}")))
    });
    let wait_shown = |names: &[&str]| {
        let expected = Vec::from_iter(names.iter().map(|name| format!("docs/{name}")));
        for reader in &readers {
            let created = || {
                let output = reader.log();
                // The last line may be incomplete.
                let log = printed_entries(output.rsplit_once('\n').map_or("", |(lines, _)| lines));
                let files =
                    (log.iter()).filter(|entry| entry["kind"] == "created" && entry["path"] != "docs");
                Vec::from_iter(files.map(|entry| text(entry, "path")))
            };
            wait_for("the reader shows the upload", HANG, || {
                created().last() == expected.last()
            });
            assert_eq!(created(), expected);
        }
    };
    wait_shown(&["first"]);
    upload("second");
    wait_shown(&["first", "second"]);
    cluster.kill(leader);
    cluster.leader();
    upload("third");
    wait_shown(&["first", "second", "third"]);
}

#[test]
fn history_says_by_whom() {
    let sandbox = Sandbox::light("journal-history");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let node = cluster.http(1);
    let [anna, ben] = add_team(node);
    let run = |script: &str| administer(&sandbox, &cluster, &format!("exec 2>&1; {script}"));
    for name in ["plan", "offer"] {
        anna.ask(node, "PUT", &format!("/upload/office/{name}"), "first")
            .expect(&[201]);
    }
    run("quorumfs snapshot create one");
    ben.ask(node, "PUT", "/upload/office/plan", "second")
        .expect(&[200, 201, 204]);
    ben.ask(node, "DELETE", "/dav/office/offer", "").expect(&[204]);
    run("quorumfs snapshot create two");

    for (path, row, name) in [
        ("office/plan", "one", "anna"),
        ("office/plan", "two", "ben"),
        ("office", "offer", "ben"),
    ] {
        let shown = run(&format!("quorumfs history {path}"));
        let is_it = |line: &str| {
            [row, name]
                .iter()
                .all(|word| line.split(' ').any(|own| own == *word))
        };
        assert!(shown.lines().any(is_it), "{row} by {name} in {shown}");
    }
}
