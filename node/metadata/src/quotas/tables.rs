//! The rows of `meta` that the modules of `quotas::apply` maintain.

use bytes::Bytes;
use quorumfs_proto::InodeNumber;

use crate::tables::{DirentKey, rows_of_meta};

rows_of_meta! {
    /// The bytes that are charged to a directory; absent if there are none. A row may outlive the directory
    /// and its quota.
    UnnamedBytes(b"unnamed", InodeNumber, u64),
    /// The boundary of each name that is not within the boundary that its file records: (file, entry).
    ForeignNames(b"foreign_name", (InodeNumber, DirentKey), InodeNumber),
    /// The directories that a recount has yet to visit, each with the key after which its entries remain.
    /// Directory 0 stands for the table of unlinked inodes.
    Uncounted(b"uncounted", InodeNumber, Bytes),
}
