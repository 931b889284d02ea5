//! Waiting for changes of the leader, the members and the applied state, without polling.
//!
//! Once Raft has stopped nothing changes any more, so a wait without a timeout never ends.

use std::future::pending;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
use openraft::vote::RaftLeaderId as _;
use quorumfs_runtime::Leader;

use super::Consensus;
use super::types::Vote;

impl Consensus {
    /// Waits until `holds`, which may depend on the leader, the members, their logs and the metadata. It is
    /// evaluated for every entry and heartbeat, so this suits short waits.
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

    /// Resolves once this node has applied an entry or a snapshot after the call. Heartbeats do not wake it.
    pub fn next_applied(&self) -> BoxFuture<'static, ()> {
        let mut progress = self.0.raft.watch_apply_progress();
        let seen = progress.get();
        Box::pin(async move {
            if progress.wait_until(|applied| *applied != seen).await.is_err() {
                pending::<()>().await;
            }
        })
    }
}

impl Leader for Consensus {
    fn leads_in(&self) -> Option<u64> {
        self.is_leader().then(|| self.term())
    }

    fn elected(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let mut votes = self.0.raft.watch_vote_progress();
            let is_own =
                |vote: &Option<Vote>| vote.is_some_and(|vote| *vote.leader_id().node_id() == self.0.id);
            while !self.is_leader() {
                // A follower waits here, where entries and heartbeats do not wake it.
                if votes.wait_until(is_own).await.is_err() {
                    return pending().await;
                }
                self.until(|| self.is_leader() || !is_own(&votes.get())).await;
            }
        })
    }
}
