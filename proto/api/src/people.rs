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
    /// The other groups.
    pub groups: BTreeSet<String>,
    /// The path of the home.
    pub home: String,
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
    /// The names of the members.
    pub members: Vec<String>,
}

/// A new group.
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
