//! Sessions: which ones the cluster waits for before it frees unlinked files.

use std::fs::{self, File};
use std::io::Read as _;
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;
use quorumfs_tests::environment::{HANG, wait_for, wait_until, wait_within};
use quorumfs_tests::healing::wait_for_sessions;
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Cluster, Mount, Sandbox, Stopwatch};

/// The events in this file take a second or two on an idle machine when they work, and at least a minute when
/// they do not.
const SOON: Duration = Duration::from_secs(30);

#[track_caller]
fn wait_soon(what: &str, mut look: impl FnMut() -> bool) {
    wait_within(what, SOON, || look().then_some(()));
}

/// Inodes in use.
fn inodes(mount: &Mount) -> u64 {
    let space = statvfs(mount.directory()).expect("statvfs");
    space.files() - space.files_free()
}

#[test]
fn p8_unlinked_files_are_freed_although_a_session_holds_many() {
    const HELD: usize = 1_500;
    const FREE: usize = 2_000;
    let sandbox = Sandbox::light("unlinked");
    let cluster = Cluster::start(&sandbox);
    // Batch many changes in one command, because only their later processing is under test.
    let quick = || cluster.mount_with(MountOptions::options("durability=fsync"));
    let mount = quick();
    let other = quick();
    let before = inodes(&mount);
    let name = |n: usize| format!("held-{n}");
    for n in 0..HELD {
        fs::write(mount.path(name(n)), format!("{n}")).expect("write");
    }
    let open = |n: usize| File::open(other.path(name(n))).expect("open");
    let held: Vec<File> = (0..HELD).map(open).collect();
    for n in 0..HELD {
        fs::remove_file(mount.path(name(n))).expect("unlink");
    }
    for n in 0..FREE {
        fs::write(mount.path(format!("free-{n}")), "x").expect("write");
    }
    for n in 0..FREE {
        fs::remove_file(mount.path(format!("free-{n}"))).expect("unlink");
    }
    wait_soon("what nobody holds is freed", || {
        inodes(&mount) <= before + HELD as u64
    });
    for (n, mut file) in held.into_iter().enumerate() {
        let mut content = String::new();
        file.read_to_string(&mut content).expect("it is held");
        assert_eq!(content, format!("{n}"));
    }
    wait_soon("what was held is freed", || inodes(&mount) <= before);
    other.unmount();
    mount.unmount();
}

/// How long the leader is without a quorum. It notices the loss after 0.8 s, and checks the sessions twice a
/// second.
const ALONE: Duration = Duration::from_secs(2);

/// Kills a mount that holds unlinked files, runs `meanwhile` on the followers, and waits until the files are
/// freed. They must be freed because the leader saw the connection close, not because a minute passed without
/// a keep-alive.
fn assert_a_killed_mount_is_noticed(cluster: &Cluster, mount: &Mount, meanwhile: impl FnOnce(&[usize])) {
    let before = inodes(mount);
    let mut doomed = cluster.mount();
    let files: Vec<File> = (0..10)
        .map(|n| {
            let path = doomed.path(format!("{n}"));
            let file = File::create(&path).expect("create");
            fs::remove_file(path).expect("unlink");
            file
        })
        .collect();
    wait_for_sessions(cluster, 5);
    let (leads, others) = cluster.roles();
    let place = format!("{} ", doomed.directory().display());
    let start = Stopwatch::start();
    doomed.kill();
    meanwhile(&others);
    let (slot, ended) = wait_until("its session ends", 2 * HANG, || {
        cluster.slots().find_map(|slot| {
            let log = cluster.log(slot);
            let mut lines = log.lines().filter(|line| line.contains("session ended"));
            lines
                .find(|line| line.contains(&place))
                .map(|line| (slot, line.to_string()))
        })
    });
    eprintln!("measured: ended after {:?}", start.elapsed());
    assert_eq!(slot, leads, "another has not seen the connection end: {ended}");
    assert!(ended.contains("its process has ended"), "{ended}");
    wait_for("what it held is freed", HANG, || inodes(mount) <= before);
    wait_for_sessions(cluster, 4);
    drop(files);
}

#[test]
fn p7_killed_mount_is_not_awaited() {
    let sandbox = Sandbox::light("killed-mount");
    // Make node 1 the leader. It soon notices that no follower responds, and the others do not start an
    // election meanwhile.
    let builder = Cluster::builder(&sandbox).for_faults();
    let builder = builder.variable(2, "QUORUMFS_ELECTION_MS", "5000");
    let cluster = builder.variable(3, "QUORUMFS_ELECTION_MS", "5000").start();
    while cluster.leader() != 1 {
        cluster.restart(cluster.leader());
    }
    let mount = cluster.mount();
    wait_for_sessions(&cluster, 4);
    // The leader detects that a mount was killed.
    assert_a_killed_mount_is_noticed(&cluster, &mount, |_| {});
    // A leader that briefly loses its quorum remembers which sessions' connections have closed.
    assert_a_killed_mount_is_noticed(&cluster, &mount, |others| {
        let signal_all = |signal| others.iter().for_each(|slot| cluster.signal(*slot, signal));
        signal_all(Signal::SIGSTOP);
        std::thread::sleep(ALONE);
        signal_all(Signal::SIGCONT);
    });
    mount.unmount();
}
