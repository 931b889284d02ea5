//! Tests of many clients that transfer slowly. None of them is ever preempted, like clients that make steady
//! progress.

use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use quorumfs_proto::Sha256;
use tokio::sync::Barrier;

use super::*;
use crate::files::Gateway;
use crate::files::budget::{Purpose, TRANSFER_BYTES};
use crate::s3::syntax::error::S3Error;
use crate::s3::{Credentials, Identity, PublicBucket, S3Options};

/// More than the node has chunk buffers.
const CLIENTS: usize = 70;

const PATIENT: ClientTimeouts = ClientTimeouts {
    close_after: Duration::from_secs(3600),
    preempt_after: Duration::from_secs(3600),
};

async fn patient() -> Rest {
    Rest::with(PATIENT).await
}

/// Like [`patient`], but also returns the gateway behind the router.
async fn patient_gateway() -> (Rest, Gateway) {
    let mut rest = patient().await;
    let gateway = Gateway::new(&rest_state(
        rest.handle.subscribe(),
        PATIENT,
        Duration::from_secs(10),
    ));
    rest.router = super::authorized(&gateway);
    (rest, gateway)
}

/// Starts `count` requests whose responses nobody reads.
async fn unread(rest: &Rest, count: usize, method: &str, uri: &str) -> Vec<Response<Body>> {
    let mut responses = Vec::new();
    for number in 0..count {
        let request = Request::builder()
            .method(method)
            .uri(uri)
            .header("depth", "infinity");
        let response = rest.send(request.body(Body::empty()).unwrap()).await;
        assert!(response.status().is_success(), "request {number}: {response:?}");
        responses.push(response);
    }
    responses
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
    let paused = Arc::new(Barrier::new(CLIENTS + 1));
    let resumed = Arc::new(Barrier::new(CLIENTS + 1));
    let upload = async |number: usize| {
        let paused = Arc::clone(&paused);
        let resumed = Arc::clone(&resumed);
        let tail = content.slice(100_000..);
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

#[tokio::test(flavor = "multi_thread")]
async fn slow_listings_do_not_block_others() {
    let rest = patient().await;
    rest.put("album/film", "x").await;
    let slow = unread(&rest, CLIENTS, "PROPFIND", "/dav/").await;
    assert_eq!(rest.get("/files").await.json()[0]["path"], "album/film");
    let other = rest.ask("PROPFIND", "/dav/", &[("depth", "infinity")], "").await;
    for response in slow {
        assert_eq!(read(response).await.body, other.body);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_backups_do_not_block_others() {
    let rest = patient().await;
    rest.put("album/film", bytes(300_000)).await;
    assert_eq!(
        rest.ask("POST", "/snapshots", &[], r#"{"name": "s"}"#)
            .await
            .status,
        201
    );
    for uri in ["/snapshots/s/stream", "/snapshots/s/listing"] {
        let alone = rest.get(uri).await.body;
        let slow = unread(&rest, CLIENTS, "GET", uri).await;
        assert!(rest.get(uri).await.body == alone);
        for response in slow {
            assert!(read(response).await.body == alone);
        }
    }
}

/// Permits every S3 request.
struct Anybody;

impl Credentials for Anybody {
    fn look_up(&self, _: Option<&str>) -> BoxFuture<'_, Result<Identity, S3Error>> {
        Box::pin(async {
            Ok(Identity {
                secret: None,
                rights: Rights::unchecked(&[]),
                permits: Box::new(|_, _| Ok(())),
            })
        })
    }

    fn public_bucket(&self, _: &Name) -> BoxFuture<'_, Result<Option<PublicBucket>, S3Error>> {
        Box::pin(async { Ok(None) })
    }

    fn public_buckets_along(&self, _: &[Name]) -> BoxFuture<'_, Result<Vec<PublicBucket>, S3Error>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn buckets_named(&self, _: &Name) -> BoxFuture<'_, Result<Vec<Vec<Name>>, S3Error>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_xml_bodies_do_not_block_others() {
    let (mut rest, gateway) = patient_gateway().await;
    rest.put("bucket/kept", "x").await;
    rest.router = gateway.s3(S3Options {
        credentials: Arc::new(Anybody),
        scheme: "http",
        address: "localhost".into(),
        domains: Vec::new(),
    });
    // No body ends until the node has begun to receive all of them.
    let all_begun = Arc::new(Barrier::new(CLIENTS));
    let deletions = (0..CLIENTS).map(async |_| {
        let all_begun = Arc::clone(&all_begun);
        let tail = stream::once(async move {
            all_begun.wait().await;
            "<Object><Key>gone</Key></Object></Delete>".to_string()
        });
        let frames = stream::iter([format!("<Delete>{}", " ".repeat(70_000))]).chain(tail);
        let body = Body::from_stream(frames.map(Ok::<_, std::io::Error>));
        let reply = rest
            .ask("POST", "/bucket?delete", &[("host", "localhost")], body)
            .await;
        assert!(
            String::from_utf8_lossy(&reply.body).contains("<Deleted>"),
            "{reply:?}"
        );
    });
    futures::future::join_all(deletions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_slow_downloads_hold_few_chunks() {
    let (rest, gateway) = patient_gateway().await;
    let content = bytes(3 << 20);
    let memory = &gateway.0.memory;
    rest.put("film", content.clone()).await;
    let mut slow = unread(&rest, 1000, "GET", "/download/film").await;
    for response in &mut slow {
        response.frame().await.unwrap().unwrap();
    }
    assert_eq!(memory.used_bytes(Purpose::Transfer), 1000 * TRANSFER_BYTES);
    assert_eq!(memory.used_bytes(Purpose::DownloadChunks), 64 << 20);
    assert!(rest.get("/download/film").await.body == content);
    drop(slow);
    let is_free =
        |_: &State| memory.used_bytes(Purpose::Transfer) + memory.used_bytes(Purpose::DownloadChunks) == 0;
    rest.state().until("the memory is released", is_free).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_budget_rejects_only_new_transfers() {
    let (rest, gateway) = patient_gateway().await;
    rest.put("album/film", bytes(300_000)).await;
    let alone = rest.get("/archive/album").await.body;
    let is_free = |_: &State| gateway.0.memory.used_bytes(Purpose::Transfer) == 0;
    rest.state().until("the memory is released", is_free).await;
    let begun = unread(&rest, 1, "GET", "/archive/album").await.remove(0);
    let _others = gateway.0.memory.fill(0);
    assert_eq!(
        rest.get("/download/album/film").await.failure(),
        (503, "unavailable".into())
    );
    rest.put("small", "x").await;
    assert_eq!(rest.get("/download/small").await.body, "x");
    assert_eq!(
        rest.get("/files?dir=&sort=name&offset=100000&limit=10000")
            .await
            .status,
        200
    );
    assert!(read(begun).await.body == alone);
}
