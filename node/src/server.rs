//! Builds and connects a node's components, and serves the given listeners until shutdown.
//!
//! The gRPC and HTTP services start before the node knows its cluster. They serve `Hello`, `Discover` and
//! `/status` immediately, and reject other requests with the reason. Once the cluster is known, the node
//! opens the metadata, starts Raft, and sets [`Node::parts`]. Its chunk stores may come into service later.

mod abandoned_uploads;
mod assembly;
mod check;
mod first_log;
mod home_store;
mod listeners;
mod log_only;
mod own_client;
mod own_credential;
mod reporting;
mod shutdown;
mod stores;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorumfs_node_cluster::replication::Context;
use quorumfs_proto::ClusterId;
use tokio::sync::watch;
use tracing::info;

use self::assembly::{OpenState, assemble};
use self::first_log::begin_log;
use self::home_store::HomeStore;

pub use self::check::check;
pub use self::listeners::Listeners;
use self::listeners::{serve_grpc, serve_http, service_ended};
use self::log_only::LogOnly;
use self::own_client::{close_session, start_client};
use self::shutdown::{let_mounts_commit, seal_chunk_stores, shut_down};
use self::stores::{
    consensus_options, has_others, is_corrupt_metadata, lost_state, open_directory, open_disks,
    open_metadata, read_tls,
};
use quorumfs_consensus::transport::Transport;
use quorumfs_consensus::{Consensus, ConsensusError, ConsensusOptions};
use quorumfs_content::Stopped;
use quorumfs_metadata::Position;
use quorumfs_node_cluster::config::{ADDRESS_FILE, Config};
use quorumfs_node_cluster::membership::bootstrap::find_membership;
use quorumfs_node_cluster::membership::formats::{LOG_DIRECTORY, METADATA_FILE};
use quorumfs_node_cluster::membership::rejoin::{OwnHistory, RejoinRequest, StateDiscarded};
use quorumfs_node_gateway::connections::{PublicCertificate, Tls};
use quorumfs_node_gateway::files::ClientHandle;
use quorumfs_node_leader::leases::Leases;
use quorumfs_node_shared::node::{Components, Node};
use quorumfs_node_storage::Disks;
use quorumfs_runtime::Tasks;

/// Maximum number of applied batches queued for recovery and the sweeper. After an overflow, their full
/// passes find the rest.
const EFFECTS_QUEUED_MAX: usize = 4096;

/// Maximum time at shutdown for error responses to reach their clients. Running downloads are not awaited.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_millis(250);

/// The node cannot continue, but can start again in the same process, without a service manager.
#[derive(Debug, thiserror::Error)]
pub enum StartAgain {
    /// The node's Raft state is lost or its metadata is wrong. The node quarantines its log and metadata,
    /// keeps its chunks, and rejoins as a new incarnation.
    #[error(transparent)]
    AsNew(#[from] StateDiscarded),
    /// The node restarts unchanged: either its disk is intact, or it cannot be rebuilt because other nodes
    /// have failed too.
    #[error("{0}; the node restarts unchanged")]
    AsItWas(String),
    /// Chunk files disappeared while the node was running. The node keeps its identity and fetches the
    /// missing chunks.
    #[error("{0}; the node restarts with its remaining data")]
    WithLessContent(Stopped),
}

/// Runs a node on these listeners until `shutdown` completes, or until the node must stop.
///
/// The futures are boxed, so that the node is compiled here and not again in each binary.
///
/// # Errors
/// The reason why the node must stop; [`StartAgain`] if it should start again.
pub fn serve(
    config: Config,
    listeners: Listeners,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, anyhow::Result<()>> {
    serve_with(config, listeners, Arc::default(), shutdown).boxed()
}

async fn serve_with(
    config: Config,
    Listeners { grpc, http, s3 }: Listeners,
    tasks: Arc<Tasks>,
    mut shutdown: BoxFuture<'static, ()>,
) -> anyhow::Result<()> {
    // Check the TLS files before upgrading the data directory, because the previous version cannot use it
    // afterwards.
    let tls = read_tls(&config)?;
    let directory = open_directory(&config).await?;
    quorumfs_flow::RESOLVER.store_at(&config.data.join(ADDRESS_FILE));
    if config.has_machine {
        quorumfs_runtime::this_machine::identify_node(&config.data);
    }
    let own = config.member(directory.id());
    info!(
        version = env!("CARGO_PKG_VERSION"),
        slot = own.id.slot,
        incarnation = %own.id,
        data = %config.data.display(),
        grpc = %config.listen_grpc,
        http = %config.listen_http,
        s3 = config.s3.as_ref().map(|s3| s3.listen.to_string()),
        tls = config.tls.is_some(),
        "node starts"
    );
    if let Some(tls) = &tls {
        tls.follow_files(&tasks);
    }
    let public = config
        .http_tls
        .as_ref()
        .map(|files| PublicCertificate::follow(files, &tasks));
    let transport = Arc::new(Transport::new(tls.clone()));
    let node = Arc::new(Node::new(own, &config, directory, tasks));
    reporting::start(&node, Duration::from_secs(config.metrics_summary_s));
    let (stop, stopped) = watch::channel(false);
    let (begin_stop, stopping) = watch::channel(false);
    let (client, closing) = watch::channel(ClientHandle::Connecting {
        reason: "the node is starting".to_string(),
    });
    let grpc_server = serve_grpc(config.clone(), tls.clone(), node.clone(), grpc, stopped.clone());
    let grpc_server = quorumfs_runtime::spawn(grpc_server);
    let mut http_server = quorumfs_runtime::spawn(serve_http(
        config.clone(),
        tls.map(|tls| Tls::new(tls, public)),
        node.clone(),
        http,
        s3,
        closing.clone(),
        stopping,
        stopped,
    ));

    let run = async {
        let Err(error) = run_parts(&config, &node, &transport, client).await;
        may_start_again(&config, &node, &transport, error).await
    };
    let result = tokio::select! {
        () = &mut shutdown => {
            info!("stopping");
            let_mounts_commit(&node).await;
            Ok(())
        }
        error = run => {
            if let Some(StartAgain::AsNew(_)) = error.downcast_ref() {
                node.directory().discard_state(&[LOG_DIRECTORY, METADATA_FILE])?;
            }
            Err(error)
        }
        change = config.listener_names.moved() => Err(StartAgain::AsItWas(change).into()),
        result = grpc_server => Err(service_ended("gRPC", result)),
        result = &mut http_server => Err(service_ended("HTTP", result)),
    };
    begin_stop.send_replace(true);
    // Close the session while this node is still serving, because it may be the leader that has to process
    // the request.
    close_session(&config.data, &closing).await;
    shut_down(&node, &stop).await;
    if result.is_ok() {
        seal_chunk_stores(&node).await;
    }
    node.history.save();
    if !http_server.is_finished() {
        let _ = tokio::time::timeout(LAST_REPLIES_TIMEOUT, http_server).await;
    }
    result
}

/// Decides how the node restarts after `error`. The node discards its state only after confirming that other
/// nodes have it.
async fn may_start_again(
    config: &Config,
    node: &Node,
    transport: &Transport,
    error: anyhow::Error,
) -> anyhow::Error {
    let Some(StartAgain::AsNew(why)) = error.downcast_ref() else {
        return error;
    };
    // A node without a cluster has never voted or acknowledged an entry.
    let Some(membership) = node.membership() else {
        return error;
    };
    let rejoining = RejoinRequest {
        config,
        own: node.own(),
        cluster: membership.cluster,
        transport,
        consensus: node.consensus().cloned(),
        why,
        history: OwnHistory {
            lineage: node.lineage(),
            ..OwnHistory::default()
        },
    };
    match rejoining.wait(|waits| node.set_trouble(waits)).await {
        Ok(()) => error,
        Err(reason) => StartAgain::AsItWas(reason).into(),
    }
}

/// Finds the cluster, opens the stores, connects the components; returns only when the node must stop.
async fn run_parts(
    config: &Config,
    node: &Arc<Node>,
    transport: &Arc<Transport>,
    client: watch::Sender<ClientHandle>,
) -> anyhow::Result<Infallible> {
    let membership = find_membership(
        config,
        node.directory(),
        node.own(),
        transport,
        &node.waiting_for,
        &node.invitation,
        &node.profile,
    )
    .await?;
    transport.set_cluster(membership.cluster);

    let disks = Disks::new(&config.data);
    let home = HomeStore::begin(config, &disks).await?;
    let state = match open_state(config, node, transport, membership.cluster, disks).await {
        Err(error) if !error.is::<StartAgain>() => {
            // The opening frees preallocated space, without which the next start may fail too.
            home.opened().await?;
            return Err(error);
        }
        state => state?,
    };
    begin_log(config, node, &state.context.consensus, &membership).await?;
    let parts = node.begin(assemble(config, node, state));
    parts.health.start();
    start_client(node, &parts.context, config, client);
    info!("the node is participating in its cluster");
    await_failure(config, parts, home).await
}

/// Opens the metadata, begins to open the added disks, and starts Raft.
async fn open_state(
    config: &Config,
    node: &Arc<Node>,
    transport: &Arc<Transport>,
    cluster: ClusterId,
    content: Arc<Disks>,
) -> anyhow::Result<OpenState> {
    let metadata = open_metadata(config).await?;
    let options = consensus_options(config, node, cluster, &content)?;
    let log_only = LogOnly {
        node,
        transport,
        content: content.home().cloned(),
        options: options.clone(),
    };
    let metadata = match metadata {
        Err(error) if is_corrupt_metadata(&error) && has_others(config) => {
            let why = StateDiscarded::Metadata {
                reason: format!("{error:#}"),
                entry: None,
            };
            return Err(log_only.begin(why, Position::default()).await.into());
        }
        metadata => metadata?,
    };
    node.note_lineage(metadata.view().lineage().unwrap_or_default());
    if let Some(index) = node.directory().contradicted_at() {
        let why = StateDiscarded::State { index };
        return Err(log_only.begin(why, metadata.durable_position()).await.into());
    }

    let disk_manager = open_disks(config, node, cluster, &content).await?;
    let (effects, applied) = tokio::sync::mpsc::channel(EFFECTS_QUEUED_MAX);
    let leases = Arc::new(Leases::default());
    let options = ConsensusOptions {
        observer: leases.clone(),
        ..options
    };
    let consensus = Consensus::start(
        options,
        metadata.clone(),
        content.home().cloned(),
        transport.clone(),
        effects,
    )
    .await;
    let consensus = match consensus {
        Ok(consensus) => consensus,
        Err(ConsensusError::Metadata(fatal)) if has_others(config) => {
            let known = metadata.durable_position();
            return Err(log_only.begin(lost_state(&fatal), known).await.into());
        }
        Err(error) if error.costs_incarnation() && has_others(config) => {
            return Err(StartAgain::AsNew(StateDiscarded::Log(error)).into());
        }
        Err(error) => return Err(error).context("cannot start Raft"),
    };
    let context = Context::new(
        consensus,
        metadata,
        content,
        transport.clone(),
        node.tasks().clone(),
    );
    Ok(OpenState {
        context,
        disk_manager,
        leases,
        applied,
    })
}

/// Waits until the node cannot continue, and fails with the reason.
async fn await_failure(config: &Config, parts: &Components, home: HomeStore) -> anyhow::Result<Infallible> {
    let home_stopped = async { anyhow::Ok(home.in_service(&parts.context).await?.fatal().await) };
    // A failed flush is never retried, because the state of the disk is unknown.
    let (reason, storage_failed) = tokio::select! {
        reason = parts.context.consensus.fatal() => {
            if reason.costs_state() && has_others(config) {
                return Err(StartAgain::AsNew(lost_state(&reason)).into());
            }
            if reason.is_over_after_start() {
                return Err(StartAgain::AsItWas(reason.to_string()).into());
            }
            (reason.to_string(), reason.is_storage_failure())
        }
        stopped = home_stopped => (stopped?.to_string(), true),
        index = parts.auditor.contradicted() => {
            return Err(StartAgain::AsNew(StateDiscarded::State { index }).into());
        }
    };
    // A failed chunk flush also stops Raft, whose signal may arrive first.
    if let Some(home) = parts.context.content.home()
        && let Some(stopped) = home.fatal().now_or_never()
        && stopped.files_gone
    {
        return Err(StartAgain::WithLessContent(stopped).into());
    }
    let advice = if storage_failed {
        "its storage failed: check the disk of its data directory, then start it again"
    } else {
        "start it again; if this recurs, report it as a bug"
    };
    anyhow::bail!("the node stops: {reason}; {advice}")
}

#[cfg(test)]
mod tests;
