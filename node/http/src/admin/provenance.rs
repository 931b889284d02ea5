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
use quorumfs_metadata::identities::{Credential, Provenance};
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
            (Some(Caller::Token(id)), _) => {
                let name = view.token(*id).map_err(refusal)?.map(|token| token.name);
                let own = Credential::Token(*id, name.unwrap_or_default());
                (view.provenance(*id).map_err(refusal)?, own)
            }
            (Some(Caller::Certificate), Some(shown)) => {
                let subject = Subject::of_der(&shown.certificate).unwrap_or_default();
                let key = fingerprint(&subject.public_key);
                let credentials = view.credentials();
                let record = credentials.certificates.iter().find(|record| record.key == key);
                let own = Credential::Certificate(key, subject.name.chars().take(64).collect());
                (
                    record.map(|record| record.provenance.clone()).unwrap_or_default(),
                    own,
                )
            }
            (Some(Caller::OwnToken), _) => (
                Provenance::default(),
                Credential::Node(node.own().id.slot, host_of(node.own())),
            ),
            _ => (Provenance::default(), Credential::Anonymous),
        };
        chain.truncate(CHAIN_MAX - 1);
        chain.push(own);
        Ok(Creator(Provenance(chain)))
    }
}

impl Creator {
    /// Records this as the creator of the token, invitation or backup job `id`.
    pub(super) async fn record(&self, node: &Node, id: TokenId) -> Result<(), ApiError> {
        let context = &parts(node)?.context;
        call_leader(
            node,
            AdminRequest::Commit(LogBody::SetProvenance {
                id,
                provenance: self.0.clone(),
            }),
        )
        .await??;
        // If this fails, this node only learns of the record a little later.
        let _ = context.catch_up().await;
        Ok(())
    }
}

/// Describes the links of a chain.
pub(super) fn creators(provenance: &Provenance) -> Vec<CredentialView> {
    let describe = |credential: &Credential| {
        let (kind, id, name) = match credential {
            Credential::Token(id, name) => ("token", format!("{:016x}", id.0), name.as_str()),
            Credential::Certificate(key, name) => ("certificate", hex::encode(key), name.as_str()),
            Credential::Node(slot, host) => ("node", slot.to_string(), host.as_str()),
            Credential::Anonymous => ("anonymous", String::new(), ""),
        };
        CredentialView {
            kind: kind.into(),
            id,
            name: name.into(),
        }
    };
    provenance.0.iter().map(describe).collect()
}
