//! Waiting for changes of the leader, the members and the applied state, without polling.
//!
//! Once Raft has stopped nothing changes any more, so a wait without a timeout never ends.

use std::future::pending;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;

use super::Consensus;

impl Consensus {
    /// Waits until `holds`, which may depend on the leader, the members, their logs and the metadata. It is evaluated for every
    /// entry and heartbeat, so this suits short waits.
    pub async fn until(&self, mut holds: impl FnMut() -> bool) {
        let mut metrics = self.0.watched.clone();
        while !holds() {
            if metrics.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    /// Like [`Consensus::until`], but returns false after `timeout`.
    pub async fn within(&self, timeout: Duration, holds: impl FnMut() -> bool) -> bool {
        tokio::time::timeout(timeout, self.until(holds)).await.is_ok()
    }
}
