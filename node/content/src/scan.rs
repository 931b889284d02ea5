//! Opening a segment that an earlier process left.
//!
//! A sealed segment is described by its footer: one read suffices, and all of the segment is known to be on
//! disk (see `Segment::seal`). An unsealed one is read from record header to record header; payloads are
//! skipped. Records above the segment's highest flushed watermark are not known to be on disk, so the
//! payloads of the live ones are verified. Those that match are written again and flushed, because a failed
//! flush leaves pages marked clean in the page cache, and another flush alone would not write them. Then the
//! segment is sealed. A record with a hole is verified too, because a crash may have interrupted its discard.
//!
//! A record that does not match is *torn*. It may also have been acknowledged and then corrupted or misread,
//! so it is quarantined. Its segment is scanned at every opening until the record is intact or discarded.
//!
//! A corrupt record costs only that record: the scan looks for the next one. Records are independent, so it
//! is correct to keep those after a torn one. An I/O error, however, makes opening the segment fail.
//!
//! Invariant: every record that is returned as live and not as torn is durable.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use quorumfs_blocks::is_medium_error;
use quorumfs_proto::Chunk;

use super::error::{ContentError, Stopped, cannot};
use super::record::{
    Entry, FORMAT_VERSION, Footer, Layout, Mark, PAGE_BYTES, RECORD_HEADER_BYTES, RecordHeader,
    SEGMENT_HEADER_BYTES, TRAILER_BYTES, Table, UNIT_BYTES, segment_version,
};
use super::segment::{Segment, SegmentState, punch_leftovers, read_exact_at, read_table, write_record};

/// Maximum number of unreadable pages of a file before the rest of it is skipped: a failing disk takes
/// seconds for each.
pub(super) const UNREADABLE_PAGES_MAX: u64 = 256;
/// The smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// An opened segment.
pub struct Found {
    /// The segment, open for reading and for updating record marks in place. Its live records are not counted
    /// yet.
    pub segment: Segment,
    pub file: File,
    /// The segment's records.
    pub table: Table,
    /// The end of the last record.
    pub end: u64,
    /// The condition of the segment.
    pub condition: Condition,
}

/// The condition in which a segment was found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// The segment had no usable footer and was scanned.
    pub scanned: bool,
    /// The segment's header did not match its checksum.
    pub header_corrupt: bool,
    /// Records that were not known to be on disk, matched their checksums, and were written again.
    pub rewritten_records: u64,
    /// Records that were not known to be on disk and did not match their checksums.
    pub torn: Vec<Layout>,
}

/// Whether the header of a segment matches its checksum.
///
/// # Errors
/// [`ContentError::UnknownVersion`] if a newer version wrote it.
pub fn has_intact_header(file: &File, path: &Path) -> Result<bool, ContentError> {
    let mut header = [0; SEGMENT_HEADER_BYTES as usize];
    match read_exact_at(file, &mut header, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
        read => read.map_err(cannot("read", path))?,
    }
    match segment_version(&header) {
        Some(found) if found != FORMAT_VERSION => Err(ContentError::UnknownVersion {
            path: path.to_path_buf(),
            found,
        }),
        version => Ok(version.is_some()),
    }
}

/// Opens the segment at `path`. Returns `Ok(None)` if it is unsealed and no record has reached the disk, so
/// that it can be removed.
pub fn open_segment(path: PathBuf, sequence: u32, salt: u64) -> Result<Option<Found>, ContentError> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(&path)
        .map_err(cannot("open", &path))?;
    let file_bytes = file.metadata().map_err(cannot("inspect", &path))?.len();
    let mut condition = Condition {
        header_corrupt: !has_intact_header(&file, &path)?,
        ..Condition::default()
    };

    let footer = read_footer(&file, salt, file_bytes).map_err(cannot("read", &path))?;
    let (state, end, table) = if let Some((footer, table)) = footer {
        (SegmentState::Sealed(footer), footer.position, table)
    } else {
        condition.scanned = true;
        let failed = cannot("scan", &path);
        let readable = readable_records(&file, salt, file_bytes, 0).map_err(failed)?;
        let rewrite_if_intact = |layout| {
            let Some((head, chunk)) = intact_record(&file, layout, salt)? else {
                condition.torn.push(layout);
                return Ok(());
            };
            write_record(&file, layout, &head, chunk.payload())?;
            condition.rewritten_records += 1;
            Ok(())
        };
        let table = readable.table(rewrite_if_intact).map_err(failed)?;
        let Some(last) = table.entries.last() else {
            if has_written_header(&file, salt, file_bytes).map_err(failed)? {
                let action = "find a record that matches its checksum in";
                return Err(ContentError::io(action, &path, Errno::EBADMSG.into()));
            }
            return Ok(None);
        };
        (SegmentState::Open(table.clone()), last.layout().end(), table)
    };
    let mut segment = Segment::new(path, sequence, salt, state, 0);
    segment.has_torn_records = !condition.torn.is_empty();
    // This does nothing to a sealed segment. If there is no space for a footer (space is reserved, except on
    // a filesystem that cannot preallocate), the segment stays open and is sealed later.
    segment.seal(&file, end, || {
        file.sync_data()
            .map_err(|source| Stopped::because("flush", &segment.path, &source))
    })?;
    // Space that is not freed now is freed with the segment.
    if let Err(error) = punch_leftovers(&file, &table) {
        tracing::warn!(%error, path = %segment.path.display(), "cannot punch holes for discarded chunks");
    }
    Ok(Some(Found {
        segment,
        file,
        table,
        end,
        condition,
    }))
}

/// Whether every sector of the first record's header has been written. If so, no crash explains a mismatch.
fn has_written_header(file: &File, salt: u64, file_bytes: u64) -> io::Result<bool> {
    let mut page = vec![0; file_bytes.min(PAGE_BYTES) as usize];
    read_exact_at(file, &mut page, 0)?;
    let Some((header, record)) = page.split_at_mut_checked(SEGMENT_HEADER_BYTES as usize) else {
        return Ok(false);
    };
    header.fill(0);
    let claimed = RecordHeader::claimed(record, salt, SEGMENT_HEADER_BYTES);
    let head_bytes = claimed.map_or(RECORD_HEADER_BYTES, |claimed| claimed.layout.head_bytes());
    let is_written = |sector: &[u8]| sector.iter().any(|byte| *byte != 0);
    let head = page.get(..SEGMENT_HEADER_BYTES as usize + head_bytes);
    Ok(head.is_some_and(|head| head.chunks(SECTOR_BYTES).all(is_written)))
}

/// Returns the footer and its table, if the segment has an intact one.
pub fn read_footer(file: &File, salt: u64, file_bytes: u64) -> io::Result<Option<(Footer, Table)>> {
    if file_bytes < SEGMENT_HEADER_BYTES + TRAILER_BYTES as u64 {
        return Ok(None);
    }
    let mut trailer = [0; TRAILER_BYTES];
    read_exact_at(file, &mut trailer, file_bytes - TRAILER_BYTES as u64)?;
    let Some(footer) = Footer::from_trailer(&trailer, salt, file_bytes) else {
        return Ok(None);
    };
    match read_table(file, &footer) {
        Ok(table) => Ok(Some((footer, table))),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        Err(error) => Err(error),
    }
}

/// The records that a scan of a segment found.
#[derive(Default)]
pub struct Readable {
    /// The records, by position.
    pub records: Vec<RecordHeader>,
    /// Pages that could not be read; they were treated as empty.
    pub unreadable_pages: u64,
    /// The offset from which the file was not read, because too many pages before it are unreadable.
    pub gave_up_at: Option<u64>,
    /// See [`data_ranges`].
    data: Vec<Range<u64>>,
}

impl Readable {
    /// Returns the table of the records. Calls `verify` for each live one that is not known to be on disk.
    pub fn table(&self, mut verify: impl FnMut(Layout) -> io::Result<()>) -> io::Result<Table> {
        let watermark = self
            .records
            .iter()
            .map(|header| header.flushed)
            .max()
            .unwrap_or(0);
        let mut table = Table::default();
        for header in &self.records {
            // The payload of a dead record is not verified: it may be gone.
            let end = header.layout.end();
            let data = self.data.get(self.data.partition_point(|data| data.end < end));
            let has_hole = data.is_none_or(|data| data.start > header.layout.position);
            if header.mark == Mark::Live && (end > watermark || has_hole) {
                verify(header.layout)?;
            }
            table.push(Entry::new(header.id, header.layout), header.mark);
        }
        Ok(table)
    }
}

/// Scans a segment, and gives up after `unreadable_pages_max` unreadable pages. If that is 0, an unreadable
/// page is an error.
pub fn readable_records(
    file: &File,
    salt: u64,
    file_bytes: u64,
    unreadable_pages_max: u64,
) -> io::Result<Readable> {
    let mut window = Window {
        file,
        unreadable_pages: 0,
        unreadable_pages_max,
        file_bytes,
        data: data_ranges(file, file_bytes),
        position: 0,
        bytes: Vec::new(),
    };
    let mut records = Vec::new();
    let mut gave_up_at = None;
    let mut at = SEGMENT_HEADER_BYTES;
    while at + RECORD_HEADER_BYTES as u64 <= file_bytes {
        let next = window.record(at, salt).and_then(|record| match record {
            Some(header) => {
                let end = header.layout.end();
                records.push(header);
                Ok(Some(end))
            }
            None => window.next_candidate(at),
        });
        match next {
            Ok(Some(next)) => at = next,
            Ok(None) => break,
            // The records found so far are returned.
            Err(error) if unreadable_pages_max > 0 && is_medium_error(&error) => {
                gave_up_at = Some(at);
                break;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Readable {
        records,
        unreadable_pages: window.unreadable_pages,
        gave_up_at,
        data: window.data,
    })
}

/// A read-ahead window: large while records are close together, small where payloads are skipped.
struct Window<'file> {
    file: &'file File,
    unreadable_pages: u64,
    unreadable_pages_max: u64,
    file_bytes: u64,
    /// See [`data_ranges`].
    data: Vec<Range<u64>>,
    position: u64,
    bytes: Vec<u8>,
}

impl Window<'_> {
    /// Enough for the header and block CRCs of a page-aligned record.
    const LEAST_BYTES: u64 = 8 << 10;
    /// Size of the next window after one that was used up.
    const WINDOW_BYTES_MAX: u64 = 256 << 10;

    /// Fills the window. Unreadable pages become zeros; beyond the tolerated number of them, the read fails.
    fn fill(&mut self) -> io::Result<()> {
        let file = self.file;
        let bytes = &mut self.bytes;
        let at = self.position;
        let failed = match read_exact_at(file, bytes, at) {
            Err(error) if is_medium_error(&error) && self.unreadable_pages_max > 0 => error,
            result => return result,
        };
        let mut from = 0;
        while from < bytes.len() {
            let position = at + from as u64;
            let to = bytes
                .len()
                .min(from + (PAGE_BYTES - position % PAGE_BYTES) as usize);
            match read_exact_at(file, &mut bytes[from..to], position) {
                Err(error) if is_medium_error(&error) => {
                    if self.unreadable_pages >= self.unreadable_pages_max {
                        return Err(failed);
                    }
                    self.unreadable_pages += 1;
                    bytes[from..to].fill(0);
                }
                result => result?,
            }
            from = to;
        }
        Ok(())
    }

    /// Returns `length` bytes at `at`, fewer at the end of the file.
    fn at(&mut self, at: u64, length: u64) -> io::Result<&[u8]> {
        let held_end = self.position + self.bytes.len() as u64;
        let end = (at + length).min(self.file_bytes);
        if at < self.position || end > held_end {
            let close = at >= self.position && at <= held_end && !self.bytes.is_empty();
            let wanted = if close {
                Self::WINDOW_BYTES_MAX
            } else {
                Self::LEAST_BYTES
            };
            let take = wanted.max(length).min(self.file_bytes.saturating_sub(at));
            self.bytes.resize(take as usize, 0);
            self.position = at;
            if let Err(error) = self.fill() {
                // The buffer is undefined after a failed read.
                self.bytes.clear();
                return Err(error);
            }
        }
        let from = (at - self.position) as usize;
        Ok(&self.bytes[from..from + end.saturating_sub(at) as usize])
    }

    /// Reads the record header at `at`, if there is one.
    fn record(&mut self, at: u64, salt: u64) -> io::Result<Option<RecordHeader>> {
        let claimed = RecordHeader::claimed(self.at(at, RECORD_HEADER_BYTES as u64)?, salt, at);
        let Some(claimed) = claimed else {
            return Ok(None);
        };
        let head = self.at(at, claimed.layout.head_bytes() as u64)?;
        Ok(RecordHeader::decode(head, salt, at).map(|(header, _)| header))
    }

    /// Returns the next position after `at` where a record may begin: skips pages of zeros, and holes without
    /// reading them.
    fn next_candidate(&mut self, at: u64) -> io::Result<Option<u64>> {
        let next = at + UNIT_BYTES;
        let page_end = ((at / PAGE_BYTES) + 1) * PAGE_BYTES;
        if next < page_end && self.at(next, page_end - next)?.iter().any(|byte| *byte != 0) {
            return Ok(Some(next));
        }
        if page_end >= self.file_bytes {
            return Ok(None);
        }
        let data = self
            .data
            .get(self.data.partition_point(|data| data.end <= page_end));
        Ok(data.map(|data| (data.start & !(UNIT_BYTES - 1)).max(page_end)))
    }
}

/// Returns the ranges of `file` that are not holes, or the whole file if the filesystem cannot tell.
///
/// The ranges are determined before the scan. Preallocated space counts as data once it has been read or read
/// ahead, so a scan that looked for holes as it went would read to the end.
fn data_ranges(file: &File, file_bytes: u64) -> Vec<Range<u64>> {
    let mut ranges = Vec::new();
    let mut at = 0;
    loop {
        let start = lseek(file, at, Whence::SeekData);
        match start.and_then(|start| Ok((start, lseek(file, start, Whence::SeekHole)?))) {
            Ok((start, end)) if end > at => {
                ranges.push(start as u64..end as u64);
                at = end;
            }
            Err(Errno::ENXIO) => return ranges,
            _ => {
                ranges.push(at as u64..file_bytes);
                return ranges;
            }
        }
    }
}

/// Returns the bytes of a record before its payload, and its chunk; `None` if it is truncated or does not
/// match its checksums.
pub(super) fn intact_record(file: &File, layout: Layout, salt: u64) -> io::Result<Option<(Vec<u8>, Chunk)>> {
    let mut head = vec![0; (layout.payload_at() - layout.position) as usize];
    let mut payload = vec![0; layout.length as usize];
    let read = read_exact_at(file, &mut head, layout.position)
        .and_then(|()| read_exact_at(file, &mut payload, layout.payload_at()));
    match read {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let Some((header, block_crcs)) = RecordHeader::decode(&head, salt, layout.position) else {
        return Ok(None);
    };
    let chunk = Chunk::checked(header.id, header.sha256, payload.into(), block_crcs);
    Ok(chunk.ok().map(|chunk| (head, chunk)))
}
