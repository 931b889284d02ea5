//! Collects a change of the users and groups, and shows its result meanwhile.

use std::ops::Deref;

use quorumfs_proto::{FsError, level};

use super::old_row::OldPeople;
use super::records::{Group, Holder, User};
use super::roster::{People, PeopleEdit};
use crate::command::LogBody;
use crate::fault::Failure;
use crate::tokens::TokenId;
use crate::view::View;

/// A change that is being decided. It dereferences to the users and groups as they will be.
pub struct Draft {
    view: View,
    people: People,
    edit: PeopleEdit,
}

impl Deref for Draft {
    type Target = People;

    fn deref(&self) -> &People {
        &self.people
    }
}

impl Draft {
    /// Begins a change of the users and groups in `view`.
    pub fn new(view: View) -> Draft {
        Draft {
            people: People::clone(&view.summary.people),
            edit: PeopleEdit::default(),
            view,
        }
    }

    /// Returns the state on which the change is decided.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Adds or replaces a user, or with `None` removes one.
    pub fn set_user(&mut self, name: &str, user: Option<User>) {
        if self.people.users.get(name) != user.as_ref() {
            self.edit.users.insert(name.to_string(), user.clone());
            self.people.set_user(name, user);
        }
    }

    /// Like [`Draft::set_user`], for a group.
    pub fn set_group(&mut self, name: &str, group: Option<Group>) {
        if self.people.groups.get(name) != group.as_ref() {
            self.edit.groups.insert(name.to_string(), group.clone());
            self.people.set_group(name, group);
        }
    }

    /// Reserves `uid` for a removed user, or with `None` ends that.
    pub fn set_former_user(&mut self, uid: u32, name: Option<String>) {
        if self.people.former_users.get(&uid) != name.as_ref() {
            self.edit.former_users.insert(uid, name.clone());
            self.people.set_former_user(uid, name);
        }
    }

    /// Like [`Draft::set_former_user`], for a group.
    pub fn set_former_group(&mut self, gid: u32, name: Option<String>) {
        if self.people.former_groups.get(&gid) != name.as_ref() {
            self.edit.former_groups.insert(gid, name.clone());
            self.people.set_former_group(gid, name);
        }
    }

    /// Gives `token` to `holder`.
    ///
    /// # Errors
    /// [`FsError::AccessDenied`] if the user is gone or has left the group that the token is for, and
    /// [`FsError::TooManyLinks`] if the user has too many.
    pub fn give_token(&mut self, token: TokenId, holder: &Holder) -> Result<(), Failure> {
        let (name, user, _) = self.people.holder(holder.account).ok_or(FsError::AccessDenied)?;
        let (name, mut user) = (name.to_string(), self.view.without_revoked_tokens(user)?);
        user.take_token(token, &holder.holding)?;
        self.set_user(&name, Some(user));
        Ok(())
    }

    /// Returns the entry that makes the change at the cluster's feature level, unless nothing changes.
    pub fn into_entry(mut self) -> Option<LogBody> {
        if self.edit == PeopleEdit::default() {
            return None;
        }
        self.people.epoch += 1;
        self.edit.epoch = self.people.epoch;
        Some(if self.view.feature_level() < level::FOLDERS {
            LogBody::ChangePeople(Box::new(OldPeople::from(&self.people)))
        } else {
            LogBody::EditPeople(Box::new(self.edit))
        })
    }
}
