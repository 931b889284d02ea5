//! A gRPC client with a mount token that makes none of a mount's checks, and keeps one stream of calls open.

use std::path::Path;

use quorumfs_proto::call::Mutation;
use quorumfs_proto::{
    ClientRequest, ClientResponse, Command, FsError, Lane, Outcome, Query, Reply, RequestId, SessionId,
    SessionSecret, codec,
};
use quorumfs_tests::environment::HANG;
use quorumfs_wire::file_system_client::FileSystemClient;
use quorumfs_wire::mount_token::MountToken;
use quorumfs_wire::peer_client::PeerClient;
use quorumfs_wire::{
    CallRequest, CallResponse, ChunkStatus, DiscoverRequest, GetChunkRequest, GetChunkResponse, MountGrant,
    PutChunkRequest, RaftMessage,
};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Status, Streaming};

pub const SECRET: SessionSecret = SessionSecret([7; 32]);

/// A TLS connection to one node, without a client certificate.
pub struct Connection {
    channel: Channel,
    token: Option<MountToken>,
    runtime: Runtime,
}

impl Connection {
    pub fn new(address: &str, authority: &Path, token: Option<&str>) -> Connection {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("start a runtime");
        let authority = Certificate::from_pem(std::fs::read(authority).expect("read the CA"));
        let endpoint = Endpoint::from_shared(format!("https://{address}")).expect("an address");
        let endpoint = endpoint
            .tls_config(ClientTlsConfig::new().ca_certificate(authority))
            .expect("a valid CA");
        Connection {
            channel: runtime.block_on(endpoint.connect()).expect("connect"),
            token: token.and_then(MountToken::new),
            runtime,
        }
    }

    fn wait<T>(&self, exchange: impl Future<Output = Result<T, Status>>) -> Result<T, Code> {
        let result = self
            .runtime
            .block_on(async { tokio::time::timeout(HANG, exchange).await });
        result.expect("the node responds").map_err(|status| status.code())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        self.token
            .iter()
            .fold(Request::new(message), |request, token| token.attach(request))
    }

    fn service(&self) -> FileSystemClient<Channel> {
        FileSystemClient::new(self.channel.clone())
    }

    pub fn discover(&self) -> Result<Option<MountGrant>, Code> {
        let response = self.wait(self.service().discover(self.request(DiscoverRequest {})))?;
        Ok(response.into_inner().grant)
    }

    pub fn vote(&self) -> Result<(), Code> {
        let mut peer = PeerClient::new(self.channel.clone());
        self.wait(peer.vote(self.request(RaftMessage::default())))
            .map(drop)
    }

    pub fn get(&self, request: GetChunkRequest) -> Result<GetChunkResponse, Code> {
        let responses = self.wait(
            self.service()
                .get_chunks(self.request(tokio_stream::once(request))),
        )?;
        Ok(self.wait(responses.into_inner().message())?.expect("a response"))
    }

    pub fn put(&self, request: PutChunkRequest) -> Result<ChunkStatus, Code> {
        let responses = self.wait(
            self.service()
                .put_chunks(self.request(tokio_stream::once(request))),
        )?;
        Ok(self
            .wait(responses.into_inner().message())?
            .expect("a response")
            .status())
    }

    /// Opens a stream of calls, and a session on it.
    pub fn open(self) -> Result<Session, Code> {
        let (requests, queue) = mpsc::unbounded_channel();
        let responses = self.wait(
            self.service()
                .calls(self.request(UnboundedReceiverStream::new(queue))),
        )?;
        let mut session = Session {
            id: SessionId(rand::random()),
            takes_leases: false,
            recalls: Vec::new(),
            sequence: 1,
            requests,
            responses: responses.into_inner(),
            connection: self,
        };
        let (reply, _) = session.call(&opening(session.id));
        assert!(matches!(reply, ClientResponse::Session(_)), "{reply:?}");
        Ok(session)
    }
}

pub fn opening(session: SessionId) -> ClientRequest {
    ClientRequest::OpenSessionWithKey {
        session,
        description: String::from("test client"),
        secret: SECRET,
    }
}

/// A session on the leader.
pub struct Session {
    pub id: SessionId,
    pub takes_leases: bool,
    /// The recalls that have arrived. They are not acknowledged.
    pub recalls: Vec<quorumfs_proto::lease::Recall>,
    sequence: u64,
    requests: mpsc::UnboundedSender<CallRequest>,
    responses: Streaming<CallResponse>,
    pub connection: Connection,
}

impl Session {
    /// Waits for the next response that is not a notice, or for the status that ends the stream.
    pub fn receive(&mut self) -> Result<CallResponse, Code> {
        loop {
            let response = self.connection.wait(self.responses.message())?.ok_or(Code::Ok)?;
            if response.call_id != 0 {
                return Ok(response);
            }
            if let Ok(recall) = codec::decode(&response.recall) {
                self.recalls.push(recall);
            }
        }
    }

    pub fn call(&mut self, call: &ClientRequest) -> (ClientResponse, CallResponse) {
        let request = CallRequest {
            call_id: 1,
            call: codec::encode(call),
            session: self.id.0,
            answers_unlinked: true,
            takes_leases: self.takes_leases,
            takes_write_leases: self.takes_leases,
            validates_files: self.takes_leases,
            ..CallRequest::default()
        };
        self.requests.send(request).expect("the stream is open");
        let response = self.receive().expect("a response");
        let reply: ClientResponse = codec::decode(&response.reply).expect("a reply");
        self.sequence += u64::from(matches!(reply, ClientResponse::Outcome(_)));
        (reply, response)
    }

    pub fn query(&mut self, query: &Query) -> Result<Reply, FsError> {
        match self.call(&ClientRequest::Query(query.clone())).0 {
            ClientResponse::Reply(reply) => reply,
            other => panic!("{query:?}: {other:?}"),
        }
    }

    pub fn mutation(&self, command: &Command) -> ClientRequest {
        let request = RequestId {
            session: self.id,
            lane: Lane(0),
            sequence: self.sequence,
        };
        ClientRequest::Mutate(Mutation {
            request,
            chunk_low_water: 0,
            command: command.clone(),
        })
    }

    pub fn mutate(&mut self, command: &Command) -> Result<Outcome, FsError> {
        let call = self.mutation(command);
        match self.call(&call).0 {
            ClientResponse::Outcome(outcome) => outcome,
            other => panic!("{command:?}: {other:?}"),
        }
    }
}
