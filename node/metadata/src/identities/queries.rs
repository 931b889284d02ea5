//! Looks up the identities, the credentials and the provenance of tokens.

use std::sync::Arc;

use super::tables::Provenances;
use super::{Credentials, Identities, Provenance};
use crate::fault::Failure;
use crate::tokens::{ClusterKey, TokenId};
use crate::view::View;

impl View {
    /// Returns the CA, the nodes' keys and the invitations.
    pub fn identities(&self) -> Arc<Identities> {
        self.summary.identities.current.clone()
    }

    /// Returns the record of certificates and thefts.
    pub fn credentials(&self) -> Arc<Credentials> {
        self.summary.identities.credentials.clone()
    }

    /// Returns who has created the token, invitation or backup job `id`. The chain is empty if that is not
    /// known.
    pub fn provenance(&self, id: TokenId) -> Result<Provenance, Failure> {
        match self.get::<Provenances>(&id)? {
            Some(provenance) => Ok(provenance),
            None => Ok(self
                .credential(id)?
                .map(|found| found.provenance)
                .unwrap_or_default()),
        }
    }

    /// Returns the key from which S3 keys and share links are derived.
    pub fn signing_key(&self) -> Option<ClusterKey> {
        self.summary.identities.current.signing_key.or(self.cluster_key())
    }
}
