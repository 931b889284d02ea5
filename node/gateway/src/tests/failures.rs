//! Tests of requests that fail for lack of a quorum, free space or a session, and of raw requests on a
//! socket.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::cluster::REASON;
use super::*;
use crate::connections::{self, ClientTimeouts, Limits};

#[tokio::test(flavor = "multi_thread")]
async fn lost_quorum_gives_503_until_restored() {
    let mut rest = Rest::start().await;
    rest.put("f", bytes(2_000_000)).await;
    let patient = rest.hasten(Duration::from_millis(400));
    State::set(&rest.state().leaderless, true);
    for (method, uri) in [
        ("PUT", "/upload/g"),
        ("GET", "/download/f"),
        ("HEAD", "/download/f"),
        ("DELETE", "/upload/f"),
        ("GET", "/files"),
    ] {
        // If the machine stalls until both deadlines have passed, the response takes precedence.
        let asked = tokio::time::timeout(Duration::from_secs(60), rest.ask(method, uri, &[], "body"));
        let reply = asked.await.unwrap_or_else(|_| panic!("{method} {uri} hangs"));
        assert_eq!(reply.status, 503, "{method} {uri}");
        assert_eq!(reply.header("retry-after"), "2");
        if method != "HEAD" {
            assert!(
                reply.json()["message"].as_str().unwrap().contains("quorum"),
                "{reply:?}"
            );
        }
    }
    assert_eq!(rest.get("/status").await.status, 200);
    State::set(&rest.state().leaderless, false);
    rest.router = patient;
    rest.put("g", "again").await;
    assert!(rest.get("/download/f").await.body == bytes(2_000_000));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_outlasts_a_change_of_leader() {
    let rest = Rest::start().await;
    let content = bytes(6_000_000);
    let (frames, receiver) = tokio::sync::mpsc::channel::<Result<Bytes, std::io::Error>>(1);
    let body = Body::from_stream(tokio_stream::wrappers::ReceiverStream::new(receiver));
    let feeding = async {
        for frame in content.chunks(500_000) {
            tokio::time::sleep(Duration::from_millis(50)).await;
            frames.send(Ok(Bytes::copy_from_slice(frame))).await.unwrap();
        }
        drop(frames);
    };
    let failing = async {
        rest.state()
            .until("it is under way", |state| state.chunk_count() >= 2)
            .await;
        State::set(&rest.state().leaderless, true);
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        State::set(&rest.state().leaderless, false);
    };
    let (reply, (), ()) = tokio::join!(rest.put("f", body), feeding, failing);
    assert_eq!(reply.json()["size"], 6_000_000);
    assert!(rest.get("/download/f").await.body == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_cluster_is_507_and_still_deletes() {
    let rest = Rest::start().await;
    rest.put("f", "x").await;
    State::set(&rest.state().full, true);
    for size in [10, 500_000, 9_000_000] {
        let reply = rest.ask("PUT", "/upload/g", &[], bytes(size)).await;
        assert_eq!(reply.failure(), (507, "no_space".into()), "{size}");
    }
    assert_eq!(rest.ask("DELETE", "/upload/f", &[], "").await.status, 204);
    State::set(&rest.state().full, false);
    rest.put("g", bytes(9_000_000)).await;
    let state = rest.state();
    state
        .until("what failed left nothing", |state| state.inodes() == 2)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_client_the_reason_is_reported() {
    let (sender, client) = watch::channel(ClientHandle::Connecting {
        reason: REASON.to_string(),
    });
    let router = router(RestState {
        timeouts: ClientTimeouts::default(),
        client,
        status: Arc::new(|| json!({ "writable": false, "reason": REASON })),
        feature_level: Arc::new(|| quorumfs_proto::level::NEWEST),
        cluster_id: Arc::new(|| Some(quorumfs_proto::ClusterId([1; 16]))),
        applied_beyond: Arc::new(|_| Box::pin(async {})),
        purge_obstacle: Arc::new(|| None),
        user_name: Arc::new(|_| None),
        contains_folder: Arc::new(|_| Some(false)),
        backup_facts: Arc::new(|_| Box::pin(async { None })),
        public_buckets: Arc::new(|| Box::pin(async { None })),
        request_timeout: Duration::from_secs(2),
    });
    let ask = async |uri: &str| {
        let request = Request::get(uri).body(Body::empty()).unwrap();
        read(router.clone().oneshot(request).await.unwrap()).await
    };
    let reply = ask("/files").await;
    assert_eq!(
        (reply.status, reply.json()["message"].as_str()),
        (503, Some(REASON))
    );
    let status = ask("/status").await;
    assert_eq!((status.status, &status.json()["writable"]), (200, &json!(false)));
    assert_eq!(status.json()["client"]["connected"], false);
    assert_eq!(
        ask("/download/..").await.status,
        400,
        "what is wrong anyway need not wait"
    );

    let cluster = TestCluster::start().await;
    sender.send_replace(ready(&cluster.client().await));
    assert_eq!(ask("/files").await.json(), json!([]));
}

/// Serves `rest` on a socket.
async fn served(rest: &Rest) -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = rest.router.clone();
    let never = std::future::pending();
    tokio::spawn(connections::serve(
        listener,
        None,
        router,
        Limits::default(),
        never,
    ));
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_are_refused_as_they_come_from_the_wire() {
    let rest = Rest::start().await;
    let address = served(&rest).await;
    let long_name = format!("/upload/{}", "x".repeat(256));
    let long_path = format!("/upload/{}", "x/".repeat(2050));
    for target in [
        "/upload/..",
        "/upload/.",
        "/upload/../x",
        "/upload/a/../../x",
        "/upload/a/%2e%2e/x",
        "/upload/a%00b",
        "/upload/a%2Fb",
        "/upload//etc/passwd",
        "/upload/a/",
        "/upload/%",
        "/download/./x",
        &long_name,
        &long_path,
    ] {
        for method in ["GET", "PUT", "POST", "DELETE"] {
            if method != "GET" && target.starts_with("/download") {
                continue;
            }
            let mut stream = TcpStream::connect(address).await.unwrap();
            let request = format!(
                "{method} {target} HTTP/1.1\r\nHost: n\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
            );
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            assert!(answer.starts_with("HTTP/1.1 400 "), "{method} {target}: {answer}");
            assert!(answer.contains("\"code\":\"invalid_path\""), "{answer}");
        }
    }
    assert_eq!(rest.state().inodes(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_disconnects_during_an_upload_leaves_no_file() {
    let rest = Rest::start().await;
    let address = served(&rest).await;
    for framing in ["Content-Length: 9000000", "Transfer-Encoding: chunked"] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let head = format!("PUT /upload/d/f HTTP/1.1\r\nHost: n\r\n{framing}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        if framing.starts_with("Transfer") {
            stream.write_all(b"895440\r\n").await.unwrap();
        }
        stream.write_all(&bytes(4_000_000)).await.unwrap();
        rest.state()
            .until("the upload is under way", |state| state.inodes() == 2)
            .await;
        drop(stream);
        rest.state()
            .until("nothing is left", |state| state.inodes() == 1)
            .await;
    }
    assert_eq!(rest.get("/files?kind=all").await.json(), json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_disconnects_during_an_upload_leaves_the_old_file() {
    let rest = Rest::start().await;
    rest.put("kept", "as it was").await;
    let mut stream = TcpStream::connect(served(&rest).await).await.unwrap();
    let head = "POST /upload/kept HTTP/1.1\r\nHost: n\r\nContent-Length: 9000000\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(&bytes(4_000_000)).await.unwrap();
    rest.state()
        .until("the upload is under way", |state| state.inodes() == 3)
        .await;
    drop(stream);
    rest.state()
        .until("nothing is left of it", |state| state.inodes() == 2)
        .await;
    assert_eq!(rest.get("/upload/kept").await.body, "as it was");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_upload_times_out_and_leaves_no_file() {
    let short = ClientTimeouts {
        close_after: Duration::from_secs(3),
        preempt_after: Duration::from_millis(100),
    };
    let rest = Rest::with(short).await;
    let address = served(&rest).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = "PUT /upload/d/f HTTP/1.1\r\nHost: n\r\nContent-Length: 9000000\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(&bytes(4_000_000)).await.unwrap();
    rest.state()
        .until("the upload is under way", |state| state.inodes() == 2)
        .await;
    rest.state()
        .until("nothing is left", |state| state.inodes() == 1)
        .await;
    let mut answer = String::new();
    // The connection may be reset, because more bytes were to come.
    let _ = stream.read_to_string(&mut answer).await;
    assert!(answer.starts_with("HTTP/1.1 408 "), "{answer}");
}
