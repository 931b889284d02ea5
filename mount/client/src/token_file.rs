//! The file with a mount's credentials. It holds a mount string, or an invitation that becomes one when it is
//! first used.
//!
//! Invariants: the token's secret is in the file, after the invitation and a colon, before the cluster learns
//! of it. Several mounts may share the file, so each change is made under its lock, atomically and durably,
//! and keeps its owner and mode.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use quorumfs_proto::Sha256;
use quorumfs_runtime::invitation::Invitation;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::tls::fingerprints_in;
use quorumfs_runtime::{atomic_file, pasted};

use crate::enrollment::{self, Key, label_of};

/// A token file as it was read.
#[derive(Clone)]
pub struct TokenFile {
    /// `None` for a pipe.
    path: Option<PathBuf>,
    contents: Contents,
    is_shared: bool,
}

impl std::fmt::Debug for TokenFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.path.fmt(f)
    }
}

#[derive(Clone, PartialEq)]
enum Contents {
    Invited { invitation: Invitation, secret: String },
    Ready(MountString),
}

impl TokenFile {
    /// Reads the file without changing it.
    pub fn read(path: &Path) -> anyhow::Result<TokenFile> {
        Ok(TokenFile {
            contents: MountString::read_with(path, Contents::decode)?,
            path: path.canonicalize().ok().filter(|path| path.is_file()),
            is_shared: false,
        })
    }

    /// Whether it has an invitation whose token cannot be saved for a later mount.
    pub fn works_once(&self) -> bool {
        self.path.is_none() && matches!(self.contents, Contents::Invited { .. })
    }

    /// Whether [`TokenFile::complete`] has just redeemed an invitation to a team's folder.
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Whether `string` has resulted from `invitation`.
    pub fn is_from(string: &MountString, invitation: &Invitation) -> bool {
        string.token.ends_with(&label_of(invitation))
    }

    /// Returns the mount string, for which it redeems an invitation if necessary: at `addresses`, or without
    /// any at its own. This blocks on the local disk.
    #[quorumfs_macros::compiled_once]
    pub async fn complete(&mut self, addresses: &[String]) -> anyhow::Result<MountString> {
        if self.path.is_some() && matches!(self.contents, Contents::Invited { .. }) {
            self.contents = self.update(Ok).context(
                "an invitation works once, so the mount must save its token in the same file; make that possible, or use \
                 `quorumfs invite NAME --mount --long`",
            )?;
        }
        let (mut invitation, secret) = match &self.contents {
            // A mount that restarts after a crash may have saved another CA since the file was read.
            Contents::Ready(own) => {
                return Ok(self
                    .reread()
                    .filter(|now| now.token == own.token)
                    .unwrap_or_else(|| own.clone()));
            }
            Contents::Invited { invitation, secret } => (invitation.clone(), secret),
        };
        if !addresses.is_empty() {
            invitation.addresses = addresses.to_vec();
        }
        let digest = Sha256::of(secret.as_bytes()).0.to_vec();
        let reply = enrollment::redeem(&invitation, Key::TokenDigest(digest.into())).await?;
        self.is_shared = reply.is_shared;
        let string = MountString {
            addresses: reply.grpc_addresses,
            authority: Some(reply.authority),
            token: format!("qfs_{:016x}_{secret}", reply.token_id),
        };
        let ready = Contents::Ready(string.clone());
        if self.path.is_some() {
            self.update(|found| {
                Ok(if found == self.contents {
                    ready.clone()
                } else {
                    found
                })
            })?;
        }
        self.contents = ready;
        Ok(string)
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Returns the mount string that the file has now. Blocking.
    pub(crate) fn reread(&self) -> Option<MountString> {
        MountString::read(self.path()?).ok()
    }

    /// Replaces the CAs in the file, unless it now serves another cluster. Blocking.
    pub(crate) fn save_authority(&self, pem: &str) -> anyhow::Result<()> {
        let is_same_cluster = |found: &MountString| {
            let trusted = fingerprints_in(found.authority.as_deref().unwrap_or_default());
            matches!(&self.contents, Contents::Ready(own) if own.token == found.token)
                || fingerprints_in(pem).iter().any(|ca| trusted.contains(ca))
        };
        let change = |found| match found {
            Contents::Ready(found) if is_same_cluster(&found) => Ok(Contents::Ready(MountString {
                authority: Some(pem.to_owned()),
                ..found
            })),
            _ => bail!("it has other credentials now"),
        };
        self.update(change).map(drop)
    }

    fn update(&self, change: impl FnOnce(Contents) -> anyhow::Result<Contents>) -> anyhow::Result<Contents> {
        let path = self
            .path()
            .context("the token did not come from a regular file")?;
        let updated = || {
            let (_lock, old) = loop {
                let file = File::open(path)?;
                // NFS refuses this lock on a file that is open only for reading, which must not prevent the
                // change.
                let _ = file.lock();
                // The previous holder of the lock may have replaced the file.
                let old = file.metadata()?;
                if old.ino() == path.metadata()?.ino() {
                    break (file, old);
                }
            };
            let before = MountString::read_with(path, |text| Ok(pasted::unwrapped(text)))?;
            let contents = change(Contents::decode(&before)?)?;
            let text = contents.encode();
            if text != before {
                atomic_file::install_for(
                    path,
                    (text + "\n").as_bytes(),
                    old.mode(),
                    Some(old.uid()),
                    Some(old.gid()),
                )?;
            }
            anyhow::Ok(contents)
        };
        updated().with_context(|| format!("cannot replace the token file {}", path.display()))
    }
}

impl Contents {
    fn decode(text: &str) -> anyhow::Result<Contents> {
        let text = pasted::unwrapped(text);
        if !text.starts_with(Invitation::PREFIX) {
            return MountString::decode(&text).map(Contents::Ready);
        }
        let (invitation, saved) = text.split_once(':').unwrap_or((&text, ""));
        let invitation = Invitation::decode(invitation)?;
        ensure!(
            invitation.host.is_none(),
            "this invitation is for a node; get another from `quorumfs invite NAME --mount`"
        );
        let secret = if saved.len() == 32 && saved.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            saved.to_owned()
        } else {
            enrollment::new_secret(&invitation)
        };
        Ok(Contents::Invited { invitation, secret })
    }

    fn encode(&self) -> String {
        match self {
            Contents::Invited { invitation, secret } => format!("{}:{secret}", invitation.encode()),
            Contents::Ready(string) => string.encode(),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_runtime::tls::issue::new_authority;

    use super::*;

    #[tokio::test]
    async fn a_failed_attempt_keeps_its_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let invitation = Invitation {
            host: None,
            is_worker: false,
            addresses: vec!["[malformed".into()],
            fingerprint: [1; 32],
            secret: [2; 16],
        };
        std::fs::write(&file, invitation.encode()).unwrap();
        let [mut first, mut second] = [(); 2].map(|()| TokenFile::read(file.path()).unwrap());
        assert!(first.contents != second.contents);
        first.complete(&[]).await.unwrap_err();
        second.complete(&[]).await.unwrap_err();
        assert!(first.contents == second.contents);
    }

    #[test]
    fn another_clusters_file_is_left_alone() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let [own, other] = ["own", "other"].map(|token| MountString {
            addresses: Vec::new(),
            authority: Some(new_authority().unwrap().0),
            token: token.into(),
        });
        std::fs::write(&file, own.encode()).unwrap();
        let read = TokenFile::read(file.path()).unwrap();
        let next = new_authority().unwrap().0;
        read.save_authority(&next).unwrap();
        assert_eq!(read.reread().unwrap().authority.unwrap(), next);
        std::fs::write(&file, other.encode()).unwrap();
        read.save_authority(&next).unwrap_err();
        assert_eq!(read.reread(), Some(other));
    }
}
