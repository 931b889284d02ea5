//! The mount tokens, their directories and their sessions in memory, because every request of a confined
//! mount needs them.
//!
//! Invariant: the index equals the rows from which [`ScopeIndex::load`] builds it.

use imbl::OrdMap;
use quorumfs_proto::scope::Scope;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Attributes, FsError, InodeNumber, SessionId, Timestamp};

use super::layouts::Stored;
use super::tables::{ClusterKeyRow, MountTokens, ScopeOrigin, ScopeOrigins, Scopes, SessionTokens};
use super::{ClusterKey, MountToken, TokenId};
use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, Layers};
use crate::tables::{Rows as _, ScopeRecord};

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ScopeIndex {
    pub(super) tokens: OrdMap<TokenId, MountToken>,
    pub(super) roots: OrdMap<InodeNumber, ScopeRecord>,
    pub(super) origins: OrdMap<InodeNumber, ScopeOrigin>,
    pub(super) sessions: OrdMap<SessionId, TokenId>,
    pub(super) cluster_key: Option<ClusterKey>,
}

/// The rights of a mount token that is ready for use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Confinement {
    pub(crate) token: TokenId,
    pub(crate) scope: Scope,
}

impl ScopeIndex {
    pub(crate) fn load(layers: &Layers) -> Result<ScopeIndex, StorageFault> {
        let mut tokens = OrdMap::new();
        for row in layers.scan::<MountTokens>(KeyRange::ALL)? {
            let (id, stored) = row?;
            let token = match stored {
                Stored::Part(token) => token,
                Stored::Whole(credential) => credential
                    .mount_token()
                    .ok_or_else(|| StorageFault::inconsistent("a mount token has no root"))?,
            };
            tokens.insert(id, token);
        }
        Ok(ScopeIndex {
            tokens,
            roots: layers.all::<Scopes, _>()?,
            origins: layers
                .scan::<ScopeOrigins>(KeyRange::prefix(ScopeOrigins::PREFIX))?
                .collect::<Result<_, _>>()?,
            sessions: layers.all::<SessionTokens, _>()?,
            cluster_key: layers.get::<ClusterKeyRow>(&())?,
        })
    }

    /// Returns the rights of a token, or [`FsError::AccessDenied`] if it is unknown or its directory is still
    /// being counted.
    pub(crate) fn confinement(&self, token: TokenId) -> Result<Confinement, FsError> {
        let scope = self.tokens.get(&token).ok_or(FsError::AccessDenied)?.scope;
        let is_ready = scope.root == InodeNumber::ROOT || self.is_counted(scope.root);
        is_ready
            .then_some(Confinement { token, scope })
            .ok_or(FsError::AccessDenied)
    }

    /// Returns [`ScopeOrigin::former_roots`].
    pub(crate) fn former_roots(&self, root: InodeNumber) -> &[(InodeNumber, SnapshotId)] {
        self.origins.get(&root).map_or(&[], |origin| &origin.former_roots)
    }

    /// Returns the root that the scope of `root` has in a snapshot, or `None` if that snapshot's rows do not
    /// tell what was inside.
    pub(crate) fn root_in(&self, root: InodeNumber, snapshot: SnapshotId) -> Option<InodeNumber> {
        if root == InodeNumber::ROOT {
            return Some(root);
        }
        let present = self
            .roots
            .get(&root)?
            .hidden_through
            .map(|through| (root, through));
        let mut roots = present.iter().chain(self.former_roots(root));
        roots
            .find(|(_, hidden_through)| *hidden_through < snapshot)
            .map(|(root, _)| *root)
    }

    /// Makes the scope's root its own parent, like the root of any filesystem.
    pub(crate) fn hide_parent(&self, confinement: &Confinement, attributes: &mut Attributes) {
        let inode = attributes.inode;
        let root = confinement.scope.root;
        let then = inode.snapshot().and_then(|snapshot| self.root_in(root, snapshot));
        if inode.in_present() == then.unwrap_or(root) && !inode.is_list() {
            attributes.parent = inode;
        }
    }

    /// Whether the directory, which is not the root directory, has mount tokens.
    pub(crate) fn has_tokens(&self, directory: InodeNumber) -> bool {
        self.roots.get(&directory).is_some_and(|scope| scope.tokens > 0)
    }

    /// Whether the token has been removed or has expired.
    pub(super) fn is_revoked(&self, token: TokenId, now: Timestamp) -> bool {
        self.tokens.get(&token).is_none_or(|token| token.has_expired(now))
    }

    /// Returns the rights of a session, or `None` if it is not confined. Fails with [`FsError::AccessDenied`]
    /// after a revocation.
    pub(crate) fn of_session(
        &self,
        session: SessionId,
        now: Timestamp,
    ) -> Result<Option<Confinement>, FsError> {
        match self.sessions.get(&session) {
            None => Ok(None),
            Some(token) if self.is_revoked(*token, now) => Err(FsError::AccessDenied),
            Some(token) => self.confinement(*token).map(Some),
        }
    }

    /// Whether the rows of this snapshot decide what some token may read.
    pub(crate) fn depends_on(&self, snapshot: SnapshotId) -> bool {
        self.roots
            .keys()
            .any(|root| self.root_in(*root, snapshot).is_some())
    }

    /// Whether the directory is the root of a scope, with or without tokens.
    pub(crate) fn is_root(&self, directory: InodeNumber) -> bool {
        self.roots.contains_key(&directory)
    }

    /// Whether the directory is the root of a scope whose tree has been counted.
    pub(crate) fn is_counted(&self, directory: InodeNumber) -> bool {
        self.roots
            .get(&directory)
            .is_some_and(|scope| scope.hidden_through.is_some())
    }
}
