//! All users and groups in memory, and the edits that change them.
//!
//! Invariant: the indexes follow from the users and groups, so that no lookup and no edit scans them.

use std::collections::{BTreeMap, BTreeSet};

use imbl::{OrdMap, OrdSet};
use quorumfs_proto::InodeNumber;
use serde::{Deserialize, Serialize};

use super::records::{Group, Holder, Holding, User};
use crate::tokens::TokenId;

/// All users and groups. A clone shares its memory with the original.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct People {
    /// The number of changes so far.
    pub epoch: u64,
    /// The users by name. No group has the name of a user.
    pub users: OrdMap<String, User>,
    /// The groups by name.
    pub groups: OrdMap<String, Group>,
    /// The names of the removed users by their IDs, which files may still have.
    pub former_users: OrdMap<u32, String>,
    /// The same for groups.
    pub former_groups: OrdMap<u32, String>,
    by_token: Index<TokenId>,
    /// By any user or group ID, also that of a primary group.
    by_id: Index<u32>,
    /// By the inode of the home or the team folder.
    by_folder: Index<InodeNumber>,
    by_group: Index<String>,
}

/// The rows that one entry changes. `None` removes one. The order of the fields is part of the encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeopleEdit {
    pub(crate) epoch: u64,
    pub(crate) users: BTreeMap<String, Option<User>>,
    pub(crate) groups: BTreeMap<String, Option<Group>>,
    pub(crate) former_users: BTreeMap<u32, Option<String>>,
    pub(crate) former_groups: BTreeMap<u32, Option<String>>,
}

/// The names of the users or groups that have each key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Index<Key: Ord + Clone>(OrdMap<Key, OrdSet<String>>);

impl<Key: Ord + Clone> Default for Index<Key> {
    fn default() -> Self {
        Index(OrdMap::new())
    }
}

/// Whether a record enters the indexes or leaves them.
#[derive(Clone, Copy)]
enum Step {
    Enter,
    Leave,
}

impl<Key: Ord + Clone> Index<Key> {
    fn names(&self, key: &Key) -> impl Iterator<Item = &str> + use<'_, Key> {
        self.0.get(key).into_iter().flatten().map(String::as_str)
    }

    fn update(&mut self, step: Step, name: &str, keys: impl IntoIterator<Item = Key>) {
        for key in keys {
            let mut names = self.0.remove(&key).unwrap_or_default();
            match step {
                Step::Enter => names.insert(name.to_string()),
                Step::Leave => names.remove(name),
            };
            if !names.is_empty() {
                self.0.insert(key, names);
            }
        }
    }
}

impl People {
    /// Returns the name of the user who has `token`, that user, and what the token is for.
    pub fn holder(&self, token: TokenId) -> Option<(&str, &User, &Holding)> {
        let name = self.by_token.names(&token).next()?;
        let user = self.users.get(name)?;
        Some((name, user, user.tokens.get(&token)?))
    }

    /// Returns the user of the credential `token`.
    pub(crate) fn holder_of(&self, token: TokenId) -> Option<Holder> {
        self.holder(token).map(|(_, user, holding)| Holder {
            account: user.account,
            holding: holding.clone(),
        })
    }

    /// Returns the name of the user `uid`.
    pub fn user_with(&self, uid: u32) -> Option<&str> {
        let has_it = |name: &&str| self.users.get(*name).is_some_and(|user| user.owner.uid == uid);
        self.by_id.names(&uid).find(has_it)
    }

    /// Returns the name of the group `gid`.
    pub fn group_with(&self, gid: u32) -> Option<&str> {
        let has_it = |name: &&str| self.groups.get(*name).is_some_and(|group| group.gid == gid);
        self.by_id.names(&gid).find(has_it)
    }

    /// Whether a user or a group has `id`, or had it.
    pub fn knows_id(&self, id: u32) -> bool {
        self.by_id.0.contains_key(&id)
            || self.former_users.contains_key(&id)
            || self.former_groups.contains_key(&id)
    }

    /// Returns the highest ID up to `max` for which [`People::knows_id`] holds.
    pub fn highest_id(&self, max: u32) -> Option<u32> {
        let present = self.by_id.0.get_prev(&max).map(|(id, _)| *id);
        let user = self.former_users.get_prev(&max).map(|(id, _)| *id);
        let group = self.former_groups.get_prev(&max).map(|(id, _)| *id);
        present.max(user).max(group)
    }

    /// Returns the names of the members of `group`, in order.
    pub fn members(&self, group: &str) -> Vec<String> {
        self.by_group
            .names(&group.to_string())
            .map(String::from)
            .collect()
    }

    /// Returns the user or the group whose home or team folder is `directory`.
    pub fn folder_owner(&self, directory: InodeNumber) -> Option<&str> {
        self.by_folder.names(&directory).next()
    }

    /// Returns the tokens that belong to a user now, and to none after `edit`.
    pub fn ending_with(&self, edit: &PeopleEdit) -> Vec<TokenId> {
        let kept = BTreeSet::from_iter(edit.users.values().flatten().flat_map(|user| user.tokens.keys()));
        let changed = edit.users.keys().filter_map(|name| self.users.get(name));
        let tokens = changed.flat_map(|user| user.tokens.keys());
        tokens.filter(|id| !kept.contains(id)).copied().collect()
    }

    pub(super) fn set_user(&mut self, name: &str, user: Option<User>) {
        if let Some(before) = self.users.remove(name) {
            self.index_user(Step::Leave, name, &before);
        }
        if let Some(user) = user {
            self.index_user(Step::Enter, name, &user);
            self.users.insert(name.to_string(), user);
        }
    }

    pub(super) fn set_group(&mut self, name: &str, group: Option<Group>) {
        if let Some(before) = self.groups.remove(name) {
            self.index_group(Step::Leave, name, &before);
        }
        if let Some(group) = group {
            self.index_group(Step::Enter, name, &group);
            self.groups.insert(name.to_string(), group);
        }
    }

    pub(super) fn set_former_user(&mut self, uid: u32, name: Option<String>) {
        match name {
            Some(name) => self.former_users.insert(uid, name),
            None => self.former_users.remove(&uid),
        };
    }

    pub(super) fn set_former_group(&mut self, gid: u32, name: Option<String>) {
        match name {
            Some(name) => self.former_groups.insert(gid, name),
            None => self.former_groups.remove(&gid),
        };
    }

    fn index_user(&mut self, step: Step, name: &str, user: &User) {
        self.by_token.update(step, name, user.tokens.keys().copied());
        self.by_id.update(step, name, [user.owner.uid, user.owner.gid]);
        self.by_folder
            .update(step, name, user.home.directory.anchor.inode());
        self.by_group.update(step, name, user.groups.keys().cloned());
    }

    fn index_group(&mut self, step: Step, name: &str, group: &Group) {
        self.by_id.update(step, name, [group.gid]);
        let folder = group.directory.as_ref().and_then(|folder| folder.anchor.inode());
        self.by_folder.update(step, name, folder);
    }
}
