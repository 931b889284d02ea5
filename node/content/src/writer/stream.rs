//! Writes full-size chunks to a separate segment, with direct I/O ([`DirectFile`]).
//!
//! A direct write blocks all other writes to its file. In the active segment it would delay inline chunks,
//! and with them the state machine.
//!
//! This is only an optimization: [`SegmentWriter::append`] writes any chunk that is skipped here, and reports
//! the errors.
//!
//! One write carries up to four chunks. The segment is not used if the filesystem lacks direct I/O, or has
//! too little free space for four segments.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::{Chunk, Sha256};

use super::{OpenSegment, Origin, SegmentWriter};
use crate::direct::{DirectFile, RECORDS_TOGETHER_MAX};
use crate::error::{ContentError, cannot};
use crate::record::{PAGE_BYTES, encode_segment_header};

/// The number of remembered digests: those of 4 GiB, far more than clients keep uncommitted.
const RECENT_DIGESTS_MAX: usize = 4096;

/// The digests in the headers of the latest direct writes, by segment and position, oldest first. The commit
/// of a client with a mount token asks for them, and a direct write leaves nothing in the page cache. A
/// record never changes its digest, so an entry cannot be outdated.
pub(super) type RecentDigests = VecDeque<((u32, u64), Sha256)>;

/// The lock around this value must be held to write to `Tail::stream` or to end it.
#[derive(Debug, Default)]
pub(super) struct Stream {
    /// The file of the segment for full-size chunks, opened for direct writes.
    file: Option<DirectFile>,
    /// A direct write has failed, or is not possible here.
    is_given_up: bool,
}

impl SegmentWriter {
    /// Writes those `chunks` that are full-size and not yet in the store. Does not flush.
    pub fn append_full_size<'a>(&self, chunks: impl Iterator<Item = &'a Chunk>) {
        let mut whole = Vec::from_iter(chunks.filter(|chunk| chunk.length() == CHUNK_BYTES_MAX));
        whole.sort_by_key(|chunk| chunk.id());
        whole.dedup_by_key(|chunk| chunk.id());
        whole.retain(|chunk| !self.index.contains(chunk.id()) && !self.index.is_quarantined(chunk.id()));
        let mut left = &whole[..];
        while !left.is_empty() && self.fault.check().is_ok() {
            let stream = &mut *self.stream.lock();
            if stream.is_given_up {
                return;
            }
            match self.write_together(stream, left) {
                Ok(count) => left = &left[count..],
                Err(ContentError::NoSpace) => return,
                Err(error) => {
                    tracing::info!(%error, "large files are written through the page cache: direct writes are not possible");
                    stream.is_given_up = true;
                    self.end_stream(stream);
                }
            }
        }
    }

    /// Returns the digest of the record at `position` of the segment `sequence`, if it is remembered.
    pub fn recent_digest(&self, sequence: u32, position: u64) -> Option<Sha256> {
        let recent = self.recent_digests.lock();
        let found = recent.iter().rfind(|(place, _)| *place == (sequence, position));
        found.map(|(_, sha256)| *sha256)
    }

    /// Marks the segment for full-size chunks for sealing, which frees its unused space. Returns whether
    /// there was such a segment.
    pub(super) fn end_stream(&self, stream: &mut Stream) -> bool {
        stream.file = None;
        let tail = &mut *self.tail.lock();
        tail.stream.take().map(|ended| tail.full.push(ended)).is_some()
    }

    /// Writes a prefix of `chunks` with one system call, and returns the number of chunks written.
    fn write_together(&self, stream: &mut Stream, chunks: &[&Chunk]) -> Result<usize, ContentError> {
        let (mut open, file) = self.stream_with_space(stream)?;
        let from = open.end;
        let mut records = Vec::new();
        for chunk in chunks.iter().take(RECORDS_TOGETHER_MAX) {
            if open.fits(CHUNK_BYTES_MAX) {
                let (layout, head) = open.next_record(chunk);
                open.end = layout.end();
                open.records += 1;
                records.push((chunk, layout, head));
            }
        }
        // The first record shares its page with the header of the segment.
        let header = encode_segment_header(open.segment.sequence, open.segment.salt);
        let before = &header[..(from % PAGE_BYTES) as usize];
        let parts = records
            .iter()
            .flat_map(|(chunk, _, head)| [&head[..], chunk.payload()]);
        {
            // Block discard marks during the direct write: a mark would dirty a cached page, which the kernel
            // could then not invalidate.
            let _no_marks = open.segment.state.lock();
            file.write(from - before.len() as u64, std::iter::once(before).chain(parts))
                .map_err(cannot("append to", &open.segment.path))?;
        }
        let mut tail = self.tail.lock();
        let open = tail
            .stream
            .as_mut()
            .expect("it ends under the lock of the stream");
        for (chunk, layout, _) in &records {
            let mut recent = self.recent_digests.lock();
            if recent.len() == RECENT_DIGESTS_MAX {
                recent.pop_front();
            }
            recent.push_back(((open.segment.sequence, layout.position), chunk.sha256()));
            let entry = open.add(chunk, *layout);
            // Another thread may have appended the chunk meanwhile. The next startup then drops one of the
            // two records.
            if !self.index.contains(chunk.id()) {
                self.index.insert(&open.segment, &entry);
            }
        }
        self.changes.fetch_add(1, Ordering::AcqRel);
        Ok(records.len())
    }

    /// Returns the segment for the next full-size chunk, and its file.
    ///
    /// # Errors
    /// [`ContentError::NoSpace`] also if the disk is too short of space for two open segments.
    fn stream_with_space<'a>(
        &self,
        stream: &'a mut Stream,
    ) -> Result<(OpenSegment, &'a mut DirectFile), ContentError> {
        let present = self.tail.lock().stream.clone();
        let open = match present.filter(|open| open.fits(CHUNK_BYTES_MAX)) {
            Some(open) => open,
            None => {
                self.end_stream(stream);
                if self.is_short_of_space()? {
                    return Err(ContentError::NoSpace);
                }
                let tail = &mut *self.tail.lock();
                let open = self.next_segment(tail, CHUNK_BYTES_MAX, Origin::New)?;
                tail.stream.insert(open).clone()
            }
        };
        let path = &open.segment.path;
        let file = match stream.file.take() {
            Some(file) => file,
            None => DirectFile::open(path).map_err(cannot("open", path))?,
        };
        Ok((open, stream.file.insert(file)))
    }
}
