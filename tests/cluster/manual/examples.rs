//! Runs the shell examples in the README and the manual, so that they stay correct.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use quorumfs_tests::environment::{binary, tool, wait_for, workspace_directory};
use quorumfs_tests::machines::{Machine, machines};
use quorumfs_tests::process::read_log;
use quorumfs_tests::{Cluster, Sandbox, shell};

const PATIENCE: Duration = Duration::from_secs(60);

const README: &str = "README.md";
const BACKUP: &str = "node/docs/backup.md";
const CLUSTER: &str = "node/docs/cluster.md";
const CONTAINERS: &str = "node/docs/containers.md";
const DATABASE: &str = "node/docs/database.md";
const HARDWARE: &str = "node/docs/hardware.md";
const HTTP: &str = "node/docs/http.md";
const INSTALL: &str = "node/docs/install.md";
const MOUNTING: &str = "node/docs/mounting.md";
const NAS: &str = "node/docs/nas.md";
const NETWORK: &str = "node/docs/network.md";
const OPERATIONS: &str = "node/docs/operations.md";
const PEOPLE: &str = "node/docs/people.md";
const REFERENCE: &str = "node/docs/reference.md";
const S3: &str = "node/docs/s3.md";
const SECURITY: &str = "node/docs/security.md";
const SEMANTICS: &str = "node/docs/semantics.md";
const SNAPSHOTS: &str = "node/docs/snapshots.md";
const SPACE: &str = "node/docs/space.md";
const TESTING: &str = "node/docs/internals/testing.md";
const TOUR: &str = "node/docs/tour.md";

/// Commands that no test runs, and why.
const NOT_RUN: [(&str, &str); 8] = [
    ("kubectl apply", "Kubernetes and the sidecars are not packaged"),
    (
        "systemctl restart smbd",
        "it needs systemd; team.rs starts smbd itself",
    ),
    ("certutil -d", "it changes what the user's browser trusts"),
    ("qemu-system-x86_64", "booting a guest takes minutes without KVM"),
    ("cryptsetup luksFormat", "it needs the device mapper and systemd"),
    (
        "apt install ./quorumfs_*.deb ./quorumfs-node_*.deb  ",
        "scripts/package.sh check upgrades them",
    ),
    (
        "systemctl enable",
        "it needs systemd; tests/systemd/share.py runs the recipe for CTDB",
    ),
    (
        "systemctl start quorumfs-node",
        "it needs systemd; the tests in tests/cluster/{disks,setup} restart a node with an empty data directory",
    ),
];

/// Returns the code blocks of a document that are marked as `language`.
fn blocks(document: &str, language: &str) -> Vec<String> {
    let text = fs::read_to_string(workspace_directory().join(document)).expect("read a document");
    let mut blocks = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if line.trim().strip_prefix("```") == Some(language) {
            let block = lines.by_ref().take_while(|line| line.trim() != "```");
            blocks.push(block.map(|line| format!("{}\n", line.trim_start())).collect());
        }
    }
    blocks
}

/// Returns the first shell block that contains `part`. [`every_command_is_run_or_it_is_said_why_not`] looks
/// for these calls.
fn block(document: &str, part: &str) -> String {
    let found = blocks(document, "sh")
        .into_iter()
        .find(|block| block.contains(part));
    found.unwrap_or_else(|| panic!("{document} does not print {part:?} any more"))
}

/// Returns the example that creates a container volume.
pub fn volume_example() -> String {
    block(CONTAINERS, "podman volume create")
}

/// Returns the two commands that set up a worker: one for a node, and one for the worker.
pub fn worker_example() -> String {
    block(CONTAINERS, "invite worker1 --volumes")
}

/// Returns the steps of the recipe for databases, as shell functions. `fence` takes a session.
pub fn database_recipe() -> String {
    let steps = [
        ("set_up_postgresql", block(DATABASE, "initdb --data-checksums")),
        ("start_from_snapshot", block(DATABASE, "--to pg-then")),
        ("fence", block(DATABASE, "machines fence").replace("OLD", "$1")),
        ("start_postgresql", block(DATABASE, "pg/postmaster.pid")),
        (
            "mount_again",
            block(DATABASE, "machines unfence").replace("OLD", "$HOSTNAME"),
        ),
    ];
    shell_functions(steps)
}

/// Returns the steps of the recipe for a NAS, as shell functions. The old NAS is the directory `srv`.
pub fn nas_recipe() -> String {
    shell_functions([
        ("move_in", block(NAS, "rsync -aHAXS").replace("root@nas:/", "")),
        ("switch_over", block(NAS, "mv -T /mnt/shared/office.incoming")),
        ("add_people", block(NAS, "--directory office --gid")),
        ("set_password", block(NAS, "smbpasswd -a").replace("-a", "-s -a")),
    ])
}

/// Returns the examples of the page on people, as shell functions.
pub fn people_recipe() -> String {
    let laptop = block(PEOPLE, "invite laptop --user");
    let [invite, join] = without_comments(&laptop)[..] else {
        panic!("a laptop does not take two commands: {laptop}");
    };
    shell_functions([
        ("add_anna", block(PEOPLE, "quorumfs user add anna")),
        ("invite_laptop", format!("{invite}\n")),
        ("join_laptop", format!("{}\n", join.replace("sudo ", ""))),
        ("limit_ben", block(PEOPLE, "--only office/acme")),
        ("replace_folders", block(PEOPLE, "quorumfs group set")),
        ("change_ben", block(PEOPLE, "quorumfs group leave")),
        ("remove_anna", block(PEOPLE, "quorumfs user remove")),
        ("share_with_guests", block(PEOPLE, "--upload 10GiB")),
    ])
}

/// Returns the section of `smb.conf` in the recipe for a NAS.
pub fn samba_share() -> String {
    blocks(NAS, "ini").concat()
}

/// Returns the `server` block of the recipe for nginx.
pub fn proxy_recipe() -> String {
    blocks(NETWORK, "nginx").swap_remove(0)
}

/// Returns that recipe with the change that shows only links to the internet.
pub fn guest_proxy_recipe() -> String {
    proxy_recipe().replace("server {\n", &blocks(NETWORK, "nginx")[1])
}

/// Returns the steps of the recipe for a laptop that works offline, as shell functions.
pub fn offline_recipe() -> String {
    shell_functions([
        ("set_up", block(HTTP, "rclone config create")),
        ("exchange", block(HTTP, "# whenever the laptop is online")),
    ])
}

fn shell_functions<const N: usize>(steps: [(&str, String); N]) -> String {
    steps
        .map(|(name, commands)| format!("{name}() {{\n{commands}}}\n"))
        .concat()
}

/// Returns the README's commands that set up a cluster, and checks that the manual has the same ones.
pub fn setup_example() -> String {
    let example = block(README, "quorumfs init a b c");
    let manual = block(INSTALL, "quorumfs init a b c");
    assert_eq!(without_comments(&example), without_comments(&manual));
    example
}

fn without_comments(commands: &str) -> Vec<&str> {
    commands
        .lines()
        .map(|line| line.split('#').next().unwrap_or(line).trim())
        .collect()
}

/// Returns the two commands that share a directory: one for a node, and one for the laptop.
pub fn laptop_example() -> String {
    block(SECURITY, "quorumfs invite laptop")
}

/// Returns the command that shuts out a stolen laptop.
pub fn theft_example() -> String {
    block(SECURITY, "quorumfs stolen laptop")
}

/// Returns the example that mounts with a token.
pub fn token_mount_example() -> String {
    block(SECURITY, "--token-file desk.token")
}

/// Returns the example that creates S3 keys and uses them.
pub fn s3_example() -> String {
    let published = block(S3, "put-bucket-cors").replace("media", "notes")
        + "curl -fsS $AWS_ENDPOINT_URL/notes/2026/greeting";
    block(S3, "aws s3 mb s3://notes") + &published
}

/// Returns the examples that change the layout.
pub fn layout_examples() -> String {
    block(CLUSTER, "layout rebuild-after") + &block(CLUSTER, "members set 1")
}

fn pages_in(directory: &str) -> Vec<String> {
    fs::read_dir(workspace_directory().join(directory))
        .expect("list the manual")
        .map(|entry| PathBuf::from(entry.expect("list the manual").file_name()))
        .filter(|name| name.extension().is_some_and(|extension| extension == "md"))
        .map(|name| format!("{directory}/{}", name.display()))
        .collect()
}

#[test]
fn every_command_is_run_or_it_is_said_why_not() {
    let own = include_str!("examples.rs");
    let mut documents = vec![README.to_string()];
    documents.extend(pages_in("node/docs"));
    documents.extend(pages_in("node/docs/internals"));
    // The tour is run in full, and the examples for the simulation start test runs themselves.
    documents.retain(|page| page != TOUR && page != TESTING);
    for document in documents {
        for block in blocks(&document, "sh") {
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
fn a_disk_is_added_and_removed_as_the_manual_says() {
    let sandbox = Sandbox::light("manual-disks");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    sandbox.small_disk("disk1", 128);
    let printed = block(HARDWARE, "quorumfs disk add") + &block(HARDWARE, "quorumfs disk drain");
    let here = printed
        .replace("/mnt/", "")
        .replace("chown quorumfs:", "chown root:");
    let script = format!(
        "exec 2>&1; export QUORUMFS_NODE={}\n{here}",
        cluster.http(1).address()
    );
    let shown = shell(&cluster.script_in(sandbox.folder(), &script));
    assert!(shown.contains("disk1"), "{shown}");
    assert!(
        !sandbox.path("disk1/content").exists(),
        "the disk is still mounted: {shown}"
    );
}

#[test]
fn a_failed_disk_is_replaced_as_the_manual_says() {
    let sandbox = Sandbox::light("manual-failed-disk");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    sandbox.small_disk("disk1", 128);
    sandbox.small_disk("disk2", 128);
    let run = |printed: &str| {
        let here = printed
            .replace("/mnt/", "")
            .replace("chown quorumfs:", "chown root:");
        shell(&cluster.script_in(sandbox.folder(), &here))
    };
    run("quorumfs disk add disk1; umount --lazy disk1");
    wait_for("the disk has failed", PATIENCE, || {
        run("quorumfs disk list").contains(" failed ")
    });
    run(&block(HARDWARE, "quorumfs disk add /mnt/disk2"));
    let shown = run("quorumfs disk list");
    assert!(shown.contains("/disk2") && !shown.contains("/disk1"), "{shown}");
}

#[test]
fn undo_and_the_nightly_backup_go_as_the_manual_says() {
    let sandbox = Sandbox::light("manual-undo");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |printed: &str| {
        let here = printed
            .replace("/mnt/shared", ".")
            .replace("/backup/", "../backup-");
        shell(
            &cluster.script_in(
                mount.directory(),
                &here
                    .replace("yesterday 18:00", "0 minutes ago")
                    .replace("| less", "| cat")
                    .replace("quorumfs backup", "quorumfs backup --state ../state 2>&1"),
            ),
        )
    };
    run("mkdir -p projects/drafts; echo plan >projects/plan.odt");
    run(&block(SNAPSHOTS, "snapshot create before-upgrade"));
    run("rm -r projects/*; touch projects/added");
    run(&block(SNAPSHOTS, "snapshot lock"));
    run(&block(SNAPSHOTS, "snapshot space"));
    let set_up = block(BACKUP, "backup add vault");
    let [add, init] = without_comments(&set_up)[..] else {
        panic!("the set-up is not two commands: {set_up}");
    };
    run(&format!("{add} | grep ^qfs | {init}"));
    let nightly = block(BACKUP, "backup run vault") + &block(BACKUP, "snapshot send");
    run(&block(SNAPSHOTS, "ls .snapshots"));
    run(&nightly);
    run(&block(SNAPSHOTS, "quorumfs history"));
    // The command remarks that this cluster is younger than the requested period.
    let log = run(&format!(
        "exec 2>&1; {}",
        block(SNAPSHOTS, "quorumfs log projects")
    ));
    assert!(log.contains("/projects/added"), "{log}");
    run(&nightly);
    assert_eq!(
        run(
            "ls projects; diff -r . /backup/shared/latest/files; diff -r . /backup/copy/files; ls .snapshots | grep -c backup-"
        ),
        "drafts\nplan.odt\n1\n"
    );
    run("rm -r projects");
    run(&block(BACKUP, "--only projects"));
    assert_eq!(run("cat projects/plan.odt"), "plan\n");
    run("mv projects/plan.odt projects/plan.locked");
    run(&block(BACKUP, "--overwrite --delete"));
    assert_eq!(run("ls projects"), "drafts\nplan.odt\n");
    run("rm -r projects");
    run(&block(BACKUP, "into the new cluster"));
    assert_eq!(run("cat projects/plan.odt"), "plan\n");
    run(&block(SEMANTICS, "sync /mnt/shared"));
    // The status may report warnings.
    run(&block(SPACE, "df -h /mnt/shared").replace("quorumfs status", "quorumfs status || test $? = 1"));
    run(&block(SPACE, "snapshot exclude camera"));
    run("mkdir projects/cache; echo secret >projects/credentials.env; mkdir .snapshots/leaked");
    run(&block(SNAPSHOTS, "snapshot exclude projects"));
    run(&block(SNAPSHOTS, "snapshot purge projects"));
}

#[test]
fn encrypted_files_are_recovered_as_the_manual_says() {
    let sandbox = Sandbox::light("manual-ransomware");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |printed: &str| {
        let here = printed
            .replace("quorumfs log", "2>&1 quorumfs log")
            .replace("laptop", "uid:$(id -u)")
            .replace("18:00", "\"$(cat ../began)\"")
            .replace(
                "2026-12-24T193012-before-restore",
                "$(ls .snapshots | grep before-restore)",
            );
        shell(&cluster.script_in(mount.directory(), &here))
    };
    run("mkdir docs; echo plan >docs/plan.odt; quorumfs snapshot create good");
    run("sleep 1; date '+%F %T' >../began; echo noise >docs/plan.odt.locked; rm docs/plan.odt");
    run(&block(SNAPSHOTS, "quorumfs restore docs --by"));
    run(&block(SNAPSHOTS, "T193012-before-restore"));
    assert_eq!(
        run("cat docs/*; ls .snapshots | grep -v '^2.*[0-9]$'"),
        "plan\ngood\n"
    );
}

#[test]
fn restic_and_borg_read_only_changed_files_from_a_newer_snapshot() {
    if tool("restic").and(tool("borg")).is_none() {
        return;
    }
    let sandbox = Sandbox::light("manual-restic");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let home = sandbox.make_directory("backup");
    let run = |script: &str| {
        let settings = "exec 2>&1; export RESTIC_PASSWORD=test RESTIC_CACHE_DIR=$PWD/cache BORG_BASE_DIR=$PWD QUORUMFS_BACKUP_STATE=state";
        let live = mount.directory().display();
        shell(&cluster.script_in(&home, &format!("{settings} home=$PWD live='{live}'\n{script}")))
    };
    // Each program runs inside a script, which then saves the statistics of the mount.
    let counted =
        r#"-- sh -ec '"$@"; getfattr --only-values -n user.quorumfs.statistics . >>$home/statistics' - "#;
    let printed = block(BACKUP, "restic --repo")
        .replace("/etc/restic.key", "/backup/key")
        .replace("/backup/", &format!("{}/", home.display()))
        .replace("-- ", counted);
    let (set_up, borg) = printed.trim_end().rsplit_once('\n').expect("two commands");
    let bytes_read = || {
        run(&format!(": >statistics; quorumfs backup run cloud; {borg}"));
        let of_mount = |line: &str| {
            let statistics: serde_json::Value = serde_json::from_str(line).expect("JSON");
            let verbs = statistics["verbs"].as_array().expect("a list");
            verbs
                .iter()
                .filter_map(|verb| verb["bytes"].as_u64())
                .sum::<u64>()
        };
        run("cat statistics").lines().map(of_mount).sum::<u64>()
    };
    run(&format!("echo test >key; {set_up}"));
    run(
        "restic --repo restic init; borg init -e none borg; cd $live; mkdir -p a/b
        for file in one a/two a/b/three; do head -c 1M /dev/urandom >$file; done
        head -c 100K /dev/urandom >a/changed; echo small >newest",
    );
    assert!(bytes_read() > 6 << 20);
    // Only the ctime reveals this change.
    run(
        "touch -r $live/a/changed times; head -c 100K /dev/urandom >$live/a/changed
        touch -r times $live/a/changed; cat $live/one >/dev/null",
    );
    let again = bytes_read();
    assert!((200 << 10..500 << 10).contains(&again), "{again} bytes");
    run(
        "restic --repo restic restore latest --target restored; diff -r $live restored
        mkdir extracted; cd extracted; borg extract ../borg::$(borg list --short --last 1 ../borg); diff -r $live .",
    );
}

/// Runs commands that use the sample cluster on an isolated machine, and checks that their output contains
/// each `expected` text.
fn run_sample(name: &str, printed: &str, expected: &[&str]) {
    let sandbox = Sandbox::light(name);
    let programs = programs();
    let [machine] = machines(&sandbox, &programs, ["sample"]);
    // The developer's own sample cluster may be in /tmp/quorumfs, and /usr/share/doc may be large.
    let state = sandbox.make_directory("state");
    let documents = sandbox.make_directory("share/doc");
    shell(&format!("cp -a /usr/share/doc/[a-c]* '{}'", documents.display()));
    let printed = printed
        .replace("target/debug", "\"$QUORUMFS_BIN_DIR\"")
        .replace("/tmp/quorumfs", &state.display().to_string())
        .replace("/usr/share", &sandbox.path("share").display().to_string());
    let output = machine.run_checked(&format!(
        "export QUORUMFS_STATE='{}' QUORUMFS_BIN_DIR='{}'\ncd '{}'\n{printed}",
        state.display(),
        programs.display(),
        workspace_directory().display()
    ));
    for text in expected {
        assert!(output.contains(text), "no {text:?} in:\n{output}");
    }
}

#[test]
fn the_first_session_goes_as_the_readme_says() {
    let printed = block(README, "scripts/cluster.sh up");
    // The second command runs the tests.
    let start = printed.lines().next().expect("a command");
    let session = format!(
        "{start}
        echo hello >/tmp/quorumfs/mnt/greeting
        curl -fsS http://127.0.0.1:8081/download/greeting
        scripts/cluster.sh down"
    );
    run_sample("readme", &session, &["hello\n", "stopped and removed"]);
}

#[test]
fn the_tour_survives_a_node_crash() {
    let expected = [
        "hello\nhello\nand back",
        "leader",
        "node 1 killed",
        "tar exited with 0",
        "node 1 started",
        "stopped and removed",
    ];
    run_sample("tour", &blocks(TOUR, "sh").concat(), &expected);
}

#[test]
fn the_installation_steps_produce_a_valid_configuration() {
    let sandbox = Sandbox::light("installation");
    let programs = programs();
    let [machine] = machines(&sandbox, &programs, ["a.example.org"]);
    machine.run_checked(&block(INSTALL, "quorumfs tls node a.example.org"));
    let config = blocks(INSTALL, "toml")
        .concat()
        .replace("/etc/quorumfs/node-tls", "quorumfs-tls");
    fs::write(machine.home().join("node.toml"), config).expect("write the configuration");
    machine.run_checked("quorumfs-node --config node.toml --check");
}

/// Returns the directory of the binaries under test.
pub fn programs() -> PathBuf {
    let node = binary("quorumfs-node");
    node.parent()
        .expect("a binary has a parent directory")
        .to_path_buf()
}

/// Runs each command of a block separately. `ends` returns the acceptable exit codes of a command.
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
    a.run_checked(&block(SECURITY, "quorumfs tls init  "));
    a.run_checked(&block(SECURITY, "node a --renew"));
    a.run_checked("for name in b c d e; do quorumfs tls node $name; done");
    for machine in &all {
        shell(&format!(
            "cp '{}'/quorumfs-tls/*.pem '{}'",
            a.home().display(),
            machine.home().display()
        ));
    }

    // The manual shows the command of the second node. The others differ only in slot and host name.
    let second = block(INSTALL, "quorumfs-node --slot 2");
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
    let said = a.run_checked(&block(SECURITY, "TOKEN=$("));
    assert_eq!(said, "plan\n");
    let said = desk.run_checked(&format!(
        "{admin}\nTOKEN=$(quorumfs token create web --scope write --directory projects)\n{}",
        block(HTTP, "api -T plan.odt")
    ));
    assert!(said.contains("plan\n"), "{said}");
    let transfer = |command: &str| desk.run(&format!("{admin}\n{command}"));
    desk.run_checked(&format!("{admin}\n{}", block(CLUSTER, "members transfer-leader")));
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
    desk.run_checked(&block(MOUNTING, "quorumfs-mount a:3030"));
    assert_eq!(
        desk.run_checked("cat /mnt/shared/projects/plan.odt /mnt/projects/plan.odt"),
        "plan\nplan\n"
    );
    assert!(
        desk.run_checked(&block(OPERATIONS, "user.quorumfs.statistics"))
            .starts_with('{')
    );

    let fourth = block(CLUSTER, "--slot 4 --join");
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
    let everyday = [
        block(CLUSTER, "quorumfs members remove 4 5"),
        block(REFERENCE, "quorumfs du projects"),
        block(OPERATIONS, "quorumfs debug bundle"),
    ];
    run_each(desk, admin, &everyday.concat(), |command| {
        match command.split_whitespace().nth(1) {
            // These may report warnings, for example that NTP is disabled.
            Some("status" | "doctor") => vec![0, 1],
            _ => vec![0],
        }
    });
    for machine in [d, e] {
        machine.kill("quorumfs-node");
        machine.run_checked("rm -r /var/lib/quorumfs");
    }
    desk.run_checked(&format!(
        "{admin}\nquorumfs tls revoke --undo d.pem; quorumfs tls revoke --undo e.pem"
    ));
    grow();
    desk.run_checked(&format!("{admin}\n{}", block(CLUSTER, "members remove 1 2")));
    is_whole(3);
    assert_eq!(desk.run_checked("cat /mnt/shared/projects/plan.odt"), "plan\n");
    wait_for("the removed node says so", PATIENCE, || {
        log_of("a").contains("this node was removed from its cluster")
    });

    for machine in [c, d, e] {
        machine.kill("quorumfs-node");
    }
    // A removed node still has a log to inspect.
    b.kill("quorumfs-node");
    let said = b.run(&block(OPERATIONS, "quorumfs-node recover"));
    let said = String::from_utf8_lossy(&said.stdout).into_owned() + &String::from_utf8_lossy(&said.stderr);
    assert!(said.contains("last entry"), "{said}");
}
