//! Upgrades from the real binaries of the previous release, which `scripts/earlier.sh` builds.
//!
//! The old cluster has zones, added disks, snapshots, mount tokens and an unfinished multipart upload. All of
//! them must work after the upgrade, and the old mounts must keep working throughout.

mod credentials;
mod full_disk;

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use quorumfs_tests::concurrent::change_and_look;
use quorumfs_tests::environment::{Finally, HANG, binary, earlier_binary, wait_for};
use quorumfs_tests::healing::{ask, assert_same_metadata, number};
use quorumfs_tests::machines::{Machine, machines};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::shell::shell_fails;
use quorumfs_tests::tree::{self, TreeSize};
use quorumfs_tests::{Cluster, Mount, Random, Sandbox, posix, shell};
use serde_json::{Value, json};

use crate::databases::fences;
use crate::journal::office::{actor_of, entries, wait_for_journal};
use crate::manual::examples::programs;
use crate::s3::access::{create_token, keys_of, text};
use crate::s3::multipart;
use crate::setup::machines::{PLUGIN, boot, eventually, invite, run};

/// `scripts/test.sh` names the same commit.
pub const PREVIOUS: &str = "4655065";
const ZONES: [&str; 3] = ["attic", "cellar", "garage"];
/// The minimum size of any part but the last.
const PART_BYTES: usize = 5 << 20;

pub fn mount_old(cluster: &Cluster<'_>, release: &str) -> Mount {
    cluster.mount_with(MountOptions {
        program: Some(earlier_binary(release, "quorumfs-mount")),
        ..MountOptions::default()
    })
}

/// Copies a tree with all kinds of files to `tree` of the mount; returns the original.
pub fn fill(sandbox: &Sandbox, mount: &Mount) -> PathBuf {
    let original = sandbox.path("original");
    tree::make(
        &original,
        TreeSize {
            files: 60,
            bytes: 1 << 20,
        },
        &mut Random::announced(),
    );
    shell(&format!(
        "cp -a '{}' '{}'",
        original.display(),
        mount.path("tree").display()
    ));
    original
}

/// A node that could not use its directory would be rebuilt from the others, under another incarnation.
fn incarnations(cluster: &Cluster<'_>) -> Vec<serde_json::Value> {
    cluster
        .slots()
        .map(|slot| cluster.status(slot).expect("status").node.incarnation)
        .collect()
}

/// Starts all nodes with the program of `release`.
pub fn start_old(cluster: &Cluster<'_>, release: &str) {
    let program = earlier_binary(release, "quorumfs-node");
    for slot in cluster.slots() {
        cluster.start_node_by(slot, cluster.command_of(&program, slot));
    }
    cluster.wait_ready();
}

/// Starts three nodes of the previous release, each in a zone of its own and with an added disk.
fn start_with_disks(sandbox: &Sandbox) -> Cluster<'_> {
    let mut builder = Cluster::builder(sandbox).for_faults().s3();
    for (slot, zone) in (1..).zip(ZONES) {
        let disk = sandbox.small_disk(zone, 512).with_file_name("");
        builder = builder
            .data_directory(slot, sandbox.small_disk(&format!("home-{slot}"), 256))
            .variable(slot, "QUORUMFS_ZONE", zone)
            .variable(slot, "QUORUMFS_DISK", disk.to_str().expect("UTF-8"));
    }
    let cluster = builder.build();
    start_old(&cluster, PREVIOUS);
    cluster.wait_feature_level();
    cluster
}

/// Returns the status of a node's added disk.
fn added_disk(cluster: &Cluster<'_>, slot: usize) -> Value {
    let list = ask(cluster, slot, "/disks");
    let mut disks = list["disks"].as_array().expect("a list").iter();
    let is_added = |disk: &&Value| disk["path"].as_str().expect("a path").contains(ZONES[slot - 1]);
    disks.find(is_added).expect("the added disk").clone()
}

/// Fills a cluster of the previous release, lets `replace` start the current binaries, and checks that
/// nothing was lost.
fn upgrade(name: &str, replace: impl FnOnce(&Cluster<'_>, &Mount)) {
    let sandbox = Sandbox::heavy(name);
    let cluster = start_with_disks(&sandbox);
    let old = mount_old(&cluster, PREVIOUS);
    let original = fill(&sandbox, &old);
    fs::create_dir(old.path(".snapshots/before")).expect("create a snapshot");

    fs::create_dir(old.path("laptop")).expect("mkdir");
    let [token, revoked] = ["kept", "revoked"].map(|name| {
        MountToken::create(
            &sandbox,
            &cluster,
            json!({"name": name, "scope": "write", "directory": "laptop"}),
        )
    });
    revoked.revoke(&cluster);
    let options = MountOptions {
        options: Some(format!("token-file={}", token.file.display())),
        program: Some(earlier_binary(PREVIOUS, "quorumfs-mount")),
        ..MountOptions::by_default()
    };
    let confined = Mount::start(&sandbox, "token", options);
    posix::write_synced(&confined.path("before"), b"before").expect("write");

    let data = Vec::from_iter((0..PART_BYTES).map(|at| (at % 251) as u8));
    cluster.s3(1).put("/bucket", "").expect(&[200]);
    let upload = multipart::create(&cluster.s3(1), "key", &[("x-amz-meta-colour", "red")]);
    let first_part = multipart::part(&cluster.s3(2), &upload, 1, &data);
    let credentials = OldCredentials::create(&cluster, &old);

    cluster.wait_at_rest();
    let chunks = Vec::from_iter(
        cluster
            .slots()
            .map(|slot| number(&added_disk(&cluster, slot), "chunks")),
    );
    assert!(!chunks.contains(&0), "{chunks:?}");
    let before = incarnations(&cluster);
    let version = |slot| ask(&cluster, slot, "/status")["version"].clone();
    assert!(version(1).is_string() && version(1) != env!("CARGO_PKG_VERSION"));

    replace(&cluster, &confined);

    cluster.wait_status(1, "the cluster can lose 1 node");
    let layout = ask(&cluster, cluster.leader(), "/layout");
    for slot in cluster.slots() {
        assert_eq!(version(slot), env!("CARGO_PKG_VERSION"));
        assert_eq!(layout["members"][slot - 1]["zone"], ZONES[slot - 1]);
        let disk = added_disk(&cluster, slot);
        assert!(number(&disk, "chunks") >= chunks[slot - 1], "{disk}");
    }
    let new = cluster.mount_by_default();
    tree::assert_equal(&original, &new.path("tree"));
    tree::assert_equal(&original, &new.path(".snapshots/before/tree"));

    // The journal also names a mount of the previous release, whose session is older than the journal.
    wait_for_journal(cluster.http(1));
    posix::write_synced(&confined.path("after"), b"after").expect("write");
    let log = entries("laptop", |url| cluster.http(1).get(url));
    assert_eq!(actor_of(&log, "created", "laptop/after")["name"], "kept");

    let confined_again = token.mount(&sandbox, "");
    assert_eq!(fs::read(confined_again.path("before")).expect("read"), b"before");
    assert_eq!(fs::read(confined_again.path("after")).expect("read"), b"after");
    assert!(!confined_again.path("tree").exists());
    let refusal = shell_fails(&format!(
        "'{}' --token-file '{}' '{}'",
        binary("quorumfs-mount").display(),
        revoked.file.display(),
        sandbox.make_directory("refused").display()
    ));
    assert!(refusal.contains("revoked"), "{refusal}");

    let s3 = cluster.s3(3);
    let parts = first_part + &multipart::part(&s3, &upload, 2, b"end");
    multipart::complete(&s3, &upload, &[], &parts).expect(&[200]);
    assert_eq!(s3.head("/bucket/key").header("x-amz-meta-colour"), Some("red"));
    assert!(fs::read(old.path("bucket/key")).expect("read") == [&data[..], b"end"].concat());

    change_and_look([old.directory(), new.directory()]);
    assert_fence_works(&cluster, &old);
    assert_same_metadata(&cluster);
    assert_eq!(incarnations(&cluster), before);
    credentials.assert_upgraded(&cluster);
}

#[test]
fn upgrade_after_crash_keeps_everything() {
    upgrade("upgrade-crashed", |cluster, _| {
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_ready();
    });
}

#[test]
fn rolling_upgrade_keeps_everything() {
    upgrade("upgrade-rolling", |cluster, mount| {
        // Small files are inlined in the log, and large ones are stored as chunks.
        let content = |round: u64| vec![round as u8; [100, 50_000][round as usize % 2]];
        let rounds = AtomicU64::new(0);
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _end = Finally(|| is_over.store(true, Ordering::Relaxed));
            scope.spawn(|| {
                for round in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    posix::write_synced(&mount.path(round.to_string()), &content(round)).expect("write");
                    rounds.store(round + 1, Ordering::Relaxed);
                }
            });
            for slot in cluster.slots() {
                assert!(cluster.terminate(slot).success());
                cluster.start_node(slot);
                cluster.wait_status(slot, "the cluster can lose 1 node");
                if slot == 1 {
                    assert_features_work(cluster);
                }
                let goal = rounds.load(Ordering::Relaxed) + 6;
                wait_for("the mount works", HANG, || rounds.load(Ordering::Relaxed) >= goal);
            }
        });
        let fresh = cluster.mount();
        for round in 0..rounds.into_inner() {
            let read = fs::read(fresh.path(format!("laptop/{round}"))).expect("read");
            assert!(read == content(round), "{round}");
        }
    });
}

/// Tokens, a link and a public bucket of the previous release.
struct OldCredentials {
    plain: Value,
    owned: Value,
    link: Value,
}

impl OldCredentials {
    fn create(cluster: &Cluster<'_>, mount: &Mount) -> OldCredentials {
        let script = "mkdir site; cd site; echo first | tee open closed; chmod 644 open; chmod 600 closed; sync .; quorumfs public add /site";
        shell(&cluster.script_in(mount.directory(), script));
        let http = cluster.http(1);
        let [plain, owned] = [None, Some("7:8")].map(|owner| {
            create_token(
                http,
                json!({"name": "old", "scope": "read", "s3": true, "directory": "/", "owner": owner}),
            )
        });
        let link = http
            .post("/shares/site/open", r#"{"follow": true}"#)
            .expect(&[201])
            .json();
        OldCredentials { plain, owned, link }
    }

    /// Each reaches what it did before the upgrade.
    fn assert_upgraded(&self, cluster: &Cluster<'_>) {
        let s3 = cluster.s3(2);
        s3.put("/site/open", "second").expect(&[200]);
        for (token, closed) in [(&self.plain, 200), (&self.owned, 403)] {
            let s3 = s3.with_keys(keys_of(token));
            s3.get("/site/open").expect(&[200]);
            s3.get("/site/closed").expect(&[closed]);
        }
        let linked = cluster.http(2).get(&text(&self.link, "path"));
        assert_eq!(linked.expect(&[200]).text(), "second");
        // An open node serves everything without credentials.
        let mut guarded = cluster.command(2);
        guarded.env("QUORUMFS_OPEN", "false");
        cluster.kill(2);
        cluster.start_node_by(2, guarded);
        wait_for("the public bucket", HANG, || {
            s3.unsigned()
                .try_get("/site/open")
                .is_ok_and(|reply| reply.status == 200)
        });
        s3.unsigned().get("/site/closed").expect(&[403]);
    }
}

/// Both the upgraded node and an old one offer the newest features of the previous release.
fn assert_features_work(cluster: &Cluster<'_>) {
    for (slot, defers) in [(1, false), (2, true)] {
        let http = cluster.http(slot);
        http.post("/mounts/1f/fence", "").expect(&[404]);
        let settings = json!({"defer_xattrs": defers});
        http.ask("PUT", "/settings", &settings.to_string()).expect(&[204]);
        assert_eq!(ask(cluster, 3, "/settings")["defer_xattrs"], defers);
        let owned = json!({"name": format!("owned-{slot}"), "scope": "write", "owner": "7:8"});
        http.post("/tokens", owned.to_string()).expect(&[201]);
        let removed = cluster.quorumfs(&[slot], &["webhook", "remove"]);
        assert!(removed.status.success(), "{removed:?}");
    }
}

fn assert_fence_works(cluster: &Cluster<'_>, old: &Mount) {
    fences::fence(cluster, &fences::listed(cluster, old)[0], 204);
    fences::wait_until_noticed(old);
    assert_eq!(posix::errno(fs::create_dir(old.path("late"))), libc::EACCES);
}

/// The nodes are upgraded under a mount, a worker and a backup job, which follow later.
#[test]
fn clients_work_before_and_after_their_own_upgrade() {
    const NAMES: [&str; 7] = ["switch", "a", "b", "c", "laptop", "nuc", "safe"];
    let sandbox = Sandbox::heavy("upgrade-machines");
    let old = earlier_binary(PREVIOUS, "quorumfs").with_file_name("");
    let mut all = machines(&sandbox, &programs(), NAMES);
    for (machine, name) in all.iter().zip(NAMES).skip(1) {
        boot(machine, &old, name);
    }
    let [_, a, b, c, laptop, nuc, safe] = &mut all;
    run(a, "quorumfs init a");
    for (guest, words, directory) in [
        (&*b, "b", ""),
        (c, "c", ""),
        (laptop, "anna --mount", "/mnt/shared"),
        (nuc, "worker1 --volumes", ""),
    ] {
        invite(a, words, guest);
        run(guest, &format!("quorumfs join {directory} <invitation"));
    }
    fs::write(safe.home().join("job"), run(a, "quorumfs backup add vault")).expect("pass the invitation on");
    run(safe, "quorumfs backup init /mnt/backup --no-timer <job");

    let use_volume = |script: &str| {
        format!(
            "{PLUGIN}
            cd \"$(volume Mount data | python3 -c 'import json, sys; print(json.load(sys.stdin)[\"Mountpoint\"])')\"
            {script}"
        )
    };
    run(nuc, &format!("{PLUGIN} volume Create data"));
    run(nuc, &use_volume("echo before >log; sync log"));

    let upgrade = |machine: &mut Machine, name| {
        machine.switch_off();
        machine.switch_on();
        boot(machine, &programs(), name);
    };
    for (node, name) in [(&mut *a, "a"), (b, "b"), (c, "c")] {
        let is_whole =
            "/run/bin/quorumfs --json members | grep 'failures_tolerated\":1'; /run/bin/quorumfs ls";
        eventually(node, is_whole);
        upgrade(node, name);
        eventually(node, is_whole);
    }
    run(laptop, "echo old >/mnt/shared/letter; sync /mnt/shared/letter");
    run(
        nuc,
        &use_volume("echo after >>log; sync log; volume Create other"),
    );
    run(safe, "quorumfs backup run vault; grep -rqx old /mnt/backup");

    // Each machine does only what it would do after any boot.
    let mount = "quorumfs-mount --token-file /etc/quorumfs/mounts/mnt-shared.token /mnt/shared
        grep -x old /mnt/shared/letter";
    let worker = use_volume("grep -x before log; grep -x after log");
    for (client, name, service) in [
        (&mut *laptop, "laptop", mount),
        (nuc, "nuc", &worker),
        (safe, "safe", "quorumfs backup run vault"),
    ] {
        upgrade(client, name);
        run(client, service);
    }

    let list = || serde_json::from_str::<Vec<Value>>(&run(a, "quorumfs --json machines")).expect("JSON");
    let has = |list: &Value, word: &str| list.as_array().expect("a list").contains(&json!(word));
    eventually(a, "quorumfs machines");
    for (host, role) in [
        ("a", "node"),
        ("b", "node"),
        ("c", "node"),
        ("laptop", "mount"),
        ("nuc", "worker"),
        ("safe", "backup"),
    ] {
        wait_for(&format!("{host} is listed"), HANG, || {
            let is_it = |found: &Value| has(&found["hosts"], host) && has(&found["roles"], role);
            list().iter().any(|found| found["id"].is_string() && is_it(found))
        });
    }
    assert_eq!(list().len(), 6);
}
