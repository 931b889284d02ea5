//! The text format of tokens: `qfs_ID_SECRET`, where the ID and the secret are hexadecimal.

use std::fmt;
use std::str::FromStr;

use quorumfs_api::access::{TOKEN_PREFIX, token_parts};
use quorumfs_metadata::TokenId;
use quorumfs_proto::Sha256;
use subtle::ConstantTimeEq as _;

const ID_DIGITS: usize = 16;
const SECRET_DIGITS: usize = 32;

/// A token as a client presents it, including the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenText {
    /// The public part.
    pub id: TokenId,
    secret: String,
}

impl TokenText {
    /// Generates a token with a random ID and secret.
    pub fn random() -> TokenText {
        // ID 0 is reserved for the node's local admin token.
        let id = TokenId(rand::random_range(1..=u64::MAX));
        TokenText::with_id(id)
    }

    /// Generates a token with the given ID and a random secret.
    pub fn with_id(id: TokenId) -> TokenText {
        TokenText::with_secret(id, rand::random())
    }

    /// Returns the token with this secret, which is the same on every node that computes it.
    pub fn with_secret(id: TokenId, secret: u128) -> TokenText {
        let secret = format!("{secret:0SECRET_DIGITS$x}");
        TokenText { id, secret }
    }

    /// Reverses [`TokenText::with_secret`].
    pub fn secret(&self) -> u128 {
        u128::from_str_radix(&self.secret, 16).expect("the secret has 32 hexadecimal digits")
    }

    /// Returns the digest of the secret, which is stored for verification.
    pub fn digest(&self) -> Sha256 {
        Sha256::of(self.secret.as_bytes())
    }

    /// Whether the secret is the one with this digest, compared in constant time.
    pub fn has_digest(&self, digest: &Sha256) -> bool {
        self.digest().0.ct_eq(&digest.0).into()
    }
}

impl fmt::Display for TokenText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{TOKEN_PREFIX}{:0ID_DIGITS$x}_{}", self.id.0, self.secret)
    }
}

impl fmt::Debug for TokenText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{TOKEN_PREFIX}{:0ID_DIGITS$x}_…", self.id.0)
    }
}

/// The text is not a token.
#[derive(Debug, PartialEq, Eq)]
pub struct NotAToken;

impl FromStr for TokenText {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<TokenText, NotAToken> {
        let (id, secret) = token_parts(text.trim()).ok_or(NotAToken)?;
        if secret.len() != SECRET_DIGITS || !secret.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(NotAToken);
        }
        Ok(TokenText {
            id: parse_token_id(id).ok_or(NotAToken)?,
            secret: secret.to_string(),
        })
    }
}

/// Parses a token ID, which is also the token's S3 access key.
pub fn parse_token_id(text: &str) -> Option<TokenId> {
    let mut bytes = [0; 8];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    Some(TokenId(u64::from_be_bytes(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_it_is_printed() {
        let token = TokenText::random();
        let read: TokenText = format!("{token}\n").parse().unwrap();
        assert_eq!(read, token);
        assert!(read.has_digest(&token.digest()));
        assert!(!read.has_digest(&TokenText::with_id(token.id).digest()));
        assert!(!format!("{token:?}").contains(&token.secret));
        for wrong in [
            "",
            "qfs_",
            "qfs_1_2",
            &token.to_string()[1..],
            &format!("{token}0"),
        ] {
            assert_eq!(wrong.parse::<TokenText>(), Err(NotAToken), "{wrong:?}");
        }
    }
}
