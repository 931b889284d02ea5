//! Replaces the identities.
//!
//! Invariant: the token of a redeemed invitation has the secret of the mount that redeemed it.

use std::sync::Arc;

use quorumfs_proto::{FsError, Sha256, level};

use super::Identities;
use super::tables::IdentitiesRow;
use crate::apply::writer::RowWriter;
use crate::tokens::tables::MountTokens;

impl RowWriter {
    /// Applies [`crate::LogBody::ChangeIdentities`].
    pub(crate) fn change_identities(&mut self, next: &Identities) -> Result<(), FsError> {
        self.require_level(level::IDENTITIES)?;
        if next.epoch != self.summary.identities.epoch + 1 {
            return Err(FsError::Stale);
        }
        for (id, invitation) in &next.invitations {
            if let (None, Some(secret)) = (&invitation.node, invitation.redeemed_by.map(Sha256))
                && let Some(mut token) = self
                    .summary
                    .scopes
                    .tokens
                    .get(id)
                    .filter(|token| token.secret != secret)
                    .cloned()
            {
                token.secret = secret;
                self.put::<MountTokens>(id, &token);
                Arc::make_mut(&mut self.summary.scopes).tokens.insert(*id, token);
            }
        }
        self.put::<IdentitiesRow>(&(), next);
        self.summary.identities = Arc::new(next.clone());
        Ok(())
    }
}
