//! Users and groups.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::TokenView;

/// A request to add a user.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserRequest {
    /// Up to 31 of the characters a-z, 0-9, `_` and `-`, beginning with a letter.
    pub name: String,
    /// The groups to join.
    #[serde(default)]
    pub groups: BTreeSet<String>,
    /// The user ID. By default, it is above all that are in use.
    pub uid: Option<u32>,
    /// The primary group ID. By default, it equals the user ID.
    pub gid: Option<u32>,
    /// The path of the home; `home/NAME` by default. It is created if it is missing.
    pub home: Option<String>,
    /// The quota of the home.
    pub quota_bytes: Option<u64>,
}

/// A user, as a backup saves one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SavedUser {
    /// The name.
    pub name: String,
    /// The user ID.
    pub uid: u32,
    /// The primary group ID.
    pub gid: u32,
    /// The other groups of which the user is a member without limits.
    pub groups: BTreeSet<String>,
    /// All memberships, also those with limits.
    #[serde(default)]
    pub memberships: Vec<TeamMembershipView>,
    /// The path of the home.
    pub home: String,
    /// The name under which the user sees the home.
    pub home_name: Option<String>,
    /// Whether the home is gone; `home` is then the path at which it was recorded.
    #[serde(default)]
    pub home_missing: bool,
}

impl SavedUser {
    /// Returns the memberships, of which release 0.6.0 states only `groups`.
    pub fn all_memberships(&self) -> Vec<TeamMembershipView> {
        let is_described = |group: &String| self.memberships.iter().any(|known| known.group == *group);
        let others = self
            .groups
            .iter()
            .filter(|group| !is_described(group))
            .map(|group| TeamMembershipView {
                user: self.name.clone(),
                group: group.clone(),
                ..TeamMembershipView::default()
            });
        self.memberships.iter().cloned().chain(others).collect()
    }
}

/// A user's place in a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TeamMembershipView {
    /// The user.
    pub user: String,
    /// The group.
    pub group: String,
    /// Whether the user may only read the team folder.
    pub read_only: bool,
    /// The path of the only part of the team folder that the user reaches, if there is that limit.
    pub only: Option<String>,
    /// Whether that part is gone, or no longer in the team folder.
    pub missing: bool,
    /// The name under which the user sees the folder, if the group has one.
    pub folder_name: Option<String>,
}

/// The limits of a membership.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MembershipLimits {
    /// The user may only read.
    #[serde(default)]
    pub read_only: bool,
    /// The user reaches only this directory in the team folder. The path begins at the root.
    pub only: Option<String>,
}

/// A request to change a user. What it omits stays.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserChange {
    /// The new name. The home keeps its path.
    pub name: Option<String>,
    /// The path of another home, which is created if it is missing. The files of the old one stay there.
    pub home: Option<String>,
}

/// A request to change a group. What it omits stays.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupChange {
    /// The new name. The team folder keeps its path.
    pub name: Option<String>,
    /// The path of another team folder, which is created if it is missing. The old one keeps its files.
    pub directory: Option<String>,
    /// The quota of that folder.
    pub quota_bytes: Option<u64>,
}

/// A user.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct UserView {
    /// The user's attributes.
    #[serde(flatten)]
    pub user: SavedUser,
    /// `set`, `pending` while the link for choosing one works, or `none`.
    pub password: String,
    /// When the password or one of the user's tokens was last used, within ten minutes (RFC 3339).
    pub last_use: Option<String>,
}

/// A user who must choose a password.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PasswordLink {
    /// The secret link with which to choose it. It works once.
    pub url: String,
    /// When the link expires (RFC 3339).
    pub expires: String,
    /// A risk that the administrator should know.
    pub warning: Option<String>,
    /// The user.
    #[serde(flatten)]
    pub user: SavedUser,
}

/// The parameters of `DELETE /users/{name}`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemovalQuery {
    /// The user who takes over the share links to the folders that both reach.
    pub links_to: Option<String>,
    /// The user into whose home the home moves.
    pub files_to: Option<String>,
}

/// The query of `POST /groups/{name}/open`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OpeningQuery {
    /// Whether private entries are opened too.
    #[serde(default)]
    pub private: bool,
}

/// The result of removing a user.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RemovedUser {
    /// The path that the home had.
    pub home: String,
    /// The new path of the home, if it has moved into another user's.
    pub files_moved_to: Option<String>,
    /// The tokens and share links that have ended.
    pub ended: Vec<TokenView>,
    /// The share links that another user has taken over.
    pub handed_over: Vec<TokenView>,
}

/// A request to add a group.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupRequest {
    /// A name of the same form as a user's.
    pub name: String,
    /// The group ID. By default, it is above all that are in use.
    pub gid: Option<u32>,
    /// The path of the team folder. It is created if it is missing.
    pub directory: Option<String>,
    /// The quota of the team folder.
    pub quota_bytes: Option<u64>,
}

/// A group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupView {
    /// The name.
    pub name: String,
    /// The group ID.
    pub gid: u32,
    /// The path of the team folder, if there is one.
    pub directory: Option<String>,
    /// Whether the team folder is gone; `directory` is then the path at which it was recorded.
    #[serde(default)]
    pub missing: bool,
    /// The names of the members without limits.
    pub members: Vec<String>,
    /// The members who may only read, or reach only a part of the folder.
    #[serde(default)]
    pub limited_members: Vec<TeamMembershipView>,
}

/// A new or changed group.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NewGroup {
    /// Present if the folder has files, whose permissions have not changed.
    pub warning: Option<String>,
    /// The group.
    #[serde(flatten)]
    pub group: GroupView,
}

/// The users and groups in a backup. It has no passwords and no tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SavedPeople {
    /// The users.
    pub users: Vec<SavedUser>,
    /// The groups.
    pub groups: Vec<GroupView>,
    /// The names of the removed users by their IDs, which are not given out again.
    #[schema(value_type = BTreeMap<String, String>)]
    pub former_users: BTreeMap<u32, String>,
    /// The same for groups.
    #[schema(value_type = BTreeMap<String, String>)]
    pub former_groups: BTreeMap<u32, String>,
}

impl SavedPeople {
    /// Returns a sentence for each ID or name of this backup that means somebody else in a `cluster`.
    pub fn conflicts_with(&self, cluster: &SavedPeople) -> Vec<String> {
        let mut conflicts = Vec::new();
        for (kind, saved, present) in [
            ("user", self.user_names(), cluster.user_names()),
            ("group", self.group_names(), cluster.group_names()),
        ] {
            for (id, name) in saved {
                if let Some(other) = present.get(&id).filter(|other| **other != name) {
                    conflicts.push(format!(
                        "the {kind} ID {id} is '{name}' in the backup, and '{other}' in the cluster"
                    ));
                }
            }
        }
        let present = cluster.ids();
        for (name, id) in self.ids() {
            if let Some(other) = present.get(name).filter(|other| **other != id) {
                conflicts.push(format!(
                    "'{name}' is {id} in the backup, and {other} in the cluster"
                ));
            }
        }
        conflicts
    }

    /// Returns the names of the present and former users by their IDs.
    fn user_names(&self) -> BTreeMap<u32, &str> {
        let former = self.former_users.iter().map(|(uid, name)| (*uid, name.as_str()));
        former
            .chain(self.users.iter().map(|user| (user.uid, user.name.as_str())))
            .collect()
    }

    /// Like [`SavedPeople::user_names`], for groups. A primary group with the ID of its user has that name.
    fn group_names(&self) -> BTreeMap<u32, &str> {
        let former = self.former_groups.iter().map(|(gid, name)| (*gid, name.as_str()));
        let private = self.users.iter().filter(|user| user.gid == user.uid);
        let private = private.map(|user| (user.gid, user.name.as_str()));
        let teams = self.groups.iter().map(|group| (group.gid, group.name.as_str()));
        former.chain(private).chain(teams).collect()
    }

    /// Describes the ID of each present user and group.
    fn ids(&self) -> BTreeMap<&str, String> {
        let users = self
            .users
            .iter()
            .map(|user| (user.name.as_str(), format!("the user {}", user.uid)));
        let groups = self
            .groups
            .iter()
            .map(|group| (group.name.as_str(), format!("the group {}", group.gid)));
        users.chain(groups).collect()
    }
}

/// A request to choose a password, with either `link`, or `user` and `old_password`.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PasswordRequest {
    /// The end of the link for choosing a password, after `#password=`.
    pub link: Option<String>,
    /// The name of the user.
    pub user: Option<String>,
    /// The present password.
    pub old_password: Option<String>,
    /// The new password, of at least 8 characters and at most 256 bytes.
    pub password: String,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns users as a backup of 0.6.0 has them.
    fn people(users: &[(&str, u32)]) -> SavedPeople {
        let user = |(name, id): &(&str, u32)| json!({"name": name, "uid": id, "gid": 100, "groups": ["office"], "home": name});
        serde_json::from_value(json!({"users": Vec::from_iter(users.iter().map(user))})).unwrap()
    }

    #[test]
    fn ids_and_names_are_compared_both_ways() {
        let backup = people(&[("anna", 2002), ("ben", 2003)]);
        assert_eq!(backup.users[0].all_memberships()[0].group, "office");
        assert!(
            backup
                .conflicts_with(&people(&[("ben", 2003), ("carl", 2004)]))
                .is_empty()
        );
        assert_eq!(
            backup.conflicts_with(&people(&[("ben", 2002)])),
            [
                "the user ID 2002 is 'anna' in the backup, and 'ben' in the cluster",
                "'ben' is the user 2003 in the backup, and the user 2002 in the cluster"
            ]
        );
        let mut removed = SavedPeople::default();
        removed.former_users.insert(2003, "carl".into());
        assert_eq!(backup.conflicts_with(&removed).len(), 1);
        assert_eq!(removed.conflicts_with(&backup).len(), 1);
    }
}
