//! Programs in a mount that need real nodes: setfacl beside uploads, and PostgreSQL while the leader dies.

use std::fs;

use quorumfs_tests::environment::{Finally, HANG, tool, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::shell::run;
use quorumfs_tests::{Cluster, Sandbox, shell};

#[test]
fn replacing_upload_keeps_permissions() {
    if tool("setfacl").is_none() {
        return;
    }
    let sandbox = Sandbox::light("acl");
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount_by_default();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    // The file's ACL differs from the one that a new file would inherit.
    run("umask 077; mkdir team; echo secret >team/old
        setfacl -m u:1234:rwx,d:u:1234:rw,d:g::r,d:o::- team; setfacl -m u:1234:rw team/old");
    let before = run("getfacl -n team/old");
    for size in [10, 3_000_000] {
        cluster
            .http(1)
            .post("/upload/team/old", "x".repeat(size))
            .expect(&[201]);
        assert_eq!(run("getfacl -n team/old"), before, "{size} bytes");
    }
    mount.unmount();
}

/// How many transactions were acknowledged, as pgbench says.
fn processed(said: &str) -> u64 {
    let count = said
        .lines()
        .find_map(|line| line.strip_prefix("number of transactions actually processed: "));
    let count = count.and_then(|count| count.split('/').next()?.parse().ok());
    count.unwrap_or_else(|| panic!("no count in: {said}"))
}

/// PostgreSQL checks its on-disk data strictly, and panics when fsync fails.
#[test]
fn postgresql_does_not_notice_that_the_leader_dies() {
    let programs = fs::read_dir("/usr/lib/postgresql")
        .ok()
        .and_then(|versions| versions.flatten().map(|version| version.path().join("bin")).max())
        .expect("PostgreSQL is missing: scripts/test.sh installs it");
    let sandbox = Sandbox::heavy("pg");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount_by_default();
    let data = mount.path("data");
    let socket = sandbox.make_directory("s");
    shell(&format!(
        "mkdir '{0}'; chown postgres '{0}' '{1}'; chmod 700 '{0}'",
        data.display(),
        socket.display()
    ));
    let as_postgres = |command: &str| {
        format!(
            "cd /; PATH='{}':$PATH; export PATH PGHOST='{}'; setpriv --reuid=postgres --regid=postgres --clear-groups {command}",
            programs.display(),
            socket.display()
        )
    };
    let control = |command: &str| {
        let options = format!("-k {} -c listen_addresses=", socket.display());
        as_postgres(&format!(
            "pg_ctl -s -w -t 120 -D '{}' -l '{}/log' -o '{options}' {command}",
            data.display(),
            socket.display()
        ))
    };
    shell(&as_postgres(&format!(
        "initdb -k -A trust -D '{}' >/dev/null",
        data.display()
    )));
    shell(&control("start"));
    shell(&as_postgres("pgbench -i -q postgres 2>/dev/null >/dev/null"));
    let transactions = || -> u64 {
        let count = as_postgres("psql -Atc 'select count(*) from pgbench_history' postgres");
        shell(&count).trim().parse().expect("a number")
    };
    let leader = cluster.leader();
    let bench =
        as_postgres("sh -c 'echo $$ >$PGHOST/pgbench.pid; exec pgbench -n -c 4 -T 800 postgres' 2>&1");
    let said = std::thread::scope(|scope| {
        let working = scope.spawn(|| shell(&bench));
        // pgbench takes SIGALRM for the end of its time, and prints its report.
        let end = Finally(|| _ = run(&format!("kill -ALRM $(cat '{}/pgbench.pid')", socket.display())));
        wait_for("transactions", HANG, || transactions() > 0);
        cluster.kill(leader);
        let at_kill = transactions();
        wait_for("transactions under a new leader", HANG, || {
            working.is_finished() || transactions() > at_kill + 100
        });
        assert!(!working.is_finished(), "pgbench has ended early");
        drop(end);
        working.join().expect("pgbench")
    });
    eprintln!("measured: {said}");
    assert!(said.contains("number of failed transactions: 0"), "{said}");
    // Simulate a machine failure under load. PostgreSQL must find all data that was acknowledged as durable.
    let postmaster = shell(&format!("head -n 1 '{}/postmaster.pid'", data.display()));
    let postmaster = postmaster.trim();
    let directory = mount.directory().to_path_buf();
    let cut_short = std::thread::scope(|scope| {
        let working = scope.spawn(|| run(&as_postgres("pgbench -n -c 4 -T 120 postgres 2>&1")));
        wait_for("more transactions", HANG, || {
            transactions() > processed(&said) + 100
        });
        drop(mount);
        let output = working.join().expect("pgbench");
        String::from_utf8_lossy(&output.stdout).into_owned()
    });
    shell(&format!(
        "kill -QUIT {postmaster} 2>/dev/null || true
         while grep -qs '^State:.[^Z]' /proc/{postmaster}/status; do sleep 0.1; done"
    ));
    let mount = cluster.mount_with(MountOptions::at(&directory));
    // Their process ID may still be in use by a zombie process.
    shell(&format!(
        "rm -f '{}/postmaster.pid' '{}'/.s.PGSQL.*",
        data.display(),
        socket.display()
    ));
    shell(&control("start"));
    let acknowledged = processed(&said) + processed(&cut_short);
    let kept = transactions();
    assert!(kept >= acknowledged, "{kept} of {acknowledged} transactions");
    let balances =
        "select (select sum(delta) from pgbench_history) = (select sum(abalance) from pgbench_accounts)";
    assert_eq!(
        shell(&as_postgres(&format!("psql -Atc '{balances}' postgres"))),
        "t\n"
    );
    shell(&control("-m fast stop"));
    shell(&as_postgres(&format!(
        "pg_checksums --check -D '{}' >/dev/null",
        data.display()
    )));
    cluster.start_node(leader);
    mount.unmount();
}
