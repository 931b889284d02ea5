//! The texts that `join` accepts, among them the node string, which is the long form of a node's invitation:
//! a prefix with the version, then JSON, compressed with zlib and encoded as URL-safe Base64.
//!
//! It contains the node's private key, so no message quotes it. zlib's checksum detects an incomplete copy.

use std::io::Read as _;

use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use flate2::Compression;
use flate2::read::{ZlibDecoder, ZlibEncoder};
use quorumfs_runtime::invitation::{Invitation, UserInvitation};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::pasted;
use serde::{Deserialize, Serialize};

/// The start of a [`NodeString`].
pub const PREFIX: &str = "qfsnode1.";
/// The start of the invitation of a backup job, which `join` only recognizes.
pub const BACKUP_PREFIX: &str = "qfsbackup1.";
/// The start of a [`WorkerString`].
pub const WORKER_PREFIX: &str = "qfsvolumes1.";
/// Maximum size of an invitation, both encoded and decoded.
pub const BYTES_MAX: u64 = 1 << 20;

/// Any text that `quorumfs invite` prints.
pub enum Pasted {
    /// An invitation that must be redeemed at a node.
    Short(Invitation),
    /// The same for all folders of a user.
    User(UserInvitation),
    /// The long invitation of a node.
    Node(NodeString),
    /// The long invitation of a mount.
    Mount(MountString),
    /// The long invitation of a machine that provides volumes.
    Worker(WorkerString),
}

impl Pasted {
    /// Recognizes the kind of `text`, and parses it.
    pub fn decode(text: &str) -> anyhow::Result<Pasted> {
        let text = pasted::unwrapped(text);
        ensure!(
            !text.is_empty(),
            "standard input has no invitation; `quorumfs invite` on any node prints one"
        );
        ensure!(
            !text.starts_with(BACKUP_PREFIX),
            "this is the invitation of a backup job; paste it into `quorumfs backup init DIR`"
        );
        if let Some(encoded) = text.strip_prefix(PREFIX) {
            NodeString::parse(encoded)
                .ok()
                .map(Pasted::Node)
                .context("the invitation is incomplete or corrupt; copy all of it again")
        } else if let Some(encoded) = text.strip_prefix(WORKER_PREFIX) {
            pasted::decode(encoded)
                .and_then(|json| serde_json::from_slice(&json).ok())
                .map(Pasted::Worker)
                .context("the invitation is incomplete or corrupt; copy all of it again")
        } else if UserInvitation::begins(&text) {
            UserInvitation::parse(&text)
                .map(Pasted::User)
                .context("the invitation is incomplete or corrupt; copy all of it again")
        } else if text.starts_with(MountString::PREFIX) {
            MountString::decode(&text).map(Pasted::Mount)
        } else {
            Invitation::decode(&text).map(Pasted::Short)
        }
    }
}

/// The long invitation of a machine that provides volumes.
#[derive(Serialize, Deserialize)]
pub struct WorkerString {
    /// The label of the invited machine.
    pub name: String,
    /// An administrator's token that expires, and which `join` exchanges for a lasting one.
    pub token: String,
    /// The HTTP addresses of the members.
    pub addresses: Vec<String>,
    /// The certificates of the CAs, in PEM format; `None` for a cluster without TLS.
    pub certificates: Option<String>,
}

impl WorkerString {
    /// Returns the text to paste.
    pub fn encode(&self) -> anyhow::Result<String> {
        Ok(pasted::encode(WORKER_PREFIX, &serde_json::to_vec(self)?))
    }
}

/// A node's TLS files, in PEM format.
#[derive(Default, Serialize, Deserialize)]
pub struct Credentials {
    /// The certificates of the CAs.
    pub ca: String,
    /// The node's certificate.
    pub certificate: String,
    /// The node's private key.
    pub key: String,
}

/// The long invitation of a node, which contains its credentials.
#[derive(Default, Serialize, Deserialize)]
pub struct NodeString {
    /// The cluster's ID.
    pub cluster: String,
    /// The slot of the invited node.
    pub slot: u16,
    /// The gRPC address of the invited node.
    pub address: String,
    /// Whether the node votes but normally stores no file data.
    pub witness: bool,
    /// The HTTP addresses of the members.
    pub http: Vec<String>,
    /// The gRPC addresses of the nodes that were invited together with this one.
    pub invited: Vec<String>,
    /// The TLS files of the invited node.
    pub credentials: Credentials,
}

impl NodeString {
    /// Returns the text to paste.
    pub fn encode(&self) -> anyhow::Result<String> {
        let mut bytes = Vec::new();
        ZlibEncoder::new(&serde_json::to_vec(self)?[..], Compression::best()).read_to_end(&mut bytes)?;
        Ok(format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes)))
    }

    fn parse(encoded: &str) -> anyhow::Result<NodeString> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded)?;
        let mut json = Vec::new();
        ZlibDecoder::new(&bytes[..])
            .take(BYTES_MAX)
            .read_to_end(&mut json)?;
        let invitation: NodeString = serde_json::from_slice(&json)?;
        ensure!(!invitation.http.is_empty());
        Ok(invitation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_or_changed_string_never_becomes_another_invitation() {
        let invitation = NodeString {
            slot: 7,
            http: vec!["a:8081".into()],
            ..NodeString::default()
        };
        let text = invitation.encode().unwrap();
        assert!(matches!(
            Pasted::decode(&text),
            Ok(Pasted::Node(NodeString { slot: 7, .. }))
        ));
        for at in 0..text.len() {
            for changed in [
                text[..at].to_string(),
                format!("{}A{}", &text[..at], &text[at + 1..]),
            ] {
                if let Ok(Pasted::Node(decoded)) = Pasted::decode(&changed) {
                    assert_eq!(decoded.encode().unwrap(), text);
                }
            }
        }
    }
}
