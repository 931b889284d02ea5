//! Creates, changes and removes credentials.
//!
//! Invariants:
//! - [`RowWriter::put_credential`] writes every credential, so the old entries and the new one give the same
//!   record.
//! - A credential's `user` agrees with that user's `tokens` in [`People`](crate::people::People).
//! - The directory of a mount token, unless it is the root directory, has rows in `Scopes` and `Quotas` as
//!   long as the token exists.

use quorumfs_proto::scope::Owner;
use quorumfs_proto::token_role::{Hold, TokenRole};
use quorumfs_proto::{FsError, InodeNumber, Sha256};

use super::scopes::add_scope;
use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::command::Effects;
use crate::fault::{Failure, StorageFault};
use crate::identities::tables::Provenances;
use crate::limits::{LINKS_MAX, TOKENS_MAX, level};
use crate::people::tables::LastUses;
use crate::store::overlay::KeyRange;
use crate::tables::{OpenUntilToken, Tokens};
use crate::tokens::credential::{Credential, TokenReach};
use crate::tokens::layouts::{Stored, Token};
use crate::tokens::tables::{Links, Logouts, MountTokens, RemovedTokens};
use crate::tokens::{ClusterKey, MountToken, TokenId};

impl RowWriter {
    /// Applies [`crate::LogBody::CreateCredential`].
    pub(crate) fn create_credential(
        &mut self,
        id: TokenId,
        credential: &Credential,
        hold: Option<Hold>,
        cluster_key: ClusterKey,
    ) -> Result<(), Failure> {
        self.require_level(level::CREDENTIALS)?;
        match self.credential(id)? {
            Some(known) if known.secret == credential.secret && known.reach == credential.reach => {
                return Ok(());
            }
            Some(_) => return Err(FsError::Exists.into()),
            None => {}
        }
        if let Some(hold) = hold {
            self.require_hold(&credential.role, hold)?;
        }
        self.atomically(|writer| {
            writer.give_token(id, credential)?;
            writer.ensure_cluster_key(cluster_key);
            writer.add_credential(id, credential.clone())
        })
    }

    /// Fails unless the worker in `role` may hold its volume. The tokens of 0.6.0 count too, because their
    /// names give them a role.
    fn require_hold(&self, role: &TokenRole, hold: Hold) -> Result<(), Failure> {
        let volume = role.held_volume().ok_or(FsError::InvalidArgument)?;
        let mut holders = self.mount_credentials()?;
        holders.retain(|(_, other)| other.role.held_volume() == Some(volume));
        let has_rival = holders.iter().any(|(_, other)| other.role != *role);
        if has_rival || (hold == Hold::Keep && holders.is_empty()) {
            return Err(FsError::WouldBlock.into());
        }
        Ok(())
    }

    /// Stores `credential` with the time of this entry. It may replace an API token. The result is
    /// [`FsError::NoSpace`] if there are too many tokens or quotas.
    fn add_credential(&mut self, id: TokenId, mut credential: Credential) -> Result<(), Failure> {
        match credential.reach {
            TokenReach::Mount { root } => self.admit_mount_token(root)?,
            TokenReach::Directory | TokenReach::OwnDirectories => self.admit_api_token(id)?,
        }
        let has_tree = !credential.is_for_mounts() && !credential.directory.is_empty();
        if has_tree && self.summary.feature_level >= level::FOLDERS {
            credential.anchor = self.anchor_at(&credential.directory)?;
        }
        credential.created = self.now;
        Ok(self.put_credential(id, credential)?)
    }

    /// Stores the account of a new user. The number of users has its own limit, so no tokens are counted.
    pub(crate) fn add_account(&mut self, id: TokenId, account: Credential) -> Result<(), StorageFault> {
        let mut account = self.with_creators_and_user(id, account)?;
        account.created = self.now;
        self.remove_existing::<OpenUntilToken>(&())?;
        self.put_credential(id, account)
    }

    /// From [`level::CONDITIONS`] on, an API token also enables authentication in a cluster that was open
    /// until its first one.
    fn admit_api_token(&mut self, id: TokenId) -> Result<(), Failure> {
        let count = self.collect_keys::<Tokens>(KeyRange::ALL, TOKENS_MAX)?.len();
        if count == TOKENS_MAX && !self.has_token(id)? {
            return Err(FsError::NoSpace.into());
        }
        if self.summary.feature_level >= level::CONDITIONS {
            self.remove_existing::<OpenUntilToken>(&())?;
        }
        Ok(())
    }

    fn admit_mount_token(&mut self, root: InodeNumber) -> Result<(), Failure> {
        if self.summary.scopes.tokens.len() >= TOKENS_MAX {
            return Err(FsError::NoSpace.into());
        }
        if root != InodeNumber::ROOT {
            self.atomically(|writer| {
                let mut step = Transaction::new(writer, 0);
                add_scope(&mut step, root)?;
                step.finish()
            })?;
            // Sessions cannot see the boundary that a directory records, so there are no leases to recall.
            self.effects = Effects::default();
        }
        Ok(())
    }

    /// Changes the credential `id`, if there is one.
    pub(crate) fn change_credential(
        &mut self,
        id: TokenId,
        change: impl FnOnce(&mut Credential),
    ) -> Result<(), StorageFault> {
        let Some(before) = self.credential(id)? else {
            return Ok(());
        };
        let mut after = before.clone();
        change(&mut after);
        if after != before {
            self.put_credential(id, after)?;
        }
        Ok(())
    }

    /// Writes `credential` in the form that the feature level allows.
    fn put_credential(&mut self, id: TokenId, credential: Credential) -> Result<(), StorageFault> {
        if let Some(token) = credential.mount_token() {
            self.scopes_mut().tokens.insert(id, token);
        } else {
            self.set_token_owner(id, credential.owner.filter(|_| credential.user.is_none()));
        }
        if self.summary.feature_level < level::CREDENTIALS {
            return self.put_old_rows(id, &credential);
        }
        // The provenance of a backup job outlives the mount token that shares its ID.
        if self.backup_job(id).is_none() {
            self.remove_existing::<Provenances>(&id)?;
        }
        if credential.is_for_mounts() {
            self.put::<MountTokens>(&id, &Stored::Whole(Box::new(credential)));
        } else {
            self.remove_side_rows(id)?;
            self.put::<Tokens>(&id, &Stored::Whole(Box::new(credential)));
        }
        Ok(())
    }

    /// Applies [`crate::LogBody::SetContactKey`].
    pub(crate) fn set_contact_key(&mut self, id: TokenId, key: &Sha256) -> Result<(), Failure> {
        self.require_level(level::MACHINES)?;
        if self.has_token(id)? {
            self.change_credential(id, |credential| credential.contact_key = Some(*key))?;
        }
        Ok(())
    }

    /// Applies [`crate::LogBody::EndLogin`].
    pub(crate) fn end_login(&mut self, account: TokenId, expires_s: u32) -> Result<(), Failure> {
        self.require_level(level::LAPTOPS)?;
        if self.has_token(account)? {
            let mut ended = self.ended_logins(account)?;
            ended.insert(expires_s);
            self.put::<Logouts>(&account, &ended);
        }
        Ok(())
    }

    /// Removes an API token with its links.
    pub(crate) fn remove_token(&mut self, id: TokenId) -> Result<(), StorageFault> {
        self.remove::<Tokens>(&id);
        self.set_token_owner(id, None);
        self.remove_side_rows(id)?;
        for key in self.collect_keys::<Links>(Links::of(id), LINKS_MAX)? {
            self.remove_link(key)?;
        }
        self.remove_existing::<LastUses>(&id)?;
        self.remove_existing::<Logouts>(&id)?;
        self.drop_unused_provenance(id)
    }

    /// Applies [`crate::LogBody::RemoveMountToken`].
    pub(crate) fn remove_mount_token(&mut self, id: TokenId) -> Result<(), StorageFault> {
        let Some(token) = self.scopes_mut().tokens.remove(&id) else {
            return Ok(());
        };
        self.remove::<MountTokens>(&id);
        self.drop_unused_provenance(id)?;
        let mut removed = self.get::<RemovedTokens>(&())?.unwrap_or_default();
        removed.push(id);
        self.put::<RemovedTokens>(&(), &removed);

        self.release_scope(token.scope.root)
    }
}

/// The entries with which 0.6.0 creates tokens.
impl RowWriter {
    /// Applies [`crate::LogBody::SetToken`].
    pub(crate) fn set_token(&mut self, id: TokenId, token: Option<&Token>) -> Result<(), Failure> {
        // Below this level some nodes may not support tokens, so all nodes ignore the entry.
        if self.summary.feature_level < level::TOKENS {
            return Ok(());
        }
        match token {
            Some(token) => self.replace_token(id, token.clone().into()),
            None => Ok(self.remove_token(id)?),
        }
    }

    /// Applies [`crate::LogBody::SetTokenWithOwner`].
    pub(crate) fn set_token_with_owner(
        &mut self,
        id: TokenId,
        token: &Token,
        owner: Owner,
    ) -> Result<(), Failure> {
        self.require_level(level::TEAMS)?;
        let mut credential = Credential::from(token.clone());
        credential.owner = Some(owner);
        self.replace_token(id, credential)
    }

    /// Applies [`crate::LogBody::SetLimitedToken`].
    pub(crate) fn set_limited_token(&mut self, id: TokenId, token: &Token) -> Result<(), Failure> {
        self.require_level(level::ACTORS)?;
        let mut credential = Credential::from(token.clone());
        credential.reach = TokenReach::OwnDirectories;
        self.replace_token(id, credential)
    }

    /// Creates an API token, or replaces one and keeps the facts that other entries have set.
    pub(crate) fn replace_token(&mut self, id: TokenId, credential: Credential) -> Result<(), Failure> {
        let mut credential = self.with_creators_and_user(id, credential)?;
        if let Some(known) = self.api_credential(id)? {
            credential.provenance = known.provenance;
            credential.contact_key = known.contact_key;
        }
        self.add_credential(id, credential)
    }

    /// Applies [`crate::LogBody::CreateMountToken`].
    pub(crate) fn create_mount_token(
        &mut self,
        id: TokenId,
        token: &MountToken,
        cluster_key: ClusterKey,
    ) -> Result<(), Failure> {
        self.require_level(level::MOUNT_TOKENS)?;
        let known = self.mount_token(id);
        if known.is_some_and(|known| known.secret == token.secret && known.scope == token.scope) {
            return Ok(());
        }
        if known.is_some() || self.has_token(id)? {
            return Err(FsError::Exists.into());
        }
        let credential = self.with_creators_and_user(id, token.clone().into())?;
        self.add_credential(id, credential)?;
        self.ensure_cluster_key(cluster_key);
        Ok(())
    }
}
