//! Defragmentation: replaces a run of small extents with one extent that has the same data.
//!
//! Invariant: a rewrite does not change the file's data, timestamps or content version. It replaces exactly the extents that its
//! proposer read, or nothing.

use quorumfs_proto::chunk::NewChunk;
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::{FileKind, FsError, InodeNumber, Sha256, Timestamp};

use crate::apply::transaction::Transaction;
use crate::apply::writer::{RowWriter, without_effects};
use crate::command::{Applied, ApplyResult, Effects};
use crate::compaction::fragments::run_digest;
use crate::content::apply::writes::{add_extent, remove_extent};
use crate::fault::{Failure, StorageFault};
use crate::limits::{COMMAND_FREED_EXTENTS_MAX, level};
use crate::store::overlay::KeyRange;
use crate::tables::{ExtentRecord, Extents, Fragmented, Rows as _};

/// The extents that a rewrite replaces.
pub(crate) struct Replaced {
    pub(crate) inode: InodeNumber,
    pub(crate) from: u64,
    pub(crate) extents: u32,
    pub(crate) digest: Sha256,
}

/// Runs a maintenance step that introduces `chunk`. `run` returns the inodes to recall besides those whose records it changed.
pub(crate) fn step_with_chunk(
    writer: &mut RowWriter,
    now: Timestamp,
    chunk: &NewChunk,
    run: impl FnOnce(&mut Transaction<'_>) -> Result<Vec<ChangedInode>, Failure>,
) -> Result<Applied, StorageFault> {
    let refused = |error| Ok(without_effects(ApplyResult::Outcome(Err(error))));
    if writer.summary.feature_level < level::BOUNDED_WORK {
        return refused(FsError::NotSupported);
    }
    let Some(&low_water) = writer.summary.living.get(&chunk.id.session) else {
        return Ok(without_effects(ApplyResult::UnknownSession));
    };
    let (mark, index) = (writer.mark(), writer.index);
    let mut step = Transaction::new(writer, now, 0);
    if let Err(error) = Failure::split(step.register_chunk(chunk, low_water))? {
        return refused(error);
    }
    let done = run(&mut step).and_then(|changed| Ok((changed, step.finish(index)?.1)));
    let (result, effects) = match Failure::split(done)? {
        Ok((changed, mut effects)) => {
            effects.changed.extend(changed);
            (ApplyResult::Done, effects)
        }
        Err(error) => {
            writer.roll_back(mark);
            // The proposer never refers to the chunk again.
            let dead = vec![chunk.id];
            let effects = Effects {
                dead,
                ..Effects::default()
            };
            (ApplyResult::Outcome(Err(error)), effects)
        }
    };
    Ok(Applied { result, effects })
}

/// Applies [`crate::LogBody::Rewrite`].
pub(crate) fn rewrite(
    transaction: &mut Transaction,
    replaced: &Replaced,
    chunk: &NewChunk,
) -> Result<(), Failure> {
    chunk.validate()?;
    let inode = replaced.inode;
    let record = transaction.inode(inode)?;
    if record.attributes.kind != FileKind::File
        || !(2..=COMMAND_FREED_EXTENTS_MAX).contains(&replaced.extents)
    {
        return Err(FsError::InvalidArgument.into());
    }
    // Extents hidden by a truncation may lie between the live ones.
    if !record.cuts.is_empty() {
        return Err(FsError::Stale.into());
    }
    let range = KeyRange::prefix(&inode.0.to_be_bytes()).starting_at(&Extents::key(&(inode, replaced.from)));
    let rows = transaction
        .writer
        .collect::<Extents>(range, replaced.extents as usize)?;
    let (Some(((_, first), _)), Some(((_, last), last_extent))) = (rows.first(), rows.last()) else {
        return Err(FsError::Stale.into());
    };
    let span = last + u64::from(last_extent.length) - first;
    if *first != replaced.from || span != u64::from(chunk.length) || run_digest(&rows) != replaced.digest {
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
    add_extent(transaction, inode, replaced.from, &extent)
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
