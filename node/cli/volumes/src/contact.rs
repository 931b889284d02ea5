//! Keeps the plugin in contact with a cluster whose nodes and CA are replaced, also across restarts.
//!
//! Invariants:
//! - What was learned is stored under a digest of the setting that it updates, so an administrator's change
//!   always takes effect.
//! - A new CA comes only from an authenticated node. It replaces the old one.
//! - The secret of a contact key is stored before the cluster learns it. Each start and each change of the
//!   CAs renews the key, so that the one on a stolen node ends with the rotation.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use itertools::Itertools as _;
use parking_lot::Mutex;
use quorumfs_api::endpoints::{GetAuthority, GetMembership, SetContactKey};
use quorumfs_api::identities::{AuthorityView, ContactKeyRequest};
use quorumfs_api::membership::MembershipView;
use quorumfs_api_client::node_search::{first_ready, next_addresses, random_text};
use quorumfs_api_client::{Connection, Node};
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::output::say_aside;
use quorumfs_proto::Sha256;
use quorumfs_runtime::atomic_file::{self, PRIVATE};
use quorumfs_runtime::tls::certificates_in;

use super::cluster::{Cluster, retry};

pub struct Contact {
    connection: &'static Connection,
    /// The local directory for what was learned.
    location: PathBuf,
    /// The CAs for which this process has last renewed the contact key.
    renewed_for: Mutex<String>,
    /// Whether the last write failed. Writers take turns on this lock.
    has_failed: Mutex<bool>,
}

impl Contact {
    pub fn new(connection: &'static Connection, location: PathBuf) -> Contact {
        Contact {
            connection,
            location,
            renewed_for: Mutex::default(),
            has_failed: Mutex::default(),
        }
    }

    /// Finds a node that has a quorum. Tries again until `timeout` has passed.
    pub fn connect(&self, timeout: Duration) -> anyhow::Result<Cluster> {
        let nodes = self.nodes()?;
        let file = self.authority()?.map(|(_, file)| secrets_file(&file));
        let secrets = file
            .and_then(|file| fs::read_to_string(file).ok())
            .unwrap_or_default();
        let secrets = Vec::from_iter(secrets.split_whitespace());
        retry(timeout, || first_ready(&nodes, &secrets)).map(|node| Cluster::new(&node))
    }

    /// Returns a client for all known nodes. It reads the credentials again, because they may have been
    /// renewed, or created after this process started.
    fn nodes(&self) -> anyhow::Result<Node> {
        let mut nodes = Node::of(self.connection)?;
        if !self.is_remote() {
            return Ok(nodes);
        }
        let configured = nodes.addresses().to_vec();
        if let Some((_, file)) = self.authority()?
            && file.exists()
        {
            let mut identity = self.connection.identity.clone();
            identity.tls_ca = Some(file);
            nodes = Node::new(&configured, &identity, false)?;
        }
        let members = fs::read_to_string(self.members_file()).unwrap_or_default();
        let addresses = members.lines().map(String::from).chain(configured);
        Ok(nodes.among(addresses.unique().collect()))
    }

    /// Learns the members and the CAs from a node that is ready.
    pub fn learn(&self, node: &Node) -> anyhow::Result<()> {
        if !self.is_remote() {
            return Ok(());
        }
        let MembershipView { members, .. } = node.call(GetMembership)?;
        let addresses = next_addresses(node, members.into_iter().map(|member| member.http_address));
        self.save(&self.members_file(), &addresses.join("\n"));
        if let Some((configured, file)) = self.authority()? {
            let AuthorityView { certificates, .. } = node.call(GetAuthority)?;
            // A CA that the cluster does not know belongs to a reverse proxy.
            let is_configured = |one| certificates_in(&configured).contains(&one);
            if file.exists() || certificates_in(&certificates).into_iter().any(is_configured) {
                self.save(&file, &certificates);
                self.renew_key(node, &secrets_file(&file), certificates)?;
            }
        }
        Ok(())
    }

    /// Replaces the contact key, unless that has happened since the cluster got these `certificates`.
    fn renew_key(&self, node: &Node, file: &Path, certificates: String) -> anyhow::Result<()> {
        let Some(mut renewed_for) = self.renewed_for.try_lock().filter(|last| **last != certificates) else {
            return Ok(());
        };
        let stored = if_exists(fs::read_to_string(file))?.unwrap_or_default();
        let (confirmed, next) = stored.split_once('\n').unwrap_or((&stored, ""));
        // The cluster may already have the next secret, if a response was lost.
        let contact_secret = if next.is_empty() {
            random_text()
        } else {
            next.into()
        };
        if self.save(file, &format!("{confirmed}\n{contact_secret}")) {
            let request = ContactKeyRequest { contact_secret };
            node.call(SetContactKey { body: &request })?;
            // A key that an earlier attempt has sent may be on a stolen node, so another renewal follows.
            if self.save(file, &request.contact_secret) && next.is_empty() {
                *renewed_for = certificates;
            }
        }
        Ok(())
    }

    /// Whether addresses and credentials were given. Those of the local node are valid only there, and it
    /// updates its own CA.
    fn is_remote(&self) -> bool {
        let Connection { node, identity, .. } = self.connection;
        !node.is_empty()
            && (identity.token.is_some() || identity.token_file.is_some() || identity.tls_cert.is_some())
    }

    /// Returns the configured CA certificates, and the file for their successors.
    fn authority(&self) -> anyhow::Result<Option<(String, PathBuf)>> {
        let Some(path) = &self.connection.identity.tls_ca else {
            return Ok(None);
        };
        let configured = String::from_utf8_lossy(&fs::read(path).or_cannot("read", path)?).into_owned();
        let file = self.file("ca", configured.as_bytes());
        Ok(Some((configured, file)))
    }

    fn members_file(&self) -> PathBuf {
        self.file("members", self.connection.node.join(",").as_bytes())
    }

    /// No volume can have such a name.
    fn file(&self, kind: &str, setting: &[u8]) -> PathBuf {
        let digest = Sha256::of(setting).0;
        self.location
            .join(format!(".{kind}-{:02x}", digest[..8].iter().format("")))
    }

    /// Returns whether `file` has the `text` now.
    fn save(&self, file: &Path, text: &str) -> bool {
        let mut has_failed = self.has_failed.lock();
        if fs::read_to_string(file).is_ok_and(|stored| stored == text) {
            return true;
        }
        let saved = fs::create_dir_all(&self.location)
            .and_then(|()| atomic_file::save(file, text.as_bytes(), PRIVATE));
        if let Err(error) = &saved
            && !*has_failed
        {
            say_aside!(
                "cannot write {}, which is needed once the nodes or the CA are replaced: {error}",
                file.display()
            );
        }
        *has_failed = saved.is_err();
        saved.is_ok()
    }
}

/// Returns the file with the secret of the contact key, followed by a line with its successor while that is
/// unconfirmed. It belongs to a file of CAs, so that a new invitation ends an old key.
fn secrets_file(authority: &Path) -> PathBuf {
    authority.with_extension("key")
}
