//! The digest of the metadata, which audits compare between nodes.
//!
//! The digest depends only on the values in the records, and not on their stored layout or on whether they
//! have been flushed. Each record is hashed in the layout that the current feature level writes. Every member
//! knows that layout, so old and new versions agree during a rolling upgrade. Of the row `state` in `meta`,
//! only the counters are included, because it also holds consensus data. The other rows of `meta`, such as
//! settings, are included from [`level::SPACE`] on.
//!
//! The SHA-256 covers the time, feature level, replica setting and inode counters of `state`, and then all
//! remaining rows in order, each as table number (1 byte), key length (8), key, value length (8) and value.
//! Inode records inside `history` are re-encoded too. Below level 15, the digest equals that of older
//! versions, which hash the raw rows.

use bytes::Bytes;
use quorumfs_proto::{Sha256, Timestamp, codec, level};
use sha2::Digest as _;

use super::overlay::{Direction, KeyRange, parse_key};
use crate::fault::StorageFault;
use crate::sessions::mounts::{AbsentMount, AbsentMounts};
use crate::snapshots::tables::History;
use crate::tables::{InodeRecord, Meta, Record as _, Replicas, Rows as _, SessionRecord, Table, decode};
use crate::view::View;

/// The number of rows that are hashed between two calls of `pause`.
const PAUSE_ROWS: u64 = 2_000;

impl View {
    /// Returns the SHA-256 of the state. It reads all rows; `pause` is called repeatedly, and may block.
    pub fn digest(&self, mut pause: impl FnMut()) -> Result<Sha256, StorageFault> {
        let mut hasher = sha2::Sha256::new();
        hasher.update(codec::encode(&self.counters()));
        let mut rows = 0u64;
        for table in Table::ALL {
            let hash = |key: &[u8], value: &[u8]| {
                if table == Table::Meta && (self.feature_level() < level::SPACE || Meta::parse(key).is_some())
                {
                    return Ok(());
                }
                hasher.update([table.number()]);
                let canonical = reencode(table, key, value, self.feature_level())?;
                for part in [key, canonical.as_deref().unwrap_or(value)] {
                    hasher.update((part.len() as u64).to_le_bytes());
                    hasher.update(part);
                }
                rows += 1;
                if rows.is_multiple_of(PAUSE_ROWS) {
                    pause();
                }
                Ok(())
            };
            for hashed in self.layers.scan_with(table, KeyRange::ALL, Direction::Up, hash)? {
                hashed?;
            }
        }
        Ok(Sha256(hasher.finalize().into()))
    }

    /// Returns the parts of `meta` that follow from the log: time, feature level, replicas, inode numbers.
    pub(crate) fn counters(&self) -> (Timestamp, u32, Replicas, u64, u64) {
        let summary = &self.summary;
        (
            summary.last_stamp,
            summary.feature_level,
            summary.replicas,
            summary.next_inode,
            summary.inode_count,
        )
    }
}

/// Returns `value` as it would be written at `level`, or `None` if its record has only one encoding.
fn reencode(table: Table, key: &[u8], value: &[u8], level: u32) -> Result<Option<Bytes>, StorageFault> {
    Ok(match table {
        Table::Inodes => Some(decode::<InodeRecord>(value)?.encode(level)),
        Table::Sessions => Some(decode::<SessionRecord>(value)?.encode(level)),
        Table::Meta if AbsentMounts::parse(key).is_some() => {
            Some(decode::<AbsentMount>(value)?.encode(level))
        }
        Table::History => {
            let Some(saved) = decode::<Option<Bytes>>(value)? else {
                return Ok(None);
            };
            let key = parse_key::<History>(key)?;
            reencode(key.table, &key.row, &saved, level)?.map(|saved| Some(saved).encode(level))
        }
        _ => None,
    })
}
