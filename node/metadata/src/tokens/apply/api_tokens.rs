//! Applies changes to API tokens.

use quorumfs_proto::FsError;

use crate::apply::writer::RowWriter;
use crate::fault::Failure;
use crate::limits::{TOKENS_MAX, level};
use crate::store::overlay::KeyRange;
use crate::tables::{OpenUntilToken, Tokens};
use crate::tokens::{Token, TokenId};

impl RowWriter {
    /// Creates, replaces or removes a token. The result is [`FsError::NoSpace`] if there are too many tokens. From feature level
    /// `CONDITIONS` on, storing a token also enables authentication in a cluster that was open until its first token.
    pub(crate) fn set_token(&mut self, id: TokenId, token: Option<&Token>) -> Result<(), Failure> {
        // Below this level some nodes may not support tokens, so all nodes ignore the entry.
        if self.summary.feature_level < level::TOKENS {
            return Ok(());
        }
        let Some(token) = token else {
            self.remove::<Tokens>(&id);
            return Ok(());
        };
        let others = self.collect_keys::<Tokens>(KeyRange::ALL, TOKENS_MAX)?;
        if others.len() == TOKENS_MAX && !others.contains(&id) {
            return Err(FsError::NoSpace.into());
        }
        if self.summary.feature_level >= level::CONDITIONS {
            self.remove_existing::<OpenUntilToken>(&())?;
        }
        let token = Token {
            created: self.now,
            ..token.clone()
        };
        self.put::<Tokens>(&id, &token);
        Ok(())
    }
}
