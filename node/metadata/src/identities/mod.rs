//! The cluster's identities: its certificate authority (CA), the keys of its nodes, revoked keys and
//! invitations.
//!
//! They are small and rarely change, so they are one row, which a command replaces if nobody else has since
//! it was read. The rules are with the proposers, and can therefore change without a feature level. The order
//! of fields and variants is part of the encoding.

mod apply;
mod credentials;
mod queries;
pub(crate) mod state;
pub(crate) mod tables;

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::{ClusterId, NodeId, Sha256, Timestamp};
use serde::{Deserialize, Serialize};

pub use self::credentials::{Ancestor, CertificateRecord, Credentials, Exposure, Provenance};
use crate::tokens::{ClusterKey, TokenId};

/// The SHA-256 of a certificate or of a SubjectPublicKeyInfo.
type Fingerprint = [u8; 32];

/// Everything that the cluster knows about certificates and invitations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identities {
    /// The number of changes so far.
    pub epoch: u64,
    /// The cluster that made the last change. A disaster recovery creates another.
    pub cluster: Option<ClusterId>,
    /// The CA with which nodes issue certificates, if an administrator has handed over its key.
    pub authority: Option<Authority>,
    /// The replacement of the CA that is in progress.
    pub rotation: Option<Rotation>,
    /// The keys of the members, and of former ones until they are revoked.
    pub nodes: BTreeMap<NodeId, NodeKeys>,
    /// The revoked keys, each with its holder.
    pub revoked: BTreeMap<Fingerprint, String>,
    /// The invitations. That of a mount or a worker has the ID of its token, and that of a user the ID of its
    /// first one.
    pub invitations: BTreeMap<TokenId, InvitationRecord>,
    /// The slots that the CA promised in long invitations before the cluster held its key.
    pub reserved_slots: BTreeSet<u16>,
    /// Replaces the cluster key for S3 keys, share links and tickets after a theft.
    pub signing_key: Option<ClusterKey>,
}

impl Identities {
    /// Returns the stage of the rotation, if there is one.
    pub fn stage(&self) -> Option<Stage> {
        self.rotation.as_ref().map(|rotation| rotation.stage)
    }

    /// Fails while the CA is replaced after a theft. The thief still counts as an administrator, and must get
    /// nothing of the new CA.
    pub fn require_no_theft(&self) -> Result<(), String> {
        const REFUSAL: &str =
            "after a theft, nodes and certificates can be added only once `quorumfs tls rotate` has finished";
        match &self.rotation {
            Some(rotation) if rotation.stolen_at.is_some() && rotation.stage != Stage::Withdraw => {
                Err(REFUSAL.into())
            }
            _ => Ok(()),
        }
    }
}

/// A CA.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// The fingerprint of its certificate.
    pub fingerprint: Fingerprint,
    /// Its certificate, in PEM format.
    pub certificate: String,
    /// Its private key, in PEM format.
    pub key: String,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Authority({})", Sha256(self.fingerprint))
    }
}

/// A replacement of the CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// The new CA.
    pub next: Authority,
    /// What each node must do now.
    pub stage: Stage,
    /// The nodes that have done it, or why they cannot.
    pub reports: BTreeMap<NodeId, Result<(), String>>,
    /// When a node was stolen.
    pub stolen_at: Option<Timestamp>,
    /// Whether a disaster recovery may have lost the switch to the new CA, which some nodes would then use
    /// already.
    pub may_have_switched: bool,
}

/// A stage of a [`Rotation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum Stage {
    /// Trust the new CA too.
    Trust,
    /// Use a new key, with a certificate from the new CA.
    Issue,
    /// Trust only the new CA.
    Retire,
    /// Stop trusting the new CA, because the rotation was cancelled.
    Withdraw,
}

/// The keys that a node has used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKeys {
    /// The keys, in no order.
    pub keys: BTreeSet<Fingerprint>,
    /// The key that it has reported last. Until then, `keys` come from its invitations.
    pub current: Option<Fingerprint>,
}

/// An invitation, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationRecord {
    /// The digest of the secret.
    pub secret: Sha256,
    /// The invited node; `None` for a mount or a worker.
    pub node: Option<Seat>,
    /// When it was created.
    pub created: Timestamp,
    /// When it expires, unless it is redeemed.
    pub expires: Timestamp,
    /// The key of the node that has redeemed it, or the digest of the token's secret.
    pub redeemed_by: Option<Fingerprint>,
}

/// The place of an invited node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    /// Its slot.
    pub slot: u16,
    /// Its gRPC address.
    pub address: String,
    /// Whether it stores no file data.
    pub is_witness: bool,
}

impl Seat {
    /// Returns the host in its address.
    pub fn host(&self) -> &str {
        quorumfs_proto::address::host_of(&self.address)
    }
}
