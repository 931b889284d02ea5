//! A node's metrics, its trade-off report and its API description.

use quorumfs_proto::SymlinkTarget;
use quorumfs_proto::command::{NewInode, NewKind};
use quorumfs_tests::Cluster;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::latency::assert_in_order;
use serde_json::Value;

use super::mount::Mount;
use super::stage::stage;
use quorumfs_sim::files;

fn metrics(cluster: &Cluster<'_>, slot: usize) -> Value {
    cluster.http(slot).get("/metrics").expect(&[200]).json()
}

/// `[count, failures, bytes]` of one kind of operation, on all nodes together.
fn operation(rows: &[Value], origin: &str, kind: &str) -> [u64; 3] {
    let meant = || {
        rows.iter()
            .filter(|row| row["origin"] == origin && row["kind"] == kind)
    };
    ["count", "failures", "bytes"]
        .map(|field| meant().map(|row| row[field].as_u64().expect("a number")).sum())
}

fn http_row<'a>(report: &'a Value, endpoint: &str) -> &'a Value {
    let rows = report["http"].as_array().expect("a list");
    let row = rows.iter().find(|row| row["endpoint"] == endpoint);
    row.unwrap_or_else(|| panic!("no {endpoint} in {rows:?}"))
}

fn status_count(row: &Value, class: &str) -> u64 {
    let classes = row["statuses"].as_array().expect("a list");
    let found = classes.iter().find(|status| status["class"] == class);
    found.expect("every class is there")["count"]
        .as_u64()
        .expect("a number")
}

/// Asserts that latencies were recorded. Checking their order is not enough, because all zeros are in order
/// too.
#[track_caller]
fn assert_measured(latency: &Value, what: &str) {
    assert!(latency["max_us"].as_u64() > Some(0), "{what}: {latency}");
    assert_in_order(latency, what);
}

#[test]
fn metrics_count_mount_and_http_calls() {
    const FILES: u64 = 20;
    const BYTES: usize = 3 << 20;
    let sandbox = stage("metrics-counts");
    let cluster = Cluster::builder(&sandbox)
        .arguments(&["--metrics-summary-s", "1"])
        .start();
    let mount = Mount::new(&cluster);
    let leader = cluster.leader();
    let term = cluster.status(leader).expect("status").term;
    let before = cluster.operations();

    for number in 0..FILES {
        mount.mkdir(format!("d{number}")).expect("mkdir");
        mount.write(format!("f{number}"), b"small").expect("write");
    }
    mount.write("large", vec![7_u8; BYTES]).expect("write");
    mount
        .at("f0", async |files, path| files.rename(path, "/renamed").await)
        .expect("rename");
    for name in ["f1", "d1"] {
        mount.at(name, files::Mount::remove).expect("remove");
    }
    let pointer = NewInode {
        kind: NewKind::Symlink(SymlinkTarget::new("f2").expect("a target")),
        mode: 0o777,
        uid: 0,
        gid: 0,
    };
    let file = mount.stat("f2").expect("stat").inode;
    mount.at("", async |files, _| {
        let fs = &files.fs;
        let root = files.fs.root();
        fs.make_node(root, b"pointer", pointer, 0, &[])
            .await
            .expect("symlink");
        fs.link(file, root, b"again").await.expect("link");
        assert!(fs.remove_directory(root, b"f3").await.is_err());
    });
    assert!(mount.mkdir("d2").is_err());

    // Over HTTP.
    let http = cluster.http(leader);
    for number in 0..FILES {
        http.post(&format!("/upload/rest/{number}"), vec![number as u8; 1000])
            .expect(&[201]);
        let read = http.get(&format!("/upload/rest/{number}")).expect(&[200]);
        assert_eq!(read.body.len(), 1000);
    }
    for number in 0..5 {
        http.get(&format!("/download/missing/{number}")).expect(&[404]);
    }
    http.delete("/upload/rest/0").expect(&[204]);
    http.delete("/upload/rest/0").expect(&[404]);
    http.get("/nothing/here").expect(&[404]);

    let report = metrics(&cluster, leader);
    let after = cluster.operations();
    let counted = |origin: &str, kind: &str| {
        let now = operation(&after, origin, kind);
        let then = operation(&before, origin, kind);
        [now[0] - then[0], now[1] - then[1], now[2] - then[2]]
    };
    // A new file counts as a link if its inode was created in advance. The test also makes one hard link.
    let [created, linked] = ["create", "link"].map(|kind| counted("mount", kind));
    assert_eq!([created[0] + linked[0], created[1] + linked[1]], [FILES + 2, 0]);
    let [count, failures, _] = counted("mount", "mkdir");
    assert!(count >= FILES, "{count}");
    assert!(failures <= 1, "only d2 was there: {failures}");
    assert_eq!(counted("mount", "rename")[..2], [1, 0]);
    assert_eq!(counted("mount", "delete")[..2], [1, 0]);
    assert_eq!(counted("mount", "symlink")[..2], [1, 0]);
    let [_, _, written] = counted("mount", "write");
    assert_eq!(written, FILES * 5 + BYTES as u64);
    let [chunks, _, brought] = counted("mount", "put_chunk");
    assert!(
        chunks >= 3 && brought == BYTES as u64,
        "{chunks} chunks, {brought} bytes"
    );
    assert_eq!(counted("rest", "delete")[..2], [1, 0]);
    assert_eq!(
        counted("rest", "link")[..2],
        [FILES, 0],
        "uploads appear by a link"
    );
    assert_eq!(counted("rest", "write")[2], FILES * 1000);
    let [_, missed, _] = counted("rest", "lookup");
    assert!(missed >= 6, "what is missing is not found: {missed}");

    let uploads = http_row(&report, "upload");
    assert_eq!(
        (uploads["count"].as_u64(), status_count(uploads, "2xx")),
        (Some(FILES), FILES)
    );
    assert_eq!(uploads["bytes"].as_u64(), Some(FILES * 1000));
    let downloads = http_row(&report, "download");
    assert_eq!(status_count(downloads, "2xx"), FILES);
    assert_eq!(status_count(downloads, "4xx"), 5);
    assert_eq!(downloads["failures"].as_u64(), Some(5));
    let deletes = http_row(&report, "delete");
    assert_eq!(
        (status_count(deletes, "2xx"), status_count(deletes, "4xx")),
        (1, 1)
    );
    assert_eq!(status_count(http_row(&report, "other"), "4xx"), 1);

    for row in &after {
        assert_in_order(&row["latency"], &row["kind"].to_string());
        let rate = row["success_rate"].as_f64().expect("a number");
        assert!((0.0..=1.0).contains(&rate), "{row}");
    }
    let status = cluster.status(leader).expect("status");
    assert_eq!(
        status.term, term,
        "who was elected in the middle has measured only since then"
    );
    the_leader_has_measured(&cluster, leader, &report, 3 * FILES);
}

fn the_leader_has_measured(cluster: &Cluster<'_>, leader: usize, report: &Value, commands: u64) {
    assert_eq!(report["is_leader"], true);
    let replication = &report["replication"];
    assert_eq!(replication["replica_count"], 3);
    assert_eq!(replication["quorum"], 2);
    assert_measured(&replication["time_to_quorum"], "quorum");
    wait_for("every chunk is on all nodes, and counted", HANG, || {
        let report = metrics(cluster, leader);
        let factor = report["replication"]["overhead_factor"].as_f64();
        report["replication"]["time_to_all"]["max_us"].as_u64() > Some(0)
            && factor.is_some_and(|factor| (2.9..=3.01).contains(&factor))
    });
    let raft = &report["raft"];
    assert_eq!(raft["role"], "leader");
    assert!(raft["commits"].as_u64() >= Some(commands), "{raft}");
    assert!(raft["entries_per_flush"].as_f64() >= Some(1.0), "{raft}");
    assert_measured(&raft["flush_latency"], "flush");
    assert_measured(&raft["commit_latency"], "commit");
    assert!(report["throughput"]["operations_per_s"].as_f64() > Some(1.0));
    assert!(report["space"]["available_bytes"].as_u64() > Some(0));
    cluster.wait_log(leader, "summary of operations", HANG);

    let follower = cluster.followers()[0];
    let report = metrics(cluster, follower);
    assert_eq!(report["is_leader"], false);
    assert_eq!(report["leader_slot"].as_u64(), Some(leader as u64));
    let rows = report["operations"].as_array().expect("a list");
    let mkdir = operation(rows, "mount", "mkdir");
    assert_eq!(mkdir[0], 0, "the leader counts what clients ask");
    assert!(report["raft"]["entries_applied"].as_u64() >= Some(commands));
}

#[test]
fn metrics_tradeoffs_tell_measured_from_estimated() {
    let sandbox = stage("metrics-tradeoffs");
    let cluster = Cluster::start(&sandbox);
    let leader = cluster.leader();
    let http = cluster.http(leader);
    let young: Value = http.get("/metrics/tradeoffs").expect(&[200]).json();
    assert_eq!(young["present"]["chunk_write"]["source"], "unknown");
    for number in 0..30 {
        http.post(&format!("/upload/{number}"), vec![1; 200_000])
            .expect(&[201]);
        http.get(&format!("/upload/{number}")).expect(&[200]);
    }
    let analysis: Value = http.get("/metrics/tradeoffs").expect(&[200]).json();
    let present = &analysis["present"];
    assert_eq!(
        (&present["replica_count"], &present["quorum"]),
        (&Value::from(3), &Value::from(2))
    );
    assert_eq!(present["tolerates"]["lost_permanently"], 1);
    assert_eq!(present["small_write"]["source"], "measured");
    let micros = |setting: &Value, what: &str| setting[what]["p50_us"].as_u64().expect("known by now");
    assert!(micros(present, "small_write") > 0);
    let alternatives = analysis["alternatives"].as_array().expect("a list");
    for wanted in [5, 7] {
        let setting = alternatives.iter().find(|setting| setting["nodes"] == wanted);
        let setting = setting.unwrap_or_else(|| panic!("no {wanted} nodes"));
        assert_eq!(setting["small_write"]["source"], "estimated");
        assert!(micros(setting, "small_write") > 0);
        // Three replicas, or a majority of the nodes if that is more.
        let copies = f64::from((wanted / 2 + 1).max(3));
        assert_eq!(setting["space_factor"]["value"].as_f64(), Some(copies));
        assert_eq!(setting["tolerates"]["down_for_writes"], wanted / 2);
    }
    let unflushed = alternatives.iter().find(|setting| setting["flush"] == false);
    let unflushed = unflushed.expect("there is one without flushes");
    assert!(micros(unflushed, "small_write") <= micros(present, "small_write"));
    for advice in analysis["advice"].as_array().expect("a list") {
        for part in ["wish", "change", "gain", "cost"] {
            assert!(
                advice[part].as_str().is_some_and(|text| !text.is_empty()),
                "{advice}"
            );
        }
    }
}

#[test]
fn metrics_openapi_matches_routes() {
    let sandbox = stage("metrics-openapi");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let http = cluster.http(1);
    let document: Value = http.get("/openapi.json").expect(&[200]).json();
    assert!(
        document["openapi"]
            .as_str()
            .is_some_and(|version| version.starts_with("3."))
    );
    http.post("/upload/x", "content").expect(&[201]);
    let paths = document["paths"].as_object().expect("an object");
    for (path, methods) in paths {
        assert!(
            methods.as_object().is_some_and(|methods| !methods.is_empty()),
            "{path}"
        );
        if methods.get("get").is_some() {
            let asked = path.replace("{path}", "x");
            let status = http.get(&asked).status;
            let described = &methods["get"]["responses"][status.to_string()];
            assert!(described.is_object(), "GET {asked}: {status} is not described");
        }
    }
    let codes = &document["components"]["schemas"]["ErrorBody"]["properties"];
    for field in ["code", "message", "hint"] {
        assert!(codes[field].is_object(), "{codes}");
    }
    let missing: Value = http.get("/upload/missing").expect(&[404]).json();
    assert_eq!(missing["code"], "not_found");
}
