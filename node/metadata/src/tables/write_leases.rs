//! The table of recorded write leases.

use std::sync::Arc;

use quorumfs_proto::{InodeNumber, SessionId};

use super::{RowKey, Rows, Table, pair, unpair};

/// The inodes on which a session may hold write leases: (session, log index at which they were recorded). One row has all leases of
/// one command, so that a burst of new directories costs one row and not one each.
pub(crate) struct WriteLeases;

impl Rows for WriteLeases {
    const TABLE: Table = Table::WriteLeases;
    type Key = (SessionId, u64);
    type Value = Vec<InodeNumber>;
    fn key((session, index): &(SessionId, u64)) -> RowKey {
        Arc::new(pair(session.0, *index))
    }
    fn parse(key: &[u8]) -> Option<(SessionId, u64)> {
        let (session, index) = unpair(key)?;
        Some((SessionId(session), index))
    }
}
