//! The one row, and the one log entry, in which releases up to 0.6.0 keep all users and groups.
//!
//! The order of the fields is part of the encoding.
//!
//! Invariant: the conversion gives each folder the name that its bucket had, unless another folder had it.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::permissions::Owner;
use quorumfs_proto::{Name, Timestamp};
use serde::{Deserialize, Serialize};

use super::records::{FolderNames, FolderRecord, Group, Holding, Home, Meaning, Membership, Password, User};
use super::roster::People;
use crate::tokens::TokenId;
use crate::tokens::anchor::Anchor;

/// All users and groups below [`level::FOLDERS`](crate::level::FOLDERS).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldPeople {
    pub(super) epoch: u64,
    pub(super) users: BTreeMap<String, OldUser>,
    groups: BTreeMap<String, OldGroup>,
    former_users: BTreeMap<u32, String>,
    former_groups: BTreeMap<u32, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OldUser {
    pub(super) owner: Owner,
    groups: BTreeSet<String>,
    home: Vec<Name>,
    pub(super) account: TokenId,
    password: Password,
    tokens: BTreeMap<TokenId, Holding>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OldGroup {
    gid: u32,
    directory: Option<Vec<Name>>,
}

impl OldPeople {
    /// Returns the tokens that belong to a user in `before`, and to none here.
    pub fn ending_since(&self, before: &People) -> Vec<TokenId> {
        let kept = BTreeSet::from_iter(self.users.values().flat_map(|user| user.tokens.keys()));
        let all = before.users.values().flat_map(|user| user.tokens.keys());
        all.filter(|id| !kept.contains(id)).copied().collect()
    }

    /// Returns the same users and groups, whose folders have no anchors.
    pub(super) fn converted(&self) -> People {
        let mut people = People::default();
        people.epoch = self.epoch;
        for (name, group) in &self.groups {
            let directory = group.directory.as_deref().map(unanchored);
            people.set_group(
                name,
                Some(Group {
                    gid: group.gid,
                    directory,
                }),
            );
        }
        for (name, user) in &self.users {
            people.set_user(name, Some(self.converted_user(name, user)));
        }
        people.former_users.extend(self.former_users.clone());
        people.former_groups.extend(self.former_groups.clone());
        people
    }

    fn converted_user(&self, name: &str, user: &OldUser) -> User {
        let of_home = Meaning {
            gid: None,
            path: user.home.clone(),
        };
        let of_team = |name: &String| {
            let group = self.groups.get(name)?;
            Some(Meaning {
                gid: Some(group.gid),
                path: group.directory.clone()?,
            })
        };
        // A bucket meant the first of these that ended in its name.
        let mut folder_names = FolderNames::default();
        for meaning in std::iter::once(of_home.clone()).chain(user.groups.iter().filter_map(of_team)) {
            if let Some(last) = meaning.path.last() {
                folder_names.reserve(last.clone(), meaning.clone());
            }
        }
        // The start of a membership is unknown. No user sees snapshots from before the account.
        let since = Some(Timestamp::default());
        let home = Home {
            directory: unanchored(&user.home),
            name: folder_names.assign(name, of_home),
            since,
        };
        let mut groups = BTreeMap::new();
        for group in &user.groups {
            let name = of_team(group).map(|meaning| folder_names.assign(group, meaning));
            groups.insert(
                group.clone(),
                Membership {
                    part: None,
                    is_read_only: false,
                    name,
                    since,
                },
            );
        }
        User {
            owner: user.owner,
            groups,
            home,
            account: user.account,
            password: user.password.clone(),
            tokens: user.tokens.clone(),
            folder_names,
        }
    }
}

fn unanchored(path: &[Name]) -> FolderRecord {
    FolderRecord {
        path: path.to_vec(),
        anchor: Anchor::default(),
    }
}

/// This drops the limits of memberships, so nobody may set one below the level that stores it.
impl From<&People> for OldPeople {
    fn from(people: &People) -> OldPeople {
        let users = people.users.iter().map(|(name, user)| {
            let old = OldUser {
                owner: user.owner,
                groups: user.groups.keys().cloned().collect(),
                home: user.home.directory.path.clone(),
                account: user.account,
                password: user.password.clone(),
                tokens: user.tokens.clone(),
            };
            (name.clone(), old)
        });
        let groups = people.groups.iter().map(|(name, group)| {
            let directory = group.directory.as_ref().map(|folder| folder.path.clone());
            (
                name.clone(),
                OldGroup {
                    gid: group.gid,
                    directory,
                },
            )
        });
        OldPeople {
            epoch: people.epoch,
            users: users.collect(),
            groups: groups.collect(),
            former_users: people.former_users.clone().into_iter().collect(),
            former_groups: people.former_groups.clone().into_iter().collect(),
        }
    }
}
