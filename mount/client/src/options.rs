//! The settings of a client, and the reasons why it may fail to connect. This module does no I/O.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorumfs_proto::SessionClient;
use quorumfs_runtime::Tasks;
use quorumfs_runtime::tls::Certificates;
use quorumfs_wire::mount_token::MountToken;
use tokio::sync::mpsc;

use crate::disk_cache::DiskCache;
use crate::own_node::OwnNode;
use crate::token_file::TokenFile;

/// Time for which [`crate::Client::connect`] looks for a leader if no `call_timeout` is set: long enough for
/// a cluster that is starting, short enough to report a mistyped address.
const CONNECT_TIMEOUT_MS: u64 = 30_000;
/// Default maximum of the window of bytes in flight, separate for puts and gets: enough to fill a fast
/// connection, and an upper bound of memory use.
const BYTES_IN_FLIGHT_MAX: usize = 32 << 20;

/// The cause and remedy that a fenced mount reports.
pub(crate) const FENCED: &str = "an administrator has fenced this mount or its machine, so its services may now run on \
    another machine; stop them here, run `quorumfs machines unfence` on a node if it lists a fence, then unmount and \
    mount again";

/// How a client connects to its cluster.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// `host:port` of some nodes, nearest first; the client learns the others from them.
    pub addresses: Vec<String>,
    /// The file that keeps the members and their IP addresses for later clients with the same `token`. A
    /// process has at most one.
    pub address_file: Option<PathBuf>,
    /// The only cluster to accept. Without it, the responses of the nodes decide.
    pub cluster: Option<quorumfs_proto::ClusterId>,
    /// The node in whose process the client runs, if any.
    pub own_node: Option<Arc<dyn OwnNode>>,
    /// What the client tells the cluster about itself.
    pub client: SessionClient,
    /// Maximum time of a call, after which it fails with [`quorumfs_proto::FsError::TimedOut`]; `None` means
    /// no limit (P6). For the transfer of a chunk it is the maximum time without progress.
    pub call_timeout: Option<Duration>,
    /// Maximum time for [`crate::Client::connect`] to find the leader.
    pub connect_timeout: Duration,
    /// Receives the reason, once, if [`crate::Client::connect`] takes longer than 2 s.
    pub waits: Option<mpsc::UnboundedSender<String>>,
    /// The TLS certificates; `None` means plain text.
    pub tls: Option<Arc<Certificates>>,
    /// The file from which `tls` has its CAs. The client then follows the CAs of the cluster, and saves them
    /// there.
    pub authority_file: Option<TokenFile>,
    /// The mount token, which confines the client to a directory.
    pub token: Option<MountToken>,
    /// Maximum total size of chunks in flight in each direction, clamped to 32 KiB to 256 MiB; less than one
    /// chunk (1 MiB) is slow.
    pub bytes_in_flight_max: usize,
    /// Caches chunks that were read on a local disk.
    pub disk_cache: Option<Arc<DiskCache>>,
    /// The supervisor of the client's background tasks.
    pub tasks: Arc<Tasks>,
}

impl Default for ClientOptions {
    fn default() -> ClientOptions {
        ClientOptions {
            addresses: Vec::new(),
            address_file: None,
            cluster: None,
            own_node: None,
            client: SessionClient::default(),
            call_timeout: None,
            connect_timeout: Duration::from_millis(CONNECT_TIMEOUT_MS),
            waits: None,
            tls: None,
            authority_file: None,
            token: None,
            bytes_in_flight_max: BYTES_IN_FLIGHT_MAX,
            disk_cache: None,
            tasks: Arc::default(),
        }
    }
}

/// Why [`crate::Client::connect`] failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The list of addresses is empty.
    #[error("no node address is given")]
    NoAddress,
    /// An address is malformed.
    #[error("invalid node address '{address}', expected host:port: {reason}")]
    BadAddress {
        /// The address as given.
        address: String,
        /// What is wrong with the address.
        reason: String,
    },
    /// The cluster uses TLS, and this client does not.
    #[error(
        "{0} requires TLS: give -o tls-ca=FILE,tls-cert=FILE,tls-key=FILE (`quorumfs tls mount NAME` makes them), \
         or -o token-file=FILE (`quorumfs token create NAME --mount` prints its contents)"
    )]
    NeedsTls(String),
    /// The cluster does not accept the client's token, or requires one.
    #[error("{0}")]
    Denied(String),
    /// The client's identity or machine is fenced.
    #[error("{FENCED}")]
    Fenced,
    /// The cluster's feature level is below [`quorumfs_proto::level::OLDEST`].
    #[error(
        "a node of the cluster runs a release before {}; upgrade all nodes first",
        quorumfs_proto::release::OLDEST
    )]
    TooOld,
    /// No leader was found in time.
    #[error("found no leader within {} s ({problems})", .waited.as_secs())]
    NoLeader {
        /// Time spent looking for a leader.
        waited: Duration,
        /// The state of each node: its response, or why it did not respond.
        problems: String,
    },
    /// The leader refused to open a session.
    #[error("the cluster refused to open a session: {reason}")]
    Refused {
        /// The reason that the leader gave.
        reason: String,
    },
}
