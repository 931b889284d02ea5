//! The third-party conformance suites pjdfstest and fsx, both from crates.io.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use quorumfs_tests::environment::tool;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::{Cluster, Mount, Random, Sandbox};

/// The pjdfstest cases that are expected to fail, each with its reason. A case that passes must be removed
/// from the list.
const KNOWN_FAILURES: &[(&str, &str)] = &[];

/// The pjdfstest configuration: the optional features to test, which do not include birth time, and a nap
/// that is longer than the timestamp granularity of one nanosecond.
const PJDFSTEST_CONFIGURATION: &str = r#"
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}
[settings]
naptime = 0.01
allow_remount = false
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
"#;

/// The default weights of fsx omit the operations that a filesystem most easily gets wrong.
const FSX_CONFIGURATION: &str = "[weights]\ncopy_file_range = 1\nposix_fallocate = 1\npunch_hole = 1\n";

/// Maximum number of leaders that are killed during one run of fsx.
const LEADERS_KILLED: usize = 20;

#[test]
fn pjdfstest_finds_nothing_new() {
    pjdfstest("pj", |_, cluster| cluster.mount());
}

#[test]
fn pjdfstest_finds_nothing_new_with_durability_fsync() {
    pjdfstest("pjf", |_, cluster| cluster.mount_by_default());
}

#[test]
fn pjdfstest_finds_nothing_new_inside_a_scope() {
    pjdfstest("pjs", |sandbox, cluster| {
        cluster.http(1).post("/upload/a/file", "").expect(&[201]);
        let fields = serde_json::json!({"name": "a", "directory": "a", "scope": "write"});
        MountToken::create(sandbox, cluster, fields).mount(sandbox, "")
    });
}

/// Runs the suite on the result of `mount`. `label` is short, since a socket's path is limited to 107 bytes,
/// and the suite's own names are long.
fn pjdfstest(label: &str, mount: fn(&Sandbox, &Cluster) -> Mount) {
    let Some(program) = tool("pjdfstest") else { return };
    let sandbox = Sandbox::heavy(label);
    let cluster = Cluster::start(&sandbox);
    let mount = mount(&sandbox, &cluster);
    let configuration = sandbox.path("pjdfstest.toml");
    let place = mount.path("p");
    fs::write(&configuration, PJDFSTEST_CONFIGURATION).expect("write");
    fs::create_dir(&place).expect("mkdir");
    let mut command = Command::new("timeout");
    command
        .args(["-k", "5", "600"])
        .arg(program)
        .env("RUST_BACKTRACE", "0");
    command
        .arg("-c")
        .arg(configuration)
        .arg("-p")
        .arg(&place)
        .arg("-s")
        .arg(sandbox.make_directory("secondary"));
    let output = command.output().expect("run pjdfstest");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let summary = said.lines().find(|line| line.starts_with("Summary"));
    let verdict = |word: &str| -> Vec<&str> {
        let of = said.lines().filter(|line| line.trim_end().ends_with(word));
        of.filter_map(|line| line.split_whitespace().next()).collect()
    };
    let failed = verdict("FAILED");
    let passed = verdict(" ok");
    let summary = summary.unwrap_or_else(|| panic!("pjdfstest did not end:\n{said}"));
    eprintln!("measured: {summary}");
    let known: BTreeMap<&str, &str> = KNOWN_FAILURES.iter().copied().collect();
    let unknown: Vec<&&str> = failed.iter().filter(|name| !known.contains_key(**name)).collect();
    assert!(unknown.is_empty(), "failed: {unknown:#?}\n{said}");
    let fixed: Vec<&&str> = passed.iter().filter(|name| known.contains_key(**name)).collect();
    assert!(
        fixed.is_empty(),
        "these pass now; remove them from KNOWN_FAILURES: {fixed:?}"
    );
    assert!(
        passed.len() + known.len() >= 380,
        "only {} passed: {summary}",
        passed.len()
    );
    mount.unmount();
}

#[test]
fn fsx_finds_nothing() {
    let Some(program) = tool("fsx") else { return };
    let sandbox = Sandbox::light("conformance-fsx");
    let mut random = Random::announced();
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount_by_default();
    let other = cluster.mount_by_default();
    let configuration = sandbox.path("fsx.toml");
    fs::write(&configuration, FSX_CONFIGURATION).expect("write");
    for (round, seed) in [42, 43, random.below(1 << 31)].into_iter().enumerate() {
        let name = format!("fsx-{seed}");
        let mut command = Command::new("timeout");
        command
            .args(["-k", "5", "600"])
            .arg(&program)
            .args(["-N", "5000", "-S", &seed.to_string()]);
        if round > 0 {
            command.arg("-f").arg(&configuration);
        }
        command
            .arg("-P")
            .arg(sandbox.make_directory("fsx"))
            .arg(mount.path(&name));
        let output = std::thread::scope(|scope| {
            let running = scope.spawn(|| command.output().expect("run fsx"));
            // In the last run, leaders are killed repeatedly, but only after the mount has made progress with
            // each. Otherwise fsx would never finish on a busy machine.
            for _ in 0..if round == 2 { LEADERS_KILLED } else { 0 } {
                if running.is_finished() {
                    break;
                }
                cluster.restart(cluster.leader());
                cluster.wait_ready();
                fs::write(mount.path("beside-fsx"), "written").expect("write");
            }
            running.join().expect("fsx")
        });
        let said = [output.stdout, output.stderr].concat();
        let said = String::from_utf8_lossy(&said);
        let shown = said.lines().count().saturating_sub(60);
        let end: Vec<&str> = said.lines().skip(shown).collect();
        assert!(
            output.status.success(),
            "fsx with seed {seed}: {}\n{}",
            output.status,
            end.join("\n")
        );
        // fsx has compared all it wrote with what it read on its own mount.
        let [written, read] = [&mount, &other].map(|mount| fs::read(mount.path(&name)).expect("read"));
        assert!(
            written == read,
            "another mount reads something else, with seed {seed}"
        );
    }
    mount.unmount();
    other.unmount();
}
