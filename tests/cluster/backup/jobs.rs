//! Backup jobs: their commands, their token and their snapshots. `notifications` tests the alarm's way to the
//! webhook.

use std::fs;

use quorumfs_proto::codec;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::{Cluster, Sandbox, shell};
use serde_json::{Value, json};

/// Runs `script` in the sandbox as an administrator, and returns its output. `set_up NAME DIR OPTION…` adds
/// and initializes a job.
fn run(sandbox: &Sandbox, cluster: &Cluster<'_>, script: &str) -> String {
    let token = cluster.data_directory(1).join("admin-token");
    let prelude = r#"exec 2>&1; export QUORUMFS_BACKUP_STATE="$PWD/state"
        set_up() { name=$1 dir=$2; shift 2; quorumfs backup add $name "$@" >$name.invitation; quorumfs backup init $dir <$name.invitation; }"#;
    let credential = format!(
        "! test -e '{0}' || export QUORUMFS_TOKEN_FILE='{0}'",
        token.display()
    );
    shell(&cluster.script_in(sandbox.folder(), &format!("{prelude}\n{credential}\n{script}")))
}

fn job(cluster: &Cluster<'_>, name: &str) -> Value {
    cluster
        .http(1)
        .get(&format!("/backups/{name}"))
        .expect(&[200])
        .json::<Value>()["job"]
        .take()
}

fn manual_snapshots(cluster: &Cluster<'_>) -> Vec<Value> {
    let all: Value = cluster.http(1).get("/snapshots").json();
    let manual = all["snapshots"]
        .as_array()
        .expect("a list")
        .iter()
        .filter(|one| one["kind"] == "manual");
    manual.map(|one| one["name"].clone()).collect()
}

fn rename_team(cluster: &Cluster<'_>) {
    cluster
        .http(1)
        .ask_with("MOVE", "/dav/team", &[("destination", "/dav/archive")], "")
        .expect(&[201]);
}

#[test]
fn job_token_only_reads_its_directory() {
    let sandbox = Sandbox::light("job-token");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let run = |script: &str| run(&sandbox, &cluster, script);
    run("echo inside | quorumfs put - team/file; echo outside | quorumfs put - other/secret
        quorumfs snapshot create kept; set_up vault vault --directory team; set_up second second
        quorumfs backup run vault; test $(ls vault/latest/files) = file; ! grep -ra -e secret -e outside -e qfs_ vault || exit 1
        fails 'with --allow-mount' quorumfs backup run vault -- true");
    let stored: Value =
        serde_json::from_slice(&fs::read(sandbox.path("state/vault/job.json")).expect("read")).expect("JSON");
    let token = stored["access"]["token"].as_str().expect("a token");
    let client = cluster.http(1).clone().without_token();
    let status = |method: &str, path: &str| {
        client
            .ask_with(method, path, &[("authorization", &format!("Bearer {token}"))], "")
            .status
    };

    let document: Value = client.get("/openapi.json").json();
    let mut permitted = Vec::new();
    for (route, operations) in document["paths"].as_object().expect("paths") {
        let name = if route.starts_with("/backups") {
            "vault"
        } else {
            "kept"
        };
        let path = route
            .replace("{name}", name)
            .replace("{path}", "team/file")
            .replace(['{', '}'], "");
        for (method, operation) in operations.as_object().expect("operations") {
            let needs_token =
                operation["responses"]["403"]["description"] == "The token does not permit this request";
            if needs_token && status(&method.to_uppercase(), &path) != 403 {
                permitted.push(format!("{method} {path}"));
            }
        }
    }
    permitted.sort();
    let expected = [
        "get /backups/vault",
        "get /snapshots/kept",
        "get /snapshots/kept/listing",
        "post /backups/vault/begin",
        "post /backups/vault/finish",
        "post /backups/vault/verification",
        "post /snapshots/kept/fetch",
    ];
    assert_eq!(permitted, expected);
    for (method, path) in [
        ("POST", "/backups/second/begin"),
        ("PUT", "/upload/team/file"),
        ("PUT", "/dav/team/file"),
    ] {
        assert_eq!(status(method, path), 403, "{path}");
    }
    assert_eq!(status("GET", "/s3-credentials"), 401);
    let id = token.split('_').nth(1).expect("an ID");
    run(&format!(
        "test $(quorumfs get team/file) = inside; quorumfs token list | grep '{id}.*backup'
        fails 'backup remove vault' quorumfs token revoke {id}
        quorumfs backup remove vault; test ! -e state/vault; test -e vault/latest/files/file"
    ));
    assert_eq!(status("GET", "/snapshots/kept/listing"), 401);
    assert_eq!(manual_snapshots(&cluster), ["kept"]);
}

#[test]
fn job_survives_absent_disk_and_lost_node() {
    let sandbox = Sandbox::light("job-nights");
    let cluster = Cluster::builder(&sandbox).founders(1).for_faults().start();
    let run = |script: &str| run(&sandbox, &cluster, script);
    let said = run("echo one | quorumfs put - file; set_up vault disk; quorumfs backup init --job vault --keep 2 --no-timer
        for check in 1 2; do quorumfs backup run vault --if-due; done; test $(ls -d disk/2* | wc -l) = 1
        mv disk away; fails 'not mounted' quorumfs backup run vault; test ! -e disk
        mkdir disk; fails 'not mounted' quorumfs backup run vault; rmdir disk");
    assert!(said.contains("backup run vault --if-due"), "no cron line: {said}");
    let failed = job(&cluster, "vault");
    assert!(
        failed["last_error"]
            .as_str()
            .is_some_and(|text| text.contains("not mounted")),
        "{failed}"
    );
    assert_eq!(manual_snapshots(&cluster), [failed["base"].clone()]);

    // The cluster grows, a second disk takes its turn, and the only node of the invitation fails.
    [2, 3].into_iter().for_each(|slot| cluster.start_node(slot));
    cluster.wait_voters(&[1, 2, 3], HANG);
    run(
        "quorumfs backup init spare --job vault; echo two | quorumfs put - file; quorumfs backup run vault
        test $(cat spare/latest/files/file) = two; mv spare spare-away; mv away disk",
    );
    cluster.kill(1);
    cluster.wait_ready();
    run(
        "quorumfs backup run vault; quorumfs backup run vault; quorumfs backup verify vault
        test $(cat disk/latest/files/file) = two; test $(ls -d disk/2* | wc -l) = 2
        quorumfs backup restore vault copy --only file; test $(cat copy) = two",
    );
    cluster.start_node(1);
    cluster.wait_ready();
    let healed = job(&cluster, "vault");
    assert!(
        healed["last_error"].is_null() && healed["last_verification"].is_string(),
        "{healed}"
    );
    assert_eq!(manual_snapshots(&cluster), [healed["base"].clone()]);
}

#[test]
fn new_cluster_needs_consent() {
    let sandbox = Sandbox::light("job-consent");
    let [old, new] = ["old", "new"].map(|name| Cluster::builder(&sandbox).nodes(1).name(name).start());
    run(
        &sandbox,
        &old,
        "echo kept | quorumfs put - team/file; quorumfs quota set team --bytes 1GiB
        quorumfs snapshot send $(quorumfs snapshot create) --to disk; inode=$(stat -c %i disk/files/team/file)
        set_up vault disk; quorumfs backup run vault; test $(stat -c %i disk/latest/files/team/file) = $inode",
    );
    run(
        &sandbox,
        &new,
        "quorumfs backup add vault >invitation; fails 'another filesystem' quorumfs backup init elsewhere <invitation
        rm -r state; fails 'another filesystem' quorumfs backup init disk <invitation
        quorumfs backup restore disk; test $(quorumfs get team/file) = kept; quorumfs quota get team | grep '1.0 GiB'
        quorumfs backup restore disk --only team/file --to new/place; test $(quorumfs get new/place) = kept
        ! quorumfs token list | grep restore || exit 1
        quorumfs backup init disk --accept-other-filesystem <invitation; quorumfs backup run vault
        test -e disk/latest/files/new/place; test $(ls -d disk/2* | wc -l) = 3",
    );
}

#[test]
fn program_reads_snapshot_and_reports_result() {
    let sandbox = Sandbox::light("job-program");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let run = |script: &str| run(&sandbox, &cluster, script);
    run(
        r#"echo one | quorumfs put - team/file; echo other | quorumfs put - other
        quorumfs backup add cloud --directory team --allow-mount | quorumfs backup init -- sh -c 'exit 3'
        fails 'exit status: 3' quorumfs backup run cloud; quorumfs backup list | grep 'never.*exit status: 3'
        fails 'cannot run' quorumfs backup run cloud -- no-such-program
        fails 'was deleted' quorumfs backup run cloud -- sh -c 'quorumfs snapshot delete $QUORUMFS_SNAPSHOT'
        ! quorumfs backup run cloud -- sh -c 'kill -9 $PPID' || exit 1"#,
    );
    let killed = job(&cluster, "cloud");
    assert!(killed["last_success"].is_null(), "{killed}");
    assert_eq!(manual_snapshots(&cluster), [killed["pending"].clone()]);
    run(r#"quorumfs --json snapshot list | grep 'a backup is running'
        quorumfs backup run cloud -- sh -ec 'echo two | quorumfs put - /team/file; test "$(ls -A) $(cat file)" = "file one"; ! touch new'
        test "$(ls state/cloud)" = job.json"#);
    assert!(job(&cluster, "cloud")["last_success"].is_string());
    assert!(manual_snapshots(&cluster).is_empty());
}

#[test]
fn job_cannot_read_earlier_directory() {
    let sandbox = Sandbox::light("job-tenant");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let run = |script: &str| run(&sandbox, &cluster, script);
    run("echo old | quorumfs put - team/secret; quorumfs snapshot create early");
    rename_team(&cluster);
    run(
        r#"echo new | quorumfs put - team/file; set_up vault disk --directory team; quorumfs snapshot create late
        grep -o 'qfs_[^"]*' state/vault/job.json >token; export QUORUMFS_TOKEN_FILE=token
        quorumfs snapshot send late --to late; fails team quorumfs snapshot send early --to early; test ! -e early/files/secret"#,
    );
}

#[test]
fn open_node_honours_job_directory() {
    let sandbox = Sandbox::light("job-open");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    run(
        &sandbox,
        &cluster,
        "echo inside | quorumfs put - team/file; echo outside | quorumfs put - other
        set_up vault disk --directory team; quorumfs backup run vault; test $(ls disk/latest/files) = file
        quorumfs backup remove vault --state elsewhere; quorumfs backup add vault
        fails 'does not know the job' quorumfs backup run vault",
    );
}

#[test]
fn program_fails_on_excluded_directory() {
    let sandbox = Sandbox::light("job-excluded");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    run(
        &sandbox,
        &cluster,
        "echo one | quorumfs put - scratch/file; quorumfs snapshot exclude scratch
        quorumfs backup add part --directory scratch --allow-mount | quorumfs backup init -- true
        fails excluded quorumfs backup run part
        quorumfs backup add all | quorumfs backup init -- true; quorumfs backup run all 2>log; grep 'scratch is excluded' log",
    );
}

#[test]
fn program_follows_replaced_directory() {
    let sandbox = Sandbox::light("job-replaced");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let run = |script: &str| run(&sandbox, &cluster, script);
    run("echo one | quorumfs put - team/old
        quorumfs backup add cloud --directory team --allow-mount | quorumfs backup init -- test -e new
        ! quorumfs backup run cloud -- sh -c 'kill -9 $PPID' || exit 1");
    rename_team(&cluster);
    run("echo two | quorumfs put - team/new; quorumfs backup run cloud");
}

#[test]
fn job_refuses_its_own_filesystem() {
    let sandbox = Sandbox::light("job-self");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let script = format!(
        "set_up vault '{}'; fails 'inside the filesystem' quorumfs backup run vault",
        mount.path("disk").display()
    );
    run(&sandbox, &cluster, &script);
}

#[test]
fn killed_restore_leaves_no_mount() {
    let sandbox = Sandbox::light("job-killed");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    run(
        &sandbox,
        &cluster,
        r#"head -c 50M /dev/urandom | quorumfs put - file; set_up vault disk; quorumfs backup run vault
        quorumfs backup restore disk --to copy &
        until grep -q "$PWD/state" /proc/mounts; do kill -0 $!; done; kill -9 $!"#,
    );
    wait_for("the mount point is gone", HANG, || {
        fs::read_dir(sandbox.path("state")).expect("list").count() == 1
    });
}

#[test]
fn fetch_request_is_limited() {
    let sandbox = Sandbox::light("job-fetch");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    run(&sandbox, &cluster, "quorumfs snapshot create kept");
    for (wants, names, status) in [(2048, 0, 200), (1, 2048, 200), (5000, 0, 400), (1, 5000, 400)] {
        // A want has a path, `Has::Nothing` and `only_compare`.
        let body = codec::encode(&vec![(vec!["a"; names], 0_u8, false); wants]);
        cluster
            .http(1)
            .post("/snapshots/kept/fetch", body.to_vec())
            .expect(&[status]);
    }
}

#[test]
fn base_gives_way_when_space_is_short() {
    let sandbox = Sandbox::light("job-space");
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .data_directory(1, sandbox.small_disk("ssd", 256))
        .start();
    let status: Value = cluster.http(1).get("/status").json();
    let bytes = status["cluster_space"]["available_bytes"]
        .as_u64()
        .expect("a number")
        / 100
        * 60;
    let run = |script: &str| run(&sandbox, &cluster, script);
    let fill = format!("head -c {bytes} /dev/urandom | quorumfs put - image");
    run(&format!("quorumfs backup add vault; {fill}"));
    for (action, body) in [
        ("begin", json!({"run": 1, "contact_secret": ""})),
        ("finish", json!({"run": 1, "stored": true})),
    ] {
        cluster
            .http(1)
            .post(&format!("/backups/vault/{action}"), body.to_string())
            .expect(&[200, 204]);
    }
    assert!(job(&cluster, "vault")["base"].is_string());
    run(&format!("quorumfs rm image; {fill}"));
    wait_for("the base is gone", HANG, || {
        job(&cluster, "vault")["base"].is_null()
    });
}

#[test]
fn bad_job_input_is_explained() {
    let sandbox = Sandbox::light("job-input");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    run(
        &sandbox,
        &cluster,
        include_str!("jobs/bad_job_input_is_explained.sh"),
    );
}

#[test]
fn deletion_spares_first_generation() {
    let sandbox = Sandbox::light("job-tiers");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    run(
        &sandbox,
        &cluster,
        include_str!("jobs/deletion_spares_first_generation.sh"),
    );
}

#[test]
fn full_disk_is_left_usable() {
    let sandbox = Sandbox::light("job-full");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let script = format!(
        "mkdir '{0}'; ln -s '{0}' usb; set_up vault usb/vault; night() {{ head -c 6M /dev/urandom | quorumfs put - image; }}
        for number in 1 2; do night; quorumfs backup run vault; done
        night; fails 'backup prune' quorumfs backup run vault; test ! -e usb/vault/.incoming
        quorumfs backup init --job vault --keep 1 --no-timer; quorumfs backup run vault
        fails accept-system-disk quorumfs backup init /no-such-disk/vault --job vault --no-timer",
        sandbox.small_disk("small", 16).display()
    );
    run(&sandbox, &cluster, &script);
}

#[test]
fn corruption_is_a_lasting_problem() {
    let sandbox = Sandbox::light("job-rot");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    run(
        &sandbox,
        &cluster,
        r#"alarms() { test $(quorumfs --json status | grep -c backup_corrupt) = $1; }
        echo one | quorumfs put - file; set_up vault disk; quorumfs backup run vault; quorumfs backup run vault; alarms 0
        echo rot >>disk/latest/files/file; quorumfs backup run vault; alarms 1
        quorumfs backup run vault; quorumfs backup verify vault; alarms 1
        set -- $(quorumfs backup list vault | grep corrupt | grep -o '^ *2[^ ]*'); test $# = 2
        quorumfs backup prune vault --generation $2; alarms 1; quorumfs backup prune vault --generation $1; alarms 0
        echo rot >>disk/latest/files/file; fails corrupt quorumfs backup verify vault --acknowledge; alarms 1
        quorumfs backup run vault; quorumfs backup verify vault --acknowledge; alarms 0
        truncate -s -1 disk/latest/manifest; quorumfs backup run vault; alarms 1"#,
    );
}

#[test]
fn generation_records_its_omissions() {
    let sandbox = Sandbox::light("job-omissions");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let run = |script: &str| run(&sandbox, &cluster, script);
    run("echo one | quorumfs put - team/db/part/table; echo secret | quorumfs put - other/secret
        set_up vault disk; quorumfs backup run vault; quorumfs snapshot exclude team/db; quorumfs backup run vault");
    rename_team(&cluster);
    run("quorumfs backup run vault; test disk/latest/files/archive/db/part/table -ef $(ls -d disk/2* | head -1)/files/team/db/part/table
        quorumfs backup list vault | grep 'archive/db .* from 2'; quorumfs backup verify vault 2>&1 | grep 'archive/db .* from 2'
        quorumfs snapshot create kept; quorumfs snapshot purge other/secret --yes; quorumfs snapshot send kept --to plain
        fails 'being updated' flock plain quorumfs backup verify plain; flock -s plain quorumfs backup verify plain
        fails 'is reading it' flock -s plain quorumfs snapshot send kept --to plain");
    let all: Value = serde_json::from_str(&run("quorumfs --json backup list vault")).expect("JSON");
    assert_eq!(
        all[2]["omissions"]["excluded"],
        json!([{"path": "archive/db", "contents": {"from": all[0]["time"]}}])
    );
    let plain: Value = serde_json::from_str(&run("cat plain/snapshot.json")).expect("JSON");
    let excluded = json!([{"path": "archive/db", "contents": "empty"}]);
    assert_eq!(
        plain["pulled"]["omissions"],
        json!({"excluded": excluded, "paths": ["other/secret"], "is_exhaustive": true})
    );
}

#[test]
fn restore_keeps_newer_settings() {
    let sandbox = Sandbox::light("backup-newer-settings");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    run(
        &sandbox,
        &cluster,
        "echo kept | quorumfs put - team/file; quorumfs quota set team --bytes 1GiB; set_up vault disk; quorumfs backup run vault
        quorumfs rm team/file; quorumfs quota set team --bytes 2GiB
        quorumfs backup restore disk; test $(quorumfs get team/file) = kept; quorumfs quota get team | grep '2.0 GiB'
        quorumfs backup restore disk --overwrite | grep 'Kept the quota of /team: bytes=2147483648 (in the backup: bytes=1073741824)'
        quorumfs quota get team | grep '2.0 GiB'
        quorumfs snapshot schedule --days 365; quorumfs rm -r team
        quorumfs backup restore disk --dry-run | grep '^set  *quota of /team'
        quorumfs backup restore disk | grep 'Kept the snapshot schedule'
        quorumfs quota get team | grep '1.0 GiB'; quorumfs snapshot schedule | grep 365",
    );
}
