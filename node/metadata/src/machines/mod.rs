//! The record of which machines have used each credential, and the *machine fences*. There is none below
//! [`level::MACHINES`](crate::level::MACHINES). The order of fields and variants is part of the encoding.
//!
//! Invariants:
//! - A credential has at most [`USES_MAX`] uses, in the order of their first report. None is removed while
//!   the credential exists, so its holder can neither hide earlier ones nor displace those of others.
//! - A mount that names a fenced machine has no live session, and opens none.

mod apply;
mod queries;
pub(crate) mod tables;

use quorumfs_proto::{Machine, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::tokens::TokenId;

/// Maximum number of pairs of ID and host name that are recorded for one credential.
pub const USES_MAX: usize = if cfg!(test) { 3 } else { 128 };

/// A credential that machines can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CredentialId {
    /// No credential, because the cluster requires none.
    Nothing,
    /// An API token, a mount token or the token of a backup job.
    Token(TokenId),
    /// The private key of a certificate or of the CA, by the beginning of its fingerprint.
    Key(u64),
    /// The data directory of a node.
    Node(NodeId),
    /// The `admin-token` of the node in this slot, by the beginning of its digest.
    AdminToken(u16, u64),
}

impl CredentialId {
    /// Returns the private key with this fingerprint.
    pub fn key(fingerprint: &[u8; 32]) -> CredentialId {
        CredentialId::Key(beginning_of(fingerprint))
    }

    /// Returns the `admin-token` with this digest.
    pub fn admin_token(slot: u16, digest: &[u8; 32]) -> CredentialId {
        CredentialId::AdminToken(slot, beginning_of(digest))
    }
}

fn beginning_of(digest: &[u8; 32]) -> u64 {
    digest.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// The use of a credential by a machine under one host name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Use {
    /// What the machine has reported.
    pub machine: Machine,
    /// When it was first recorded.
    pub first: Timestamp,
    /// When it was last recorded.
    pub last: Timestamp,
}

/// The fence of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// A host name by which the fence can be ended when the machine has no credential left.
    pub host: String,
    /// When it began.
    pub since: Timestamp,
}
