//! What the README and the administrator's document print is run as it is printed.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use quorumfs_tests::environment::{binary, wait_for, workspace_directory};
use quorumfs_tests::machines::{Machine, machines};
use quorumfs_tests::process::read_log;
use quorumfs_tests::{Cluster, Sandbox, shell};

const PATIENCE: Duration = Duration::from_secs(60);

const README: &str = "README.md";
const ADMINISTRATION: &str = "node/docs/administration.md";
const SNAPSHOTS: &str = "node/docs/snapshots.md";

/// Commands that no test runs, and why.
const NOT_RUN: [(&str, &str); 5] = [
    ("scripts/test.sh  ", "it runs this test"),
    (
        "apt install ./quorumfs_*.deb ./quorumfs-node_*.deb\n",
        "scripts/package.sh check installs the packages",
    ),
    (
        "apt install ./quorumfs_*.deb ./quorumfs-node_*.deb  ",
        "scripts/package.sh check upgrades them",
    ),
    ("systemctl enable", "there is no systemd in a test"),
    ("quorumfs tls node a.example.org", "the same as for shorter names"),
];

/// Returns the commands that a document prints, a block each.
fn blocks(document: &str) -> Vec<String> {
    let text = fs::read_to_string(workspace_directory().join(document)).expect("read a document");
    let mut blocks = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if line.trim() == "```sh" {
            let block = lines.by_ref().take_while(|line| line.trim() != "```");
            blocks.push(block.map(|line| format!("{}\n", line.trim_start())).collect());
        }
    }
    blocks
}

/// Returns the block that has `part`; [`every_command_is_run_or_it_is_said_why_not`] looks for these calls.
fn block(document: &str, part: &str) -> String {
    let found = blocks(document).into_iter().find(|block| block.contains(part));
    found.unwrap_or_else(|| panic!("{document} does not print {part:?} any more"))
}

#[test]
fn every_command_is_run_or_it_is_said_why_not() {
    let own = include_str!("documents.rs");
    for document in [README, ADMINISTRATION, SNAPSHOTS] {
        for block in blocks(document) {
            let calls = own
                .split("block(")
                .skip(1)
                .filter_map(|call| call.split('"').nth(1));
            let not_run = NOT_RUN.iter().map(|(part, _)| *part);
            let mut parts = calls.chain(not_run).filter(|part| part.len() >= 8);
            assert!(
                parts.any(|part| block.contains(part)),
                "{document}: nothing runs\n{block}"
            );
        }
    }
}

#[test]
fn undo_and_the_nightly_backup_go_as_the_manual_says() {
    let sandbox = Sandbox::light("manual-undo");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |printed: &str| {
        let here = printed
            .replace("/mnt/shared", ".")
            .replace("/backup/shared", "../backup");
        shell(
            &cluster.script_in(
                mount.directory(),
                &here
                    .replace("yesterday 18:00", "0 minutes ago")
                    .replace("| less", "| cat"),
            ),
        )
    };
    run("mkdir -p projects/drafts; echo plan >projects/plan.odt");
    run(&block(SNAPSHOTS, "snapshot create before-upgrade"));
    run("rm -r projects/*; touch projects/added");
    let nightly = block(SNAPSHOTS, "snapshot send");
    run(&block(SNAPSHOTS, "ls .snapshots"));
    run(&nightly.replace("+%FT", "+0%FT"));
    run(&block(SNAPSHOTS, "quorumfs history"));
    run(&nightly);
    assert_eq!(
        run("ls projects; diff -r . ../backup/files; ls .snapshots | grep -c backup-"),
        "drafts\nplan.odt\n1\n"
    );
}

#[test]
fn the_first_session_goes_as_the_readme_says() {
    let sandbox = Sandbox::light("readme");
    let programs = programs();
    let [machine] = machines(&sandbox, &programs, ["sample"]);
    // Where the README says /tmp/quorumfs there may be somebody's own sample; and /usr/share/doc may be large.
    let (state, documents) = (
        sandbox.make_directory("state"),
        sandbox.make_directory("share/doc"),
    );
    shell(&format!("cp -a /usr/share/doc/[a-c]* '{}'", documents.display()));
    let printed = block(README, "cd /tmp/quorumfs/mnt");
    let printed = printed
        .replace("/tmp/quorumfs", &state.display().to_string())
        .replace("~-/target/debug", &programs.display().to_string())
        .replace("/usr/share", &sandbox.path("share").display().to_string());
    let said = machine.run_checked(&format!(
        "export QUORUMFS_STATE='{}' QUORUMFS_BIN_DIR='{}'\ncd '{}'\n{printed}",
        state.display(),
        programs.display(),
        workspace_directory().display()
    ));
    for expected in [
        "hello\nhello\nand back",
        "leader",
        "node 1 killed",
        "tar says: 0",
        "node 1 started",
        "stopped and removed",
    ] {
        assert!(said.contains(expected), "no {expected:?} in:\n{said}");
    }
}

/// The folder of the programs under test.
fn programs() -> PathBuf {
    let node = binary("quorumfs-node");
    node.parent().expect("a program lies in a folder").to_path_buf()
}

/// Runs each command of a block by itself; `ends` says how it may end.
fn run_each(machine: &Machine, settings: &str, block: &str, ends: impl Fn(&str) -> Vec<i32>) {
    for command in block.replace("\\\n", "").lines() {
        let output = machine.run(&format!("{settings}\n{command}"));
        let code = output.status.code().expect("it ended by itself");
        assert!(ends(command).contains(&code), "{command}\n{code}: {output:?}");
    }
}

#[test]
fn machines_are_set_up_grown_and_replaced_as_the_documents_say() {
    let sandbox = Sandbox::heavy("machines");
    let programs = programs();
    let all = machines(&sandbox, &programs, ["a", "b", "c", "d", "e", "desk"]);
    let [a, b, c, d, e, desk] = &all;
    a.run_checked(&block(ADMINISTRATION, "quorumfs tls init  "));
    a.run_checked(&block(ADMINISTRATION, "node a --renew"));
    a.run_checked("for name in b c d e; do quorumfs tls node $name; done");
    for machine in &all {
        shell(&format!(
            "cp '{}'/quorumfs-tls/*.pem '{}'",
            a.home().display(),
            machine.home().display()
        ));
    }

    // The document has the second node; the others differ in what one expects.
    let second = block(ADMINISTRATION, "quorumfs-node --slot 2");
    for (slot, (name, machine)) in ["a", "b", "c"].iter().zip(&all).enumerate() {
        let own = second
            .replace("--slot 2", &format!("--slot {}", slot + 1))
            .replace("b:8081", &format!("{name}:8081"))
            .replace("b.pem", &format!("{name}.pem"))
            .replace("b-key", &format!("{name}-key"));
        machine.start(&sandbox, "node", own.trim_end());
    }
    let admin = "export QUORUMFS_NODE=c:8081,a:8081 QUORUMFS_TLS_CA=ca.pem QUORUMFS_TLS_CERT=anna.pem QUORUMFS_TLS_KEY=anna-key.pem";
    let is_whole = |nodes: usize| {
        let sentence = format!(
            "quorumfs --json members | grep -o '\"voter\":true' | wc -l | grep -qx {nodes} && quorumfs status"
        );
        wait_for(&format!("{nodes} nodes vote, and all is well"), PATIENCE, || {
            desk.run(&format!("{admin}\n{sentence}")).status.success()
        });
    };
    let log_of = |name: &str| read_log(&sandbox.log_path(&format!("node-{name}")));
    is_whole(3);
    desk.run_checked(&format!(
        "{admin}\necho plan >plan.odt; quorumfs put plan.odt projects/plan.odt"
    ));
    let said = a.run_checked(&block(ADMINISTRATION, "TOKEN=$("));
    assert_eq!(said, "plan\n");
    let transfer = |command: &str| desk.run(&format!("{admin}\n{command}"));
    desk.run_checked(&format!(
        "{admin}\n{}",
        block(ADMINISTRATION, "members transfer-leader")
    ));
    let again = transfer("quorumfs members transfer-leader 2");
    assert_eq!(again.stdout, b"Node 2 is already the leader.\n");
    assert_eq!(again.status.code(), Some(0));
    assert_eq!(
        transfer("quorumfs members transfer-leader 9").status.code(),
        Some(2)
    );

    desk.run_checked("mkdir /mnt/shared /mnt/projects");
    let refused = desk.run("quorumfs-mount a:3030 /mnt/shared -o mount-timeout=2");
    assert!(!refused.status.success(), "without a certificate: {refused:?}");
    assert!(log_of("a").contains("a TLS handshake failed from=10.99.0.6"));
    desk.run_checked(&block(ADMINISTRATION, "quorumfs-mount a:3030"));
    assert_eq!(
        desk.run_checked("cat /mnt/shared/projects/plan.odt /mnt/projects/plan.odt"),
        "plan\nplan\n"
    );
    assert!(
        desk.run_checked(&block(ADMINISTRATION, "user.quorumfs.statistics"))
            .starts_with('{')
    );

    let fourth = block(ADMINISTRATION, "--slot 4 --join");
    let fifth = fourth
        .replace("--slot 4", "--slot 5")
        .replace("d:", "e:")
        .replace("d.pem", "e.pem")
        .replace("d-key", "e-key");
    let grow = || {
        d.start(&sandbox, "node", fourth.trim_end());
        e.start(&sandbox, "node", fifth.trim_end());
        is_whole(5);
    };
    grow();
    run_each(
        desk,
        admin,
        &block(ADMINISTRATION, "quorumfs members remove 4 5")
            .replace("quorumfs top ", "timeout 3 quorumfs top "),
        |command| {
            match command.split_whitespace().nth(1) {
                // They find that this machine does not compare its clock, for example.
                Some("status" | "doctor") => vec![0, 1],
                Some("3") => vec![124],
                _ => vec![0],
            }
        },
    );
    for machine in [d, e] {
        machine.kill("quorumfs-node");
        machine.run_checked("rm -r /var/lib/quorumfs");
    }
    grow();
    desk.run_checked(&format!(
        "{admin}\n{}",
        block(ADMINISTRATION, "members remove 1 2")
    ));
    is_whole(3);
    assert_eq!(desk.run_checked("cat /mnt/shared/projects/plan.odt"), "plan\n");
    wait_for("the removed node says so", PATIENCE, || {
        log_of("a").contains("this node was removed from its cluster")
    });

    for machine in [c, d, e] {
        machine.kill("quorumfs-node");
    }
    // On a node that was removed there is still a log to look at.
    b.kill("quorumfs-node");
    let said = b.run(&block(ADMINISTRATION, "quorumfs-node recover"));
    let said = String::from_utf8_lossy(&said.stdout).into_owned() + &String::from_utf8_lossy(&said.stderr);
    assert!(said.contains("last entry"), "{said}");
}
