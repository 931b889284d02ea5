//! One laptop encrypts a team's folder while a colleague works there, and one command undoes only the former.

use std::fs;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use quorumfs_tests::{Cluster, Sandbox, scaled};
use serde_json::Value;

use super::office::{add_team, administer, mount_laptop};

const FOLDERS: u64 = 20;

fn folder(top: &Path, number: u64) -> PathBuf {
    top.join(format!("folder-{}", number % FOLDERS))
}

fn document(top: &Path, number: u64) -> PathBuf {
    folder(top, number).join(format!("document-{number}"))
}

/// Creates `count` documents, and two files in each folder on which only the colleague works.
fn fill(top: &Path, count: u64) {
    for number in 0..FOLDERS {
        let folder = folder(top, number);
        fs::create_dir(&folder).expect("mkdir");
        for name in ["edited", "to-move"] {
            fs::write(folder.join(name), format!("{name} {number}")).expect("write");
        }
    }
    for number in 0..count {
        fs::write(document(top, number), format!("text {number}")).expect("write");
    }
}

/// Encrypts each document: in place, into a new file, or in place and then under a new name.
fn encrypt(top: &Path, count: u64) {
    for number in 0..count {
        let (path, noise) = (document(top, number), format!("the noise of {number}"));
        let locked = path.with_extension("locked");
        let done = match number % 3 {
            0 => fs::write(&path, noise),
            1 => fs::write(&locked, noise).and_then(|()| fs::remove_file(&path)),
            _ => fs::write(&path, noise).and_then(|()| fs::rename(&path, &locked)),
        };
        done.expect("encrypt");
    }
    for number in 0..FOLDERS {
        fs::write(folder(top, number).join("ransom-note"), "pay").expect("write");
    }
}

/// Edits, moves and creates a file in each folder.
fn work(top: &Path) {
    for number in 0..FOLDERS {
        let (here, next) = (folder(top, number), folder(top, number + 1));
        fs::write(here.join("edited"), "a better text").expect("write");
        fs::rename(here.join("to-move"), next.join("moved")).expect("rename");
        fs::write(here.join("new"), "a new text").expect("write");
    }
}

/// Returns the numbers of entries that an undo has moved back, reverted, brought back and removed.
fn counts(report: &Value) -> [u64; 4] {
    ["moved_back", "reverted", "brought_back", "removed"].map(|field| report[field].as_u64().expect(field))
}

#[test]
fn undo_restores_encrypted_files_and_keeps_the_colleagues_work() {
    let sandbox = Sandbox::heavy("journal-ransomware");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    add_team(cluster.http(1));
    let [infected, colleague] = ["anna", "ben"].map(|user| mount_laptop(&sandbox, &cluster, user));
    let (expected, count) = (sandbox.make_directory("expected"), scaled(10_000));
    let run = |script: &str| {
        let office = colleague.directory().display();
        administer(&sandbox, &cluster, &format!("office='{office}'\n{script}"))
    };
    fill(&expected, count);
    fill(colleague.directory(), count);
    run("quorumfs sync $office 2>&1; quorumfs snapshot create good 2>&1");

    let since = Timestamp::now();
    std::thread::scope(|scope| {
        scope.spawn(|| encrypt(infected.directory(), count));
        work(colleague.directory());
    });
    infected.unmount();
    work(&expected);
    // The encrypted files in this folder are no longer where the journal has seen them.
    for top in [expected.as_path(), colleague.directory()] {
        fs::rename(folder(top, 0), top.join("archive")).unwrap();
    }
    run("quorumfs sync $office 2>&1");

    let undo = |option: &str| -> Value {
        let command = format!("quorumfs --json restore office --by anna --since {since} {option} 2>errors");
        serde_json::from_str(&run(&format!("{command} || {{ cat errors >&2; exit 1; }}"))).expect("JSON")
    };
    let describe = "find $office -type f -printf '%P %i %s %T@\\n' | sort";
    let encrypted = run(describe);
    let plan = undo("--dry-run");
    assert!(run(describe) == encrypted, "the dry run has changed files");
    let in_style = |style: u64| (0..count).filter(|number| number % 3 == style).count() as u64;
    assert_eq!(
        counts(&plan),
        [
            in_style(2),
            in_style(0) + in_style(2),
            in_style(1),
            in_style(1) + FOLDERS
        ]
    );

    let done = undo("");
    assert_eq!(counts(&done), counts(&plan));
    assert!(done["kept_total"] == 0, "{}", done["kept"]);
    run("diff -r expected $office | head -50 >&2");
    assert_eq!(counts(&undo("")), [0; 4]);
}

#[test]
fn undo_keeps_and_names_what_a_colleague_changed_afterwards() {
    let sandbox = Sandbox::light("journal-conflict");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let node = cluster.http(1);
    let [anna, ben] = add_team(node);
    let run = |script: &str| administer(&sandbox, &cluster, &format!("exec 2>&1\n{script}"));
    let stored = [200, 201, 204];
    let uploads = ["/upload/office/calm", "/upload/office/contested"];
    for url in uploads {
        ben.ask(node, "PUT", url, "text").expect(&stored);
    }
    run("quorumfs snapshot create good");
    let since = Timestamp::now();
    for url in uploads {
        anna.ask(node, "PUT", url, "noise").expect(&stored);
    }
    ben.ask(node, "PUT", uploads[1], "rewritten").expect(&stored);

    for (option, calm) in [("--dry-run", "noise"), ("", "text")] {
        let said = run(&format!(
            "quorumfs restore office --by anna --since {since} {option} || echo exit $?"
        ));
        assert!(
            said.ends_with("exit 1\n") && said.contains("office/contested"),
            "{said}"
        );
        assert_eq!(node.get("/download/office/calm").text(), calm);
        assert_eq!(node.get("/download/office/contested").text(), "rewritten");
    }

    let since = Timestamp::now();
    ben.ask(node, "PUT", "/upload/office/new", "text").expect(&stored);
    let request = serde_json::json!({"by": "ben", "since": since.to_string()});
    anna.ask(node, "POST", "/undo/office", &request.to_string())
        .expect(&[200]);
    let said = run(&format!(
        "quorumfs restore office --by anna --since {since} || echo exit $?"
    ));
    assert!(
        said.ends_with("exit 1\n") && said.contains("office/new"),
        "{said}"
    );
}
