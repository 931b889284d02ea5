//! The record of an API token or a mount token.
//!
//! The order of fields and variants is part of the encoding, both in rows and in
//! [`LogBody::CreateCredential`](crate::LogBody::CreateCredential).
//!
//! Invariant: what a credential may do follows from its scope, directory, reach, owner and user, and never
//! from its name or its role.

use quorumfs_proto::scope::{Owner, Scope};
use quorumfs_proto::token_role::TokenRole;
use quorumfs_proto::{InodeNumber, Name, Sha256, Timestamp};
use serde::{Deserialize, Serialize};

use super::anchor::Anchor;
use super::{MountToken, TokenId, TokenScope};
use crate::identities::Provenance;
use crate::people::records::Holder;

/// Everything that the cluster has decided about a token. Its uses are observations, and are kept apart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// Digest of the secret part.
    pub secret: Sha256,
    /// A human-readable label.
    pub name: String,
    /// What it is for, and for which machine.
    pub role: TokenRole,
    /// What it may do. A mount token has `Read` or `Write`.
    pub scope: TokenScope,
    /// The path that the subtree to which it is restricted had at its creation; empty for the root.
    pub directory: Vec<Name>,
    /// The identity of that subtree for an API token, which `apply` fills in.
    pub anchor: Anchor,
    /// Through which door it reaches which files.
    pub reach: TokenReach,
    /// The owner of the entries that are created with it.
    pub owner: Option<Owner>,
    /// The user to whom it belongs.
    pub user: Option<Holder>,
    /// Who has created it. The chain is empty if that is not known.
    pub provenance: Provenance,
    /// The key with which the nodes prove their CAs to the holder of an API token.
    pub contact_key: Option<Sha256>,
    /// The time of the command that created it.
    pub created: Timestamp,
    /// The expiry time, if any.
    pub expires: Option<Timestamp>,
    /// The invitation that has created it together with the tokens of the user's other folders.
    pub invitation: Option<TokenId>,
}

/// The files that a credential reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenReach {
    /// Over HTTP, the tree of its directory.
    Directory,
    /// Over HTTP, only the top-level directories that it has created or was granted.
    OwnDirectories,
    /// Only through a mount.
    Mount {
        /// The directory that it mounts, wherever that moves.
        root: InodeNumber,
    },
}

impl Credential {
    /// Returns a general API token for all files that has no optional fact.
    pub fn new(secret: Sha256, name: String, scope: TokenScope) -> Credential {
        Credential {
            secret,
            name,
            role: TokenRole::General,
            scope,
            directory: Vec::new(),
            anchor: Anchor::default(),
            reach: TokenReach::Directory,
            owner: None,
            user: None,
            provenance: Provenance::default(),
            contact_key: None,
            created: Timestamp::default(),
            expires: None,
            invitation: None,
        }
    }

    /// Whether it is a mount token.
    pub fn is_for_mounts(&self) -> bool {
        matches!(self.reach, TokenReach::Mount { .. })
    }

    /// Returns what the requests of its mounts need, or `None` for an API token.
    pub fn mount_token(&self) -> Option<MountToken> {
        let TokenReach::Mount { root } = self.reach else {
            return None;
        };
        Some(MountToken {
            secret: self.secret,
            name: self.name.clone(),
            directory: self.directory.clone(),
            scope: Scope {
                root,
                is_read_only: self.scope == TokenScope::Read,
                owner: self.owner,
            },
            created: self.created,
            expires: self.expires,
        })
    }
}
