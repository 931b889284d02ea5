//! The digests of local files: one of all data for the manifest, and one per block for a comparison with the
//! cluster.
//!
//! A file's digest is its SHA-256, unless it has an aligned MiB of zeros. Such blocks count by their position
//! instead, so that a sparse file of terabytes takes no longer than its data. Either way, the digest depends
//! only on the bytes, not on which of them are holes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use quorumfs_api::transfer::{BLOCK_BYTES, Has};
use ring::digest::{Context, SHA256};

use super::local::{data_from, is_zero};

pub(super) type Digest = [u8; 32];

const UNIT_BYTES: u64 = 1 << 20;
/// Blocks grow with a file's data to stay below this number.
const BLOCKS_USUAL: u64 = 128 << 10;
/// The maximum number of blocks in a request. Data beyond them, after 2 TiB, is fetched again.
const BLOCKS_MAX: usize = 512 << 10;

/// Computes a file's digest from its pieces. Gaps are zeros.
pub(super) struct Hasher {
    data: Context,
    /// The numbers of the units in `data`, which matter only if some are missing.
    numbers: Context,
    hashed_units: u64,
    /// The number of the current unit, and its bytes so far.
    number: u64,
    unit: Vec<u8>,
}

impl Hasher {
    pub(super) fn new() -> Hasher {
        Hasher {
            data: Context::new(&SHA256),
            numbers: Context::new(&SHA256),
            hashed_units: 0,
            number: 0,
            unit: Vec::new(),
        }
    }

    /// Adds `bytes`, which must not begin before the end of the previous piece.
    pub(super) fn add(&mut self, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            self.skip_to(offset);
            let (part, rest) = bytes.split_at(bytes.len().min(UNIT_BYTES as usize - self.unit.len()));
            self.unit.extend_from_slice(part);
            offset += part.len() as u64;
            bytes = rest;
        }
    }

    fn skip_to(&mut self, offset: u64) {
        if offset / UNIT_BYTES > self.number {
            if !is_zero(&self.unit) {
                self.unit.resize(UNIT_BYTES as usize, 0);
                self.data.update(&self.unit);
                self.numbers.update(&self.number.to_le_bytes());
                self.hashed_units += 1;
            }
            self.unit.clear();
            self.number = offset / UNIT_BYTES;
        }
        self.unit.resize((offset % UNIT_BYTES) as usize, 0);
    }

    pub(super) fn finish(mut self, size: u64) -> Digest {
        self.skip_to(size);
        self.data.update(&self.unit);
        if self.hashed_units < self.number {
            self.numbers.update(&size.to_le_bytes());
            self.data.update(self.numbers.finish().as_ref());
        }
        self.data.finish().as_ref().as_chunks().0[0]
    }
}

/// Calls `visit` with the offset and the bytes of each block that is not entirely a hole, and returns the
/// file's digest.
fn scan(
    file: &File,
    block_bytes: u64,
    mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<Digest> {
    let size = file.metadata()?.len();
    let mut hasher = Hasher::new();
    let mut block = vec![0; size.min(block_bytes) as usize];
    let mut offset = 0;
    while offset < size
        && let Some(data) = data_from(file, offset)?
    {
        offset = data.start - data.start % block_bytes;
        while offset < data.end.min(size) {
            let block = &mut block[..(size - offset).min(block_bytes) as usize];
            file.read_exact_at(block, offset)?;
            hasher.add(offset, block);
            visit(offset, block)?;
            offset += block_bytes;
        }
    }
    Ok(hasher.finish(size))
}

pub(super) fn of_file(file: &File) -> io::Result<Digest> {
    while_reading(file, |_, _| Ok(()))
}

/// Returns the digest of `file`, and passes its data to `visit`, with the offsets. Holes may be left out.
pub(super) fn while_reading(
    file: &File,
    visit: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<Digest> {
    scan(file, UNIT_BYTES, visit)
}

/// The contents of a file, as a node needs them for a comparison.
pub(super) struct Blocks {
    pub(super) has: Has,
    pub(super) digest: Digest,
    /// The offset from which `has` omits blocks, if there are too many.
    pub(super) omitted_from: Option<u64>,
}

pub(super) fn blocks_of(file: &File) -> io::Result<Blocks> {
    use std::os::unix::fs::MetadataExt as _;

    let block_bytes = (file.metadata()?.blocks() * 512 / BLOCKS_USUAL).next_power_of_two();
    let block_bytes = block_bytes.clamp(*BLOCK_BYTES.start(), *BLOCK_BYTES.end());
    let mut digests = Vec::new();
    let mut omitted_from = None;
    let digest = scan(file, block_bytes, |offset, block| {
        if digests.len() == BLOCKS_MAX {
            omitted_from.get_or_insert(offset);
        } else if !is_zero(block) {
            let digest = ring::digest::digest(&SHA256, block);
            digests.push((offset / block_bytes, digest.as_ref().as_chunks().0[0]));
        }
        Ok(())
    })?;
    Ok(Blocks {
        has: Has::Blocks { block_bytes, digests },
        digest,
        omitted_from,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(size: u64, pieces: &[(u64, &[u8])]) -> Digest {
        let file = tempfile::tempfile().unwrap();
        let mut hasher = Hasher::new();
        file.set_len(size).unwrap();
        for (offset, bytes) in pieces {
            file.write_all_at(bytes, *offset).unwrap();
            hasher.add(*offset, bytes);
        }
        let digest = hasher.finish(size);
        assert_eq!(of_file(&file).unwrap(), digest);
        digest
    }

    #[test]
    fn dense_file_has_its_sha256() {
        for size in [0, 1, 1 << 20, (2 << 20) + 5] {
            let bytes = vec![7; size];
            let expected = ring::digest::digest(&SHA256, &bytes);
            assert_eq!(digest(size as u64, &[(0, &bytes)]), expected.as_ref());
        }
    }

    #[test]
    fn holes_count_as_zeros() {
        let sparse = digest(1 << 40, &[(5 << 20, b"x")]);
        assert_eq!(
            sparse,
            digest(1 << 40, &[(7, &vec![0; 3 << 20]), (5 << 20, b"x")])
        );
        assert_ne!(sparse, digest(1 << 40, &[(6 << 20, b"x")]));
        assert_ne!(sparse, digest(1 << 39, &[(5 << 20, b"x")]));
    }
}
