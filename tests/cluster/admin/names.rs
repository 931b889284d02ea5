//! Text stays text: no name that a user chooses forges a line, controls the terminal, or changes what a
//! printed command does.

use std::fs;
use std::process::{Command, Stdio};

use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::healing::ask;
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Browser, Cluster, Random, Sandbox};
use serde_json::Value;

/// The parts of a name, beginning with those that the fewest kinds of name permit.
const PARTS: [&str; 8] = [
    "\nFORGED",
    "\x1b[2J",
    "\u{9b}2J",
    "\"",
    "\u{202e}",
    ";touch ran;",
    "$(touch ran)",
    "' ",
];
/// Every name ends with this.
const MARK: &str = "_end";

/// Each of these makes something with the name `$NAME`, which later commands find in the variable.
const CREATIONS: [(&str, &str); 9] = [
    ("FOLDER", r#"quorumfs put -- file "$NAME/$NAME""#),
    (
        "BUCKET",
        r#"quorumfs put -- file "in/$NAME/file" && quorumfs public add -- "in/$NAME""#,
    ),
    (
        "TOKEN",
        r#"quorumfs token create --directory="$FOLDER" -- "$NAME""#,
    ),
    (
        "GUEST",
        r#"quorumfs token create --mount --directory="$FOLDER" -- "$NAME""#,
    ),
    ("SNAPSHOT", r#"quorumfs snapshot create -- "$NAME" >/dev/null"#),
    (
        "JOB",
        r#"quorumfs backup add --directory="$FOLDER" -- "${NAME#-}" >invitation"#,
    ),
    ("ZONE", r#"quorumfs members set 1 --zone="$NAME""#),
    (
        "DISK",
        r#"mkdir "disk/$NAME" && quorumfs disk add --force "$PWD/disk/$NAME""#,
    ),
    ("HOLDER", r#"quorumfs tls admin --dir ca -- "$NAME""#),
];

/// These must succeed, unless they begin with `!`. To a pipe, `ls` writes exact paths for scripts.
/// `stolen` fails because the cluster has no TLS, but still prints its advice.
const COMMANDS: &str = r#"quorumfs public add -- "$FOLDER"
    quorumfs quota set --bytes 1GiB -- "$FOLDER"
    quorumfs quota list; quorumfs quota get -- "$FOLDER"
    quorumfs public list
    quorumfs token list; quorumfs token forget
    quorumfs token create -- "$FOLDER.app"; quorumfs token grant -- "$FOLDER.app" "$FOLDER"
    quorumfs group add team --directory="$FOLDER.team"; quorumfs group list
    quorumfs user add anna --home="$FOLDER.home" --group team; quorumfs user list; quorumfs user remove anna
    quorumfs members; quorumfs layout; quorumfs disk
    quorumfs mounts --all; quorumfs machines
    quorumfs settings; quorumfs audit
    quorumfs status || test $? = 1
    quorumfs top --interval 0.1
    script -qec 'quorumfs ls; quorumfs ls --recursive --long' /dev/null | tr -d '\r'
    quorumfs du; quorumfs du -- "$FOLDER"
    quorumfs verify -- "$FOLDER/$FOLDER"
    quorumfs share -- "$FOLDER"
    quorumfs get -- "$FOLDER" copy
    ! quorumfs get -- "$FOLDER/missing" missing
    ! quorumfs put -- "$FOLDER.missing" missing
    ! quorumfs rm -- "$FOLDER"
    ! quorumfs token revoke -- "$FOLDER.missing"
    ! quorumfs snapshot show -- "$FOLDER.missing"
    ! quorumfs backup list -- "$FOLDER"
    quorumfs backup init --no-timer "./$FOLDER.backup" <invitation
    quorumfs backup run "${JOB#-}"; quorumfs backup list
    quorumfs backup list "./$FOLDER.backup"; quorumfs backup verify "./$FOLDER.backup"
    quorumfs backup restore --dry-run "./$FOLDER.backup" restored
    quorumfs rm -- "$FOLDER/$FOLDER"
    quorumfs history -- "$FOLDER"; quorumfs log -- "$FOLDER"; quorumfs log
    quorumfs snapshot list --long; quorumfs snapshot space -- "$SNAPSHOT"; quorumfs snapshot show -- "$SNAPSHOT"
    quorumfs restore --dry-run --at="$SNAPSHOT" -- "$FOLDER"
    quorumfs restore --at="$SNAPSHOT" -- "$FOLDER"
    quorumfs snapshot purge --dry-run -- "$FOLDER"
    quorumfs snapshot exclude -- "$FOLDER"; quorumfs snapshot exclusions; quorumfs snapshot include -- "$FOLDER"
    quorumfs stolen --yes -- "$TOKEN" || true"#;

/// The commands that change this machine, or print no name that a user chooses.
const OMITTED: &str =
    "init invite join leave sync doctor webhook debug bench volume volume-plugin kubernetes completions man";

/// Returns names with fewer and fewer of the parts, in random order, and last a plain one.
fn names(random: &mut Random) -> Vec<String> {
    let name = |first: usize| {
        let mut parts = PARTS[first..].to_vec();
        parts.sort_by_cached_key(|_| random.number());
        format!("-n{}{MARK}", parts.concat())
    };
    (0..=PARTS.len()).map(name).collect()
}

/// An administrator's shell.
struct Terminal<'a> {
    cluster: &'a Cluster<'a>,
    sandbox: &'a Sandbox,
    variables: Vec<(&'static str, String)>,
    transcript: String,
    faults: Vec<String>,
}

impl Drop for Terminal<'_> {
    fn drop(&mut self) {
        self.faults.iter().for_each(|fault| eprintln!("fault: {fault}"));
    }
}

impl Terminal<'_> {
    fn check(&mut self, source: &str, text: &str) {
        let is_forged = text.lines().any(|line| line.trim_start().starts_with("FORGED"));
        if is_forged || text.contains(['\x1b', '\u{9b}', '\u{202e}']) {
            self.faults.push(format!("{source} printed {text:?}"));
        }
    }

    /// Returns the output of `script`, as an error if it fails.
    fn try_run(&self, script: &str) -> Result<String, String> {
        let script = self
            .cluster
            .script_in(self.sandbox.folder(), &format!("exec 2>&1; {script}"));
        let output = Command::new("bash")
            .args(["-ec", &script])
            .env(
                "QUORUMFS_TOKEN_FILE",
                self.cluster.data_directory(1).join("admin-token"),
            )
            .env("QUORUMFS_BACKUP_STATE", self.sandbox.path("state"))
            .envs(self.variables.iter().cloned())
            .stdin(Stdio::null())
            .output()
            .expect("run bash");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }

    fn run(&mut self, script: &str) -> String {
        let text = self.try_run(script).unwrap_or_else(|text| {
            self.faults.push(format!("{script} failed: {text:?}"));
            text
        });
        self.check(script, &text);
        self.transcript += &text;
        text
    }

    /// Runs `script` with the first of `names` that it accepts.
    fn create(&mut self, variable: &'static str, script: &str, names: Vec<String>) {
        let mut refusal = String::new();
        for name in names {
            self.variables.push((variable, name.clone()));
            let result = self.try_run(&format!("NAME=${variable}; {script}"));
            let (Ok(text) | Err(text)) = &result;
            self.check(script, text);
            self.transcript += text;
            match result {
                Ok(_) => return println!("{variable} is {name:?}"),
                Err(text) => refusal = text,
            }
        }
        panic!("{script}: {refusal}");
    }

    fn name(&self, variable: &str) -> String {
        let found = self.variables.iter().rfind(|(name, _)| *name == variable);
        found.expect("it was created").1.clone()
    }
}

#[test]
fn names_stay_text() {
    let sandbox = Sandbox::light("names");
    let mut random = Random::announced();
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().s3().start();
    cluster.wait_feature_level();
    sandbox.small_disk("disk", 1024);
    let point = sandbox.make_directory(&names(&mut random)[0]);
    let mount = cluster.mount_with(MountOptions::at(&point));
    let mut terminal = Terminal {
        cluster: &cluster,
        sandbox: &sandbox,
        variables: Vec::new(),
        transcript: String::new(),
        faults: Vec::new(),
    };
    terminal.run("echo hello >file; quorumfs tls init --dir ca");
    for (variable, script) in CREATIONS {
        terminal.create(variable, script, names(&mut random));
    }
    wait_for("the status shows the mount", HANG, || {
        terminal.run("quorumfs status || true").contains("mounts: 1;")
    });
    for script in COMMANDS.lines() {
        terminal.run(script);
    }
    terminal.check("the node", &cluster.log(1));
    terminal.check("the mount", &mount.log());

    // JSON has the exact name, also on a terminal.
    let json = terminal.run("script -qec 'quorumfs --json quota list' /dev/null");
    let quotas: Value = serde_json::from_str(&json).unwrap_or_default();
    if quotas[0]["path"] != terminal.name("FOLDER") {
        terminal.faults.push(format!("inexact JSON: {json}"));
    }

    // A printed command passes on whole names. Those that name something also run for real.
    let transcript = terminal.transcript.clone();
    let spans = transcript
        .lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2));
    for command in spans.filter(|span| span.starts_with("quorumfs ")) {
        let words = terminal.try_run(&format!(r#"quorumfs() {{ printf '%s\0' "$@"; }}; {command}"#));
        let words = words.unwrap_or_else(|text| panic!("{command}: {text}"));
        for word in words.split('\0').filter(|word| word.contains(MARK)) {
            let is_whole = |(_, name): &(_, String)| word.contains(&name[1..]);
            assert!(
                terminal.variables.iter().any(is_whole),
                "{command} passes {word:?}"
            );
        }
        if command.contains(MARK) && !command.contains("DIR") {
            terminal.run(command);
        }
    }
    assert!(terminal.faults.is_empty(), "see the faults");
    assert!(!sandbox.path("ran").exists(), "a part of a name has run");
    assert_eq!(terminal.run("quorumfs --json public list").trim(), "[]");
}

#[test]
fn every_command_is_tried() {
    let help = Command::new(binary("quorumfs")).arg("--help").output().unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    let tried = String::from_iter(CREATIONS.map(|(_, script)| script)) + COMMANDS;
    let entries = help
        .lines()
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let commands = Vec::from_iter(entries.filter(|word| word.starts_with(char::is_lowercase)));
    assert!(commands.len() > 30, "{help}");
    for command in commands {
        let is_omitted = OMITTED.split(' ').any(|omitted| omitted == command);
        assert!(
            is_omitted || tried.contains(&format!("quorumfs {command}")),
            "{command}"
        );
    }
}

#[test]
fn pages_show_no_reversed_name() {
    let sandbox = Sandbox::light("reversed-name");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let file = sandbox.path("file");
    fs::write(&file, "hello").unwrap();
    let put = cluster.quorumfs(&[1], &["put", file.to_str().unwrap(), "photo\u{202e}gpj.exe"]);
    assert!(put.status.success());
    browser.open(&format!("http://{}/browse/", cluster.http(1).address()));
    browser.wait_text("photo?gpj.exe");
    browser.assert_no_errors();
}

#[test]
fn mount_point_changes_no_other_fact() {
    let sandbox = Sandbox::light("names-facts");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    cluster.wait_feature_level();
    let mut point = sandbox.make_directory("a:b (version 0.1.0, process 1, machine 2/3, identity 1)");
    // A description has no room for all of this path, so only a field can report it.
    while point.as_os_str().len() < 1000 {
        point.push("long-name");
    }
    fs::create_dir_all(&point).expect("make the mount point");
    let plain = cluster.mount_with(MountOptions::default());
    let imitating = cluster.mount_with(MountOptions::at(&point));
    let mounts = ask(&cluster, cluster.leader(), "/mounts");
    let mounts = mounts.as_array().expect("a list");
    let [expected, found] = [&plain, &imitating].map(|mount| {
        let directory = mount.directory().to_str().expect("UTF-8");
        let listed = mounts.iter().find(|listed| listed["mount_point"] == directory);
        listed.unwrap_or_else(|| panic!("{directory} is not in {mounts:?}"))
    });
    for fact in ["host", "machine", "version"] {
        assert!(found[fact].is_string(), "{found}");
        assert_eq!(found[fact], expected[fact]);
    }
}
