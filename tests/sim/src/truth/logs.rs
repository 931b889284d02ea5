//! Finds the inline data in a file of the Raft log that would survive a power failure at this moment.
//!
//! It follows the batches as `node/docs/internals/formats.md` describes them, and recognizes the data by its
//! bytes.

use quorumfs_machines::DurableFile;

use crate::content;

/// The length of the files of a run whose data is inline.
pub const INLINE_BYTES: usize = 1_000;
const LENGTH_FIELD: [u8; 4] = (INLINE_BYTES as u32).to_le_bytes();
const HEADER_BYTES: usize = 32;

/// The part of a log file that has been read. Durable batches never change.
#[derive(Default)]
pub struct LogFile {
    end: u64,
    pub values: Vec<u32>,
}

impl LogFile {
    /// Reads the batches that have become durable.
    pub fn update(&mut self, file: &DurableFile<'_>) {
        let mut header = [0; HEADER_BYTES];
        while file.read(self.end, &mut header) == HEADER_BYTES && header.starts_with(b"QFSWALB") {
            let length = u32::from_le_bytes(header.as_chunks().0[6]);
            let start = self.end + HEADER_BYTES as u64;
            let end = start + u64::from(length);
            // An empty batch is a seal. The next batch overwrites it or, on a full disk, may follow it.
            let is_last = file.read(end, &mut header) < HEADER_BYTES || !header.starts_with(b"QFSWALB");
            if (length == 0 && is_last) || !file.is_durable(self.end..end) {
                return;
            }
            let mut body = vec![0; length as usize];
            file.read(start, &mut body);
            // A value has its length at offset 4. Searching for that is much faster than trying every offset.
            let starts = memchr::memmem::find_iter(&body, &LENGTH_FIELD).filter_map(|at| at.checked_sub(4));
            self.values
                .extend(starts.filter_map(|at| value_of(body.get(at..at + INLINE_BYTES)?)));
            self.end = end;
        }
    }
}

fn value_of(bytes: &[u8]) -> Option<u32> {
    let [value, length] = [0, 1].map(|at| u32::from_le_bytes(bytes.as_chunks().0[at]));
    (length as usize == bytes.len() && value < u32::MAX && *bytes == content::of(value, bytes.len()))
        .then_some(value)
}
