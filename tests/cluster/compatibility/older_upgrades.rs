//! Upgrade tests with the real binaries of the releases before the previous one. They cover old data
//! directories, and old nodes and mounts running alongside current ones. Only `scripts/test.sh soak` runs
//! them, because each release must be built first.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use quorumfs_tests::concurrent::change_and_look;
use quorumfs_tests::damage::open_metadata;
use quorumfs_tests::environment::{Finally, HANG, earlier_binary, wait_for};
use quorumfs_tests::healing::{ask, assert_same_metadata};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::shell::shell_fails;
use quorumfs_tests::{Cluster, Mount, Sandbox, posix, shell, tree};
use redb::{ReadableDatabase as _, ReadableTable as _};

use crate::compatibility::upgrades::{self, fill, incarnations, mount_old};
use crate::databases::fences;

/// The first format: metadata without checksums of blocks; no leases, locks or tokens. Its nodes cannot run
/// in a cluster with newer ones.
const FIRST: &str = "1281b58";
/// The first release whose nodes can be replaced one by one.
const ROLLING: &str = "383fea2";
/// The last release whose write leases expired after 2 s. Its mounts cannot defer changes safely.
const EXPIRING_LEASES: &str = "b44cbbd";
/// The first release with zones, added disks, mount tokens and S3.
const ZONES: &str = "458bb50";
/// The last release without fences, settings and owners of tokens.
const NO_FENCES: &str = "5888174";

fn start_old<'a>(sandbox: &'a Sandbox, release: &str) -> Cluster<'a> {
    let cluster = Cluster::builder(sandbox).for_faults().build();
    let program = earlier_binary(release, "quorumfs-node");
    for slot in cluster.slots() {
        cluster.start_node_by(slot, cluster.command_of(&program, slot));
    }
    cluster.wait_ready();
    cluster
}

fn upgrade_all_at_once(release: &str, name: &str, end: fn(&Cluster<'_>)) {
    let sandbox = Sandbox::light(&format!("upgrade-{release}-{name}"));
    let cluster = start_old(&sandbox, release);
    let old = mount_old(&cluster, release);
    let original = fill(&sandbox, &old);
    let before = incarnations(&cluster);
    end(&cluster);
    cluster.start_all();
    cluster.wait_ready();
    let new = cluster.mount_by_default();
    assert!(new.log().contains("durability=close"), "{}", new.log());
    tree::assert_equal(&original, &new.path("tree"));
    // The old mount was never unmounted.
    fs::write(old.path("after"), "old").expect("write");
    assert_eq!(fs::read(new.path("after")).expect("read"), b"old");
    fs::write(new.path("after"), "the new one").expect("write");
    assert_eq!(fs::read(old.path("after")).expect("read"), b"the new one");
    let (_, shown) = cluster.wait_status(1, &old.directory().display().to_string());
    // No earlier mount may defer changes, so each is reported as slow.
    assert!(shown.contains("unmount and mount again"), "{shown}");
    assert!(
        !shown
            .lines()
            .any(|line| line.contains(&new.directory().display().to_string()) && line.contains("mount again")),
        "{shown}"
    );
    assert_same_metadata(&cluster);
    assert_eq!(incarnations(&cluster), before);
}

fn stop_all(cluster: &Cluster<'_>) {
    cluster
        .slots()
        .for_each(|slot| assert!(cluster.terminate(slot).success()));
}

#[test]
fn stopped_nodes_of_the_first_format_are_upgraded() {
    upgrade_all_at_once(FIRST, "stopped", stop_all);
}

#[test]
fn killed_nodes_of_the_first_format_are_upgraded() {
    upgrade_all_at_once(FIRST, "killed", |cluster| cluster.kill_all());
}

#[test]
fn stopped_nodes_of_the_second_format_are_upgraded() {
    upgrade_all_at_once(ROLLING, "stopped", stop_all);
}

#[test]
fn killed_nodes_of_the_second_format_are_upgraded() {
    upgrade_all_at_once(ROLLING, "killed", |cluster| cluster.kill_all());
}

#[test]
fn nodes_are_upgraded_one_after_the_other_under_load() {
    let sandbox = Sandbox::heavy("upgrade-rolling-older");
    let cluster = start_old(&sandbox, ROLLING);
    let mounts = [
        mount_old(&cluster, ROLLING),
        cluster.mount_with(MountOptions::options("durability=fsync")),
    ];
    let original = fill(&sandbox, &mounts[0]);
    let before = incarnations(&cluster);
    let held = fs::File::create(mounts[1].path("locked")).expect("create");
    held.lock().expect("a new mount has locks on old nodes");
    let is_locked = || {
        let tried = fs::File::open(mounts[0].path("locked")).expect("open").try_lock();
        matches!(tried, Err(fs::TryLockError::WouldBlock))
    };
    assert!(is_locked());

    // Small files are inlined in the log, and large ones are stored as chunks.
    let content = |round: u64| vec![round as u8; [100, 50_000, 3_000][round as usize % 3]];
    let rounds = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _end = Finally(|| is_over.store(true, Ordering::Relaxed));
        scope.spawn(|| {
            for round in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                let mount = &mounts[round as usize % 2];
                fs::write(mount.path("next"), content(round)).expect("write");
                fs::rename(mount.path("next"), mount.path(round.to_string())).expect("rename");
                let mut lines = fs::File::options()
                    .create(true)
                    .append(true)
                    .open(mount.path("lines"))
                    .expect("open");
                lines.write_all(format!("{round}\n").as_bytes()).expect("append");
                rounds.store(round + 1, Ordering::Relaxed);
            }
        });
        for slot in cluster.slots() {
            assert!(cluster.terminate(slot).success());
            if slot > 1 {
                assert!(
                    !mounts[1].path(".snapshots").exists(),
                    "a member does not know them"
                );
                cluster.http(1).post("/snapshots", "").expect(&[501, 503]);
            }
            cluster.start_node(slot);
            cluster.wait_status(slot, "the cluster can lose 1 node");
            let goal = rounds.load(Ordering::Relaxed) + 6;
            wait_for("both mounts work", HANG, || {
                rounds.load(Ordering::Relaxed) >= goal
            });
        }
        // It needs a feature level that the old nodes did not know.
        fs::create_dir_all(mounts[1].path("whole/tree")).expect("mkdir");
        wait_for("a tree is deleted by one request", HANG, || {
            cluster.http(1).delete("/dav/whole/").status == 204
        });
    });

    let fresh = cluster.mount();
    let rounds = rounds.into_inner();
    fs::create_dir(mounts[1].path(".snapshots/upgraded")).expect("make a snapshot");
    tree::assert_equal(&original, &fresh.path("tree"));
    fs::remove_dir_all(mounts[0].path("tree")).expect("the old mount works on");
    assert!(
        !mounts[0].path(".snapshots").exists(),
        "it would cut their numbers short"
    );
    tree::assert_equal(&original, &fresh.path(".snapshots/upgraded/tree"));
    for round in 0..rounds {
        assert!(
            fs::read(fresh.path(round.to_string())).expect("read") == content(round),
            "{round}"
        );
    }
    let lines: String = (0..rounds).map(|round| format!("{round}\n")).collect();
    assert_eq!(fs::read_to_string(fresh.path("lines")).expect("read"), lines);
    assert!(is_locked());
    assert_same_metadata(&cluster);
    assert_eq!(incarnations(&cluster), before);
}

/// Returns the layout versions of the inode rows of a stopped node.
fn inode_layouts(cluster: &Cluster<'_>, slot: usize) -> BTreeSet<u8> {
    let database = open_metadata(&cluster.data_directory(slot).join("metadata.redb"));
    let transaction = database.begin_read().expect("begin");
    let definition = redb::TableDefinition::<&[u8], &[u8]>::new("inodes");
    let table = transaction.open_table(definition).expect("the table");
    table
        .iter()
        .expect("scan")
        .map(|row| row.expect("a row").1.value()[0])
        .collect()
}

/// Stops the leader, and checks that the successor that it chose takes over. Returns the old leader's slot.
fn stop_leader(cluster: &Cluster<'_>) -> usize {
    cluster.wait_at_rest();
    let leader = cluster.leader();
    let logged = cluster.log(leader).len();
    assert!(cluster.terminate(leader).success());
    let log = cluster.log(leader);
    let successor = format!("to={}@", cluster.leader());
    let is_transfer = |line: &str| line.contains("leadership") && line.contains(&successor);
    assert!(log[logged..].lines().any(is_transfer), "no {successor} in {log}");
    leader
}

#[test]
fn audits_agree_during_layout_upgrade() {
    let sandbox = Sandbox::heavy("upgrade-records");
    let cluster = start_old(&sandbox, EXPIRING_LEASES);
    wait_for("the cluster has its feature level", HANG, || {
        cluster.any_log_says("the feature level was raised")
    });
    let before = incarnations(&cluster);
    let (old, new) = (mount_old(&cluster, EXPIRING_LEASES), cluster.mount_by_default());
    let run = |mount: &Mount, script: &str| shell(&cluster.script_in(mount.directory(), script));
    run(
        &old,
        "mkdir q; quorumfs quota set q --bytes 1MiB; echo first >q/log",
    );

    // Each step writes inodes under a quota, whose rows differ most between the layouts, and copies some into
    // the history.
    let now = || {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("the clock")
            .as_secs()
    };
    let mut created = Vec::new();
    let mut step = |name: &str| {
        cluster.wait_ready();
        let began = now();
        run(
            &old,
            &format!("mkdir q/{name}; echo old >q/{name}/old; echo {name} >>q/log"),
        );
        run(
            &new,
            &format!("echo new >q/{name}/new; touch -d @5 q/{name}/*; mkdir .snapshots/{name}"),
        );
        for slot in cluster.slots() {
            cluster.http(slot).get("/snapshots").expect(&[200]);
        }
        created.push((name.to_string(), began - 1..=now() + 1));
        cluster.wait_at_rest();
        assert_same_metadata(&cluster);
    };
    step("all-old");
    for slot in cluster.followers() {
        assert!(cluster.terminate(slot).success());
        cluster.start_node(slot);
        step(&format!("upgraded-{slot}"));
    }

    // The old leader has only new successors. It returns as an old node, so the level cannot rise to the new
    // layout.
    let earlier = earlier_binary(EXPIRING_LEASES, "quorumfs-node");
    let start_earlier = |slot| cluster.start_node_by(slot, cluster.command_of(&earlier, slot));
    start_earlier(stop_leader(&cluster));
    step("new-leader");

    // Until the level rises, a node can be downgraded. The new leader then has only old successors.
    for slot in cluster.followers() {
        assert!(cluster.terminate(slot).success());
        assert_eq!(inode_layouts(&cluster, slot), BTreeSet::from([1]));
        start_earlier(slot);
        step(&format!("downgraded-{slot}"));
    }
    let upgraded = stop_leader(&cluster);
    cluster.start_node(upgraded);
    step("old-leader");
    cluster.http(upgraded).get("/snapshot-settings").expect(&[501]);

    for slot in cluster.slots().filter(|slot| *slot != upgraded) {
        assert!(cluster.terminate(slot).success());
        cluster.start_node(slot);
        step(&format!("final-{slot}"));
    }
    let raised = format!("level={}", quorumfs_proto::level::NEWEST);
    wait_for("the feature level rises", HANG, || cluster.any_log_says(&raised));
    step("all-new");
    assert!(run(&old, "quorumfs status || true").contains("--mounts-may-delete no"));
    run(
        &old,
        "quorumfs snapshot settings --mounts-may-delete no; quorumfs restore q/log --at all-old
        fails 'not permitted' rmdir .snapshots/*-before-restore; quorumfs restore q/log --at all-new",
    );
    let refusal = shell_fails(&format!(
        "dd if=/dev/zero of='{}' bs=2M count=1 conv=fsync,notrunc",
        old.path("q/all-old/old").display()
    ));
    assert!(refusal.contains("quota exceeded"), "{refusal}");

    // The mount that deferred a creation, a fresh mount and the snapshot all report the same birth time.
    let fresh = cluster.mount();
    for (name, period) in created {
        let stat = format!("stat -c %.9W q/{name} q/{name}/old q/{name}/new");
        let times = run(&fresh, &stat);
        assert_eq!(run(&new, &stat), times);
        assert_eq!(run(&fresh, &format!("cd .snapshots/{name}; {stat}")), times);
        for time in times.lines() {
            assert!(
                period.contains(&(time.parse::<f64>().expect("a time") as u64)),
                "{name}: {time} is outside {period:?}"
            );
        }
    }
    assert_eq!(incarnations(&cluster), before);
    // A stopping node finishes a flush that has begun, but leaves newer rows in its log only.
    wait_for("the node flushes its metadata", HANG, || {
        ask(&cluster, upgraded, "/metrics")["memory"]["metadata_overlay_bytes"] == 0
    });
    assert!(cluster.terminate(upgraded).success());
    assert_eq!(inode_layouts(&cluster, upgraded), BTreeSet::from([1, 2]));
}

#[test]
fn p5_an_earlier_mount_works_beside_one_that_holds_all_back() {
    let sandbox = Sandbox::light("upgrade-beside");
    let cluster = Cluster::start(&sandbox);
    let (old, new) = (mount_old(&cluster, ROLLING), cluster.mount_by_default());
    assert!(new.log().contains("durability=fsync"), "{}", new.log());
    change_and_look([old.directory(), new.directory()]);
    let original = fill(&sandbox, &old);
    tree::assert_equal(&original, &new.path("tree"));
    shell(&format!(
        "cd '{}' && mv tree old && cp -a old tree",
        new.directory().display()
    ));
    tree::assert_equal(&original, &old.path("tree"));
}

#[test]
fn p1_a_mount_with_expiring_write_leases_works_and_defers_nothing() {
    let sandbox = Sandbox::light("upgrade-defers-nothing");
    let cluster = Cluster::start(&sandbox);
    let new = cluster.mount_by_default();
    let mount_old = || {
        cluster.mount_with(MountOptions {
            program: Some(earlier_binary(EXPIRING_LEASES, "quorumfs-mount")),
            ..MountOptions::by_default()
        })
    };
    // Each call is the last one of its mount, because a later call might commit it.
    let kill_after = |name: &str, call: fn(&Path) -> std::io::Result<()>| {
        let mut old = mount_old();
        assert!(old.log().contains("durability=fsync"), "{}", old.log());
        let directory = old.path(name);
        fs::create_dir(&directory).expect("mkdir");
        for name in ["first", "second"] {
            posix::write_synced(&directory.join(name), name.as_bytes()).expect("write");
        }
        call(&directory).expect(name);
        old.kill();
    };
    kill_after("close", |directory| {
        posix::write_closed(&directory.join("closed"), b"closed")
    });
    kill_after("mkdir", |directory| fs::create_dir(directory.join("made")));
    kill_after("rename", |directory| {
        fs::rename(directory.join("second"), directory.join("first"))
    });
    assert_eq!(
        fs::read(new.path("close/closed")).expect("the closed file"),
        b"closed"
    );
    assert!(new.path("mkdir/made").is_dir());
    assert_eq!(fs::read(new.path("rename/first")).expect("read"), b"second");
    change_and_look([mount_old().directory(), new.directory()]);
}

#[test]
fn old_nodes_explain_missing_locks() {
    let sandbox = Sandbox::light("upgrade-mount-first");
    let cluster = start_old(&sandbox, FIRST);
    let mount = cluster.mount();
    let lock = format!("flock '{}' true", mount.path("file").display());
    fs::write(mount.path("file"), "one").expect("write");
    let refusal = shell_fails(&lock);
    assert!(refusal.contains("No locks available"), "{refusal}");
    assert!(mount.log().contains("upgrade the nodes"), "{}", mount.log());
    fs::write(mount.path("file"), "two").expect("write");
    assert_eq!(fs::read(mount.path("file")).expect("read"), b"two");
    stop_all(&cluster);
    cluster.start_all();
    shell(&lock);
}

#[test]
fn a_node_that_answers_and_cannot_follow_is_not_counted() {
    let sandbox = Sandbox::light("upgrade-aside");
    let cluster = start_old(&sandbox, FIRST);
    cluster.wait_at_rest();
    [1, 2].into_iter().for_each(|slot| cluster.restart(slot));
    // Long enough for the first node to know what the third should have applied.
    for _ in 0..8 {
        let (code, shown) = cluster.wait_status(1, "3 of 3 nodes are reachable; ");
        assert!(
            code == 1
                && shown.contains("the next node failure may stop the cluster")
                && shown.contains("node 3 is not participating"),
            "{shown}"
        );
        std::thread::sleep(std::time::Duration::from_millis(500));
    }
    cluster.restart(3);
    cluster.wait_status(1, "the cluster can lose 1 node");
}

/// The upgraded node refuses the features that the old ones lack.
fn assert_features_wait(cluster: &Cluster<'_>) {
    let upgraded = cluster.http(1);
    upgraded.post("/mounts/1f/fence", "").expect(&[501]);
    upgraded.get("/settings").expect(&[200]);
    upgraded
        .ask("PUT", "/settings", r#"{"defer_xattrs": false}"#)
        .expect(&[501]);
    let owned = r#"{"name": "anna", "scope": "write", "owner": "7:8"}"#;
    upgraded.post("/tokens", owned).expect(&[501]);
    cluster.http(2).post("/tokens", owned).expect(&[400]);
}

fn assert_fence_is_refused(cluster: &Cluster<'_>, old: &Mount) {
    wait_for("the cluster supports fences", HANG, || {
        cluster.http(1).post("/mounts/1f/fence", "").status == 404
    });
    fences::fence(cluster, &fences::listed(cluster, old)[0], 409);
    posix::write_synced(&old.path("not-fenced"), b"old").expect("write");
}

#[test]
fn first_zones_survive_crash_and_upgrade() {
    upgrades::upgrade_after_crash(ZONES, assert_fence_is_refused);
}

#[test]
fn first_zones_survive_rolling_upgrade() {
    upgrades::rolling_upgrade(ZONES, assert_features_wait, assert_fence_is_refused);
}

#[test]
fn crash_and_upgrade_add_fences() {
    upgrades::upgrade_after_crash(NO_FENCES, assert_fence_is_refused);
}

#[test]
fn rolling_upgrade_adds_fences() {
    upgrades::rolling_upgrade(NO_FENCES, assert_features_wait, assert_fence_is_refused);
}
