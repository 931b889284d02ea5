//! File data: immutable, checksummed chunks, and the extents that map files onto them.

use std::ops::Range;

use bytes::Bytes;
use hex::FromHex as _;
use serde::{Deserialize, Serialize};
use sha2::Digest as _;

use crate::crc::crc32c;
use crate::error::FsError;
use crate::ids::{ChunkId, InodeNumber};
use crate::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX, FILE_BYTES_MAX};

/// The SHA-256 of a chunk (FIPS 180-4), computed once, by its writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Display)]
#[display("{}", hex::encode(_0))]
pub struct Sha256(pub [u8; 32]);

impl Sha256 {
    /// Returns the digest of `payload`.
    pub fn of(payload: &[u8]) -> Sha256 {
        match has_sha_instructions() {
            true => Sha256(sha2::Sha256::digest(payload).into()),
            false => Sha256::of_by_vectors(payload),
        }
    }

    /// Returns the digest of each of `payloads`. A CPU without instructions for SHA-256 hashes up to 16 of
    /// them in the lanes of its vector registers, in the time that it would need for two or three. They
    /// should therefore have similar lengths.
    pub fn of_each(payloads: &[&[u8]]) -> Vec<Sha256> {
        const LANES_USED_MIN: usize = 3;
        if has_sha_instructions() || payloads.len() < LANES_USED_MIN || !has_wide_vectors() {
            Sha256::of_each_in_turn(payloads)
        } else {
            Sha256::of_each_in_lanes(payloads)
        }
    }

    fn of_each_in_turn(payloads: &[&[u8]]) -> Vec<Sha256> {
        payloads.iter().map(|payload| Sha256::of(payload)).collect()
    }

    #[cfg(any(test, feature = "sha256-lanes"))]
    fn of_each_in_lanes(payloads: &[&[u8]]) -> Vec<Sha256> {
        let mut digests = vec![[0; 32]; payloads.len()];
        tape_sha256::hash_many(payloads, &mut digests);
        digests.into_iter().map(Sha256).collect()
    }

    /// Only the packages have the vector code, because optimizing it takes minutes. Unoptimized, it is fifty
    /// times slower than `of`.
    #[cfg(not(any(test, feature = "sha256-lanes")))]
    fn of_each_in_lanes(payloads: &[&[u8]]) -> Vec<Sha256> {
        Sha256::of_each_in_turn(payloads)
    }

    /// Like [`Sha256::of`], for CPUs without SHA instructions. On a 2 GHz Xeon it takes 3.7 s per GB, and
    /// `sha2` takes 6.8 s, which would add a third to the CPU time of a large write.
    fn of_by_vectors(payload: &[u8]) -> Sha256 {
        let mut digest = [0; 32];
        digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, payload).as_ref());
        Sha256(digest)
    }

    /// Parses a digest from 64 hexadecimal digits.
    pub fn from_hex(digits: &[u8]) -> Option<Sha256> {
        <[u8; 32]>::from_hex(digits).ok().map(Sha256)
    }
}

/// Whether the CPU has the SHA-256 instructions that `sha2` uses. Many server CPUs lack them.
fn has_sha_instructions() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::is_x86_feature_detected!("sha");
    #[cfg(not(target_arch = "x86_64"))]
    true
}

/// Whether the CPU has vector registers of at least eight 32-bit lanes.
fn has_wide_vectors() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::is_x86_feature_detected!("avx2");
    #[cfg(not(target_arch = "x86_64"))]
    false
}

/// Returns the CRC-32C of each 4 KiB block of `payload`; the last block may be short.
pub fn block_crcs(payload: &[u8]) -> Vec<u32> {
    payload.chunks(BLOCK_BYTES as usize).map(crc32c).collect()
}

/// Whether `block_crcs` has one CRC-32C for each block of `payload`, and each matches.
pub fn blocks_match(payload: &[u8], block_crcs: &[u32]) -> bool {
    payload.len().div_ceil(BLOCK_BYTES as usize) == block_crcs.len()
        && payload
            .chunks(BLOCK_BYTES as usize)
            .zip(block_crcs)
            .all(|(block, crc)| crc32c(block) == *crc)
}

/// An error from validating a chunk or a part of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadChunk {
    /// It has no bytes, or more than [`CHUNK_BYTES_MAX`].
    #[error("a chunk has 1 to {CHUNK_BYTES_MAX} bytes, not {0}")]
    Length(usize),
    /// A part of a chunk does not begin at a block boundary.
    #[error("a part of a chunk begins inside a block")]
    Offset,
    /// The number of CRCs differs from the number of blocks.
    #[error("the number of CRCs differs from the number of blocks of the chunk")]
    CrcCount,
    /// A block does not match its CRC.
    #[error("a block of the chunk does not match its CRC")]
    Crc,
}

/// A complete chunk: 1 to [`CHUNK_BYTES_MAX`] bytes, their SHA-256, and the CRC-32C of each block. The
/// constructors guarantee that the CRCs match. The SHA-256 comes from the chunk's writer and is not verified
/// here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    id: ChunkId,
    sha256: Sha256,
    payload: Bytes,
    block_crcs: Vec<u32>,
}

impl Chunk {
    /// Creates a chunk of `payload` and computes all checksums.
    ///
    /// # Errors
    /// [`BadChunk::Length`].
    pub fn new(id: ChunkId, payload: Bytes) -> Result<Chunk, BadChunk> {
        let sha256 = Sha256::of(&payload);
        Chunk::with_sha256(id, sha256, payload)
    }

    /// Creates a chunk of trusted bytes whose SHA-256 is known, such as the bytes inside a command.
    ///
    /// # Errors
    /// [`BadChunk::Length`].
    pub fn with_sha256(id: ChunkId, sha256: Sha256, payload: Bytes) -> Result<Chunk, BadChunk> {
        check_length(&payload)?;
        let block_crcs = block_crcs(&payload);
        Ok(Chunk {
            id,
            sha256,
            payload,
            block_crcs,
        })
    }

    /// Creates a chunk of bytes that came over a network or from a disk, and checks them against the CRCs
    /// that came with them.
    ///
    /// # Errors
    /// Any [`BadChunk`].
    pub fn checked(
        id: ChunkId,
        sha256: Sha256,
        payload: Bytes,
        block_crcs: Vec<u32>,
    ) -> Result<Chunk, BadChunk> {
        ChunkRange::checked(0, payload, block_crcs)?.into_chunk(id, sha256)
    }

    /// Returns the chunk's ID.
    pub fn id(&self) -> ChunkId {
        self.id
    }

    /// Returns the digest that the chunk's writer computed.
    pub fn sha256(&self) -> Sha256 {
        self.sha256
    }

    /// Returns the chunk's bytes.
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Returns the CRC-32C of each 4 KiB block.
    pub fn block_crcs(&self) -> &[u32] {
        &self.block_crcs
    }

    /// Returns the number of bytes.
    pub fn length(&self) -> u32 {
        self.payload.len() as u32
    }
}

/// Consecutive blocks of a chunk, verified against their CRCs on construction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkRange {
    offset: u32,
    payload: Bytes,
    block_crcs: Vec<u32>,
}

impl ChunkRange {
    /// Creates a range of the blocks `payload`, which begin at `offset` in their chunk, and checks them
    /// against the CRCs that came with them. A range may be empty.
    ///
    /// # Errors
    /// Any [`BadChunk`].
    pub fn checked(offset: u32, payload: Bytes, block_crcs: Vec<u32>) -> Result<ChunkRange, BadChunk> {
        if !offset.is_multiple_of(BLOCK_BYTES) {
            return Err(BadChunk::Offset);
        }
        if payload.len() > CHUNK_BYTES_MAX as usize {
            return Err(BadChunk::Length(payload.len()));
        }
        if payload.len().div_ceil(BLOCK_BYTES as usize) != block_crcs.len() {
            return Err(BadChunk::CrcCount);
        }
        match blocks_match(&payload, &block_crcs) {
            true => Ok(ChunkRange {
                offset,
                payload,
                block_crcs,
            }),
            false => Err(BadChunk::Crc),
        }
    }

    /// Returns the offset in the chunk; a multiple of the block size.
    pub fn offset(&self) -> u32 {
        self.offset
    }

    /// Returns the bytes.
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Returns the offset, the bytes, and the CRC-32C of each of their blocks.
    pub fn into_parts(self) -> (u32, Bytes, Vec<u32>) {
        (self.offset, self.payload, self.block_crcs)
    }

    /// Returns the bytes `offset..offset + length` of the chunk, if this range has all of them.
    pub fn exactly(&self, offset: u32, length: u32) -> Option<Bytes> {
        let begin = offset.checked_sub(self.offset)? as usize;
        let end = begin.checked_add(length as usize)?;
        (end <= self.payload.len()).then(|| self.payload.slice(begin..end))
    }

    /// Converts a range that covers a complete chunk into that chunk.
    ///
    /// # Errors
    /// [`BadChunk::Offset`] if the range does not start at 0, [`BadChunk::Length`] if it is empty.
    pub fn into_chunk(self, id: ChunkId, sha256: Sha256) -> Result<Chunk, BadChunk> {
        if self.offset != 0 {
            return Err(BadChunk::Offset);
        }
        check_length(&self.payload)?;
        Ok(Chunk {
            id,
            sha256,
            payload: self.payload,
            block_crcs: self.block_crcs,
        })
    }
}

fn check_length(payload: &Bytes) -> Result<(), BadChunk> {
    match (1..=CHUNK_BYTES_MAX as usize).contains(&payload.len()) {
        true => Ok(()),
        false => Err(BadChunk::Length(payload.len())),
    }
}

/// The location of a chunk's data when a command first references the chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkBody {
    /// On the disks of f + 1 voters, where the client put the data before it sent the command (P2).
    Stored,
    /// In the command. Each node moves the data to its chunk store when it applies the command.
    Inline(Bytes),
}

/// A chunk that a command references for the first time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewChunk {
    /// The chunk's ID; its session is the one that sends the command.
    pub id: ChunkId,
    /// Number of bytes: 1 to [`CHUNK_BYTES_MAX`].
    pub length: u32,
    /// SHA-256 of the bytes.
    pub sha256: Sha256,
    /// Where the bytes are.
    pub body: ChunkBody,
}

impl NewChunk {
    /// Checks the bounds.
    ///
    /// # Errors
    /// [`FsError::InvalidArgument`] if the length is out of bounds or differs from that of the inline bytes.
    pub fn validate(&self) -> Result<(), FsError> {
        let inline_differs =
            matches!(&self.body, ChunkBody::Inline(bytes) if bytes.len() != self.length as usize);
        if self.length == 0 || self.length > CHUNK_BYTES_MAX || inline_differs {
            return Err(FsError::InvalidArgument);
        }
        Ok(())
    }
}

/// The position in a file at which new data will be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FilePlace {
    /// The file.
    pub inode: InodeNumber,
    /// The offset of the first byte.
    pub offset: u64,
}

/// An extent: a part of a file, and the part of a chunk that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Offset in the file.
    pub file_offset: u64,
    /// Number of bytes, at least 1.
    pub length: u32,
    /// The chunk that holds the bytes.
    pub chunk: ChunkId,
    /// Offset of the bytes in the chunk.
    pub chunk_offset: u32,
}

impl Extent {
    /// Returns the end of the extent in the file (exclusive).
    pub fn file_end(&self) -> u64 {
        self.file_offset + u64::from(self.length)
    }

    /// Returns the part of the extent that is in `range` of the file.
    pub fn within(self, range: Range<u64>) -> Option<Extent> {
        let from = self.file_offset.max(range.start);
        let to = self.file_end().min(range.end);
        (from < to).then(|| Extent {
            file_offset: from,
            length: (to - from) as u32,
            chunk: self.chunk,
            chunk_offset: self.chunk_offset + (from - self.file_offset) as u32,
        })
    }

    /// Checks the bounds.
    ///
    /// # Errors
    /// [`FsError::InvalidArgument`] if the extent is empty or reaches past the largest chunk,
    /// [`FsError::FileTooLarge`] if it ends past the largest file.
    pub fn validate(&self) -> Result<(), FsError> {
        if self.length == 0
            || self
                .chunk_offset
                .checked_add(self.length)
                .is_none_or(|end| end > CHUNK_BYTES_MAX)
        {
            return Err(FsError::InvalidArgument);
        }
        if self
            .file_offset
            .checked_add(u64::from(self.length))
            .is_none_or(|end| end > FILE_BYTES_MAX)
        {
            return Err(FsError::FileTooLarge);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batched_digests_match_single_ones() {
        let bytes = Vec::from_iter((0..CHUNK_BYTES_MAX + 40).map(|at| (at % 251) as u8));
        let lengths = [30_001, 1, 55, 56, 63, 64, 65, 119, 120, CHUNK_BYTES_MAX as usize];
        for count in [0, 1, 3, 8, 9, 16, 17] {
            let payloads = Vec::from_iter((0..count).map(|at| &bytes[at..at + lengths[at % lengths.len()]]));
            let alone = payloads
                .iter()
                .map(|payload| Sha256(sha2::Sha256::digest(payload).into()));
            let alone = Vec::from_iter(alone);
            assert_eq!(Sha256::of_each(&payloads), alone);
            assert_eq!(Sha256::of_each_in_lanes(&payloads), alone);
        }
    }

    #[test]
    fn digests_do_not_depend_on_the_processor() {
        // The examples of FIPS 180-4.
        let known = [
            (
                "",
                "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
            ),
            (
                "abc",
                "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
            ),
        ];
        for (payload, digest) in known {
            assert_eq!(Sha256::of_by_vectors(payload.as_bytes()).to_string(), digest);
        }
        let payload = vec![5; 100_000];
        let other: [u8; 32] = sha2::Sha256::digest(&payload).into();
        assert_eq!(Sha256::of_by_vectors(&payload), Sha256(other));
    }

    #[test]
    fn a_digest_is_read_as_it_is_written() {
        let digest = Sha256::of(b"abc");
        // FIPS 180-4, appendix B.1.
        let digits = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(digest.to_string(), digits);
        assert_eq!(Sha256::from_hex(digits.as_bytes()), Some(digest));
        assert_eq!(Sha256::from_hex(digits.to_uppercase().as_bytes()), Some(digest));
        for wrong in [
            "",
            "ba",
            &digits[1..],
            &digits.replace("ba", "+a"),
            &digits.replace("ba", "zz"),
        ] {
            assert_eq!(Sha256::from_hex(wrong.as_bytes()), None, "{wrong:?}");
        }
    }
}
