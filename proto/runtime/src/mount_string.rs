//! The mount string: everything that a machine needs to mount with a mount token, as one word that survives
//! copying and pasting.
//!
//! After [`MountString::PREFIX`] comes a [`pasted`] word of a text. The text has the
//! token on its first line and the comma-separated addresses on its second. The rest, if any, is the CA's
//! certificate.
//!
//! Invariant: no error message and no `Debug` output contains any part of the token.
//!
//! The string does not say what the token permits, because only the nodes decide that.

use std::io::Read as _;
use std::path::Path;

use anyhow::Context as _;

use crate::invitation::{Invitation, UserInvitation};
use crate::pasted;

/// Maximum number of bytes that are read from a token file, in case the path names a device or a large file
/// by mistake.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The contents of a mount string.
#[derive(Clone, PartialEq, Eq)]
pub struct MountString {
    /// `host:port` of the gRPC ports of some nodes.
    pub addresses: Vec<String>,
    /// The CA's certificate in PEM format; `None` for a cluster without TLS.
    pub authority: Option<String>,
    /// The secret that the mount presents.
    pub token: String,
}

impl std::fmt::Debug for MountString {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MountString")
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

impl MountString {
    /// The start of every mount string, which includes the version of the format.
    pub const PREFIX: &str = "qfsmount1.";

    /// Whether a command's argument is a mount string or an invitation, which no message may repeat.
    pub fn is_secret(word: &str) -> bool {
        word.starts_with(MountString::PREFIX)
            || word.starts_with(Invitation::PREFIX)
            || UserInvitation::begins(word)
    }

    /// Returns the string, which is a secret.
    pub fn encode(&self) -> String {
        let authority = self.authority.as_deref().unwrap_or_default();
        let text = format!("{}\n{}\n{authority}", self.token, self.addresses.join(","));
        pasted::encode(MountString::PREFIX, text.as_bytes())
    }

    /// Parses a mount string. White space is ignored, because terminals and mail programs break long lines.
    ///
    /// # Errors
    /// Why `text` is not a mount string, and how to get one.
    pub fn decode(text: &str) -> anyhow::Result<MountString> {
        let text = pasted::unwrapped(text);
        match text.strip_prefix(MountString::PREFIX) {
            Some(encoded) => MountString::parse(encoded)
                .context("the mount string is incomplete or corrupt; copy all of it again"),
            None if UserInvitation::begins(&text) => {
                anyhow::bail!(
                    "this invitation is for several folders; paste it into `quorumfs join DIRECTORY`"
                )
            }
            None if text.starts_with("qfsmount") => {
                anyhow::bail!("the mount string has a newer format; upgrade QuorumFS on this machine")
            }
            None => anyhow::bail!(
                "expected a mount string, which starts with `{}`; `quorumfs token create NAME --mount` prints one",
                MountString::PREFIX
            ),
        }
    }

    fn parse(encoded: &str) -> Option<MountString> {
        let text = pasted::decode(encoded)?;
        let (token, rest) = std::str::from_utf8(&text).ok()?.split_once('\n')?;
        let (addresses, authority) = rest.split_once('\n')?;
        let is_token = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
        is_token.then(|| MountString {
            addresses: addresses.split_terminator(',').map(str::to_owned).collect(),
            authority: (!authority.is_empty()).then(|| authority.to_owned()),
            token: token.to_owned(),
        })
    }

    /// Reads the mount string in the file `path`.
    ///
    /// # Errors
    /// The file cannot be read, or does not contain a mount string.
    pub fn read(path: &Path) -> anyhow::Result<MountString> {
        MountString::read_with(path, MountString::decode)
    }

    /// Like [`MountString::read`], for a token file that may also contain what else `decode` accepts.
    pub fn read_with<T>(path: &Path, decode: fn(&str) -> anyhow::Result<T>) -> anyhow::Result<T> {
        anyhow::ensure!(
            !MountString::is_secret(&path.to_string_lossy()),
            "expected the path of a file, not the mount string itself; save the string in a file that only you can read"
        );
        let mut bytes = Vec::new();
        std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
            .with_context(|| format!("cannot read the token file {}", path.display()))?;
        decode(&String::from_utf8_lossy(&bytes))
            .with_context(|| format!("cannot use the token file {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(authority: Option<&str>) -> MountString {
        MountString {
            addresses: vec!["a:3030".to_owned(), "[::1]:3031".to_owned()],
            authority: authority.map(str::to_owned),
            token: "very-secret".to_owned(),
        }
    }

    #[test]
    fn a_mount_string_survives_line_breaks() {
        for string in [sample(None), sample(Some("two\nlines\n"))] {
            let mut text = string.encode();
            text.insert_str(30, "\r\n  ");
            assert_eq!(MountString::decode(&text).unwrap(), string);
            assert!(!format!("{string:?}").contains("secret"));
        }
    }

    /// Otherwise a string that has lost its certificate would make the mount send its token without TLS.
    #[test]
    fn a_truncated_mount_string_is_rejected() {
        let text = sample(Some("certificate")).encode();
        for length in MountString::PREFIX.len()..text.len() {
            let error = MountString::decode(&text[..length]).unwrap_err();
            assert!(error.to_string().contains("incomplete"), "{length}: {error}");
        }
    }

    #[test]
    fn a_mount_string_in_place_of_a_path_is_not_repeated() {
        let text = sample(None).encode();
        let error = MountString::read(Path::new(&text)).unwrap_err();
        assert!(!format!("{error:#}").contains(&text));
    }
}
