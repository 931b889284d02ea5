//! Keeps a node from giving up entries that it has committed, if the cluster has gone on without them.
//!
//! That happens when a majority has forgotten entries, as when one node lags and another is restored from an
//! image of its machine. Raft would overwrite the only node that still has them, whose sweep would then free
//! their data.
//!
//! Two checks precede openraft. The header of each append stream, vote request and snapshot has the sender's
//! lineage, which reveals a fork even if the logs were purged or use the same terms. The log IDs in each
//! request reveal a fork that its sender has not committed yet.
//!
//! Invariants:
//! - No request is accepted across a fork, in either direction.
//! - Only the side without a quorum leaves Raft. It changes nothing on its disk, and finds the fork again
//!   after a restart.

use std::sync::atomic::Ordering;

use openraft::async_runtime::WatchReceiver as _;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::Consensus;
use super::credentials::Credentials;
use super::status::DIVERGED;
use super::types::{LogId, Vote};

impl Consensus {
    /// Checks the `header` of a Raft request, before the request is handled.
    ///
    /// # Errors
    /// The sender has another history than this node.
    pub fn check_lineage(&self, header: &MetadataMap) -> Result<(), Status> {
        if self.has_diverged() {
            return Err(Status::failed_precondition(DIVERGED));
        }
        let Some(sender) = Credentials::of(header) else {
            return Ok(());
        };
        let own = self.0.metadata.view().lineage().unwrap_or_default();
        if own.conflicts_with(&sender.lineage) {
            return Err(if sender.has_quorum {
                self.diverge()
            } else {
                Status::failed_precondition("the two nodes have committed different histories")
            });
        }
        // A restored node may win a term for the second time, with the same log IDs. Only the term's first
        // command tells the two apart. The true leader has committed that command, so it applies it without
        // this node and then opens another stream.
        if sender
            .appends_in
            .is_some_and(|term| sender.lineage.lacks_start_of(term, &own))
        {
            return Err(Status::unavailable(
                "the leader has not applied the first command of its term",
            ));
        }
        Ok(())
    }

    /// Checks that the leader with this `vote` has this node's committed entries, as far as its ascending log
    /// `ids` tell.
    pub(super) fn check_log_ids(&self, vote: &Vote, ids: impl Iterator<Item = LogId>) -> Result<(), Status> {
        if self.has_diverged() {
            return Err(Status::failed_precondition(DIVERGED));
        }
        self.refuse_outdated(vote)?;
        let applied = self.0.watched.borrow_watched().last_applied;
        let log = self.0.log.index();
        // A deposed leader may lack entries, and openraft refuses it anyway.
        let is_deposed = log
            .vote
            .is_some_and(|own| own.leader_id.term > vote.leader_id.term);
        if is_deposed {
            return Ok(());
        }
        let Some(committed) = applied.max(log.committed).max(log.purged) else {
            return Ok(());
        };
        for id in ids {
            let contradicts = if id.index > committed.index {
                id.leader_id.term < committed.leader_id.term
            } else {
                id.leader_id.term > committed.leader_id.term
                    || (id.index == committed.index && id != committed)
            };
            if contradicts {
                drop(log);
                return Err(self.diverge());
            }
            if id.index >= committed.index {
                break;
            }
        }
        Ok(())
    }

    fn diverge(&self) -> Status {
        if !self.0.has_diverged.swap(true, Ordering::AcqRel) {
            tracing::error!("{DIVERGED}; `quorumfs status` shows the ways to go on");
            self.stand_down();
        }
        Status::failed_precondition(DIVERGED)
    }
}
