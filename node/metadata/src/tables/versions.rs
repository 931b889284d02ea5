//! The on-disk layouts of records, and the conversions between them and the types that the state machine
//! works with.
//!
//! Every row starts with the version of its layout. `node/docs/internals/formats.md` explains how to add one.
//!
//! Invariants:
//!
//! - A released layout never changes and stays readable forever. An upgrade rewrites no rows: a row moves to
//!   the current layout when it is next modified.
//! - The cluster's feature level selects the layout that is written. Raft snapshots carry rows as they are
//!   stored, so every member must be able to read them.

use bytes::Bytes;
use quorumfs_proto::codec::{DecodeError, decode_fields, encode_checked_as, open_checked};
use quorumfs_proto::lock::FileLocks;
use quorumfs_proto::path_lock::PathLock;
use quorumfs_proto::session_client::sentence;
use quorumfs_proto::snapshot::{Schedule, Snapshot, SnapshotSettings};
use quorumfs_proto::{
    Attributes, FileKind, FsError, InodeNumber, OperationResult, Outcome, SymlinkTarget, Timestamp, level,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::records::{
    ChunkRecord, Cut, DirentRecord, ExtentRecord, InodeRecord, LaneRecord, MetaRecord, NumberBlock,
    OmissionRecord, OrphanRecord, QuotaRecord, ScopeRecord, SessionRecord, SnapshotCounter, SnapshotLock,
    UnlinkedRecord, WalkRecord,
};
use crate::command::SessionKey;
use crate::sessions::absent::AbsentMount;
use crate::tokens::layouts::Stored;
use crate::tokens::{ClusterKey, TokenId};

/// A value in a table.
pub(crate) trait Record: Sized {
    /// Encodes the record in the newest layout that `feature_level` allows, with its version and checksum.
    fn encode(&self, feature_level: u32) -> Bytes;

    /// Decodes the `fields` of a row that has the layout `version`.
    fn from_layout(version: u8, fields: &[u8]) -> Result<Self, DecodeError>;
}

/// Verifies the checksum of a row's value and decodes it from any known layout.
pub(crate) fn decode<R: Record>(value: &[u8]) -> Result<R, DecodeError> {
    let (version, fields) = open_checked::<R>(value)?;
    R::from_layout(version, fields)
}

/// Implements [`Record`] for types whose only layout so far is their own serde encoding.
macro_rules! single_layout {
    ($($record:ty),+ $(,)?) => {$(
        impl Record for $record {
            fn encode(&self, _: u32) -> Bytes {
                encode_checked_as(1, self)
            }

            fn from_layout(version: u8, fields: &[u8]) -> Result<Self, DecodeError> {
                match version {
                    1 => decode_fields(fields),
                    found => Err(DecodeError::UnknownVersion { found }),
                }
            }
        }
    )+};
}

single_layout! {
    crate::journal::purge::PurgedPath,
    crate::backups::Job, Vec<crate::backups::restores::Restore>, crate::Link,
    crate::identities::Identities, crate::identities::Credentials, crate::identities::Provenance,
    Vec<crate::lineage::TermStart>, crate::tokens::logins::EndedLogins,
    crate::tokens::links::Anchor, crate::tokens::links::LinkedName,
    Vec<crate::machines::Use>, crate::machines::Fence,
    crate::snapshots::retention::RetentionRecord, super::records::LastState,
    quorumfs_proto::layout::LayoutTable, crate::people::OldPeople, quorumfs_proto::Timestamp,
    super::places::InodePlace, crate::people::User, crate::people::Group,
    quorumfs_proto::scope::Owner, quorumfs_proto::Sha256,
    super::sorted_names::SortedEntry, (InodeNumber, Vec<u8>),
    crate::journal::tables::EventRow, crate::journal::tables::ActRow, crate::journal::tables::GapRow,
    quorumfs_proto::journal::NamedActor, quorumfs_proto::journal::Moment,
    InodeNumber, quorumfs_proto::SessionId, crate::tokens::tables::ScopeOrigin,
    OmissionRecord, WalkRecord, ClusterKey, NumberBlock, ScopeRecord, TokenId, Vec<TokenId>, Vec<quorumfs_proto::Name>,
    (), bool, u32, u64, String, Bytes, Option<Bytes>, Vec<InodeNumber>, Vec<PathLock>, ChunkRecord, DirentRecord, ExtentRecord, FileLocks,
    MetaRecord, OrphanRecord, QuotaRecord, Schedule, SessionKey, Snapshot, SnapshotCounter, SymlinkTarget,
    quorumfs_proto::Durability, quorumfs_proto::durability::WriteBackSettings, SnapshotLock, SnapshotSettings,
}

/// Attributes in their on-disk layout, which is independent of their encoding on the wire.
#[derive(Serialize, Deserialize)]
struct StoredAttributes(#[serde(with = "AttributeFields")] Attributes);

/// The stored fields, in order. A new field of [`Attributes`] does not compile until it is listed here. Mark
/// it `#[serde(skip)]`, and store it in a new layout of the enclosing record.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Attributes")]
struct AttributeFields {
    inode: InodeNumber,
    kind: FileKind,
    mode: u16,
    uid: u32,
    gid: u32,
    links: u32,
    size: u64,
    allocated_bytes: u64,
    rdev: u32,
    atime: Timestamp,
    mtime: Timestamp,
    ctime: Timestamp,
    birth_time: Timestamp,
    content_version: u64,
    xattr_count: u32,
    has_capability: bool,
    parent: InodeNumber,
}

/// Layout 5 has the fields of [`InodeRecord`] in order, and is written for inodes with a place. Layout 4
/// lacks the place and the stamp, and is written for files that were overwritten.
/// Layout 3 lacks that version. Layout 2 also lacks the exclusion, and is written for inodes without one.
/// Layout 1 has only the first three fields, and reuses them: a directory stores its
/// quota directory as the trim cursor and its removal cursor as a cut, and other inodes store their quota
/// directory as the parent.
impl Record for InodeRecord {
    fn encode(&self, feature_level: u32) -> Bytes {
        let mut attributes = StoredAttributes(self.attributes.clone());
        if feature_level >= level::RECORDS {
            let added = (self.quota_directory, self.removal_cursor);
            let fields = (attributes, &self.cuts, self.trim_cursor, added);
            if let Some(place) = &self.place {
                return encode_checked_as(5, &(fields, self.exclusion, self.overwritten, place, self.stamp));
            }
            match self.exclusion {
                mark if self.overwritten > 0 => encode_checked_as(4, &(fields, mark, self.overwritten)),
                Some(mark) => encode_checked_as(3, &(fields, mark)),
                None => encode_checked_as(2, &fields),
            }
        } else if self.attributes.kind == FileKind::Directory {
            let cut = self.removal_cursor.map(|from| Cut { from, version: 0 });
            encode_checked_as(1, &(attributes, cut.as_slice(), self.quota_directory))
        } else {
            attributes.0.parent = self.quota_directory;
            encode_checked_as(1, &(attributes, &self.cuts, self.trim_cursor))
        }
    }

    fn from_layout(version: u8, fields: &[u8]) -> Result<InodeRecord, DecodeError> {
        match version {
            1 => {
                let (StoredAttributes(attributes), cuts, cursor): (_, Vec<Cut>, u64) = decode_fields(fields)?;
                let mut record = InodeRecord::new(attributes);
                if record.attributes.kind == FileKind::Directory {
                    record.quota_directory = InodeNumber(cursor);
                    record.removal_cursor = cuts.first().map(|cut| cut.from);
                } else {
                    record.quota_directory = std::mem::replace(&mut record.attributes.parent, InodeNumber(0));
                    record.cuts = cuts;
                    record.trim_cursor = cursor;
                }
                Ok(record)
            }
            2..=5 => {
                let ((fields, exclusion, overwritten), place, stamp) = match version {
                    2 => ((decode_fields(fields)?, None, 0), None, None),
                    3 => decode_fields(fields).map(|(fields, mark)| ((fields, Some(mark), 0), None, None))?,
                    4 => (decode_fields(fields)?, None, None),
                    _ => decode_fields(fields).map(|(others, place, stamp)| (others, Some(place), stamp))?,
                };
                let (StoredAttributes(attributes), cuts, trim_cursor, (quota_directory, removal_cursor)) =
                    fields;
                Ok(InodeRecord {
                    attributes,
                    cuts,
                    trim_cursor,
                    quota_directory,
                    removal_cursor,
                    exclusion,
                    overwritten,
                    place,
                    stamp,
                })
            }
            found => Err(DecodeError::UnknownVersion { found }),
        }
    }
}

/// Layout 2 has the fields of [`UnlinkedRecord`] in order. Layout 1 has the first three, and is written for
/// inodes without quotas. Each record thus has only one encoding, which the digest can hash as it is stored.
impl Record for UnlinkedRecord {
    fn encode(&self, _: u32) -> Bytes {
        let fields = (self.since, self.maker, self.holds);
        if self.quotas.is_empty() {
            encode_checked_as(1, &fields)
        } else {
            encode_checked_as(2, &(fields, &self.quotas, self.charged_bytes))
        }
    }

    fn from_layout(version: u8, fields: &[u8]) -> Result<UnlinkedRecord, DecodeError> {
        let ((since, maker, holds), quotas, charged_bytes) = match version {
            1 => (decode_fields(fields)?, Vec::new(), 0),
            2 => decode_fields(fields)?,
            found => return Err(DecodeError::UnknownVersion { found }),
        };
        Ok(UnlinkedRecord {
            since,
            maker,
            holds,
            quotas,
            charged_bytes,
        })
    }
}

/// Layout 2 has the fields of [`Credential`](crate::Credential) in order. The writer chooses the layout by
/// the feature level, so all nodes have the same, and the digest can hash a row as it is stored.
impl<Part: Serialize + DeserializeOwned> Record for Stored<Part> {
    fn encode(&self, _: u32) -> Bytes {
        match self {
            Stored::Part(part) => encode_checked_as(1, part),
            Stored::Whole(credential) => encode_checked_as(2, credential),
        }
    }

    fn from_layout(version: u8, fields: &[u8]) -> Result<Self, DecodeError> {
        match version {
            1 => decode_fields(fields).map(Stored::Part),
            2 => decode_fields(fields).map(Stored::Whole),
            found => Err(DecodeError::UnknownVersion { found }),
        }
    }
}

/// A session in layout 1, where the facts of its client lie in the description. That loses nothing below
/// [`level::SESSION_FIELDS`], because the log has only the description there too.
#[derive(Serialize, Deserialize)]
struct DescribedSession {
    description: String,
    opened: Timestamp,
    ended: Option<Timestamp>,
    chunk_low_water: u64,
}

impl From<&SessionRecord> for DescribedSession {
    fn from(record: &SessionRecord) -> DescribedSession {
        DescribedSession {
            description: record.client.description.clone(),
            opened: record.opened,
            ended: record.ended,
            chunk_low_water: record.chunk_low_water,
        }
    }
}

impl From<DescribedSession> for SessionRecord {
    fn from(stored: DescribedSession) -> SessionRecord {
        SessionRecord {
            client: sentence::parse(&stored.description),
            opened: stored.opened,
            ended: stored.ended,
            chunk_low_water: stored.chunk_low_water,
        }
    }
}

/// Layout 2 has the fields of [`SessionRecord`] in order. Layout 1 is a [`DescribedSession`].
impl Record for SessionRecord {
    fn encode(&self, feature_level: u32) -> Bytes {
        if feature_level >= level::SESSION_FIELDS {
            encode_checked_as(2, self)
        } else {
            encode_checked_as(1, &DescribedSession::from(self))
        }
    }

    fn from_layout(version: u8, fields: &[u8]) -> Result<SessionRecord, DecodeError> {
        match version {
            1 => decode_fields::<DescribedSession>(fields).map(SessionRecord::from),
            2 => decode_fields(fields),
            found => Err(DecodeError::UnknownVersion { found }),
        }
    }
}

/// Both layouts have the fields of [`AbsentMount`] in order, with the session in its layout of that number.
impl Record for AbsentMount {
    fn encode(&self, feature_level: u32) -> Bytes {
        if feature_level >= level::SESSION_FIELDS {
            return encode_checked_as(2, self);
        }
        let record = DescribedSession::from(&self.record);
        encode_checked_as(1, &(self.session, record, self.token, &self.earlier, self.fenced))
    }

    fn from_layout(version: u8, fields: &[u8]) -> Result<AbsentMount, DecodeError> {
        match version {
            1 => {
                let (session, record, token, earlier, fenced): (_, DescribedSession, _, _, _) =
                    decode_fields(fields)?;
                Ok(AbsentMount {
                    session,
                    record: record.into(),
                    token,
                    earlier,
                    fenced,
                })
            }
            2 => decode_fields(fields),
            found => Err(DecodeError::UnknownVersion { found }),
        }
    }
}

/// A lane's result in layout 1: operation results, touched inodes and log index, or the error. The enum tag
/// is part of the layout.
#[derive(Serialize, Deserialize)]
enum StoredResult<Results> {
    Decided(Result<(Results, Vec<StoredAttributes>, u64), FsError>),
}

impl Record for LaneRecord {
    fn encode(&self, _: u32) -> Bytes {
        let result = self.result.as_ref().map_err(|error| *error).map(|outcome| {
            let touched = outcome.touched.iter().cloned().map(StoredAttributes);
            (&outcome.results, touched.collect(), outcome.index)
        });
        encode_checked_as(1, &(self.sequence, StoredResult::Decided(result)))
    }

    fn from_layout(version: u8, fields: &[u8]) -> Result<LaneRecord, DecodeError> {
        if version != 1 {
            return Err(DecodeError::UnknownVersion { found: version });
        }
        let (sequence, StoredResult::<Vec<OperationResult>>::Decided(result)) = decode_fields(fields)?;
        let result = result.map(|(results, touched, index)| Outcome {
            results,
            touched: touched.into_iter().map(|stored| stored.0).collect(),
            index,
        });
        Ok(LaneRecord { sequence, result })
    }
}
