//! Errors from starting Raft, proposing commands, confirming leadership and changing the membership.

use std::error::Error;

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

    /// Whether the process or the machine has too many open files.
    pub(super) fn lacks_descriptors(&self) -> bool {
        matches!(errno_of(&*self.source), Some(libc::EMFILE | libc::ENFILE))
    }
}

/// Returns the errno of the system call behind `error`. The stores' errors have no [`Error::source`], because
/// their messages include the cause.
fn errno_of(error: &(dyn Error + 'static)) -> Option<i32> {
    if let Some(error) = error.downcast_ref::<std::io::Error>() {
        error.raw_os_error().or_else(|| errno_of(error.get_ref()?))
    } else if let Some(WalError::Io { error, .. }) = error.downcast_ref() {
        errno_of(error)
    } else if let Some(ContentError::Io { error, .. }) = error.downcast_ref() {
        errno_of(error)
    } else if let Some(fault) = error.downcast_ref::<StorageFault>() {
        errno_of(fault.io_error()?)
    } else {
        errno_of(error.source()?)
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

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::fatal::FatalSignal;
    use crate::rescue::RescueError;

    #[test]
    fn only_exhausted_descriptors_allow_restart() {
        for (errno, restarts) in [(libc::EMFILE, true), (libc::ENFILE, true), (libc::EIO, false)] {
            let cause = || io::Error::from_raw_os_error(errno);
            // The text of another error must not matter.
            let path = || io::Error::from_raw_os_error(libc::EMFILE).to_string().into();
            let content = || ContentError::Io {
                action: "open",
                path: path(),
                error: cause(),
            };
            let errors: [Box<dyn Error + Send + Sync>; 6] = [
                cause().into(),
                content().into(),
                RescueError::Content(content()).into(),
                WalError::Io {
                    doing: "open",
                    path: path(),
                    error: io::Error::other(cause()),
                }
                .into(),
                StorageFault::Io {
                    doing: "open",
                    error: cause(),
                }
                .into(),
                StorageFault::Database(Box::new(cause().into())).into(),
            ];
            for error in errors {
                let fatal = FatalSignal::default().raise("work", error);
                assert_eq!(fatal.is_over_after_start(), restarts, "{fatal}");
            }
        }
    }
}
