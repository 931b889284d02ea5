//! The users and groups, and the tokens that belong to each user. There are none below
//! [`level::USERS`](crate::level::USERS).
//!
//! Like the identities, they are one row, which a command replaces if nobody else has since it was read. The
//! order of fields and variants is part of the encoding.
//!
//! Invariants:
//! - Each user has an *account*: a row of the token table whose secret nobody has. Logins act as that token,
//!   so links, provenance and the horizon need no rules of their own.
//! - The command that takes a token from its user also revokes it, with its links and mounts.

mod apply;
mod queries;
pub(crate) mod tables;

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::folder::{Folder, FolderKind};
use quorumfs_proto::permissions::{self, Owner};
use quorumfs_proto::{FsError, Name, Sha256, Timestamp};
use serde::{Deserialize, Serialize};

use crate::tokens::TokenId;

/// The maximum number of tokens of one user besides the account. A user must not use up those of the cluster.
pub const USER_TOKENS_MAX: usize = 100;

/// All users and groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct People {
    /// The number of changes so far.
    pub epoch: u64,
    /// The users by name. No group has the name of a user.
    pub users: BTreeMap<String, User>,
    /// The groups by name.
    pub groups: BTreeMap<String, Group>,
    /// The names of the removed users by their IDs, which files may still have.
    pub former_users: BTreeMap<u32, String>,
    /// The same for groups.
    pub former_groups: BTreeMap<u32, String>,
}

/// A person.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user ID and the primary group ID.
    pub owner: Owner,
    /// The names of the other groups.
    pub groups: BTreeSet<String>,
    /// The path of the home.
    pub home: Vec<Name>,
    /// The token as which logins act. It is also in `tokens`.
    pub account: TokenId,
    /// What the user logs in with.
    pub password: Password,
    /// The user's tokens. Some may have been revoked since the last change.
    pub tokens: BTreeMap<TokenId, Holding>,
}

/// A team.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The group ID.
    pub gid: u32,
    /// The path of the team folder, if there is one.
    pub directory: Option<Vec<Name>>,
}

/// The user to whom a credential belongs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The user's account, which a later user of the same name does not have.
    pub account: TokenId,
    /// What the user has the token for.
    pub holding: Holding,
}

/// What a user has a token for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holding {
    /// It is the account.
    Account,
    /// For HTTP and S3.
    Api,
    /// To mount the folder of this group, or with `None` the home.
    Mount(Option<String>),
    /// Only to serve the links of a removed user, whose token it was. Its secret no longer works. That user
    /// still knows the links, so they keep that user's IDs, and those groups that the holder has too.
    Links(Owner, BTreeSet<String>),
}

/// A password, and the link with which to choose one.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password {
    /// The hash of the latest password, as a PHC string. It outlasts the password, which must not be chosen
    /// again.
    pub hash: Option<String>,
    /// The digest of the signing key with which the password works. The theft of a node, which has the
    /// hashes, replaces that key.
    pub signing_key: Option<Sha256>,
    /// The digest of the secret in an unused link.
    pub link: Option<Sha256>,
    /// When the latest link was issued.
    pub issued: Timestamp,
}

impl std::fmt::Debug for Password {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Password(..)")
    }
}

impl People {
    /// Returns the name of the user who has `token`, that user, and what the token is for.
    pub fn holder(&self, token: TokenId) -> Option<(&str, &User, &Holding)> {
        let mut users = self.users.iter();
        users.find_map(|(name, user)| Some((name.as_str(), user, user.tokens.get(&token)?)))
    }

    /// Returns the user of the credential `token`.
    pub(crate) fn holder_of(&self, token: TokenId) -> Option<Holder> {
        self.holder(token).map(|(_, user, holding)| Holder {
            account: user.account,
            holding: holding.clone(),
        })
    }

    /// Gives `token` to `holder`.
    ///
    /// # Errors
    /// [`FsError::AccessDenied`] if the user is gone or has lost the access that the token is for, and
    /// [`FsError::TooManyLinks`] if the user has too many. This value must then be discarded.
    pub fn give_token(&mut self, token: TokenId, holder: &Holder) -> Result<(), FsError> {
        let user = self
            .users
            .values_mut()
            .find(|user| user.account == holder.account);
        let user = user.ok_or(FsError::AccessDenied)?;
        if let Holding::Mount(Some(group)) = &holder.holding
            && !user.groups.contains(group)
        {
            return Err(FsError::AccessDenied);
        }
        user.tokens.insert(token, holder.holding.clone());
        if user.tokens.len() > USER_TOKENS_MAX + 1 {
            return Err(FsError::TooManyLinks);
        }
        Ok(())
    }

    /// Returns the tokens that belong to a user now, and to none in `next`.
    pub fn ending_with<'a>(&'a self, next: &'a People) -> impl Iterator<Item = TokenId> {
        let kept = BTreeSet::from_iter(next.users.values().flat_map(|user| user.tokens.keys()));
        let all = self.users.values().flat_map(|user| user.tokens.keys());
        all.filter(move |id| !kept.contains(id)).copied()
    }

    /// Returns the IDs with which the permissions of a user's `token` are checked, and the folders it
    /// reaches.
    pub fn standing(&self, token: TokenId) -> Option<(permissions::User, Vec<Folder>)> {
        let (_, user, holding) = self.holder(token)?;
        let (owner, names, home) = match holding {
            Holding::Links(owner, groups) => (*owner, groups & &user.groups, None),
            _ => (user.owner, user.groups.clone(), Some(user.home.clone())),
        };
        let groups = names.iter().filter_map(|name| self.groups.get(name));
        let actor = permissions::User {
            groups: groups.clone().map(|group| group.gid).collect(),
            ..owner.into()
        };
        let home = home.map(|path| Folder {
            path,
            kind: FolderKind::Home(owner),
        });
        let teams = groups.filter_map(|group| {
            Some(Folder {
                path: group.directory.clone()?,
                kind: FolderKind::Team { gid: group.gid },
            })
        });
        Some((actor, home.into_iter().chain(teams).collect()))
    }

    /// Returns the home of `user`, and then each team folder with the name of its group.
    pub fn folders<'a>(&'a self, user: &'a User) -> impl Iterator<Item = (Option<&'a String>, &'a [Name])> {
        let team = |name| Some((Some(name), self.groups.get(name)?.directory.as_deref()?));
        std::iter::once((None, &user.home[..])).chain(user.groups.iter().filter_map(team))
    }
}
