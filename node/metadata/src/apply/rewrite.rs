//! Defragmentation: replaces a run of small extents with one extent that has the same data.
//!
//! Invariant: a rewrite does not change the file's data, timestamps or content version. It replaces exactly the extents that its
//! proposer read, or nothing.

use quorumfs_proto::chunk::{Extent, NewChunk};
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::{FileKind, FsError, InodeNumber, Sha256, Timestamp};

use super::super::command::{Applied, ApplyResult, Effects};
use super::super::fault::{Failure, StorageFault};
use super::super::fragments::{SMALL_EXTENT_BYTES_MAX, run_digest};
use super::super::limits::{COMMAND_FREED_EXTENTS_MAX, level};
use super::super::overlay::KeyRange;
use super::super::tables::{ExtentRecord, Extents, Fragmented, Rows as _};
use super::transaction::Transaction;
use super::writer::{RowWriter, without_effects};

/// A small write marks its file as fragmented if the content version is a multiple of this number. That finds fragmented files soon
/// at negligible cost. The number is prime, so that regular write patterns do not miss it.
const NOTED_EVERY_VERSIONS: u64 = if cfg!(test) { 3 } else { 61 };

/// The extents that a rewrite replaces.
pub(super) struct Replaced {
    pub(super) inode: InodeNumber,
    pub(super) from: u64,
    pub(super) extents: u32,
    pub(super) digest: Sha256,
}

impl Transaction<'_> {
    /// Runs a maintenance step that introduces `chunk`. `run` returns the inodes to recall besides those whose records it changed.
    pub(super) fn step_with_chunk(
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

    /// Applies [`super::LogBody::Rewrite`].
    pub(super) fn rewrite(&mut self, replaced: &Replaced, chunk: &NewChunk) -> Result<(), Failure> {
        chunk.validate()?;
        let inode = replaced.inode;
        let record = self.inode(inode)?;
        if record.attributes.kind != FileKind::File
            || !(2..=COMMAND_FREED_EXTENTS_MAX).contains(&replaced.extents)
        {
            return Err(FsError::InvalidArgument.into());
        }
        // Extents hidden by a truncation may lie between the live ones.
        if !record.cuts.is_empty() {
            return Err(FsError::Stale.into());
        }
        let range =
            KeyRange::prefix(&inode.0.to_be_bytes()).starting_at(&Extents::key(&(inode, replaced.from)));
        let rows = self.writer.collect::<Extents>(range, replaced.extents as usize)?;
        let (Some(((_, first), _)), Some(((_, last), last_extent))) = (rows.first(), rows.last()) else {
            return Err(FsError::Stale.into());
        };
        let span = last + u64::from(last_extent.length) - first;
        if *first != replaced.from || span != u64::from(chunk.length) || run_digest(&rows) != replaced.digest
        {
            return Err(FsError::Stale.into());
        }
        let version = rows.iter().map(|(_, extent)| extent.version).max().unwrap_or(0);
        for ((inode, offset), extent) in rows {
            self.remove_extent(inode, offset, &extent)?;
        }
        let extent = ExtentRecord {
            length: chunk.length,
            chunk: chunk.id,
            chunk_offset: 0,
            version,
        };
        self.add_extent(inode, replaced.from, &extent)
    }

    /// Occasionally marks a file as fragmented when it is written in small extents.
    pub(super) fn note_fragments(&mut self, inode: InodeNumber, extents: &[Extent], version: u64) {
        let small = extents
            .iter()
            .filter(|extent| extent.length <= SMALL_EXTENT_BYTES_MAX)
            .count() as u64;
        let due =
            small > 0 && (version.is_multiple_of(NOTED_EVERY_VERSIONS) || small >= NOTED_EVERY_VERSIONS);
        if due && self.bounded_work() {
            self.writer.put::<Fragmented>(&inode, &version);
        }
    }
}

impl RowWriter {
    /// Applies [`super::LogBody::Settle`].
    pub(super) fn settle_fragmented(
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
