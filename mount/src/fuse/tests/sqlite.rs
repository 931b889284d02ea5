//! An SQLite database in WAL mode is used on one mount at a time, and can move.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use quorumfs_memory::Connection;
use quorumfs_tests::posix::{errno, lock_range, open_to_lock};
use quorumfs_tests::process::spawn;

use super::*;

/// Prints the first value or the error of each statement.
const SHELL: &str = "
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], timeout=0, isolation_level=None)
while statement := sys.stdin.readline():
    try:
        rows = connection.execute(statement).fetchall()
        print(rows[0][0] if rows else '', flush=True)
    except sqlite3.Error as error:
        print(error, flush=True)
connection.close()
";
const INSERT: &str = "insert into t values (randomblob(9000))";

/// A process with a connection to the database.
struct Sqlite(Child);

impl Sqlite {
    fn open(mount: &TestMount) -> Sqlite {
        let mut command = Command::new("python3");
        command.args(["-c", SHELL]).arg(mount.path("db"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Sqlite(spawn(command).unwrap())
    }

    #[track_caller]
    fn expect(&mut self, statement: &str, expected: &str) {
        writeln!(self.0.stdin.as_mut().unwrap(), "{statement}").unwrap();
        let mut lines = BufReader::new(self.0.stdout.as_mut().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), expected, "{statement}");
    }

    fn close(&mut self) {
        // Waiting closes the standard input.
        self.0.wait().unwrap();
    }
}

#[test]
fn wal_database_has_one_host() {
    let cluster = MemoryCluster::new();
    let mounts = [mount(&cluster, 1), mount(&cluster, 2)];
    let mut host = Sqlite::open(&mounts[0]);
    host.expect("pragma journal_mode=wal", "wal");
    host.expect("create table t (data)", "");
    for (round, end) in ["close", "kill", "eviction"].into_iter().enumerate() {
        let mut neighbor = Sqlite::open(&mounts[round % 2]);
        neighbor.expect(INSERT, "");
        neighbor.close();
        let mut next = Sqlite::open(&mounts[1 - round % 2]);
        next.expect(INSERT, "database is locked");
        host.expect(INSERT, "");
        match end {
            "eviction" => cluster.end_session(1),
            "kill" => {
                host.0.kill().unwrap();
                host.close();
            }
            _ => host.close(),
        }
        next.expect("select count(*) from t", &(2 * round + 2).to_string());
        next.expect("pragma integrity_check", "ok");
        if end == "eviction" {
            Connection::of(mounts[0].filesystem.cluster()).renew(3);
            host.0.kill().unwrap();
            host.close();
        }
        host = next;
    }
    host.expect(INSERT, "");
    host.close();
}

#[test]
fn host_lock_lasts_until_last_user() {
    let cluster = MemoryCluster::new();
    let one = cluster.mount();
    let other = cluster.mount();
    let lock = |file: &File, kind| lock_range(file, libc::F_OFD_SETLK, kind, 128, 1);
    for file in &[&one, &other].map(|mount| open_to_lock(&mount.path("ordinary"))) {
        lock(file, libc::F_RDLCK).unwrap();
    }
    let [first, second, rival] = [&one, &one, &other].map(|mount| open_to_lock(&mount.path("db-shm")));
    let log = open_to_lock(&one.path("db-wal"));
    lock(&first, libc::F_RDLCK).unwrap();
    lock(&second, libc::F_RDLCK).unwrap();
    lock_range(&first, libc::F_OFD_SETLK, libc::F_WRLCK, 200, 0).expect("the host lock is out of reach");
    for user in [&first, &second] {
        assert_eq!(errno(lock(&rival, libc::F_RDLCK)), libc::EAGAIN);
        (&log).write_all(b"row").unwrap();
        lock(user, libc::F_UNLCK).unwrap();
    }
    lock(&rival, libc::F_RDLCK).unwrap();
    assert_eq!(fs::read(other.path("db-wal")).unwrap(), b"rowrow");
    assert_eq!(errno(lock(&first, libc::F_RDLCK)), libc::EAGAIN);
}
