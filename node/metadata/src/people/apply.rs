//! Replaces the users and groups, and records the uses of tokens and links.

use std::sync::Arc;

use quorumfs_proto::{FsError, Sha256, level};

use super::tables::{LastUses, PeopleRow};
use super::{Holder, People};
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::TOKENS_MAX;
use crate::store::overlay::KeyRange;
use crate::tables::Tokens;
use crate::tokens::credential::Credential;
use crate::tokens::tables::Links;
use crate::tokens::{TokenId, TokenScope};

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
            self.remove_token(id)?;
        }
        for (name, user) in added {
            let mut account = Credential::new(ACCOUNT_SECRET, name.clone(), TokenScope::Write);
            account.owner = Some(user.owner);
            self.replace_token(user.account, account)?;
        }
        // Older records have no user of their own, and take it from this row.
        if self.summary.feature_level >= level::CREDENTIALS {
            self.record_new_holders(&before, next)?;
        }
        self.put_people(next.clone());
        Ok(())
    }

    /// Writes the user into each credential that `next` gives to another one, or for another purpose.
    fn record_new_holders(&mut self, before: &People, next: &People) -> Result<(), StorageFault> {
        for (name, user) in &next.users {
            let earlier = before
                .users
                .get(name)
                .filter(|known| known.account == user.account);
            for (id, holding) in &user.tokens {
                if earlier.and_then(|known| known.tokens.get(id)) != Some(holding) {
                    self.change_credential(*id, |credential| credential.user = next.holder_of(*id))?;
                }
            }
        }
        Ok(())
    }

    /// Adds the new token `id` to those of `holder`. This begins an epoch, so that a change which was decided
    /// without the token is decided again.
    pub(crate) fn give_token(&mut self, id: TokenId, holder: &Holder) -> Result<(), Failure> {
        let mut next = self.people_with_live_tokens()?;
        next.give_token(id, holder)?;
        next.epoch += 1;
        self.put_people(next);
        Ok(())
    }

    fn put_people(&mut self, next: People) {
        self.put::<PeopleRow>(&(), &next);
        *self.people_mut() = Arc::new(next);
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
