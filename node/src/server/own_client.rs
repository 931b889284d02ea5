//! The node's own client session, through which the HTTP API reads and writes files. It is opened once there
//! is a leader, and closed when the node stops.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorumfs_client::{Client, ClientOptions, ConnectError};
use quorumfs_fs::Filesystem;
use quorumfs_proto::SessionClient;
use tokio::sync::watch;
use tracing::info;

use quorumfs_node_cluster::config::Config;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_gateway::files::{ClientHandle, filesystem_options};
use quorumfs_node_shared::node::Node;
use quorumfs_runtime::{Step, StepResult};

use super::own_credential;
use crate::grpc::chunk_streams::ChunkStreams;

/// Pause after a failed attempt to open the session.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time that a stopping node waits for the cluster to end its session.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Opens the session in the background.
pub fn start_client(
    node: &Arc<Node>,
    context: &Arc<Context>,
    config: &Config,
    client: watch::Sender<ClientHandle>,
) {
    let opening = Opening {
        own: Arc::new(ChunkStreams::new(node)),
        context: context.clone(),
        config: config.clone(),
        client,
    };
    context.tasks.worker("own-session", &opening).start(open_client);
}

#[derive(Clone)]
struct Opening {
    own: Arc<ChunkStreams>,
    context: Arc<Context>,
    config: Config,
    client: watch::Sender<ClientHandle>,
}

/// Opens the session through which the HTTP API reads and writes files, retrying until there is a leader.
async fn open_client(opening: Opening) -> StepResult {
    let Opening {
        own,
        context,
        config,
        client,
    } = opening;
    let mut addresses = config.members;
    addresses.retain(|member| *member != config.grpc);
    addresses.insert(0, config.grpc);
    let timeout = Duration::from_millis(config.request_timeout_ms);
    let options = ClientOptions {
        addresses,
        // After a recovery, the other addresses may still serve the former cluster.
        cluster: Some(context.consensus.cluster()),
        own_node: Some(own),
        client: SessionClient::node(config.slot, &config.http),
        call_timeout: Some(timeout),
        connect_timeout: timeout,
        tls: context.transport.certificates(),
        tasks: context.tasks.clone(),
        ..ClientOptions::default()
    };
    let connected = match Client::connect(options).await {
        Ok(connected) => connected,
        Err(error) => {
            let reason = match error {
                // Its text has the transport errors of each node, which mean nothing to an HTTP client.
                ConnectError::NoLeader { .. } => {
                    "this node has found no leader since it started; a majority of the voters must be running"
                        .to_string()
                }
                error => error.to_string(),
            };
            client.send_replace(ClientHandle::Connecting { reason });
            return Ok(Step::Rest(RETRY_INTERVAL));
        }
    };
    // The leader has created the cluster key before it opened the session, but the gateway reads the key from
    // this node's metadata. A node that is far behind serves without waiting for that.
    if context.view().cluster_key().is_none() {
        let _ = context.catch_up().await;
    }
    let filesystem = Filesystem::new(connected.clone(), filesystem_options(), &context.tasks);
    client.send_replace(ClientHandle::Ready(filesystem));
    own_credential::start(&context.tasks, &config.data, connected);
    Ok(Step::Done)
}

/// Ends this node's session, so that nothing waits for it.
pub async fn close_session(directory: &Path, client: &watch::Receiver<ClientHandle>) {
    let ClientHandle::Ready(filesystem) = client.borrow().clone() else {
        return;
    };
    let closing = filesystem.cluster().close_before_exit(Default::default());
    match tokio::time::timeout(CLOSE_TIMEOUT, closing).await {
        Ok(()) => own_credential::forget(directory),
        Err(_) => info!("cannot reach a leader to close this node's session; it will expire"),
    }
}
