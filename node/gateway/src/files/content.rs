//! Streams a file's data.
//!
//! A stream never mixes versions: all its bytes belong to the version in the `ETag`. The file stays open
//! during the download, so replacing, removing or appending to it has no effect. If the bytes that are yet to
//! be sent change, the stream may fail, and the response then ends short of its `Content-Length`.
//!
//! A fast client that gets one of the node's [`chunk_buffers`](super::chunk_buffers) is served whole chunks,
//! with readahead. Any other is served blocks, each fetched when it is needed: the cache would evict a chunk
//! before a slow client has read it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use async_stream::try_stream;
use bytes::Bytes;
use futures::Stream;
use quorumfs_fs::readahead::{READAHEAD_CHUNKS_MAX, ReadaheadLimits};
use quorumfs_proto::Attributes;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use tokio::time::Instant;

use super::access::{Access, OpenFile, if_present};
use super::budget::Reservation;
use super::chunk_buffers::{ChunkBuffers, Pace};
use super::error::CallError;
use super::{CACHE_BYTES, SMALL_BYTES_MAX};

const CHUNK: u64 = CHUNK_BYTES_MAX as u64;
const BLOCK: u64 = SMALL_BYTES_MAX as u64;

/// One version of an open file.
pub(crate) struct Content {
    access: Access,
    file: OpenFile,
    /// The content version; equal versions have equal bytes.
    version: u64,
    /// The memory of the download, held until the stream ends.
    _memory: Arc<Reservation>,
}

/// Bytes that may keep a whole chunk in memory, and therefore keep their buffer until they have been sent.
struct Buffered {
    bytes: Bytes,
    _buffer: Arc<Reservation>,
}

impl AsRef<[u8]> for Buffered {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Content {
    /// Prepares to read the version of `file` that has the attributes `seen`.
    pub(crate) fn new(
        access: &Access,
        file: OpenFile,
        seen: &Attributes,
        memory: Arc<Reservation>,
    ) -> Content {
        Content {
            access: access.clone(),
            file,
            version: seen.content_version,
            _memory: memory,
        }
    }

    /// Streams exactly `range`, or ends with an error.
    pub(crate) fn stream(self, range: Range<u64>) -> impl Stream<Item = anyhow::Result<Bytes>> {
        self.stream_ranges(vec![range])
    }

    /// Like [`Content::stream`], for several ranges.
    pub(crate) fn stream_ranges(self, ranges: Vec<Range<u64>>) -> impl Stream<Item = anyhow::Result<Bytes>> {
        try_stream! {
            let mut pace = Pace::Fast;
            let mut buffer = None;
            for Range { mut start, end } in ranges {
                while start < end {
                    if pace == Pace::Slow {
                        buffer = None;
                    } else if buffer.is_none() && end - start > BLOCK {
                        buffer = ChunkBuffers::DOWNLOADS.take(&self.access.caller.service.memory, pace).map(Arc::new);
                    }
                    let chunk = start..end.min((start + 1).next_multiple_of(CHUNK));
                    let mut waited = Duration::ZERO;
                    while start < chunk.end {
                        let read = match &buffer {
                            Some(buffer) => self.read_chunk(start..chunk.end, end, buffer).await,
                            None => self.read_block(start..chunk.end.min((start + 1).next_multiple_of(BLOCK))).await,
                        };
                        let read = match read {
                            Ok(bytes) => bytes.context("the file changed during the download"),
                            Err(error) => Err(anyhow!("cannot read the file: {error}")),
                        };
                        let bytes = read.inspect_err(|error| tracing::warn!(handle = self.file.handle, %error, "a download was aborted"))?;
                        start += bytes.len() as u64;
                        let offered = Instant::now();
                        yield bytes;
                        waited += offered.elapsed();
                    }
                    pace = Pace::of(chunk.end - chunk.start, waited);
                }
            }
        }
    }

    /// Reads `range`, which has at most [`SMALL_BYTES_MAX`]. Returns `None` if the version no longer exists.
    pub(crate) async fn read_block(&self, range: Range<u64>) -> Result<Option<Bytes>, CallError> {
        let read = self.read(range, ReadaheadLimits::NONE).await?;
        // A slice of a cached chunk would keep all of it in memory.
        Ok(read.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }

    /// Like [`Content::read_block`], for up to a chunk. Reads ahead up to `end`.
    async fn read_chunk(
        &self,
        range: Range<u64>,
        end: u64,
        buffer: &Arc<Reservation>,
    ) -> Result<Option<Bytes>, CallError> {
        // Divide the cache among the downloads that read ahead, so that their combined readahead fits.
        let share =
            CACHE_BYTES / CHUNK / ChunkBuffers::DOWNLOADS.in_use(&self.access.caller.service.memory) as u64;
        let ahead = ReadaheadLimits {
            // The window reaches up to one chunk further.
            chunks: (share / 2).saturating_sub(1).clamp(1, READAHEAD_CHUNKS_MAX),
            end: Some(end),
        };
        let _buffer = Arc::clone(buffer);
        let read = self.read(range, ahead).await?;
        Ok(read.map(|bytes| Bytes::from_owner(Buffered { bytes, _buffer })))
    }

    async fn read(&self, range: Range<u64>, ahead: ReadaheadLimits) -> Result<Option<Bytes>, CallError> {
        let length = range.end - range.start;
        let read = self.access.read(&self.file, self.version, range, ahead).await;
        Ok(if_present(read)?.filter(|bytes| bytes.len() as u64 == length))
    }
}
