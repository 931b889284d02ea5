//! Frees the space that punching holes cannot free, by moving the live records out of a segment.
//!
//! A segment's waste is its length less its live bytes, both from the index. `st_blocks` lowers that figure
//! only on filesystems where it is known to be true, so that nothing is copied where the holes have already
//! freed the space.
//!
//! Invariants: a record is discarded only after its copy is on disk. A step copies a bounded number of bytes,
//! and discards their originals, so that a nearly full disk needs space for one step only.
//!
//! `st_blocks` is trusted on ext4, XFS, F2FS, ZFS and tmpfs. On other filesystems except btrfs, a segment is
//! rewritten only if there is space to copy all its live records.
//!
//! The store is checked every 10 s, and is *quiet* if less than 1 MiB was stored or discarded in that time.
//! The sparsest segment comes first. A step copies 8 MiB, and at most 16 MiB are copied per second. If the
//! store is quiet or has more waste than free space, an open segment with enough waste is sealed so that it
//! can be rewritten.

use std::sync::Arc;

use quorumfs_blocks::disk::Punching;
use quorumfs_proto::ChunkId;

use super::error::ContentError;
use super::index::Removed;
use super::places::RecordLocation;
use super::reclaim::allocated_bytes;
use super::record::{Entry, Footer};
use super::saved_index;
use super::segment::Segment;
use super::store::ContentStore;

/// A segment is always rewritten if 1/2 of it is waste. A busy store waits for that, because more records may
/// soon be dead.
const WASTE_PART_WHEN_BUSY: u64 = 2;
/// A quiet store rewrites segments until at most 1/16 of all of them together is waste.
const WASTE_PART_WHEN_QUIET: u64 = 16;
/// If there is more waste than free space, segments with 1/32 of waste are rewritten.
const WASTE_PART_WHEN_FULL: u64 = 32;
/// Below this many bytes rewriting is not worth the I/O; the disk's own granularity may waste as much.
const WASTE_BYTES_MIN: u64 = 64 << 10;
/// An open segment is sealed early only for this much waste, so that segments do not become numerous.
const OPEN_WASTE_BYTES_MIN: u64 = 2 << 20;

/// How much the store has changed lately; see [`ContentStore::turnover_bytes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// Chunks are being stored or discarded.
    Busy,
    /// Hardly anything has changed.
    Quiet,
}

/// The result of [`ContentStore::rewrite_sparse`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rewritten {
    /// Segments that were emptied and unlinked.
    pub segments: u64,
    /// Bytes of records that were copied.
    pub moved_bytes: u64,
    /// Bytes that were punched out or unlinked.
    pub freed_bytes: u64,
    /// Chunks whose replica here is corrupt; they are quarantined.
    pub damaged: Vec<ChunkId>,
}

/// A segment with the bytes that it needs and those that it wastes.
struct Usage {
    segment: Arc<Segment>,
    live_bytes: u64,
    waste_bytes: u64,
}

impl Usage {
    /// Whether at least 1/`part` of the segment is waste.
    fn wastes(&self, part: u64) -> bool {
        self.waste_bytes >= WASTE_BYTES_MIN.max((self.live_bytes + self.waste_bytes) / part)
    }
}

impl ContentStore {
    /// Returns the bytes of all chunks that were stored or discarded since the store was opened. Rewriting
    /// does not count.
    pub fn turnover_bytes(&self) -> u64 {
        self.index.turnover_bytes()
    }

    /// Moves about `budget_bytes` of records out of the segments with the largest share of waste. Also
    /// punches the holes that were postponed, saves an outdated index, and in a quiet store frees most of the
    /// preallocated space. Blocks.
    pub fn rewrite_sparse(&self, budget_bytes: u64, activity: Activity) -> Result<Rewritten, ContentError> {
        self.writer.fault.check()?;
        let _one_at_a_time = self.reclaim.lock();
        let mut done = Rewritten::default();
        if activity == Activity::Quiet {
            self.writer.trim_preallocations();
        }
        let (sparse, is_full) = self.sparse_segments(activity)?;
        done.freed_bytes += self.remove_empty_segments()?.freed_bytes;
        for usage in sparse.iter().filter(|usage| !usage.segment.is_removed()) {
            if done.moved_bytes >= budget_bytes {
                break;
            }
            // Without holes, a segment that cannot be emptied would only use up the free space.
            if self.writer.disk.punching() == Punching::Unknown
                && usage.live_bytes > self.writer.space_for_copies()?
            {
                continue;
            }
            match self.rewrite(&usage.segment, budget_bytes, &mut done) {
                Ok(()) => {}
                Err(ContentError::NoSpace) => break,
                // A segment that cannot be read must not prevent the rewriting of the others.
                Err(error @ ContentError::Io { .. }) => {
                    tracing::warn!(%error, path = %usage.segment.path.display(), "cannot rewrite a sparse segment; it stays as it is");
                }
                Err(error) => return Err(error),
            }
        }
        if is_full && done.freed_bytes > 0 {
            // The next step needs the space that this one has freed.
            self.writer.disk.note_freed();
            self.writer.disk.refresh();
        }
        // The draft must not take the space that deletions need.
        if saved_index::is_outdated(&self.index)
            && self.writer.space()?.available_bytes > 2 * self.index.resident_bytes()
            && let Err(error) = saved_index::save(&self.writer)
        {
            tracing::warn!(%error, "cannot save the index, so the next start takes longer");
        }
        Ok(done)
    }

    /// Returns the sealed segments to rewrite, the sparsest first, and whether there is more waste than free
    /// space.
    fn sparse_segments(&self, activity: Activity) -> Result<(Vec<Usage>, bool), ContentError> {
        let short_of_space = self.writer.is_short_of_space()?;
        let mut all = Vec::new();
        for segment in self.index.segments() {
            let mut usage = self.usage(&segment)?;
            // Holes are not worth their cost in a segment that is about to be rewritten, unless the copies
            // need the space.
            let stays = segment.is_sealed() && !usage.wastes(WASTE_PART_WHEN_BUSY);
            if segment.has_unpunched() && (short_of_space || stays || activity == Activity::Quiet) {
                self.punch_waiting(&segment)?;
                usage = self.usage(&segment)?;
            }
            all.push(usage);
        }
        let live_bytes: u64 = all.iter().map(|usage| usage.live_bytes).sum();
        let waste_bytes: u64 = all.iter().map(|usage| usage.waste_bytes).sum();
        let is_full = waste_bytes > self.writer.space()?.space_bytes;
        let part = match activity {
            _ if is_full => WASTE_PART_WHEN_FULL,
            Activity::Quiet if waste_bytes > live_bytes / WASTE_PART_WHEN_QUIET => WASTE_PART_WHEN_QUIET,
            _ => WASTE_PART_WHEN_BUSY,
        };
        all.retain(|usage| usage.wastes(part) && !self.index.has_quarantined(&usage.segment));
        for usage in &all {
            let may_end =
                (is_full || activity == Activity::Quiet) && usage.waste_bytes >= OPEN_WASTE_BYTES_MIN;
            if may_end && !usage.segment.is_sealed() {
                self.writer.end_segment(&usage.segment);
                self.sync()?;
            }
        }
        all.retain(|usage| usage.segment.is_sealed());
        all.sort_by_key(|usage| {
            (
                usage.live_bytes * 1024 / usage.waste_bytes,
                usage.segment.sequence,
            )
        });
        Ok((all, is_full))
    }

    fn usage(&self, segment: &Arc<Segment>) -> Result<Usage, ContentError> {
        let used_bytes = segment.used_bytes();
        let live_bytes = segment.live_bytes() + Footer::bytes(segment.live_records() as usize);
        let mut waste_bytes = used_bytes.saturating_sub(live_bytes);
        if waste_bytes >= WASTE_BYTES_MIN && self.writer.disk.punching() == Punching::FreesBlocks {
            let occupied_bytes = allocated_bytes(segment)?.saturating_sub(self.writer.unused_bytes(segment));
            waste_bytes = waste_bytes.min(occupied_bytes.saturating_sub(live_bytes));
        }
        Ok(Usage {
            segment: Arc::clone(segment),
            live_bytes,
            waste_bytes,
        })
    }

    /// Moves live records out of `segment` until `done` reaches the budget. Those copied before a failure
    /// stay moved.
    fn rewrite(
        &self,
        segment: &Arc<Segment>,
        budget_bytes: u64,
        done: &mut Rewritten,
    ) -> Result<(), ContentError> {
        let table = segment.table(&*self.file(segment)?)?;
        let mut damaged = Vec::new();
        let mut copies: Vec<(Entry, Arc<Segment>, Entry)> = Vec::new();
        let copied = table.live().try_for_each(|entry| {
            let place = RecordLocation::new(segment.sequence, entry);
            if done.moved_bytes >= budget_bytes
                || self.index.get(entry.id).is_none_or(|(now, _)| now != place)
            {
                return Ok(());
            }
            match self.read_whole(entry.id) {
                Ok(chunk) => {
                    let (to, copy) = self.writer.append_copy(&chunk)?;
                    self.writer.fault.count_step();
                    copies.push((*entry, to, copy));
                    done.moved_bytes += entry.layout().record_bytes();
                }
                Err(ContentError::Corrupt { .. }) => damaged.push((entry.id, place)),
                Err(error) => return Err(error),
            }
            Ok(())
        });
        if copies.is_empty() && damaged.is_empty() {
            return copied;
        }
        self.sync()?;
        for (entry, to, copy) in &copies {
            self.index.relocate(segment, entry, to, copy);
        }
        let mut removed = Vec::new();
        for (id, place) in damaged {
            removed.extend(self.index.quarantine(id, place));
            done.damaged.push(id);
        }
        removed.push(Removed {
            segment: Arc::clone(segment),
            positions: copies.iter().map(|(entry, ..)| entry.position_units).collect(),
        });
        done.freed_bytes += self.release(removed)?;
        done.segments += u64::from(segment.is_removed());
        copied
    }
}
