//! The database header. It is the only live block that redb overwrites in place, so it is stored in two
//! slots.
//!
//! - An unsynced header never overwrites the only synced one: until the next sync, all headers go to the
//!   other slot. A crash therefore leaves the last synced header or an intact newer one.
//! - After a sync, the header is copied to the other slot, which protects against later corruption of either.
//!
//! If both slots are intact, the one with the higher number is newer.
//!
//! If either slot has an unknown version, the file is rejected; if neither is intact, it is corrupt. The file
//! is synced when it is opened, because a killed process may have left the newest header unsynced.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::layout::BLOCK_BYTES;

/// The first bytes of a block file. They differ from redb's, so that neither kind of file is taken for the
/// other.
const MAGIC: [u8; 8] = *b"QFSblock";
/// The version of the layout.
const VERSION: u32 = 1;
/// Bytes of block 0 that are stored: redb uses the first 320.
const CONTENT_BYTES: usize = 1024;
/// The size of a slot: magic, version, header number, the stored bytes of block 0, and checksum.
const SLOT_BYTES: usize = 8 + 4 + 4 + CONTENT_BYTES + 4;

/// The header in memory.
#[derive(Debug)]
pub struct Header {
    content: [u8; CONTENT_BYTES],
    number: u32,
    /// The slot that has the last synced header; the next header goes to the other one.
    synced_slot: u64,
    /// Whether the header was written since the last sync.
    is_unsynced: bool,
}

impl Header {
    /// Returns the header of a new file.
    pub fn new() -> Header {
        Header {
            content: [0; CONTENT_BYTES],
            number: 0,
            synced_slot: 1,
            is_unsynced: false,
        }
    }

    /// Reads both slots. The newest header is assumed to be synced: callers sync the file before they write.
    pub fn read(file: &File) -> io::Result<Header> {
        let mut newest: Option<Header> = None;
        let mut unknown = None;
        for slot in 0..2 {
            let mut bytes = [0; SLOT_BYTES];
            match file.read_exact_at(&mut bytes, slot * BLOCK_BYTES) {
                // An unreadable slot is treated as corrupt. The other slot may still be intact.
                Err(error) if super::is_unreadable(&error) => continue,
                read => read?,
            }
            match decode(&bytes) {
                Some((VERSION, number, content))
                    if newest.as_ref().is_none_or(|newest| newest.number < number) =>
                {
                    newest = Some(Header {
                        content,
                        number,
                        synced_slot: slot,
                        is_unsynced: false,
                    });
                }
                Some((VERSION, ..)) | None => {}
                Some((version, ..)) => unknown = Some(version),
            }
        }
        if let Some(version) = unknown {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                format!("layout {version} of the database file is not supported; upgrade QuorumFS"),
            ));
        }
        newest.ok_or_else(|| super::corrupt("both copies of the header are corrupt"))
    }

    /// Returns the slot that the next header goes to.
    pub fn next_slot(&self) -> u64 {
        1 - self.synced_slot
    }

    /// Returns the number of the newest header. Blocks written from now on belong to the next one.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Serves a read of block 0.
    pub fn copy_to(&self, offset: usize, out: &mut [u8]) {
        for (at, byte) in out.iter_mut().enumerate() {
            *byte = self.content.get(offset + at).copied().unwrap_or(0);
        }
    }

    /// Applies a write to block 0, and writes the header to the file.
    pub fn write(&mut self, file: &File, offset: usize, data: &[u8]) -> io::Result<()> {
        let place = self.content.get_mut(offset..offset + data.len());
        let place = place.ok_or_else(|| {
            super::invalid(&format!(
                "{} bytes at {offset} of a database's header",
                data.len()
            ))
        })?;
        place.copy_from_slice(data);
        self.number += 1;
        self.is_unsynced = true;
        self.put(file, self.next_slot())
    }

    /// Records that everything written has been synced.
    pub fn synced(&mut self, file: &File) -> io::Result<()> {
        if std::mem::take(&mut self.is_unsynced) {
            self.synced_slot = self.next_slot();
            self.put(file, self.next_slot())?;
        }
        Ok(())
    }

    fn put(&self, file: &File, slot: u64) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(SLOT_BYTES);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&self.number.to_le_bytes());
        bytes.extend_from_slice(&self.content);
        bytes.extend_from_slice(&crc_fast::crc32_iscsi(&bytes).to_le_bytes());
        crate::disk::waiting_for_quota(|| file.write_all_at(&bytes, slot * BLOCK_BYTES))
    }
}

/// Returns the version, header number and data of a slot, or `None` if it is corrupt.
fn decode(bytes: &[u8; SLOT_BYTES]) -> Option<(u32, u32, [u8; CONTENT_BYTES])> {
    let (body, crc) = bytes.split_last_chunk::<4>()?;
    if crc_fast::crc32_iscsi(body) != u32::from_le_bytes(*crc) || !body.starts_with(&MAGIC) {
        return None;
    }
    let number_at = |at: usize| Some(u32::from_le_bytes(body.get(at..at + 4)?.try_into().ok()?));
    let content = body.last_chunk::<CONTENT_BYTES>()?;
    Some((number_at(8)?, number_at(12)?, *content))
}
