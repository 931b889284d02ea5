//! Appending records and flushing them.
//!
//! Invariants:
//! - Records are written one after another under the lock of [`Tail`]; those of `stream` under a lock of its
//!   own. A failed write leaves the segment's end where it was, and the next record overwrites its remains.
//! - A flush covers everything that was appended, and every mark that was counted by
//!   [`SegmentWriter::count_change`], before it began. Only then does a segment's `flushed` grow.
//! - A failed flush is recorded by [`Fault`] and never retried: the kernel may have dropped the pages and
//!   would report success the second time.
//!
//! This module does not know queues, threads or callers.

mod stream;

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use quorumfs_blocks::disk::reserve::Reserve;
use quorumfs_blocks::disk::{Disk, DiskSpace};
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::measure::Distribution;

use self::stream::{RecentDigests, Stream};
use super::error::{ContentError, Stopped, cannot};
use super::fault::Fault;
use super::index::Index;
use super::options::ContentOptions;
use super::record::{Entry, Footer, Layout, Mark, RecordHeader, SEGMENT_HEADER_BYTES};
use super::segment::{
    SEGMENT_RECORDS_MAX, SEGMENT_STEP_BYTES, Sealing, Segment, SegmentState, begin_writing_out, write_record,
};
use quorumfs_proto::Chunk;

/// Maximum number of segments that are full and wait for their footer. It bounds dirty data and tables in
/// memory. The I/O thread seals a segment as soon as it is full, so more than one means that the disk is too
/// slow.
const FULL_SEGMENTS_MAX: usize = 4;

/// From this size on, write-out of a record starts immediately. Smaller records share pages, which would be
/// written twice.
const WRITE_OUT_FROM_BYTES: u64 = 256 << 10;

/// A new segment takes at most 1/4 of the free space, so that one segment does not fill a small disk.
const SEGMENT_PART_OF_SPACE: u64 = 4;

/// A segment in the reserve stays small, because new records go into it too.
const RESERVE_SEGMENT_BYTES: u64 = 4 * CHUNK_BYTES_MAX as u64;

/// In a quiet store, an open segment keeps 1/64 of the store's size preallocated, so that a large store keeps
/// large segments …
const QUIET_PREALLOCATION_PART: u64 = 64;
/// … but at least this much, which exceeds the largest footer.
const QUIET_PREALLOCATION_BYTES_MIN: u64 = 8 << 20;

/// Chunks with at least this counter are written by compaction. They replace larger ones, and so may use the
/// reserve of a full disk.
pub const COMPACTION_COUNTER_MIN: u64 = 1 << 63;

/// Space for data, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Size of the filesystem; under a quota, the space that the store occupies plus the free space.
    pub capacity_bytes: u64,
    /// Free space of the filesystem, or of its quota.
    pub available_bytes: u64,
    /// Space that the store would use for data: the free space less the reserve, plus unused preallocations.
    pub space_bytes: u64,
    /// The part of the reserve that is in use, and must be freed before `space_bytes` grows.
    pub lacking_bytes: u64,
}

impl Space {
    /// Returns the space that the filesystem shows.
    pub(super) fn of(disk: &DiskSpace, reserve: &Reserve) -> Space {
        Space {
            capacity_bytes: disk.capacity_bytes,
            available_bytes: disk.available_bytes,
            space_bytes: disk.available_bytes.saturating_sub(reserve.after_writes),
            lacking_bytes: reserve.after_writes.saturating_sub(disk.available_bytes),
        }
    }
}

/// Where a record comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    New,
    /// From the compaction of chunks. It may use less of the reserve than moved records, which may be needed
    /// to free its sources.
    Compacted,
    /// From a sparse segment. It may use the most, because moving it frees space.
    Moved,
}

/// A segment that takes, or has taken, records.
#[derive(Clone, Debug)]
pub struct OpenSegment {
    pub segment: Arc<Segment>,
    /// The only open file description that is flushed, because a newly opened one would miss a write error
    /// that was already reported.
    pub file: Arc<File>,
    /// The position of the next record.
    pub end: u64,
    /// The length of the file.
    pub capacity: u64,
    /// The number of records.
    pub records: usize,
    /// Whether it was written to since the last flush began.
    pub is_changed: bool,
}

impl OpenSegment {
    fn next_layout(&self, length: u32) -> Layout {
        Layout {
            position: self.end,
            length,
        }
    }

    /// Whether there is space for a payload of `length`.
    fn fits(&self, length: u32) -> bool {
        let end = self.next_layout(length).end() + Footer::bytes(self.records + 1);
        self.records < SEGMENT_RECORDS_MAX && end <= self.capacity
    }

    /// Returns where the record of `chunk` goes, and its bytes before the payload.
    fn next_record(&self, chunk: &Chunk) -> (Layout, Vec<u8>) {
        let header = RecordHeader {
            mark: Mark::Live,
            id: chunk.id(),
            layout: self.next_layout(chunk.length()),
            flushed: self.segment.flushed(),
            sha256: chunk.sha256(),
        };
        let head = header.encode(self.segment.salt, chunk.block_crcs());
        (header.layout, head)
    }

    /// Counts the record that was written at the end of this segment.
    fn add(&mut self, chunk: &Chunk, layout: Layout) -> Entry {
        let entry = Entry::new(chunk.id(), layout);
        if let SegmentState::Open(table) = &mut *self.segment.state.lock() {
            table.push(entry, Mark::Live);
        }
        self.end = layout.end();
        self.records += 1;
        self.is_changed = true;
        entry
    }
}

/// The segments to which records are appended.
#[derive(Debug, Default)]
struct Tail {
    active: Option<OpenSegment>,
    /// The segment for full-size chunks.
    stream: Option<OpenSegment>,
    full: Vec<OpenSegment>,
    next_sequence: u32,
    directory_changed: bool,
}

impl Tail {
    /// Returns the segments that take records.
    fn open(&mut self) -> impl Iterator<Item = &mut OpenSegment> {
        self.active.iter_mut().chain(&mut self.stream)
    }
}

/// Whether an append left work for the I/O thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Appended {
    /// No segment became full, so the I/O thread has nothing to do.
    Quietly,
    /// A segment is full and needs its footer.
    SegmentFull,
}

/// What the store reports about its writing.
#[derive(Debug, Default)]
pub struct Statistics {
    /// Whether the I/O thread has work.
    pub is_writing: AtomicBool,
    /// Acknowledged puts.
    pub puts: AtomicU64,
    /// Flushes of segments.
    pub flushes: AtomicU64,
    /// Durations of the flushes of open segments, in nanoseconds.
    pub flush_times: Distribution,
}

/// Appends and flushes.
#[derive(Debug)]
pub struct SegmentWriter {
    pub directory: PathBuf,
    /// The directory's file. Flushed when an entry of the directory has changed; locked as long as the store
    /// is open.
    folder: File,
    pub disk: Disk,
    /// The first failed flush.
    pub fault: Arc<Fault>,
    options: ContentOptions,
    pub index: Arc<Index>,
    tail: Mutex<Tail>,
    /// Locked before `tail`.
    stream: Mutex<Stream>,
    recent_digests: Mutex<RecentDigests>,
    changes: AtomicU64,
    flushed_changes: AtomicU64,
    pub statistics: Statistics,
}

impl SegmentWriter {
    /// Creates a writer whose next segment is `next_sequence`; `full` are segments that could not be sealed
    /// yet.
    #[expect(clippy::too_many_arguments, reason = "each argument is a field")]
    pub fn new(
        directory: PathBuf,
        folder: File,
        disk: Disk,
        fault: Fault,
        options: ContentOptions,
        index: Arc<Index>,
        next_sequence: u32,
        full: Vec<OpenSegment>,
    ) -> SegmentWriter {
        SegmentWriter {
            directory,
            folder,
            disk,
            fault: Arc::new(fault),
            options,
            index,
            tail: Mutex::new(Tail {
                full,
                next_sequence,
                ..Tail::default()
            }),
            stream: Mutex::default(),
            recent_digests: Mutex::default(),
            changes: AtomicU64::new(0),
            flushed_changes: AtomicU64::new(0),
            statistics: Statistics::default(),
        }
    }

    /// Writes `chunk`, unless the store has it. Not durable.
    pub fn append(&self, chunk: &Chunk) -> Result<Appended, ContentError> {
        self.with_tail(|tail| {
            if self.index.contains(chunk.id()) {
                return Ok(Appended::Quietly);
            }
            let full_before = tail.full.len();
            let origin = match chunk.id().counter {
                COMPACTION_COUNTER_MIN.. => Origin::Compacted,
                _ => Origin::New,
            };
            if origin == Origin::Compacted && self.is_active_for_moves(tail)? {
                return Err(ContentError::NoSpace);
            }
            let (segment, entry) = self.write(tail, chunk, origin)?;
            self.index.insert(&segment, &entry);
            Ok(if tail.full.len() > full_before {
                Appended::SegmentFull
            } else {
                Appended::Quietly
            })
        })
    }

    /// Writes a second record of `chunk` that is not entered in the index. Not durable.
    pub fn append_copy(&self, chunk: &Chunk) -> Result<(Arc<Segment>, Entry), ContentError> {
        self.with_tail(|tail| self.write(tail, chunk, Origin::Moved))
    }

    /// Calls `write`. On a full disk, frees the unused space of the segment for full-size chunks and retries
    /// once.
    fn with_tail<T>(&self, write: impl Fn(&mut Tail) -> Result<T, ContentError>) -> Result<T, ContentError> {
        self.fault.check()?;
        let written = write(&mut self.tail.lock());
        match written {
            Err(ContentError::NoSpace) if self.end_stream(&mut self.stream.lock()) => {
                write(&mut self.tail.lock())
            }
            written => written,
        }
    }

    /// Counts a mark written in an open segment, so that the next flush covers it.
    pub fn count_change(&self) {
        let mut tail = self.tail.lock();
        tail.open().for_each(|open| open.is_changed = true);
        self.changes.fetch_add(1, Ordering::AcqRel);
    }

    /// Whether everything that was written before the call is on disk.
    pub fn is_flushed(&self) -> bool {
        let changes = self.changes.load(Ordering::Acquire);
        self.flushed_changes.load(Ordering::Acquire) >= changes
    }

    /// Flushes everything that was appended before the call, and seals full segments. Called by one thread.
    pub fn flush(&self) -> Result<(), Stopped> {
        self.fault.check()?;
        let (changes, full, changed, directory_changed) = {
            let mut tail = self.tail.lock();
            let take_changed =
                |open: &mut OpenSegment| std::mem::take(&mut open.is_changed).then(|| open.clone());
            (
                self.changes.load(Ordering::Acquire),
                std::mem::take(&mut tail.full),
                Vec::from_iter(tail.open().filter_map(take_changed)),
                std::mem::take(&mut tail.directory_changed),
            )
        };
        if directory_changed {
            self.flush_directory()?;
        }
        let mut unsealed = self.seal(full)?;
        for open in changed {
            let began = Instant::now();
            self.fault.flush(&open.file, &open.segment.path)?;
            self.statistics.flush_times.record_duration(began.elapsed());
            self.statistics.flushes.fetch_add(1, Ordering::Relaxed);
            open.segment.set_flushed(open.end);
        }
        self.tail.lock().full.append(&mut unsealed);
        self.flushed_changes.fetch_max(changes, Ordering::AcqRel);
        Ok(())
    }

    /// Makes the creation, renaming and removal of segments durable.
    pub fn flush_directory(&self) -> Result<(), Stopped> {
        self.fault.flush_directory(&self.folder, &self.directory)
    }

    /// Stops appending to `segment`, so that the next flush seals it.
    pub fn end_segment(&self, segment: &Segment) {
        let is_it = |open: &OpenSegment| open.segment.sequence == segment.sequence;
        let stream = &mut *self.stream.lock();
        if self.tail.lock().stream.as_ref().is_some_and(is_it) {
            self.end_stream(stream);
        }
        let tail = &mut *self.tail.lock();
        tail.full.extend(tail.active.take_if(|open| is_it(open)));
        self.changes.fetch_add(1, Ordering::AcqRel);
    }

    /// Frees the preallocated space of the open segments, except for an amount in proportion to the store.
    pub fn trim_preallocations(&self) {
        let kept_bytes =
            (self.index.counts().1 / QUIET_PREALLOCATION_PART).max(QUIET_PREALLOCATION_BYTES_MIN);
        let mut trimmed = Vec::new();
        let no_direct_write = self.stream.lock();
        for open in self.tail.lock().open() {
            let capacity = (open.end + kept_bytes).next_multiple_of(SEGMENT_STEP_BYTES);
            if capacity < open.capacity {
                open.capacity = capacity;
                trimmed.push(open.clone());
            }
        }
        drop(no_direct_write);
        // `tail` is not locked here, so that a hanging disk does not block `space`.
        for open in trimmed {
            // A segment that was sealed meanwhile must keep its length. After a failure, sealing frees the
            // space.
            let state = open.segment.state.lock();
            if matches!(*state, SegmentState::Open(_)) && open.file.set_len(open.capacity).is_ok() {
                self.disk.note_freed();
            }
        }
    }

    /// Returns the bytes that are preallocated for further records in `segment`.
    pub fn unused_bytes(&self, segment: &Segment) -> u64 {
        let mut tail = self.tail.lock();
        let open = tail.open().find(|open| open.segment.sequence == segment.sequence);
        open.map_or(0, |open| open.capacity - open.end)
    }

    fn preallocated_bytes(&self) -> u64 {
        self.tail.lock().open().map(|open| open.capacity - open.end).sum()
    }

    /// Returns the space on the disk.
    pub fn space(&self) -> Result<Space, ContentError> {
        let preallocated = self.preallocated_bytes();
        let (disk, reserve) = self.disk_and_reserve()?;
        let mut space = Space::of(&disk, &reserve);
        space.space_bytes += preallocated;
        if disk.is_under_quota {
            space.capacity_bytes = self.index.counts().1 + preallocated + disk.available_bytes;
        }
        Ok(space)
    }

    /// Returns the space for [`SegmentWriter::append_copy`].
    pub fn space_for_copies(&self) -> Result<u64, ContentError> {
        Ok(self.space_for_segments(Origin::Moved)? + self.preallocated_bytes())
    }

    /// Whether the next segment would be smaller than intended, for lack of space.
    pub fn is_short_of_space(&self) -> Result<bool, ContentError> {
        Ok(self.space_for_segments(Origin::New)? / SEGMENT_PART_OF_SPACE < self.options.segment_bytes)
    }

    fn space_for_segments(&self, origin: Origin) -> Result<u64, ContentError> {
        let (disk, reserve) = self.disk_and_reserve()?;
        let kept_bytes = match origin {
            Origin::New => reserve.after_writes,
            Origin::Compacted => reserve.after_compaction,
            Origin::Moved => reserve.after_moves,
        };
        Ok(disk.available_bytes.saturating_sub(kept_bytes))
    }

    /// Whether the active segment lies in the part of the reserve that only moved records may use.
    fn is_active_for_moves(&self, tail: &Tail) -> Result<bool, ContentError> {
        match &tail.active {
            Some(active) if active.capacity <= RESERVE_SEGMENT_BYTES => {
                let (disk, reserve) = self.disk_and_reserve()?;
                Ok(disk.available_bytes + (active.capacity - active.end) < reserve.after_compaction)
            }
            _ => Ok(false),
        }
    }

    /// Returns the space on the disk, and the bytes of it that the store leaves free.
    fn disk_and_reserve(&self) -> Result<(DiskSpace, Reserve), ContentError> {
        let disk = self
            .disk
            .space()
            .map_err(cannot("get the free space of", &self.directory))?;
        let reserve = Reserve::of(&disk, self.options.reserve_bytes);
        Ok((disk, reserve))
    }

    /// Writes the record to the end of the active segment, or of a new one if it does not fit.
    fn write(
        &self,
        tail: &mut Tail,
        chunk: &Chunk,
        origin: Origin,
    ) -> Result<(Arc<Segment>, Entry), ContentError> {
        let length = chunk.length();
        // At startup the record in the newest segment wins, so a replacement must not go into an older
        // segment than the quarantined record.
        let is_late_enough = |active: &OpenSegment| {
            active.segment.sequence + 1 == tail.next_sequence || !self.index.is_quarantined(chunk.id())
        };
        let active = match tail.active.take() {
            Some(active) if active.fits(length) && is_late_enough(&active) => active,
            ended => {
                tail.full.extend(ended);
                self.next_segment(tail, length, origin)?
            }
        };
        let active = tail.active.insert(active);
        let (layout, head) = active.next_record(chunk);
        write_record(&active.file, layout, &head, chunk.payload())
            .map_err(cannot("append to", &active.segment.path))?;
        if layout.record_bytes() >= WRITE_OUT_FROM_BYTES {
            begin_writing_out(&active.file, layout.position, layout.record_bytes());
        }
        let entry = active.add(chunk, layout);
        self.changes.fetch_add(1, Ordering::AcqRel);
        Ok((Arc::clone(&active.segment), entry))
    }

    /// Creates a new segment with space for a payload of `length`.
    fn next_segment(
        &self,
        tail: &mut Tail,
        length: u32,
        origin: Origin,
    ) -> Result<OpenSegment, ContentError> {
        if tail.full.len() >= FULL_SEGMENTS_MAX {
            self.seal_full(tail)?;
            if tail.full.len() >= FULL_SEGMENTS_MAX {
                return Err(ContentError::NoSpace);
            }
        }
        match self.create_segment(tail, length, origin) {
            // The unused preallocation of full segments may suffice. If the attempt has revealed a quota, a
            // smaller segment may fit.
            Err(ContentError::NoSpace) => {
                if !tail.full.is_empty() {
                    self.seal_full(tail)?;
                }
                self.create_segment(tail, length, origin)
            }
            result => result,
        }
    }

    fn create_segment(
        &self,
        tail: &mut Tail,
        length: u32,
        origin: Origin,
    ) -> Result<OpenSegment, ContentError> {
        let first = Layout {
            position: SEGMENT_HEADER_BYTES,
            length,
        };
        let least = first.end() + Footer::bytes(1);
        self.disk.prepare_growth(self.options.segment_bytes);
        let room = self.space_for_segments(origin)?;
        if room < least {
            return Err(ContentError::NoSpace);
        }
        let wanted = (self.space_for_segments(Origin::New)? / SEGMENT_PART_OF_SPACE)
            .max(RESERVE_SEGMENT_BYTES.min(room))
            .min(self.options.segment_bytes)
            .max(least);
        let sequence = tail.next_sequence;
        let created = Segment::create(&self.disk, &self.directory, sequence, wanted, least);
        let (segment, file, capacity) = created.map_err(|error| match error {
            ContentError::Io { error, .. } if error.kind() == std::io::ErrorKind::NotFound => {
                self.fault.files_gone(&self.directory).into()
            }
            error => error,
        })?;
        tail.next_sequence += 1;
        tail.directory_changed = true;
        let segment = Arc::new(segment);
        self.index.add_segment(Arc::clone(&segment));
        Ok(OpenSegment {
            segment,
            file: Arc::new(file),
            end: SEGMENT_HEADER_BYTES,
            capacity,
            records: 0,
            is_changed: true,
        })
    }

    /// Seals full segments on the appending thread. Used only when an append cannot proceed otherwise.
    fn seal_full(&self, tail: &mut Tail) -> Result<(), Stopped> {
        // The names of the files must be on disk before their records count as flushed. `directory_changed`
        // does not tell, because a flush in progress has already cleared it.
        self.flush_directory()?;
        tail.full = self.seal(std::mem::take(&mut tail.full))?;
        Ok(())
    }

    /// Flushes full segments, each with its footer if that can be written now. Returns those that still have
    /// no footer.
    fn seal(&self, full: Vec<OpenSegment>) -> Result<Vec<OpenSegment>, Stopped> {
        let mut unsealed = Vec::new();
        for open in full {
            let flush = || self.fault.flush(&open.file, &open.segment.path);
            if open.segment.seal(&open.file, open.end, flush)? == Sealing::Open {
                unsealed.push(open);
            }
            self.statistics.flushes.fetch_add(1, Ordering::Relaxed);
        }
        Ok(unsealed)
    }
}
