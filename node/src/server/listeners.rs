//! The node's listeners: gRPC for nodes and mounts, optionally S3, and HTTP for all other clients.
//!
//! All start before the node knows its cluster, and report that the node is starting until then.
//!
//! Invariant: their connections together get half of the file descriptors. The rest is for storage and
//! outgoing connections.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Extension;
use quorumfs_flow::Watched;
use quorumfs_proto::limits::MESSAGE_BYTES_MAX;
use quorumfs_wire::enrollment_server::EnrollmentServer;
use quorumfs_wire::file_system_server::FileSystemServer;
use quorumfs_wire::peer_server::PeerServer;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;

use crate::grpc::connections::{identified, incoming, note_client, only_from_nodes, protected};
use crate::grpc::enrollment::EnrollmentService;
use crate::grpc::filesystem::FileSystemService;
use crate::grpc::peer::PeerService;
use quorumfs_node_cluster::config::Config;
use quorumfs_node_gateway::connections::{self, Limits, ReceiveBuffer, Tls};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::{ClientHandle, Gateway, RestState};
use quorumfs_node_gateway::s3::S3Options;
use quorumfs_node_gateway::s3::syntax::error::S3Error;
use quorumfs_node_http::authorization::own_token::OwnToken;
use quorumfs_node_http::authorization::{self, Authorizer};
use quorumfs_node_http::backup_facts::backup_facts;
use quorumfs_node_http::error_page::with_error_pages;
use quorumfs_node_http::metrics::{with_request_metrics, with_s3_metrics};
use quorumfs_node_http::public_buckets::current_public_buckets;
use quorumfs_node_http::stopping::until_stopping;
use quorumfs_node_http::{admin, pages, status};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::folders::BucketsWithFolders;
use quorumfs_runtime::tls::Certificates;

/// The gRPC flow-control windows. With the defaults, 1 MiB messages reach only half the throughput
/// (measured). A client's stream of chunks may fill its window regardless of other load, so the window is no
/// larger than necessary.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;

/// The size limit of a request that needs no credential.
const ENROLLMENT_BYTES_MAX: usize = 4 << 10;
/// The number of connections of a port that no limit of open files restricts.
const CONNECTIONS_MAX: usize = 1 << 20;

/// The open ports of a node.
pub struct Listeners {
    pub(super) grpc: Port,
    pub(super) http: Port,
    pub(super) s3: Option<Port>,
}

/// An open port and its share of the file descriptors.
pub struct Port {
    listener: TcpListener,
    connections_max: usize,
}

impl From<TcpListener> for Port {
    fn from(listener: TcpListener) -> Port {
        Port {
            listener,
            connections_max: CONNECTIONS_MAX,
        }
    }
}

impl Listeners {
    /// Fits the connections into a process that runs only this node and may open `files_max` files. Each port
    /// has a fixed share, so that HTTP clients cannot displace peers and mounts.
    pub fn within(mut self, files_max: u64) -> Listeners {
        let quarter = (files_max / 4).clamp(4, CONNECTIONS_MAX as u64) as usize;
        self.grpc.connections_max = quarter;
        self.http.connections_max = quarter;
        if let Some(s3) = &mut self.s3 {
            self.http.connections_max = quarter / 2;
            s3.connections_max = quarter / 2;
        }
        self
    }

    /// Returns an address in `config` that this machine does not have, as before DHCP has assigned it.
    pub fn missing_address(config: &Config) -> Option<IpAddr> {
        let s3 = config.s3.iter().map(|s3| s3.listen);
        s3.chain([config.listen_grpc, config.listen_http])
            .find_map(|mut address| {
                address.set_port(0);
                let error = std::net::TcpListener::bind(address).err()?;
                (error.kind() == std::io::ErrorKind::AddrNotAvailable).then_some(address.ip())
            })
    }

    /// Opens the ports that `config` names.
    ///
    /// # Errors
    /// If an address is in use, or does not belong to this machine.
    pub async fn bind(config: &Config) -> anyhow::Result<Listeners> {
        Ok(Listeners {
            grpc: bind(config.listen_grpc, "gRPC").await?,
            http: bind(config.listen_http, "HTTP").await?,
            s3: match &config.s3 {
                Some(s3) => Some(bind(s3.listen, "S3").await?),
                None => None,
            },
        })
    }
}

async fn bind(address: SocketAddr, what: &str) -> anyhow::Result<Port> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| match address.port() {
            1..1024 => format!("cannot listen for {what} on {address}, which needs CAP_NET_BIND_SERVICE"),
            _ => format!("cannot listen for {what} on {address}"),
        })?;
    Ok(listener.into())
}

/// Serves nodes and mounts until `stopped` is true.
pub async fn serve_grpc(
    config: Config,
    tls: Option<Arc<Certificates>>,
    node: Arc<Node>,
    port: Port,
    stopped: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let mut server = Server::builder()
        .layer(quorumfs_wire::chunk_stream::server_layer())
        .layer(quorumfs_wire::chunk_stream::response_layer())
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(256 << 10)
        .http2_keepalive_interval(Some(Duration::from_secs(5)))
        .http2_keepalive_timeout(Some(Watched::PING_TIMEOUT));
    let filesystem = FileSystemServer::new(FileSystemService::new(node.clone(), !config.data_through_leader))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let enrollment = EnrollmentServer::new(EnrollmentService::new(node.clone()))
        .max_decoding_message_size(ENROLLMENT_BYTES_MAX);
    let peer = PeerServer::new(PeerService::new(node))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let peer = InterceptedService::new(peer, only_from_nodes);
    let filesystem = InterceptedService::new(filesystem, note_client);
    let incoming = incoming(port.listener, port.connections_max);
    let stop = becomes_true(stopped);
    let router = server
        .add_service(filesystem)
        .add_service(peer)
        .add_service(enrollment);
    match tls {
        None => {
            let incoming = identified(incoming, config.trusts_local_users);
            router.serve_with_incoming_shutdown(incoming, stop).await?
        }
        Some(tls) => {
            let incoming = protected(incoming, tls);
            router.serve_with_incoming_shutdown(incoming, stop).await?;
        }
    }
    Ok(())
}

/// Serves HTTP and S3 until `stopping` is true, then rejects requests until `stopped` is true.
#[expect(
    clippy::too_many_arguments,
    reason = "it has one caller, which hands over each part"
)]
pub async fn serve_http(
    config: Config,
    tls: Option<Tls>,
    node: Arc<Node>,
    port: Port,
    s3_port: Option<Port>,
    client: watch::Receiver<ClientHandle>,
    stopping: watch::Receiver<bool>,
    stopped: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let limits = Limits::within(port.connections_max);
    let for_status = node.clone();
    let for_level = node.clone();
    let (for_cluster, for_news) = (node.clone(), node.clone());
    let for_purge = node.clone();
    let for_backups = node.clone();
    let for_restores = node.clone();
    let scheme = if tls.is_some() { "https" } else { "http" };
    let urls = admin::Urls {
        http: format!("{scheme}://{}", config.http),
        public: config.public_url.clone(),
        s3: config.s3.as_ref().map(|s3| format!("{scheme}://{}", s3.address)),
    };
    let s3_url = urls.s3.clone();
    let for_locks = for_restores.clone();
    let (for_folders, buckets) = (node.clone(), BucketsWithFolders::default());
    let state = RestState {
        client: client.clone(),
        // Cannot fail: the status has only numbers, names and lists.
        status: Arc::new(move || serde_json::json!(status::status(&for_status, s3_url.clone()))),
        feature_level: Arc::new(move || for_level.parts().map_or(0, |parts| parts.context.feature_level())),
        cluster_id: Arc::new(move || Some(for_cluster.parts()?.context.consensus.cluster())),
        applied_beyond: Arc::new(move |index| Box::pin(applied_beyond(for_news.clone(), index))),
        purge_obstacle: Arc::new(move || for_purge.parts()?.omissions.purge_obstacle()),
        backup_facts: Arc::new(move |top| {
            let node = for_backups.clone();
            Box::pin(async move { backup_facts(&node, top).await })
        }),
        public_buckets: Arc::new(move || {
            let node = for_restores.clone();
            Box::pin(async move { current_public_buckets(&node).await })
        }),
        user_name: Arc::new(move |uid| for_locks.parts()?.context.view().user_name(uid)),
        contains_folder: Arc::new(move |name| buckets.contains(&for_folders.parts()?.context.view(), name)),
        request_timeout: Duration::from_millis(config.request_timeout_ms),
        timeouts: limits.timeouts,
    };
    let gateway = Gateway::new(&state);
    super::abandoned_uploads::start(&node, &gateway);
    let own = (!config.open).then(|| OwnToken::load_or_make(&config.data));
    let own = own.transpose().context("cannot create this node's admin token")?;
    let authorizer = Arc::new(Authorizer::new(
        node.clone(),
        own,
        tls.is_some(),
        state.request_timeout,
    ));
    let admin = admin::routes(node.clone(), config.secret.clone())
        .layer((
            Extension(client),
            Extension(authorizer.clone()),
            Extension(gateway.clone()),
            Extension(urls),
        ))
        .merge(admin::link_routes(
            node.clone(),
            authorizer.clone(),
            gateway.clone(),
        ))
        .merge(pages::routes());
    let router = authorization::protected(gateway.rest(admin), authorizer.clone());
    let router = with_error_pages(until_stopping::<ApiError>(router, stopping.clone()));
    let router = with_request_metrics(router, &node);
    let stop = becomes_true(stopped.clone());
    let http = connections::serve_isolated(port.listener, tls.clone(), router, "/healthz", limits, stop);
    let s3 = async move {
        if let (Some(port), Some(s3)) = (s3_port, config.s3) {
            let limits = Limits {
                receive_buffer: ReceiveBuffer::Sustained,
                upload_prefixes: &["/"],
                ..Limits::within(port.connections_max)
            };
            // The settings that `quorumfs token s3` prints for this address name the cluster's CA.
            let tls = tls.map(|tls| tls.private_at(&s3.address));
            let router = gateway.s3(S3Options {
                credentials: authorizer,
                scheme,
                address: s3.address,
                domains: s3.domains,
            });
            let router = with_s3_metrics(until_stopping::<S3Error>(router, stopping), &node);
            // This port has no liveness probe to isolate, so its requests need not change threads.
            connections::serve(port.listener, tls, router, limits, becomes_true(stopped)).await;
        }
        std::io::Result::Ok(())
    };
    tokio::try_join!(http, s3)?;
    Ok(())
}

/// Resolves once `node` has applied an entry after `index`.
async fn applied_beyond(node: Arc<Node>, index: u64) {
    let Some(parts) = node.parts() else { return };
    loop {
        let next = parts.context.consensus.next_applied();
        if parts.context.view().index() > index {
            return;
        }
        next.await;
    }
}

async fn becomes_true(mut flag: watch::Receiver<bool>) {
    let _ = flag.wait_for(|flag| *flag).await;
}

/// Describes why a service ended although the node was not told to stop.
pub(super) fn service_ended(
    name: &str,
    result: Result<anyhow::Result<()>, tokio::task::JoinError>,
) -> anyhow::Error {
    match result.map_err(anyhow::Error::from).flatten() {
        Ok(()) => anyhow::anyhow!("the {name} service ended without an error"),
        Err(error) => error.context(format!("the {name} service ended")),
    }
}
