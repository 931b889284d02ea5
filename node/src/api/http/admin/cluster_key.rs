//! Provides the cluster key for new S3 keys and share links. None is issued until all nodes can verify it.

use std::time::{Duration, Instant};

use crate::node::Components;
use axum::http::StatusCode;
use quorumfs_metadata::{ClusterKey, View, level};
use quorumfs_node_gateway::files::error::ApiError;

use super::membership::RETRY_INTERVAL;
use super::mount_requests::confirmed_view;

/// A cluster that has just been created or upgraded raises its feature level and stores its key within this time.
const NEW_KEY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the key, and a view that includes all acknowledged changes. Fails with 501 during an upgrade.
pub(super) async fn key_and_view(parts: &Components) -> Result<(ClusterKey, View), ApiError> {
    let mut deadline = None;
    loop {
        let view = confirmed_view(parts).await?;
        if let Some(key) = view
            .cluster_key()
            .filter(|_| view.feature_level() >= level::OBJECTS)
        {
            return Ok((key, view));
        }
        if Instant::now() > *deadline.get_or_insert(Instant::now() + NEW_KEY_TIMEOUT) {
            let message = "not all nodes are known to support S3 and share links yet";
            return Err(
                ApiError::new(StatusCode::NOT_IMPLEMENTED, "not_supported", message)
                    .hint("upgrade and start all nodes; `quorumfs status` shows their versions"),
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
