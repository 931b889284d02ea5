//! Applies one step of compaction: writes the rows that [`crate::compaction::relocation`] computes.
//!
//! Invariant: no inode changes, and no old value is saved for snapshots, because their own extents move in the same step.

use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::{FsError, NewChunk};

use crate::apply::transaction::Transaction;
use crate::apply::writer::KeptFor;
use crate::command::Relocation;
use crate::compaction::relocation::{Edit, LIVE};
use crate::fault::Failure;
use crate::limits::level;
use crate::snapshots::tables::{History, HistoryKey};
use crate::tables::{ExtentRecord, Extents, Record as _, Rows as _, Table};

/// Applies [`crate::LogBody::Relocate`]. Returns the live files whose extents have changed.
pub(crate) fn relocate(
    transaction: &mut Transaction,
    relocation: &Relocation,
    chunk: &NewChunk,
) -> Result<Vec<ChangedInode>, Failure> {
    if transaction.writer.summary.feature_level < level::SPACE {
        return Err(FsError::NotSupported.into());
    }
    chunk.validate()?;
    relocation.validate(chunk.length)?;
    let edits = transaction.writer.redirection(relocation, chunk.id)?.edits;
    if edits.is_empty() {
        return Err(FsError::Stale.into());
    }
    transaction.writer.kept_for = KeptFor::None;
    edits.iter().for_each(|edit| apply_edit(transaction, edit));
    let live = edits
        .iter()
        .filter(|edit| edit.before.get(&LIVE) != edit.after.get(&LIVE));
    let mut files = Vec::from_iter(live.map(|edit| edit.key.0));
    files.dedup();
    Ok(files.into_iter().map(ChangedInode::without_names).collect())
}

fn apply_edit(transaction: &mut Transaction, Edit { key, before, after }: &Edit) {
    let entry = |until| HistoryKey {
        table: Table::Extents,
        row: Extents::key(key),
        until,
    };
    let has_data = |extent: &&ExtentRecord| !extent.is_reserved();
    for (&until, old) in before.iter().filter(|(until, old)| after.get(until) != Some(old)) {
        old.iter()
            .filter(has_data)
            .for_each(|extent| transaction.drop_reference(extent));
        match until {
            _ if after.contains_key(&until) => {}
            LIVE => transaction.writer.remove::<Extents>(key),
            _ => transaction.writer.remove::<History>(&entry(until)),
        }
    }
    for (&until, new) in after.iter().filter(|(until, new)| before.get(until) != Some(new)) {
        new.iter()
            .filter(has_data)
            .for_each(|extent| transaction.add_reference(extent));
        if let (LIVE, Some(extent)) = (until, new) {
            transaction.writer.put::<Extents>(key, extent);
        } else {
            let level = transaction.writer.summary.feature_level;
            let value = new.as_ref().map(|extent| extent.encode(level));
            transaction.writer.put::<History>(&entry(until), &value);
        }
    }
}
