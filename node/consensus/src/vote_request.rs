//! The wire format of a vote request. It is independent of openraft's type, so that nodes of all releases can
//! elect each other.
//!
//! It has a flag for a leadership transfer. The only other Raft payload that differs from openraft's type is
//! a rejected append, which has no conflict hint.

use openraft::raft::VoteRequest;
use serde::{Deserialize, Serialize};

use crate::types::{LogId, TypeConfig, Vote};

/// A request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub struct WireVoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether the leader of the preceding term told the candidate to take over. If so, that leader's lease
    /// does not prevent the vote.
    is_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for WireVoteRequest {
    fn from(request: VoteRequest<TypeConfig>) -> WireVoteRequest {
        WireVoteRequest {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl WireVoteRequest {
    /// Converts the request for a voter whose vote is `own_vote`. openraft needs the vote of the leader that
    /// authorized a transfer. A term has at most one leader, so that is `own_vote` if the voter follows the
    /// leader of the preceding term.
    pub fn for_voter(self, own_vote: Vote) -> VoteRequest<TypeConfig> {
        let is_authorized = self.is_transfer && own_vote.leader_id.term + 1 == self.vote.leader_id.term;
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: is_authorized.then_some(own_vote),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::{from_wire, to_wire};

    #[test]
    fn transfer_overrides_only_preceding_lease() {
        let leader_of = |term| Vote::new_committed(term, 1.into());
        let request = VoteRequest {
            leadership_transfer_from: Some(leader_of(4)),
            ..VoteRequest::new(Vote::new(5, 2.into()), None)
        };
        let message = to_wire(&WireVoteRequest::from(request.clone()));
        assert_eq!(message, to_wire(&(request.vote, None::<LogId>, true)));
        let received = |term| {
            from_wire::<WireVoteRequest>(&message)
                .unwrap()
                .for_voter(leader_of(term))
        };
        assert_eq!(received(4), request);
        assert_eq!(received(5).leadership_transfer_from, None);
    }
}
