//! Raises the cluster's feature level. The leader logs a higher level once every member reports that it
//! supports it. The level is never lowered, and a node that does not support it cannot join.
//!
//! This enables rolling upgrades: until the last node is upgraded, the log contains nothing that the previous
//! release cannot apply.
//!
//! The raise to [`level::OLDEST`] needs only a quorum, so that a dead member does not lock users out of old
//! data. [`quorumfs_consensus::releases`] keeps that entry from the members that cannot apply it. The leader
//! then creates the cluster key, and does both before it serves anyone ([`Context::first_raise`]).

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
/// Polling interval while clients are waiting for the first raise.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts to raise the level while this node leads.
pub fn start(context: &Arc<Context>, space: &Arc<SpaceMonitor>) {
    let raiser = Raiser {
        context: context.clone(),
        space: space.clone(),
    };
    context
        .tasks
        .worker("feature-level", &raiser)
        .now_and_every(POLL_INTERVAL)
        .while_leading(&context.consensus)
        .start(step);
}

#[derive(Clone)]
struct Raiser {
    context: Arc<Context>,
    /// Knows the level of each member.
    space: Arc<SpaceMonitor>,
}

async fn step(raiser: Raiser) -> StepResult {
    let Raiser { context, space } = raiser;
    // A leader that has just started rejects commands until it has recovered its state.
    if context.consensus.why_not_participating().is_some() {
        return Ok(Step::Rest(FIRST_POLL_INTERVAL));
    }
    let (now, has_key) = {
        let view = context.view();
        (view.feature_level(), view.cluster_key().is_some())
    };
    let may_go_higher = (level::OLDEST..level::NEWEST).contains(&now.max(level::OLDEST));
    let common = if may_go_higher {
        space.common_feature_level().await
    } else {
        None
    };
    let level = common.unwrap_or(now).max(level::OLDEST);
    if level > now {
        let raised = context
            .propose_at_any_level(LogBody::RaiseFeatureLevel { level })
            .await;
        if raised.is_err() && now < level::OLDEST {
            return Ok(Step::Rest(FIRST_POLL_INTERVAL));
        }
        raised.context("cannot raise the feature level")?;
        info!(level, "the feature level was raised");
    }
    if !has_key {
        // S3 secrets and share links are derived from this key.
        let body = LogBody::SetClusterKey(ClusterKey(rand::random()));
        let created = context.propose_at_any_level(body).await;
        created.context("cannot create the cluster key")?;
    }
    Ok(Step::Idle)
}
