//! Manual disaster recovery: restarts a cluster from one node after a majority has been permanently lost.
//!
//! That node's state becomes authoritative, under a new cluster ID. Every request carries its cluster ID, so
//! returning nodes of the old cluster cannot interfere. Nodes that were waiting to be rebuilt may discard
//! their state and join.
//!
//! Other survivors join only on request ([`rejoin`]), because one of them may turn out to have a newer log.
//! They keep their chunks, because with more nodes than replicas each may have the only replica of some data.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use quorumfs_proto::{ClusterId, Member};
use quorumfs_wire as wire;

use super::formats::{LOG_DIRECTORY, METADATA_FILE, require_known_formats};
use super::identity::DataDirectory;
use super::rejoin::{OwnHistory, Refusal, RejoinRequest, StateDiscarded};
use crate::config::Config;
use crate::replication::rpc;
use quorumfs_consensus::transport::Transport;
use quorumfs_consensus::{ConsensusOptions, Remains};
use quorumfs_metadata::{LogPoint, MetadataStore, Position};
use quorumfs_node_storage::private_files::become_owner_of;
use quorumfs_runtime::tls::Certificates;

/// Timeout for a member's response.
const REPLY_TIMEOUT: Duration = Duration::from_millis(2_000);
/// Bytes of metadata checked per step.
const CHECK_BYTES: u64 = 16 << 20;

/// Whether changes are made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    /// Only report what would be done.
    Look,
    /// The administrator accepts that changes may be missing.
    AcceptLoss,
}

/// What becomes of the changes that a rejoining node has and the running cluster lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewerHistory {
    /// The node does not rejoin if it has any.
    Keep,
    /// The administrator gives them up.
    Discard,
}

/// Examines the stopped node that `config` describes, and returns a human-readable report. With consent, also
/// turns the node into a single-node cluster; otherwise nothing is written. Blocks while it reads.
///
/// # Errors
/// Fails if a majority is alive, or if the node's log or metadata is corrupt.
#[quorumfs_macros::compiled_once]
pub async fn recover(config: &Config, consent: Consent) -> anyhow::Result<String> {
    require_known_formats(&config.data)?;
    let directory = DataDirectory::inspect(&config.data, config.slot)?;
    let membership = directory.membership().context(
        "this data directory belongs to no cluster yet, so there is nothing to recover. Choose the node with the newest \
         last entry",
    )?;
    let own = config.member(directory.id());
    let path = config.data.join(METADATA_FILE);
    ensure!(
        path.exists(),
        "the metadata is missing ({}): do not recover from this node",
        path.display()
    );
    let state = position_if_intact(&path).context("do not recover from this node")?;
    let mut options = ConsensusOptions::new(own.id, membership.cluster, config.data.join(LOG_DIRECTORY));
    options.had_log = directory.took_part();
    let remains = Remains::read(options.clone(), state.clone()).context("do not recover from this node")?;

    let mut report = String::new();
    let LogPoint { term, index } = remains.last.unwrap_or_default();
    writeln!(
        report,
        "node {} of cluster {}: last entry {index} of term {term}, applied on disk up to {}",
        own.id, membership.cluster, remains.applied
    )?;
    if let Some(index) = directory.contradicted_at() {
        writeln!(
            report,
            "An audit found that this node's metadata at entry {index} differs from the majority's: choose another node if \
             one is left. Otherwise this node's metadata becomes authoritative, even if it is wrong."
        )?;
    }
    let transport = Transport::new(config.tls.as_ref().map(Certificates::read).transpose()?);
    let mut living = Vec::new();
    for other in remains.members.iter().filter(|other| other.id != own.id) {
        let said = ask(&transport, other, membership.cluster).await;
        writeln!(
            report,
            "  {} at {}: {}",
            other.id,
            other.addresses.grpc,
            match &said {
                Ok(()) => "is alive, and reports no problem with its state",
                Err(reason) => reason,
            }
        )?;
        if said.is_ok() {
            living.push(other.id);
        }
    }
    for voters in &remains.voters {
        let with_own = living.iter().chain([&own.id]);
        let count = with_own.filter(|id| voters.contains(id)).count();
        if count > voters.len() / 2 {
            bail!(
                "{report}{count} of {} voters are alive once this node runs, which is a majority: nothing is lost, so start it as usual",
                voters.len()
            );
        }
    }
    writeln!(
        report,
        "Recovery loses any changes that were acknowledged after entry {index}, and any file data that no surviving node \
         has. Run this command on each surviving node, and choose the one with the highest term; if terms are equal, choose \
         the highest entry."
    )?;
    if consent == Consent::Look {
        writeln!(
            report,
            "Nothing was changed. With --accept-loss this node becomes a cluster of one."
        )?;
        return Ok(report);
    }
    become_owner_of(&path).context("cannot act as the owner of the metadata; nothing was changed")?;
    Remains::read(options, state).context(
        "the log and the metadata have different owners: fix that with chown; nothing was changed",
    )?;
    let cluster = ClusterId(rand::random());
    // Change the cluster ID first. Otherwise a crash could leave this node as the only voter of the old
    // cluster.
    directory.replace(cluster)?;
    remains.make_only_voter(&own).await?;
    writeln!(
        report,
        "This node is cluster {cluster} now, and its only voter. Start it as usual. Nodes that wait to be rebuilt join by \
         themselves, unless they have newer changes. On each other remaining node run this command with --rejoin, then start it; keep its data directory, \
         which may have the only replica of some data. Give up the nodes that will not return with `quorumfs members remove \
         --accept-loss`. Mounts wait for the old cluster: `umount -f` them, and mount again."
    )?;
    Ok(report)
}

/// Prepares the stopped node that `config` describes to join a recovered cluster. Its log and metadata are
/// quarantined, and its chunks are kept. Returns a human-readable report.
///
/// # Errors
/// Fails without changing anything unless a running node confirms that this node's state is not needed. A
/// data directory that belongs to no cluster needs no confirmation, and is left unchanged.
#[quorumfs_macros::compiled_once]
pub async fn rejoin(config: &Config, newer: NewerHistory) -> anyhow::Result<String> {
    const READY: &str = "Start this node as usual. It joins the running cluster, and the other nodes fetch their missing data from \
     it. To retire it, use `quorumfs members remove`, which waits until they have that data.\n";
    require_known_formats(&config.data)?;
    let directory = DataDirectory::inspect(&config.data, config.slot)?;
    let Some(membership) = directory.membership() else {
        return Ok(format!(
            "This data directory belongs to no cluster, so nothing was changed. {READY}"
        ));
    };
    let transport = Transport::new(config.tls.as_ref().map(Certificates::read).transpose()?);
    let rejoining = RejoinRequest {
        config,
        own: &config.member(directory.id()),
        cluster: membership.cluster,
        transport: &transport,
        consensus: None,
        why: &StateDiscarded::Superseded,
        history: OwnHistory {
            is_given_up: newer == NewerHistory::Discard,
            ..history_of(config)
        },
    };
    futures::future::join_all(config.members.iter().map(|address| look_up(address))).await;
    match rejoining.ask().await {
        Ok(()) => {}
        Err(refusal @ Refusal::NewerHistory) => bail!(
            "nothing was changed, because {refusal}. To keep them instead, back up the running cluster, stop all its nodes, run \
             `quorumfs-node recover --accept-loss` here and start this node; then rejoin the others with --discard-history. \
             That needs this node's log and metadata to be intact"
        ),
        Err(Refusal::NotNow(refusal)) => bail!(
            "no node was found that lets this node leave cluster {} ({refusal}); nothing was changed. Start that cluster, or the node \
             on which you ran --accept-loss. If this node's settings do not name it, pass --join with its gRPC address, here and when \
             you start this node",
            membership.cluster
        ),
    }
    become_owner_of(&config.data)
        .context("cannot act as the owner of the data directory; nothing was changed")?;
    directory.discard_state(&[LOG_DIRECTORY, METADATA_FILE])?;
    Ok(format!(
        "This node has left cluster {}, and keeps the file data that the running cluster refers to. {READY}",
        membership.cluster
    ))
}

/// Returns as much of the stopped node's history as can still be read.
fn history_of(config: &Config) -> OwnHistory {
    let path = config.data.join(METADATA_FILE);
    let metadata = path
        .exists()
        .then(|| MetadataStore::inspect(&path).ok())
        .flatten();
    let lineage = metadata.and_then(|metadata| metadata.view().lineage().ok());
    let (committed, last) = Remains::committed_and_last(&config.data.join(LOG_DIRECTORY)).unwrap_or_default();
    OwnHistory {
        lineage: lineage.unwrap_or_default(),
        committed,
        last,
        is_given_up: false,
    }
}

/// Returns the position of the metadata, if all of it is intact.
fn position_if_intact(path: &std::path::Path) -> anyhow::Result<Position> {
    let metadata = MetadataStore::inspect(path)?;
    let mut from = None;
    while let Some(next) = metadata.check(from, CHECK_BYTES)?.next {
        from = Some(next);
    }
    Ok(metadata.durable_position())
}

/// Waits for the lookup of `address`, so that a slow name server does not make a running node look lost.
async fn look_up(address: &str) {
    let (host, _) = quorumfs_proto::address::split(address);
    // The request that follows reports a failure.
    let _ = quorumfs_flow::RESOLVER.resolve_fresh(host).await;
}

/// Checks that `member` is alive with the same incarnation in the same cluster, and reports no problem with
/// its state.
async fn ask(transport: &Transport, member: &Member, cluster: ClusterId) -> Result<(), String> {
    look_up(&member.addresses.grpc).await;
    let (found, answer) = rpc::hello(
        transport,
        &member.addresses.grpc,
        wire::HelloRequest::default(),
        REPLY_TIMEOUT,
    )
    .await
    .map_err(|reason| format!("does not respond ({reason})"))?;
    if found.id != member.id {
        return Err("is lost: another incarnation runs at its address".to_string());
    }
    if ClusterId::from_bytes(&answer.cluster_id) != Some(cluster) {
        return Err("it belongs to another cluster".to_string());
    }
    if answer.trouble.is_empty() {
        Ok(())
    } else {
        Err(format!("its state is unreliable ({})", answer.trouble))
    }
}
