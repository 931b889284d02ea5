//! What a node answers before it has read a request's body reaches real clients, also through nginx and on a
//! slow link.
//!
//! `upload.py` and `Upload.java` in `tests/http-clients` read one request per line: its method, URL and
//! headers, separated by tabs. Each request has the same file as its body. They print its status and HTTP
//! version, or the failure.

use std::fs;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use nix::sys::resource::{Resource, setrlimit};
use quorumfs_tests::environment::{HANG, tool, wait_for, workspace_directory};
use quorumfs_tests::process::ManagedProcess;
use quorumfs_tests::slow_link::SlowLink;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use super::browsers::{run, start_proxy};
use crate::s3::access::text;

const CLIENTS: [&str; 7] = [
    "curl-1.1",
    "curl-expect",
    "curl-impatient",
    "curl-2",
    "requests",
    "okhttp-1.1",
    "okhttp-2",
];
/// These send the whole body before they read, and the password only after a 401.
const LATE_WITH_PASSWORD: [&str; 4] = ["wget", "urllib", "okhttp-1.1", "okhttp-2"];
const CLASS_PATH: &str = "/usr/share/java/okhttp.jar:/usr/share/java/okio.jar:.";
/// It exceeds the window of HTTP/2, and what nginx and a handler read at once.
const FILE_BYTES: u64 = 2_000_000;

/// A request, and the status that it must get.
struct Case {
    status: u16,
    method: &'static str,
    path: String,
    headers: Vec<String>,
}

fn put(status: u16, path: &str, headers: &[&str]) -> Case {
    Case {
        status,
        method: "PUT",
        path: path.into(),
        headers: headers.iter().map(ToString::to_string).collect(),
    }
}

/// Returns a cluster that is not running yet, or `None` if a client is missing.
fn prepare(sandbox: &Sandbox, nodes: usize) -> Option<Cluster<'_>> {
    for name in ["nginx", "javac", "wget"] {
        tool(name)?;
    }
    let source = workspace_directory().join("tests/http-clients/Upload.java");
    let script = format!(
        "exec 2>&1; quorumfs tls init; quorumfs tls node localhost 127.0.0.1
        cp quorumfs-tls/localhost.pem fullchain.pem; cp quorumfs-tls/localhost-key.pem privkey.pem
        head -c {FILE_BYTES} /dev/urandom >file; : >password
        javac -J-XX:TieredStopAtLevel=1 -cp {CLASS_PATH} -d . '{}'",
        source.display()
    );
    run(sandbox, &script);
    let [ca, certificate, key] =
        ["quorumfs-tls/ca.pem", "fullchain.pem", "privkey.pem"].map(|name| sandbox.path(name));
    let builder = Cluster::builder(sandbox).nodes(nodes).for_faults().s3();
    Some(builder.tls(&ca, &certificate, &key).build())
}

fn proxy_to(sandbox: &Sandbox, node: &str) -> (String, ManagedProcess) {
    let address = sandbox.address();
    let nginx = Command::new(tool("nginx").expect("nginx"));
    let process = start_proxy(sandbox, nginx, &format!("{address} http2"), [node; 3]);
    (address, process)
}

/// Sends each case to its origin with `client`, and returns the line that it prints for each.
fn send(sandbox: &Sandbox, client: &str, requests: &[(&String, &Case)]) -> Vec<String> {
    let mut command;
    if client.starts_with("okhttp") {
        command = Command::new("java");
        command.args(["-XX:TieredStopAtLevel=1", "-cp", CLASS_PATH, "Upload"]);
    } else {
        // Debian's package of requests is for this Python.
        command = Command::new("/usr/bin/python3");
        command.arg(workspace_directory().join("tests/http-clients/upload.py"));
    }
    command.args([client, "file"]).current_dir(sandbox.folder());
    command
        .env("no_proxy", "*")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut child = command.spawn().expect("start the client");
    let mut input = child.stdin.take().expect("a pipe");
    for (origin, case) in requests {
        let headers: String = case.headers.iter().flat_map(|header| ["\t", header]).collect();
        writeln!(input, "{}\t{origin}{}{headers}", case.method, case.path).expect("write a request");
    }
    drop(input);
    let output = child.wait_with_output().expect("run the client");
    let printed = str::from_utf8(&output.stdout).expect("UTF-8");
    let results: Vec<_> = printed.lines().map(String::from).collect();
    assert_eq!(results.len(), requests.len(), "{client}: {results:?}");
    results
}

/// Sends all `cases` to each of `origins` with `client`, and asserts that each gets its status.
fn check(sandbox: &Sandbox, client: &str, origins: &[String], cases: &[Case]) {
    let requests: Vec<_> = origins
        .iter()
        .flat_map(|origin| cases.iter().map(move |case| (origin, case)))
        .collect();
    let results = send(sandbox, client, &requests);
    let version = if client.ends_with("-2") { "2" } else { "1.1" };
    let wrong: Vec<_> = (requests.iter().zip(results))
        .filter(|((_, case), result)| *result != format!("{} {version}", case.status))
        .map(|((origin, case), result)| format!("{} for {origin}{}: {result}", case.status, case.path))
        .collect();
    assert!(wrong.is_empty(), "{client} at {origins:?}: {wrong:#?}");
    sandbox.report_progress();
}

/// Checks `clients` at the port `node`: directly, on a slower link, and through nginx.
fn check_all_ways(sandbox: &Sandbox, clients: &[&str], node: &str, cases: &[Case]) {
    let link = SlowLink::start(sandbox, node, 200_000_000);
    let (proxy, _nginx) = proxy_to(sandbox, node);
    let origins = [node, link.address(), &proxy].map(|address| format!("https://{address}"));
    for client in clients {
        // On HTTP/2, nginx resets the stream after an early response, which OkHttp 3 then discards.
        let ways = if *client == "okhttp-2" { 2 } else { 3 };
        check(sandbox, client, &origins[..ways], cases);
    }
}

/// Creates a token for `inbox`, and returns it.
fn token(cluster: &Cluster<'_>, scope: &str) -> String {
    let fields = json!({"name": scope, "scope": scope, "directory": "inbox"});
    let reply = cluster.http(1).post("/tokens", fields.to_string());
    text(&reply.expect(&[201]).json(), "token")
}

fn link(cluster: &Cluster<'_>, fields: &Value) -> String {
    let reply = cluster.http(1).post("/shares/inbox", fields.to_string());
    let path = text(&reply.expect(&[201]).json(), "path");
    format!("{}/new", path.trim_end_matches('/'))
}

fn refusals_of_the_http_port(cluster: &Cluster<'_>) -> Vec<Case> {
    let node = cluster.http(1);
    let reader = &format!("Authorization: Bearer {}", token(cluster, "read"));
    let admin = fs::read_to_string(cluster.data_directory(1).join("admin-token")).expect("read the token");
    let admin = &format!("Authorization: Bearer {}", admin.trim());
    let expired = link(cluster, &json!({"upload_bytes": 1 << 30, "seconds": 1}));
    for path in ["inbox/file", "inbox/locked", "small/file"] {
        let headers = [("idempotency-key", path)];
        node.post_with(&format!("/upload/{path}"), &headers, "text")
            .expect(&[201]);
    }
    node.ask("PUT", "/quota/small", r#"{"bytes": 10000}"#)
        .expect(&[200, 202, 204]);
    let lock = r#"<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>"#;
    node.ask_with("LOCK", "/dav/inbox/locked", &[("timeout", "Second-3600")], lock)
        .expect(&[200]);
    wait_for("the link has expired and the quota applies", HANG, || {
        node.get(&expired).status == 410 && node.post("/upload/small/new", vec![0; 20_000]).status == 507
    });
    vec![
        put(400, "/upload/inbox/a%00b", &[admin]),
        put(401, "/upload/inbox/new", &[]),
        put(403, "/upload/inbox/new", &[reader]),
        put(404, "/unknown", &[admin]),
        put(405, "/status", &[admin]),
        put(409, "/upload/inbox", &[admin]),
        put(412, "/upload/inbox/file", &[admin, "If-None-Match: *"]),
        Case {
            method: "POST",
            ..put(413, "/login", &[])
        },
        put(
            415,
            "/upload/inbox/new",
            &[admin, "Content-Type: multipart/form-data; boundary=b"],
        ),
        put(422, "/upload/inbox/new", &[admin, "Idempotency-Key: inbox/file"]),
        put(507, "/upload/small/new", &[admin]),
        put(401, "/dav/inbox/new", &[]),
        put(409, "/dav/inbox/gone/new", &[admin]),
        put(423, "/dav/inbox/locked", &[admin]),
        put(
            401,
            &link(
                cluster,
                &json!({"upload_bytes": 1 << 30, "password": "a password"}),
            ),
            &[],
        ),
        put(403, "/shared/invalid/new", &[]),
        put(410, &expired, &[]),
        put(413, &link(cluster, &json!({"upload_bytes": 500})), &[]),
    ]
}

fn refusals_of_s3(cluster: &Cluster<'_>) -> Vec<Case> {
    let s3 = cluster.s3(1);
    // The signature covers the host, which a relay or a proxy would change.
    let host = &format!("Host: {}", cluster.s3_address(1));
    vec![
        put(403, "/inbox/new", &[host]),
        put(404, &s3.presign("PUT", "/gone/new", 3600), &[host]),
        put(
            412,
            &s3.presign("PUT", "/inbox/file", 3600),
            &[host, "If-None-Match: *"],
        ),
        put(501, &s3.presign("PUT", "/inbox/new?torrent", 3600), &[host]),
    ]
}

#[test]
fn every_refusal_arrives() {
    let sandbox = Sandbox::light("refusals");
    let Some(cluster) = prepare(&sandbox, 1) else {
        return;
    };
    cluster.start_all();
    cluster.wait_ready();
    cluster.wait_feature_level();
    let node = cluster.http(1).address();
    let cases = refusals_of_the_http_port(&cluster);
    let s3_cases = refusals_of_s3(&cluster);
    fs::write(sandbox.path("password"), token(&cluster, "write")).expect("write the password");
    let (proxy, _nginx) = proxy_to(&sandbox, node);
    thread::scope(|scope| {
        // The file takes 40 s, which exceeds the node's timeouts and nginx's default for lingering.
        for (client, target) in [("requests", node), ("okhttp-2", node), ("requests", &proxy)] {
            let link = SlowLink::start(&sandbox, target, FILE_BYTES * 8 / 40);
            let origins = [format!("https://{}", link.address())];
            let sandbox = &sandbox;
            scope.spawn(move || check(sandbox, client, &origins, &[put(401, "/dav/inbox/new", &[])]));
        }
        check_all_ways(&sandbox, &CLIENTS, node, &cases);
        check_all_ways(&sandbox, &CLIENTS, cluster.s3_address(1), &s3_cases);
    });

    // The HTTP library refuses these headers by itself, and TLS has its own answer to plain HTTP.
    let too_many = [Case {
        headers: (0..200).map(|number| format!("X-{number}: 1")).collect(),
        ..put(431, "/dav/inbox/new", &[])
    }];
    check_all_ways(&sandbox, &["curl-1.1", "requests", "okhttp-1.1"], node, &too_many);
    for client in ["curl-1.1", "requests", "okhttp-1.1"] {
        check(
            &sandbox,
            client,
            &[format!("http://{node}")],
            &[put(400, "/dav/inbox/new", &[])],
        );
    }

    let file = fs::read(sandbox.path("file")).expect("read the file");
    for client in LATE_WITH_PASSWORD {
        let path = format!("/upload/inbox/{client}");
        cluster.http(1).post(&path, "earlier").expect(&[201]);
        let path = path.replace("/upload/", "/dav/");
        check_all_ways(&sandbox, &[client], node, &[put(204, &path, &["X-Log-In: 1"])]);
        assert!(cluster.http(1).get(&path).body == file, "{path}");
    }
}

/// The address that nginx reports. With it, direct requests wait in the same queue of passwords.
const GUESSER: &str = "127.0.0.1";

/// Returns a value of `Authorization` with a password that was never tried.
fn new_guess() -> String {
    static GUESSES: AtomicU32 = AtomicU32::new(0);
    let number = GUESSES.fetch_add(1, Ordering::Relaxed);
    format!("Basic {}", BASE64_STANDARD.encode(format!(":guess {number}")))
}

/// Uploads with wrong passwords until one gets 429. Even in a full queue, a few get their turn, and 401.
fn guess_until_refused(sandbox: &Sandbox, client: &str, address: &str, path: &str) {
    let origin = format!("https://{address}");
    let forwarded = format!("X-Forwarded-For: {GUESSER}");
    wait_for(&format!("{client} gets 429 from {origin}"), HANG * 5, || {
        let password = format!("Authorization: {}", new_guess());
        let case = put(429, path, &[&forwarded, &password]);
        let result = send(sandbox, client, &[(&origin, &case)]).concat();
        sandbox.report_progress();
        let is_refused = result.starts_with("429 ");
        assert!(
            is_refused || result.starts_with("401 "),
            "{client} at {origin}: {result}"
        );
        is_refused
    });
}

#[test]
fn too_many_attempts_arrives() {
    let sandbox = &Sandbox::light("guesses");
    let Some(cluster) = prepare(sandbox, 1) else {
        return;
    };
    cluster.start_all();
    cluster.wait_ready();
    cluster.wait_feature_level();
    // This creates the folder of the link.
    token(&cluster, "write");
    let path = &link(
        &cluster,
        &json!({"upload_bytes": 1 << 30, "password": "a password"}),
    );
    let node = &cluster.http(1).clone().without_token();
    let (proxy, _nginx) = proxy_to(sandbox, node.address());
    let direct = CLIENTS.map(|client| (client, node.address()));
    let proxied = ["requests", "curl-2"].map(|client| (client, proxy.as_str()));
    thread::scope(|scope| {
        let clients: Vec<_> = (direct.into_iter().chain(proxied))
            .map(|(client, address)| scope.spawn(move || guess_until_refused(sandbox, client, address, path)))
            .collect();
        // The node checks one guess in a second, so these keep its queue full.
        while !clients.iter().all(ScopedJoinHandle::is_finished) {
            scope.spawn(move || {
                let password = new_guess();
                let headers = [("x-forwarded-for", GUESSER), ("authorization", password.as_str())];
                node.ask_with("PUT", path, &headers, "").expect(&[401, 429]);
            });
            thread::sleep(Duration::from_millis(100));
        }
    });
}

#[test]
fn overload_and_outage_arrive() {
    /// This leaves one client 48 connections.
    const FILES_MAX: u64 = 512;
    let sandbox = Sandbox::light("overload");
    let Some(cluster) = prepare(&sandbox, 3) else {
        return;
    };
    let mut command = cluster.command(1);
    command.args(["--request-timeout-ms", "1000"]);
    // SAFETY: setrlimit(2) is a plain system call.
    unsafe { command.pre_exec(|| Ok(setrlimit(Resource::RLIMIT_NOFILE, FILES_MAX, FILES_MAX)?)) };
    cluster.start_node_by(1, command);
    cluster.start_node(2);
    cluster.start_node(3);
    cluster.wait_ready();
    cluster.wait_feature_level();
    let node = cluster.http(1);
    let writer = format!("Authorization: Bearer {}", token(&cluster, "write"));
    let cases = [put(503, "/dav/inbox/new", &[&writer])];

    let mut occupy = Command::new("python3");
    occupy.arg(workspace_directory().join("tests/http-clients/occupy.py"));
    occupy
        .args([node.address(), &writer])
        .current_dir(sandbox.folder());
    let uploads = ManagedProcess::start("uploads", occupy, &sandbox.log_path("uploads"));
    wait_for("all connections are in use", HANG, || {
        sandbox.path("full").exists()
    });
    check_all_ways(&sandbox, &CLIENTS, node.address(), &cases);
    drop(uploads);
    wait_for("connections are free again", HANG, || {
        node.try_get("/healthz").is_ok_and(|reply| reply.status == 200)
    });

    let inbox = link(&cluster, &json!({"upload_bytes": 1 << 30}));
    cluster.kill(2);
    cluster.kill(3);
    wait_for("the node notices the outage", HANG, || {
        node.get(&inbox).status == 503
    });
    check_all_ways(&sandbox, &CLIENTS, node.address(), &[put(503, &inbox, &[])]);
    let page = node
        .get_with(&inbox, ("accept", "text/html"))
        .expect(&[503])
        .text();
    assert!(page.contains("<p>Sorry, the files are not available"), "{page}");

    // Every node fails these requests, which must not take the site down.
    let (proxy, _nginx) = proxy_to(&sandbox, node.address());
    let curl =
        format!("curl -s --cacert quorumfs-tls/ca.pem -o /dev/null -w '%{{http_code}} ' https://{proxy}");
    let statuses = run(
        &sandbox,
        &format!("for _ in 1 2 3 4; do {curl}/readyz; done; {curl}/healthz"),
    );
    assert_eq!(statuses, "503 503 503 503 200");
}
