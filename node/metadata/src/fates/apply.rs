//! Writes and removes the rows of `last_states`.

use quorumfs_proto::{AclKind, InodeNumber, level};

use super::tables::{LastStates, Predecessors, VacatedPlaces};
use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::snapshots::tables::{History, HistoryKey};
use crate::tables::{InodeRecord, Inodes, LastState, Xattrs, decode};

/// Maximum number of saved records that are compared with a last state. Beyond that, a row is cheaper.
const COMPARED_MAX: usize = 8;

/// Keeps the ACL of an inode whose extended attributes are about to be freed, unless the snapshots have the
/// same. A later step could not tell that any more, so only the last step may leave it to them.
pub(crate) fn keep_last_acl(
    transaction: &mut Transaction,
    inode: InodeNumber,
    is_last_step: bool,
) -> Result<(), Failure> {
    let writer = &*transaction.writer;
    if writer.summary.feature_level < level::PLACES {
        return Ok(());
    }
    let has_predecessor = writer.contains::<Predecessors>(&inode)?;
    if !(has_predecessor || writer.may_be_in_snapshot(inode)) || writer.contains::<LastStates>(&inode)? {
        return Ok(());
    }
    let key = (inode, AclKind::Access.name());
    if has_predecessor
        || writer.has_saved::<Xattrs>(&key)?
        || (!is_last_step && writer.contains::<Xattrs>(&key)?)
    {
        let acl = writer.get::<Xattrs>(&key)?;
        let state = LastState::of(transaction.inode(inode)?, acl);
        transaction.writer.put::<LastStates>(&inode, &state);
    }
    Ok(())
}

impl RowWriter {
    pub(super) fn may_be_in_snapshot(&self, inode: InodeNumber) -> bool {
        let newest = self.snapshots().next_back();
        newest.is_some_and(|newest| inode.0 < newest.next_inode)
    }

    /// Records the last state of an inode whose `record` has just been removed, if snapshots need it.
    pub(crate) fn note_freed(&mut self, record: &InodeRecord) -> Result<(), StorageFault> {
        if self.summary.feature_level < level::PLACES {
            return Ok(());
        }
        let inode = record.attributes.inode;
        self.remove_existing::<VacatedPlaces>(&inode)?;
        let mut saved = Vec::new();
        if self.may_be_in_snapshot(inode) {
            saved = self.collect::<History>(HistoryKey::all_of::<Inodes>(&inode), COMPARED_MAX)?;
        }
        // For an inode with a reserved number, the history may only say that it did not exist yet.
        if saved.len() < COMPARED_MAX && saved.iter().all(|(_, value)| value.is_none()) {
            return match self.get::<LastStates>(&inode)? {
                Some(kept) if kept.copy.is_some() => self.leave_chain(inode, kept),
                kept => self.leave_chain(inode, LastState::of(record, kept.and_then(|kept| kept.acl))),
            };
        }
        let acl = match self.get::<LastStates>(&inode)? {
            Some(LastState { copy: Some(_), .. }) => return Ok(()),
            Some(kept) => kept.acl,
            None => {
                let last = LastState::of(record, None);
                // A predecessor needs the state even after the history has lost these records.
                let mut differs = saved.len() == COMPARED_MAX || self.contains::<Predecessors>(&inode)?;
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

    /// Removes the last state and the vacated place of `inode` if its last record has left the history.
    pub(crate) fn forget_last_state(&mut self, inode: InodeNumber) -> Result<(), StorageFault> {
        if self.contains::<VacatedPlaces>(&inode)?
            && !self.contains::<Predecessors>(&inode)?
            && !self.has_saved::<Inodes>(&inode)?
        {
            self.remove::<VacatedPlaces>(&inode);
        }
        if let Some(last) = self.get::<LastStates>(&inode)?
            && !self.contains::<Inodes>(&inode)?
            && !self.has_saved::<Inodes>(&inode)?
        {
            self.leave_chain(inode, last)?;
        }
        Ok(())
    }
}
