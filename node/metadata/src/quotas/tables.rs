//! The rows of `meta` that total the files without a name below each quota. `quotas::apply::unnamed` maintains them.

use quorumfs_proto::InodeNumber;

use crate::tables::rows_of_meta;

rows_of_meta! {
    /// The bytes that are charged to a directory; absent if there are none. A row may outlive the directory and its quota.
    UnnamedBytes(b"unnamed", InodeNumber, u64),
}
