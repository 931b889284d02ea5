//! Replaces the users and groups, and records the uses of tokens and links.

use std::sync::Arc;

use quorumfs_proto::{FsError, Sha256, level};

use super::People;
use super::tables::{LastUses, PeopleRow};
use crate::apply::writer::RowWriter;
use crate::fault::Failure;
use crate::limits::TOKENS_MAX;
use crate::store::overlay::KeyRange;
use crate::tables::Tokens;
use crate::tokens::tables::Links;
use crate::tokens::{Token, TokenId, TokenScope};

/// The digest in the token of an account. No secret has it.
const ACCOUNT_SECRET: Sha256 = Sha256([1; 32]);

impl RowWriter {
    /// Applies [`crate::LogBody::ChangePeople`].
    pub(crate) fn change_people(&mut self, next: &People) -> Result<(), Failure> {
        self.require_level(level::USERS)?;
        let before = self.people();
        if next.epoch != before.epoch + 1 {
            return Err(FsError::Stale.into());
        }
        let users = next.users.iter();
        let added = Vec::from_iter(users.filter(|(_, user)| before.holder(user.account).is_none()));
        if self.collect_keys::<Tokens>(KeyRange::ALL, TOKENS_MAX)?.len() + added.len() > TOKENS_MAX {
            return Err(FsError::NoSpace.into());
        }
        for id in before.ending_with(next) {
            self.remove_mount_token(id)?;
            self.set_token(id, None)?;
        }
        for (name, user) in added {
            let account = Token {
                secret: ACCOUNT_SECRET,
                name: name.clone(),
                scope: TokenScope::Write,
                directory: Vec::new(),
                created: self.now,
                expires: None,
            };
            self.set_token_with_owner(user.account, &account, user.owner)?;
        }
        self.put::<PeopleRow>(&(), next);
        *self.people_mut() = Arc::new(next.clone());
        Ok(())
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
