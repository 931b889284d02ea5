//! The tables of mount tokens, which are empty below feature level 18. [`super::scopes`] explains how they confine a session.

use std::sync::Arc;

use quorumfs_proto::{InodeNumber, SessionId};

use super::{ClusterKey, MountToken, TokenId};
use crate::tables::{
    NumberBlock, RowKey, Rows, ScopeRecord, Table, pair, row_of_meta, rows_by_number, unpair,
};

rows_by_number!(
    /// The mount tokens.
    MountTokens,
    TokenId,
    MountToken
);
rows_by_number!(
    /// The directories of mount tokens, except the root directory.
    Scopes,
    InodeNumber,
    ScopeRecord
);
rows_by_number!(
    /// The mount tokens with which sessions were opened. A row outlives its token, so that the session stays confined.
    SessionTokens,
    SessionId,
    TokenId
);
row_of_meta!(
    /// 32 random bytes that never change. The leader stores them at level 19, or earlier with the first mount token.
    ClusterKeyRow,
    b"cluster_key",
    ClusterKey
);
row_of_meta!(
    /// Removed mount tokens that may still have rows in [`Reservations`]. Absent if there are none.
    RemovedTokens,
    b"removed_tokens",
    Vec<TokenId>
);

/// The inode numbers that were reserved with a mount token and are still unused: (token, block of numbers).
pub(crate) struct Reservations;

impl Rows for Reservations {
    const TABLE: Table = Table::Reservations;
    type Key = (TokenId, u64);
    type Value = NumberBlock;
    fn key((token, block): &(TokenId, u64)) -> RowKey {
        Arc::new(pair(token.0, *block))
    }
    fn parse(key: &[u8]) -> Option<(TokenId, u64)> {
        unpair(key).map(|(token, block)| (TokenId(token), block))
    }
}
