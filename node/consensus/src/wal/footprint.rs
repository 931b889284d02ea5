//! Estimates the memory of a log entry, which for a small entry is much more than its size on disk.

use quorumfs_proto::{Extent, NewChunk, Operation};

use crate::types::{Entry, command_of};

/// Average overhead of the allocator for each allocation: its header and the rounding.
const ALLOCATION_BYTES: usize = 16;
/// Size of the two reference counts in the entry's `Arc`.
const COUNTS_BYTES: usize = 2 * size_of::<usize>();

/// Returns the approximate memory of `entry`, whose encoded size is `encoded_bytes`: names and data, which
/// have their encoded size, and the structures around them.
pub fn resident_bytes(entry: &Entry, encoded_bytes: u32) -> u64 {
    let own = size_of::<Entry>() + COUNTS_BYTES + ALLOCATION_BYTES;
    let parts = match command_of(entry) {
        Some(command) => {
            let extents: usize = command
                .operations
                .iter()
                .map(|operation| operation.extents().len())
                .sum();
            // A list of operations, a list of chunks, and in each of them a name, a payload or a list of
            // extents.
            command.operations.len() * (size_of::<Operation>() + ALLOCATION_BYTES)
                + command.chunks.len() * (size_of::<NewChunk>() + ALLOCATION_BYTES)
                + extents * size_of::<Extent>()
                + 2 * ALLOCATION_BYTES
        }
        None => ALLOCATION_BYTES,
    };
    u64::from(encoded_bytes) + (own + parts) as u64
}
