//! Gathers the data of a *chunk span*, an aligned MiB of a file, that is scattered over many chunks.
//!
//! After random writes, a chunk span has a few blocks in each of up to hundreds of chunks. A sequential
//! reader that fetched these chunks whole would mostly get overwritten data, or data that is evicted before
//! it is needed. So only the used parts are fetched.
//!
//! Invariant: a gathered chunk span serves only readers whose extents equal its own, so it is never stale.
//! This module does no I/O.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use quorumfs_client::ChunkPart;
use quorumfs_proto::Extent;
use quorumfs_proto::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX};

/// The alignment of full chunks in a file.
pub const CHUNK_SPAN_BYTES: u64 = CHUNK_BYTES_MAX as u64;

/// A chunk span is scattered if its chunks contain more than this many bytes that its extents do not use.
const WASTED_BYTES_MAX: u64 = CHUNK_SPAN_BYTES / 4;

/// Returns the chunk spans that overlap `range`.
pub fn chunk_spans(range: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<> {
    (range.start / CHUNK_SPAN_BYTES..range.end.div_ceil(CHUNK_SPAN_BYTES))
        .map(|number| number * CHUNK_SPAN_BYTES..(number + 1) * CHUNK_SPAN_BYTES)
}

/// Whether it is wasteful to fetch whole chunks for a range. `extents` pairs each extent of the range with
/// the offset up to which the file uses that extent's chunk.
pub fn is_scattered(extents: &[(Extent, u32)]) -> bool {
    let mut extents = extents.to_vec();
    extents.sort_unstable_by_key(|(extent, _)| extent.chunk);
    let wasted = extents.chunk_by(|a, b| a.0.chunk == b.0.chunk).map(|of_chunk| {
        // These lengths include bytes next to the range, which the reader needs as well.
        let used: u64 = of_chunk.iter().map(|(extent, _)| u64::from(extent.length)).sum();
        u64::from(of_chunk[0].1).saturating_sub(used)
    });
    extents.len() > 1 && wasted.sum::<u64>() > WASTED_BYTES_MAX
}

/// Returns the total size of the chunks of `extents`. A chunk's span runs from its first used byte to its
/// last; the result is `None` if more than a third of all spans together is unused. Unless `is_whole_file`,
/// each chunk counts as full size, because other extents may use the rest of it.
pub fn dense_chunk_bytes(extents: &[Extent], is_whole_file: bool) -> Option<u64> {
    let (mut used, mut spanned, mut total) = (0, 0, 0);
    for of_chunk in parts_of(extents, |_| true).chunk_by(|a, b| a.chunk == b.chunk) {
        let (first, last) = (of_chunk.first()?, of_chunk.last()?);
        used += of_chunk.iter().map(|part| u64::from(part.length)).sum::<u64>();
        spanned += u64::from(last.offset + last.length - first.offset);
        total += if is_whole_file {
            u64::from(last.offset + last.length)
        } else {
            CHUNK_SPAN_BYTES
        };
    }
    (3 * used >= 2 * spanned).then_some(total)
}

/// Returns the ranges of chunks that contain `extents`, sorted. Ranges that are less than a block apart are
/// joined, if `may_read` accepts the result.
pub fn parts_of(extents: &[Extent], may_read: impl Fn(ChunkPart) -> bool) -> Vec<ChunkPart> {
    let mut parts = Vec::from_iter(extents.iter().map(|extent| ChunkPart {
        chunk: extent.chunk,
        offset: extent.chunk_offset,
        length: extent.length,
    }));
    parts.sort_unstable_by_key(|part| (part.chunk, part.offset, part.length));
    parts.dedup_by(|next, part| {
        if next.chunk != part.chunk || next.offset >= part.offset + part.length + BLOCK_BYTES {
            return false;
        }
        let length = part.length.max(next.offset + next.length - part.offset);
        let joins = may_read(ChunkPart { length, ..*part });
        if joins {
            part.length = length;
        }
        joins
    });
    parts
}

/// The data of consecutive extents, in the order of the file.
#[derive(Debug)]
pub struct Gathered {
    extents: Vec<Extent>,
    /// From the start of the first extent to the end of the last, with zeros for holes.
    bytes: Bytes,
}

impl Gathered {
    /// Assembles `extents` from the bytes that `kept` returns, and from the [`parts_of`] the other extents.
    pub fn new(
        extents: Vec<Extent>,
        kept: impl Fn(&Extent) -> Option<Bytes>,
        mut parts: Vec<(ChunkPart, Bytes)>,
    ) -> Gathered {
        // Of several parts with the same start, the last one is used, so it must be the longest.
        parts.sort_by_key(|(part, _)| (part.chunk, part.offset, part.length));
        let start = extents.first().map_or(0, |first| first.file_offset);
        let end = extents.last().map_or(0, Extent::file_end);
        let mut bytes = BytesMut::with_capacity((end - start) as usize);
        for extent in &extents {
            bytes.resize((extent.file_offset - start) as usize, 0);
            if let Some(data) = kept(extent) {
                bytes.extend_from_slice(&data);
                continue;
            }
            let after = parts.partition_point(|(part, _)| {
                (part.chunk, part.offset) <= (extent.chunk, extent.chunk_offset)
            });
            let (part, data) = &parts[after - 1];
            bytes.extend_from_slice(
                &data[(extent.chunk_offset - part.offset) as usize..][..extent.length as usize],
            );
        }
        Gathered {
            extents,
            bytes: bytes.freeze(),
        }
    }

    /// Returns the bytes from the first of `wanted` to the last, if that range was gathered from exactly
    /// these extents.
    pub fn slice(&self, wanted: &[Extent]) -> Option<Bytes> {
        let range = wanted.first()?.file_offset..wanted.last()?.file_end();
        let from = self
            .extents
            .partition_point(|extent| extent.file_end() <= range.start);
        let own = self.extents[from..]
            .iter()
            .map_while(|extent| extent.within(range.clone()));
        let start = self.extents.first()?.file_offset;
        own.eq(wanted.iter().copied()).then(|| {
            self.bytes
                .slice((range.start - start) as usize..(range.end - start) as usize)
        })
    }

    pub fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.extents[..])
    }
}
