//! The file `index`, a copy of the index for the sealed segments, which spares a start from reading their
//! footers. It is derived data: a segment that it does not describe is read, and so are all if it is corrupt
//! or has another version. `node/docs/internals/formats.md` has the format.
//!
//! Invariants:
//! - The file describes a segment only while that has the recorded name, length and modification time. A copy
//!   from any earlier time is therefore as safe as the newest.
//! - Before a record of a described segment is marked dead, a new modification time is on disk.
//! - Only sealed segments are described, whose records and table are on disk.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::{Buf as _, BufMut as _};
use quorumfs_blocks::disk::within_quota;
use quorumfs_proto::crc::crc32c_append;
use quorumfs_proto::{ChunkId, SessionId};

use super::error::{ContentError, cannot};
use super::index::Index;
use super::places::{decode, encode};
use super::record::Footer;
use super::segment::{Saved, Segment, SegmentState};
use super::writer::SegmentWriter;

const FILE: &str = "index";
const DRAFT: &str = "index.new";
/// The contents of the first frame, with the version.
const HEADER: &[u8] = b"QFSindex1";
/// The number of segments or chunks in a frame.
const FRAME_ROWS: usize = 4096;
const FRAME_BYTES_MAX: usize = 1 << 20;
const SEGMENT_ROW_BYTES: usize = 32;
/// The ID that is predicted for the first chunk of a frame.
const FIRST: ChunkId = ChunkId {
    session: SessionId(0),
    counter: 0,
};
/// The index is saved when it lacks this many sealed segments, and at least one in `UNSAVED_PART`. A hard
/// disk reads a hundred footers per second, and a full one of 16 TB has 60,000.
const UNSAVED_MIN: usize = 256;
const UNSAVED_PART: usize = 64;
/// A change of a file within a tick of its filesystem's clock may leave its modification time as it was.
const CLOCK_TICK_MAX: Duration = Duration::from_secs(2);

/// A segment's sequence, salt and path.
pub type Listed = (u32, u64, PathBuf);

/// Frames of a length, a payload and a CRC-32C. Each checksum continues the previous one, so that frames
/// cannot be dropped or mixed. An empty frame ends a list.
struct Frames<Stream> {
    stream: Stream,
    crc: u32,
}

impl<Stream: Write> Frames<Stream> {
    fn write(&mut self, payload: &[u8]) -> io::Result<()> {
        self.crc = crc32c_append(self.crc, payload);
        let length = payload.len() as u32;
        self.stream
            .write_all(&[&length.to_le_bytes()[..], payload, &self.crc.to_le_bytes()].concat())
    }
}

impl<Stream: Read> Frames<Stream> {
    /// Returns `None` at the end of a list.
    fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut number = [0; 4];
        self.stream.read_exact(&mut number)?;
        let mut payload = vec![0; FRAME_BYTES_MAX.min(u32::from_le_bytes(number) as usize)];
        self.stream.read_exact(&mut payload)?;
        self.stream.read_exact(&mut number)?;
        self.crc = crc32c_append(self.crc, &payload);
        if number != self.crc.to_le_bytes() {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "its checksum does not match",
            ));
        }
        Ok(Some(payload).filter(|payload| !payload.is_empty()))
    }
}

fn modified_ns(found: &fs::Metadata) -> i64 {
    found
        .mtime()
        .wrapping_mul(1_000_000_000)
        .wrapping_add(found.mtime_nsec())
}

/// Opens the saved index, and returns an index with those of the `listed` segments that it describes.
fn read_segments(
    directory: &Path,
    listed: &[Listed],
    steps: &AtomicU64,
) -> io::Result<(Index, Frames<BufReader<File>>)> {
    let stream = BufReader::new(File::open(directory.join(FILE))?);
    let mut frames = Frames { stream, crc: 0 };
    if frames.read()?.as_deref() != Some(HEADER) {
        return Err(io::Error::new(ErrorKind::InvalidData, "it has another version"));
    }
    let index = Index::default();
    while let Some(frame) = frames.read()? {
        for row in frame.as_chunks::<SEGMENT_ROW_BYTES>().0 {
            let mut row = &row[..];
            let name = (row.get_u32_le(), row.get_u64_le());
            let saved_ns = row.get_i64_le();
            let footer = Footer {
                position: row.get_u64_le(),
                count: row.get_u32_le(),
            };
            let Ok(at) = listed.binary_search_by_key(&name, |(sequence, salt, _)| (*sequence, *salt)) else {
                continue;
            };
            let (sequence, salt, path) = &listed[at];
            steps.fetch_add(1, Ordering::Relaxed);
            if fs::metadata(path)
                .is_ok_and(|found| (found.len(), modified_ns(&found)) == (footer.end(), saved_ns))
            {
                let segment = Segment::new(path.clone(), *sequence, *salt, SegmentState::Sealed(footer), 0);
                *segment.saved.lock() = Saved::At(saved_ns);
                index.add_segment(Arc::new(segment));
            }
        }
    }
    Ok((index, frames))
}

fn sequences_of(index: &Index) -> HashSet<u32> {
    index.segments().iter().map(|segment| segment.sequence).collect()
}

/// Returns an index of the `listed` segments that the saved one describes, and leaves only the others in the
/// list. Increases `steps` as it makes progress.
pub fn load(directory: &Path, listed: &mut Vec<Listed>, steps: &AtomicU64) -> Index {
    // A crash may have left it.
    let _ = fs::remove_file(directory.join(DRAFT));
    let loaded = read_segments(directory, listed, steps).and_then(|(index, mut frames)| {
        let described = sequences_of(&index);
        while let Some(frame) = frames.read()? {
            steps.fetch_add(1, Ordering::Relaxed);
            let rows = decode(FIRST, &frame).filter(|(_, place)| described.contains(&place.segment));
            index.add_found(rows.collect());
        }
        Ok((index, described))
    });
    let (index, described) = loaded.unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            tracing::warn!(%error, path = %directory.join(FILE).display(), "cannot use the saved index, so all segments are read");
        }
        Default::default()
    });
    listed.retain(|(sequence, ..)| !described.contains(sequence));
    index
}

/// Whether so many segments could be added to the saved index that a start would take noticeably longer.
pub fn is_outdated(index: &Index) -> bool {
    let segments = index.segments();
    let unsaved = segments
        .iter()
        .filter(|segment| !matches!(*segment.saved.lock(), Saved::At(_)));
    unsaved.filter(|segment| may_describe(index, segment)).count()
        >= UNSAVED_MIN.max(segments.len() / UNSAVED_PART)
}

/// A start checks quarantined records again, and frees the space that dead ones still occupy.
fn may_describe(index: &Index, segment: &Segment) -> bool {
    segment.is_sealed()
        && !segment.has_torn_records
        && !segment.has_unpunched()
        && !index.has_quarantined(segment)
}

/// Replaces the saved index. The caller holds the lock for discards. Blocks.
pub fn save(writer: &SegmentWriter) -> Result<(), ContentError> {
    let SegmentWriter { directory, index, .. } = writer;
    let mut segments = index.segments();
    segments.retain(|segment| may_describe(index, segment));
    let draft = directory.join(DRAFT);
    let written = within_quota(|| {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&draft)?;
        let stamps = write(writer, &segments, &file)?;
        file.sync_data()?;
        fs::rename(&draft, directory.join(FILE))?;
        Ok(stamps)
    });
    let stamps = written
        .inspect_err(|_| drop(fs::remove_file(&draft)))
        .map_err(cannot("write", &draft))?;
    for segment in &segments {
        if let Some(saved_ns) = stamps.get(&segment.sequence) {
            *segment.saved.lock() = Saved::At(*saved_ns);
        }
    }
    Ok(writer.flush_directory()?)
}

/// Returns the modification times of the segments that it has described.
fn write(writer: &SegmentWriter, segments: &[Arc<Segment>], file: &File) -> io::Result<HashMap<u32, i64>> {
    let stream = BufWriter::new(file);
    let mut frames = Frames { stream, crc: 0 };
    frames.write(HEADER)?;
    let mut stamps = HashMap::new();
    let mut rows = Vec::new();
    for segment in segments {
        writer.fault.count_step();
        if let (Some(footer), Some(saved_ns)) = (segment.footer(), settled_time_ns(segment)) {
            stamps.insert(segment.sequence, saved_ns);
            rows.put_u32_le(segment.sequence);
            rows.put_u64_le(segment.salt);
            rows.put_i64_le(saved_ns);
            rows.put_u64_le(footer.position);
            rows.put_u32_le(footer.count);
        }
    }
    for part in rows.chunks(FRAME_ROWS * SEGMENT_ROW_BYTES) {
        frames.write(part)?;
    }
    frames.write(&[])?;
    let mut after = None;
    loop {
        let mut chunks = writer.index.rows_after(after, FRAME_ROWS);
        let Some(&(last, _)) = chunks.last() else {
            break;
        };
        after = Some(last);
        writer.fault.count_step();
        chunks.retain(|(_, place)| stamps.contains_key(&place.segment));
        rows.clear();
        encode(FIRST, &chunks, &mut rows);
        if !rows.is_empty() {
            frames.write(&rows)?;
        }
    }
    frames.write(&[])?;
    frames.stream.flush()?;
    Ok(stamps)
}

/// Returns the modification time of `segment`, unless a change now could have the same.
fn settled_time_ns(segment: &Segment) -> Option<i64> {
    if let Saved::At(saved_ns) = *segment.saved.lock() {
        return Some(saved_ns);
    }
    let found = fs::metadata(&segment.path).ok()?;
    let distance = found
        .modified()
        .ok()?
        .elapsed()
        .unwrap_or_else(|ahead| ahead.duration());
    (distance > CLOCK_TICK_MAX).then(|| modified_ns(&found))
}

/// Makes sure that no saved index describes `segment`, even after a power failure. fdatasync(2) would make
/// the dead marks durable, but not their modification time.
pub fn invalidate(writer: &SegmentWriter, segment: &Segment, file: &File) -> Result<(), ContentError> {
    if *segment.saved.lock() == Saved::No {
        return Ok(());
    }
    if within_quota(|| file.set_modified(SystemTime::now())).is_ok() {
        writer.fault.flush_with_times(file, &segment.path)?;
    } else {
        remove(&writer.directory)?;
        writer.flush_directory()?;
        for other in writer.index.segments() {
            *other.saved.lock() = Saved::Perhaps;
        }
    }
    *segment.saved.lock() = Saved::No;
    Ok(())
}

/// Removes the saved index, if there is one. That is not durable yet.
pub fn remove(directory: &Path) -> Result<(), ContentError> {
    let path = directory.join(FILE);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(ContentError::io("remove", &path, error)),
        _ => Ok(()),
    }
}
