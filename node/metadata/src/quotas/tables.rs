//! The rows of `meta` that `quotas::apply::unnamed` and `quotas::apply::links` maintain.

use quorumfs_proto::InodeNumber;

use crate::tables::{DirentKey, rows_of_meta};

rows_of_meta! {
    /// The bytes that are charged to a directory; absent if there are none. A row may outlive the directory
    /// and its quota.
    UnnamedBytes(b"unnamed", InodeNumber, u64),
    /// The boundary of each name that is not within the boundary that its file records: (file, entry).
    ForeignNames(b"foreign_name", (InodeNumber, DirentKey), InodeNumber),
}
