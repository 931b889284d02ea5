//! The forms in which rows and old log entries store a token. [`super::old_rows`] converts them.

use quorumfs_proto::{Name, Sha256, Timestamp};
use serde::{Deserialize, Serialize};

use super::TokenScope;
use super::credential::Credential;

/// A row of `tokens` or `mount_tokens`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Stored<Part> {
    /// Layout 1, which [`super::old_rows`] completes from other rows.
    Part(Part),
    /// Layout 2.
    Whole(Box<Credential>),
}

/// The part of an API token that its first row and the entries of 0.6.0 have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Digest of the secret part.
    pub secret: Sha256,
    /// A human-readable label, which also states the role.
    pub name: String,
    /// The token's permissions.
    pub scope: TokenScope,
    /// The path of the subtree to which the token is restricted. Empty for the root.
    pub directory: Vec<Name>,
    /// The time of the command that created the token.
    pub created: Timestamp,
    /// The expiry time, if any.
    pub expires: Option<Timestamp>,
}
