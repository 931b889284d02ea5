//! The harness that tests the complete file API against an in-process cluster.

mod abandoned_uploads;
mod archives;
mod cluster;
mod downloads;
mod failures;
mod journal;
mod listings;
mod slow_clients;
mod slow_cluster;
mod uploads;
mod webdav;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, HeaderName, Request, Response, StatusCode};
use bytes::Bytes;
use quorumfs_client::ClusterExt as _;
use quorumfs_client::{Client, Cluster as _};
use quorumfs_fs::Filesystem;
use quorumfs_proto::command::{IfExists, NewInode, NewKind, Operation, Privileges, Target};
use quorumfs_proto::{Command, Extent, InodeNumber, Name, OperationResult, SymlinkTarget};
use serde_json::{Value, json};
use tokio::sync::watch;
use tower::ServiceExt as _;

use crate::connections::ClientTimeouts;
use crate::files::{BackupFacts, ClientHandle, Gateway, RestState, Rights, filesystem_options};
use cluster::{State, TestCluster};

/// A node's REST API and the cluster behind it.
struct Rest {
    router: Router,
    cluster: TestCluster,
    client: Client,
    handle: watch::Sender<ClientHandle>,
}

/// A response, read to its end.
#[derive(Debug)]
struct Reply {
    status: u16,
    headers: HeaderMap,
    body: Bytes,
}

impl Reply {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    fn header(&self, name: &'static str) -> &str {
        let value = self.headers.get(HeaderName::from_static(name));
        value.map_or("", |value| value.to_str().unwrap())
    }

    /// Returns status and `code` of a failure, after a check of its format.
    fn failure(&self) -> (u16, String) {
        let body = self.json();
        assert!(!body["message"].as_str().unwrap().is_empty());
        assert!(body.get("hint").is_some());
        (self.status, body["code"].as_str().unwrap().to_string())
    }
}

/// Returns the routes, with the rights of an administrator for each request that has no others.
fn authorized(gateway: &Gateway) -> Router {
    gateway
        .rest(crate::routes::Routes::default())
        .layer(axum::middleware::map_request(
            async |mut request: Request<Body>| {
                request
                    .extensions_mut()
                    .get_or_insert_with(|| Rights::unchecked(&[]));
                request
            },
        ))
}

fn router(state: RestState) -> Router {
    authorized(&Gateway::new(&state))
}

fn serving(
    client: watch::Receiver<ClientHandle>,
    timeouts: ClientTimeouts,
    request_timeout: Duration,
) -> Router {
    router(rest_state(client, timeouts, request_timeout))
}

fn rest_state(
    client: watch::Receiver<ClientHandle>,
    timeouts: ClientTimeouts,
    request_timeout: Duration,
) -> RestState {
    RestState {
        timeouts,
        client,
        status: Arc::new(|| json!({ "writable": true, "node": 1 })),
        feature_level: Arc::new(|| quorumfs_proto::level::NEWEST),
        cluster_id: Arc::new(|| Some(quorumfs_proto::ClusterId([1; 16]))),
        applied_beyond: Arc::new(|_| Box::pin(async {})),
        purge_obstacle: Arc::new(|| None),
        user_name: Arc::new(|_| None),
        contains_folder: Arc::new(|_| Some(false)),
        backup_facts: Arc::new(|_| Box::pin(async { Some(BackupFacts::default()) })),
        public_buckets: Arc::new(|| Box::pin(async { None })),
        request_timeout,
    }
}

impl Rest {
    async fn start() -> Rest {
        Rest::with(ClientTimeouts::default()).await
    }

    async fn with(timeouts: ClientTimeouts) -> Rest {
        let cluster = TestCluster::start().await;
        let client = cluster.client().await;
        let (handle, receiver) = watch::channel(ready(&client));
        Rest {
            router: serving(receiver, timeouts, Duration::from_secs(10)),
            cluster,
            client,
            handle,
        }
    }

    /// Sets the request timeout, and returns the previous router.
    fn hasten(&mut self, request_timeout: Duration) -> Router {
        let hasty = serving(
            self.handle.subscribe(),
            ClientTimeouts::default(),
            request_timeout,
        );
        std::mem::replace(&mut self.router, hasty)
    }

    fn state(&self) -> &State {
        &self.cluster.state
    }

    async fn send(&self, request: Request<Body>) -> Response<Body> {
        self.router.clone().oneshot(request).await.unwrap()
    }

    async fn ask(&self, method: &str, uri: &str, headers: &[(&str, &str)], body: impl Into<Body>) -> Reply {
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.send(request.body(body.into()).unwrap()).await;
        read(response).await
    }

    async fn get(&self, uri: &str) -> Reply {
        self.ask("GET", uri, &[], Body::empty()).await
    }

    async fn put(&self, path: &str, body: impl Into<Body>) -> Reply {
        let reply = self.ask("PUT", &format!("/upload/{path}"), &[], body).await;
        assert_eq!(reply.status, 201, "{reply:?}");
        reply
    }

    /// Changes the filesystem like a mount.
    async fn make(&self, parent: InodeNumber, name: &str, kind: NewKind) -> InodeNumber {
        let create = Operation::Create {
            parent: Target::Inode(parent),
            name: Name::new(name.as_bytes().to_vec()).unwrap(),
            inode: NewInode {
                kind,
                mode: 0o755,
                uid: 0,
                gid: 0,
            },
            existing: IfExists::Refuse,
        };
        let outcome = self.client.mutate(Command::single(create), &[]).await.unwrap();
        match outcome.results[0] {
            OperationResult::Entry { inode, .. } => inode,
            ref other => panic!("{other:?}"),
        }
    }

    async fn link_to(&self, name: &str, target: &str) -> InodeNumber {
        let target = SymlinkTarget::new(target.as_bytes().to_vec()).unwrap();
        self.make(InodeNumber::ROOT, name, NewKind::Symlink(target)).await
    }

    /// Writes to a file in place, like a mount.
    async fn write(&self, inode: u64, offset: u64, payload: &[u8]) {
        let chunk = self.client.new_chunk(Bytes::copy_from_slice(payload), None);
        let piece = Extent {
            file_offset: offset,
            length: payload.len() as u32,
            chunk: chunk.id(),
            chunk_offset: 0,
        };
        let command = Command {
            chunks: vec![chunk.inline()],
            operations: vec![Operation::Write {
                inode: Target::Inode(InodeNumber(inode)),
                extents: vec![piece],
                mtime: None,
                privileges: Privileges::Keep,
            }],
        };
        self.client.mutate(command, &[]).await.unwrap();
    }
}

/// Creates the filesystem of a node.
fn ready(client: &Client) -> ClientHandle {
    ClientHandle::Ready(Filesystem::new(
        client.clone(),
        filesystem_options(),
        &Arc::default(),
    ))
}

async fn read(response: Response<Body>) -> Reply {
    let (head, body) = response.into_parts();
    Reply {
        status: head.status.as_u16(),
        headers: head.headers,
        body: to_bytes(body, usize::MAX).await.unwrap(),
    }
}

/// Returns bytes whose period is unrelated to the length of a chunk.
fn bytes(length: usize) -> Vec<u8> {
    (0..length as u64)
        .map(|i| (i.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as u8)
        .collect()
}

/// Returns a body in frames of `frame_bytes`, without a length.
fn streamed(bytes: &[u8], frame_bytes: usize) -> Body {
    let frames: Vec<Result<Bytes, std::io::Error>> = bytes
        .chunks(frame_bytes)
        .map(|frame| Ok(Bytes::copy_from_slice(frame)))
        .collect();
    Body::from_stream(futures::stream::iter(frames))
}

#[tokio::test(flavor = "multi_thread")]
async fn status_includes_the_client() {
    let rest = Rest::start().await;
    let reply = rest.get("/status").await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.json()["writable"], true);
    assert_eq!(reply.json()["client"]["connected"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_are_json() {
    let rest = Rest::start().await;
    assert_eq!(
        rest.get("/nowhere").await.failure(),
        (404, "no_such_endpoint".into())
    );
    let reply = rest.ask("PATCH", "/upload/a", &[], "x").await;
    assert_eq!(reply.failure(), (405, "method_not_allowed".into()));
    for method in ["GET", "HEAD", "POST", "PUT", "DELETE"] {
        assert!(reply.header("allow").contains(method), "{:?}", reply.headers);
    }
    let reply = rest.ask("DELETE", "/download/a", &[], "").await;
    assert_eq!(
        StatusCode::from_u16(reply.status).unwrap(),
        StatusCode::METHOD_NOT_ALLOWED
    );
    for uri in ["/upload", "/upload/", "/download/"] {
        assert_eq!(
            rest.get(uri).await.failure(),
            (400, "invalid_path".into()),
            "{uri}"
        );
    }
}
