//! Turns a short invitation into the credentials with which `join` continues.
//!
//! Invariant: an invitation works with only one key, so that key is in the invitation's [`Record`] before it
//! is used, and stays there until it is installed.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use quorumfs_api_client::Identity;
use quorumfs_api_client::node_search::random_text;
use quorumfs_client::TokenFile;
use quorumfs_client::enrollment::{self, InstalledMount, Key, UserMounts, label_of};
use quorumfs_local::invitation::{Credentials, NodeString, Pasted};
use quorumfs_local::system;
use quorumfs_proto::Sha256;
use quorumfs_runtime::block_on;
use quorumfs_runtime::invitation::Invitation;
use quorumfs_runtime::mount_string::MountString;
use rcgen::{KeyPair, PublicKeyData as _};

const RECORDS: &str = "/etc/quorumfs/invitations";

/// The result of a user's invitation.
pub struct RedeemedFolders {
    pub mounts: UserMounts,
    addresses: Vec<String>,
    authority: String,
    secret: String,
}

impl RedeemedFolders {
    pub fn mount_string(&self, token_id: u64) -> MountString {
        MountString {
            addresses: self.addresses.clone(),
            authority: Some(self.authority.clone()),
            token: format!("qfs_{token_id:016x}_{}", self.secret),
        }
    }
}

/// The private file in which this machine keeps its progress with one invitation. Its users must hold the
/// lock.
///
/// For a mount, it is a token file. For a worker or a user, it has the secret of the tokens. For a node, it
/// has the key, then the node string, and in the end that string without credentials, with which `join` can
/// restore the settings of a member.
pub struct Record<'a> {
    invitation: &'a Invitation,
    path: PathBuf,
}

impl Record<'_> {
    pub fn of(invitation: &Invitation) -> Record<'_> {
        Record {
            invitation,
            path: Path::new(RECORDS).join(label_of(invitation)),
        }
    }

    pub fn redeem_mount(&self) -> anyhow::Result<MountString> {
        if !self.path.exists() {
            self.write(&self.invitation.encode())?;
        }
        let mut file = TokenFile::read(&self.path)?;
        let string = block_on(file.complete(&[]))?;
        if file.is_shared() {
            system::write(&self.shared_mark(), "shared\n", 0o600, 0)?;
        }
        Ok(string)
    }

    /// Whether [`Record::redeem_mount`] has found the mount to be in a team's folder.
    pub fn is_shared(&self) -> bool {
        self.shared_mark().exists()
    }

    /// A token file cannot hold that fact, and a repetition does not ask the cluster again.
    fn shared_mark(&self) -> PathBuf {
        self.path.with_extension("shared")
    }

    /// Returns the HTTP addresses of the members, and the worker's own token with the CAs.
    pub fn redeem_worker(&self) -> anyhow::Result<(Vec<String>, Identity)> {
        let secret = self.secret_or(&random_text())?;
        let digest = Sha256::of(secret.as_bytes()).0.to_vec();
        let reply = block_on(enrollment::redeem(
            self.invitation,
            Key::TokenDigest(digest.into()),
        ))?;
        let token = format!("qfs_{:016x}_{secret}", reply.token_id);
        let identity = Identity::of_token(token, Some(reply.authority));
        Ok((reply.http_addresses, identity))
    }

    /// Redeems the invitation of a user. A repetition finds its secret in the record, or in the `earlier`
    /// result.
    pub fn redeem_user(
        &self,
        earlier: Option<&MountString>,
        installed: Vec<InstalledMount>,
    ) -> anyhow::Result<RedeemedFolders> {
        let new = enrollment::new_secret(self.invitation);
        let earlier = earlier.and_then(|string| string.token.rsplit('_').next());
        let secret = self.secret_or(earlier.unwrap_or(&new))?;
        let key = Key::TokenDigest(Sha256::of(secret.as_bytes()).0.to_vec().into());
        let reply = block_on(enrollment::redeem_beside(self.invitation, key, installed))?;
        Ok(RedeemedFolders {
            mounts: (reply.user_mounts)
                .context("this invitation is not for a user's folders; get a new one")?,
            addresses: reply.grpc_addresses,
            authority: reply.authority,
            secret,
        })
    }

    /// Returns the recorded secret, which is `first` if there was none.
    fn secret_or(&self, first: &str) -> anyhow::Result<String> {
        if !self.path.exists() {
            self.write(first)?;
        }
        let secret = system::read(&self.path)?;
        ensure!(
            !secret.is_empty(),
            "{} is corrupt; get a new invitation",
            self.path.display()
        );
        Ok(secret)
    }

    /// Removes the record of a mount or worker whose token is installed.
    pub fn remove(&self) -> anyhow::Result<()> {
        system::remove(&self.shared_mark())?;
        system::remove(&self.path)
    }

    /// Returns the result of an earlier [`Record::redeem_node`].
    pub fn node(&self) -> anyhow::Result<Option<NodeString>> {
        Ok(match Pasted::decode(&system::read(&self.path)?) {
            Ok(Pasted::Node(string)) => Some(string),
            _ => None,
        })
    }

    pub fn redeem_node(&self) -> anyhow::Result<NodeString> {
        if !self.path.exists() {
            self.write(&KeyPair::generate()?.serialize_pem())?;
        }
        let key = KeyPair::from_pem(&system::read(&self.path)?)
            .with_context(|| format!("{} is corrupt; get a new invitation", self.path.display()))?;
        let string = node_string(self.invitation, &key)?;
        self.write(&string.encode()?)?;
        Ok(string)
    }

    /// Removes the credentials from the record of a node that has them installed.
    pub fn finish_node(&self, mut string: NodeString) -> anyhow::Result<()> {
        string.credentials = Credentials::default();
        self.write(&string.encode()?)
    }

    fn write(&self, text: &str) -> anyhow::Result<()> {
        system::write(&self.path, text, 0o600, 0)
    }
}

/// Redeems the invitation of a node for `key`.
pub fn node_string(invitation: &Invitation, key: &KeyPair) -> anyhow::Result<NodeString> {
    let reply = block_on(enrollment::redeem(
        invitation,
        Key::PublicKey(key.subject_public_key_info().into()),
    ))?;
    Ok(NodeString {
        cluster: reply.cluster,
        slot: reply.slot.try_into()?,
        address: reply.address,
        witness: reply.witness,
        http: reply.http_addresses,
        invited: reply.invited,
        credentials: Credentials {
            ca: reply.authority,
            certificate: reply.certificate,
            key: key.serialize_pem(),
        },
    })
}
