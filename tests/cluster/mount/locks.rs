//! P5 for locks while leaders and mounts crash: locks stay exclusive, and each holder sees the writes of the
//! previous one.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::posix::{errno, lock_range, open_to_lock};
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};

#[test]
fn p5_locks_outlast_the_leader_and_end_with_their_mount() {
    let sandbox = Sandbox::light("p5-lock-failover");
    let cluster = Cluster::start_for_faults(&sandbox);
    let [one, other] = [cluster.mount_by_default(), cluster.mount_by_default()];
    let mut one = one;
    let files =
        ["alone", "shared"].map(|name| (open_to_lock(&one.path(name)), open_to_lock(&other.path(name))));
    let try_lock = |file: &File| lock_range(file, libc::F_OFD_SETLK, libc::F_WRLCK, 0, 10);
    for (held, _) in &files {
        try_lock(held).expect("nobody has it");
    }
    // The cluster knows about this lock, whereas only the mount knows about the other.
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

#[test]
fn lock_timeout_ends_only_silent_mounts() {
    let sandbox = Sandbox::light("lock-timeout");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    cluster.wait_feature_level();
    // Both are shorter than the interval of keep-alives.
    shell(&cluster.script_in(
        sandbox.folder(),
        "quorumfs settings eviction_s=4 lock_timeout_s=4",
    ));
    let [idle, silent, other] = [(); 3].map(|()| cluster.mount_by_default());
    let try_lock = |file: &File| lock_range(file, libc::F_OFD_SETLK, libc::F_WRLCK, 0, 10);
    let hold = |mount: &Mount, name| {
        let held = open_to_lock(&mount.path(name));
        let wanted = open_to_lock(&other.path(name));
        try_lock(&held).expect("nobody has it");
        assert_eq!(errno(try_lock(&wanted)), libc::EAGAIN);
        (held, wanted)
    };
    let kept = hold(&idle, "kept");
    let taken = hold(&silent, "taken");
    silent.signal(Signal::SIGSTOP);
    wait_for("the lock is free", Duration::from_secs(45), || {
        try_lock(&taken.1).is_ok()
    });
    assert_eq!(errno(try_lock(&kept.1)), libc::EAGAIN);
    silent.signal(Signal::SIGCONT);
    let late = taken.0.write_all_at(b"late", 0).and_then(|()| taken.0.sync_all());
    assert_eq!(late.map_err(|error| error.raw_os_error()), Err(Some(libc::EIO)));
    assert_eq!(fs::read(other.path("taken")).expect("read"), b"");

    let dormant = hold(&silent, "dormant");
    let ended = || cluster.log(1).matches("session ended").count();
    assert_eq!(ended(), 1);
    drop(taken);
    silent.signal(Signal::SIGSTOP);
    wait_for("the session has expired again", Duration::from_secs(45), || {
        ended() == 2
    });
    silent.signal(Signal::SIGCONT);
    dormant.0.write_all_at(b"mine", 0).expect("write");
    dormant.0.sync_all().expect("the lock was reclaimed");
    assert_eq!(errno(try_lock(&dormant.1)), libc::EAGAIN);
}

/// Inserts `ROWS` rows into a database, each in a transaction of its own. The last quarter waits for a file
/// `go` beside the script.
const INSERT: &str = "import os, sqlite3, sys, time\n\
    name, who, rows = sys.argv[1], sys.argv[2], int(sys.argv[3])\n\
    for row in range(rows):\n\
    \x20   while row == rows * 3 // 4 and not os.path.exists(os.path.join(sys.path[0], 'go')): time.sleep(0.01)\n\
    \x20   db = sqlite3.connect(name, timeout=600)\n\
    \x20   with db: db.execute('insert into t values (?, ?)', (who, row))\n\
    \x20   db.close()\n";

#[test]
fn p5_sqlite_survives_leader_kills() {
    const ROWS: usize = 40;
    let sandbox = Sandbox::light("p5-sqlite");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mounts = [cluster.mount_by_default(), cluster.mount_by_default()];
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
            let script = script.display();
            let name = database(&mounts[at]);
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
