//! The rows of `meta` that total the files without a name below each quota. `quotas::apply::unnamed` maintains them.

use std::sync::Arc;

use quorumfs_proto::InodeNumber;

use crate::tables::{RowKey, Rows, Table};

const PREFIX: &[u8] = b"unnamed";

/// The bytes that are charged to a directory; absent if there are none. A row may outlive the directory and its quota.
pub(crate) struct UnnamedBytes;

impl Rows for UnnamedBytes {
    const TABLE: Table = Table::Meta;
    type Key = InodeNumber;
    type Value = u64;
    fn key(directory: &InodeNumber) -> RowKey {
        Arc::from([PREFIX, &directory.0.to_be_bytes()].concat())
    }
    fn parse(key: &[u8]) -> Option<InodeNumber> {
        let number = key.strip_prefix(PREFIX)?.try_into().ok()?;
        Some(InodeNumber(u64::from_be_bytes(number)))
    }
}
