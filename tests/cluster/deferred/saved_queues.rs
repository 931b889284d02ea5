//! A mount is stopped while the cluster is away. Its changes wait on the local disk for the next mount.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::PathBuf;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{HANG, earlier_binary, wait_for, workspace_directory};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::posix::{sync_directory, write_closed, write_synced};
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};
use serde_json::json;

use crate::compatibility::upgrades::PREVIOUS;
use crate::databases::fences::{fence, listed};

fn one_node(sandbox: &Sandbox) -> Cluster<'_> {
    let cluster = Cluster::builder(sandbox).nodes(1).for_faults().start();
    cluster.wait_feature_level();
    shell(&cluster.script_in(sandbox.folder(), "quorumfs settings eviction_s=5"));
    cluster
}

fn queues(sandbox: &Sandbox) -> Vec<PathBuf> {
    let entries = fs::read_dir(sandbox.path("queues")).into_iter().flatten();
    entries.map(|entry| entry.expect("list").path()).collect()
}

/// Stops a mount without waiting for its open files to be closed.
fn stop_busy(mount: &mut Mount) {
    mount.signal(Signal::SIGTERM);
    wait_for("the mount is busy", HANG, || {
        mount.log().contains("the mount is busy")
    });
    mount.signal(Signal::SIGTERM);
    assert!(mount.wait_ended(HANG).success(), "{}", mount.log());
}

/// Leaves "new" in the file `d/notes` uncommitted, and stops the mount while the node is down. Returns the
/// mount point.
fn stop_during_outage(sandbox: &Sandbox, cluster: &Cluster<'_>, mut mount: Mount) -> PathBuf {
    fs::create_dir(mount.path("d")).expect("mkdir");
    for name in ["d/first", "d/second", "d/notes"] {
        write_synced(&mount.path(name), b"old").expect("write");
        sync_directory(&mount.path("d")).expect("sync");
    }
    chown(mount.path("d/notes"), Some(1234), None).expect("chown");
    sync_directory(&mount.path("d")).expect("sync");
    let mut file = File::options()
        .write(true)
        .open(mount.path("d/notes"))
        .expect("open");
    // A first write may need the cluster.
    file.write_all(b"n").expect("write");
    cluster.signal(1, Signal::SIGSTOP);
    file.write_all(b"ew").expect("write");
    cluster.kill(1);
    stop_busy(&mut mount);
    drop(file);
    assert_eq!(queues(sandbox).len(), 1, "{}", mount.log());
    cluster.start_node(1);
    cluster.wait_ready();
    mount.directory().to_owned()
}

#[test]
fn p1_next_mount_commits_saved_queue_once() {
    let sandbox = Sandbox::light("saved-once");
    let cluster = one_node(&sandbox);
    let run = |script: &str| shell(&cluster.script_in(sandbox.folder(), script));
    let directory = stop_during_outage(&sandbox, &cluster, cluster.mount_by_default());
    for private in [sandbox.path("queues"), queues(&sandbox).remove(0)] {
        assert_eq!(
            fs::metadata(private).expect("stat").permissions().mode() & 0o777,
            0o700
        );
    }
    let shown = run("cp -a queues clone; quorumfs status 2>&1 || true");
    assert!(
        shown.contains(&format!("uncommitted changes of {}", directory.display())),
        "{shown}"
    );

    let other = cluster.mount();
    assert_eq!(queues(&sandbox).len(), 1, "it belongs to another mount point");
    let next = cluster.mount_with(MountOptions::at(&directory));
    assert_eq!(fs::read(next.path("d/notes")).expect("read"), b"new");
    assert!(queues(&sandbox).is_empty());
    next.unmount();

    write_closed(&other.path("d/notes"), b"later").expect("write");
    run("cp -a clone/* queues");
    let clone = cluster.mount_with(MountOptions::at(&directory));
    assert_eq!(
        shell(&cluster.script_in(clone.directory(), "ls; cat d/notes")),
        "d\nlater"
    );
    let shown = run("quorumfs status 2>&1 || true");
    assert!(shown.contains("a copy of it has gone on"), "{shown}");
}

#[test]
fn p1_saved_queue_of_fenced_mount_is_only_recovered() {
    let sandbox = Sandbox::light("saved-fenced");
    let cluster = one_node(&sandbox);
    let mount = cluster.mount_by_default();
    let [session, _] = listed(&cluster, &mount);
    let directory = stop_during_outage(&sandbox, &cluster, mount);
    fence(&cluster, &session, 204);
    let next = cluster.mount_with(MountOptions::at(&directory));
    let script = format!(
        "cat d/notes; quorumfs status 2>&1 | grep -q 'has fenced their mount'
        fails 'no saved queue' quorumfs-mount {0} . -o recover=/missing
        quorumfs-mount {0} . -o recover={1} >/dev/null; cat d/notes quorumfs-recovered/*/d/notes",
        cluster.members(),
        queues(&sandbox)[0].display()
    );
    assert_eq!(shell(&cluster.script_in(next.directory(), &script)), "oldoldnew");
    assert!(queues(&sandbox).is_empty());
}

#[test]
fn conflict_of_confined_mount_is_reported() {
    let sandbox = Sandbox::light("saved-confined");
    let cluster = one_node(&sandbox);
    cluster.http(1).post("/upload/team/plan", "plan").expect(&[201]);
    let fields = json!({"name": "laptop", "directory": "team", "scope": "write"});
    let token = MountToken::create(&sandbox, &cluster, fields);
    let directory = stop_during_outage(&sandbox, &cluster, token.mount(&sandbox, ""));
    let other = cluster.mount();
    write_closed(&other.path("team/d/notes"), b"theirs").expect("write");
    let options = MountOptions {
        directory: Some(directory),
        ..MountOptions::options(&format!("token-file={}", token.file.display()))
    };
    let next = Mount::start(&sandbox, "token", options);
    let script = "cat d/notes; setpriv --reuid 1234 head -c 3 quorumfs-recovered/*/d/notes";
    assert_eq!(shell(&cluster.script_in(next.directory(), script)), "theirsnew");
    cluster.wait_status(1, "/team/quorumfs-recovered");
    let metrics = cluster.http(1).get("/metrics").text();
    assert!(metrics.contains(r#""recovered_incidents":1"#), "{metrics}");
}

#[test]
fn full_local_disk_is_reported() {
    let sandbox = Sandbox::light("saved-full");
    let cluster = one_node(&sandbox);
    let disk = sandbox.small_disk("disk", 1);
    let options = MountOptions {
        variables: vec![("QUORUMFS_QUEUES".into(), disk.display().to_string())],
        ..MountOptions::by_default()
    };
    let mut mount = cluster.mount_with(options);
    let mut file = File::create(mount.path("large")).expect("create");
    file.write_all(b"first")
        .and_then(|()| file.sync_all())
        .expect("write");
    cluster.signal(1, Signal::SIGSTOP);
    file.write_all(&[7; 2 << 20]).expect("write");
    mount.signal(Signal::SIGTERM);
    wait_for("the mount logs the failure", HANG, || {
        mount.log().contains("cannot save uncommitted changes")
    });
    cluster.signal(1, Signal::SIGCONT);
    drop(file);
    assert!(mount.wait_ended(HANG).success(), "{}", mount.log());
    assert_eq!(cluster.http(1).get("/download/large").body.len(), 5 + (2 << 20));
    assert_eq!(fs::read_dir(disk).expect("list").count(), 0);
}

#[test]
fn p1_stop_keeps_every_accepted_write() {
    let sandbox = Sandbox::light("saved-busy");
    let cluster = one_node(&sandbox);
    let mut mount = cluster.mount_by_default();
    let mut file = File::create(mount.path("busy")).expect("create");
    let accepted = std::thread::scope(|scope| {
        let writer = scope.spawn(move || (0..).take_while(|_| file.write_all(b"x").is_ok()).count());
        stop_busy(&mut mount);
        writer.join().expect("the writer ends")
    });
    let next = cluster.mount_with(MountOptions::at(mount.directory()));
    let stored = fs::read(next.path("busy")).expect("read").len();
    assert!(stored >= accepted, "{stored} of {accepted} bytes");
}

#[test]
fn copy_of_moved_file_is_private() {
    let sandbox = Sandbox::light("saved-moved");
    let cluster = one_node(&sandbox);
    let directory = stop_during_outage(&sandbox, &cluster, cluster.mount_by_default());
    let other = cluster.mount();
    shell(&cluster.script_in(
        other.directory(),
        "mkdir -m 700 vault; mv d/notes vault; echo secret >vault/notes",
    ));
    let next = cluster.mount_with(MountOptions::at(&directory));
    let script = "cat quorumfs-recovered/*/d/notes; fails denied setpriv --reuid 1234 cat quorumfs-recovered/*/d/notes";
    assert_eq!(shell(&cluster.script_in(next.directory(), script)), "new");
}

/// A saved queue is stored data. This one has the format 1, and is from another cluster, which has
/// the first three bytes of `log`.
#[test]
fn saved_queue_of_first_format_opens() {
    let sandbox = Sandbox::light("saved-format");
    let cluster = one_node(&sandbox);
    let mount = cluster.mount();
    let script = format!(
        "mkdir -p ../old; cp {}/tests/cluster/deferred/queue.1 ../old/queue; quorumfs-mount {} . -o recover=../old >/dev/null
        cd quorumfs-recovered/*/*; find . -mindepth 1 -printf '%p %y %m %l\\n' | sort; cat new/text log.partial",
        workspace_directory().display(),
        cluster.members()
    );
    let expected = "./log.partial f 644 \n./new d 750 \n./new/link l 777 text\n./new/text f 640 \nrenamed\n\0\0\0ended\n";
    assert_eq!(shell(&cluster.script_in(mount.directory(), &script)), expected);
}

/// The mount of 0.6.0 wrote this one. In a directory `d` with the committed files `log` and `gone`, it
/// appended to the first, removed the second, and made `new/text` by a rename, `new/link` and `new/numbers`.
#[test]
fn saved_queue_of_0_6_0_opens() {
    let sandbox = Sandbox::light("saved-released");
    let cluster = one_node(&sandbox);
    let mount = cluster.mount();
    let queue = sandbox.make_directory("old").join("queue");
    fs::write(queue, include_bytes!("queue.0.6.0")).expect("write");
    let script = format!(
        "quorumfs-mount {} . -o recover=../old | grep -o 'log.partial (bytes [0-9-]* are missing'; test ! -e ../old
        cd quorumfs-recovered/*/*; find . -mindepth 1 -printf '%p %y %m %l\\n' | sort
        seq 2000 | cmp - new/numbers; cat new/text log.partial",
        cluster.members()
    );
    let expected = "log.partial (bytes 0-3 are missing\n./log.partial f 644 \n./new d 750 \n./new/link l 777 text\n\
        ./new/numbers f 644 \n./new/text f 640 \nrenamed\n\0\0\0\0two\n";
    assert_eq!(shell(&cluster.script_in(mount.directory(), &script)), expected);
}

#[test]
fn saved_queue_of_previous_release_is_committed() {
    let sandbox = Sandbox::light("saved-previous");
    let cluster = one_node(&sandbox);
    let previous = cluster.mount_with(MountOptions {
        program: Some(earlier_binary(PREVIOUS, "quorumfs-mount")),
        ..MountOptions::by_default()
    });
    let directory = stop_during_outage(&sandbox, &cluster, previous);
    let next = cluster.mount_with(MountOptions::at(&directory));
    assert_eq!(fs::read(next.path("d/notes")).expect("read"), b"new");
    assert!(queues(&sandbox).is_empty());
}

#[test]
fn damaged_queue_says_so_and_yields_what_is_intact() {
    let sandbox = Sandbox::light("saved-damaged");
    let cluster = one_node(&sandbox);
    let mut mount = cluster.mount_by_default();
    let mut files = ["hit", "spared"].map(|name| File::create(mount.path(name)).expect("create"));
    for file in &mut files {
        // A first write may need the cluster.
        file.write_all(b"-")
            .and_then(|()| file.sync_all())
            .expect("write");
    }
    cluster.signal(1, Signal::SIGSTOP);
    let content = [[b'a'; 4096], [b'b'; 4096], [b'c'; 4096]].concat();
    files[0].write_all(&content).expect("write");
    files[1].write_all(b"whole").expect("write");
    cluster.kill(1);
    stop_busy(&mut mount);
    drop(files);
    cluster.start_node(1);
    cluster.wait_ready();
    let queue = queues(&sandbox).remove(0);
    let mut bytes = fs::read(queue.join("queue")).expect("read");
    let at = bytes.windows(64).position(|part| part == [b'b'; 64]);
    bytes[at.expect("the data is there") + 100] ^= 1;
    fs::write(queue.join("queue"), bytes).expect("write");

    let status = cluster.script_in(sandbox.folder(), "quorumfs status 2>&1 || true");
    let shown = shell(&status);
    assert!(
        shown.contains("is damaged") && !shown.contains("commits them"),
        "{shown}"
    );
    let next = cluster.mount_with(MountOptions::at(mount.directory()));
    assert!(next.log().contains("is damaged"), "{}", next.log());
    let script = format!(
        "quorumfs-mount {} . -o recover={} | grep -o 'hit.partial (bytes [0-9-]*'
        cat hit spared quorumfs-recovered/*/spared; tr -s 'abc\\0' <$(echo quorumfs-recovered/*/hit.partial)",
        cluster.members(),
        queue.display()
    );
    let expected = "hit.partial (bytes 4097-8192\n---whole-a\0c";
    assert_eq!(shell(&cluster.script_in(next.directory(), &script)), expected);
    let shown = shell(&status);
    assert!(
        shown.contains("recovered already") && !shown.contains("recover="),
        "{shown}"
    );
}

#[test]
fn copy_of_confined_mount_is_completed_from_snapshot() {
    let sandbox = Sandbox::light("saved-snapshot");
    let cluster = one_node(&sandbox);
    cluster.http(1).post("/upload/team/plan", "plan").expect(&[201]);
    let fields = json!({"name": "laptop", "directory": "team", "scope": "write"});
    let token = MountToken::create(&sandbox, &cluster, fields);
    let mut mount = token.mount(&sandbox, "");
    write_synced(&mount.path("notes"), b"one").expect("write");
    let mut file = File::options()
        .write(true)
        .open(mount.path("notes"))
        .expect("open");
    // A first write may need the cluster.
    file.write_all(b"one ")
        .and_then(|()| file.sync_all())
        .expect("write");
    cluster.signal(1, Signal::SIGSTOP);
    file.write_all(b"two").expect("write");
    cluster.kill(1);
    stop_busy(&mut mount);
    drop(file);
    cluster.start_node(1);
    cluster.wait_ready();
    let other = cluster.mount();
    shell(&cluster.script_in(
        other.directory(),
        "mkdir .snapshots/before; sed -i s/one/ONE/ team/notes",
    ));
    let options = MountOptions {
        directory: Some(mount.directory().to_owned()),
        ..MountOptions::options(&format!("token-file={}", token.file.display()))
    };
    let next = Mount::start(&sandbox, "token", options);
    let script = "cat notes quorumfs-recovered/*/notes";
    assert_eq!(shell(&cluster.script_in(next.directory(), script)), "ONE one two");
}
