//! Finds a working node for a backup machine or a worker, also after the nodes and the CA were replaced.
//!
//! A rotation does not wait for such a machine, which may be switched off. It fetches the new CA over a
//! connection that it cannot verify, and checks a MAC whose key, the contact key, only it and the cluster
//! have. The callers store what they learn, and renew that key.
//!
//! Invariant: the token goes only to a node that a known CA, or one with a valid MAC, vouches for.

use std::io::Read as _;
use std::time::Duration;

use anyhow::{anyhow, bail};
use itertools::Itertools as _;
use quorumfs_api::backups::BackupAuthority;
use quorumfs_api::endpoints::GetBackupAuthority;
use quorumfs_api::endpoints::Request as _;
use quorumfs_proto::Sha256;
use reqwest::blocking::Client;
use ring::hmac;

use crate::connection::Identity;
use crate::http::{CONNECT_TIMEOUT, Node, Unreachable, is_loopback};
use crate::request::target_of;

/// The limits for a server that is not authenticated.
const AUTHORITY_TIMEOUT: Duration = Duration::from_secs(5);
const AUTHORITY_BYTES_MAX: u64 = 1 << 20;

impl Node {
    /// Returns a client for the first node that confirms a quorum, passing over nodes that are paused or
    /// partitioned.
    pub fn first_ready(&self) -> anyhow::Result<Node> {
        first_ready(self, &[])
    }
}

/// Like [`Node::first_ready`], but also accepts a new CA as [`reach`] does.
pub fn first_ready(nodes: &Node, secrets: &[&str]) -> anyhow::Result<Node> {
    let confirm = |node: &Node| node.with_timeout(Some(2 * CONNECT_TIMEOUT)).confirm_quorum();
    reach(nodes, secrets, confirm)
        .map(|(node, ())| node)
        .map_err(|problems| {
            anyhow!("the cluster is unavailable; check QUORUMFS_NODE and `quorumfs status`: {problems}")
        })
}

/// Returns the first of `nodes` for which `query` succeeds, and its result. A node with an unknown CA must
/// know the contact key of one of the `secrets`. The error lists each node's problem.
pub fn reach<T>(
    nodes: &Node,
    secrets: &[&str],
    query: impl Fn(&Node) -> anyhow::Result<T>,
) -> anyhow::Result<(Node, T)> {
    let mut problems = Vec::new();
    for address in nodes.addresses() {
        let mut node = nodes.at(address);
        let mut found = query(&node);
        if let Err(error) = &found
            && let Some(Unreachable {
                has_unknown_authority: true,
                ..
            }) = error.downcast_ref()
            && let Some(trusting) = with_new_authority(address, node.token.as_deref(), secrets)
        {
            node = trusting;
            found = query(&node);
        }
        match found.map_err(anyhow::Error::downcast::<Unreachable>) {
            Ok(found) => return Ok((node, found)),
            Err(Ok(unreachable)) => problems.push(unreachable.problems),
            Err(Err(other)) => problems.push(other.to_string()),
        }
    }
    bail!("{}", problems.join("; "))
}

/// Returns the addresses to try next time: that of the `working` node, because each dead one costs a timeout,
/// and then those of the `members`.
pub fn next_addresses(working: &Node, members: impl IntoIterator<Item = String>) -> Vec<String> {
    // On this machine, any user could listen on a member's loopback address and receive the token.
    let is_local = working.addresses().iter().any(|address| is_loopback(address));
    let members = members
        .into_iter()
        .filter(|address| is_local || !is_loopback(address));
    working
        .addresses()
        .iter()
        .cloned()
        .chain(members)
        .unique()
        .collect()
}

/// Returns 128 random bits, in hexadecimal.
pub fn random_text() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Returns a client that trusts the CAs of the node at `address`, if they come from the cluster of `token`.
fn with_new_authority(address: &str, token: Option<&str>, secrets: &[&str]) -> Option<Node> {
    let id = crate::http::token_id(token.filter(|_| !secrets.is_empty())?)?;
    let mut client = Client::builder()
        .tls_danger_accept_invalid_certs(true)
        .redirect(reqwest::redirect::Policy::none())
        .timeout(AUTHORITY_TIMEOUT);
    if is_loopback(address) {
        client = client.no_proxy();
    }
    let nonce = random_text();
    let request = GetBackupAuthority { id, nonce: &nonce }.encode().ok()?;
    let url = format!("https://{address}{}", target_of(&request).ok()?);
    let response = client.build().ok()?.get(url).send().ok()?;
    let offer = serde_json::from_reader(response.take(AUTHORITY_BYTES_MAX)).ok();
    let offer = offer.filter(|offer| is_authentic(offer, &nonce, secrets))?;
    let identity = Identity::of_token(token?.into(), Some(offer.certificates));
    Node::new(&[address.to_string()], &identity, false).ok()
}

fn is_authentic(offer: &BackupAuthority, nonce: &str, secrets: &[&str]) -> bool {
    let signed = format!("{nonce}\n{}", offer.certificates);
    let mac = hex::decode(&offer.mac).unwrap_or_default();
    secrets.iter().any(|secret| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &Sha256::of(secret.as_bytes()).0);
        hmac::verify(&key, signed.as_bytes(), &mac).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_ca_needs_key_and_nonce() {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &Sha256::of(b"secret").0);
        let offer = |certificates: &str| BackupAuthority {
            certificates: certificates.into(),
            mac: hex::encode(hmac::sign(&key, b"1\nCA")),
        };
        assert!(is_authentic(&offer("CA"), "1", &["secret", "next"]));
        assert!(is_authentic(&offer("CA"), "1", &["last", "secret"]));
        assert!(!is_authentic(&offer("CA"), "1", &["next", "later"]));
        assert!(!is_authentic(&offer("CA"), "2", &["secret", "next"]));
        assert!(!is_authentic(&offer("other"), "1", &["secret", "next"]));
    }
}
