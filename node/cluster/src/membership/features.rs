//! Raises the cluster's feature level. The leader logs a higher level once every member reports that it
//! supports it. The level is never lowered, and a node that does not support it cannot join.
//!
//! This enables rolling upgrades: until the last node is upgraded, the log contains nothing that an older
//! version cannot apply.
//!
//! The leader also creates the cluster key as soon as the level allows it. A leader that has just started
//! does both before it serves anyone ([`Context::first_raise`]).

use std::sync::Arc;
use std::time::Duration;

use tracing::info;

use crate::replication::Context;
use crate::replication::space::SpaceMonitor;
use anyhow::Context as _;
use quorumfs_metadata::{ClusterKey, LogBody, level};
use quorumfs_runtime::{Step, StepResult};

/// Polling interval while the leader supports a higher level than the cluster's.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Polling interval in a new cluster, whose first clients are waiting for the level to be raised.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts to raise the level while this node leads.
pub fn start(context: &Arc<Context>, space: &Arc<SpaceMonitor>) {
    context
        .tasks
        .worker("feature-level", &(context.clone(), space.clone()))
        .now_and_every(POLL_INTERVAL)
        .while_leading(&context.consensus)
        .start(step);
}

async fn step((context, space): (Arc<Context>, Arc<SpaceMonitor>)) -> StepResult {
    // A leader that has just started rejects commands until it has recovered its state.
    if context.consensus.why_not_participating().is_some() {
        return Ok(Step::Rest(FIRST_POLL_INTERVAL));
    }
    let (now, has_key) = {
        let view = context.view();
        (view.feature_level(), view.cluster_key().is_some())
    };
    let mut created = Ok(());
    if now >= level::OBJECTS && !has_key {
        // S3 secrets and share links are derived from this key.
        let body = LogBody::SetClusterKey(ClusterKey(rand::random()));
        created = context.propose(body).await.map(drop);
    }
    let common = match now {
        level::NEWEST => Some(now),
        _ => space.common_feature_level().await,
    };
    if let Some(level) = common.filter(|level| *level > now) {
        let raised = context.propose(LogBody::RaiseFeatureLevel { level }).await;
        if raised.is_err() && now == level::FIRST {
            return Ok(Step::Rest(FIRST_POLL_INTERVAL));
        }
        raised.context("cannot raise the feature level")?;
        info!(level, "the feature level was raised: all members support it");
        return Ok(Step::Busy);
    }
    created.context("cannot create the cluster key")?;
    // The members of a new cluster have all just responded, so a silent one is probably still starting.
    if now == level::FIRST && common.is_none() {
        return Ok(Step::Rest(FIRST_POLL_INTERVAL));
    }
    context.note_level_raised();
    Ok(Step::Idle)
}
