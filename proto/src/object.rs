//! The data that S3 keeps about a file or directory, beyond its attributes.
//!
//! Invariants:
//! - [`Object::summary`] alone decides an ETag.
//! - A record describes one version of a file's data. After any change to the data, the file has no record,
//!   because even user metadata may contain digests.
//!
//! These types are stored in the log and in the metadata. Append variants, and do not change fields.
//!
//! Without a record, the ETag derives from the inode number and the content version, so every change to the
//! data changes it.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attributes::{Attributes, FileKind, Timestamp};
use crate::chunk::Extent;
use crate::codec;
use crate::error::FsError;
use crate::ids::InodeNumber;

/// Maximum size of an encoded [`ObjectRecord`]. S3 allows 8 KiB of headers.
pub const RECORD_BYTES_MAX: usize = 16 << 10;
/// Maximum number of parts of an object, as in S3.
pub const PARTS_MAX: usize = 10_000;
/// Maximum size of the checksum of a part: that of a SHA-256.
const DIGEST_BYTES_MAX: usize = 32;
/// The MD5 of no data.
const EMPTY_MD5: u128 = 0xd41d_8cd9_8f00_b204_e980_0998_ecf8_427e;

/// An algorithm of the `x-amz-checksum-*` headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChecksumAlgorithm {
    /// CRC-32, as in gzip.
    Crc32,
    /// CRC-32C.
    Crc32c,
    /// CRC-64/NVME.
    Crc64Nvme,
    /// SHA-1.
    Sha1,
    /// SHA-256.
    Sha256,
}

/// The checksum of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum {
    /// The algorithm.
    pub algorithm: ChecksumAlgorithm,
    /// The value; a CRC is big-endian.
    pub digest: Bytes,
    /// Whether it covers the checksums of the parts instead of the data.
    pub is_composite: bool,
}

/// The description that an object received when it was stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRecord {
    /// The MD5 of the data, or of the MD5s of the parts. A copy of a file without a record has none.
    pub md5: Option<[u8; 16]>,
    /// The number of parts, or 0 if the object was not uploaded in parts.
    pub part_count: u16,
    /// The checksum.
    pub checksum: Option<Checksum>,
    /// The headers that a download returns, with lowercase names: the content type, user metadata and the
    /// like.
    pub headers: Vec<(String, Bytes)>,
    /// The ID of the multipart upload that created the object, by which a repeated completion is recognized.
    pub upload: Option<String>,
}

/// One part of an object that was uploaded in parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The number that the client gave it.
    pub number: u16,
    /// Its size in bytes.
    pub size: u64,
    /// Its checksum in the algorithm of the object's checksum, or empty.
    pub checksum: Bytes,
}

/// The change that [`crate::Operation::SetObject`] makes. It replaces whatever was recorded before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectChange {
    /// Describes the current data of a file, or makes a directory a folder marker.
    Record {
        /// The record.
        record: Box<ObjectRecord>,
        /// The parts. They are stored apart from the record, so that listings do not read them.
        parts: Vec<Part>,
    },
    /// Marks a directory as implicit: it exists only for the sake of the objects below it. A directory that
    /// S3 did not create, or that has permissions of its own, only loses its folder marker.
    Implicit,
    /// Like `Implicit` if the same command has created the directory, and otherwise without effect.
    ImplicitIfNew,
    /// Removes the record or the mark.
    Clear,
    /// Copies the record or the mark of an inode in a snapshot, whose data the sender has copied.
    Restore {
        /// The inode in the snapshot.
        from: InodeNumber,
    },
    /// Marks a directory as implicit although S3 did not create it, because it is the copy of an implicit one
    /// in a backup.
    RestoreImplicit,
}

impl ObjectChange {
    /// Returns the change that stores `record` without parts.
    pub fn record(record: ObjectRecord) -> ObjectChange {
        ObjectChange::Record {
            record: Box::new(record),
            parts: Vec::new(),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), FsError> {
        if let ObjectChange::Record { record, parts } = self
            && (codec::encoded_bytes(record) > RECORD_BYTES_MAX
                || parts.len() > PARTS_MAX
                || parts.iter().any(|part| part.checksum.len() > DIGEST_BYTES_MAX))
        {
            return Err(FsError::TooBig);
        }
        Ok(())
    }
}

/// An inode of any kind, as S3 sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// The attributes.
    pub attributes: Attributes,
    /// The record of a file whose data has not changed since, or of a directory that is a folder marker.
    pub record: Option<ObjectRecord>,
    /// Whether this is an implicit directory.
    pub is_implicit: bool,
}

impl Object {
    /// Returns the ETag, without quotes.
    pub fn etag(&self) -> String {
        self.summary().etag.to_string()
    }

    /// Returns what a listing shows. If no MD5 is known, the ETag ends in `-1` like that of a multipart
    /// upload, so that clients do not compare it with the MD5 of the data.
    pub fn summary(&self) -> ObjectSummary {
        let attributes = &self.attributes;
        let record = self.record.as_ref();
        let is_directory = attributes.kind == FileKind::Directory;
        let (digest, part_count) = match record.and_then(|record| Some((record.md5?, record.part_count))) {
            Some(recorded) => recorded,
            None if is_directory => (EMPTY_MD5.to_be_bytes(), 0),
            None => {
                let inode = u128::from(attributes.inode.in_present().0);
                (
                    ((inode << 64) | u128::from(attributes.content_version)).to_be_bytes(),
                    1,
                )
            }
        };
        ObjectSummary {
            inode: attributes.inode,
            size: if is_directory { 0 } else { attributes.size },
            mtime: attributes.mtime,
            etag: ETag { digest, part_count },
        }
    }
}

/// What a listing shows of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectSummary {
    /// The inode.
    pub inode: InodeNumber,
    /// The size in bytes; 0 for a folder marker.
    pub size: u64,
    /// The time of the last change of the data.
    pub mtime: Timestamp,
    /// The ETag.
    pub etag: ETag,
}

/// An ETag, which is displayed without quotes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ETag {
    digest: [u8; 16],
    part_count: u16,
}

impl fmt::Display for ETag {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digest = u128::from_be_bytes(self.digest);
        match self.part_count {
            0 => write!(out, "{digest:032x}"),
            count => write!(out, "{digest:032x}-{count}"),
        }
    }
}

/// The optional fields of an [`ObjectLookup`] that a query requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectDetail {
    /// Requests [`ObjectLookup::parts`].
    pub parts: bool,
    /// Requests [`ObjectLookup::extents`].
    pub extents: bool,
}

/// The result of following a path as far as it exists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectLookup {
    /// The directories that were searched, without their records: component `i` was looked up in directory
    /// `i`.
    pub directories: Vec<Object>,
    /// The inode at the end of the path.
    pub found: Option<Object>,
    /// The inode in the last of `directories` at which the path ended early, because it is not a directory.
    pub blocked_by: Option<Attributes>,
    /// If a name was missing, the encoded default ACL of the last of `directories`.
    pub default_acl: Option<Bytes>,
    /// The parts that belong to the record of `found`.
    pub parts: Vec<Part>,
    /// The first extents of `found`, if it is a file, and the offset up to which they are complete.
    pub extents: Option<(Vec<Extent>, u64)>,
    /// Whether `found` is a directory that is public, or has a quota, a mount token or an exclusion from
    /// snapshots.
    pub has_settings: bool,
}

impl ObjectLookup {
    /// Returns the attributes of all inodes on the path.
    pub fn attributes(&self) -> impl Iterator<Item = &Attributes> {
        let objects = self.directories.iter().chain(&self.found);
        objects.map(|object| &object.attributes).chain(&self.blocked_by)
    }
}
