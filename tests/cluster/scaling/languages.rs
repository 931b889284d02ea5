//! What it costs when Python, Java, Go and SQLite walk, sync and remove directories. They open a directory as
//! `sync -f` does, but must neither commit the whole mount nor save it on the local disk.

use std::fs;
use std::process::Command;
use std::time::Instant;

use quorumfs_tests::environment::{HANG, tool, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::{get_xattr, sync_directory, write_closed};
use quorumfs_tests::process::ManagedProcess;
use quorumfs_tests::slow_link::SlowLink;
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};
use serde_json::Value;

/// The number of directories in each tree.
const DIRECTORIES: u64 = 100;
const LANGUAGES: [&str; 3] = ["python", "java", "go"];

const FAST_BITS_PER_S: u64 = 10_000_000_000;
const SLOW_BITS_PER_S: u64 = 20_000_000;
/// Commits by age, those of the copy, and the renewal of leases.
const OTHERS_PER_S: u64 = 3;
/// The mount may write its log. A save of the copy has tens of megabytes.
const LOCAL_BYTES_MAX: u64 = 256 << 10;

/// The totals of a mount.
struct Counts {
    commands: u64,
    requests: u64,
    local_bytes: u64,
}

impl Counts {
    fn of(mount: &Mount) -> Counts {
        let text = get_xattr(mount.directory(), "user.quorumfs.statistics").expect("getxattr");
        let statistics: Value = serde_json::from_slice(&text).expect("JSON");
        let requests = &statistics["requests"];
        let [commands, queries, reads, prefetches] = ["commands", "queries", "reads", "prefetches"]
            .map(|kind| requests[kind].as_u64().expect("a count"));
        let io = fs::read_to_string(format!("/proc/{}/io", mount.process_id())).expect("read");
        let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        Counts {
            commands,
            requests: commands + queries + reads + prefetches,
            local_bytes: written.expect("a count").parse().expect("a number"),
        }
    }
}

/// A command, and what it may cost.
struct Work {
    command: String,
    output: String,
    commands_max: u64,
    requests_max: u64,
}

/// Returns the work in the directory `top`, for the programs in the sandbox.
fn works(sandbox: &Sandbox, top: &str) -> Vec<Work> {
    let programs = sandbox.folder().display();
    let launchers = [
        format!("python3 {programs}/directories.py"),
        format!("java -XX:TieredStopAtLevel=1 -XX:-UsePerfData -cp {programs} Directories"),
        format!("{programs}/directories"),
    ];
    let mut works = Vec::new();
    for (language, launcher) in LANGUAGES.iter().zip(launchers) {
        for (action, output, commands_max, requests_max) in [
            ("walk", format!("{}\n", DIRECTORIES + 1), 2, DIRECTORIES),
            ("sync", String::new(), 30, 50),
            ("remove", String::new(), DIRECTORIES / 3, DIRECTORIES),
        ] {
            works.push(Work {
                command: format!("{launcher} {action} {top}/{language}"),
                output,
                commands_max,
                requests_max,
            });
        }
    }
    let inserts = "insert into notes values (1);".repeat(10);
    works.push(Work {
        command: format!("sqlite3 {top}/notes.db '{inserts} select count(*) from notes'"),
        output: "10\n".to_owned(),
        commands_max: 50,
        requests_max: 70,
    });
    works
}

fn prepare(mount: &Mount, top: &str) {
    for language in LANGUAGES {
        for number in 0..DIRECTORIES {
            let directory = mount.path(format!("{top}/{language}/{number}"));
            fs::create_dir_all(&directory).expect("mkdir");
            write_closed(&directory.join("file"), b"text").expect("write");
        }
    }
    let database = mount.path(top).join("notes.db");
    shell(&format!(
        "sqlite3 {} 'create table notes (text)'",
        database.display()
    ));
    sync_directory(mount.directory()).expect("sync");
}

/// Runs the work in `top`, and returns a line for each command that exceeds its limits.
fn excesses(sandbox: &Sandbox, mount: &Mount, top: &str) -> Vec<String> {
    let mut excesses = Vec::new();
    for work in works(sandbox, top) {
        let before = Counts::of(mount);
        let began = Instant::now();
        let output = shell(&format!("cd {}; {}", mount.directory().display(), work.command));
        assert_eq!(output, work.output, "{}", work.command);
        sync_directory(&mount.path(top)).expect("sync");
        let after = Counts::of(mount);
        let others = OTHERS_PER_S * (began.elapsed().as_secs() + 1);
        let commands = after.commands - before.commands;
        let requests = after.requests - before.requests;
        let local_bytes = after.local_bytes - before.local_bytes;
        let line = format!(
            "{commands} commands, {requests} requests, {local_bytes} local bytes, {:.1?}: {}",
            began.elapsed(),
            work.command
        );
        eprintln!("measured: {line}");
        if commands > work.commands_max + others
            || requests > work.requests_max + others
            || local_bytes > LOCAL_BYTES_MAX
        {
            excesses.push(line);
        }
    }
    excesses
}

#[test]
fn ordinary_programs_pay_nothing_for_sync() {
    if ["go", "javac", "sqlite3"].iter().any(|name| tool(name).is_none()) {
        return;
    }
    let sandbox = Sandbox::heavy("languages");
    for (name, text) in [
        ("directories.py", include_str!("languages/directories.py")),
        ("Directories.java", include_str!("languages/Directories.java")),
        ("directories.go", include_str!("languages/directories.go")),
    ] {
        fs::write(sandbox.path(name), text).expect("write");
    }
    shell(&format!(
        "cd {}; javac Directories.java; GOCACHE=$PWD/go-cache GOPATH=$PWD/go-path go build directories.go",
        sandbox.folder().display()
    ));
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let link = SlowLink::start(&sandbox, cluster.grpc_address(1), FAST_BITS_PER_S);
    let mount = Mount::start(&sandbox, link.address(), MountOptions::by_default());
    prepare(&mount, "alone");
    let mut all = excesses(&sandbox, &mount, "alone");

    prepare(&mount, "beside");
    link.set_bits_per_second(SLOW_BITS_PER_S);
    // The writer is a process, because each child of this one would flush its descriptor.
    let script = format!("exec cat /dev/urandom >{}", mount.path("film").display());
    let mut command = Command::new("sh");
    command.args(["-c", &script]);
    let mut copy = ManagedProcess::start("copy", command, &sandbox.log_path("copy"));
    wait_for("the copy is far ahead of the link", HANG, || {
        fs::metadata(mount.path("film")).is_ok_and(|film| film.len() > 16 << 20)
    });
    all.extend(excesses(&sandbox, &mount, "beside"));
    assert_eq!(copy.ended(), None, "{}", copy.log());
    link.set_bits_per_second(FAST_BITS_PER_S);
    copy.kill();
    assert!(all.is_empty(), "{}", all.join("\n"));
    // The kernel counts no written bytes if the sandbox is in memory.
    assert!(
        !mount.log().contains("saved uncommitted changes"),
        "{}",
        mount.log()
    );
}
