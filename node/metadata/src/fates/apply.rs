//! Writes and removes the rows of `last_states`.

use quorumfs_proto::fate::Withdrawal;
use quorumfs_proto::{AclKind, FsError, InodeNumber, OperationResult, level};

use super::tables::LastStates;
use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::snapshots::tables::{History, HistoryKey};
use crate::tables::{InodeRecord, Inodes, LastState, Xattrs, decode};

/// Maximum number of saved records that are compared with a last state. Beyond that, a row is cheaper.
const COMPARED_MAX: usize = 8;

/// Applies [`quorumfs_proto::Operation::Withdraw`]. Clients see no change of an inode, so none is loaded.
pub(crate) fn withdraw(
    transaction: &mut Transaction,
    withdrawals: &[Withdrawal],
) -> Result<OperationResult, Failure> {
    for &Withdrawal { original, copy } in withdrawals {
        if original.is_past() || copy.is_past() || original == copy {
            return Err(FsError::InvalidArgument.into());
        }
        let record = transaction.peek(copy)?.ok_or(FsError::Stale)?;
        let writer = &mut *transaction.writer;
        let has_record = writer.contains::<Inodes>(&original)? || writer.has_saved::<Inodes>(&original)?;
        if has_record && writer.may_be_in_snapshot(original) {
            // The copy may be deleted before a snapshot has it, and then leaves no trace of its own.
            let state = LastState {
                copy: Some(copy),
                ..LastState::of(&record, writer.access_acl(None, &record)?)
            };
            writer.put::<LastStates>(&original, &state);
        }
    }
    Ok(OperationResult::Done)
}

/// Keeps the ACL of an inode whose extended attributes are about to be freed, unless the snapshots have the
/// same. A later step could not tell that any more, so only the last step may leave it to them.
pub(crate) fn keep_last_acl(
    transaction: &mut Transaction,
    inode: InodeNumber,
    is_last_step: bool,
) -> Result<(), Failure> {
    let writer = &*transaction.writer;
    if writer.summary.feature_level < level::PLACES
        || !writer.may_be_in_snapshot(inode)
        || writer.contains::<LastStates>(&inode)?
    {
        return Ok(());
    }
    let key = (inode, AclKind::Access.name());
    if writer.has_saved::<Xattrs>(&key)? || (!is_last_step && writer.contains::<Xattrs>(&key)?) {
        let acl = writer.get::<Xattrs>(&key)?;
        let state = LastState::of(transaction.inode(inode)?, acl);
        transaction.writer.put::<LastStates>(&inode, &state);
    }
    Ok(())
}

impl RowWriter {
    fn may_be_in_snapshot(&self, inode: InodeNumber) -> bool {
        let newest = self.snapshots().next_back();
        newest.is_some_and(|newest| inode.0 < newest.next_inode)
    }

    /// Records the last state of an inode whose `record` has just been removed, if snapshots need it.
    pub(crate) fn note_freed(&mut self, record: &InodeRecord) -> Result<(), StorageFault> {
        if self.summary.feature_level < level::PLACES {
            return Ok(());
        }
        let inode = record.attributes.inode;
        let mut saved = Vec::new();
        if self.may_be_in_snapshot(inode) {
            saved = self.collect::<History>(HistoryKey::all_of::<Inodes>(&inode), COMPARED_MAX)?;
        }
        if saved.is_empty() {
            return self.remove_existing::<LastStates>(&inode).map(drop);
        }
        let acl = match self.get::<LastStates>(&inode)? {
            Some(LastState { copy: Some(_), .. }) => return Ok(()),
            Some(kept) => kept.acl,
            None => {
                let last = LastState::of(record, None);
                let mut differs = saved.len() == COMPARED_MAX;
                for value in saved.iter().filter_map(|(_, value)| value.as_ref()) {
                    differs |= LastState::of(&decode(value)?, None) != last;
                }
                if !differs {
                    return Ok(());
                }
                self.saved_state(inode)?.and_then(|state| state.acl)
            }
        };
        self.put::<LastStates>(&inode, &LastState::of(record, acl));
        Ok(())
    }

    /// Removes the last state of `inode` if its last record has left the history.
    pub(crate) fn forget_last_state(&mut self, inode: InodeNumber) -> Result<(), StorageFault> {
        if self.contains::<LastStates>(&inode)?
            && !self.contains::<Inodes>(&inode)?
            && !self.has_saved::<Inodes>(&inode)?
        {
            self.remove::<LastStates>(&inode);
        }
        Ok(())
    }
}
