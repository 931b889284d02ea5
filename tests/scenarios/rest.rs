//! The REST API on every node: alongside a mount, with stalled clients, and on a node that cannot serve.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::http::Http;
use quorumfs_tests::{Cluster, Random};
use serde_json::Value;

use super::mount::Mount;
use super::stage::stage;

fn list(http: &Http, query: &str) -> Vec<Value> {
    http.get(&format!("/files{query}")).expect(&[200]).json()
}

#[test]
fn p5_every_node_serves_acknowledged_writes() {
    let sandbox = stage("p5-any-node");
    let cluster = Cluster::start(&sandbox);
    let mount = Mount::new(&cluster);
    mount.write("back", "").expect("create");
    for round in 0..60usize {
        let text = format!("round {round}");
        let writer = round % 3 + 1;
        let reader = (round + 1 + round / 3 % 2) % 3 + 1;
        cluster
            .http(writer)
            .post("/upload/shared", text.clone())
            .expect(&[201]);
        assert_eq!(
            cluster.http(reader).get("/upload/shared").expect(&[200]).text(),
            text,
            "node {writer} to {reader}"
        );
        assert_eq!(
            mount.read("shared").expect("read"),
            text.as_bytes(),
            "node {writer} to the mount"
        );
        // Each text is at least as long as the previous one, and so overwrites it completely.
        overwrite(&mount, "back", text.clone().into_bytes());
        assert_eq!(
            cluster.http(reader).get("/upload/back").expect(&[200]).text(),
            text,
            "mount to node {reader}"
        );
    }
    mount.unmount();
}

/// Overwrites the start of an existing file.
fn overwrite(mount: &Mount, path: &str, bytes: Vec<u8>) {
    let written = mount.at(path, async |files, path| {
        files
            .with_file(path, libc::O_WRONLY, async |file| {
                file.write_bytes(&"bytes", bytes.into()).await
            })
            .await
    });
    written.expect("write");
}

#[test]
fn rest_a_cluster_of_one_node_works_too() {
    let sandbox = stage("rest-single");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::new(&cluster);
    mount.write("file", "alone").expect("write");
    assert_eq!(cluster.http(1).get("/upload/file").expect(&[200]).text(), "alone");
    cluster.restart(1);
    cluster.wait_ready();
    assert_eq!(mount.read("file").expect("read"), b"alone");
    mount.unmount();
}

#[test]
fn rest_downloads_have_lengths_tags_and_ranges() {
    let sandbox = stage("rest-ranges");
    let mut random = Random::announced();
    let cluster = Cluster::start(&sandbox);
    let content = random.bytes(3_500_000);
    cluster
        .http(1)
        .post("/upload/file", content.clone())
        .expect(&[201]);
    let last = content.len() - 1;
    for slot in cluster.slots() {
        let http = cluster.http(slot);
        let head = http.head("/upload/file").expect(&[200]);
        assert_eq!(head.header("content-length"), Some("3500000"));
        assert!(head.body.is_empty());
        let tag = head.header("etag").expect("an ETag").to_string();
        assert_eq!(
            http.get("/upload/file").expect(&[200]).header("etag"),
            Some(tag.as_str())
        );
        http.get_with("/upload/file", ("If-None-Match", &tag))
            .expect(&[304]);
        for (range, from, to) in [
            ("bytes=0-0".to_string(), 0, 0),
            ("bytes=1000000-1100000".to_string(), 1_000_000, 1_100_000),
            ("bytes=3499990-".to_string(), 3_499_990, last),
            ("bytes=-5".to_string(), last - 4, last),
            ("bytes=3499999-9999999".to_string(), last, last),
        ] {
            let reply = http.get_with("/upload/file", ("Range", &range)).expect(&[206]);
            assert!(reply.body == content[from..=to], "node {slot}: {range}");
            let expected = format!("bytes {from}-{to}/3500000");
            assert_eq!(reply.header("content-range"), Some(expected.as_str()), "{range}");
        }
        let reply = http
            .get_with("/upload/file", ("Range", "bytes=3500000-"))
            .expect(&[416]);
        assert_eq!(reply.header("content-range"), Some("bytes */3500000"));
    }
    let tag = cluster
        .http(1)
        .head("/upload/file")
        .header("etag")
        .map(str::to_string);
    cluster.http(2).post("/upload/file", content).expect(&[201]);
    let new = cluster
        .http(3)
        .head("/upload/file")
        .header("etag")
        .map(str::to_string);
    assert_ne!(tag, new, "a file that was replaced has another tag");
}

#[test]
fn rest_status_shows_leader_and_writability() {
    let sandbox = stage("rest-status");
    let cluster = Cluster::start(&sandbox);
    // A follower may still be reading its log when the leader and the other follower already accept writes.
    wait_for("every node can write", Duration::from_secs(30), || {
        let mut slots = cluster.slots();
        slots.all(|slot| cluster.status(slot).is_ok_and(|status| status.writable))
    });
    let leader = cluster.leader();
    let mut ids = Vec::new();
    for slot in cluster.slots() {
        let status = cluster.status(slot).expect("status");
        assert_eq!(status.node.slot, slot);
        assert_eq!(status.leader.as_ref().map(|leader| leader.slot), Some(leader));
        assert!(status.writable && status.reason.is_none(), "{status:?}");
        assert_eq!(status.role, if slot == leader { "leader" } else { "follower" });
        ids.push(status.cluster_id.expect("a cluster has an id"));
    }
    assert!(ids.iter().all(|id| *id == ids[0] && id.len() == 32), "{ids:?}");
}

/// Sends `text` and then stalls without reading.
fn says(http: &Http, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(http.address()).expect("connect");
    stream.write_all(text.as_bytes()).expect("send");
    stream
}

/// Asserts that small requests complete promptly.
fn assert_small_calls(http: &Http) {
    // Use a new connection. The pooled one has been idle the longest, so the node may be closing it.
    let http = Http::new(http.address());
    for path in [
        "/download/small",
        "/healthz",
        "/status",
        "/metrics",
        "/files?limit=1",
        "/health/status",
    ] {
        let began = Instant::now();
        http.get(path).expect(&[200]);
        assert!(began.elapsed() < HANG, "{path} took {:?}", began.elapsed());
    }
    let began = Instant::now();
    http.post("/upload/small", "hello").expect(&[201]);
    assert!(began.elapsed() < HANG, "{:?}", began.elapsed());
}

#[test]
fn rest_clients_that_do_not_read_hold_up_nobody() {
    const CLIENTS: usize = 66;
    let sandbox = stage("rest-slow-readers");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let http = cluster.http(1);
    http.post("/upload/large", vec![7; 24 << 20]).expect(&[201]);
    http.post("/upload/small", "hello").expect(&[201]);
    let _stalled: Vec<TcpStream> = (0..CLIENTS)
        .map(|_| says(http, "GET /download/large HTTP/1.1\r\nhost: x\r\n\r\n"))
        .collect();
    std::thread::sleep(Duration::from_secs(1));
    assert_small_calls(http);
    // A client that reads is served, because stalled clients are displaced.
    assert_eq!(http.get("/download/large").expect(&[200]).body.len(), 24 << 20);
}

#[test]
fn rest_uploads_that_stall_hold_up_nobody() {
    const CLIENTS: usize = 80;
    let sandbox = stage("rest-stalled-uploads");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let http = cluster.http(1);
    http.post("/upload/small", "hello").expect(&[201]);
    let begun = "x".repeat(100 << 10);
    let _stalled: Vec<TcpStream> = (0..CLIENTS)
        .map(|n| {
            says(
                http,
                &format!(
                    "PUT /upload/stalled-{n} HTTP/1.1\r\nhost: x\r\ncontent-length: 9000000\r\n\r\n{begun}"
                ),
            )
        })
        .collect();
    std::thread::sleep(Duration::from_secs(1));
    assert_small_calls(http);
    http.post("/upload/large", vec![7; 5 << 20]).expect(&[201]);
    assert_eq!(list(http, "").len(), 2, "what stalls is not there");
}

#[test]
fn rest_connections_that_say_nothing_hold_up_nobody() {
    const CONNECTIONS: usize = 1100;
    let sandbox = stage("rest-idle");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let http = cluster.http(1);
    http.post("/upload/small", "hello").expect(&[201]);
    let _idle: Vec<TcpStream> = (0..CONNECTIONS).map(|_| says(http, "")).collect();
    assert_small_calls(http);
}

#[test]
fn without_a_quorum_rest_says_503_and_why_within_its_timeout() {
    let sandbox = stage("bad-no-quorum");
    let cluster = Cluster::start(&sandbox);
    let left = cluster.leader();
    let http = cluster.http(left);
    // Make the node open its session, so that later requests block in their calls.
    http.post("/upload/file", "content").expect(&[201]);
    for slot in cluster.followers() {
        cluster.kill(slot);
    }
    wait_for(
        "the node says that it cannot write",
        Duration::from_secs(15),
        || {
            cluster.status(left).is_ok_and(|status| {
                !status.writable && status.reason.is_some_and(|reason| !reason.is_empty())
            })
        },
    );
    type Request = (&'static str, fn(&Http) -> (u16, String));
    // An abandoned request may still take effect, so none of these touches the file that is checked at the
    // end.
    let requests: [Request; 4] = [
        ("POST", |http| http.raw("POST", b"/upload/new")),
        ("GET", |http| http.raw("GET", b"/upload/file")),
        ("DELETE", |http| http.raw("DELETE", b"/upload/other")),
        ("list", |http| http.raw("GET", b"/files")),
    ];
    for (what, request) in requests {
        let start = Instant::now();
        let (status, body) = request(http);
        assert_eq!(status, 503, "{what}: {body}");
        assert!(body.len() > 10, "{what}: the reason is told, not {body:?}");
        assert!(
            start.elapsed() < Duration::from_secs(20),
            "{what}: after {:?}",
            start.elapsed()
        );
    }
    for slot in cluster.slots().filter(|slot| *slot != left) {
        cluster.start_node(slot);
    }
    cluster.wait_ready();
    assert_eq!(http.get("/upload/file").expect(&[200]).text(), "content");
}

#[test]
fn a_node_that_is_being_stopped_asks_to_come_again() {
    let sandbox = stage("stopping");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let head =
        "PUT /upload/slow HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 1000000\r\n\r\n";
    let mut upload = says(cluster.http(1), head);
    // The node has started on the request once it asks for the body.
    let mut first = [0_u8; 12];
    upload.read_exact(&mut first).expect("receive");
    assert_eq!(String::from_utf8_lossy(&first), "HTTP/1.1 100");
    assert!(cluster.terminate(1).success());
    let mut answer = String::new();
    upload.read_to_string(&mut answer).expect("receive");
    assert!(
        answer.contains("HTTP/1.1 503") && answer.contains("retry-after: "),
        "{answer}"
    );
}
