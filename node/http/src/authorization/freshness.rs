//! Limits how outdated the tokens are against which this node checks credentials.
//!
//! A node serves files through the leader even while its own metadata lags, so it would otherwise reject a
//! new token, and honour a removed user and the S3 keys and share links of a revoked token, for as long.
//!
//! Invariant: at most one call to the leader is in progress, because unauthenticated requests can cause one.

use std::time::{Duration, Instant};

use crate::parts;
use parking_lot::Mutex;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_shared::node::{Components, Node};
use quorumfs_runtime::Retry;

/// No node accepts a user's credential or a derived one for longer than this after it was revoked.
pub(super) const REVOCATION_DELAY_MAX: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Tracks when this node last caught up with the leader.
pub(super) struct Freshness {
    /// This node has applied all changes that were acknowledged before this time.
    confirmed: Mutex<Option<Instant>>,
    asking: tokio::sync::Mutex<()>,
    timeout: Duration,
}

impl Freshness {
    pub(super) fn new(timeout: Duration) -> Freshness {
        Freshness {
            confirmed: Mutex::default(),
            asking: tokio::sync::Mutex::default(),
            timeout,
        }
    }

    /// Waits until `node` has applied all changes that are older than `lag_max`. Fails with 503 after the
    /// timeout.
    pub(super) async fn require(&self, node: &Node, lag_max: Duration) -> Result<(), ApiError> {
        let began = Instant::now();
        let is_fresh = || self.confirmed.lock().is_some_and(|at| at + lag_max >= began);
        if is_fresh() {
            return Ok(());
        }
        let parts = parts(node)?;
        let confirm = Box::pin(async {
            let _turn = self.asking.lock().await;
            let retry = Retry::every(RETRY_INTERVAL);
            while !is_fresh() && !self.catch_up(parts).await && retry.again().await {}
        });
        tokio::time::timeout(self.timeout, confirm).await.map_err(|_| {
            ApiError::unavailable(
                "this node cannot check credentials, because it has no majority or lags behind the leader",
            )
            .hint("retry on another node, or try again shortly")
        })
    }

    /// Returns whether this node has caught up.
    async fn catch_up(&self, parts: &Components) -> bool {
        let asked = Instant::now();
        let has_caught_up = parts.context.catch_up().await.is_ok();
        if has_caught_up {
            *self.confirmed.lock() = Some(asked);
        }
        has_caught_up
    }
}
