//! The rows of `meta` that lead to unfinished S3 uploads, wherever their buckets have moved and whether or not a token remains.
//!
//! Each multipart upload is a directory in `.s3-uploads`. Its object record has the key in place of the upload ID, and a checksum
//! with an empty digest.

use std::sync::Arc;

use quorumfs_proto::InodeNumber;

use crate::tables::{RowKey, Rows, Table};

/// The directories that have an entry `.s3-uploads`, if it was added at [`quorumfs_proto::level::OBJECTS`] or later.
pub(crate) struct UploadBuckets;

impl UploadBuckets {
    pub(crate) const PREFIX: &[u8] = b"uploads";
}

impl Rows for UploadBuckets {
    const TABLE: Table = Table::Meta;
    type Key = InodeNumber;
    type Value = ();
    fn key(bucket: &InodeNumber) -> RowKey {
        Arc::from([Self::PREFIX, &bucket.0.to_be_bytes()].concat())
    }
    fn parse(key: &[u8]) -> Option<InodeNumber> {
        Some(InodeNumber(u64::from_be_bytes(
            key.strip_prefix(Self::PREFIX)?.try_into().ok()?,
        )))
    }
}
