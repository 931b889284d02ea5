//! A raw wire protocol client. It bypasses the client crate, so that a test controls retries, target nodes
//! and request IDs.

use std::time::Duration;

use bytes::Bytes;
use quorumfs_proto::call::{ClientRequest, ClientResponse, Mutation, Refusal};
use quorumfs_proto::chunk::block_crcs;
use quorumfs_proto::codec::{decode, encode};
use quorumfs_proto::command::{Command, IfExists, NewInode, NewKind, Operation, Target};
use quorumfs_proto::{
    ChunkBody, ChunkId, InodeNumber, Lane, Name, NewChunk, Query, Reply, RequestId, SessionId, SessionSecret,
    Sha256,
};
use quorumfs_wire as wire;
use quorumfs_wire::file_system_client::FileSystemClient;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The timeout of one call to one node. It leaves time to try another node.
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// Maximum time to get a result from any node.
const DECIDE_LIMIT: Duration = crate::environment::HANG;

/// A session that the test controls directly.
#[derive(Debug)]
pub struct WireClient {
    runtime: Runtime,
    addresses: Vec<String>,
    session: SessionId,
    secret: SessionSecret,
}

impl WireClient {
    /// Opens a session at the cluster of these gRPC addresses (as in `--members`).
    pub fn connect(members: &str) -> WireClient {
        let client = WireClient {
            runtime: Runtime::new().expect("start a runtime"),
            addresses: members.split(',').map(str::to_string).collect(),
            session: SessionId(rand::random()),
            secret: SessionSecret(rand::random()),
        };
        let open = client.opening();
        let reply = client.decided(&open);
        assert!(
            matches!(reply, ClientResponse::Session(_)),
            "open a session: {reply:?}"
        );
        client
    }

    /// The call that opens the session.
    pub fn opening(&self) -> ClientRequest {
        ClientRequest::OpenSessionWithKey {
            session: self.session,
            description: "whole-cluster test".to_string(),
            secret: self.secret,
        }
    }

    /// Returns a client that knows this session's ID but not its secret.
    pub fn impostor(&self) -> WireClient {
        WireClient {
            runtime: Runtime::new().expect("start a runtime"),
            addresses: self.addresses.clone(),
            session: self.session,
            secret: SessionSecret(rand::random()),
        }
    }

    /// Sends `call` to the leader, retrying until there is a result.
    #[track_caller]
    pub fn call(&self, call: &ClientRequest) -> ClientResponse {
        self.decided(call)
    }

    /// The session's id.
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// A mutation of this session.
    pub fn mutation(&self, lane: u16, sequence: u64, command: Command) -> Mutation {
        Mutation {
            request: RequestId {
                session: self.session,
                lane: Lane(lane),
                sequence,
            },
            chunk_low_water: 0,
            command,
        }
    }

    /// A mutation of one operation.
    pub fn operation(&self, lane: u16, sequence: u64, operation: Operation) -> Mutation {
        self.mutation(lane, sequence, Command::single(operation))
    }

    /// Sends `mutation` to the leader, retrying until there is a result.
    #[track_caller]
    pub fn mutate(&self, mutation: &Mutation) -> ClientResponse {
        self.decided(&ClientRequest::Mutate(mutation.clone()))
    }

    /// Sends `query` to the leader.
    #[track_caller]
    pub fn query(&self, query: Query) -> Reply {
        match self.decided(&ClientRequest::Query(query)) {
            ClientResponse::Reply(Ok(answer)) => answer,
            other => panic!("a query was answered {other:?}"),
        }
    }

    /// Returns the status with which the node at `address` responds to a read of the first byte of the file
    /// `name` in the root.
    #[track_caller]
    pub fn read_status(&self, address: &str, name: &str) -> wire::ChunkStatus {
        let name = Name::new(name.as_bytes().to_vec()).expect("a valid name");
        let Reply::Attributes(file) = self.query(Query::Lookup {
            parent: InodeNumber::ROOT,
            name,
        }) else {
            panic!("a lookup returns attributes");
        };
        let Reply::Extents(page) = self.query(Query::Extents {
            inode: file.inode,
            from: 0,
            to: 1,
            extents_max: 1,
        }) else {
            panic!("a query of extents returns extents");
        };
        let request = wire::GetChunkRequest {
            call_id: 1,
            chunk: Some(page.extents[0].chunk.into()),
            length: 1,
            ..wire::GetChunkRequest::default()
        };
        self.runtime.block_on(async {
            let mut client = FileSystemClient::connect(format!("http://{address}"))
                .await
                .expect("connect");
            let (sender, requests) = mpsc::channel(1);
            sender.send(request).await.expect("queue the request");
            let responses = client
                .get_chunks(ReceiverStream::new(requests))
                .await
                .expect("open a stream");
            let response = responses.into_inner().message().await.expect("read the stream");
            response.expect("a response").status()
        })
    }

    /// Stores a chunk for this session without referencing it.
    #[track_caller]
    pub fn put_chunk(&self, counter: u64, payload: &[u8]) -> NewChunk {
        let id = ChunkId {
            session: self.session,
            counter,
        };
        let sha256 = Sha256::of(payload);
        let request = wire::PutChunkRequest {
            call_id: 1,
            chunk: Some(id.into()),
            sha256: Bytes::copy_from_slice(&sha256.0),
            payload: Bytes::copy_from_slice(payload),
            block_crcs: block_crcs(payload),
            ..wire::PutChunkRequest::default()
        };
        let put = |address: &str| {
            let exchange = async {
                let mut client = FileSystemClient::connect(format!("http://{address}"))
                    .await
                    .map_err(|e| e.to_string())?;
                let (sender, requests) = mpsc::channel(1);
                sender.send(request.clone()).await.map_err(|e| e.to_string())?;
                let answers = client.put_chunks(ReceiverStream::new(requests)).await;
                let answer = answers
                    .map_err(|e| e.to_string())?
                    .into_inner()
                    .message()
                    .await
                    .map_err(|e| e.to_string())?;
                let answer = answer.ok_or("the stream ended")?;
                match answer.status() {
                    wire::ChunkStatus::Ok => Ok(()),
                    status => Err(format!("{status:?} {}", answer.detail)),
                }
            };
            let limited = async { tokio::time::timeout(CALL_LIMIT, exchange).await };
            self.runtime
                .block_on(limited)
                .unwrap_or_else(|_| Err(format!("no answer within {CALL_LIMIT:?}")))
        };
        let refusals: Vec<String> = self
            .addresses
            .iter()
            .map_while(|address| put(address).err())
            .collect();
        assert!(
            refusals.len() < self.addresses.len(),
            "nobody took a chunk: {refusals:?}"
        );
        NewChunk {
            id,
            length: payload.len() as u32,
            sha256,
            body: ChunkBody::Stored,
        }
    }

    /// Closes the session. Its unreferenced chunks can no longer be referenced.
    #[track_caller]
    pub fn close(&self) {
        let session = self.session;
        let reply = self.decided(&ClientRequest::CloseSession { session });
        assert!(
            matches!(reply, ClientResponse::Session(_)),
            "close a session: {reply:?}"
        );
    }

    /// Sends `call` to one node without retrying. Fails if there is no reply.
    pub fn send_once(&self, address: &str, call: &ClientRequest) -> Result<ClientResponse, String> {
        decode(&self.send_encoded(address, encode(call))?.reply).map_err(|e| e.to_string())
    }

    /// Like [`WireClient::send_once`], for any bytes. Returns the whole response.
    pub fn send_encoded(&self, address: &str, call: Bytes) -> Result<wire::CallResponse, String> {
        let exchange = async {
            let mut client = FileSystemClient::connect(format!("http://{address}"))
                .await
                .map_err(|e| e.to_string())?;
            // Keep the sender until the reply arrives, because closing the request stream may close the reply
            // stream too.
            let (sender, requests) = mpsc::channel(1);
            let request = wire::CallRequest {
                call_id: 1,
                call,
                hello: Some(wire::SessionHello {
                    session: self.session.0,
                    secret: Bytes::copy_from_slice(&self.secret.0),
                }),
                statistics: Some(wire::ClientStatistics::default()),
                ..Default::default()
            };
            sender.send(request).await.map_err(|e| e.to_string())?;
            let answers = client.calls(ReceiverStream::new(requests)).await;
            let answer = answers
                .map_err(|e| e.to_string())?
                .into_inner()
                .message()
                .await
                .map_err(|e| e.to_string())?;
            answer.ok_or_else(|| String::from("the stream ended"))
        };
        let limited = async { tokio::time::timeout(CALL_LIMIT, exchange).await };
        self.runtime
            .block_on(limited)
            .unwrap_or_else(|_| Err(format!("{address}: no answer within {CALL_LIMIT:?}")))
    }

    #[track_caller]
    fn decided(&self, call: &ClientRequest) -> ClientResponse {
        let start = std::time::Instant::now();
        let mut last = String::new();
        while start.elapsed() < DECIDE_LIMIT {
            for address in &self.addresses {
                match self.send_once(address, call) {
                    Ok(ClientResponse::Refused(
                        refusal @ (Refusal::NotLeader { .. } | Refusal::Unavailable { .. }),
                    )) => {
                        last = format!("{address}: {refusal:?}");
                    }
                    Ok(reply) => return reply,
                    Err(error) => last = format!("{address}: {error}"),
                }
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        panic!("nobody decided within {DECIDE_LIMIT:?}; last: {last}");
    }
}

/// The operation that makes `name` in the root directory, unless it is there.
pub fn create_in_root(name: &str, kind: NewKind) -> Operation {
    Operation::Create {
        parent: Target::Inode(InodeNumber::ROOT),
        name: Name::new(name.as_bytes().to_vec()).expect("a valid name"),
        inode: NewInode {
            kind,
            mode: 0o755,
            uid: 0,
            gid: 0,
        },
        existing: IfExists::Refuse,
    }
}
