//! The record of write leases, from which a new leader learns which inodes an absent mount may have changed.
//!
//! The leader alone decides who holds a lease; no operation is rejected because of this record.
//!
//! Invariant: every write lease that a mount can use is recorded. Leases that have ended may stay recorded
//! until the leader trims the record.
//!
//! A new leader inherits all recorded leases. If several sessions are recorded for an inode, the highest log
//! index counts. The rows of a session in `write_leases` and `evictions` are removed when it ends.

use quorumfs_proto::{FileKind, InodeNumber, Outcome, SessionId};

use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::command::{ApplyResult, LeaseRecordChange};
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::KeyRange;
use crate::tables::{Evictions, WriteLeases};
use crate::tokens::apply::confinement::is_outside;

impl RowWriter {
    /// Applies [`crate::LogBody::WriteLeases`].
    pub(crate) fn change_write_leases(
        &mut self,
        session: SessionId,
        change: &LeaseRecordChange,
    ) -> Result<ApplyResult, Failure> {
        if !self.is_living(session) {
            return Ok(ApplyResult::UnknownSession);
        }
        match change {
            LeaseRecordChange::Add(inodes) => {
                self.record_write_leases(session, self.index, inodes);
                return Ok(ApplyResult::Outcome(Ok(Outcome {
                    index: self.index,
                    ..Outcome::default()
                })));
            }
            LeaseRecordChange::Retain { through, inodes } => {
                self.remove_write_leases(session, *through)?;
                self.record_write_leases(session, *through, inodes);
            }
            LeaseRecordChange::Evict => {
                self.remove_write_leases(session, u64::MAX)?;
                let evictions = self.tenure(session)?.evictions + 1;
                self.put::<Evictions>(&session, &evictions);
            }
        }
        Ok(ApplyResult::Done)
    }

    /// Removes the recorded write leases and the eviction count of a session that ends.
    pub(super) fn end_write_leases(&mut self, session: SessionId) -> Result<(), StorageFault> {
        self.remove_existing::<Evictions>(&session)?;
        self.remove_write_leases(session, u64::MAX)
    }

    fn record_write_leases(&mut self, session: SessionId, index: u64, inodes: &[InodeNumber]) {
        if !inodes.is_empty() {
            self.put::<WriteLeases>(&(session, index), &inodes.to_vec());
        }
    }

    fn remove_write_leases(&mut self, session: SessionId, through: u64) -> Result<(), StorageFault> {
        // There are few rows, because the leader merges each session's rows twice a second.
        let keys = self.collect_keys::<WriteLeases>(KeyRange::prefix(&session), usize::MAX)?;
        for key in keys.iter().filter(|(_, index)| *index <= through) {
            self.remove::<WriteLeases>(key);
        }
        Ok(())
    }
}

/// Applies [`quorumfs_proto::Operation::RecordWriteLeases`].
pub(crate) fn record_write_leases(
    transaction: &mut Transaction,
    inodes: &[InodeNumber],
    new_kinds: &[FileKind],
) -> Result<(), Failure> {
    if transaction
        .confinement()
        .is_some_and(|confinement| confinement.scope.is_read_only)
    {
        return Ok(());
    }
    let mut recorded = Vec::with_capacity(inodes.len());
    for &inode in inodes {
        if !is_outside(transaction, inode)? {
            recorded.push(inode);
        }
    }
    let created = transaction
        .inodes
        .iter()
        .filter(|(_, loaded)| loaded.is_new() && new_kinds.contains(&loaded.kind()));
    recorded.extend(created.map(|(inode, _)| *inode));
    let session = transaction.session()?;
    let index = transaction.writer.index;
    transaction.writer.record_write_leases(session, index, &recorded);
    Ok(())
}
