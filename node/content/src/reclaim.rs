//! Discarding: chunks are removed from the index, their records are marked dead in place, the marks are
//! flushed, and only then are holes punched. A segment without a live record is unlinked; `rewrite` empties
//! sparse ones.
//!
//! A record whose header is about to be punched out gets no dead mark, because the hole serves as one. On a
//! hard disk, the marks of a large file would take twice as long as reading it.
//!
//! Small records in the active segment are not punched out until it is sealed, unless the disk is short of
//! space: each hole delays the appends and flushes of its file, and most often the whole segment is soon dead
//! or sparse.
//!
//! Discarding allocates no space, so a full disk can be emptied.
//!
//! After a crash a discarded chunk may reappear if its mark or its hole had not been flushed, but never
//! without its bytes: [`super::scan`] verifies a record that has a hole. The caller that decides which chunks
//! are dead finds it again. A chunk whose mark was flushed and whose hole was not yet punched stays
//! discarded, and its space is freed when the store is opened, or with its segment.
//!
//! Invariants: no hole is punched under a record that the footer on disk lists as live, or that keeps a
//! header without a mark. One discard, quarantine or rewriting runs at a time.
//!
//! A page that a live record shares is not punched. Payloads below 64 KiB count as small, and are also
//! punched when the store is quiet. The disk is short of space if four segments do not fit.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use parking_lot::Mutex;
use quorumfs_blocks::disk::within_quota;
use quorumfs_planner::gate::{Discard, Evidence};
use quorumfs_proto::{ChunkId, Sha256};

use super::error::{ContentError, cannot};
use super::index::Removed;
use super::reading::record_at;
use super::record::PAGE_ALIGNED_FROM_BYTES;
use super::saved_index;
use super::segment::{Sealing, Segment, holes, is_in_hole, punch};
use super::store::ContentStore;

/// The result of [`ContentStore::quarantine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quarantined {
    /// The replica failed its check again. It is no longer held.
    Quarantine,
    /// The replica is good: another one has been written meanwhile, or the disk returns the right bytes now.
    Healthy,
    /// This node has no replica.
    NotHeld,
}

/// Records marked dead, whose space can be freed when the marks are on disk.
struct Marked {
    segment: Arc<Segment>,
    file: Arc<File>,
    sealing: Sealing,
    /// The ranges to free now.
    holes: Vec<(u64, u64)>,
    /// The records without a mark, whose headers are in `holes`.
    unmarked: Vec<u32>,
    /// The records whose space is freed when the segment is sealed.
    waiting: Vec<u32>,
}

impl ContentStore {
    /// Discards chunks and frees their space, now or after the sealing of their segment; ids that are not
    /// held are ignored. Blocks. Returns the number of bytes freed on disk. Even if it fails, this process no
    /// longer serves the chunks.
    pub fn discard(&self, permit: &Discard) -> Result<u64, ContentError> {
        self.discard_pending(&Mutex::new(Some(permit.clone())))
    }

    /// Like [`ContentStore::discard`], but takes the permit out of `pending` at the moment when the chunks
    /// stop being held. A caller that cannot wait any longer empties `pending`, and then knows that no chunk
    /// will vanish later. It is never locked during I/O.
    pub fn discard_pending(&self, pending: &Mutex<Option<Discard>>) -> Result<u64, ContentError> {
        self.writer.fault.check_readable()?;
        let _one_at_a_time = self.reclaim.lock();
        let mut permit = pending.lock();
        let removed = match permit.take() {
            Some(permit) if permit.evidence() == Evidence::Replaced => {
                self.index.take_quarantined(permit.chunks())
            }
            Some(permit) => self.index.remove(permit.chunks()),
            None => Vec::new(),
        };
        drop(permit);
        self.release(removed)
    }

    /// Rechecks a replica that failed verification. If the replica is bad, or does not have the digest
    /// `named`, it is no longer held, so that recovery fetches the chunk. Its record is kept until it is
    /// discarded, or until the store is opened and has a newer one. Blocks.
    pub fn quarantine(&self, id: ChunkId, named: Option<Sha256>) -> Result<Quarantined, ContentError> {
        self.writer.fault.check_readable()?;
        // The lock prevents a different replica of the chunk from being removed meanwhile.
        let _one_at_a_time = self.reclaim.lock();
        let Some((place, _)) = self.index.get(id) else {
            return Ok(Quarantined::NotHeld);
        };
        match self.verify(id) {
            Ok((sha256, _)) if named.is_none_or(|named| named == sha256) => return Ok(Quarantined::Healthy),
            Err(ContentError::NotFound { .. }) => return Ok(Quarantined::NotHeld),
            Err(error) if !error.is_corruption() => return Err(error),
            Ok(_) | Err(_) => {}
        }
        let replaced = self.index.quarantine(id, place);
        if !replaced.is_empty()
            && let Err(error) = self.release(replaced)
        {
            tracing::warn!(%error, chunk = %id, "cannot free the space of a corrupt replica; it is freed with its segment");
        }
        Ok(Quarantined::Quarantine)
    }

    /// Returns the number of quarantined replicas, which wait for their replacements.
    pub fn quarantined_count(&self) -> usize {
        self.index.quarantined_count()
    }

    /// Reads the quarantined replica of `id` again, and returns it to service if it is intact and has the
    /// digest `named`. Returns whether it has done so. Blocks.
    pub fn reinstate(&self, id: ChunkId, named: Option<Sha256>) -> Result<bool, ContentError> {
        self.writer.fault.check_readable()?;
        let _one_at_a_time = self.reclaim.lock();
        let Some((place, segment)) = self.index.get_quarantined(id) else {
            return Ok(false);
        };
        match self.verify_record(record_at(id, &segment, place)) {
            Ok((sha256, _)) if named.is_none_or(|named| named == sha256) => Ok(self.index.reinstate(id)),
            Err(error) if !error.is_corruption() => Err(error),
            Ok(_) | Err(_) => Ok(false),
        }
    }

    /// Frees the space of dead records that waited for the sealing of `segment`.
    pub(super) fn punch_waiting(&self, segment: &Segment) -> Result<u64, ContentError> {
        let file = self.file(segment)?;
        let table = segment.table(&file)?;
        self.punch_all(segment, &file, &holes(&table, &segment.take_unpunched()))
    }

    /// Completes opening, after the index has been rebuilt: frees records that a later one supersedes, and
    /// removes empty segments. Returns the number of segments removed.
    pub(super) fn tidy_after_open(&self, superseded: Vec<Removed>) -> Result<u64, ContentError> {
        match self.release(superseded) {
            Err(error @ ContentError::Fatal { .. }) => return Err(error),
            // The space is freed with the segments.
            Err(error) => {
                tracing::warn!(%error, "cannot free the space of superseded records; it is freed with their segments")
            }
            Ok(_) => {}
        }
        Ok(self.remove_empty_segments()?.segments)
    }

    /// Marks records that the index no longer references, and frees their space. In a read-only store the
    /// records stay, so their chunks reappear when it is opened again.
    pub(super) fn release(&self, removed: Vec<Removed>) -> Result<u64, ContentError> {
        if self.is_read_only() {
            return Ok(0);
        }
        match self.mark_and_free(removed) {
            Err(_) if self.detect_read_only() => Ok(0),
            result => result,
        }
    }

    fn mark_and_free(&self, removed: Vec<Removed>) -> Result<u64, ContentError> {
        // If the space is unknown, freeing it at once is the safe choice.
        let short_of_space = self.writer.is_short_of_space().unwrap_or(true);
        let mut failure = None;
        let mut marked = Vec::new();
        for Removed { segment, positions } in removed {
            // The segment is unlinked below.
            if segment.live_records() == 0 && segment.is_sealed() {
                continue;
            }
            match self.mark(segment, &positions, short_of_space) {
                Ok(records) => marked.push(records),
                Err(error @ ContentError::Fatal { .. }) => return Err(error),
                Err(error) => failure = Some(error),
            }
        }
        self.sync()?;
        let mut freed_bytes = 0;
        for marked in marked {
            match self.free(&marked) {
                Ok(bytes) => freed_bytes += bytes,
                Err(error @ ContentError::Fatal { .. }) => return Err(error),
                Err(error) => failure = Some(error),
            }
        }
        self.sync()?;
        freed_bytes += self.remove_empty_segments()?.freed_bytes;
        if short_of_space && freed_bytes > 0 {
            self.writer.disk.note_freed();
        }
        failure.map_or(Ok(freed_bytes), Err)
    }

    /// Marks records dead, and decides which of their space is freed now.
    fn mark(
        &self,
        segment: Arc<Segment>,
        positions: &[u32],
        short_of_space: bool,
    ) -> Result<Marked, ContentError> {
        let file = self.file(&segment)?;
        saved_index::invalidate(&self.writer, &segment, &file)?;
        let (table, sealing) = segment.list_dead(&file, positions)?;
        let frees_all = sealing == Sealing::Sealed || short_of_space;
        let is_large = |index: usize| table.entries[index].length >= PAGE_ALIGNED_FROM_BYTES;
        let (now, waiting): (Vec<u32>, _) = positions
            .iter()
            .partition(|position| frees_all || table.find(**position).is_some_and(is_large));
        let holes = holes(&table, &now);
        let (unmarked, kept): (_, Vec<u32>) = positions
            .iter()
            .partition(|position| is_in_hole(&holes, **position));
        segment.mark_dead(&file, &kept)?;
        let marked = Marked {
            segment,
            file,
            sealing,
            holes,
            unmarked,
            waiting,
        };
        self.flush_marks(&marked)?;
        Ok(marked)
    }

    /// Puts the changes of a sealed segment on disk. Those of an open one are there after the next group
    /// flush.
    fn flush_marks(&self, marked: &Marked) -> Result<(), ContentError> {
        match marked.sealing {
            Sealing::Sealed => self.writer.fault.flush(&marked.file, &marked.segment.path)?,
            Sealing::Open => self.writer.count_change(),
        }
        Ok(())
    }

    /// Frees the space of records whose marks are on disk; returns the number of bytes.
    fn free(&self, marked: &Marked) -> Result<u64, ContentError> {
        let Marked {
            segment,
            file,
            holes,
            unmarked,
            ..
        } = marked;
        segment.punch_later(&marked.waiting);
        let freed = self.punch_all(segment, file, holes);
        if !unmarked.is_empty() {
            // The filesystem may be unable to punch holes.
            if freed.as_ref().ok() != Some(&holes.iter().map(|(from, to)| to - from).sum()) {
                segment.mark_dead(file, unmarked)?;
            }
            self.flush_marks(marked)?;
        }
        freed
    }

    /// Frees the ranges `holes`; returns the number of bytes.
    fn punch_all(&self, segment: &Segment, file: &File, holes: &[(u64, u64)]) -> Result<u64, ContentError> {
        let mut freed_bytes = 0;
        let mut result = Ok(());
        for &(from, to) in holes {
            self.writer.fault.count_step();
            match within_quota(|| punch(file, from, to)) {
                Ok(bytes) => freed_bytes += bytes,
                Err(source) => result = Err(ContentError::io("punch a hole into", &segment.path, source)),
            }
        }
        result.map(|()| freed_bytes)
    }

    /// Unlinks the sealed segments without a live record.
    pub(super) fn remove_empty_segments(&self) -> Result<Removal, ContentError> {
        let mut removal = Removal::default();
        for segment in self.index.segments() {
            if segment.live_records() > 0
                || !segment.is_sealed()
                || !self.index.remove_segment_if_empty(&segment)
            {
                continue;
            }
            let bytes = allocated_bytes(&segment).unwrap_or(0);
            match within_quota(|| std::fs::remove_file(&segment.path)) {
                Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                    return Err(ContentError::io("remove", &segment.path, source));
                }
                // The file was removed, or was already gone.
                _ => {}
            }
            self.forget_file(&segment);
            self.writer.fault.count_step();
            removal.segments += 1;
            removal.freed_bytes += bytes;
        }
        if removal.segments > 0 {
            // A disk that has been drained must look empty.
            if self.index.is_empty() {
                saved_index::remove(&self.writer.directory)?;
            }
            self.writer.flush_directory()?;
        }
        Ok(removal)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Removal {
    segments: u64,
    pub freed_bytes: u64,
}

/// Returns the bytes that a segment occupies on disk, according to the filesystem.
pub(super) fn allocated_bytes(segment: &Segment) -> Result<u64, ContentError> {
    // st_blocks counts units of 512 bytes, whatever the filesystem's block size is.
    std::fs::metadata(&segment.path)
        .map(|metadata| metadata.blocks() * 512)
        .map_err(cannot("inspect", &segment.path))
}
