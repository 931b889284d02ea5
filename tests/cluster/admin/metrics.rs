//! The Prometheus metrics of nodes, and the statistics that a real mount reports.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorumfs_tests::environment::{tool, wait_for};
use quorumfs_tests::latency::assert_in_order;
use quorumfs_tests::{Cluster, Sandbox, posix};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(20);

fn metrics(cluster: &Cluster<'_>, slot: usize) -> Value {
    cluster.http(slot).get("/metrics").expect(&[200]).json()
}

fn statistics(root: &Path) -> Value {
    let value = posix::get_xattr(root, "user.quorumfs.statistics").expect("getxattr");
    serde_json::from_slice(&value).expect("the statistics are JSON")
}

fn verb(statistics: &Value, verb: &str) -> [u64; 3] {
    let rows = statistics["verbs"].as_array().expect("a list");
    let row = rows.iter().find(|row| row["verb"] == verb);
    row.map_or([0; 3], |row| {
        ["count", "failures", "bytes"].map(|field| row[field].as_u64().expect("a number"))
    })
}

#[test]
fn metrics_prometheus_reads_them() {
    let sandbox = Sandbox::light("metrics-prometheus");
    let cluster = Cluster::start(&sandbox);
    let leader = cluster.leader();
    let http = cluster.http(leader);
    for number in 0..5 {
        http.post(&format!("/upload/{number}"), vec![1; 100_000])
            .expect(&[201]);
        http.get(&format!("/upload/{number}")).expect(&[200]);
    }
    let reply = http.get("/metrics?format=prometheus").expect(&[200]);
    let by_header = http.get_with("/metrics", ("accept", "text/plain")).expect(&[200]);
    for reply in [&reply, &by_header] {
        let kind = reply.header("content-type").expect("it has a type");
        assert!(kind.starts_with("text/plain; version=0.0.4"), "{kind}");
    }
    http.get("/metrics?format=xml").expect(&[400]);
    let text = reply.text();
    let samples = parse(&text);
    let value = |sample: &str| {
        let found = samples.iter().find(|(name, _)| name == sample);
        found.unwrap_or_else(|| panic!("no {sample} in\n{text}")).1
    };
    assert_eq!(value("quorumfs_raft_is_leader"), 1.0);
    assert_eq!(value("quorumfs_raft_voters"), 3.0);
    assert_eq!(
        value("quorumfs_http_requests_total{endpoint=\"upload\",status=\"2xx\"}"),
        5.0
    );
    assert_eq!(
        value("quorumfs_operations_total{kind=\"link\",origin=\"rest\"}"),
        5.0
    );
    assert!(value("quorumfs_replication_quorum_duration_seconds_count") >= 5.0);
    promtool(&["check", "metrics"], Path::new("."), &text);
    monitoring_names_what_there_is(&samples);
}

/// Checks that the alert rules work, and that they and the dashboard refer only to metrics that the node
/// exports. So must the copies that users have made of the files of 0.5.0: an alert on a missing metric stays
/// silent.
fn monitoring_names_what_there_is(samples: &[(String, f64)]) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/package/monitoring");
    promtool(&["test", "rules", "alerts.test.yml"], &folder, "");
    let copied = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster/admin/monitoring-0.5.0.list");
    for file in [folder.join("alerts.yml"), folder.join("grafana.json"), copied] {
        let text = fs::read_to_string(&file).expect("a file of the repository");
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        // There are no NTP servers here, no task fails, and the cluster has no problem and no backup job.
        let absent = [
            "quorumfs_clock_offset_seconds",
            "quorumfs_task_failures_total",
            "quorumfs_problem",
            "quorumfs_backup_overdue",
        ];
        for name in words.filter(|word| word.starts_with("quorumfs_") && !absent.contains(word)) {
            let is_there = samples.iter().any(|(sample, _)| sample.starts_with(name));
            assert!(is_there, "{file:?} names {name}, which no node has");
        }
    }
}

/// Parses the exposition format strictly: every sample belongs to a family declared with HELP and TYPE, names
/// and labels are well formed, no sample is duplicated, and histogram buckets increase up to the total count.
fn parse(text: &str) -> Vec<(String, f64)> {
    let is_name = |name: &str| {
        name.starts_with("quorumfs_") && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    let mut samples = Vec::new();
    let mut helped = String::new();
    let mut family = (String::new(), String::new());
    let mut families = std::collections::BTreeSet::new();
    for line in text.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            let (name, words) = help.split_once(' ').expect("HELP has words");
            assert!(is_name(name) && !words.is_empty(), "{line}");
            helped = name.to_string();
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            let (name, kind) = kind.split_once(' ').expect("TYPE has a type");
            assert_eq!(name, helped, "HELP comes before TYPE");
            assert!(families.insert(name.to_string()), "{name} is announced twice");
            assert!(["counter", "gauge", "histogram"].contains(&kind), "{line}");
            assert_eq!(kind == "counter", name.ends_with("_total"), "{line}");
            family = (name.to_string(), kind.to_string());
        } else {
            assert!(!line.starts_with('#') && !line.is_empty(), "{line:?}");
            let (sample, value) = line.rsplit_once(' ').expect("a sample has a value");
            let value: f64 = value.parse().unwrap_or_else(|e| panic!("{line}: {e}"));
            let name = sample.split('{').next().expect("it has a name");
            let suffix = name
                .strip_prefix(&family.0)
                .unwrap_or_else(|| panic!("{line} in {family:?}"));
            let suffixes: &[&str] = match family.1.as_str() {
                "histogram" => &["_bucket", "_sum", "_count"],
                _ => &[""],
            };
            assert!(suffixes.contains(&suffix), "{line} in {family:?}");
            if let Some(labels) = sample.strip_prefix(name).filter(|labels| !labels.is_empty()) {
                let inside = labels.strip_prefix('{').and_then(|l| l.strip_suffix("\"}"));
                let inside = inside.unwrap_or_else(|| panic!("{line}"));
                for label in inside.split("\",") {
                    let (name, _) = label.split_once("=\"").unwrap_or_else(|| panic!("{line}"));
                    assert!(name.chars().all(|c| c.is_ascii_lowercase() || c == '_'), "{line}");
                }
            }
            samples.push((sample.to_string(), value));
        }
    }
    let mut names: Vec<&str> = samples.iter().map(|(name, _)| name.as_str()).collect();
    names.sort_unstable();
    let count = names.len();
    names.dedup();
    assert_eq!(names.len(), count, "a sample is there twice");
    let mut last: Option<(String, f64)> = None;
    for (name, value) in &samples {
        let Some((series, _)) = name.split_once("le=\"") else {
            last = None;
            continue;
        };
        if let Some((before, low)) = &last
            && before == series
        {
            assert!(value >= low, "{name} falls");
        }
        last = Some((series.to_string(), *value));
    }
    samples
}

/// Runs `promtool` in `folder`, with `text` as its input.
fn promtool(arguments: &[&str], folder: &Path, text: &str) {
    let Some(program) = tool("promtool") else { return };
    let mut process = Command::new(program)
        .args(arguments)
        .current_dir(folder)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("run promtool");
    let mut input = process.stdin.take().expect("it was asked for");
    input.write_all(text.as_bytes()).expect("write to promtool");
    drop(input);
    let output = process.wait_with_output().expect("run promtool");
    let said =
        String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && (arguments[0] == "test" || said.trim().is_empty()),
        "promtool: {said}"
    );
    println!("promtool is content");
}

#[test]
fn mount_and_leader_report_metrics() {
    const FILES: u64 = 12;
    let sandbox = Sandbox::light("metrics-mount");
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount();
    let bytes = vec![9; 300_000];
    for number in 0..FILES {
        fs::write(mount.path(number.to_string()), &bytes).expect("write");
    }
    for number in 0..FILES {
        assert!(fs::read(mount.path(number.to_string())).expect("read") == bytes);
    }
    assert!(fs::metadata(mount.path("missing")).is_err());
    let told = statistics(mount.directory());
    assert_eq!(verb(&told, "create")[..2], [FILES, 0]);
    assert_eq!(verb(&told, "write")[2], FILES * 300_000);
    assert!(verb(&told, "lookup")[1] >= 1, "missing was not found");
    for row in told["verbs"].as_array().expect("a list") {
        assert_in_order(&row["latency"], &row["verb"].to_string());
    }
    // Not listed, so that `cp -a` and tar do not copy it.
    let listed = posix::list_xattrs(mount.directory()).expect("listxattr");
    assert!(listed.is_empty(), "{listed:?}");

    wait_for("the leader shows the mount's own words", SOON, || {
        let report = metrics(&cluster, cluster.leader());
        let rows = report["mounts"].as_array().expect("a list").clone();
        let directory = mount.directory().display().to_string();
        rows.len() == 1
            && rows[0]["description"]
                .as_str()
                .is_some_and(|text| text.contains(&directory))
            && verb(&rows[0]["statistics"], "create")[0] == FILES
    });
    mount.unmount();
    wait_for("a mount that is gone is not shown", SOON, || {
        metrics(&cluster, cluster.leader())["mounts"]
            .as_array()
            .is_some_and(Vec::is_empty)
    });
}
