//! P5 for locks: a lock on one mount excludes other mounts until it is released, its file is closed, or its
//! process exits.

use std::fs::File;
use std::process::{Command, Stdio};
use std::time::Instant;

use quorumfs_memory::MemoryCluster;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::posix::{errno, flock, lock_range, open_to_lock};
use quorumfs_tests::process::spawn;
use quorumfs_tests::shell;
use quorumfs_tests::shell::run;

use super::{Mounting as _, TestMount};

/// Opens one file on both mounts.
fn open_on_both(mounts: &[TestMount; 2], name: &str) -> [File; 2] {
    [0, 1].map(|at| open_to_lock(&mounts[at].path(name)))
}

#[test]
fn p5_a_lock_on_one_mount_excludes_the_other() {
    const COMMANDS: [(&str, i32); 2] = [("process", libc::F_SETLK), ("open file", libc::F_OFD_SETLK)];
    let cluster = MemoryCluster::new();
    let mounts = [cluster.mount(), cluster.mount()];
    for (what, command) in COMMANDS {
        let [one, other] = open_on_both(&mounts, "ranges");
        let lock = |file: &File, kind, first, bytes| lock_range(file, command, kind, first, bytes);
        lock(&one, libc::F_WRLCK, 100, 100).expect(what);
        assert_eq!(errno(lock(&other, libc::F_RDLCK, 199, 1)), libc::EAGAIN, "{what}");
        lock(&other, libc::F_WRLCK, 200, 0).expect("behind it");
        lock(&other, libc::F_WRLCK, 0, 100).expect("before it");
        lock(&one, libc::F_UNLCK, 120, 10).expect("a part of it");
        lock(&other, libc::F_WRLCK, 120, 10).expect("the released part");
        assert_eq!(errno(lock(&one, libc::F_RDLCK, 0, 0)), libc::EAGAIN, "{what}");
        drop(one);
        wait_for("the close releases the lock", HANG, || {
            lock(&other, libc::F_WRLCK, 0, 0).is_ok()
        });
    }
    let [one, other] = open_on_both(&mounts, "whole");
    flock(&one, libc::LOCK_SH | libc::LOCK_NB).expect("a shared lock");
    flock(&other, libc::LOCK_SH | libc::LOCK_NB).expect("another");
    assert_eq!(errno(flock(&other, libc::LOCK_EX | libc::LOCK_NB)), libc::EAGAIN);
    // These locks are independent of fcntl(2) locks, as on a local filesystem.
    lock_range(&other, libc::F_SETLK, libc::F_WRLCK, 0, 0).expect("a lock of the process");
    flock(&one, libc::LOCK_UN).expect("release");
    flock(&other, libc::LOCK_EX | libc::LOCK_NB).expect("nobody else has it");
    drop((one, other));
    // A program that is killed releases its locks.
    let held = |at: &TestMount| format!("flock -n '{}' true", at.path("held").display());
    let mut command = Command::new("flock");
    command.arg(mounts[0].path("held")).args(["sleep", "600"]);
    command.stdin(Stdio::null());
    let mut holder = spawn(command).expect("flock of util-linux");
    wait_for("a program has the lock", HANG, || {
        !run(&held(&mounts[1])).status.success()
    });
    // `sleep` has the descriptor, too.
    wait_for("it has started sleep", HANG, || {
        run(&format!("pgrep -P {}", holder.id())).status.success()
    });
    shell(&format!("pkill -9 -P {0}; kill -9 {0}", holder.id()));
    holder.wait().expect("wait for it");
    wait_for("its lock is free", HANG, || {
        run(&held(&mounts[1])).status.success()
    });
    mounts.into_iter().for_each(TestMount::unmount);
}

#[test]
fn p5_flock_behaves_as_locally() {
    let cluster = MemoryCluster::new();
    let mounts = [cluster.mount(), cluster.mount()];
    // The shared lock is released first, so two processes that both upgrade do not deadlock.
    for (one, other) in [(0, 0), (0, 1)] {
        let files = [one, other].map(|at: usize| open_to_lock(&mounts[at].path("converted")));
        for file in &files {
            flock(file, libc::LOCK_SH).expect("a shared lock");
        }
        std::thread::scope(|scope| {
            for file in files {
                scope.spawn(move || flock(&file, libc::LOCK_EX).expect("alone"));
            }
        });
    }
    // An explicit unlock is visible everywhere when it returns. The unlock after a close is asynchronous.
    let mut was_released = false;
    for round in 0..200 {
        let file = open_to_lock(&mounts[round % 2].path("passed on"));
        if was_released {
            let taken = flock(&file, libc::LOCK_EX | libc::LOCK_NB);
            taken.unwrap_or_else(|error| panic!("round {round}: {error}"));
        } else {
            wait_for("the close frees the lock", HANG, || {
                flock(&file, libc::LOCK_EX | libc::LOCK_NB).is_ok()
            });
        }
        was_released = round % 3 == 0;
        if was_released {
            flock(&file, libc::LOCK_UN).expect("release");
        }
    }
    mounts.into_iter().for_each(TestMount::unmount);
}

#[test]
fn p5_lock_waits_unless_deadlocked() {
    let cluster = MemoryCluster::new();
    let mounts = [cluster.mount(), cluster.mount()];
    let firsts = open_on_both(&mounts, "first");
    let seconds = open_on_both(&mounts, "second");
    let wait = |file: &File| lock_range(file, libc::F_SETLKW, libc::F_WRLCK, 0, 0);
    wait(&firsts[0]).expect("nobody has it");
    wait(&seconds[1]).expect("nobody has it");
    let ends = std::thread::scope(|scope| {
        let crossing = [
            scope.spawn(|| wait(&seconds[0])),
            scope.spawn(|| wait(&firsts[1])),
        ];
        wait_for("one is told", HANG, || {
            crossing.iter().any(|thread| thread.is_finished())
        });
        for (at, own) in [&firsts[0], &seconds[1]].into_iter().enumerate() {
            if crossing[at].is_finished() {
                lock_range(own, libc::F_SETLK, libc::F_UNLCK, 0, 0).expect("release");
            }
        }
        crossing.map(|thread| thread.join().expect("no panic"))
    });
    let (told, others): (Vec<_>, Vec<_>) = ends.into_iter().partition(Result::is_err);
    assert_eq!((told.len(), others.len()), (1, 1));
    assert_eq!(errno(told.into_iter().next().expect("one")), libc::EDEADLK);

    for file in firsts.iter().chain(&seconds) {
        lock_range(file, libc::F_SETLK, libc::F_UNLCK, 0, 0).expect("release");
    }

    // A timer signal interrupts the wait, and so does a kill.
    let name = mounts[1].path("first").display().to_string();
    lock_range(&firsts[0], libc::F_SETLKW, libc::F_WRLCK, 0, 0).expect("nobody has it");
    let began = Instant::now();
    let ended = shell(&format!(
        "python3 - <<'END'\nimport fcntl, signal\ndef handler(*_): raise InterruptedError\n\
         signal.signal(signal.SIGALRM, handler); signal.alarm(1)\n\
         try: fcntl.lockf(open('{name}', 'r+'), fcntl.LOCK_EX)\nexcept InterruptedError: print('interrupted')\nEND"
    ));
    assert_eq!(ended.trim(), "interrupted");
    assert!(began.elapsed() < HANG, "{:?}", began.elapsed());
    let killed = run(&format!(
        "flock -o '{name}.flock' sh -c \"timeout -s KILL 1 flock '{name}.flock' true; [ \\$? = 137 ]\" && flock '{name}.flock' true"
    ));
    assert!(killed.status.success());
    drop((firsts, seconds));
    mounts.into_iter().for_each(TestMount::unmount);
}
