//! Errors from starting Raft, proposing commands, confirming leadership and changing the membership.

use openraft::errors::{Fatal, InitializeError};
use quorumfs_content::ContentError;
use quorumfs_metadata::StorageFault;
use quorumfs_proto::{Member, Refusal, codec};

use super::fatal::FatalError;
use super::types::TypeConfig;
use super::wal::WalError;

/// Why consensus cannot start on this node, create a cluster or transfer leadership. Each message includes
/// its cause.
#[derive(Debug, thiserror::Error)]
pub enum ConsensusError {
    /// The log and the metadata are gone, and with them the node's vote. The node must rejoin under a new
    /// incarnation.
    #[error("the log and the metadata are gone")]
    AllLost,
    /// The log cannot be opened. After [`WalError::CorruptBelowWatermark`], `Missing` or `Inconsistent`, the
    /// node must rejoin under a new incarnation.
    #[error(transparent)]
    Log(#[from] WalError),
    /// The metadata shows that entries were applied, but the log is empty, so the node's vote is lost. The
    /// node must rejoin under a new incarnation.
    #[error("the log is empty although the metadata goes up to entry {index}")]
    LogLost {
        /// The last applied entry.
        index: u64,
    },
    /// Entries between the metadata and the log are missing.
    #[error("the metadata needs entry {next} next, and the log begins at entry {first}")]
    Hole {
        /// The first entry that was not applied.
        next: u64,
        /// The first entry in the log.
        first: u64,
    },
    /// The metadata and the log contradict each other, and the log is newer.
    #[error("the log has entry {logged} where entry {applied} was applied")]
    Contradiction {
        /// The log's entry.
        logged: String,
        /// The metadata's entry.
        applied: String,
    },
    /// The log could not be truncated to match a snapshot.
    #[error("cannot truncate the log to match the snapshot: {0}")]
    Fit(std::io::Error),
    /// The metadata is corrupt: entries of the log could not be applied again. The node must rejoin under a
    /// new incarnation.
    #[error(transparent)]
    Metadata(FatalError),
    /// The position stored in the metadata cannot be decoded.
    #[error("cannot decode the position of the metadata: {0}")]
    Position(codec::DecodeError),
    /// The timings contradict each other.
    #[error("invalid Raft timeouts: {0}")]
    Timings(openraft::ConfigError),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    /// openraft does not start, or has stopped.
    #[error("openraft has stopped: {0}")]
    Raft(Box<Fatal<TypeConfig>>),
    /// No candidate can take over leadership.
    #[error("leadership cannot be transferred: {0}")]
    Transfer(String),
    /// The cluster cannot be created now.
    #[error("cannot create the cluster: {0}")]
    Initialize(Box<InitializeError<TypeConfig>>),
}

// Not `#[from]`: the messages include the cause, which must not be printed again as the source.
macro_rules! from_cause {
    ($($variant:ident($error:ty)),+) => {$(
        impl From<$error> for ConsensusError {
            fn from(error: $error) -> ConsensusError {
                ConsensusError::$variant(error.into())
            }
        }
    )+};
}

from_cause!(
    Position(codec::DecodeError),
    Timings(openraft::ConfigError),
    Raft(Fatal<TypeConfig>),
    Thread(std::io::Error),
    Thread(tokio::task::JoinError)
);

impl ConsensusError {
    /// Whether the node's votes or acknowledged entries are lost or inconsistent, so that it must rejoin
    /// under a new incarnation.
    pub fn costs_incarnation(&self) -> bool {
        match self {
            ConsensusError::LogLost { .. }
            | ConsensusError::AllLost
            | ConsensusError::Hole { .. }
            | ConsensusError::Contradiction { .. }
            | ConsensusError::Metadata(_) => true,
            ConsensusError::Log(error) => matches!(
                error,
                WalError::CorruptBelowWatermark { .. }
                    | WalError::Missing { .. }
                    | WalError::Inconsistent { .. }
            ),
            _ => false,
        }
    }
}

// Defined here because the log imports `fatal`, so defining it there would create an import cycle.
impl FatalError {
    /// Whether the cause is a failure to read or write this node's files, rather than a bug.
    pub fn is_storage_failure(&self) -> bool {
        self.source.is::<StorageFault>()
            || self.source.is::<ContentError>()
            || self.source.is::<WalError>()
            || self.source.is::<std::io::Error>()
    }
}

/// Why a proposed command, a membership change or a barrier has no result on this node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Another node leads.
    #[error("this node is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<Member>,
    },
    /// The request cannot be served now, or this node does not know its result: it may still take effect.
    #[error("{reason}")]
    Unavailable {
        /// A human-readable reason.
        reason: String,
    },
    /// Too many bytes of commands are in progress. Nothing was proposed.
    #[error("too many commands are in progress")]
    Busy,
    /// The log's disk is nearly full and the command does not free anything. Nothing was proposed.
    #[error("no space left for the log")]
    NoSpace,
    /// A condition of the command no longer holds. Nothing was proposed.
    #[error("a condition of the command changed while it waited")]
    Overtaken,
}

impl From<ProposeError> for Refusal {
    fn from(error: ProposeError) -> Refusal {
        match error {
            ProposeError::NotLeader { leader } => Refusal::not_leader(leader),
            error => Refusal::unavailable(error),
        }
    }
}
