//! `durability=fsync`: calls return before they are committed, and an `fsync` commits all of them.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::Signal;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Cluster, Sandbox, shell};
use serde_json::{Value, json};

#[test]
fn durability_defaults_to_cluster_setting() {
    const DIRECTORIES: u64 = 300;
    let sandbox = Sandbox::light("held-back-default");
    let cluster = Cluster::start(&sandbox);
    let commands = || {
        cluster
            .slots()
            .filter_map(|slot| cluster.status(slot).ok()?.applied_index)
            .max()
            .expect("an index")
    };
    let defers = |name: &str, options| {
        let mount = cluster.mount_with(options);
        let before = commands();
        for number in 0..DIRECTORIES {
            fs::create_dir_all(mount.path(format!("{name}/{number}"))).expect("mkdir");
        }
        mount.unmount();
        commands() - before < DIRECTORIES
    };
    let admin = |script| shell(&cluster.script_in(&sandbox.path(""), script));
    admin("quorumfs settings | grep '^durability  *fsync '");
    assert!(defers("new", MountOptions::by_default()));
    assert!(!defers("strict", MountOptions::options("durability=close")));
    admin("quorumfs settings durability=close | grep '^durability  *close '");
    assert!(!defers("set", MountOptions::by_default()));
    assert!(defers("chosen", MountOptions::options("durability=fsync")));
}

#[test]
fn each_durability_setting_is_changed_alone_and_validated() {
    let sandbox = Sandbox::light("durability-settings");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let http = cluster.http(1);
    let shown = || http.get("/settings").expect(&[200]).json::<Value>();
    let settings = |durability: &str, eviction_s: u32, defer_appends: bool| json!({"durability": durability, "eviction_s": eviction_s, "defer_appends": defer_appends, "defer_rewrites": true, "defer_xattrs": true, "lock_timeout_s": 60});
    wait_for("the settings of a new cluster", HANG, || {
        shown() == settings("fsync", 15, true)
    });
    for (body, expected) in [
        (r#"{"eviction_s": 3}"#, settings("fsync", 3, true)),
        (r#"{"defer_appends": false}"#, settings("fsync", 3, false)),
        (r#"{"durability": "close"}"#, settings("close", 3, false)),
        (
            r#"{"durability": "fsync", "eviction_s": 60}"#,
            settings("fsync", 60, false),
        ),
    ] {
        http.ask("PUT", "/settings", body).expect(&[204]);
        assert_eq!(shown(), expected, "after {body}");
    }
    for (body, words) in [
        ("{}", "at least one"),
        (r#"{"eviction_s": 2}"#, "between 3 and 60"),
        (r#"{"eviction_s": -1}"#, "between 3 and 60"),
        (r#"{"durability": "close", "eviction_s": 61}"#, "between 3 and 60"),
        (r#"{"durability": "close", "eviction_s": null}"#, "not null"),
        (r#"{"defer_appends": "yes"}"#, "true or false"),
    ] {
        let error = http.ask("PUT", "/settings", body).expect(&[400]).text();
        assert!(error.contains(words), "{body}: {error}");
        assert_eq!(shown(), settings("fsync", 60, false), "after {body}");
    }
    let document: Value = http.get("/openapi.json").json();
    let schema = &document["components"]["schemas"]["ClusterSettingsChange"];
    let eviction = &schema["properties"]["eviction_s"];
    assert_eq!(json!([eviction["minimum"], eviction["maximum"]]), json!([3, 60]));
    assert_eq!(
        json!([schema["minProperties"], schema["maxProperties"]]),
        json!([1, null])
    );

    let script = "quorumfs --json settings durability=close defer_appends=yes defer_rewrites=no";
    let printed = shell(&cluster.script_in(&sandbox.path(""), script));
    let mut expected = settings("close", 60, true);
    expected["defer_rewrites"] = json!(false);
    assert_eq!(serde_json::from_str::<Value>(&printed).expect("JSON"), expected);
    assert_eq!(shown(), expected);
}

#[test]
fn settings_change_atomically() {
    let sandbox = Sandbox::light("settings");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    cluster.wait_feature_level();
    let admin = |script| shell(&cluster.script_in(&sandbox.path(""), script));
    admin("quorumfs settings durability=close eviction-s=30 defer_appends=no defer_xattrs=false lock_timeout_s=20 | grep '^eviction_s  *30 '
        fails 'between 3 and 60' quorumfs settings durability=fsync eviction_s=61
        fails 'close or fsync' quorumfs settings durability=1; fails 'true or false' quorumfs settings defer_xattrs=maybe
        fails 'the settings are durability' quorumfs settings colour=red; fails NAME=VALUE quorumfs settings durability");
    let shown = |path| cluster.http(1).get(path).expect(&[200]).json::<Value>();
    let expected = json!({"durability": "close", "eviction_s": 30, "defer_appends": false, "defer_rewrites": true, "defer_xattrs": false, "lock_timeout_s": 20});
    assert_eq!(shown("/settings"), expected);
}

#[test]
fn running_mount_obeys_defer_xattrs() {
    const FILES: u64 = 200;
    let sandbox = Sandbox::light("defer-xattrs");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    cluster.wait_feature_level();
    let mount = cluster.mount_by_default();
    let index = || {
        cluster.http(1).get("/status").json::<Value>()["applied_index"]
            .as_u64()
            .expect("an index")
    };
    for defers in [true, false] {
        let before = index();
        // The mount learns the setting from the response to its next command, which the first `sync` sends.
        let script = format!(
            r#"quorumfs settings defer_xattrs={defers}; mkdir {defers}; cd {defers}; sync .
            python3 -c 'import os; [(os.mknod(str(n)), os.setxattr(str(n), "user.a", b"b")) for n in range({FILES})]'; sync ."#
        );
        shell(&cluster.script_in(mount.directory(), &script));
        let commands = index() - before;
        assert_eq!(commands < FILES, defers, "{commands} commands");
    }
}

#[test]
fn recovered_files_are_reported_until_they_are_removed() {
    let sandbox = Sandbox::light("recovered-status");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let http = cluster.http(1);
    let admin = |script| shell(&cluster.script_in(&sandbox.path(""), script));
    let counts = |incidents: u32| {
        let metrics = http.get("/metrics?format=prometheus").expect(&[200]).text();
        metrics.contains(&format!("\nquorumfs_recovered_incidents {incidents}\n"))
    };
    for path in ["first/a", "first/b", "second/a"] {
        http.post(&format!("/upload/quorumfs-recovered/{path}"), "data")
            .expect(&[201]);
    }
    assert!(counts(2));
    wait_for("the cluster is well", HANG, || {
        http.get("/status").json::<Value>()["health"]["state"] == "healthy"
    });
    let status = admin("quorumfs status");
    assert!(
        status.contains("2 incidents") && status.contains("then remove the directory"),
        "{status}"
    );
    admin("quorumfs rm -r quorumfs-recovered");
    assert!(counts(0));
    assert!(!admin("quorumfs status").contains("quorumfs-recovered"));
}

#[test]
fn p5_new_leader_waits_for_stale_caches() {
    let sandbox = Sandbox::light("held-back-leader");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount_with(MountOptions::options("durability=fsync"));
    let other = cluster.mount();
    let file = File::create(mount.path("shared")).expect("create");
    file.write_all_at(b"old", 0).expect("write");
    file.sync_all().expect("fsync");
    fs::create_dir(mount.path("names")).expect("mkdir");
    let leader = cluster.leader();
    // The next creations are deferred under a lease from this leader, and the other mount has cached the
    // size.
    File::create(mount.path("names/first")).expect("create");
    let known = fs::metadata(other.path("shared")).expect("stat");
    assert_eq!(known.len(), 3);
    other.signal(Signal::SIGSTOP);
    cluster.signal(leader, Signal::SIGSTOP);
    File::create(mount.path("names/second")).expect("create");
    file.write_all_at(b"longer", 0).expect("write");
    file.sync_all().expect("fsync");
    other.signal(Signal::SIGCONT);
    let seen = fs::metadata(other.path("shared")).expect("stat");
    assert_eq!(seen.len(), 6, "the fsync has returned");
    cluster.signal(leader, Signal::SIGCONT);
    // A busy mount would be served until its users are done.
    drop(file);
    other.unmount();
    mount.unmount();
}

#[test]
fn p6_abandoned_fsync_still_commits() {
    const FILES: usize = 100;
    let sandbox = Sandbox::light("held-back-timeout");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount_with(MountOptions::options("durability=fsync,timeout=8"));
    let folder = mount.path("folder");
    fs::create_dir(&folder).expect("mkdir");
    let directory = File::open(&folder).expect("open");
    directory.sync_all().expect("fsync");
    let followers = cluster.followers();
    let make = |number: usize| {
        let mut file = File::create(folder.join(format!("{number}"))).expect("create");
        file.write_all(b"x").expect("write");
        file
    };
    let known = make(FILES);
    directory.sync_all().expect("fsync");
    // It gets a write lease.
    known.sync_all().expect("fsync");
    let files: Vec<File> = (0..FILES).map(make).collect();
    for slot in &followers {
        cluster.signal(*slot, Signal::SIGSTOP);
    }
    // The others may be committed by now. This close is not.
    known.write_all_at(b"y", 0).expect("write");
    drop(known);
    // The second fsync starts after all requests in flight have already exceeded the call timeout.
    for _ in 0..2 {
        let error = directory.sync_all().expect_err("there is no quorum");
        assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}");
    }
    for slot in &followers {
        cluster.signal(*slot, Signal::SIGCONT);
    }
    wait_for("the files are committed", Duration::from_secs(60), || {
        directory.sync_all().is_ok()
    });
    for file in &files {
        file.sync_all().expect("its content is there");
    }
    let other = cluster.mount();
    let sizes = (0..FILES).map(|number| {
        fs::metadata(other.path(format!("folder/{number}")))
            .expect("stat")
            .len()
    });
    assert_eq!(sizes.sum::<u64>(), FILES as u64);
    assert_eq!(
        fs::read(other.path(format!("folder/{FILES}"))).expect("read"),
        b"y"
    );
    drop((files, directory));
    other.unmount();
    mount.unmount();
}

#[test]
fn p1_detached_mount_commits_after_outage() {
    let sandbox = Sandbox::light("held-back-unmount");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mut mount = cluster.mount_with(MountOptions::options("durability=fsync"));
    let file = File::create(mount.path("file")).expect("create");
    let followers = cluster.followers();
    let signal = |signal| followers.iter().for_each(|slot| cluster.signal(*slot, signal));
    file.write_all_at(b"old", 0)
        .and_then(|()| file.sync_all())
        .expect("fsync");
    signal(Signal::SIGSTOP);
    file.write_all_at(b"new", 0).expect("write");
    umount2(mount.directory(), MntFlags::MNT_FORCE | MntFlags::MNT_DETACH).expect("umount -f -l");
    wait_for("the mount says what it waits for", HANG, || {
        mount
            .log()
            .contains("waiting for the cluster to commit pending writes")
    });
    drop(file);
    signal(Signal::SIGCONT);
    assert!(mount.wait_ended(HANG).success(), "{}", mount.log());
    let other = cluster.mount();
    assert_eq!(fs::read(other.path("file")).expect("read"), b"new");
    other.unmount();
}
