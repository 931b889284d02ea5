//! Converts between a [`Credential`] and the rows and log entries over which releases up to 0.6.0 spread it.
//!
//! Invariants:
//! - No other module reads or writes those rows, except for the provenance of what is not a token.
//! - Below [`level::CREDENTIALS`](crate::level::CREDENTIALS), an entry leaves exactly the rows that 0.6.0
//!   writes, because audits compare them.

use quorumfs_proto::token_role::TokenRole;

use super::credential::{Credential, TokenReach};
use super::layouts::{Stored, Token};
use super::tables::{ContactKeys, LimitedTokens, MountTokens, TokenOwners};
use super::{MountToken, TokenId, TokenScope};
use crate::apply::writer::RowWriter;
use crate::fault::StorageFault;
use crate::identities::Ancestor;
use crate::identities::tables::Provenances;
use crate::tables::Tokens;
use crate::view::View;

impl From<&Credential> for Token {
    fn from(credential: &Credential) -> Token {
        Token {
            secret: credential.secret,
            name: credential.name.clone(),
            scope: credential.scope,
            directory: credential.directory.clone(),
            created: credential.created,
            expires: credential.expires,
        }
    }
}

impl From<Token> for Credential {
    fn from(token: Token) -> Credential {
        Credential {
            role: TokenRole::of_name(&token.name),
            directory: token.directory,
            created: token.created,
            expires: token.expires,
            ..Credential::new(token.secret, token.name, token.scope)
        }
    }
}

impl From<MountToken> for Credential {
    fn from(token: MountToken) -> Credential {
        let scope = if token.scope.is_read_only {
            TokenScope::Read
        } else {
            TokenScope::Write
        };
        Credential {
            role: TokenRole::of_name(&token.name),
            directory: token.directory,
            reach: TokenReach::Mount {
                root: token.scope.root,
            },
            owner: token.scope.owner,
            created: token.created,
            expires: token.expires,
            ..Credential::new(token.secret, token.name, scope)
        }
    }
}

impl Credential {
    /// Whether its name states its role, so that the rows and programs of 0.6.0 can represent it.
    pub fn is_role_in_name(&self) -> bool {
        TokenRole::of_name(&self.name) == self.role
    }
}

impl Ancestor {
    /// Returns the link for the token `id`, in the form of 0.6.0 if that loses nothing.
    pub fn of_token(id: TokenId, credential: &Credential) -> Ancestor {
        if credential.is_role_in_name() {
            Ancestor::Token(id, credential.name.clone())
        } else {
            Ancestor::TokenInRole(id, credential.name.clone(), credential.role.clone())
        }
    }

    /// Returns the role of a token. Other credentials are general.
    pub fn role(&self) -> TokenRole {
        match self {
            Ancestor::Token(_, name) => TokenRole::of_name(name),
            Ancestor::TokenInRole(.., role) => role.clone(),
            Ancestor::Certificate(..) | Ancestor::Node(..) | Ancestor::Anonymous => TokenRole::General,
        }
    }
}

impl View {
    /// Returns the credential that has `row` in `tokens`.
    pub(super) fn of_token_row(&self, id: TokenId, row: Stored<Token>) -> Result<Credential, StorageFault> {
        let mut credential = match row {
            Stored::Whole(credential) => return Ok(*credential),
            Stored::Part(token) => self.with_creators_and_user(id, token.into())?,
        };
        if self.contains::<LimitedTokens>(&id)? {
            credential.reach = TokenReach::OwnDirectories;
        }
        credential.owner = self.get::<TokenOwners>(&id)?;
        credential.contact_key = self.get::<ContactKeys>(&id)?;
        Ok(credential)
    }

    /// Returns the credential that has `row` in `mount_tokens`.
    pub(super) fn of_mount_row(
        &self,
        id: TokenId,
        row: Stored<MountToken>,
    ) -> Result<Credential, StorageFault> {
        match row {
            Stored::Whole(credential) => Ok(*credential),
            Stored::Part(token) => self.with_creators_and_user(id, token.into()),
        }
    }

    /// Adds the facts that the entries of 0.6.0 set apart from the token, and that outlast its replacement.
    pub(super) fn with_creators_and_user(
        &self,
        id: TokenId,
        credential: Credential,
    ) -> Result<Credential, StorageFault> {
        Ok(Credential {
            provenance: self.get::<Provenances>(&id)?.unwrap_or_default(),
            user: self.summary.people.holder_of(id),
            ..credential
        })
    }
}

impl RowWriter {
    /// Writes the rows of `credential` as 0.6.0 does. Only [`crate::LogBody::SetProvenance`] and
    /// [`crate::LogBody::ChangePeople`] write its provenance and its user.
    pub(super) fn put_old_rows(&mut self, id: TokenId, credential: &Credential) -> Result<(), StorageFault> {
        if let Some(token) = credential.mount_token() {
            self.put::<MountTokens>(&id, &Stored::Part(token));
            return Ok(());
        }
        self.remove_side_rows(id)?;
        self.put::<Tokens>(&id, &Stored::Part(credential.into()));
        if credential.reach == TokenReach::OwnDirectories {
            self.put::<LimitedTokens>(&id, &());
        }
        if let Some(owner) = &credential.owner {
            self.put::<TokenOwners>(&id, owner);
        }
        if let Some(key) = &credential.contact_key {
            self.put::<ContactKeys>(&id, key);
        }
        Ok(())
    }

    /// Removes the rows that only an API token in the old form has.
    pub(super) fn remove_side_rows(&mut self, id: TokenId) -> Result<(), StorageFault> {
        self.remove_existing::<TokenOwners>(&id)?;
        self.remove_existing::<LimitedTokens>(&id)?;
        self.remove_existing::<ContactKeys>(&id)?;
        Ok(())
    }
}
