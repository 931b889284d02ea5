//! The cluster's identities: invitations, certificates and the certificate authority (CA).

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::{CredentialView, TokenRequest, TokenView};

/// A request to invite a machine. It has one of `node`, `mount` and `volumes`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InvitationRequest {
    /// Invite a node. This replaces an unused invitation for the same address.
    pub node: Option<InvitedNode>,
    /// Invite a client, which gets this mount token. With a `user` and no `directory`, it gets one for the
    /// home and for each team folder.
    pub mount: Option<TokenRequest>,
    /// Invite a worker with this name, which gets the administrator's token `volumes of NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<String>,
    /// Number of seconds until the invitation expires: at most a year, and a day by default.
    #[schema(minimum = 1)]
    pub seconds: Option<u64>,
}

/// A machine that is invited as a node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InvitedNode {
    /// The `host:port` of its gRPC port. Its certificate is issued for this host.
    pub grpc_address: String,
    /// Whether it stores no file data.
    #[serde(default)]
    pub witness: bool,
    /// Slots that it must not get, besides those of members and other invitations.
    #[serde(default)]
    pub reserved_slots: Vec<u16>,
}

/// An invitation, without its secret.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct InvitationView {
    /// The invitation's ID, in hexadecimal.
    pub id: String,
    /// The host of a node, or the name of a mount token or a worker.
    pub name: String,
    /// `node`, `witness`, `mount` or `volumes`.
    pub kind: String,
    /// `open`, `used` or `expired`.
    pub state: String,
    /// The slot of a node.
    pub slot: Option<u16>,
    /// The token of a mount or a worker, or the first of a user's tokens.
    pub token: Option<TokenView>,
    /// The directories of all its tokens.
    #[serde(default)]
    pub directories: Vec<String>,
    /// The creation time (RFC 3339).
    pub created: String,
    /// The expiry time (RFC 3339).
    pub expires: String,
    /// The credential that has created it, preceded by that one's creators. Empty if they are not known.
    pub created_by: Vec<CredentialView>,
}

/// A new invitation.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NewInvitation {
    /// The secret text for `quorumfs join`. It cannot be retrieved again.
    pub invitation: String,
    /// A risk that the administrator should know.
    pub warning: Option<String>,
    /// The invitation's stored attributes.
    #[serde(flatten)]
    pub view: InvitationView,
}

/// A request that replaces the contact key of the caller's token.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ContactKeyRequest {
    /// A random text. From now on, its SHA-256 is the key of `/backup-authority`.
    pub contact_secret: String,
}

/// A request that copies the key of the nodes' present CA to every node.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AdoptRequest {
    /// The CA's private key, in PEM format (PKCS #8).
    pub key: String,
    /// The slots that earlier invitations have promised, and that new ones must avoid.
    #[serde(default)]
    pub reserved_slots: Vec<u16>,
}

/// The state of the CA.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct AuthorityView {
    /// The certificates of the CAs that this node trusts, in PEM format.
    pub certificates: String,
    /// The SHA-256 of the CA certificate with which the cluster issues certificates, in hexadecimal; null if
    /// it does not hold the key.
    pub fingerprint: Option<String>,
    /// The replacement of the CA that is in progress.
    pub rotation: Option<RotationView>,
    /// The keys whose certificates the nodes reject.
    pub revoked: Vec<RevokedKey>,
}

/// A replacement of the CA.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RotationView {
    /// The SHA-256 of the new CA's certificate, in hexadecimal.
    pub fingerprint: String,
    /// `trust` adds the new CA, `issue` replaces the nodes' certificates, and `retire` removes the old CA.
    /// `withdraw` follows a cancellation.
    pub stage: String,
    /// The nodes that have not completed this stage, each with the reason.
    pub waiting_for: Vec<String>,
    /// When a node was stolen (RFC 3339).
    pub stolen_at: Option<String>,
}

/// A revoked key.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RevokedKey {
    /// The SHA-256 of the public key, in hexadecimal.
    pub key: String,
    /// Who had the key.
    pub holder: String,
}

/// A step in the replacement of the CA.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RotationAction {
    /// Create a new CA, unless a rotation is in progress. Nodes and connected mounts then trust both.
    Begin,
    /// Switch to the new CA once all nodes trust it. The nodes finish the rotation by themselves.
    Switch,
    /// Drop the new CA, which is possible until the switch.
    Cancel,
}

/// A request that controls the replacement of the CA.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotationRequest {
    /// The step to take.
    pub action: RotationAction,
    /// Only with `begin`: when a node was stolen, in seconds since 1970. The rotation then also replaces all
    /// S3 keys and ends all share links.
    pub stolen_unix_s: Option<u32>,
}

/// A request for a certificate from the cluster's CA.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateRequest {
    /// The holder's name.
    pub name: String,
    /// `node`, `admin` or `mount`.
    pub role: String,
    /// The host names and IP addresses of a node.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// The holder's SubjectPublicKeyInfo, in Base64.
    pub public_key: String,
    /// Number of days until the certificate expires.
    #[schema(minimum = 1)]
    pub days: u32,
}

/// A new certificate.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NewCertificate {
    /// The certificate, in PEM format.
    pub certificate: String,
}

/// A certificate that the cluster has issued or accepted, the key of a member, or a revoked key.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct CertificateView {
    /// The SHA-256 of the public key, in hexadecimal.
    pub key: String,
    /// The holder's name.
    pub name: String,
    /// `node`, `admin` or `mount`; null if only the key is known.
    pub role: Option<String>,
    /// The member that uses the key.
    pub slot: Option<u16>,
    /// When the cluster issued or first saw it (RFC 3339).
    pub created: Option<String>,
    /// The expiry time (RFC 3339). It is null for a member, which may have renewed its certificate since.
    pub expires: Option<String>,
    /// Whether the key is revoked.
    pub revoked: bool,
    /// The credential that has created it, preceded by that one's creators. Empty if they are not known.
    pub created_by: Vec<CredentialView>,
}

/// A request to reject all certificates with a key. It has either `certificate` or `key`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeRequest {
    /// A certificate with that key, in PEM format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// The SHA-256 of a key that `GET /certificates` lists, in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Accept the key again.
    #[serde(default)]
    pub undo: bool,
}

/// A request to shut out a stolen machine. It may be repeated. The machine's tokens must be revoked
/// separately.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TheftRequest {
    /// The machine's name, under which the theft is listed.
    pub name: String,
    /// Its slot if it is a member, under which the theft is listed too.
    pub slot: Option<u16>,
    /// The keys to revoke, as `GET /certificates` lists them.
    #[serde(default)]
    pub keys: Vec<String>,
    /// Whether the machine is or was a node. All S3 keys and share links then change, and a rotation of the
    /// CA begins. Until that ends, the old CA is trusted only for the members and for the certificates that
    /// were known at `stolen_unix_s`.
    #[serde(default)]
    pub node: bool,
    /// When it was stolen, in seconds since 1970.
    pub stolen_unix_s: Option<u32>,
}

/// The reported thefts.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TheftsView {
    /// When each machine was shut out (RFC 3339), by its name and by its slot.
    pub machines: std::collections::BTreeMap<String, String>,
    /// Whether a thief has the key of a CA that the nodes still trust for some certificates.
    pub exposed: bool,
}
