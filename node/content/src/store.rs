//! The chunk store: its public interface.
//!
//! Invariants:
//! - [`ContentStore::put`] and [`ContentStore::sync`] return when the data is on disk, and
//!   [`ContentStore::holds`] reports only what is on disk.
//! - Every byte that is returned was verified against its CRC, and against a header with the chunk's id.
//! - Only a failed flush, or files removed from under the store, make it unusable; a full disk does not.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use quorumfs_blocks::disk::Disk;
use quorumfs_blocks::disk::reserve::Reserve;
use quorumfs_proto::measure::HistogramSnapshot;
use quorumfs_proto::{Chunk, ChunkId, ChunkRange, Sha256};
use quorumfs_runtime::directories::create_private_dirs;
use quorumfs_runtime::file_reads::{Source, start_reading};

use super::elevator::Elevator;
use super::error::{ContentError, Stopped, cannot};
use super::fault::Fault;
use super::index::Index;
use super::io_thread::IoThread;
use super::options::{ContentOptions, Unlisted};
use super::places::RecordLocation;
use super::quarantine::{Unreadable, quarantine_directory, quarantined_files};
use super::read_only::{inspect_segment, open_for_marks};
use super::reading::{Blocks, Record, record_at};
use super::record::{PAGE_ALIGNED_FROM_BYTES, SEGMENT_HEADER_BYTES};
use super::saved_index::{self, Listed};
use super::scan::{Condition, has_intact_header, open_segment};
use super::segment::{Saved, Segment, drop_cached, parse_file_name};
use super::writer::{Appended, OpenSegment, SegmentWriter, Space};

/// Maximum attempts to read a chunk, which may move during a read if its segment is rewritten.
const READ_ATTEMPTS_MAX: usize = 3;
/// Attempts to list a directory before it is quarantined: it may have been unavailable for a moment.
const LIST_ATTEMPTS_MAX: u32 = 5;
const LIST_PAUSE: Duration = Duration::from_millis(200);
/// Largest segment: positions are 32 bits in units of 8 bytes, and one file should not fill a disk.
const SEGMENT_BYTES_MAX: u64 = 4 << 30;

/// The result of opening a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// Segments in use.
    pub segments: u64,
    /// Segments among them that the saved index describes, and that were therefore not read.
    pub described_segments: u64,
    /// Segments among them without a usable footer, which were scanned.
    pub scanned_segments: u64,
    /// Segments whose header does not match its checksum.
    pub corrupt_headers: u64,
    /// Segments that the disk could not read completely. They were quarantined, and their readable chunks
    /// copied.
    pub unreadable_segments: u64,
    /// Segments among them with so many unreadable pages that the rest was not read.
    pub partly_read_segments: u64,
    /// Segments without a live record, removed.
    pub removed_segments: u64,
    /// Number of chunks held.
    pub chunks: u64,
    /// Bytes of their payloads.
    pub payload_bytes: u64,
    /// Records that were not known to be on disk and matched their checksums. They were written and flushed
    /// again.
    pub rewritten_records: u64,
    /// Records that were not known to be on disk and did not match their checksums. They were quarantined.
    pub torn_records: u64,
    /// Duration of the opening.
    pub elapsed: Duration,
}

impl OpenReport {
    fn count(&mut self, condition: &Condition) {
        self.scanned_segments += u64::from(condition.scanned);
        self.corrupt_headers += u64::from(condition.header_corrupt);
        self.rewritten_records += condition.rewritten_records;
        self.torn_records += condition.torn.len() as u64;
    }
}

/// Where the payload of a chunk is, and its checksums, for clients on the same machine that read it directly.
///
/// The chunk may be discarded or moved at any time, so the reader must verify the data against the CRCs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkPlace {
    /// Absolute path of the file.
    pub path: PathBuf,
    /// Position of the payload in the file, in bytes.
    pub position: u64,
    /// Length of the payload in bytes.
    pub length: u32,
    /// CRC-32C of each block of the payload.
    pub block_crcs: Vec<u32>,
}

/// Counts of flushes and puts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushCounts {
    /// Flushes of segments.
    pub flushes: u64,
    /// Number of acknowledged puts.
    pub puts: u64,
}

/// A node's chunk store. Dropping it stops its thread; records that were appended and not synced are not
/// flushed.
#[derive(Debug, quorumfs_macros::ThreadSafe)]
pub struct ContentStore {
    pub(super) index: Arc<Index>,
    pub(super) writer: Arc<SegmentWriter>,
    /// Serializes discards, quarantines and segment rewrites.
    pub(super) reclaim: Mutex<()>,
    /// See [`ContentStore::take_torn`].
    torn: Mutex<Vec<ChunkId>>,
    files: Cache<u32, Arc<File>>,
    long_reads: Elevator,
    io_thread: IoThread,
}

impl ContentStore {
    /// Refuses the store in `directory` if a newer version has written to it. No older one can have followed,
    /// so the newest intact header tells, and a start need not wait for the others. Changes nothing; other
    /// problems are detected when the store is opened.
    ///
    /// # Errors
    /// [`ContentError::UnknownVersion`].
    pub fn require_known_format(directory: &Path) -> Result<(), ContentError> {
        for (_, _, path) in list_segments(directory).unwrap_or_default().iter().rev() {
            // Without the flag, this would wait for any program that has a lease on the file.
            let file = File::options()
                .read(true)
                .custom_flags(libc::O_NONBLOCK)
                .open(path);
            match file.map(|file| has_intact_header(&file, path)) {
                Ok(Ok(true)) => break,
                Ok(Err(later @ ContentError::UnknownVersion { .. })) => return Err(later),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the space of a store on the filesystem of `directory`, without opening it. The unused part of
    /// a segment that a crash has left open counts as occupied. Blocks.
    ///
    /// # Errors
    /// The directory cannot be inspected.
    pub fn space_before_opening(directory: &Path) -> Result<Space, ContentError> {
        let disk = Disk::without_quota(directory).and_then(|disk| disk.space());
        let disk = disk.map_err(cannot("get the free space of", directory))?;
        let reserve = Reserve::of(&disk, ContentOptions::default().reserve_bytes);
        Ok(Space::of(&disk, &reserve))
    }

    /// Opens the store in `directory`, which is created if it does not exist, and rebuilds the index. All
    /// chunks held afterwards are durable.
    ///
    /// # Errors
    /// [`ContentError`]: another process uses the directory, it cannot be listed, a segment has a newer
    /// format, or I/O failed.
    pub fn open(
        directory: &Path,
        options: ContentOptions,
    ) -> Result<(ContentStore, OpenReport), ContentError> {
        ContentStore::open_with(directory, options, None, &AtomicU64::new(0))
    }

    /// Like [`ContentStore::open`], on a disk that has neither the log nor the metadata. Increases `steps` as
    /// it makes progress. `marker` is any file on that disk; see [`ContentStore::detect_read_only`].
    pub fn open_on_own_disk(
        directory: &Path,
        marker: &Path,
        steps: &AtomicU64,
    ) -> Result<(ContentStore, OpenReport), ContentError> {
        ContentStore::open_with(directory, ContentOptions::default(), Some(marker), steps)
    }

    fn open_with(
        directory: &Path,
        mut options: ContentOptions,
        marker: Option<&Path>,
        steps: &AtomicU64,
    ) -> Result<(ContentStore, OpenReport), ContentError> {
        let began = Instant::now();
        options.segment_bytes = options
            .segment_bytes
            .clamp(SEGMENT_HEADER_BYTES, SEGMENT_BYTES_MAX);
        let (folder, mut listed) = open_and_list(directory, options.unlisted)?;
        let fault = Fault::new(marker);
        let is_read_only = fault.detect_read_only();
        let open = if is_read_only {
            inspect_segment
        } else {
            open_segment
        };
        let disk = marker.map_or_else(|| Disk::of(directory), |_| Disk::without_quota(directory));
        let disk = disk.map_err(cannot("inspect", directory))?;
        let next_sequence = listed.last().map_or(0, |(sequence, ..)| sequence + 1);
        let index = Arc::new(saved_index::load(directory, &mut listed, steps));
        let mut report = OpenReport {
            described_segments: index.segments().len() as u64,
            ..OpenReport::default()
        };
        let mut full = Vec::new();
        let mut superseded = Vec::new();
        let mut torn = Vec::new();
        let mut unreadable = Vec::new();
        for (sequence, salt, path) in listed {
            steps.fetch_add(1, Ordering::Relaxed);
            let found = match open(path.clone(), sequence, salt) {
                Err(error) if error.is_corruption() => {
                    unreadable.push(Unreadable { path, salt, error });
                    continue;
                }
                found => found?,
            };
            let Some(found) = found else {
                std::fs::remove_file(&path).map_err(cannot("remove", &path))?;
                report.removed_segments += 1;
                continue;
            };
            report.count(&found.condition);
            let failed = &found.condition.torn;
            if !failed.is_empty() {
                tracing::warn!(
                    records = failed.len(),
                    path = %path.display(),
                    "the newest records of a segment fail their checksums, and are quarantined; this is normal after a \
                     power failure, and `quorumfs status` shows whether a file needs them"
                );
            }
            let mut entries = Vec::new();
            for entry in found.table.live() {
                let position = entry.layout().position;
                let is_torn = failed
                    .binary_search_by_key(&position, |layout| layout.position)
                    .is_ok();
                let list = if is_torn { &mut torn } else { &mut entries };
                list.push((entry.id, RecordLocation::new(sequence, entry)));
            }
            let segment = Arc::new(found.segment);
            *segment.saved.lock() = Saved::Perhaps;
            index.add_segment(Arc::clone(&segment));
            superseded.extend(index.add_found(entries));
            if !segment.is_sealed() {
                full.push(OpenSegment {
                    segment,
                    file: Arc::new(found.file),
                    end: found.end,
                    capacity: found.end,
                    records: found.table.entries.len(),
                    is_changed: true,
                });
            }
        }
        for (id, place) in &torn {
            superseded.extend(index.insert_quarantined(*id, *place));
        }
        let writer = Arc::new(SegmentWriter::new(
            directory.to_path_buf(),
            folder,
            disk,
            fault,
            options,
            Arc::clone(&index),
            next_sequence,
            full,
        ));
        let io_thread =
            IoThread::start(Arc::clone(&writer)).map_err(cannot("start the I/O thread of", directory))?;
        let store = ContentStore {
            index,
            writer,
            reclaim: Mutex::new(()),
            torn: Mutex::new(Vec::from_iter(torn.into_iter().map(|(id, _)| id))),
            files: Cache::new(crate::options::open_files_max()),
            long_reads: Elevator::default(),
            io_thread,
        };
        if !is_read_only {
            report.removed_segments += store.tidy_after_open(superseded)?;
            store.salvage_all(unreadable, &mut report)?;
        }
        report.segments = store.index.segments().len() as u64;
        (report.chunks, report.payload_bytes) = store.index.counts();
        report.elapsed = began.elapsed();
        Ok((store, report))
    }

    /// Writes `chunk` without waiting for the disk; does nothing if the store has it. Blocks briefly.
    pub fn append(&self, chunk: &Chunk) -> Result<(), ContentError> {
        if self.writer.append(chunk)? == Appended::SegmentFull {
            self.io_thread.flush_soon()?;
        }
        Ok(())
    }

    /// Writes `chunk`; it is on disk when this returns. Does nothing if it is on disk already. Waits while
    /// the queue of chunks is full. Dropping the future does not cancel the write.
    #[quorumfs_macros::compiled_once]
    pub async fn put(&self, chunk: Chunk) -> Result<(), ContentError> {
        if self.index.holds_durably(chunk.id()) {
            return Ok(self.writer.fault.check()?);
        }
        self.io_thread.put(chunk).await
    }

    /// Blocks until everything that was appended before the call is on disk.
    pub fn sync(&self) -> Result<(), ContentError> {
        self.writer.fault.check()?;
        if self.writer.is_flushed() {
            return Ok(());
        }
        self.io_thread.flush()
    }

    /// Flushes and seals the open segments, so that the next opening takes none of their records for torn.
    /// Blocks.
    pub fn seal(&self) -> Result<(), ContentError> {
        for segment in self
            .index
            .segments()
            .iter()
            .filter(|segment| !segment.is_sealed())
        {
            self.writer.end_segment(segment);
        }
        self.sync()
    }

    /// Returns the chunks whose records were quarantined at opening, once. The caller must see to their
    /// replacement or discard.
    pub fn take_torn(&self) -> Vec<ChunkId> {
        std::mem::take(&mut *self.torn.lock())
    }

    /// Returns the verified blocks of `id` that contain `offset..offset + length` (fewer at the end of the
    /// chunk). Blocks.
    pub fn read(&self, id: ChunkId, offset: u32, length: u32) -> Result<ChunkRange, ContentError> {
        self.with_record(id, |record| Ok(self.read_record(record, offset, length)?.1))
    }

    /// Like [`ContentStore::read`], but only from the page cache, so it never waits for the disk. After
    /// `None`, that call tells why.
    pub fn read_cached(&self, id: ChunkId, offset: u32, length: u32) -> Option<ChunkRange> {
        self.writer.fault.check_readable().ok()?;
        let (place, segment) = self.index.get(id)?;
        let file = self.files.get(&segment.sequence)?;
        let read = record_at(id, &segment, place).read(Source::PageCache, &file, offset, length);
        Some(read.ok()?.1)
    }

    /// Returns all of `id`, verified block by block. Blocks.
    pub fn read_whole(&self, id: ChunkId) -> Result<Chunk, ContentError> {
        self.with_record(id, |record| {
            let (sha256, range) = self.read_record(record, 0, record.layout.length)?;
            let whole = range.into_chunk(id, sha256);
            whole.map_err(|_| record.corrupt("its length is not that of its record"))
        })
    }

    /// Reads all of `id` from the disk, not from memory, and compares it with its CRCs and with the SHA-256
    /// that its writer computed. Returns digest and length. Blocks.
    pub fn verify(&self, id: ChunkId) -> Result<(Sha256, u32), ContentError> {
        self.with_record(id, |record| self.verify_record(record))
    }

    /// Like [`ContentStore::verify`], for a given record.
    pub(super) fn verify_record(&self, record: Record<'_>) -> Result<(Sha256, u32), ContentError> {
        let layout = record.layout;
        let (sha256, range) = match self.read_directly(record, 0, layout.length)? {
            Some(blocks) => blocks,
            None => {
                let file = self.file(record.segment)?;
                drop_cached(&file, layout.position, layout.record_bytes());
                // Readahead would fetch the next records, which their own check then drops.
                start_reading(&file, layout.position..layout.end());
                record.read(Source::Disk, &file, 0, layout.length)?
            }
        };
        if Sha256::of(range.payload()) != sha256 {
            return Err(record.corrupt("it does not match its SHA-256"));
        }
        Ok((sha256, layout.length))
    }

    /// Whether the store has other data under `id`, according to the record's header. An unreadable header is
    /// no evidence. Blocks if the store has the chunk.
    pub fn differs(&self, id: ChunkId, sha256: Sha256, length: u32) -> bool {
        let found = self.with_record(id, |record| {
            let Record { segment, layout, .. } = record;
            let stored = match self.writer.recent_digest(segment.sequence, layout.position) {
                Some(stored) => stored,
                None => record.read_header(Source::Disk, &*self.file(segment)?)?.0.sha256,
            };
            Ok((stored, layout.length))
        });
        found.is_ok_and(|found| found != (sha256, length))
    }

    /// Returns the location of `id` for a read of `length` bytes at `offset`. The disk begins that read, so
    /// that it need not come back for it. Verifies the record's header, but not its payload. Blocks on disk
    /// I/O.
    pub fn place(&self, id: ChunkId, offset: u32, length: u32) -> Result<ChunkPlace, ContentError> {
        self.with_record(id, |record| {
            let file = self.prepare_read(record, offset, length)?;
            let (header, block_crcs) = record.read_header(Source::Disk, &file)?;
            let path = &record.segment.path;
            Ok(ChunkPlace {
                path: std::path::absolute(path).map_err(cannot("find", path))?,
                position: header.layout.payload_at(),
                length: header.layout.length,
                block_crcs,
            })
        })
    }

    /// Whether the store has `id` and has flushed it.
    pub fn holds(&self, id: ChunkId) -> bool {
        self.index.holds_durably(id)
    }

    /// Whether the store has `id`, flushed or not.
    pub fn contains(&self, id: ChunkId) -> bool {
        self.index.contains(id)
    }

    /// Whether the store has `id` or a quarantined replica of it.
    pub fn has_record(&self, id: ChunkId) -> bool {
        self.index.contains(id) || self.index.is_quarantined(id)
    }

    /// Whether the store has a quarantined replica of `id`.
    pub fn is_quarantined(&self, id: ChunkId) -> bool {
        self.index.is_quarantined(id)
    }

    /// Whether the filesystem was found to be read-only. Only a store on its own disk can be in this state.
    pub fn is_read_only(&self) -> bool {
        self.writer.fault.is_read_only()
    }

    /// Like [`ContentStore::is_read_only`], but first tries to open the marker for writing. If the filesystem
    /// is read-only, the marker is dropped from the page cache, so that reading it tests the device. Blocks.
    pub fn detect_read_only(&self) -> bool {
        self.writer.fault.detect_read_only()
    }

    /// Returns the store's directory.
    pub fn directory(&self) -> &Path {
        &self.writer.directory
    }

    /// Whether a put or a flush is in progress, even one whose caller has stopped waiting.
    pub fn is_writing(&self) -> bool {
        self.writer.statistics.is_writing.load(Ordering::Relaxed)
    }

    /// Returns a number that increases while puts, discards or rewrites make progress.
    pub fn write_steps(&self) -> u64 {
        self.writer.fault.steps()
    }

    /// Returns the length of `id`, if it is here.
    pub fn length(&self, id: ChunkId) -> Option<u32> {
        self.index.get(id).map(|(place, _)| place.length)
    }

    /// Returns up to `max` ids above `after`, ascending, including chunks that are appended and not yet
    /// flushed.
    pub fn ids_after(&self, after: Option<ChunkId>, max: usize) -> Vec<ChunkId> {
        Vec::from_iter(self.index.rows_after(after, max).into_iter().map(|(id, _)| id))
    }

    /// Returns the number of chunks and the bytes of their payloads.
    pub fn counts(&self) -> (u64, u64) {
        self.index.counts()
    }

    /// Returns the approximate memory of the index.
    pub fn index_bytes(&self) -> u64 {
        self.index.resident_bytes()
    }

    /// Returns the counts of flushes and puts.
    pub fn flush_counts(&self) -> FlushCounts {
        FlushCounts {
            flushes: self.writer.statistics.flushes.load(Ordering::Relaxed),
            puts: self.writer.statistics.puts.load(Ordering::Relaxed),
        }
    }

    /// Returns the durations of flushes, in nanoseconds.
    pub fn flush_times(&self) -> HistogramSnapshot {
        self.writer.statistics.flush_times.snapshot()
    }

    /// Returns the space on the disk. Blocks.
    pub fn space(&self) -> Result<Space, ContentError> {
        self.writer.space()
    }

    /// Checks that all files exist (operations on open files would not notice), and stops the store if one is
    /// missing. Blocks.
    pub fn check_files(&self) -> Result<(), ContentError> {
        self.writer.fault.check_readable()?;
        for segment in self.index.segments() {
            self.check_present(&segment, &std::fs::symlink_metadata(&segment.path))?;
        }
        Ok(())
    }

    /// Stops the store and returns an error if `access` found the file of `segment` missing, unless the store
    /// itself removed it.
    fn check_present<T>(&self, segment: &Segment, access: &io::Result<T>) -> Result<(), Stopped> {
        match access {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.index.has_segment(segment) => {
                Err(self.writer.fault.files_gone(&segment.path))
            }
            _ => Ok(()),
        }
    }

    /// Returns the files that the disk could not read completely and that were quarantined, now or by an
    /// earlier process. Blocks.
    pub fn quarantined_files(&self) -> Vec<PathBuf> {
        quarantined_files(&self.writer.directory)
    }

    /// Resolves with the reason when the store has stopped: it must not be used any more, unless it is
    /// read-only.
    pub fn fatal(&self) -> impl Future<Output = Stopped> + Send + use<> {
        let fault = Arc::clone(&self.writer.fault);
        async move { fault.failure().await }
    }

    /// Calls `with` with the record of `id`, and retries if the chunk has moved meanwhile.
    fn with_record<T>(
        &self,
        id: ChunkId,
        with: impl Fn(Record<'_>) -> Result<T, ContentError>,
    ) -> Result<T, ContentError> {
        self.writer.fault.check_readable()?;
        let mut attempt = 1;
        loop {
            let (place, segment) = self.index.get(id).ok_or(ContentError::NotFound { id })?;
            let result = with(record_at(id, &segment, place));
            let moved = result.is_err() && self.index.get(id).is_none_or(|(now, _)| now != place);
            if !moved || attempt == READ_ATTEMPTS_MAX {
                return result;
            }
            attempt += 1;
        }
    }

    fn read_record(&self, record: Record<'_>, offset: u32, length: u32) -> Result<Blocks, ContentError> {
        if let Some(blocks) = self.read_directly(record, offset, length)? {
            return Ok(blocks);
        }
        record.read(
            Source::Disk,
            &*self.prepare_read(record, offset, length)?,
            offset,
            length,
        )
    }

    /// Returns `None` if the read is to go through the page cache.
    fn read_directly(
        &self,
        record: Record<'_>,
        offset: u32,
        length: u32,
    ) -> Result<Option<Blocks>, ContentError> {
        if !record.suits_direct_read(length) {
            return Ok(None);
        }
        record.read_directly(offset, length, self.long_reads.wait(record.position()))
    }

    /// Returns the file of `record`, after the disk has begun to read a range of it.
    fn prepare_read(&self, record: Record<'_>, offset: u32, length: u32) -> Result<Arc<File>, ContentError> {
        let file = self.file(record.segment)?;
        let layout = record.layout;
        // Readahead would fetch chunks that other nodes serve. Small records keep it, because it fetches many
        // of them with one request to the disk.
        if layout.length >= PAGE_ALIGNED_FROM_BYTES {
            let at = |offset: u32| layout.payload_at() + u64::from(offset.min(layout.length));
            let _in_order =
                (length >= PAGE_ALIGNED_FROM_BYTES).then(|| self.long_reads.wait(record.position()));
            start_reading(&file, layout.position..layout.payload_at());
            start_reading(&file, at(offset)..at(offset.saturating_add(length)));
        }
        Ok(file)
    }

    /// Returns the file of `segment`, for reading and for marks.
    pub(super) fn file(&self, segment: &Segment) -> Result<Arc<File>, ContentError> {
        let file = self.files.get_or_insert_with(&segment.sequence, || {
            let opened = open_for_marks(&segment.path);
            self.check_present(segment, &opened)?;
            opened.map(Arc::new).map_err(cannot("open", &segment.path))
        })?;
        // The segment may have been removed while its file was opened: an open file would keep its space.
        if segment.is_removed() {
            self.files.remove(&segment.sequence);
        }
        Ok(file)
    }

    /// Closes the file of `segment`, which has been removed.
    pub(super) fn forget_file(&self, segment: &Segment) {
        segment.set_removed();
        self.files.remove(&segment.sequence);
    }
}

/// Opens and locks the directory, and lists its segments. A directory that cannot be listed is quarantined if
/// other nodes have its data, which is then fetched into an empty one.
fn open_and_list(directory: &Path, unlisted: Unlisted) -> Result<(File, Vec<Listed>), ContentError> {
    let folder = open_directory(directory)?;
    let mut attempt = 1;
    let error = loop {
        match list_segments(directory) {
            Err(error) if error.is_corruption() && attempt == LIST_ATTEMPTS_MAX => break error,
            Err(error) if error.is_corruption() => attempt += 1,
            listed => return Ok((folder, listed?)),
        }
        std::thread::sleep(LIST_PAUSE);
    };
    if unlisted == Unlisted::Refuse {
        return Err(ContentError::Unlisted {
            path: directory.to_path_buf(),
            error: Box::new(error),
        });
    }
    let aside = quarantine_directory(directory)?;
    drop(folder);
    tracing::error!(%error, set_aside = %aside.display(), "the chunk directory cannot be listed: it was quarantined, and all data will be fetched from other nodes. Check the disk");
    let folder = open_directory(directory)?;
    Ok((folder, list_segments(directory)?))
}

/// Creates the directory if it does not exist, and locks it against other processes.
fn open_directory(directory: &Path) -> Result<File, ContentError> {
    if !directory.is_dir() {
        create_private_dirs(directory).map_err(cannot("create", directory))?;
        if let Some(parent) = directory.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            File::open(parent)
                .and_then(|parent| parent.sync_all())
                .map_err(cannot("flush", parent))?;
        }
    }
    let folder = File::open(directory).map_err(cannot("open", directory))?;
    match folder.try_lock() {
        Ok(()) => Ok(folder),
        Err(std::fs::TryLockError::WouldBlock) => Err(ContentError::InUse {
            path: directory.to_path_buf(),
        }),
        Err(std::fs::TryLockError::Error(source)) => Err(ContentError::io("lock", directory, source)),
    }
}

/// Lists the segments in `directory`: sequence, salt and path, oldest first.
fn list_segments(directory: &Path) -> Result<Vec<Listed>, ContentError> {
    let failed = cannot("list", directory);
    #[cfg(test)]
    super::tests::bad_sectors::check_directory(directory).map_err(failed)?;
    let mut segments = Vec::new();
    for file in std::fs::read_dir(directory).map_err(failed)? {
        let file = file.map_err(failed)?;
        if let Some((sequence, salt)) = file.file_name().to_str().and_then(parse_file_name) {
            segments.push((sequence, salt, file.path()));
        }
    }
    segments.sort_unstable();
    Ok(segments)
}
