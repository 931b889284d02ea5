//! Tests of many clients that transfer slowly. None of them is ever preempted, like clients that make steady progress.

use futures::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use quorumfs_proto::Sha256;
use tokio::sync::Barrier;

use super::*;

/// More than the node has chunk buffers.
const CLIENTS: usize = 70;

async fn patient() -> Rest {
    let never = Duration::from_secs(3600);
    Rest::with(ClientTimeouts {
        close_after: never,
        preempt_after: never,
    })
    .await
}

/// Starts downloads of `uri`, and returns each one's first frame and remaining body.
async fn begin_downloads(rest: &Rest, uri: &str) -> Vec<(Bytes, Body)> {
    let mut downloads = Vec::new();
    for _ in 0..CLIENTS {
        let response = rest.send(Request::get(uri).body(Body::empty()).unwrap()).await;
        assert_eq!(response.status(), 200);
        let mut body = response.into_body();
        let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
        downloads.push((first, body));
    }
    downloads
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_downloads_do_not_block_others() {
    let rest = patient().await;
    let content = bytes(1_300_000);
    rest.put("film", content.clone()).await;
    let downloads = begin_downloads(&rest, "/download/film").await;
    let part = [("range", "bytes=70001-1200000")];
    assert!(rest.ask("GET", "/dav/film", &part, "").await.body == content[70_001..=1_200_000]);
    for (first, body) in downloads {
        assert!([first, to_bytes(body, usize::MAX).await.unwrap()].concat() == content);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_downloads_fetch_only_blocks() {
    let rest = patient().await;
    rest.put("film", bytes(1 << 20)).await;
    rest.put("other", bytes(3 << 20)).await;
    let _downloads = begin_downloads(&rest, "/download/film").await;
    let ClientHandle::Ready(filesystem) = rest.handle.borrow().clone() else {
        panic!("the node is connected");
    };
    let before = filesystem.cache_statistics().bytes;
    let _others = begin_downloads(&rest, "/download/other").await;
    assert!(filesystem.cache_statistics().bytes - before < 256 << 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_uploads_do_not_block_others() {
    let rest = patient().await;
    let content = Bytes::from(bytes(300_000));
    let (paused, resumed) = (
        Arc::new(Barrier::new(CLIENTS + 1)),
        Arc::new(Barrier::new(CLIENTS + 1)),
    );
    let upload = async |number: usize| {
        let (paused, resumed, tail) = (
            Arc::clone(&paused),
            Arc::clone(&resumed),
            content.slice(100_000..),
        );
        let tail = stream::once(async move {
            paused.wait().await;
            resumed.wait().await;
            tail
        });
        let frames = stream::iter([content.slice(..100_000)]).chain(tail);
        let body = Body::from_stream(frames.map(Ok::<_, std::io::Error>));
        rest.put(&number.to_string(), body).await
    };
    let other = async {
        paused.wait().await;
        rest.put("other", bytes(1_300_000)).await;
        assert!(rest.get("/download/other").await.body == bytes(1_300_000));
        resumed.wait().await;
    };
    let uploads = futures::future::join_all((0..CLIENTS).map(upload));
    let (replies, ()) = tokio::join!(uploads, other);
    for (number, reply) in replies.iter().enumerate() {
        assert_eq!(reply.json()["sha256"], Sha256::of(&content).to_string());
        assert!(rest.get(&format!("/download/{number}")).await.body == content);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_archives_do_not_block_others() {
    let rest = patient().await;
    rest.put("album/film", bytes(300_000)).await;
    let alone = rest.get("/archive/album").await.body;
    let _downloads = begin_downloads(&rest, "/archive/album").await;
    assert!(rest.get("/archive/album").await.body == alone);
}
