//! Raises the cluster's feature level. The leader logs a higher level once every member reports that it supports it. The level is
//! never lowered, and a node that does not support it cannot join.
//!
//! This enables rolling upgrades: until the last node is upgraded, the log contains nothing that an older version cannot apply.
//!
//! The leader also creates the cluster key as soon as the level allows it.

use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};

use crate::observe::clock::CommandClock;
use crate::replication::Context;
use crate::replication::space::SpaceMonitor;
use quorumfs_consensus::Consensus;
use quorumfs_metadata::{ClusterKey, LogBody, LogCommand, MetadataStore, level};

/// Polling interval while the leader supports a higher level than the cluster's.
const POLL_INTERVAL_MS: u64 = 1_000;
/// Polling interval in a new cluster, whose first clients are waiting for the level to be raised.
const FIRST_POLL_INTERVAL_MS: u64 = 50;

/// Raises the level when possible; never returns.
pub async fn run((context, space): (Arc<Context>, Arc<SpaceMonitor>)) {
    let Context {
        consensus,
        metadata,
        stamps,
        ..
    } = &*context;
    let mut pause_ms = FIRST_POLL_INTERVAL_MS;
    loop {
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        if !consensus.is_leader() {
            continue;
        }
        create_cluster_key(consensus, metadata, stamps).await;
        let now = match metadata.view() {
            Ok(view) => view.feature_level(),
            Err(error) => {
                warn!(%error, "cannot read the feature level");
                continue;
            }
        };
        if now > level::FIRST {
            pause_ms = POLL_INTERVAL_MS;
        }
        if now >= level::NEWEST {
            continue;
        }
        let Some(level) = space.common_feature_level().await.filter(|level| *level > now) else {
            continue;
        };
        let command = LogCommand {
            stamp: stamps.stamp().await,
            body: LogBody::RaiseFeatureLevel { level },
        };
        match consensus.propose(command).await {
            Ok(_) => info!(level, "the feature level was raised: all members support it"),
            Err(error) => warn!(%error, level, "cannot raise the feature level; will retry"),
        }
        create_cluster_key(consensus, metadata, stamps).await;
    }
}

/// Gives the cluster the key from which S3 secrets and share links are derived, unless it has one.
async fn create_cluster_key(consensus: &Consensus, metadata: &MetadataStore, stamps: &CommandClock) {
    let is_due = metadata
        .view()
        .is_ok_and(|view| view.feature_level() >= level::OBJECTS && view.cluster_key().is_none());
    if !is_due {
        return;
    }
    let body = LogBody::SetClusterKey(ClusterKey(rand::random()));
    let stamp = stamps.stamp().await;
    if let Err(error) = consensus.propose(LogCommand { stamp, body }).await {
        warn!(%error, "cannot create the cluster key; will retry");
    }
}
