//! The records of users and groups. The order of fields and variants is part of the encoding.
//!
//! Invariant: a name under which a user has seen a folder never stands for that of another team or path. A
//! client that mirrors into a bucket would otherwise delete the other folder's files.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::permissions::Owner;
use quorumfs_proto::{FsError, Name, Sha256, Timestamp};
use serde::{Deserialize, Serialize};

use crate::tokens::TokenId;
use crate::tokens::anchor::Anchor;

/// The maximum number of tokens of one user besides the account. A user must not use up those of the cluster.
pub const USER_TOKENS_MAX: usize = 100;

/// A person.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user ID and the primary group ID.
    pub owner: Owner,
    /// The memberships in other groups, by the name of the group.
    pub groups: BTreeMap<String, Membership>,
    /// The home.
    pub home: Home,
    /// The token as which logins act. It is also in `tokens`.
    pub account: TokenId,
    /// What the user logs in with.
    pub password: Password,
    /// The user's tokens. Some may have been revoked.
    pub tokens: BTreeMap<TokenId, Holding>,
    /// The names of the user's present and former folders.
    pub folder_names: FolderNames,
}

/// A team.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The group ID.
    pub gid: u32,
    /// The team folder, if there is one.
    pub directory: Option<FolderRecord>,
}

/// The directory of a home, of a team, or of a part of a team's folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderRecord {
    /// Its path when it was recorded.
    pub path: Vec<Name>,
    /// Its identity, wherever it moves.
    pub anchor: Anchor,
}

/// A user's own folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    /// The directory.
    pub directory: FolderRecord,
    /// The name under which the user sees it.
    pub name: Name,
    /// When the user got it. `apply` replaces `None` with the time of the entry.
    pub since: Option<Timestamp>,
}

/// A user's place in a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The part of the team folder to which the user is limited, if any.
    pub part: Option<FolderRecord>,
    /// Whether the user may only read there.
    pub is_read_only: bool,
    /// The name under which the user sees the folder, if the group has one.
    pub name: Option<Name>,
    /// When the user got this directory. `apply` replaces `None` with the time of the entry.
    pub since: Option<Timestamp>,
}

impl Membership {
    /// Whether the user may do less than the group's ID permits.
    pub fn is_limited(&self) -> bool {
        self.is_read_only || self.part.is_some()
    }
}

/// The names under which a user sees folders, or once did.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderNames(BTreeMap<Name, Meaning>);

/// What the name of a folder was given for. A team's next folder at the same path inherits the name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meaning {
    /// The team; `None` for the home.
    pub gid: Option<u32>,
    /// The path at that time.
    pub path: Vec<Name>,
}

impl FolderNames {
    /// Returns the name for a folder of the user or group `owner`, and reserves it if it is new.
    pub fn assign(&mut self, owner: &str, meaning: Meaning) -> Name {
        if let Some((name, _)) = self.0.iter().find(|(_, known)| **known == meaning) {
            return name.clone();
        }
        let last = meaning.path.last().cloned();
        let qualified = last.as_ref().filter(|last| last.as_bytes() != owner.as_bytes());
        let qualified = qualified.map(|last| [owner.as_bytes(), b"-", last.as_bytes()].concat());
        let numbered = (2..=usize::MAX).map(|number| format!("{owner}-{number}").into_bytes());
        let others = qualified.into_iter().chain(numbered);
        let mut candidates = last
            .into_iter()
            .chain(others.filter_map(|name| Name::new(name).ok()));
        let name = candidates.find(|name| !self.0.contains_key(name));
        let name = name.expect("the name of a user or a group with a number is a valid name");
        self.0.insert(name.clone(), meaning);
        name
    }

    /// Reserves `name`, unless it is taken.
    pub fn reserve(&mut self, name: Name, meaning: Meaning) {
        self.0.entry(name).or_insert(meaning);
    }
}

impl User {
    /// Gives `token` to this user.
    ///
    /// # Errors
    /// [`FsError::AccessDenied`] if the user has left the group that the token is for, and
    /// [`FsError::TooManyLinks`] if the user has too many. This value must then be discarded.
    pub(super) fn take_token(&mut self, token: TokenId, holding: &Holding) -> Result<(), FsError> {
        if let Holding::Mount(Some(group)) = holding
            && !self.groups.contains_key(group)
        {
            return Err(FsError::AccessDenied);
        }
        self.tokens.insert(token, holding.clone());
        if self.tokens.len() > USER_TOKENS_MAX + 1 {
            return Err(FsError::TooManyLinks);
        }
        Ok(())
    }

    /// Takes away the mount tokens for the folder of `group`, or with `None` for the home.
    pub fn end_mounts(&mut self, group: Option<&str>) {
        self.tokens
            .retain(|_, holding| !matches!(holding, Holding::Mount(of) if of.as_deref() == group));
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_never_given_to_a_second_folder() {
        let mut names = FolderNames::default();
        let mut assign = |owner, gid, path: &str| {
            let path = path.split('/').map(|name| Name::new(name.to_string()).unwrap());
            let meaning = Meaning {
                gid: Some(gid),
                path: path.collect(),
            };
            names.assign(owner, meaning).to_string()
        };
        assert_eq!(assign("sales", 1, "sales/docs"), "docs");
        assert_eq!(assign("hr", 2, "hr/docs"), "hr-docs");
        assert_eq!(assign("hr", 2, "hr/old/docs"), "hr-2");
        assert_eq!(assign("docs", 3, "docs"), "docs-2");
        assert_eq!(assign("sales", 1, "sales/docs"), "docs");
    }
}
