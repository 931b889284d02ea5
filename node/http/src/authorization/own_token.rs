//! A node's local admin token. It is stored in plain text in the data directory, because anyone who can read
//! that directory can administer the cluster anyway.

use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use quorumfs_metadata::TokenId;
use quorumfs_proto::Sha256;

use quorumfs_metadata::machines::CredentialId;
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::token_text::TokenText;
use quorumfs_node_storage::private_files::create_private;

const FILE: &str = "admin-token";

/// The digest of this node's admin token.
pub struct OwnToken(Sha256);

impl OwnToken {
    /// The ID that is reserved for local admin tokens.
    pub(super) const ID: TokenId = TokenId(0);

    /// Reads the token in `directory`, or creates one if it is missing or invalid.
    ///
    /// # Errors
    /// If the file cannot be read or written, or is not UTF-8.
    pub fn load_or_make(directory: &Path) -> io::Result<OwnToken> {
        if let Ok(token) = OwnToken::read(directory)?.parse::<TokenText>()
            && token.id == OwnToken::ID
        {
            return Ok(OwnToken(token.digest()));
        }
        let token = TokenText::with_id(OwnToken::ID);
        writeln!(create_private(&directory.join(FILE))?, "{token}")?;
        Ok(OwnToken(token.digest()))
    }

    /// Returns the text of the token's file in `directory`. A missing file counts as empty.
    pub fn read(directory: &Path) -> io::Result<String> {
        match std::fs::read_to_string(directory.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            text => text,
        }
    }

    /// Returns the name of this token in the record of machines.
    pub(super) fn held(&self, node: &Node) -> CredentialId {
        CredentialId::admin_token(node.own().id.slot, &self.0.0)
    }

    pub(super) fn is(&self, shown: &TokenText) -> bool {
        shown.has_digest(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_of_a_node_stays_the_same() {
        let directory = tempfile::tempdir().unwrap();
        OwnToken::load_or_make(directory.path()).unwrap();
        let text = std::fs::read_to_string(directory.path().join(FILE)).unwrap();
        let token: TokenText = text.parse().unwrap();
        assert!(OwnToken::load_or_make(directory.path()).unwrap().is(&token));
        std::fs::write(directory.path().join(FILE), "torn").unwrap();
        assert!(!OwnToken::load_or_make(directory.path()).unwrap().is(&token));
    }
}
