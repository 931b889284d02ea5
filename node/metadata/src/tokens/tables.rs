//! The tables of mount tokens and of the owners of API tokens, which are empty below feature level 18.
//! [`super::scopes`] explains how they confine a session.

use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{InodeNumber, Name, SessionId, Sha256};
use serde::{Deserialize, Serialize};

use super::layouts::Stored;
use super::links::{Anchor, Link, LinkedName};
use super::logins::EndedLogins;
use super::{ClusterKey, MountToken, TokenId};
use crate::store::overlay::KeyRange;
use crate::tables::{Key as _, NumberBlock, Rows as _, ScopeRecord, rows, rows_of_meta};

rows! {
    /// The mount tokens.
    MountTokens(TokenId, Stored<MountToken>),
    /// The directories that have or had mount tokens, except the root directory.
    Scopes(InodeNumber, ScopeRecord),
    /// The mount tokens with which sessions were opened. A row outlives its token, so that the session stays
    /// confined.
    SessionTokens(SessionId, TokenId),
    /// The inode numbers that were reserved with a mount token and are still unused: (token, block of
    /// numbers).
    Reservations((TokenId, u64), NumberBlock),
}

rows_of_meta! {
    /// 32 random bytes that never change. The leader stores them at level 19, or earlier with the first mount
    /// token.
    ClusterKeyRow(b"cluster_key", (), ClusterKey),
    /// The owners of the API tokens in layout 1 that have one, from level 30 on. A row ends with its token.
    TokenOwners(b"token_owner", TokenId, Owner),
    /// The API tokens in layout 1 that reach only their own directories, from level 37 on. A row ends with
    /// its token.
    LimitedTokens(b"limited_token", TokenId, ()),
    /// The share links, from level 37 on: (issuing token, link). A row ends with its token.
    Links(b"share_link", (TokenId, TokenId), Link),
    /// The anchors of share links, from level 43 on. A row has the key of its link, and ends with it.
    LinkAnchors(b"link_anchor", (TokenId, TokenId), Anchor),
    /// The names that have share links, from level 43 on: (directory, name).
    LinkedNames(b"linked_name", (InodeNumber, Name), LinkedName),
    /// The contact keys of the API tokens in layout 1 that have one, from level 34 on. A row ends with its
    /// token.
    ContactKeys(b"contact_key", TokenId, Sha256),
    /// By account, from level 43 on. A row ends with its token.
    Logouts(b"logouts", TokenId, EndedLogins),
    /// By the root of a scope. Absent unless its directory has been deleted or restored.
    ScopeOrigins(b"scope_origin", InodeNumber, ScopeOrigin),
    /// Removed mount tokens that may still have rows in [`Reservations`]. Absent if there are none.
    RemovedTokens(b"removed_tokens", (), Vec<TokenId>),
    /// The Unix time in seconds from which none of a token's [`Reservations`] counts towards its limit.
    ReservedUntil(b"reserving", TokenId, u64),
    /// The dead chunks of confined sessions whose low-water mark does not rule them out yet: (session,
    /// counter).
    DeadChunks(b"dead_chunk", (SessionId, u64), ()),
}

impl Links {
    /// Returns the range of the links of `issuer`.
    pub(crate) fn of(issuer: TokenId) -> KeyRange {
        KeyRange::prefix(&[Links::PREFIX, &issuer.to_key()].concat())
    }
}

impl LinkedNames {
    /// Returns the range of the names in `directory`.
    pub(crate) fn of(directory: InodeNumber) -> KeyRange {
        KeyRange::prefix(&[LinkedNames::PREFIX, &directory.to_key()].concat())
    }
}

/// What a restore needs to know about a scope.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ScopeOrigin {
    /// The roots before earlier restores, newest first, each with the last snapshot that was hidden from it.
    pub(crate) former_roots: Vec<(InodeNumber, SnapshotId)>,
    /// The quota that the directory had when it was deleted.
    pub(crate) limits: Option<QuotaLimits>,
}
