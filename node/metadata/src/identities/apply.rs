//! Replaces the identities and the credentials, and records who has created a token.
//!
//! Invariant: all tokens of a redeemed invitation have the secret of the machine that redeemed it.

use std::sync::Arc;

use quorumfs_proto::{FsError, Sha256, level};

use super::tables::{CredentialsRow, IdentitiesRow, Provenances};
use super::{Credentials, Identities, Provenance};
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::machines::CredentialId;
use crate::machines::tables::MachineUses;
use crate::tables::Tokens;
use crate::tokens::TokenId;

impl RowWriter {
    /// Applies [`crate::LogBody::ChangeIdentities`].
    pub(crate) fn change_identities(&mut self, next: &Identities) -> Result<(), Failure> {
        self.require_level(level::IDENTITIES)?;
        if next.epoch != self.summary.identities.current.epoch + 1 {
            return Err(FsError::Stale.into());
        }
        for (id, invitation) in &next.invitations {
            if let (None, Some(secret)) = (&invitation.node, invitation.redeemed_by.map(Sha256))
                && (self.summary.feature_level >= level::MACHINES || self.mount_token(*id).is_some())
            {
                self.change_credential(*id, |credential| credential.secret = secret)?;
                let before = self.summary.identities.current.invitations.get(id);
                let is_new = before.is_none_or(|before| before.redeemed_by.is_none());
                if is_new && self.summary.feature_level >= level::LAPTOPS {
                    for (token, _) in self.invited_tokens(*id)? {
                        self.change_credential(token, |credential| credential.secret = secret)?;
                    }
                }
            }
        }
        self.put::<IdentitiesRow>(&(), next);
        let before = std::mem::replace(&mut self.identities_mut().current, Arc::new(next.clone()));
        for id in before.invitations.keys() {
            self.drop_unused_provenance(*id)?;
        }
        Ok(())
    }

    /// Applies [`crate::LogBody::ChangeCredentials`].
    pub(crate) fn change_credentials(
        &mut self,
        identities: &Identities,
        credentials: &Credentials,
    ) -> Result<(), Failure> {
        self.require_level(level::THEFT)?;
        self.change_identities(identities)?;
        self.put::<CredentialsRow>(&(), credentials);
        let before = std::mem::replace(
            &mut self.identities_mut().credentials,
            Arc::new(credentials.clone()),
        );
        for dropped in &before.certificates {
            if credentials
                .certificates
                .iter()
                .all(|kept| kept.key != dropped.key)
            {
                self.remove_existing::<MachineUses>(&CredentialId::key(&dropped.key))?;
            }
        }
        Ok(())
    }

    /// Applies [`crate::LogBody::SetProvenance`].
    pub(crate) fn set_provenance(&mut self, id: TokenId, provenance: &Provenance) -> Result<(), Failure> {
        self.require_level(level::THEFT)?;
        let is_in_record = self.summary.feature_level >= level::CREDENTIALS
            && self.backup_job(id).is_none()
            && self.credential(id)?.is_some();
        if is_in_record {
            self.change_credential(id, |credential| credential.provenance = provenance.clone())?;
        } else if self.is_credential(id)? {
            self.put::<Provenances>(&id, provenance);
        }
        Ok(())
    }

    /// Removes the provenance and the uses of `id` if that names nothing any more. A mount token shares its
    /// ID with an invitation or a job.
    pub(crate) fn drop_unused_provenance(&mut self, id: TokenId) -> Result<(), StorageFault> {
        if !self.is_credential(id)? {
            self.remove_existing::<Provenances>(&id)?;
            self.remove_existing::<MachineUses>(&CredentialId::Token(id))?;
        }
        Ok(())
    }

    pub(crate) fn is_credential(&self, id: TokenId) -> Result<bool, StorageFault> {
        Ok(self.summary.identities.current.invitations.contains_key(&id)
            || self.mount_token(id).is_some()
            || self.backup_job(id).is_some()
            || self.contains::<Tokens>(&id)?)
    }
}
