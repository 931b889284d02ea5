//! The rows of `meta` that lead to public buckets, and to unfinished S3 uploads, wherever their buckets have
//! moved and whether or not a token remains.
//!
//! Each multipart upload is a directory in `.s3-uploads`. Its object record has the key in place of the
//! upload ID, and a checksum with an empty digest.

use quorumfs_proto::{InodeNumber, Name};

use crate::tables::rows_of_meta;

rows_of_meta! {
    /// The directories that have an entry `.s3-uploads`, if it was added at
    /// [`quorumfs_proto::level::OBJECTS`] or later.
    UploadBuckets(b"uploads", InodeNumber, ()),
    /// The directories that an administrator has made public, each with the path that it had then.
    PublicBuckets(b"public", InodeNumber, Vec<Name>),
    /// The deleted directories, newest first, whose place each public bucket has taken through restores.
    FormerPublicBuckets(b"former_public", InodeNumber, Vec<InodeNumber>),
}
