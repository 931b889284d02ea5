//! The node's own client session, through which the HTTP API reads and writes files. It is opened once there is a leader, and closed
//! when the node stops.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorumfs_client::{Client, ClientOptions};
use quorumfs_fs::Filesystem;
use tokio::sync::watch;
use tracing::info;

use quorumfs_node_cluster::config::Config;
use quorumfs_node_cluster::membership::credential;
use quorumfs_node_gateway::files::{ClientHandle, filesystem_options};
use quorumfs_node_leader::metrics::kinds::REST_DESCRIPTION;
use quorumfs_runtime::Tasks;
use quorumfs_runtime::tls::Certificates;

/// Pause after a failed attempt to open the session.
const CLIENT_RETRY_INTERVAL_MS: u64 = 500;
/// Maximum time that a stopping node waits for the cluster to end its session.
const CLOSE_TIMEOUT_MS: u64 = 2_500;

/// Opens the session in the background.
pub fn start_client(
    tasks: &Arc<Tasks>,
    config: Config,
    cluster: quorumfs_proto::ClusterId,
    tls: Option<Arc<Certificates>>,
    client: watch::Sender<ClientHandle>,
) {
    let session = (config, tls, client, tasks.clone());
    tasks.supervise_until_done("own-session", session, move |(config, tls, client, tasks)| {
        open_client(config, cluster, tls, client, tasks)
    });
}

/// Opens the session through which the HTTP API reads and writes files, retrying until there is a leader.
async fn open_client(
    config: Config,
    cluster: quorumfs_proto::ClusterId,
    tls: Option<Arc<Certificates>>,
    client: watch::Sender<ClientHandle>,
    tasks: Arc<Tasks>,
) {
    let mut addresses = vec![config.grpc.clone()];
    addresses.extend(
        config
            .members
            .iter()
            .filter(|member| **member != config.grpc)
            .cloned(),
    );
    loop {
        let options = ClientOptions {
            addresses: addresses.clone(),
            // After a recovery, the other addresses may still serve the former cluster.
            cluster: Some(cluster),
            description: format!("{REST_DESCRIPTION} {} at {}", config.slot, config.http),
            call_timeout: Some(Duration::from_millis(config.request_timeout_ms)),
            connect_timeout: Duration::from_millis(config.request_timeout_ms),
            tls: tls.clone(),
            tasks: tasks.clone(),
            ..ClientOptions::default()
        };
        match Client::connect(options).await {
            Ok(connected) => {
                let filesystem = Filesystem::new(connected.clone(), filesystem_options(), &tasks);
                client.send_replace(ClientHandle::Ready(filesystem));
                let keeping = (config.data.clone(), connected);
                tasks.supervise("session-credential", keeping, |(directory, client)| async move {
                    credential::keep(&directory, client).await;
                });
                return;
            }
            Err(error) => {
                client.send_replace(ClientHandle::Connecting {
                    reason: error.to_string(),
                });
            }
        }
        tokio::time::sleep(Duration::from_millis(CLIENT_RETRY_INTERVAL_MS)).await;
    }
}

/// Ends this node's session, so that nothing waits for it.
pub async fn close_session(directory: &Path, client: &watch::Receiver<ClientHandle>) {
    let ClientHandle::Ready(filesystem) = client.borrow().clone() else {
        return;
    };
    let limit = Duration::from_millis(CLOSE_TIMEOUT_MS);
    match tokio::time::timeout(limit, filesystem.cluster().close()).await {
        Ok(()) => credential::forget(directory),
        Err(_) => info!("cannot reach a leader to close this node's session; it will expire"),
    }
}
