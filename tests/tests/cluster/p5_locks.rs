//! P5 for locks: what one mount has locked the other cannot lock, and what was written under a lock is seen under the next.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::posix::{errno, flock, lock_range};
use quorumfs_tests::process::spawn;
use quorumfs_tests::shell::run;
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};

fn open(path: &Path) -> File {
    File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .unwrap_or_else(|error| panic!("open {}: {error}", path.display()))
}

/// Opens one file on both mounts.
fn open_on_both(mounts: &[Mount; 2], name: &str) -> [File; 2] {
    [0, 1].map(|at| open(&mounts[at].path(name)))
}

#[test]
fn p5_a_lock_on_one_mount_excludes_the_other() {
    const COMMANDS: [(&str, i32); 2] = [("process", libc::F_SETLK), ("open file", libc::F_OFD_SETLK)];
    let sandbox = Sandbox::light("p5-locks");
    let cluster = Cluster::start(&sandbox);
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
    // They are apart from those of fcntl(2), as on a local filesystem.
    lock_range(&other, libc::F_SETLK, libc::F_WRLCK, 0, 0).expect("a lock of the process");
    flock(&one, libc::LOCK_UN).expect("release");
    flock(&other, libc::LOCK_EX | libc::LOCK_NB).expect("nobody else has it");
    drop((one, other));
    // A program that is killed releases its locks.
    let held = |at: &Mount| format!("flock -n '{}' true", at.path("held").display());
    let mut command = Command::new("flock");
    command.arg(mounts[0].path("held")).args(["sleep", "600"]);
    command.stdin(Stdio::null());
    let mut holder = spawn(command).expect("flock of util-linux");
    wait_for("a program has the lock", Duration::from_secs(10), || {
        !run(&held(&mounts[1])).status.success()
    });
    // `sleep` has the descriptor, too.
    wait_for("it has started sleep", HANG, || {
        run(&format!("pgrep -P {}", holder.id())).status.success()
    });
    shell(&format!("pkill -9 -P {0}; kill -9 {0}", holder.id()));
    holder.wait().expect("wait for it");
    wait_for("its lock is free", Duration::from_secs(10), || {
        run(&held(&mounts[1])).status.success()
    });
    mounts.into_iter().for_each(Mount::unmount);
}

#[test]
fn p5_flock_converts_and_ends_with_close_as_on_a_local_filesystem() {
    let sandbox = Sandbox::light("p5-flock");
    let cluster = Cluster::start(&sandbox);
    let mounts = [cluster.mount(), cluster.mount()];
    // The shared lock is given up first, so two programs that want more do not wait for each other.
    for (one, other) in [(0, 0), (0, 1)] {
        let files = [one, other].map(|at: usize| open(&mounts[at].path("converted")));
        for file in &files {
            flock(file, libc::LOCK_SH).expect("a shared lock");
        }
        std::thread::scope(|scope| {
            for file in files {
                scope.spawn(move || flock(&file, libc::LOCK_EX).expect("alone"));
            }
        });
    }
    // A release is known to all when it returns. That of a close follows at the pace of the machine.
    let mut was_released = false;
    for round in 0..200 {
        let file = open(&mounts[round % 2].path("passed on"));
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
    mounts.into_iter().for_each(Mount::unmount);
}

#[test]
fn p5_a_program_waits_for_the_lock_of_another_mount_unless_that_waits_for_it() {
    let sandbox = Sandbox::light("p5-lock-waits");
    let cluster = Cluster::start(&sandbox);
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
        wait_for("one is told", Duration::from_secs(20), || {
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

    // A timer of the program ends its wait, and so does a kill.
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
    mounts.into_iter().for_each(Mount::unmount);
}

#[test]
fn p5_locks_outlast_the_leader_and_end_with_their_mount() {
    let sandbox = Sandbox::light("p5-lock-failover");
    let cluster = Cluster::start_for_faults(&sandbox);
    let [one, other] = [cluster.mount(), cluster.mount()];
    let mut one = one;
    let files = ["alone", "shared"].map(|name| (open(&one.path(name)), open(&other.path(name))));
    let try_lock = |file: &File| lock_range(file, libc::F_OFD_SETLK, libc::F_WRLCK, 0, 10);
    for (held, _) in &files {
        try_lock(held).expect("nobody has it");
    }
    // The cluster knows this one, and only the mount knows the other.
    assert_eq!(errno(try_lock(&files[1].1)), libc::EAGAIN);
    cluster.restart(cluster.leader());
    for (_, wanted) in &files {
        assert_eq!(errno(try_lock(wanted)), libc::EAGAIN);
    }
    one.kill();
    for (_, wanted) in &files {
        lock_range(wanted, libc::F_OFD_SETLKW, libc::F_WRLCK, 0, 10).expect("its locks ended");
    }
    drop(files);
    other.unmount();
}

/// Inserts `ROWS` rows into a database, each in a transaction of its own. The last quarter waits for a file `go` beside the script.
const INSERT: &str = "import os, sqlite3, sys, time\n\
    name, who, rows = sys.argv[1], sys.argv[2], int(sys.argv[3])\n\
    for row in range(rows):\n\
    \x20   while row == rows * 3 // 4 and not os.path.exists(os.path.join(sys.path[0], 'go')): time.sleep(0.01)\n\
    \x20   db = sqlite3.connect(name, timeout=600)\n\
    \x20   with db: db.execute('insert into t values (?, ?)', (who, row))\n\
    \x20   db.close()\n";

#[test]
fn p5_sqlite_on_two_mounts_loses_no_row_while_leaders_are_killed() {
    const ROWS: usize = 40;
    let sandbox = Sandbox::light("p5-sqlite");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mounts = [cluster.mount(), cluster.mount()];
    let script = sandbox.path("insert.py");
    fs::write(&script, INSERT).expect("write the script");
    let database = |mount: &Mount| mount.path("rows.db").display().to_string();
    let ask = |mount: &Mount, statement: &str| {
        let name = database(mount);
        shell(&format!(
            "python3 -c \"import sqlite3; print(*sqlite3.connect('{name}', timeout=600).execute('{statement}').fetchone())\""
        ))
    };
    shell(&format!(
        "python3 -c \"import sqlite3; sqlite3.connect('{}').executescript('create table t (who, row)')\"",
        database(&mounts[0])
    ));
    std::thread::scope(|scope| {
        let insert = |at: usize| {
            let (script, name) = (script.display(), database(&mounts[at]));
            shell(&format!("python3 {script} '{name}' {at} {ROWS}"))
        };
        let inserting = [0, 1].map(|at| scope.spawn(move || insert(at)));
        let count = || {
            ask(&mounts[1], "select count(*) from t")
                .trim()
                .parse::<usize>()
                .expect("a number")
        };
        wait_for("half of the rows are there", Duration::from_secs(120), || {
            count() >= ROWS
        });
        let leader = cluster.leader();
        fs::write(sandbox.path("go"), "").expect("let them go on");
        cluster.restart(leader);
        for program in inserting {
            program.join().expect("every row is acknowledged");
        }
    });
    for mount in &mounts {
        assert_eq!(
            ask(mount, "select count(*), count(distinct who || row) from t").trim(),
            format!("{0} {0}", 2 * ROWS)
        );
        assert_eq!(ask(mount, "pragma integrity_check").trim(), "ok");
    }
    mounts.into_iter().for_each(Mount::unmount);
}
