//! Sends the commands of a restore. Each is marked as such, so that it may use the metadata reserve and its snapshot is kept.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use quorumfs_client::Client;
use quorumfs_fs::Detached;
use quorumfs_proto::command::Condition;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FsError, Operation, Outcome};

use crate::files::access::Access;
use crate::files::error::CallError;

/// How long a command is repeated after ENOSPC. The reserve recovers when the nodes flush their metadata and purge their logs.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A new leader must hear of a restore before it begins to delete snapshots.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// The sender of one restore's commands.
#[derive(Clone)]
pub(super) struct RestoreCommands {
    pub(super) access: Access,
    pub(super) source: SnapshotId,
    /// See [`Condition::Restoring`].
    pub(super) overdraws_quotas: bool,
}

impl RestoreCommands {
    /// Applies `operations` atomically.
    pub(super) async fn apply(&self, operations: Vec<Operation>) -> Result<Outcome, CallError> {
        self.send(operations, |operations| self.access.apply(operations))
            .await
    }

    /// Applies `operations`, and returns the unnamed inodes that they create.
    pub(super) async fn apply_detached(
        &self,
        operations: Vec<Operation>,
    ) -> Result<(Outcome, Vec<Detached<Client>>), CallError> {
        self.send(operations, |operations| {
            self.access
                .change(|filesystem| async move { filesystem.apply_detached(operations).await })
        })
        .await
    }

    /// Keeps the snapshot from being deleted automatically, even while the restore finds nothing to change.
    pub(super) async fn keep_source(&self) -> Infallible {
        loop {
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            if self.access.has_space_level {
                // The restore itself meets and reports any lasting error.
                let _ = self.apply(Vec::new()).await;
            }
        }
    }

    async fn send<T, Sending: Future<Output = Result<T, CallError>>>(
        &self,
        mut operations: Vec<Operation>,
        send: impl Fn(Vec<Operation>) -> Sending,
    ) -> Result<T, CallError> {
        if self.access.has_space_level {
            operations.push(Operation::Require(Condition::Restoring {
                source: self.source,
                overdraws_quotas: self.overdraws_quotas,
            }));
        }
        let began = Instant::now();
        loop {
            match send(operations.clone()).await {
                Err(CallError::Rejected(FsError::NoSpace)) if began.elapsed() < RECOVERY_TIME => {}
                result => return result,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
