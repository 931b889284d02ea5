//! The webhook, with a receiver on this machine.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use quorumfs_tests::environment::{HANG, binary, wait_for, wait_until};
use quorumfs_tests::process::ManagedProcess;
use quorumfs_tests::{Browser, Cluster, Sandbox, shell};
use serde_json::Value;

/// A problem is announced after 3 s.
const FAST: [&str; 2] = ["--probe-interval-ms", "500"];

/// Records each request that it accepts, and responds with the number in the file `status`. Uses TLS if it
/// finds a certificate.
const SERVER: &str = r#"
import http.server, json, os, pathlib, ssl, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        status = int(pathlib.Path("status").read_text() or 503)
        if status == 200:
            with open("received", "a") as file:
                print(json.dumps({"title": self.headers["Title"], "body": body}), file=file)
        self.send_response(status)
        self.send_header("Location", "/")
        self.end_headers()
server = http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
if os.path.exists("localhost.pem"):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("localhost.pem", "localhost-key.pem")
    server.socket = tls.wrap_socket(server.socket, server_side=True)
pathlib.Path("status").write_text("200")
pathlib.Path("received").touch()
server.serve_forever()
"#;

struct Receiver {
    directory: PathBuf,
    port: u16,
    taken: usize,
    _process: ManagedProcess,
}

impl Receiver {
    fn start(sandbox: &Sandbox) -> Receiver {
        let directory = sandbox.folder().to_path_buf();
        let port = sandbox.port();
        let mut command = Command::new("python3");
        command
            .args(["-c", SERVER, &port.to_string()])
            .current_dir(&directory);
        let _process = ManagedProcess::start("receiver", command, &sandbox.log_path("receiver"));
        wait_for("the receiver listens", HANG, || {
            directory.join("received").exists()
        });
        Receiver {
            directory,
            port,
            taken: 0,
            _process,
        }
    }

    fn url(&self, scheme: &str) -> String {
        format!("{scheme}://localhost:{}/s3cret", self.port)
    }

    fn respond(&self, status: &str) {
        fs::write(self.directory.join("status"), status).expect("write");
    }

    fn requests(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.directory.join("received")).expect("read");
        text.lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect()
    }

    /// Waits for a further request with `text`, and returns its JSON body, or else all of it. A busy machine
    /// may cause others.
    #[track_caller]
    fn expect(&mut self, text: &str) -> Value {
        let has_text = |request: &Value| request.to_string().contains(text);
        self.taken += 1 + wait_until(text, HANG, || {
            self.requests()[self.taken..].iter().position(has_text)
        });
        let request = self.requests().remove(self.taken - 1);
        serde_json::from_str(request["body"].as_str().expect("a body")).unwrap_or(request)
    }

    #[track_caller]
    fn assert_once(&self, text: &str) {
        let all = Value::from(self.requests()).to_string();
        assert_eq!(all.matches(text).count(), 1, "{text}: {all}");
    }
}

#[test]
fn each_change_is_sent_once() {
    let sandbox = Sandbox::light("webhook-once");
    let mut receiver = Receiver::start(&sandbox);
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .arguments(&FAST)
        .variable(2, "QUORUMFS_WEBHOOK", &receiver.url("http"))
        .variable(3, "QUORUMFS_WEBHOOK", &receiver.url("http"))
        .start();
    receiver.respond("503");
    let start_without_disk = || {
        let mut command = cluster.command(1);
        command.arg("--disk").arg(sandbox.path("unplugged"));
        cluster.start_node_by(1, command);
    };
    cluster.kill(1);
    start_without_disk();
    cluster.wait_status(3, "cannot send to the webhook at localhost");
    receiver.respond("200");
    assert_eq!(receiver.expect("New: the disk")["event"], "change");
    wait_for("node 3 knows of the delivery", HANG, || {
        let ledger = fs::read_to_string(cluster.data_directory(3).join("notifications.json"));
        ledger.is_ok_and(|text| text.contains("unplugged") && text.contains(r#""unsent":[]"#))
    });

    cluster.kill(2);
    assert_eq!(receiver.expect("New: node 2 is unreachable")["node"], 3);
    cluster.kill(1);
    assert_eq!(receiver.expect("there is no majority")["state"], "unavailable");
    cluster.restart(3);
    start_without_disk();
    cluster.start_node(2);
    receiver.expect("Ended: node 2 is unreachable");
    for text in ["New: the disk", "New: node 2 is unreachable"] {
        receiver.assert_once(text);
    }
    let logs = cluster.log(2) + &cluster.log(3);
    assert!(
        logs.lines()
            .all(|line| line.starts_with("--- test") || !line.contains("s3cret"))
    );
    shell(&cluster.script_in(
        sandbox.folder(),
        "fails 'node 1 has no webhook' quorumfs webhook test",
    ));
}

#[test]
fn one_command_covers_every_node() {
    let sandbox = Sandbox::light("webhook-cluster");
    let mut receiver = Receiver::start(&sandbox);
    let cluster = Cluster::builder(&sandbox)
        .founders(1)
        .for_faults()
        .arguments(&FAST)
        .start();
    let run = |script: &str| shell(&cluster.script_in(sandbox.folder(), script));
    run(&format!("quorumfs webhook set {}", receiver.url("http")));
    receiver.assert_once("QuorumFS test message");
    cluster.start_node(2);
    cluster.start_node(3);
    cluster.wait_voters(&[1, 2, 3], HANG);

    for slot in cluster.slots() {
        // On a busy machine, a slow join is reported too.
        wait_for("the node counts as present", HANG, || {
            let ledger = fs::read_to_string(cluster.data_directory(slot).join("cluster-notifications.json"));
            !ledger
                .unwrap_or_default()
                .contains(&format!("node {slot} absent"))
        });
        cluster.kill(slot);
        receiver.expect(&format!("New: node {slot} is unreachable"));
        cluster.start_node(slot);
        cluster.wait_at_rest();
    }

    // A node that restarts alone still knows the latest URL.
    run(&format!("quorumfs webhook set {}", receiver.url("ntfy+http")));
    wait_for("node 3 has the new URL", HANG, || {
        fs::read_to_string(cluster.data_directory(3).join("cluster-webhook"))
            .is_ok_and(|url| url.starts_with("ntfy"))
    });
    cluster.kill_all();
    cluster.start_node(3);
    assert_eq!(
        receiver.expect("there is no majority")["title"],
        "QuorumFS is unavailable"
    );
}

#[test]
fn own_webhooks_stay_without_duplicates() {
    let sandbox = Sandbox::light("webhook-both");
    let receiver = Receiver::start(&sandbox);
    let url = receiver.url("http");
    let other_url = receiver.url("slack+http") + "/other";
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .arguments(&FAST)
        .variable(2, "QUORUMFS_WEBHOOK", &url)
        .start();
    let run = |script: &str| shell(&cluster.script_in(sandbox.folder(), script));
    let count = |text: &str| {
        receiver
            .requests()
            .iter()
            .filter(|request| request.to_string().contains(text))
            .count()
    };
    cluster.wait_status(1, "only one running node can send alerts");
    run(&format!(
        "quorumfs webhook set {url}; test -z \"$(quorumfs status | grep alerts)\""
    ));
    cluster.kill(3);
    wait_for("the failure is reported", HANG, || {
        count("New: node 3 is unreachable") > 0
    });
    cluster.start_node(3);
    wait_for("its end is reported", HANG, || {
        count("Ended: node 3 is unreachable") > 0
    });
    assert_eq!(count("New: node 3 is unreachable"), 1);

    // Node 2 now has two receivers, and nobody else is left to tell them.
    run(&format!("quorumfs webhook set {other_url}"));
    wait_for("node 2 has the new URL", HANG, || {
        cluster.http(2).get("/webhook").text().contains("other")
    });
    cluster.kill(1);
    cluster.kill(3);
    for (format, text) in [("JSON", "no_leader"), ("Slack", "*QuorumFS is unavailable*")] {
        wait_for(&format!("a message for {format} arrives"), HANG, || {
            count(text) > 0
        });
    }
}

#[test]
fn only_administrators_see_the_url() {
    let sandbox = Sandbox::light("webhook-secret");
    let receiver = Receiver::start(&sandbox);
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .guarded()
        .variable(1, "QUORUMFS_LOG", "debug")
        .start();
    let script = format!(
        r#"exec 2>&1; export QUORUMFS_TOKEN_FILE='{}/admin-token' QUORUMFS_BACKUP_STATE=state
        url={}; echo $url >url
        fails 'expected one http' quorumfs webhook set $PWD/url
        echo 404 >status; fails 'is stored, but' quorumfs webhook set $url
        echo 200 >status; quorumfs webhook set <url | grep 'localhost accepted'
        test "$(quorumfs webhook show)" = $url
        quorumfs token create colleague --scope write | grep ^qfs >token
        for action in show test remove "set $url"; do QUORUMFS_TOKEN_FILE=token fails admin quorumfs webhook $action; done
        mkdir shown; quorumfs debug bundle; tar -C shown -xf quorumfs-debug.tar.gz
        quorumfs backup add vault | quorumfs backup init shown/backup --no-timer; quorumfs backup run vault
        test -z "$(grep -rl s3cret shown)"
        quorumfs webhook remove; fails 'has no webhook' quorumfs webhook test"#,
        cluster.data_directory(1).display(),
        receiver.url("http")
    );
    shell(&cluster.script_in(sandbox.folder(), &script));
    wait_for("the copy is removed", HANG, || {
        !cluster.data_directory(1).join("cluster-webhook").exists()
    });
    assert!(!cluster.log(1).contains("s3cret"));
}

#[test]
fn dashboard_sets_the_webhook() {
    let sandbox = Sandbox::light("webhook-page");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let receiver = Receiver::start(&sandbox);
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    browser.open(&format!("http://{}/", cluster.http(1).address()));
    browser.click("Set webhook");
    browser.fill("URL", &receiver.url("http"));
    browser.click("Save and test");
    browser.wait_text("All nodes report problems to localhost.");
    receiver.assert_once("QuorumFS test message");
    assert!(!browser.text().contains("s3cret"));
    browser.picture("webhook");
    browser.click("Remove webhook");
    browser.click("Stop the alerts");
    browser.wait_text("The cluster has no webhook");
    browser.assert_no_errors();
}

#[test]
fn overdue_backup_raises_alarm() {
    let sandbox = Sandbox::light("webhook-backup");
    let mut receiver = Receiver::start(&sandbox);
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .arguments(&FAST)
        .variable(1, "QUORUMFS_WEBHOOK", &receiver.url("http"))
        .start();
    let run = |script: &str| {
        let script = format!("exec 2>&1; export QUORUMFS_BACKUP_STATE=state; {script}");
        shell(&cluster.script_in(sandbox.folder(), &script))
    };
    let metrics = || cluster.http(1).get("/metrics?format=prometheus").text();
    run("quorumfs backup add quiet; quorumfs backup add vault --every 3s | quorumfs backup init disk");
    assert_eq!(
        receiver.expect("New: the backup vault is overdue: it has never")["state"],
        "healthy"
    );
    let (code, shown) = cluster.wait_status(1, "backup vault: every 3s; last success: never; overdue");
    assert!(code == 0 && !shown.contains("quiet is overdue"), "{shown}");
    assert!(metrics().contains("quorumfs_backup_overdue{backup=\"vault\"} 1\n"));
    run("quorumfs backup list || code=$?; test $code = 1");

    wait_for("the alarm ends", HANG, || {
        run("quorumfs backup run vault");
        Value::from(receiver.requests())
            .to_string()
            .contains("Ended: the backup vault")
    });
    assert!(metrics().contains("quorumfs_backup_last_success_timestamp_seconds{backup=\"vault\"} 1"));
    run("mv disk away; fails 'not mounted' quorumfs backup run vault");
    receiver.expect("New: the backup vault is overdue: it last succeeded");
    cluster.wait_status(1, "the backup machine reports");
}

#[test]
fn low_space_reaches_slack() {
    let sandbox = Sandbox::light("webhook-space");
    let mut receiver = Receiver::start(&sandbox);
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .arguments(&FAST)
        .data_directory(1, sandbox.small_disk("ssd", 192))
        .variable(1, "QUORUMFS_WEBHOOK", &receiver.url("slack+http"))
        .start();
    let mount = cluster.mount();
    let status: Value = cluster.http(1).get("/status").json();
    let bytes = status["cluster_space"]["available_bytes"]
        .as_u64()
        .expect("a number")
        / 100
        * 92;
    shell(&format!(
        "fallocate -l {bytes} '{}'",
        mount.path("image").display()
    ));
    let message = receiver.expect("New: space is low");
    assert_eq!(
        Vec::from_iter(message.as_object().expect("JSON").keys()),
        ["text"]
    );
    fs::remove_file(mount.path("image")).expect("remove");
    receiver.expect("Ended: space is low");
}

#[test]
fn ntfy_over_https_and_test_command() {
    let sandbox = Sandbox::light("webhook-tls");
    let path = |name| sandbox.path(name).display().to_string();
    let tls = format!("'{}' tls --dir '{}'", binary("quorumfs").display(), path(""));
    shell(&format!("{tls} init; {tls} node localhost 127.0.0.1 --days 5"));
    let mut receiver = Receiver::start(&sandbox);
    fs::write(path("url"), receiver.url("ntfy+https") + "\n").expect("write");
    fs::copy(path("ca.pem"), path("trusted.pem")).expect("copy");
    let [ca, certificate, key] =
        ["ca.pem", "localhost.pem", "localhost-key.pem"].map(|name| sandbox.path(name));
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .arguments(&FAST)
        .tls(&ca, &certificate, &key)
        .variable(1, "QUORUMFS_WEBHOOK", &path("url"))
        .variable(1, "SSL_CERT_FILE", &path("trusted.pem"))
        .start();
    assert_eq!(
        receiver.expect("New: the certificate of node 1 expires")["title"],
        "QuorumFS is degraded"
    );
    let script = format!(
        r#"export QUORUMFS_TLS_CA=ca.pem QUORUMFS_TOKEN_FILE='{}/admin-token'
        quorumfs webhook test | grep 'localhost accepted'
        echo 302 >status; fails 'responded with 302' quorumfs webhook test
        quorumfs tls --dir other init; cp other/ca.pem trusted.pem; fails 'invalid peer certificate' quorumfs webhook test
        test -z "$(quorumfs webhook test 2>&1 | grep s3cret)""#,
        cluster.data_directory(1).display()
    );
    shell(&cluster.script_in(sandbox.folder(), &script));
    receiver.assert_once("QuorumFS test message");
}
