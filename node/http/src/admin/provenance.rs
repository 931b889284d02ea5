//! Finds and records the credential through which a token, an invitation, a backup job or a certificate is
//! created.
//!
//! Invariant: a secret is returned only after its provenance is stored.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use quorumfs_api::access::CredentialView;
use quorumfs_metadata::LogBody;
use quorumfs_metadata::TokenId;
use quorumfs_metadata::identities::{Ancestor, Provenance};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_cluster::replication::report::host_of;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_runtime::tls::ClientCertificate;
use quorumfs_runtime::tls::fingerprint;
use quorumfs_runtime::tls::issue::Subject;

use super::leader::call_leader;
use super::{parts, refusal};
use crate::authorization::Caller;
use quorumfs_node_shared::node::Node;

/// A longer chain keeps its oldest links, which its later creators cannot choose, and the newest.
const CHAIN_MAX: usize = 8;

/// The provenance of whatever the request creates.
pub(super) struct Creator(pub(super) Provenance);

impl FromRequestParts<Arc<Node>> for Creator {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, node: &Arc<Node>) -> Result<Creator, ApiError> {
        let view = parts(node)?.context.view();
        let shown = request.extensions.get::<Arc<ClientCertificate>>();
        let (Provenance(mut chain), own) = match (request.extensions.get::<Caller>(), shown) {
            (Some(Caller::Token(id)), _) => match view.token(*id).map_err(refusal)? {
                Some(token) => (token.provenance.clone(), Ancestor::of_token(*id, &token)),
                None => (Provenance::default(), Ancestor::Token(*id, String::new())),
            },
            (Some(Caller::Certificate), Some(shown)) => {
                let subject = Subject::of_der(&shown.certificate).unwrap_or_default();
                let key = fingerprint(&subject.public_key);
                let credentials = view.credentials();
                let record = credentials.certificates.iter().find(|record| record.key == key);
                let own = Ancestor::Certificate(key, subject.name.chars().take(64).collect());
                (
                    record.map(|record| record.provenance.clone()).unwrap_or_default(),
                    own,
                )
            }
            (Some(Caller::OwnToken), _) => (
                Provenance::default(),
                Ancestor::Node(node.own().id.slot, host_of(node.own())),
            ),
            _ => (Provenance::default(), Ancestor::Anonymous),
        };
        chain.truncate(CHAIN_MAX - 1);
        chain.push(own);
        Ok(Creator(Provenance(chain)))
    }
}

/// Records the creators of a node's invitation, a backup job or a user's password. A new token has them in
/// its record.
pub(super) async fn record(node: &Node, id: TokenId, provenance: &Provenance) -> Result<(), ApiError> {
    let provenance = provenance.clone();
    call_leader(
        node,
        AdminRequest::Commit(LogBody::SetProvenance { id, provenance }),
    )
    .await??;
    // If this fails, this node only learns of the record a little later.
    let _ = parts(node)?.context.catch_up().await;
    Ok(())
}

/// Describes the links of a chain.
pub(super) fn creators(provenance: &Provenance) -> Vec<CredentialView> {
    provenance.0.iter().map(describe).collect()
}

fn describe(ancestor: &Ancestor) -> CredentialView {
    let (kind, id, name) = match ancestor {
        Ancestor::Token(id, name) | Ancestor::TokenInRole(id, name, _) => {
            ("token", format!("{:016x}", id.0), name.as_str())
        }
        Ancestor::Certificate(key, name) => ("certificate", hex::encode(key), name.as_str()),
        Ancestor::Node(slot, host) => ("node", slot.to_string(), host.as_str()),
        Ancestor::Anonymous => ("anonymous", String::new(), ""),
    };
    CredentialView {
        kind: kind.into(),
        id,
        name: name.into(),
        role: ancestor.role(),
    }
}
