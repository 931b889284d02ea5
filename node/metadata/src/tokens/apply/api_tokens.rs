//! Applies changes to API tokens.

use quorumfs_proto::{FsError, Timestamp};

use crate::apply::writer::RowWriter;
use crate::command::ApplyResult;
use crate::fault::StorageFault;
use crate::limits::{TOKENS_MAX, level};
use crate::store::overlay::KeyRange;
use crate::tables::{OpenUntilToken, Tokens};
use crate::tokens::{Token, TokenId};

impl RowWriter {
    /// Creates, replaces or removes a token. The result is [`FsError::NoSpace`] if there are too many tokens. From feature level
    /// `CONDITIONS` on, storing a token also enables authentication in a cluster that was open until its first token.
    pub(crate) fn set_token(
        &mut self,
        now: Timestamp,
        id: TokenId,
        token: Option<&Token>,
    ) -> Result<ApplyResult, StorageFault> {
        // Below this level some nodes may not support tokens, so all nodes ignore the entry.
        if self.summary.feature_level < level::TOKENS {
            return Ok(ApplyResult::Done);
        }
        let Some(token) = token else {
            self.remove::<Tokens>(&id);
            return Ok(ApplyResult::Done);
        };
        let others = self.collect_keys::<Tokens>(KeyRange::prefix(&[]), TOKENS_MAX)?;
        if others.len() == TOKENS_MAX && !others.contains(&id) {
            return Ok(ApplyResult::Outcome(Err(FsError::NoSpace)));
        }
        if self.summary.feature_level >= level::CONDITIONS && self.get::<OpenUntilToken>(&())?.is_some() {
            self.remove::<OpenUntilToken>(&());
        }
        let token = Token {
            created: now,
            ..token.clone()
        };
        self.put::<Tokens>(&id, &token);
        Ok(ApplyResult::Done)
    }
}
