//! The role of a certificate, which is a URI among its subject alternative names, and its holder.

use quorumfs_proto::journal::Principal;
use quorumfs_runtime::tls::issue::Subject;
use quorumfs_runtime::tls::{fingerprint, uris_of};
use rustls::pki_types::CertificateDer;

/// The URI in the certificate of a node.
pub const NODE_URI: &str = "quorumfs:node";
/// The URI in the certificate of an administrator.
const ADMINISTRATOR_URI: &str = "quorumfs:admin";

/// The role that a certificate grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A node of the cluster.
    Node,
    /// An administrator or an administration tool.
    Administrator,
    /// Any other client, such as a mount.
    Mount,
}

/// Returns the role that a certificate grants. A certificate without a readable role counts as a mount's.
pub fn role_of(certificate: &CertificateDer<'_>) -> Role {
    let uris = uris_of(certificate);
    let has = |role: &str| uris.iter().any(|uri| uri == role);
    if has(NODE_URI) {
        Role::Node
    } else if has(ADMINISTRATOR_URI) {
        Role::Administrator
    } else {
        Role::Mount
    }
}

/// Returns the holder of a certificate, as the journal names it: by the name with which it was issued. One of
/// a foreign CA may have none, and then goes by its first host, or by the beginning of its fingerprint.
pub fn principal_of(certificate: &CertificateDer<'_>) -> Principal {
    let Subject { name, hosts, .. } = Subject::of_der(certificate).unwrap_or_default();
    let name = [name].into_iter().chain(hosts).find(|name| !name.is_empty());
    let digest = || hex::encode(&fingerprint(certificate)[..8]);
    Principal::certificate(name.unwrap_or_else(digest))
}
