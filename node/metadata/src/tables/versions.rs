//! The versions of records: what was written once stays readable for good.
//!
//! Each row begins with the version of its record. Who adds a field gives the record a new version, keeps the old layout as a type of
//! its own, and converts it in [`Record::of_earlier`]. Types inside a record belong to its layout: a change of
//! [`Attributes`](quorumfs_proto::Attributes) is one of `InodeRecord`.
//!
//! Nodes compare their rows, and send them to each other. So a new version is written from a feature level on, like everything that
//! programs of before do not know.

use bytes::Bytes;
use quorumfs_proto::SymlinkTarget;
use quorumfs_proto::codec::{self, DecodeError};
use quorumfs_proto::lock::FileLocks;
use quorumfs_proto::path_lock::PathLock;
use quorumfs_proto::snapshot::{Schedule, Snapshot};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::past::SnapshotCounter;
use super::records::{
    ChunkRecord, DirentRecord, ExtentRecord, InodeRecord, LaneRecord, MetaRecord, OrphanRecord, QuotaRecord,
    SessionRecord, UnlinkedRecord,
};
use crate::command::SessionKey;
use crate::tokens::Token;

/// A value in a table.
pub trait Record: Serialize + DeserializeOwned {
    /// The version that is written.
    const VERSION: u8 = codec::VERSION;

    /// Converts a record of an earlier version, whose encoded fields are `fields`.
    ///
    /// # Errors
    /// [`DecodeError::UnknownVersion`] if this program never had one of that number.
    fn of_earlier(version: u8, _fields: &[u8]) -> Result<Self, DecodeError> {
        Err(DecodeError::UnknownVersion { found: version })
    }
}

macro_rules! records_in_their_first_version {
    ($($record:ty),+ $(,)?) => { $(impl Record for $record {})+ };
}

records_in_their_first_version!(
    (),
    u32,
    u64,
    Bytes,
    ChunkRecord,
    DirentRecord,
    ExtentRecord,
    FileLocks,
    InodeRecord,
    LaneRecord,
    MetaRecord,
    OrphanRecord,
    QuotaRecord,
    Option<Bytes>,
    quorumfs_proto::Durability,
    Schedule,
    Snapshot,
    SnapshotCounter,
    SessionKey,
    SessionRecord,
    SymlinkTarget,
    Token,
    UnlinkedRecord,
    Vec<PathLock>,
    Vec<quorumfs_proto::InodeNumber>,
    quorumfs_proto::durability::WriteBackSettings,
);

/// Returns the value of a row.
pub(crate) fn encode<R: Record>(record: &R) -> Bytes {
    codec::encode_checked_as(R::VERSION, record)
}

/// Reads the value of a row, of whichever version it is.
pub(crate) fn decode<R: Record>(value: &[u8]) -> Result<R, DecodeError> {
    let (version, fields) = codec::open_checked::<R>(value)?;
    match version == R::VERSION {
        true => codec::decode_fields(fields),
        false => R::of_earlier(version, fields),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
    struct Before {
        name: String,
    }

    impl Record for Before {}

    #[derive(Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
    struct Now {
        name: String,
        count: u32,
    }

    impl Record for Now {
        const VERSION: u8 = 2;

        fn of_earlier(version: u8, fields: &[u8]) -> Result<Now, DecodeError> {
            match version {
                1 => codec::decode_fields(fields).map(|Before { name }| Now { name, count: 7 }),
                _ => Err(DecodeError::UnknownVersion { found: version }),
            }
        }
    }

    #[test]
    fn a_record_with_one_more_field_is_read_in_both_versions() {
        let name = "a".to_string();
        let before = encode(&Before { name: name.clone() });
        assert_eq!(
            decode::<Now>(&before),
            Ok(Now {
                name: name.clone(),
                count: 7
            })
        );
        let now = Now { name, count: 8 };
        assert_eq!(decode::<Now>(&encode(&now)), Ok(now));
        let later = codec::encode_checked_as(3, &7u32);
        assert_eq!(
            decode::<Now>(&later),
            Err(DecodeError::UnknownVersion { found: 3 })
        );
        let mut damaged = before.to_vec();
        damaged[1] ^= 1;
        assert!(matches!(
            decode::<Now>(&damaged),
            Err(DecodeError::Checksum { .. })
        ));
    }
}
