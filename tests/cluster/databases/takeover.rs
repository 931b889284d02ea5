//! Real databases move between two machines by the manual's recipe, and keep every confirmed transaction.
//!
//! A third machine runs three nodes and the network's switch. Each database is a set of shell functions:
//!
//! | Function | Effect |
//! |---|---|
//! | `create`, `start` | Start a new database, or the existing one |
//! | `load` | Run transactions until the database stops |
//! | `stored` | Print the number of transactions in the database |
//! | `confirmed` | Print the number of transactions that the ended load saw succeed |
//! | `signal` | Send a signal to the processes that have the files open |
//! | `check` | Run the database's own integrity checks |

use quorumfs_tests::Sandbox;
use quorumfs_tests::environment::binary;
use quorumfs_tests::machines::{Machine, machines};
use quorumfs_tests::shell::FAILS;

use crate::manual::examples::database_recipe;

/// The load holds a lock on the file `loading` for as long as any of its processes lives.
const COMMON: &str = r#"
export QUORUMFS_NODE=nodes:8081,nodes:8082,nodes:8083 QUORUMFS_NTP=none NO_PROXY='*' no_proxy='*'
members=nodes:3031,nodes:3032,nodes:3033
await() { until "$@"; do [ $SECONDS -lt 240 ] || { echo "timed out: $*" >&2; exit 1; }; sleep 0.2; done; }
start_node() {
    setsid quorumfs-node --slot $1 --members $members --http nodes:808$1 --data node$1 --open --insecure-plaintext >>$logs/node$1.log 2>&1 &
    echo $! >node$1.pid
}
kill_leader() {
    for slot in 1 2 3; do
        if curl -s nodes:808$slot/status | python3 -c 'import json, sys; sys.exit(json.load(sys.stdin)["role"] != "leader")'; then
            kill -9 $(cat node$slot.pid); echo $slot; return
        fi
    done
    false
}
session_of() { quorumfs mounts --all | awk -v mount=$1:/mnt/shared '$2 == mount && $3 != "-" { print $1 }' | grep .; }
signal_mount() { kill -$1 $(pgrep -o -f '^/sbin/mount.quorumfs'); }
has_stored() { [ "$(stored)" -ge $1 ]; }
start_load() { set -m; (flock 9; load) 9>loading >load.out 2>>$logs/load-$HOSTNAME.log & echo $! >load.pid; set +m; }
crash() { signal KILL || true; await flock -n loading true; }
"#;

/// Gives a machine its own fstab, mount helpers and directories for PostgreSQL, and mounts.
const MOUNT: &str = r#"
for directory in /run /dev/shm /var/log; do mount -t tmpfs -o mode=1777 none $directory; done
install -d -o postgres /run/postgresql /var/log/postgresql
for name in shared then; do install -o postgres /dev/null $logs/$name-$HOSTNAME.log; ln -s $logs/$name-$HOSTNAME.log /var/log/postgresql/$name.log; done
mkdir /run/sbin /mnt/shared
for name in mount.quorumfs umount.fuse.quorumfs; do ln -s $(command -v quorumfs-mount) /run/sbin/$name; done
mount -t overlay -o lowerdir=/run/sbin:/sbin/ none /sbin/
echo "$members /mnt/shared quorumfs log-file=$logs/mount-$HOSTNAME.log 0 0" >fstab
mount --bind fstab /etc/fstab
mount /mnt/shared
"#;

const POSTGRESQL: &str = r#"
export PATH=$(ls -dv /usr/lib/postgresql/*/bin | tail -1):$PATH PGUSER=postgres PGCTLTIMEOUT=240
sql() { psql -XqAt -c "$1"; }
# The load runs as root, so that it outlives the server's processes.
admit_root() {
    fails 'authentication failed' psql -c ''; sed -i '1i local all all trust' /mnt/shared/pg/pg_hba.conf
    runuser -u postgres -- psql -c 'select pg_reload_conf()'; await sql 'select 1'
}
create() { set_up_postgresql; admit_root; pgbench -iq; sql 'create extension amcheck'; sql checkpoint; }
start() { start_postgresql; }
load() { pgbench -n -c 3 -R 50 -T 3600; }
stored() { sql 'select count(*) from pgbench_history'; }
confirmed() { sed -n 's/^number of transactions actually processed: //p' load.out; }
# The server forks at any time, and this namespace has no other processes of its user.
signal() { while processes=$(pgrep -u postgres); do kill -$1 $processes || true; sleep 0.1; done; }
check_balances() {
    for balance in 'abalance) from pgbench_accounts' 'tbalance) from pgbench_tellers' 'bbalance) from pgbench_branches'; do
        [ "$(sql "select (select sum($balance) = sum(delta) from pgbench_history")" = t ]
    done
}
check() {
    check_balances; pg_amcheck --heapallindexed --parent-check
    runuser -u postgres -- pg_ctl stop -D /mnt/shared/pg; pg_checksums --check /mnt/shared/pg
}
"#;

/// The application connects again after an error. No connection removes the log when it closes, so all
/// machines write the same file.
const SQLITE: &str = r#"
sql() { sqlite3 -bail -cmd '.output /dev/null' -cmd '.dbconfig no_ckpt_on_close on' -cmd .output -cmd '.timeout 60000' /mnt/shared/app/db "$@"; }
create() { mkdir /mnt/shared/app; sql 'pragma journal_mode=wal; create table t(key unique, value)'; }
start() { :; }
statements() {
    echo 'pragma synchronous=full;'
    while echo "insert into t values(randomblob(16), randomblob(2000)); select 'confirmed';"; do sleep 0.02; done
}
load() { until statements | sql; do sleep 0.2; done; }
stored() { sql 'select count(*) from t'; }
confirmed() { grep -c confirmed load.out; }
signal() { kill -$1 -- -$(cat load.pid); }
check() { [ "$(sql 'pragma integrity_check')" = ok ]; }
"#;

/// The machines, in the order of their ports on the switch, which count from 1.
const NAMES: [&str; 3] = ["nodes", "a", "b"];
const NODES: usize = 0;
/// The number of transactions that shows that a load is running.
const PROGRESS: u64 = 20;

#[derive(Clone, Copy, Debug)]
enum Outage {
    CutLink,
    FrozenMount,
}

/// A cluster and two machines, the first of which has created a database.
struct Site {
    machines: [Machine; 3],
    functions: String,
    _sandbox: Sandbox,
}

impl Site {
    fn start(name: &str, database: &str) -> Site {
        let sandbox = Sandbox::heavy(name);
        let logs = sandbox.log_path("any").with_file_name("");
        let site = Site {
            machines: machines(&sandbox, &binary("quorumfs").with_file_name(""), NAMES),
            functions: format!(
                "logs={}\n{FAILS}{COMMON}{}{database}",
                logs.display(),
                database_recipe()
            ),
            _sandbox: sandbox,
        };
        site.run(NODES, "for slot in 1 2 3; do start_node $slot; done; await quorumfs status; await grep 'level was raised' $logs/node?.log");
        site.run(1, MOUNT);
        site.run(2, MOUNT);
        site.run(1, "create");
        site
    }

    #[track_caller]
    fn run(&self, machine: usize, script: &str) -> String {
        let output = self.machines[machine].run_checked(&format!("{}{script}", self.functions));
        output.trim().to_owned()
    }

    #[track_caller]
    fn number(&self, machine: usize, script: &str) -> u64 {
        self.run(machine, script).parse().expect("a number")
    }

    /// Waits until the load has stored further transactions.
    fn await_progress(&self, machine: usize) {
        self.run(
            machine,
            &format!("count=$(stored); await has_stored $((count + {PROGRESS}))"),
        );
    }

    /// Starts the load, and returns the number of transactions before it.
    fn start_load(&self, machine: usize) -> u64 {
        let before = self.number(machine, "stored; start_load");
        self.await_progress(machine);
        before
    }

    fn begin(&self, outage: Outage, machine: usize) {
        match outage {
            Outage::CutLink => self.run(NODES, &format!("ip link set port{} nomaster", machine + 1)),
            Outage::FrozenMount => self.run(machine, "signal_mount STOP"),
        };
    }

    fn end(&self, outage: Outage, machine: usize) {
        match outage {
            Outage::CutLink => self.run(NODES, &format!("ip link set port{} master switch", machine + 1)),
            Outage::FrozenMount => self.run(machine, "signal_mount CONT"),
        };
    }

    /// Checks that the database has grown by at least the transactions that the ended load on `machine` saw
    /// succeed.
    #[track_caller]
    fn assert_kept(&self, machine: usize, before: u64, after: u64) {
        let confirmed = self.number(machine, "confirmed");
        eprintln!("{before} transactions and {confirmed} confirmed ones have become {after}");
        assert!(confirmed > 0 && after >= before + confirmed);
    }

    /// Crashes the database, so that it must recover from its files, and checks it on the other machine,
    /// which has not cached them.
    fn finish(&self, machine: usize, before: u64) {
        let other = 3 - machine;
        self.run(machine, "crash; sync /mnt/shared");
        self.run(other, "start");
        self.assert_kept(machine, before, self.number(other, "stored"));
        self.run(other, "check");
    }

    /// Moves the database once for each outage. In every third round, beginning with the first, the leader
    /// dies too.
    fn move_by_recipe(&self, outages: &[Outage]) {
        let (mut old, mut new) = (1, 2);
        let mut before = self.start_load(old);
        for (round, &outage) in outages.iter().enumerate() {
            eprintln!("round {round}: {outage:?}");
            self.run(NODES, &format!("await session_of {}", NAMES[old]));
            self.begin(outage, old);
            let killed = (round % 3 == 0).then(|| self.number(NODES, "await kill_leader"));
            self.run(new, &format!("await fence {}; start", NAMES[old]));
            let taken_over = self.start_load(new);
            if let Some(slot) = killed {
                self.run(NODES, &format!("start_node {slot}"));
            }

            // Both servers run until the old mount has reached the cluster.
            self.end(outage, old);
            self.run(
                old,
                "is_fenced() { stat -f /mnt/shared 2>&1 | grep 'Permission denied'; }; await is_fenced",
            );
            self.await_progress(new);
            self.run(
                old,
                "crash; mount_again; test ! -e /mnt/shared/quorumfs-recovered",
            );
            self.assert_kept(old, before, taken_over);
            std::mem::swap(&mut old, &mut new);
            before = taken_over;
        }
        self.finish(old, before);
    }
}

/// Each machine has both kinds of outage, with and without the death of the leader.
fn twenty_outages() -> Vec<Outage> {
    [
        Outage::CutLink,
        Outage::FrozenMount,
        Outage::FrozenMount,
        Outage::CutLink,
    ]
    .repeat(5)
}

#[test]
fn postgresql_moves() {
    let site = Site::start("move-postgresql", POSTGRESQL);
    site.move_by_recipe(&[Outage::CutLink]);
    site.run(1, "start");
    let before = site.start_load(1);
    let least = before + PROGRESS;
    site.run(
        1,
        &format!("start_from_snapshot; export PGPORT=5433; has_stored {least}; check_balances"),
    );
}

#[test]
fn sqlite_moves() {
    Site::start("move-sqlite", SQLITE).move_by_recipe(&[Outage::FrozenMount]);
}

#[test]
#[ignore = "takes several minutes"]
fn postgresql_moves_20_times() {
    Site::start("moves-postgresql", POSTGRESQL).move_by_recipe(&twenty_outages());
}

#[test]
#[ignore = "takes several minutes"]
fn sqlite_moves_20_times() {
    Site::start("moves-sqlite", SQLITE).move_by_recipe(&twenty_outages());
}

/// Debian's `redis-server` is a link to this program, in a package that would also start a service.
const REDIS: &str = r#"
is_ready() { [ "$(redis-cli ping)" = PONG ]; }
create() { mkdir /mnt/shared/app; start; }
start() {
    (exec -a redis-server redis-check-rdb --dir /mnt/shared/app --appendonly yes --appendfsync always --save '') >>$logs/redis-$HOSTNAME.log 2>&1 &
    echo $! >redis.pid; await is_ready
}
# A late append would set the counter back.
load() { count=$(stored); while ((++count)) && redis-cli set count $count | grep OK; do sleep 0.02; done; }
stored() { count=$(redis-cli get count); echo ${count:-0}; }
confirmed() { grep -c OK load.out; }
signal() { kill -$1 $(cat redis.pid); }
check() { redis-check-aof /mnt/shared/app/appendonlydir/*.manifest; }
"#;

/// Kills a single process whose write is stuck in its mount, and moves it without a fence.
fn move_unfenced(name: &str, database: &str) {
    let site = Site::start(name, database);
    let before = site.start_load(1);
    let session = site.run(NODES, "await session_of a");
    // The next write must begin after the cut. If it had reached the cluster, nothing would be late.
    site.run(1, "kill -STOP -- -$(cat load.pid); sync /mnt/shared/app");
    site.begin(Outage::CutLink, 1);
    site.run(1, "kill -CONT -- -$(cat load.pid)");
    // The eviction only saves the wait for the session to expire.
    site.run(2, &format!("quorumfs mounts evict {session}"));
    site.run(1, "signal KILL");
    site.run(2, "start");
    let taken_over = site.start_load(2);
    // Further writes might cover the damage.
    site.run(2, "signal STOP");
    site.end(Outage::CutLink, 1);
    site.run(
        1,
        "await session_of a; crash; await sync /mnt/shared; await umount /mnt/shared; mount /mnt/shared",
    );
    site.assert_kept(1, before, taken_over);
    site.finish(2, taken_over);
}

#[test]
fn killed_sqlite_needs_no_fence() {
    move_unfenced("unfenced-sqlite", SQLITE);
}

#[test]
fn killed_redis_needs_no_fence() {
    move_unfenced("unfenced-redis", REDIS);
}

/// `fill DIRECTORY` leaves little room below a quota, and calls `insert` until it has failed three times.
/// `rows` counts its successes.
const FILL: &str = r#"
is_counted() { getfattr --only-values -n user.quorumfs.quota /mnt/shared/$1 | grep -v counting; }
fill() {
    quorumfs quota set $1 --bytes 1GiB; sync /mnt/shared; await is_counted $1
    quorumfs quota set $1 --bytes $(($(df -B1 --output=used /mnt/shared/$1 | tail -1) + 500000))
    rows=0 failures=0
    while [ $failures -lt 3 ]; do
        if insert; then rows=$((rows + 1)); else failures=$((failures + 1)); fi
        [ $rows -lt 200 ]
    done
    [ $rows -gt 0 ]
}
"#;

#[test]
fn sqlite_survives_a_full_quota() {
    let site = Site::start("quota-sqlite", &[SQLITE, FILL].concat());
    // One connection lasts throughout. An error skips the rest of its line.
    let script = r#"
        coproc sqlite3 /mnt/shared/app/db 2>&1
        ask() { echo "$1" >&${COPROC[1]}; read -r reply <&${COPROC[0]}; echo "$reply" >&2; [ "$reply" = "$2" ]; }
        insert() { ask "insert into t values(randomblob(16), randomblob(30000)); select 'done';" done; }
        # A transaction is confirmed as soon as its writes are accepted.
        ask "pragma synchronous=normal; select 'done';" done
        fill app >&2
        ask 'select count(*) from t;' $rows
        quorumfs quota set app --bytes 1GiB >&2
        insert
        kill -9 $(pgrep -x sqlite3); wait; sync /mnt/shared; echo $((rows + 1))
    "#;
    let rows = site.number(1, script);
    assert_eq!(site.number(2, "check; stored"), rows);
}

#[test]
fn postgresql_survives_a_full_quota() {
    let site = Site::start("quota-postgresql", &[POSTGRESQL, FILL].concat());
    // On any filesystem, the server stops if it cannot create a log segment. So it begins a new one first.
    let script = r#"
        sql 'select pg_switch_wal()'; pgbench -n -t 1; sql 'create table t(value text)'; sql checkpoint
        insert() { sql "insert into t select repeat('x', 1000) from generate_series(1, 100)"; }
        has_rows() { [ "$(sql 'select count(value) from t')" = $(($1 * 100)) ]; }
        fill pg; has_rows $rows
        # A checkpoint may fail for lack of space, but it must not find that accepted writes are lost.
        sql checkpoint || true; has_rows $rows
        quorumfs quota set pg --bytes 1GiB
        insert
        if grep PANIC /var/log/postgresql/shared.log; then exit 1; fi
        crash; start; has_rows $((rows + 1)); check
    "#;
    site.run(1, script);
}

/// A guest's disk: fio writes at depth 16, and a second machine verifies the writes that it saw succeed.
const DISK: &str = r#"
create() { mkdir /mnt/shared/vms; truncate -s 16M /mnt/shared/vms/raw; qemu-img create -q -f qcow2 /mnt/shared/vms/qcow2 64M; }
guest() {
    fio --name=guest --filename=/mnt/shared/vms/raw --size=16M --direct=1 --ioengine=libaio --iodepth=16 --rw=randwrite \
        --bssplit=4k/80:16k/15:128k/5 --verify=crc32c --verify_fatal=1 --verify_state_save=0 "$@" >&2
}
fill_qcow2() { qemu-img bench -f qcow2 -w -t none -i $1 -d 16 -c $2 -s 4k -S 68k --pattern $3 /mnt/shared/vms/qcow2 >&2; }
has_pattern() { qemu-io -r -f qcow2 -c "read -P $1 $(($2 * 68))k 4k" /mnt/shared/vms/qcow2 >&2; }
"#;

#[test]
fn images_survive_leader_kills() {
    let site = Site::start("images-kills", DISK);
    let start = r#"
        rm -f stop
        repeat() { until [ -e stop ]; do "$@" || return; done; }
        (repeat guest && touch raw.ok) >>$logs/fio.log 2>&1 & echo $! >fio.pid
        ((fill_qcow2 native 900 7 && repeat fill_qcow2 threads 900 7) && touch qcow2.ok) >>$logs/qemu.log 2>&1 &
    "#;
    site.run(1, start);
    let await_writes =
        "changed() { stat -c %y /mnt/shared/vms/$1; }; has_changed() { [ \"$(changed $1)\" != \"$2\" ]; }
        for image in raw qcow2; do await has_changed $image \"$(changed $image)\"; done";
    let restart = r#"
        # The port is free when the last thread has closed its files.
        is_gone() { ! ls /proc/$(cat node$1.pid)/task/*/fd/* >/dev/null 2>&1 && [ -z "$(ss -Hltn "sport = :303$1")" ]; }
        slot=$(await kill_leader); await is_gone $slot; start_node $slot; await quorumfs status
    "#;
    for _ in 0..2 {
        site.run(2, await_writes);
        site.run(NODES, restart);
    }
    site.run(2, await_writes);
    site.run(1, "touch stop; await test -e raw.ok; await test -e qcow2.ok");
    site.run(
        2,
        "guest --verify_only; qemu-img check /mnt/shared/vms/qcow2; has_pattern 7 0; has_pattern 7 899",
    );
}

#[test]
fn images_survive_a_full_quota() {
    let site = Site::start("images-quota", DISK);
    let script = r#"
        guest --do_verify=0 --size=8M
        quorumfs quota set vms --bytes 9MiB >&2
        if fill_qcow2 native 900 7; then exit 1; fi
        # Overwrites need no quota, although they share their commands with writes that are refused.
        guest --offset=8M --size=8M --do_verify=0 --continue_on_error=write --verify_fatal=0 || true &
        guest --size=8M --randseed=2; wait
    "#;
    site.run(1, script);
    // Status 3 stands for clusters that are allocated but unused, which a failed write may leave on any
    // filesystem.
    let check = r#"
        guest --size=8M --randseed=2 --verify_only
        qemu-img check /mnt/shared/vms/qcow2 || [ $? = 3 ]
        quorumfs quota set vms --bytes 1GiB >&2
        fill_qcow2 threads 900 9; has_pattern 9 899; qemu-img check -r leaks /mnt/shared/vms/qcow2
    "#;
    site.run(2, check);
}
