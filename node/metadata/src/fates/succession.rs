//! Chains the inodes that a file has had, so that its earlier versions follow the newest one.
//!
//! A move that copies, an upload and an editor's save give a file another inode. The old one points to the
//! new one in `last_states`, and the new one back in `predecessors`. An inode of which no record remains
//! leaves the chain, and passes its last state to its predecessor.
//!
//! Invariant: a row in `predecessors` belongs to an inode that has a record, live or in the history.

use quorumfs_proto::fate::Withdrawal;
use quorumfs_proto::{FsError, InodeNumber, OperationResult};

use super::tables::{LastStates, Predecessors};
use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::tables::{Inodes, LastState};

/// Applies [`Operation::Withdraw`]. Clients see no change of an inode, so none is loaded.
pub(crate) fn withdraw(
    transaction: &mut Transaction,
    withdrawals: &[Withdrawal],
) -> Result<OperationResult, Failure> {
    for &Withdrawal { original, copy } in withdrawals {
        if original.is_past() || copy.is_past() || original == copy {
            return Err(FsError::InvalidArgument.into());
        }
        let record = transaction.peek(copy)?.ok_or(FsError::Stale)?;
        // An inode that this command has created has no row yet.
        let is_loaded = transaction.inodes.contains_key(&original);
        let writer = &mut *transaction.writer;
        let has_record =
            is_loaded || writer.contains::<Inodes>(&original)? || writer.has_saved::<Inodes>(&original)?;
        if has_record
            && (writer.may_be_in_snapshot(original) || writer.contains::<Predecessors>(&original)?)
        {
            let state = LastState {
                copy: Some(copy),
                ..LastState::of(&record, writer.access_acl(None, &record)?)
            };
            writer.put::<LastStates>(&original, &state);
            writer.put::<Predecessors>(&copy, &original);
        }
    }
    Ok(OperationResult::Done)
}

impl RowWriter {
    /// Removes the rows of `inode`, which no longer has a record. `last` is the state in which it has ended.
    pub(super) fn leave_chain(&mut self, inode: InodeNumber, last: LastState) -> Result<(), StorageFault> {
        self.remove_existing::<LastStates>(&inode)?;
        let mut predecessor = self.get::<Predecessors>(&inode)?;
        if let Some(earlier) = predecessor {
            self.remove::<Predecessors>(&inode);
            let state = self.get::<LastStates>(&earlier)?;
            predecessor = predecessor.filter(|_| state.is_some_and(|state| state.copy == Some(inode)));
        }
        if let Some(next) = last.copy
            && self.get::<Predecessors>(&next)? == Some(inode)
        {
            match predecessor {
                Some(earlier) => self.put::<Predecessors>(&next, &earlier),
                None => self.remove::<Predecessors>(&next),
            }
        }
        if let Some(earlier) = predecessor {
            // Without a copy, the row would be taken for the predecessor's own state, and be replaced.
            let copy = last.copy.or(Some(inode));
            self.put::<LastStates>(&earlier, &LastState { copy, ..last });
        }
        Ok(())
    }
}
