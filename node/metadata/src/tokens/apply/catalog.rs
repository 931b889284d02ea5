//! Creates and removes tokens, and binds sessions to mount tokens, which do not exist below
//! [`level::MOUNT_TOKENS`].
//!
//! Invariants:
//!
//! - The directory of a mount token, unless it is the root directory, has rows in `Scopes` and `Quotas` as
//!   long as the token exists.
//! - A session is bound when it is first opened or never, and stays bound until it is forgotten.
//!
//! A mount token works only after its tree has been counted, and snapshots from before the count are hidden
//! from it. A session cannot take an ID that another session or an existing chunk has. A reserved inode
//! number works once, and only with the token that reserved it.

use quorumfs_proto::scope::Owner;
use quorumfs_proto::{FsError, InodeNumber, SessionId, Sha256, Timestamp};

use super::scopes::add_scope;
use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::command::{ApplyResult, Effects, SessionKey};
use crate::fault::{Failure, StorageFault};
use crate::limits::{CONFINED_SESSIONS_MAX, LINKS_MAX, TOKEN_SESSIONS_MAX, TOKENS_MAX, level};
use crate::people::tables::LastUses;
use crate::store::overlay::KeyRange;
use crate::tables::{Chunks, OpenUntilToken, SessionKeys, Sessions, Tokens};
use crate::tokens::links::Link;
use crate::tokens::tables::{
    ClusterKeyRow, ContactKeys, LimitedTokens, Links, MountTokens, RemovedTokens, Reservations,
    ReservedUntil, SessionTokens, TokenOwners,
};
use crate::tokens::{ClusterKey, MountToken, Token, TokenId};

impl RowWriter {
    /// Creates, replaces or removes a token. The result is [`FsError::NoSpace`] if there are too many tokens.
    /// From feature level `CONDITIONS` on, storing a token also enables authentication in a cluster that was
    /// open until its first token.
    pub(crate) fn set_token(&mut self, id: TokenId, token: Option<&Token>) -> Result<(), Failure> {
        // Below this level some nodes may not support tokens, so all nodes ignore the entry.
        if self.summary.feature_level < level::TOKENS {
            return Ok(());
        }
        self.remove_existing::<TokenOwners>(&id)?;
        self.remove_existing::<LimitedTokens>(&id)?;
        let Some(token) = token else {
            self.remove::<Tokens>(&id);
            for key in self.collect_keys::<Links>(Links::of(id), LINKS_MAX)? {
                self.remove::<Links>(&key);
            }
            self.remove_existing::<ContactKeys>(&id)?;
            self.remove_existing::<LastUses>(&id)?;
            return Ok(self.drop_unused_provenance(id)?);
        };
        let others = self.collect_keys::<Tokens>(KeyRange::ALL, TOKENS_MAX)?;
        if others.len() == TOKENS_MAX && !others.contains(&id) {
            return Err(FsError::NoSpace.into());
        }
        if self.summary.feature_level >= level::CONDITIONS {
            self.remove_existing::<OpenUntilToken>(&())?;
        }
        let token = Token {
            created: self.now,
            ..token.clone()
        };
        self.put::<Tokens>(&id, &token);
        Ok(())
    }

    /// Applies [`crate::LogBody::SetTokenWithOwner`].
    pub(crate) fn set_token_with_owner(
        &mut self,
        id: TokenId,
        token: &Token,
        owner: Owner,
    ) -> Result<(), Failure> {
        self.require_level(level::TEAMS)?;
        self.set_token(id, Some(token))?;
        self.put::<TokenOwners>(&id, &owner);
        Ok(())
    }

    /// Applies [`crate::LogBody::SetLimitedToken`].
    pub(crate) fn set_limited_token(&mut self, id: TokenId, token: &Token) -> Result<(), Failure> {
        self.require_level(level::ACTORS)?;
        self.set_token(id, Some(token))?;
        self.put::<LimitedTokens>(&id, &());
        Ok(())
    }

    /// Applies [`crate::LogBody::SetLink`]. A new link takes the place of its issuer's expired ones.
    pub(crate) fn set_link(&mut self, key: (TokenId, TokenId), link: Option<&Link>) -> Result<(), Failure> {
        self.require_level(level::ACTORS)?;
        let Some(link) = link else {
            self.remove_existing::<Links>(&key)?;
            return Ok(());
        };
        let (issuer, _) = key;
        if issuer != TokenId(0) && !self.contains::<Tokens>(&issuer)? {
            return Err(FsError::NotFound.into());
        }
        let (mut expired, mut count) = (Vec::new(), 0);
        for row in self.layers.scan::<Links>(Links::of(issuer))? {
            match row? {
                (other, known) if known.expires <= self.now => expired.push(other),
                (other, _) => count += usize::from(other != key),
            }
        }
        if count >= LINKS_MAX {
            return Err(FsError::NoSpace.into());
        }
        for other in expired {
            self.remove::<Links>(&other);
        }
        let created = self.now;
        self.put::<Links>(
            &key,
            &Link {
                created,
                ..link.clone()
            },
        );
        Ok(())
    }

    /// Applies [`crate::LogBody::SetContactKey`].
    pub(crate) fn set_contact_key(&mut self, id: TokenId, key: &Sha256) -> Result<(), Failure> {
        self.require_level(level::MACHINES)?;
        if self.contains::<Tokens>(&id)? {
            self.put::<ContactKeys>(&id, key);
        }
        Ok(())
    }

    /// Applies [`crate::LogBody::CreateMountToken`].
    pub(crate) fn create_mount_token(
        &mut self,
        id: TokenId,
        token: &MountToken,
        cluster_key: ClusterKey,
    ) -> Result<(), Failure> {
        self.require_level(level::MOUNT_TOKENS)?;
        let known = self.summary.scopes.tokens.get(&id);
        if known.is_some_and(|known| (known.secret, known.scope) == (token.secret, token.scope)) {
            return Ok(());
        }
        if known.is_some() || self.contains::<Tokens>(&id)? {
            return Err(FsError::Exists.into());
        }
        if self.summary.scopes.tokens.len() >= TOKENS_MAX {
            return Err(FsError::NoSpace.into());
        }
        if token.scope.root != InodeNumber::ROOT {
            self.atomically(|writer| {
                let mut step = Transaction::new(writer, 0);
                add_scope(&mut step, token.scope.root)?;
                step.finish()
            })?;
            // Sessions cannot see the boundary that a directory records, so there are no leases to recall.
            self.effects = Effects::default();
        }
        self.ensure_cluster_key(cluster_key);
        let token = MountToken {
            created: self.now,
            ..token.clone()
        };
        self.put_mount_token(id, token);
        Ok(())
    }

    /// Stores the key unless the cluster has one. Replacing it would invalidate every secret that is derived
    /// from it.
    pub(crate) fn ensure_cluster_key(&mut self, cluster_key: ClusterKey) {
        if self.summary.scopes.cluster_key.is_none() {
            self.put::<ClusterKeyRow>(&(), &cluster_key);
            self.scopes_mut().cluster_key = Some(cluster_key);
        }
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

    /// Drops at most `work_max` reservations of a removed token. Returns the remaining budget of work.
    pub(crate) fn drop_reservations(&mut self, work_max: u32) -> Result<u32, StorageFault> {
        let mut removed = self.get::<RemovedTokens>(&())?.unwrap_or_default();
        let Some(token) = removed.pop() else {
            return Ok(work_max);
        };
        let keys = self.collect_keys::<Reservations>(KeyRange::prefix(&token), work_max as usize)?;
        for key in &keys {
            self.remove::<Reservations>(key);
        }
        let work_left = work_max - keys.len() as u32;
        if work_left > 0 {
            self.remove_existing::<ReservedUntil>(&token)?;
            self.put_or_remove::<RemovedTokens>(&(), &removed);
        }
        Ok(work_left)
    }

    /// Applies [`crate::LogBody::OpenScopedSession`]. `stamp` is the leader's clock.
    pub(crate) fn open_scoped_session(
        &mut self,
        stamp: Timestamp,
        session: SessionId,
        description: &str,
        key: &SessionKey,
        token: TokenId,
    ) -> Result<ApplyResult, Failure> {
        let scopes = &self.summary.scopes;
        // The ID 0 stands for "no session" in extents and leases.
        if session == SessionId(0) || scopes.is_revoked(token, stamp) || scopes.confinement(token).is_err() {
            return Ok(ApplyResult::UnknownSession);
        }
        let is_foreign = if self.contains::<Sessions>(&session)? {
            scopes.sessions.get(&session) != Some(&token)
                || self.get::<SessionKeys>(&session)?.as_ref() != Some(key)
        } else {
            // A session may read its own chunks, so it must not take the ID of a forgotten session whose
            // chunks still exist.
            !self
                .collect_keys::<Chunks>(KeyRange::prefix(&session), 1)?
                .is_empty()
        };
        if is_foreign {
            return Ok(ApplyResult::WrongKey);
        }
        if !scopes.sessions.contains_key(&session) {
            let living = self.living_sessions();
            let tokens = Vec::from_iter(living.filter_map(|other| self.session_token(other)));
            let own = tokens.iter().filter(|other| **other == token).count();
            if own >= TOKEN_SESSIONS_MAX || tokens.len() >= CONFINED_SESSIONS_MAX {
                return Err(FsError::NoSpace.into());
            }
        }
        self.put::<SessionTokens>(&session, &token);
        self.scopes_mut().sessions.insert(session, token);
        self.open_session_with_key(session, description, key)
    }

    /// Removes the binding of a session that is being forgotten.
    pub(crate) fn unbind_session(&mut self, session: SessionId) {
        if self.scopes_mut().sessions.remove(&session).is_some() {
            self.remove::<SessionTokens>(&session);
        }
    }

    /// Replaces the secret of the mount token `id`, if there is one.
    pub(crate) fn set_mount_token_secret(&mut self, id: TokenId, secret: Sha256) {
        if let Some(token) = self.mount_token(id)
            && token.secret != secret
        {
            self.put_mount_token(
                id,
                MountToken {
                    secret,
                    ..token.clone()
                },
            );
        }
    }

    pub(super) fn put_mount_token(&mut self, id: TokenId, token: MountToken) {
        self.put::<MountTokens>(&id, &token);
        self.scopes_mut().tokens.insert(id, token);
    }
}
