//! Reads one record from its segment, and verifies what it returns against the record's header and CRCs.
//!
//! This module does not know the index, and caches nothing.

use std::fs::File;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use quorumfs_proto::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX};
use quorumfs_proto::{ChunkId, ChunkRange, Sha256};
use quorumfs_runtime::file_reads::{Source, read_from};

use super::direct;
use super::elevator::{Position, Turn};
use super::error::ContentError;
use super::places::RecordLocation;
use super::record::{Layout, RecordHeader};
use super::segment::Segment;

/// The digest that the writer of a chunk computed, and some of its blocks.
pub type Blocks = (Sha256, ChunkRange);

/// A record that the index lists.
#[derive(Clone, Copy)]
pub struct Record<'a> {
    pub id: ChunkId,
    pub segment: &'a Segment,
    pub layout: Layout,
}

/// Returns the record of `id` that the index has at `place`.
pub fn record_at(id: ChunkId, segment: &Segment, place: RecordLocation) -> Record<'_> {
    let layout = place.layout();
    Record { id, segment, layout }
}

impl Record<'_> {
    /// Returns the blocks that contain a range, through the page cache.
    pub fn read(self, source: Source, file: &File, offset: u32, length: u32) -> Result<Blocks, ContentError> {
        let blocks = self.blocks_of(offset, length)?;
        let at = self.layout.payload_at() + u64::from(blocks.start);
        // The payload comes first, because it is the more likely to miss the page cache.
        let payload = read_from(source, file, at, blocks.len()).map_err(|error| self.failure(error))?;
        let (header, crcs) = self.read_header(source, file)?;
        self.verified(header, crcs, blocks, payload.into())
    }

    pub fn position(self) -> Position {
        (self.segment.sequence, self.layout.position)
    }

    /// Whether a read of `length` bytes should bypass the page cache, as the write of the record did.
    pub fn suits_direct_read(self, length: u32) -> bool {
        self.layout.length == CHUNK_BYTES_MAX && length > CHUNK_BYTES_MAX / 2
    }

    /// Like [`Record::read`], but bypasses the page cache. Returns `None` if that is not possible. `turn`
    /// is held until the data has arrived.
    pub fn read_directly(
        self,
        offset: u32,
        length: u32,
        turn: Turn<'_>,
    ) -> Result<Option<Blocks>, ContentError> {
        let blocks = self.blocks_of(offset, length)?;
        let (head, payload) = match direct::read_record(&self.segment.path, self.layout) {
            // The caller's read through the open file tells whether a missing file is a fault.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::InvalidInput | io::ErrorKind::NotFound
                ) =>
            {
                return Ok(None);
            }
            read => read.map_err(|error| self.failure(error))?,
        };
        drop(turn);
        let payload = payload.slice(blocks.start as usize..blocks.end as usize);
        let (header, crcs) = self.decode(&head)?;
        self.verified(header, crcs, blocks, payload).map(Some)
    }

    /// Returns the header, and the CRCs of all blocks. The mark is ignored: a power failure during a discard
    /// may keep the dead mark, but not the change of the footer, and the chunk reappears.
    pub fn read_header(self, source: Source, file: &File) -> Result<(RecordHeader, Vec<u32>), ContentError> {
        let head = read_from(source, file, self.layout.position, self.layout.head_bytes());
        self.decode(&head.map_err(|error| self.failure(error))?)
    }

    /// Widens a range of the payload to whole blocks.
    fn blocks_of(self, offset: u32, length: u32) -> Result<Range<u32>, ContentError> {
        let Record { id, layout, .. } = self;
        let held = layout.length;
        if offset >= held {
            return Err(ContentError::OutOfRange { id, offset, held });
        }
        let end = offset.saturating_add(length).min(held);
        Ok(offset - offset % BLOCK_BYTES..end.next_multiple_of(BLOCK_BYTES).min(held))
    }

    fn decode(self, head: &[u8]) -> Result<(RecordHeader, Vec<u32>), ContentError> {
        RecordHeader::decode(head, self.segment.salt, self.layout.position)
            .filter(|(header, _)| header.id == self.id && header.layout == self.layout)
            .ok_or(self.corrupt("its header does not match its checksum"))
    }

    fn verified(
        self,
        header: RecordHeader,
        mut crcs: Vec<u32>,
        blocks: Range<u32>,
        payload: Bytes,
    ) -> Result<Blocks, ContentError> {
        crcs.truncate(blocks.end.div_ceil(BLOCK_BYTES) as usize);
        crcs.drain(..(blocks.start / BLOCK_BYTES) as usize);
        let range = ChunkRange::checked(blocks.start, payload, crcs);
        let range = range.map_err(|_| self.corrupt("a block does not match its checksum"))?;
        Ok((header.sha256, range))
    }

    fn failure(self, error: io::Error) -> ContentError {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => self.corrupt("its segment is truncated"),
            _ => ContentError::io("read", &self.segment.path, error),
        }
    }

    pub fn corrupt(self, what: &'static str) -> ContentError {
        ContentError::Corrupt { id: self.id, what }
    }
}
