//! One segment: a preallocated file of records. Records are appended until it is full; then it is sealed with
//! a footer.
//!
//! Invariants:
//! - Records are only appended. Only the mark of a discarded record and its state in the footer change in
//!   place.
//! - While a segment is open, its table is in memory and space for its footer is reserved in the file, so
//!   that sealing needs no new space. Sealing frees the unused part of the preallocation.
//! - `flushed` never exceeds what a successful flush covered.
//!
//! This module does not know the index or threads.
//!
//! A segment is 256 MiB by default. On a nearly full disk, it is limited to a quarter of the free space above
//! the reserve, but gets at least 4 MiB if that much is free. It is sparse if the filesystem cannot
//! preallocate. On btrfs it is preallocated in extents of 1 MiB, because btrfs frees an extent only when no
//! part of it is in use; the end, which sealing cuts off, has extents of 16 KiB.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
use nix::sys::uio::pwritev;
use parking_lot::Mutex;
use quorumfs_blocks::disk::{Disk, within_quota};
use quorumfs_proto::limits::CHUNK_BYTES_MAX;

use super::error::{ContentError, cannot};
use super::record::{
    DEAD_MARK, DEAD_STATE, Footer, Layout, PAGE_BYTES, SEGMENT_HEADER_BYTES, TRAILER_BYTES, Table,
    UNIT_BYTES, encode_segment_header,
};

/// Maximum number of records of a segment. It bounds the table that an open segment keeps in memory (25 bytes
/// each) and the bytes that a discard reads of a sealed one. This many chunks of 4 KiB fill 256 MiB.
pub const SEGMENT_RECORDS_MAX: usize = 1 << 16;

/// Preallocations are multiples of this.
pub const SEGMENT_STEP_BYTES: u64 = 64 << 10;

/// A full segment has less than one record of unused space, which sealing cuts off. If that space stayed
/// occupied, moving records to the small segments of a full disk could take more space than it frees.
const UNUSED_TAIL_BYTES: u64 = CHUNK_BYTES_MAX as u64 + SEGMENT_STEP_BYTES;

/// `flushed` of a sealed segment: the whole file.
const ALL: u64 = u64::MAX;

/// Where a segment's table is.
#[derive(Debug)]
pub enum SegmentState {
    /// The table is in memory.
    Open(Table),
    /// In the file's footer.
    Sealed(Footer),
}

/// Whether a saved index describes a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Saved {
    /// None does: the segment is new, or its modification time has changed durably since.
    No,
    /// The saved index that this process knows does not, but an earlier one may.
    Perhaps,
    /// The saved index does, as long as the file has this modification time, in nanoseconds since 1970.
    At(i64),
}

/// A segment in use.
#[derive(Debug)]
pub struct Segment {
    /// The sequence number, which identifies the segment in the index; it counts up.
    pub sequence: u32,
    /// Random number in the segment's records, which distinguishes them from other bytes.
    pub salt: u64,
    pub path: PathBuf,
    /// Locked while the table changes and while marks or the footer are written.
    pub state: Mutex<SegmentState>,
    /// Whether the table lists records that failed their check at opening. A footer would vouch for them, so
    /// sealing leaves padding behind it, which makes the next opening ignore it and scan the segment again.
    pub has_torn_records: bool,
    /// Changes only under the store's lock for discards.
    pub saved: Mutex<Saved>,
    live_records: AtomicU32,
    live_bytes: AtomicU64,
    flushed: AtomicU64,
    removed: AtomicBool,
    /// Positions of records that are marked dead and still occupy their space, in units.
    unpunched: Mutex<Vec<u32>>,
}

/// Returns the file name of a segment.
pub fn file_name(sequence: u32, salt: u64) -> String {
    format!("segment-{sequence:08x}-{salt:016x}")
}

/// Parses sequence and salt from a segment's file name.
pub fn parse_file_name(name: &str) -> Option<(u32, u64)> {
    let (sequence, salt) = name.strip_prefix("segment-")?.split_once('-')?;
    let parsed = (
        u32::from_str_radix(sequence, 16).ok()?,
        u64::from_str_radix(salt, 16).ok()?,
    );
    (file_name(parsed.0, parsed.1) == name).then_some(parsed)
}

impl Segment {
    /// Creates a segment of which `flushed` bytes are on disk; no live record is counted yet.
    pub fn new(path: PathBuf, sequence: u32, salt: u64, state: SegmentState, flushed: u64) -> Segment {
        let flushed = match &state {
            SegmentState::Open(_) => flushed,
            SegmentState::Sealed(_) => ALL,
        };
        Segment {
            sequence,
            salt,
            path,
            state: Mutex::new(state),
            has_torn_records: false,
            saved: Mutex::new(Saved::No),
            live_records: AtomicU32::new(0),
            live_bytes: AtomicU64::new(0),
            flushed: AtomicU64::new(flushed),
            removed: AtomicBool::new(false),
            unpunched: Mutex::default(),
        }
    }

    /// Creates an empty segment of `wanted` bytes, or of fewer if the disk has less space, but at least
    /// `least`. It is not durable: the caller flushes file and directory before it acknowledges anything in
    /// it.
    pub fn create(
        disk: &Disk,
        directory: &Path,
        sequence: u32,
        wanted: u64,
        least: u64,
    ) -> Result<(Segment, File, u64), ContentError> {
        let salt = rand::random();
        let path = directory.join(file_name(sequence, salt));
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(0o600);
        let file = within_quota(|| options.open(&path)).map_err(cannot("create", &path))?;
        let failed = |source| {
            // Nothing references the file yet. If it cannot be removed, the next opening of the store finds
            // it empty and removes it.
            let _ = std::fs::remove_file(&path);
            ContentError::io("preallocate", &path, source)
        };
        let capacity = preallocate(disk, &file, wanted, least).map_err(failed)?;
        within_quota(|| file.write_all_at(&encode_segment_header(sequence, salt), 0)).map_err(failed)?;
        let state = SegmentState::Open(Table::default());
        Ok((Segment::new(path, sequence, salt, state, 0), file, capacity))
    }

    pub fn add_live(&self, layout: Layout) {
        self.live_records.fetch_add(1, Ordering::AcqRel);
        self.live_bytes.fetch_add(layout.record_bytes(), Ordering::AcqRel);
    }

    /// Removes a live record from the counts.
    pub fn remove_live(&self, layout: Layout) {
        self.live_records.fetch_sub(1, Ordering::AcqRel);
        self.live_bytes.fetch_sub(layout.record_bytes(), Ordering::AcqRel);
    }

    pub fn live_records(&self) -> u32 {
        self.live_records.load(Ordering::Acquire)
    }

    /// Returns the bytes of the live records.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Acquire)
    }

    /// Returns the length of the segment without its unused preallocation.
    pub fn used_bytes(&self) -> u64 {
        match &*self.state.lock() {
            SegmentState::Open(table) => table.entries.last().map_or(0, |entry| entry.layout().end()),
            SegmentState::Sealed(footer) => footer.end(),
        }
    }

    /// Returns the position up to which records are known to be on disk.
    pub fn flushed(&self) -> u64 {
        self.flushed.load(Ordering::Acquire)
    }

    /// Records a successful flush. `end` is the position at which the segment ended when the flush began.
    pub fn set_flushed(&self, end: u64) {
        self.flushed.fetch_max(end, Ordering::AcqRel);
    }

    /// Whether the file has been unlinked.
    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::SeqCst)
    }

    /// Records that the file has been unlinked.
    pub fn set_removed(&self) {
        self.removed.store(true, Ordering::SeqCst);
    }

    /// Records that the space of the records at `positions` is to be freed later. Their marks are on disk.
    pub fn punch_later(&self, positions: &[u32]) {
        self.unpunched.lock().extend_from_slice(positions);
    }

    /// Whether any dead records are still waiting for their space to be freed.
    pub fn has_unpunched(&self) -> bool {
        !self.unpunched.lock().is_empty()
    }

    /// Returns the positions given to [`Segment::punch_later`], ascending; the caller frees their space.
    pub fn take_unpunched(&self) -> Vec<u32> {
        let mut positions = std::mem::take(&mut *self.unpunched.lock());
        positions.sort_unstable();
        positions
    }

    /// Whether the segment has its footer.
    pub fn is_sealed(&self) -> bool {
        self.footer().is_some()
    }

    /// Returns the footer of a sealed segment.
    pub fn footer(&self) -> Option<Footer> {
        match *self.state.lock() {
            SegmentState::Sealed(footer) => Some(footer),
            SegmentState::Open(_) => None,
        }
    }

    /// Flushes the segment, which ends at `end`, and seals it if its footer can be written now.
    ///
    /// The footer's trailer is written last, after the flush, and only if the flush succeeded. So a reader
    /// that finds the trailer, even in the page cache that a killed process left, knows that everything
    /// before it is on disk. If the trailer is lost, the segment is scanned. Discards in this segment wait
    /// meanwhile.
    pub fn seal<E>(
        &self,
        file: &File,
        end: u64,
        flush: impl FnOnce() -> Result<(), E>,
    ) -> Result<Sealing, E> {
        let mut state = self.state.lock();
        let SegmentState::Open(table) = &*state else {
            return Ok(Sealing::Sealed);
        };
        let (footer, bytes) = Footer::encode(end, self.salt, table);
        let (body, trailer) = bytes.split_at(bytes.len() - TRAILER_BYTES);
        let padding = if self.has_torn_records { UNIT_BYTES } else { 0 };
        let written = file
            .write_all_at(body, end)
            .and_then(|()| file.set_len(footer.end() + padding));
        flush()?;
        self.set_flushed(end);
        let sealed = written.and_then(|()| file.write_all_at(trailer, footer.end() - TRAILER_BYTES as u64));
        match sealed {
            Ok(()) => {
                *state = SegmentState::Sealed(footer);
                self.flushed.store(ALL, Ordering::Release);
                Ok(Sealing::Sealed)
            }
            // The records are intact and on disk; the next flush tries to write the footer again.
            Err(error) => {
                tracing::warn!(%error, path = %self.path.display(), "cannot write the footer of a segment; it stays open, and the next flush tries again");
                Ok(Sealing::Open)
            }
        }
    }

    /// Lists the records at `positions` (in units) as dead, in the table or the footer. Returns the new table
    /// and whether the segment is sealed. The change is not durable yet.
    pub fn list_dead(&self, file: &File, positions: &[u32]) -> Result<(Table, Sealing), ContentError> {
        let failed = cannot("mark discarded chunks in", &self.path);
        let mut state = self.state.lock();
        let (mut table, footer) = match &mut *state {
            SegmentState::Open(table) => (table.clone(), None),
            SegmentState::Sealed(footer) => (read_table(file, footer).map_err(failed)?, Some(*footer)),
        };
        for position in positions {
            let Some(index) = table.find(*position) else {
                continue;
            };
            if let Some(footer) = &footer {
                within_quota(|| file.write_all_at(&[DEAD_STATE], footer.state_at(index))).map_err(failed)?;
            }
            table.dead[index] = true;
        }
        if let SegmentState::Open(in_memory) = &mut *state {
            in_memory.dead.clone_from(&table.dead);
            return Ok((table, Sealing::Open));
        }
        Ok((table, Sealing::Sealed))
    }

    /// Marks the records at `positions` (in units) dead in their headers. The marks are not durable yet.
    pub fn mark_dead(&self, file: &File, positions: &[u32]) -> Result<(), ContentError> {
        let mark = |position: &u32| file.write_all_at(&DEAD_MARK, u64::from(*position) * UNIT_BYTES);
        let marked = within_quota(|| positions.iter().try_for_each(mark));
        marked.map_err(cannot("mark discarded chunks in", &self.path))
    }

    /// Returns the table, from memory or from the file.
    pub fn table(&self, file: &File) -> Result<Table, ContentError> {
        match &*self.state.lock() {
            SegmentState::Open(table) => Ok(table.clone()),
            SegmentState::Sealed(footer) => {
                read_table(file, footer).map_err(cannot("read the footer of", &self.path))
            }
        }
    }
}

/// Whether a segment has its footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sealing {
    /// The segment has no footer yet; the next group flush covers it.
    Open,
    /// The segment has its footer; a caller that changes it must flush it.
    Sealed,
}

/// Reads exactly `bytes` at `at`. All reads of a segment except those of single chunks use this function.
pub fn read_exact_at(file: &File, bytes: &mut [u8], at: u64) -> io::Result<()> {
    #[cfg(test)]
    super::tests::bad_sectors::check(file, at, bytes.len() as u64)?;
    file.read_exact_at(bytes, at)
}

/// Reads a sealed segment's table.
pub fn read_table(file: &File, footer: &Footer) -> io::Result<Table> {
    let mut bytes = vec![0; (footer.end() - footer.position) as usize];
    read_exact_at(file, &mut bytes, footer.position)?;
    footer
        .decode(&bytes)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "its checksum does not match"))
}

/// Writes a record without copying the payload: head, payload, and the padding up to the next record.
pub fn write_record(file: &File, layout: Layout, head: &[u8], payload: &[u8]) -> io::Result<()> {
    const ZEROS: [u8; 8] = [0; 8];
    let padding = (layout.record_bytes() as usize) - head.len() - payload.len();
    within_quota(|| write_parts(file, layout.position, &[head, payload, &ZEROS[..padding]]))
}

/// Writes `parts`, one after the other, at `at`; with one system call, unless that writes only some of the
/// bytes.
pub fn write_parts(file: &File, mut at: u64, parts: &[&[u8]]) -> io::Result<()> {
    let mut slices: Vec<IoSlice> = parts
        .iter()
        .filter(|part| !part.is_empty())
        .map(|part| IoSlice::new(part))
        .collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match pwritev(file, rest, at as i64) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                at += written as u64;
                IoSlice::advance_slices(&mut rest, written);
            }
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

/// Starts write-out of the bytes just written, so that the disk works while the next records are copied and
/// the flush has less to do. This is a hint: failures are reported by the flush.
pub fn begin_writing_out(file: &File, from: u64, bytes: u64) {
    // SAFETY: the descriptor is open for as long as `file` is borrowed, and no memory is handed over.
    unsafe {
        libc::sync_file_range(
            file.as_raw_fd(),
            from as i64,
            bytes as i64,
            libc::SYNC_FILE_RANGE_WRITE,
        );
    }
}

/// Drops the cached pages of this range, so that the next read goes to the disk. Pages not yet written stay.
/// This is a hint.
pub fn drop_cached(file: &File, from: u64, bytes: u64) {
    let _ = posix_fadvise(
        file,
        from as i64,
        bytes as i64,
        PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    );
}

/// Preallocates `file` as near to `wanted` bytes as the disk allows, at least `least`. Returns the size.
fn preallocate(disk: &Disk, file: &File, wanted: u64, least: u64) -> io::Result<u64> {
    let least = least.next_multiple_of(SEGMENT_STEP_BYTES);
    let mut size = wanted.next_multiple_of(SEGMENT_STEP_BYTES).max(least);
    loop {
        match disk.allocate_with_tail(file, size, UNUSED_TAIL_BYTES) {
            // After EDQUOT the caller chooses the size again, because only now does it know what it must
            // leave free.
            Err(error) if error.raw_os_error() == Some(libc::ENOSPC) && size > least => {
                size = (size / 2).next_multiple_of(SEGMENT_STEP_BYTES).max(least);
            }
            result => return result.map(|()| size),
        }
    }
}

/// Frees the whole pages between `from` and `to`; returns the number of bytes freed. If the filesystem cannot
/// punch holes, that is 0, and the space is freed when the segment is removed.
pub fn punch(file: &File, from: u64, to: u64) -> io::Result<u64> {
    let from = from.max(SEGMENT_HEADER_BYTES).next_multiple_of(PAGE_BYTES);
    let to = to & !(PAGE_BYTES - 1);
    if to <= from {
        return Ok(0);
    }
    let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    loop {
        match fallocate(file, mode, from as i64, (to - from) as i64) {
            Ok(()) => return Ok(to - from),
            Err(Errno::EINTR) => {}
            Err(Errno::EOPNOTSUPP) => return Ok(0),
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Punches the space that dead records of a sealed segment still occupy, which happens if a process exited
/// between marking and punching. Amounts that allocation granularity could explain are ignored. The marks are
/// flushed first.
pub fn punch_leftovers(file: &File, table: &Table) -> io::Result<()> {
    const SLACK_BYTES: u64 = 256 << 10;
    let dead: Vec<u32> = table
        .entries
        .iter()
        .zip(&table.dead)
        .filter_map(|(entry, dead)| dead.then_some(entry.position_units))
        .collect();
    if dead.is_empty() {
        return Ok(());
    }
    let metadata = file.metadata()?;
    let holes = holes(table, &dead);
    let hole_bytes: u64 = holes.iter().map(|(from, to)| to - from).sum();
    if metadata.blocks() * 512 + hole_bytes <= metadata.len() + SLACK_BYTES {
        return Ok(());
    }
    file.sync_data()?;
    for (from, to) in holes {
        punch(file, from, to)?;
    }
    Ok(())
}

/// Whether the header at `position` (in units) begins in one of `holes`, which are ascending.
pub fn is_in_hole(holes: &[(u64, u64)], position: u32) -> bool {
    let at = u64::from(position) * UNIT_BYTES;
    let hole = holes.get(holes.partition_point(|(_, to)| *to <= at));
    hole.is_some_and(|(from, _)| *from <= at)
}

/// Returns the ranges that become free when the records at `newly_dead` (ascending positions, in units) are
/// discarded. They are whole pages: a page that dead records share with a live one stays.
pub fn holes(table: &Table, newly_dead: &[u32]) -> Vec<(u64, u64)> {
    let mut holes: Vec<(u64, u64)> = Vec::new();
    for index in newly_dead.iter().filter_map(|position| table.find(*position)) {
        let layout = table.entries[index].layout();
        // The range is extended to the page boundaries if the neighbours there are dead too.
        let first_page = layout.position & !(PAGE_BYTES - 1);
        // The first page of the file has the segment's header.
        let frees_first_page = index > 0
            && first_page > 0
            && (0..index)
                .rev()
                .take_while(|before| table.entries[*before].layout().end() > first_page)
                .all(|before| table.dead[before]);
        let last_page_end = layout.end().next_multiple_of(PAGE_BYTES);
        let frees_last_page = (index + 1..table.entries.len())
            .take_while(|after| table.dead[*after])
            .any(|after| table.entries[after].layout().end() >= last_page_end);
        let from = if frees_first_page {
            first_page
        } else {
            layout.position.next_multiple_of(PAGE_BYTES)
        };
        let to = if frees_last_page {
            last_page_end
        } else {
            layout.end() & !(PAGE_BYTES - 1)
        };
        match holes.last_mut() {
            Some((_, end)) if from <= *end => *end = to.max(*end),
            _ if from < to => holes.push((from, to)),
            _ => {}
        }
    }
    holes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_parsed_as_they_are_made() {
        let name = file_name(0x2a, 0xfeed);
        assert_eq!(parse_file_name(&name), Some((0x2a, 0xfeed)));
        for other in [
            "segment-2a-feed",
            "segment-",
            "metadata.redb",
            &format!("{name}.old"),
            &name.to_uppercase(),
        ] {
            assert_eq!(parse_file_name(other), None, "{other}");
        }
    }
}
