//! The record of certificates, of who has created each credential, and of thefts. The order of fields and
//! variants is part of the encoding.

use std::collections::BTreeMap;

use quorumfs_proto::Timestamp;
use quorumfs_proto::token_role::TokenRole;
use serde::{Deserialize, Serialize};

use super::Fingerprint;
use crate::tokens::TokenId;

/// The certificates and the thefts. They change together with the [`Identities`](super::Identities), and
/// share their epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// The certificates that the cluster has issued or that a node has accepted, oldest first.
    pub certificates: Vec<CertificateRecord>,
    /// When each stolen machine was last shut out, by its name and by its slot.
    pub thefts: BTreeMap<String, Timestamp>,
    /// Present until the secrets that a stolen node knows are replaced.
    pub exposure: Option<Exposure>,
}

/// A certificate, and its renewals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateRecord {
    /// The holder's key.
    pub key: Fingerprint,
    /// The holder's name.
    pub name: String,
    /// `node`, `admin` or `mount`.
    pub role: String,
    /// The CA that has signed it, unless an intermediate one has.
    pub authority: Option<Fingerprint>,
    /// When the cluster issued it, or first saw it.
    pub recorded: Timestamp,
    /// When it expires, in seconds since 1970.
    pub ends_unix_s: i64,
    /// Empty if it was issued outside the cluster, or before the cluster kept this record.
    pub provenance: Provenance,
}

/// The state after the theft of a node, whose disk has the keys of the CA and of S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposure {
    /// When the node was stolen, if that is known.
    pub since: Option<Timestamp>,
    /// The CA that was created after the node was shut out.
    pub safe_authority: Option<Fingerprint>,
}

/// The credential of the request that has created another, preceded by the one that has created that, and so
/// on. The chain is copied, so that revoking a link hides nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance(pub Vec<Ancestor>);

/// A link of a [`Provenance`]: what a request has authenticated with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ancestor {
    /// An API token, with its name, which states its role.
    Token(TokenId, String),
    /// The key of a certificate, with the holder's name.
    Certificate(Fingerprint, String),
    /// The `admin-token` of the node in this slot, with its host. A later node may get the same slot.
    Node(u16, String),
    /// Nothing, because the node requires no credentials.
    Anonymous,
    /// An API token whose name does not state its role. There is none below feature level 43.
    TokenInRole(TokenId, String, TokenRole),
}
