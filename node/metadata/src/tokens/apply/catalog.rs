//! Stores the cluster key, and binds sessions to mount tokens, which do not exist below
//! [`quorumfs_proto::level::MOUNT_TOKENS`].
//!
//! Invariant: a session is bound when it is first opened or never, and stays bound until it is forgotten.
//!
//! A mount token works only after its tree has been counted, and snapshots from before the count are hidden
//! from it. A session cannot take an ID that another session or an existing chunk has. A reserved inode
//! number works once, and only with the token that reserved it.

use quorumfs_proto::{FsError, SessionId, Timestamp};

use crate::apply::writer::RowWriter;
use crate::command::{ApplyResult, SessionKey};
use crate::fault::{Failure, StorageFault};
use crate::limits::{CONFINED_SESSIONS_MAX, TOKEN_SESSIONS_MAX};
use crate::store::overlay::KeyRange;
use crate::tables::{Chunks, SessionKeys, Sessions};
use crate::tokens::tables::{ClusterKeyRow, RemovedTokens, Reservations, ReservedUntil, SessionTokens};
use crate::tokens::{ClusterKey, TokenId};

impl RowWriter {
    /// Stores the key unless the cluster has one. Replacing it would invalidate every secret that is derived
    /// from it.
    pub(crate) fn ensure_cluster_key(&mut self, cluster_key: ClusterKey) {
        if self.summary.scopes.cluster_key.is_none() {
            self.put::<ClusterKeyRow>(&(), &cluster_key);
            self.scopes_mut().cluster_key = Some(cluster_key);
        }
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
        client: &quorumfs_proto::SessionClient,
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
        self.open_session_with_key(session, client, key)
    }

    /// Removes the binding of a session that is being forgotten.
    pub(crate) fn unbind_session(&mut self, session: SessionId) {
        if self.scopes_mut().sessions.remove(&session).is_some() {
            self.remove::<SessionTokens>(&session);
        }
    }
}
