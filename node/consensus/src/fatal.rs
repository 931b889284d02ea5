//! The one way in which this layer reports that the node must stop.
//!
//! A failed flush is never retried (the kernel may have dropped the pages and would report success the next
//! time), and a state machine that could not apply an entry has no next state. The code that runs the node
//! waits for [`FatalSignal::wait`] and exits with its message.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use tokio::sync::watch;

use quorumfs_metadata::StorageFault;

/// Why the node must stop. The message includes the cause.
#[derive(Clone, Debug)]
pub struct FatalError {
    /// The action that failed.
    pub doing: &'static str,
    /// The error that caused it.
    pub source: Arc<dyn Error + Send + Sync>,
    /// The log entry that could not be applied, if that is the cause. `None` if it failed because of local
    /// corruption.
    pub entry: Option<u64>,
}

impl FatalError {
    /// Whether only the metadata is lost, because it is corrupt or an entry cannot be applied to it. The log
    /// and the vote are intact, so the node can rebuild the metadata from its peers.
    pub fn costs_state(&self) -> bool {
        let fault = self.source.downcast_ref::<StorageFault>();
        fault.is_some_and(|fault| fault.is_corruption() || matches!(fault, StorageFault::Inconsistent { .. }))
    }

    /// Whether the node is intact and only has to start again.
    pub fn is_over_after_start(&self) -> bool {
        self.source.is::<Rebuild>() || self.lacks_descriptors()
    }
}

/// A fatal error that a restart resolves: the data on disk is intact.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Rebuild(pub String);

impl fmt::Display for FatalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {}: {}", self.doing, self.source)?;
        if self.lacks_descriptors() {
            f.write_str("; raise the limit of open files (LimitNOFILE, or the sysctl fs.file-max)")?;
        }
        Ok(())
    }
}

// `Error::source` is not implemented: the message already includes the cause, which would be printed twice.
impl Error for FatalError {}

/// Holds the first fatal error. If that error affects only the metadata, a later, more severe one replaces
/// it. Clones share the signal.
#[derive(Clone, Debug, Default)]
pub struct FatalSignal(watch::Sender<Option<FatalError>>);

impl FatalSignal {
    /// Raises the signal for this reason, and returns the error.
    pub fn raise(&self, doing: &'static str, source: impl Into<Box<dyn Error + Send + Sync>>) -> FatalError {
        self.raise_error(FatalError {
            doing,
            source: Arc::from(source.into()),
            entry: None,
        })
    }

    /// Like [`FatalSignal::raise`], for `map_err`.
    pub fn raising<E: Error + Send + Sync + 'static>(
        &self,
        doing: &'static str,
    ) -> impl FnOnce(E) -> FatalError {
        move |source| self.raise(doing, source)
    }

    /// Fails if the signal was raised.
    pub fn check(&self) -> Result<(), FatalError> {
        self.raised().map_or(Ok(()), Err)
    }

    /// Raises the signal because entry `entry` cannot be applied.
    pub fn raise_at(&self, entry: u64, fault: StorageFault) -> FatalError {
        // Corruption is local to this node. An inconsistency may be a bug that affects all nodes at this
        // entry.
        let is_corruption = fault.is_corruption();
        self.raise_error(FatalError {
            doing: "apply a command",
            source: Arc::new(fault),
            entry: (!is_corruption).then_some(entry),
        })
    }

    fn raise_error(&self, error: FatalError) -> FatalError {
        self.0.send_if_modified(|current| {
            let is_worse = match current {
                None => true,
                Some(current) => current.costs_state() && !error.costs_state(),
            };
            if is_worse {
                *current = Some(error.clone());
            }
            is_worse
        });
        error
    }

    /// Returns the reason, if the signal was raised.
    pub fn raised(&self) -> Option<FatalError> {
        self.0.borrow().clone()
    }

    /// Waits until the signal is raised.
    #[quorumfs_macros::compiled_once]
    pub async fn wait(&self) -> FatalError {
        let mut receiver = self.0.subscribe();
        loop {
            if let Some(error) = self.raised() {
                return error;
            }
            // Cannot fail: `self` holds the sender, so the channel stays open.
            let _ = receiver.changed().await;
        }
    }
}

impl From<FatalError> for std::io::Error {
    fn from(error: FatalError) -> std::io::Error {
        std::io::Error::other(error)
    }
}
