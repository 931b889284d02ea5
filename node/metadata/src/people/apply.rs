//! Changes the users and groups, converts those of 0.6.0, and records the uses of tokens and links.

use std::sync::Arc;

use quorumfs_proto::command::Target;
use quorumfs_proto::folder::{FolderKind, MARK_PREFIX};
use quorumfs_proto::scope::Owner;
use quorumfs_proto::{FsError, InodeNumber, Operation, Sha256, level, rules};

use super::old_row::OldPeople;
use super::records::{Holding, User};
use super::roster::PeopleEdit;
use super::tables::{FormerGroups, FormerUsers, GroupRows, LastUses, PeopleEpoch, PeopleRow, UserRows};
use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::TOKENS_MAX;
use crate::store::overlay::KeyRange;
use crate::tables::{Rows, Tokens};
use crate::tokens::credential::{Credential, TokenReach};
use crate::tokens::tables::Links;
use crate::tokens::{TokenId, TokenScope};

/// The digest in the token of an account. No secret has it.
const ACCOUNT_SECRET: Sha256 = Sha256([1; 32]);

fn new_account(name: &str, owner: Owner) -> Credential {
    Credential {
        owner: Some(owner),
        ..Credential::new(ACCOUNT_SECRET, name.to_string(), TokenScope::Write)
    }
}

impl RowWriter {
    /// Applies [`crate::LogBody::EditPeople`].
    pub(crate) fn edit_people(&mut self, edit: &PeopleEdit) -> Result<(), Failure> {
        self.require_level(level::FOLDERS)?;
        let before = self.people();
        if edit.epoch != before.epoch + 1 {
            return Err(FsError::Stale.into());
        }
        self.atomically(|writer| {
            writer.revoke_all(before.ending_with(edit))?;
            writer.put_people(edit);
            for (name, user) in &edit.users {
                let Some(user) = user else { continue };
                if before.holder(user.account).is_none() {
                    writer.add_account(user.account, new_account(name, user.owner))?;
                }
                writer.change_credential(user.account, |account| account.name.clone_from(name))?;
                for id in user.tokens.keys() {
                    let holder = writer.summary.people.holder_of(*id);
                    if holder != before.holder_of(*id) {
                        writer.change_credential(*id, |credential| credential.user = holder)?;
                    }
                }
            }
            Ok(())
        })
    }

    fn revoke_all(&mut self, tokens: Vec<TokenId>) -> Result<(), StorageFault> {
        for id in tokens {
            self.remove_mount_token(id)?;
            self.remove_token(id)?;
        }
        Ok(())
    }

    /// Adds the new token `id` to those of its user, if it has one. This begins an epoch, so that a change
    /// which was decided without the token is decided again.
    pub(crate) fn give_token(&mut self, id: TokenId, credential: &Credential) -> Result<(), Failure> {
        let Some(holder) = &credential.user else {
            return Ok(());
        };
        let people = self.people();
        let (name, user, _) = people.holder(holder.account).ok_or(FsError::AccessDenied)?;
        if let (Holding::Mount(group), TokenReach::Mount { root }) = (&holder.holding, credential.reach)
            && !self.may_mount(user, group.as_deref(), root, credential.scope)?
        {
            return Err(FsError::AccessDenied.into());
        }
        let mut user = self.without_revoked_tokens(user)?;
        user.take_token(id, &holder.holding)?;
        self.put_people(&PeopleEdit {
            epoch: people.epoch + 1,
            users: [(name.to_string(), Some(user))].into(),
            ..PeopleEdit::default()
        });
        Ok(())
    }

    /// Whether `root` lies in the user's folder of `group`, or in the home, and `scope` is permitted there.
    /// The membership may have narrowed since the token was requested.
    fn may_mount(
        &self,
        user: &User,
        group: Option<&str>,
        root: InodeNumber,
        scope: TokenScope,
    ) -> Result<bool, StorageFault> {
        let kind = match group.map(|name| self.summary.people.groups.get(name)) {
            None => FolderKind::Home(user.owner),
            Some(Some(group)) => FolderKind::Team { gid: group.gid },
            Some(None) => return Ok(false),
        };
        let Some(folder) = self
            .folders_of(user)?
            .into_iter()
            .find(|folder| folder.kind == kind)
        else {
            return Ok(false);
        };
        let path = self.directory_path(root, &folder.path)?;
        Ok(path.is_some_and(|path| path.starts_with(&folder.path))
            && (scope == TokenScope::Read || !folder.is_read_only))
    }

    /// Writes the rows of `edit`. New homes and memberships begin with this entry.
    pub(super) fn put_people(&mut self, edit: &PeopleEdit) {
        let mut people = Arc::unwrap_or_clone(self.people());
        people.epoch = edit.epoch;
        self.put::<PeopleEpoch>(&(), &edit.epoch);
        for (name, user) in &edit.users {
            let mut user = user.clone();
            if let Some(user) = &mut user {
                user.home.since.get_or_insert(self.now);
                for membership in user.groups.values_mut() {
                    membership.since.get_or_insert(self.now);
                }
            }
            self.set_row::<UserRows>(name, user.as_ref());
            people.set_user(name, user);
        }
        for (name, group) in &edit.groups {
            self.set_row::<GroupRows>(name, group.as_ref());
            people.set_group(name, group.clone());
        }
        for (uid, name) in &edit.former_users {
            self.set_row::<FormerUsers>(uid, name.as_ref());
            people.set_former_user(*uid, name.clone());
        }
        for (gid, name) in &edit.former_groups {
            self.set_row::<FormerGroups>(gid, name.as_ref());
            people.set_former_group(*gid, name.clone());
        }
        *self.people_mut() = Arc::new(people);
    }

    fn set_row<R: Rows>(&mut self, key: &R::Key, value: Option<&R::Value>) {
        match value {
            Some(value) => self.put::<R>(key, value),
            None => self.remove::<R>(key),
        }
    }

    /// Applies [`crate::LogBody::ChangePeople`].
    pub(crate) fn change_people(&mut self, next: &OldPeople) -> Result<(), Failure> {
        self.require_level(level::USERS)?;
        let before = self.people();
        // The sender decides again, and then uses the entry of the new level.
        if next.epoch != before.epoch + 1 || self.feature_level() >= level::FOLDERS {
            return Err(FsError::Stale.into());
        }
        let users = next.users.iter();
        let added = Vec::from_iter(users.filter(|(_, user)| before.holder(user.account).is_none()));
        if self.collect_keys::<Tokens>(KeyRange::ALL, TOKENS_MAX)?.len() + added.len() > TOKENS_MAX {
            return Err(FsError::NoSpace.into());
        }
        self.revoke_all(next.ending_since(&before))?;
        for (name, user) in added {
            self.replace_token(user.account, new_account(name, user.owner))?;
        }
        self.put::<PeopleRow>(&(), next);
        *self.people_mut() = Arc::new(next.converted());
        Ok(())
    }

    /// Ties all folders and API tokens to the directories that have their paths, and gives each user and
    /// group a row. It runs once, when the cluster reaches [`level::FOLDERS`].
    pub(crate) fn anchor_folders(&mut self) -> Result<(), StorageFault> {
        for id in self.collect_keys::<Tokens>(KeyRange::ALL, TOKENS_MAX)? {
            if let Some(token) = self.credential(id)?.filter(|token| !token.directory.is_empty()) {
                let anchor = self.anchor_at(&token.directory)?;
                self.change_credential(id, |credential| credential.anchor = anchor)?;
            }
        }
        if !self.remove_existing::<PeopleRow>(&())? {
            return Ok(());
        }
        let people = self.people();
        let named = |(id, name): (&u32, &String)| (*id, Some(name.clone()));
        let mut edit = PeopleEdit {
            epoch: people.epoch,
            former_users: people.former_users.iter().map(named).collect(),
            former_groups: people.former_groups.iter().map(named).collect(),
            ..PeopleEdit::default()
        };
        for (name, mut user) in people.users.clone() {
            user.home.directory = self.folder_record(&user.home.directory.path)?;
            edit.users.insert(name, Some(user));
        }
        for (name, mut group) in people.groups.clone() {
            if let Some(folder) = &mut group.directory {
                folder.anchor = self.anchor_at(&folder.path)?;
            }
            edit.groups.insert(name, Some(group));
        }
        self.put_people(&edit);
        Failure::split(self.atomically(RowWriter::unmark_buckets_with_folders)).map(drop)
    }

    /// Removes the marks that have lost their effect, so that a token does not get its bucket back, with a
    /// person's files and snapshots, when that person is removed.
    fn unmark_buckets_with_folders(&mut self) -> Result<(), Failure> {
        let mut removals = Vec::new();
        for top in &self.buckets_with_folders()? {
            let bucket = self.lookup(InodeNumber::ROOT, top)?.inode;
            for name in self.xattr_names(bucket)? {
                if name.as_bytes().starts_with(MARK_PREFIX.as_bytes()) {
                    let inode = Target::Inode(bucket);
                    removals.push(Operation::RemoveXattr { inode, name });
                }
            }
        }
        if removals.is_empty() {
            return Ok(());
        }
        let mut step = Transaction::new(self, 0);
        for removal in &removals {
            rules::apply(&mut step, removal).transpose()?;
        }
        step.finish().map(drop)
    }

    /// Applies [`crate::LogBody::NoteUse`].
    pub(crate) fn note_use(
        &mut self,
        token: TokenId,
        link: Option<TokenId>,
        bytes: u64,
    ) -> Result<(), Failure> {
        self.require_level(level::USERS)?;
        let now = self.now;
        let Some(id) = link else {
            if self.contains::<Tokens>(&token)? {
                self.put::<LastUses>(&token, &now);
            }
            return Ok(());
        };
        let mut link = self.link(token, id)?.ok_or(FsError::NotFound)?;
        if let Some(left) = &mut link.upload_bytes_left {
            *left = left.checked_sub(bytes).ok_or(FsError::FileTooLarge)?;
        }
        link.last_use = Some(now);
        self.put::<Links>(&(token, id), &link);
        Ok(())
    }
}
