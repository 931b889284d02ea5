//! Looks up credentials.
//!
//! Invariant: API tokens and mount tokens have a table each, so a lookup for one door never finds a token of
//! the other.

use quorumfs_proto::Sha256;

use super::TokenId;
use super::credential::Credential;
use super::logins::EndedLogins;
use super::tables::{Logouts, MountTokens};
use crate::fault::{Failure, StorageFault};
use crate::tables::Tokens;
use crate::view::View;

impl View {
    /// Returns an API token.
    pub fn token(&self, id: TokenId) -> Result<Option<Credential>, Failure> {
        Ok(self.api_credential(id)?)
    }

    /// Whether there is an API token with this ID.
    pub fn has_token(&self, id: TokenId) -> Result<bool, Failure> {
        Ok(self.contains::<Tokens>(&id)?)
    }

    /// Returns all API tokens.
    pub fn tokens(&self) -> Result<Vec<(TokenId, Credential)>, Failure> {
        let rows = self.layers.all::<Tokens, Vec<_>>()?.into_iter();
        rows.map(|(id, row)| Ok((id, self.of_token_row(id, row)?)))
            .collect()
    }

    /// Returns the whole record of a mount token. Unlike [`View::mount_token`], this reads a row.
    pub fn mount_credential(&self, id: TokenId) -> Result<Option<Credential>, StorageFault> {
        let row = self.get::<MountTokens>(&id)?;
        row.map(|row| self.of_mount_row(id, row)).transpose()
    }

    /// Returns the whole records of all mount tokens.
    pub fn mount_credentials(&self) -> Result<Vec<(TokenId, Credential)>, StorageFault> {
        let rows = self.layers.all::<MountTokens, Vec<_>>()?.into_iter();
        rows.map(|(id, row)| Ok((id, self.of_mount_row(id, row)?)))
            .collect()
    }

    /// Returns an API token or a mount token. It must not be used to admit a request.
    pub fn credential(&self, id: TokenId) -> Result<Option<Credential>, StorageFault> {
        match self.api_credential(id)? {
            None => self.mount_credential(id),
            found => Ok(found),
        }
    }

    /// Returns the key with which the nodes prove their CAs to the holder of an API token or a backup job.
    pub fn contact_key(&self, id: TokenId) -> Result<Option<Sha256>, Failure> {
        match self.backup_job(id) {
            Some(job) => Ok(Some(job.contact_key)),
            None => Ok(self.token(id)?.and_then(|token| token.contact_key)),
        }
    }

    /// Returns the ended logins of `account`.
    pub fn ended_logins(&self, account: TokenId) -> Result<EndedLogins, StorageFault> {
        Ok(self.get::<Logouts>(&account)?.unwrap_or_default())
    }

    /// Returns the remaining tokens of the invitation `id`, oldest first. For that of a user, this reads all
    /// mount tokens.
    pub fn invited_tokens(&self, id: TokenId) -> Result<Vec<(TokenId, Credential)>, StorageFault> {
        if let Some(only) = self.credential(id)?.filter(|token| token.invitation.is_none()) {
            return Ok(vec![(id, only)]);
        }
        let mut tokens = self.mount_credentials()?;
        tokens.retain(|(_, token)| token.invitation == Some(id));
        tokens.sort_by_key(|(_, token)| token.created);
        Ok(tokens)
    }

    pub(super) fn api_credential(&self, id: TokenId) -> Result<Option<Credential>, StorageFault> {
        let row = self.get::<Tokens>(&id)?;
        row.map(|row| self.of_token_row(id, row)).transpose()
    }
}
