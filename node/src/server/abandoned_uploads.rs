//! Schedules the removal of abandoned S3 uploads. The leader does it, whether or not it serves S3 itself.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorumfs_node_core::node::Node;
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::files::s3::AbandonedUploads;

const INTERVAL: Duration = Duration::from_secs(3600);

/// Runs forever. Without unfinished uploads, a pass is one local read.
pub(super) async fn run((node, gateway): (Arc<Node>, Gateway)) {
    let mut abandoned = AbandonedUploads::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let leader = node.parts().filter(|parts| parts.context.consensus.is_leader());
        let buckets = leader.map(|parts| parts.context.metadata.view()?.upload_buckets());
        match buckets {
            Some(Ok(buckets)) => abandoned.pass(&gateway, buckets, SystemTime::now().into()).await,
            Some(Err(error)) => tracing::warn!(%error, "cannot search for abandoned S3 uploads"),
            None => {}
        }
    }
}
