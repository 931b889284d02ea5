//! Applies the steps that move data to a new chunk. A rewrite replaces a run of small extents with one extent
//! that has the same data. A relocation writes the rows that [`crate::compaction::relocation`] computes.
//!
//! Invariant: a rewrite does not change the file's data, timestamps or content version. It replaces exactly
//! the extents that its proposer read, or nothing.
//!
//! Invariant: a relocation changes no inode, and saves no old value for snapshots, because their own extents
//! move in the same step.

use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::{FileKind, FsError, InodeNumber, NewChunk, Sha256};

use crate::apply::transaction::Transaction;
use crate::apply::writer::{KeptFor, RowWriter};
use crate::command::{ApplyResult, Relocation};
use crate::compaction::fragments::run_digest;
use crate::compaction::relocation::{Edit, LIVE};
use crate::content::apply::{add_extent, remove_extent};
use crate::fault::{Failure, StorageFault};
use crate::limits::{COMMAND_FREED_EXTENTS_MAX, level};
use crate::snapshots::tables::{History, HistoryKey};
use crate::store::overlay::KeyRange;
use crate::tables::{ExtentRecord, Extents, Fragmented, Record as _, Rows as _, Table};

/// Runs a maintenance step that introduces `chunk`. `run` returns the inodes to recall besides those whose
/// records it changed.
pub(crate) fn step_with_chunk(
    writer: &mut RowWriter,
    chunk: &NewChunk,
    run: impl FnOnce(&mut Transaction<'_>) -> Result<Vec<ChangedInode>, Failure>,
) -> Result<ApplyResult, Failure> {
    writer.require_level(level::BOUNDED_WORK)?;
    let Some(low_water) = writer.summary.sessions.low_water(chunk.id.session) else {
        return Ok(ApplyResult::UnknownSession);
    };
    writer.atomically(|writer| {
        let mut step = Transaction::new(writer, 0);
        step.register_chunk(chunk, low_water)?;
        // After a rejection, the proposer never refers to the chunk again. Otherwise `finish` replaces these
        // effects.
        step.writer.effects.dead.push(chunk.id);
        let changed = run(&mut step)?;
        step.finish()?;
        writer.effects.changed.extend(changed);
        Ok(ApplyResult::Done)
    })
}

/// Applies [`crate::LogBody::Rewrite`].
pub(crate) fn rewrite(
    transaction: &mut Transaction,
    inode: InodeNumber,
    from: u64,
    extents: u32,
    digest: Sha256,
    chunk: &NewChunk,
) -> Result<(), Failure> {
    chunk.validate()?;
    let record = transaction.inode(inode)?;
    if record.attributes.kind != FileKind::File || !(2..=COMMAND_FREED_EXTENTS_MAX).contains(&extents) {
        return Err(FsError::InvalidArgument.into());
    }
    // Extents hidden by a truncation may lie between the live ones.
    if !record.cuts.is_empty() {
        return Err(FsError::Stale.into());
    }
    let range = KeyRange::prefix(&inode).starting_at(&(inode, from));
    let rows = transaction.writer.collect::<Extents>(range, extents as usize)?;
    let (Some(((_, first), _)), Some(((_, last), last_extent))) = (rows.first(), rows.last()) else {
        return Err(FsError::Stale.into());
    };
    let span = last + u64::from(last_extent.length) - first;
    if *first != from || span != u64::from(chunk.length) || run_digest(&rows) != digest {
        return Err(FsError::Stale.into());
    }
    let version = rows.iter().map(|(_, extent)| extent.version).max().unwrap_or(0);
    for ((inode, offset), extent) in rows {
        remove_extent(transaction, inode, offset, &extent)?;
    }
    let extent = ExtentRecord {
        length: chunk.length,
        chunk: chunk.id,
        chunk_offset: 0,
        version,
    };
    add_extent(transaction, inode, from, &extent)
}

impl RowWriter {
    /// Applies [`crate::LogBody::Settle`].
    pub(crate) fn settle_fragmented(
        &mut self,
        inode: InodeNumber,
        through_version: u64,
    ) -> Result<(), StorageFault> {
        let noted = self.get::<Fragmented>(&inode)?;
        if noted.is_some_and(|version| version <= through_version) {
            self.remove::<Fragmented>(&inode);
        }
        Ok(())
    }
}

/// Applies [`crate::LogBody::Relocate`]. Returns the live files whose extents have changed.
pub(crate) fn relocate(
    transaction: &mut Transaction,
    relocation: &Relocation,
    chunk: &NewChunk,
) -> Result<Vec<ChangedInode>, Failure> {
    transaction.writer.require_level(level::SPACE)?;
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
