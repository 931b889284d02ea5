//! Schedules the removal of abandoned S3 uploads. The leader does it, whether or not it serves S3 itself.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::s3::AbandonedUploads;
use quorumfs_node_shared::node::Node;
use quorumfs_runtime::{Step, StepResult};

const INTERVAL: Duration = Duration::from_secs(3600);

/// Starts the job. Without unfinished uploads, a pass is one local read.
pub(super) fn start(node: &Arc<Node>, gateway: &Gateway) {
    let job = Job {
        node: node.clone(),
        gateway: gateway.clone(),
    };
    node.tasks()
        .worker("abandoned-uploads", &job)
        .every(INTERVAL)
        .start_with_state(pass);
}

#[derive(Clone)]
struct Job {
    node: Arc<Node>,
    gateway: Gateway,
}

async fn pass(job: Job, abandoned: &mut AbandonedUploads) -> StepResult {
    let Job { node, gateway } = job;
    if let Some(parts) = node.parts().filter(|parts| parts.context.consensus.is_leader()) {
        let buckets = parts.context.view().upload_buckets();
        let buckets = buckets.context("cannot search for abandoned S3 uploads")?;
        abandoned.pass(&gateway, buckets, SystemTime::now().into()).await;
    }
    Ok(Step::Idle)
}
