//! The location of a chunk on disk, for clients on the same machine that read it directly.
//!
//! The chunk may be discarded or moved at any time after its location was returned, so the reader must verify the data against
//! the CRCs.

use std::path::PathBuf;

use quorumfs_proto::ChunkId;

use super::error::ContentError;
use super::store::{ContentStore, read_header};

/// Where the payload of a chunk is, and its checksums.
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

impl ContentStore {
    /// Returns the location of `id`. Verifies the record's header, but not its payload. Blocks on disk I/O.
    pub fn place(&self, id: ChunkId) -> Result<ChunkPlace, ContentError> {
        self.with_place(id, |segment, place| {
            let (header, block_crcs) = read_header(id, segment, &*self.file(segment)?, place)?;
            let path = std::path::absolute(&segment.path)
                .map_err(|source| ContentError::io("find", &segment.path, source))?;
            Ok(ChunkPlace {
                path,
                position: header.layout.payload_at(),
                length: header.layout.length,
                block_crcs,
            })
        })
    }
}
