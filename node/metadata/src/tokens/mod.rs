//! API tokens, mount tokens and share links. This crate stores them, and the API layer checks their secrets.

pub(crate) mod anchor;
pub(crate) mod apply;
pub(crate) mod credential;
pub(crate) mod directories;
pub(crate) mod layouts;
pub(crate) mod link_targets;
pub(crate) mod linked_directories;
pub(crate) mod links;
pub(crate) mod logins;
mod membership;
pub(crate) mod old_rows;
pub(crate) mod owners;
mod queries;
pub(crate) mod scope_index;
pub(crate) mod scopes;
pub(crate) mod tables;
pub(crate) mod teams;

use quorumfs_proto::scope::Scope;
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

/// The part of a mount token's [`Credential`](crate::Credential) that the requests of its mounts need, and
/// that is therefore kept in memory. It is also what the rows and entries of 0.6.0 have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountToken {
    /// Digest of the secret part.
    pub secret: Sha256,
    /// A human-readable label.
    pub name: String,
    /// The path that the directory had when the token was created. It is only displayed: the token follows
    /// the inode.
    pub directory: Vec<Name>,
    /// The token's rights.
    pub scope: Scope,
    /// The time of the command that created the token.
    pub created: Timestamp,
    /// The expiry time, if any.
    pub expires: Option<Timestamp>,
}

impl MountToken {
    /// Whether the token is no longer valid at `now`.
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }
}

/// A random secret that all nodes share and that no client learns.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterKey(pub [u8; 32]);

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKey(..)")
    }
}
