//! The rows of the users, and of the last uses of tokens.

use quorumfs_proto::Timestamp;

use super::People;
use crate::tables::rows_of_meta;
use crate::tokens::TokenId;

rows_of_meta! {
    /// Absent until the first user or group is added.
    PeopleRow(b"people", (), People),
    /// When an API token was last presented, from level 41 on. A row ends with its token.
    LastUses(b"last_use", TokenId, Timestamp),
}
