//! The requests and responses that clients and the leader exchange inside the envelopes of the `Calls`
//! stream.

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::command::Command;
use crate::error::FsError;
use crate::ids::{ChunkId, InodeNumber, RequestId, SessionId, SessionSecret};
use crate::member::Member;
use crate::outcome::Outcome;
use crate::query::{Query, Reply};

/// A request of a client. Mutations and queries are separate types; only mutations carry a request ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientRequest {
    /// Changes metadata exactly once, even if the request is retried.
    Mutate(Mutation),
    /// Reads metadata that includes every change acknowledged before (P5).
    Query(Query),
    /// Registers the session. Sending it again has no further effect.
    OpenSession {
        /// Random ID chosen by the client.
        session: SessionId,
        /// Human-readable description: host, process, mount point.
        description: String,
    },
    /// Declares that the session is alive.
    KeepAlive {
        /// ID of the session.
        session: SessionId,
    },
    /// Ends the session and releases what it held.
    CloseSession {
        /// ID of the session.
        session: SessionId,
    },
    /// Like [`ClientRequest::OpenSession`], but only streams that present the secret may act for the session
    /// afterwards. The request is rejected if the session already has a different secret.
    OpenSessionWithKey {
        /// Random ID chosen by the client.
        session: SessionId,
        /// [`crate::SessionClient::description`]. The other fields of the client are in the call's envelope.
        description: String,
        /// Random secret chosen by the client.
        secret: SessionSecret,
    },
    /// Acts as a keep-alive, and replies to the query about unlinked inodes that came with the previous one.
    /// Idempotent.
    UnlinkedReplies {
        /// ID of the session.
        session: SessionId,
        /// `from` of the query.
        from: u64,
        /// `through` of the query.
        through: u64,
        /// The queried inodes that the session has open. The session guarantees never to open the other
        /// queried inodes again.
        held: Vec<InodeNumber>,
    },
    /// Ends a session whose process is known to be gone. The response is that of
    /// [`ClientRequest::CloseSession`].
    CloseSessionWithKey {
        /// ID of the session.
        session: SessionId,
        /// The secret with which the session was opened.
        secret: SessionSecret,
    },
    /// Acknowledges a [`crate::lease::Recall`]: the session and its kernel have invalidated the recalled
    /// state.
    ReturnLeases {
        /// ID of the session.
        session: SessionId,
        /// Number of the recall.
        number: u64,
        /// Recalled directories whose unchanged names the session has also dropped from its cache.
        released: Vec<InodeNumber>,
    },
    /// Extends the leases of the session, and has no other effect.
    RenewLeases {
        /// ID of the session.
        session: SessionId,
    },
}

/// A command with its request ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mutation {
    /// Identifies the mutation, so that it takes effect once.
    pub request: RequestId,
    /// The session's chunks with a smaller counter are dead unless a file references them.
    pub chunk_low_water: u64,
    /// The operations to apply.
    pub command: Command,
}

/// A response to a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::From)]
pub enum ClientResponse {
    /// The result of a mutation, or why it was rejected. It is final: every retry gets the same.
    Outcome(Result<Outcome, FsError>),
    /// The reply to a query.
    Reply(Result<Reply, FsError>),
    /// The session is known and alive.
    Session(SessionState),
    /// The request was not executed. The reason tells the client whether and how to retry.
    #[from]
    Refused(Refusal),
}

/// The leader's report to a client about its session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionState {
    /// Unlinked inodes that are kept until this session releases them
    /// ([`crate::command::Operation::ReleaseUnlinked`]). A response lists at most
    /// [`crate::limits::HELD_ASKED_MAX`]; the rest follow in later responses.
    pub unlinked: Vec<InodeNumber>,
}

impl ClientResponse {
    /// The encoded variant index of `Refused`.
    const REFUSED: u8 = 3;

    /// Decodes `reply` if it is a well-formed refusal. Other responses return `None` without being decoded.
    pub fn encoded_refusal(reply: &[u8]) -> Option<Refusal> {
        if *reply.get(1)? != ClientResponse::REFUSED {
            return None;
        }
        match codec::decode(reply) {
            Ok(ClientResponse::Refused(refusal)) => Some(refusal),
            _ => None,
        }
    }
}

/// The reason why a request was not executed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// This node is not the leader. The client retries at `leader`, or searches for the leader.
    NotLeader {
        /// gRPC address of the leader, if it is known.
        leader: Option<String>,
    },
    /// The cluster cannot serve the request now. The client retries after a short delay.
    Unavailable {
        /// Explanation for `/status` and the log.
        reason: String,
    },
    /// These chunks are not known to be on f + 1 members: the client puts them again, then sends the same
    /// mutation again.
    PutAgain {
        /// Ids of the chunks.
        chunks: Vec<ChunkId>,
    },
    /// The session is unknown or has ended. Its unacknowledged mutations may or may not have been applied, so
    /// they fail with EIO and must not be retried under another session.
    UnknownSession,
    /// A later mutation of the lane was already decided; the sender's sequence numbers are wrong.
    StaleSequence,
    /// The call could not be decoded or is out of bounds.
    Invalid {
        /// Description of the problem.
        reason: String,
    },
    /// The session has ended, and its lanes prove that this mutation was not decided: it never will be, and
    /// may be sent again under another session.
    NeverDecided,
}

impl Refusal {
    /// Returns a refusal that names `leader` as the leader, if it is known.
    pub fn not_leader(leader: Option<Member>) -> Refusal {
        Refusal::NotLeader {
            leader: leader.map(|member| member.addresses.grpc),
        }
    }

    /// Returns [`Refusal::Unavailable`] with the given reason.
    pub fn unavailable(reason: impl std::fmt::Display) -> Refusal {
        Refusal::Unavailable {
            reason: reason.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_found_without_decoding_other_replies() {
        let refusals = [
            Refusal::NotLeader { leader: None },
            Refusal::unavailable("no quorum"),
            Refusal::NeverDecided,
        ];
        for refusal in refusals {
            let reply = codec::encode(&ClientResponse::from(refusal.clone()));
            assert_eq!(ClientResponse::encoded_refusal(&reply), Some(refusal));
            assert_eq!(ClientResponse::encoded_refusal(&reply[..2]), None);
        }
        for reply in [
            ClientResponse::Outcome(Err(FsError::Stale)),
            ClientResponse::Reply(Err(FsError::Stale)),
            ClientResponse::Session(SessionState::default()),
        ] {
            let reply = codec::encode(&reply);
            assert_ne!(reply[1], ClientResponse::REFUSED);
            assert_eq!(ClientResponse::encoded_refusal(&reply), None);
        }
        assert_eq!(ClientResponse::encoded_refusal(&[]), None);
    }
}
