//! API tokens. This crate stores them, and the HTTP layer checks them.

use quorumfs_proto::{Name, Sha256, Timestamp};
use serde::{Deserialize, Serialize};

/// The public part of a token, by which it is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenId(pub u64);

/// The permissions of a token. Each scope includes the preceding ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TokenScope {
    /// Read files, and the state of the cluster.
    Read,
    /// Change files.
    Write,
    /// Change the cluster.
    Admin,
}

/// A token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Digest of the secret part.
    pub secret: Sha256,
    /// A human-readable label.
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
