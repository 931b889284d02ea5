//! Connections to the other nodes.
//!
//! There is one connection for each purpose, because a connection shares one flow-control window and one
//! driver task: a gigabyte of chunks must not delay a heartbeat. Connections are made on first use and
//! reconnect automatically.
//!
//! This module does not know the messages.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorumfs_flow::{Activity, Watched, connect};
use quorumfs_proto::limits::MESSAGE_BYTES_MAX;
use quorumfs_proto::{Addresses, ClusterId, Member, NodeId, Sha256};
use quorumfs_runtime::tls::{Certificates, Guarded};
use quorumfs_wire::chunk_stream::{self, Channel};
use quorumfs_wire::peer_client::PeerClient;
use subtle::ConstantTimeEq as _;
use tokio_util::either::Either;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Error, Uri};

use crate::releases::Releases;

/// The gRPC metadata key that carries the cluster ID in every request between nodes.
pub const CLUSTER_KEY: &str = "quorumfs-cluster";

/// The metadata key that names the intended receiver, so that any other node rejects the request. It is set
/// when the identity of the responder matters, because a wiped node has a new incarnation at the same
/// address.
pub const NODE_KEY: &str = "quorumfs-node";

/// The interval of pings on an idle connection, and the silence after which a connection is closed. Nodes
/// poll each other every two to four seconds, and a connection that carries those polls should need no pings.
const PING_INTERVAL: Duration = Duration::from_millis(3_900);
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// The same for bulk connections, which are many and mostly idle. A transfer notices a stall by itself, and
/// sooner.
const BULK_PING_INTERVAL: Duration = Duration::from_millis(4_500);
const BULK_SILENCE_MAX: Duration = Duration::from_secs(8);

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// Heartbeats, votes and probes.
    Raft,
    /// Log entries. They carry the data of small files, which takes seconds on a slow link.
    Log,
    /// Small requests and their responses.
    Control,
    /// Chunks and snapshots.
    Bulk,
}

/// A client of a peer that adds the cluster's id to every request.
pub type Peer = PeerClient<InterceptedService<Channel, AddressHeaders>>;

/// Adds [`CLUSTER_KEY`] and [`NODE_KEY`] to requests, and fails those for an outdated member.
#[derive(Clone, Debug)]
pub struct AddressHeaders {
    cluster: Option<MetadataValue<Ascii>>,
    node: Option<(NodeId, MetadataValue<Ascii>)>,
    releases: Arc<Releases>,
}

impl Interceptor for AddressHeaders {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        if let Some(cluster) = &self.cluster {
            request.metadata_mut().insert(CLUSTER_KEY, cluster.clone());
        }
        if let Some((node, value)) = &self.node {
            self.releases.refuse_outdated(*node)?;
            request.metadata_mut().insert(NODE_KEY, value.clone());
        }
        Ok(request)
    }
}

/// A member's gRPC address as recorded in the membership at the last check, and the address at which it was
/// actually found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberAddress {
    /// The recorded address.
    pub recorded: String,
    /// The current address.
    pub found: String,
}

/// The connections of this node to other nodes.
#[derive(Debug, Default, quorumfs_macros::ThreadSafe)]
pub struct Transport {
    /// Which of the other nodes are too old to work with.
    pub(crate) releases: Arc<Releases>,
    tls: Option<Arc<Certificates>>,
    cluster: Mutex<Option<ClusterId>>,
    places: Mutex<HashMap<NodeId, MemberAddress>>,
    channels: Mutex<HashMap<(String, Purpose), (Channel, Activity)>>,
}

impl Transport {
    /// Creates a transport without connections.
    pub fn new(tls: Option<Arc<Certificates>>) -> Transport {
        Transport {
            tls,
            ..Transport::default()
        }
    }

    /// Fails unless `node`, which `peer` leads to, runs a supported release.
    #[quorumfs_macros::compiled_once]
    pub async fn require_supported(&self, node: NodeId, mut peer: Peer) -> Result<(), tonic::Status> {
        let hello = async { Box::pin(peer.hello(quorumfs_wire::HelloRequest::default())).await };
        self.releases.require_supported(node, hello).await
    }

    /// Returns the certificates of this node, if it uses TLS.
    pub fn certificates(&self) -> Option<Arc<Certificates>> {
        self.tls.clone()
    }

    /// Sets the cluster ID that all clients created from now on add to their requests.
    pub fn set_cluster(&self, cluster: ClusterId) {
        *self.cluster.lock() = Some(cluster);
    }

    /// Directs future requests to the addresses at which the members were found.
    pub fn set_places(&self, places: HashMap<NodeId, MemberAddress>) {
        *self.places.lock() = places;
    }

    /// Returns the current address of `member`.
    fn place_of(&self, member: &Member) -> String {
        let places = self.places.lock();
        match places.get(&member.id) {
            Some(place) if place.recorded == member.addresses.grpc => place.found.clone(),
            // The membership has recorded a new address since the last check.
            _ => member.addresses.grpc.clone(),
        }
    }

    /// Returns a client of `member`; another node at its address refuses its requests.
    ///
    /// # Errors
    /// If the address is not valid.
    pub fn member(&self, member: &Member, purpose: Purpose) -> Result<Peer, Error> {
        self.client(&self.place_of(member), Some(member.id), purpose)
    }

    /// Returns the tracker of incoming traffic on the connection to `member`.
    ///
    /// # Errors
    /// If the address is not valid.
    pub fn arrivals(&self, member: &Member, purpose: Purpose) -> Result<Activity, Error> {
        Ok(self.channel(&self.place_of(member), purpose)?.1)
    }

    /// Like [`Transport::member`], for requests that identify their receiver in the body, or that any node
    /// may handle.
    ///
    /// # Errors
    /// If the address is not valid.
    pub fn peer(&self, member: &Member, purpose: Purpose) -> Result<Peer, Error> {
        self.peer_at(&self.place_of(member), purpose)
    }

    /// Like [`Transport::peer`], for a member whose `addresses` may be outdated.
    ///
    /// # Errors
    /// If the address is not valid.
    pub fn peer_once_at(&self, node: NodeId, addresses: &Addresses, purpose: Purpose) -> Result<Peer, Error> {
        let found = self.places.lock().get(&node).map(|place| place.found.clone());
        self.peer_at(found.as_ref().unwrap_or(&addresses.grpc), purpose)
    }

    /// Returns a client for whichever node is at `address` (`host:port`).
    pub fn peer_at(&self, address: &str, purpose: Purpose) -> Result<Peer, Error> {
        self.client(address, None, purpose)
    }

    fn client(&self, address: &str, node: Option<NodeId>, purpose: Purpose) -> Result<Peer, Error> {
        let (channel, _) = self.channel(address, purpose)?;
        let header = |text: String| {
            text.parse()
                .expect("hexadecimal digits and an @ are a header value")
        };
        let headers = AddressHeaders {
            cluster: self.cluster.lock().map(|id| header(id.to_string())),
            node: node.map(|id| (id, header(id.to_string()))),
            releases: self.releases.clone(),
        };
        Ok(PeerClient::with_interceptor(channel, headers)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    fn channel(&self, address: &str, purpose: Purpose) -> Result<(Channel, Activity), Error> {
        let mut channels = self.channels.lock();
        let key = (address.to_string(), purpose);
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        let (ping_interval, silence_max) = if purpose == Purpose::Bulk {
            (BULK_PING_INTERVAL, BULK_SILENCE_MAX)
        } else {
            (PING_INTERVAL, SILENCE_MAX)
        };
        let endpoint = chunk_stream::endpoint(address, ping_interval, purpose == Purpose::Bulk)?;
        let tls = self.tls.clone();
        let arrivals = Activity::default();
        let recorded = arrivals.clone();
        let channel = endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
            let tls = tls.clone();
            let arrivals = recorded.clone();
            async move {
                let host = uri.host().unwrap_or_default();
                let stream = connect(host, uri.port_u16().unwrap_or(80)).await?;
                let address = stream.peer_addr()?.ip();
                let stream = Watched::new(stream, silence_max, arrivals).for_host(host, address);
                std::io::Result::Ok(TokioIo::new(match tls {
                    Some(tls) => Either::Left(Guarded::new(tls.connect(host, stream).await?, tls)),
                    None => Either::Right(stream),
                }))
            }
        }));
        let channel = Channel(channel);
        channels.insert(key, (channel.clone(), arrivals.clone()));
        Ok((channel, arrivals))
    }
}

/// The shared secret of the internal REST endpoints, read from a file on every node.
#[derive(Clone)]
pub struct ClusterSecret(Sha256);

impl ClusterSecret {
    /// Minimum number of bytes; a shorter secret can be guessed.
    pub const BYTES_MIN: usize = 16;

    /// Creates a secret from a file's contents, ignoring surrounding whitespace. Returns `None` if it is too
    /// short.
    pub fn new(content: &[u8]) -> Option<ClusterSecret> {
        let content = content.trim_ascii();
        (content.len() >= ClusterSecret::BYTES_MIN).then(|| ClusterSecret(Sha256::of(content)))
    }

    /// Whether `shown` is the secret, compared in constant time.
    pub fn is(&self, shown: &[u8]) -> bool {
        self.0.0.ct_eq(&Sha256::of(shown).0).into()
    }
}

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterSecret(…)")
    }
}
