//! Looks up the users, the last uses of tokens, and the IDs that files have.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorumfs_proto::{Acl, AclKind, Sha256, Timestamp};

use super::records::User;
use super::roster::People;
use super::tables::LastUses;
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::KeyRange;
use crate::tables::{Inodes, Tokens, Xattrs};
use crate::tokens::TokenId;
use crate::tokens::credential::Credential;
use crate::tokens::tables::MountTokens;
use crate::view::View;

impl View {
    /// Returns the users and groups.
    pub fn people(&self) -> Arc<People> {
        self.summary.people.clone()
    }

    /// Returns `user` without the tokens that have been revoked.
    pub(super) fn without_revoked_tokens(&self, user: &User) -> Result<User, StorageFault> {
        let mut live = user.clone();
        for id in user.tokens.keys() {
            if self.mount_token(*id).is_none() && !self.contains::<Tokens>(id)? {
                live.tokens.remove(id);
            }
        }
        Ok(live)
    }

    /// Returns the API tokens and mount tokens that belong to no user.
    pub fn impersonal_credentials(&self) -> Result<Vec<(TokenId, Credential)>, StorageFault> {
        let mut ids = self.collect_keys::<Tokens>(KeyRange::ALL, usize::MAX)?;
        ids.extend(self.collect_keys::<MountTokens>(KeyRange::ALL, usize::MAX)?);
        let mut found = Vec::new();
        for id in ids
            .into_iter()
            .filter(|id| self.summary.people.holder(*id).is_none())
        {
            found.extend(self.credential(id)?.map(|credential| (id, credential)));
        }
        Ok(found)
    }

    /// Returns the digest of the signing key, with which a password is stored.
    pub fn signing_key_digest(&self) -> Option<Sha256> {
        self.signing_key().map(|key| Sha256::of(&key.0))
    }

    /// Returns the hash of the password of `user`, if there is one that works.
    pub fn password_hash<'a>(&self, user: &'a User) -> Option<&'a str> {
        let works = user.password.signing_key == self.signing_key_digest();
        user.password.hash.as_deref().filter(|_| works)
    }

    /// Returns when an API token was last recorded as used.
    pub fn last_use(&self, token: TokenId) -> Result<Option<Timestamp>, Failure> {
        Ok(self.get::<LastUses>(&token)?)
    }

    /// Returns the user and group IDs below `end` that own an inode, or that an ACL or a token names. It
    /// reads all inodes. IDs of users may be missing.
    pub fn ids_in_use(&self, end: u32) -> Result<BTreeSet<u32>, Failure> {
        let mut ids = BTreeSet::new();
        let mut add = |id| ids.extend((id < end).then_some(id));
        let of_mounts = (self.mount_tokens().into_iter()).filter_map(|(_, token)| token.scope.owner);
        for owner in of_mounts.chain(self.summary.token_owners.values().copied()) {
            add(owner.uid);
            add(owner.gid);
        }
        for row in self.layers.scan::<Inodes>(KeyRange::ALL)? {
            let attributes = row?.1.attributes;
            add(attributes.uid);
            add(attributes.gid);
        }
        for row in self.layers.scan::<Xattrs>(KeyRange::ALL)? {
            let ((_, name), value) = row?;
            if let Some(Ok(Some(acl))) = AclKind::of(&name).map(|_| Acl::decode(&value)) {
                acl.named()
                    .filter_map(|(uid, gid)| uid.or(gid))
                    .for_each(&mut add);
            }
        }
        Ok(ids)
    }
}
