//! `quorumfs invite`: issues the string with which another machine joins.
//!
//! Invariants: two hosts never get the same slot, because each slot is recorded beside the CA before its invitation is printed.
//! No invitation contains the CA's key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use quorumfs_api::access::{NewToken, Scope, TokenRequest};
use quorumfs_api::health::Ready;
use quorumfs_api::status::StatusReport;
use serde_json::json;

use super::invitation::{Credentials, Invitation};
use super::local_node::{self, query};
use super::service::Service;
use super::settings_file::SettingsFile;
use super::{hosts, system};
use crate::arguments::{Arguments, InviteArgs, host};
use crate::node::{Node, decode, encoded, has_error_code};
use crate::output::{complain, say};
use crate::{files, tls, token};

/// The slots of the invited hosts. The file exists, even if it is empty, once the CA has a cluster.
pub const SLOTS_FILE: &str = "slots.toml";
const SLOT_MAX: u16 = 255;
/// Maximum length of each list of addresses in an invitation. A terminal accepts lines of only 4,095 bytes.
const ADDRESSES_MAX: usize = 8;

/// A machine to invite as a node.
pub struct Guest {
    pub host: String,
    pub witness: bool,
}

impl Guest {
    /// Returns the machine's slot if it is a member.
    pub fn slot_in(&self, status: &StatusReport) -> Option<u16> {
        let is_here = |address: &str| {
            hosts::split(address).is_ok_and(|(host, _)| host.eq_ignore_ascii_case(&self.host))
        };
        status
            .members
            .iter()
            .find(|member| is_here(&member.grpc_address))
            .map(|member| member.slot)
    }
}

pub fn run(arguments: &Arguments, wanted: &InviteArgs) -> anyhow::Result<()> {
    let name = &wanted.name;
    let (invitation, command) = if wanted.mount {
        (mount(&Node::of(arguments)?, wanted)?, "quorumfs join DIRECTORY")
    } else {
        let guest = Guest {
            host: host(name).map_err(|reason| anyhow!("{name:?}: {reason}"))?,
            witness: wanted.witness,
        };
        system::require_local_root(arguments)?;
        ensure!(
            wanted.ca_dir.join(tls::CA_KEY).exists(),
            "the CA's key is not in {}; invite nodes on the machine that ran `quorumfs init`, or use --ca-dir",
            wanted.ca_dir.display()
        );
        let _lock = system::lock()?;
        (nodes(&wanted.ca_dir, &[guest])?.concat(), "quorumfs join")
    };
    if arguments.json {
        say!("{}", json!({"invitation": invitation}));
    } else {
        complain!("on {name}, run `{command}` as root, and paste this line. Keep it secret.");
        say!("{invitation}");
    }
    Ok(())
}

fn mount(node: &Node, wanted: &InviteArgs) -> anyhow::Result<String> {
    let scope = match wanted.scope.as_deref() {
        Some("read") => Scope::Read,
        _ => Scope::Write,
    };
    let request = TokenRequest {
        name: wanted.name.clone(),
        scope,
        directory: wanted.directory.clone(),
        days: wanted.valid_days,
        mount: true,
        owner: wanted.owner.clone(),
        s3: false,
    };
    let made = match (token::create(node, &request), &wanted.directory) {
        (Err(error), Some(directory)) if scope == Scope::Write && has_error_code(&error, "not_found") => {
            let directory = directory.trim_matches('/');
            files::make_directory(node, &encoded(directory))?;
            complain!("created the directory /{directory}");
            if let Some(owner) = &wanted.owner {
                complain!("it belongs to root; after mounting, run `chown {owner} DIRECTORY`");
            }
            token::create(node, &request)?
        }
        (made, _) => made?,
    };
    Ok(decode::<NewToken>(&made)?.token)
}

/// Returns an invitation for each of `guests`. The caller must hold the lock.
pub fn nodes(ca: &Path, guests: &[Guest]) -> anyhow::Result<Vec<String>> {
    if guests.is_empty() {
        return Ok(Vec::new());
    }
    let node = local_node::client()?;
    // A node that is cut off may not know which slots are taken.
    query::<Ready>(&node, "/readyz").context("this machine's node is not ready")?;
    let status: StatusReport = query(&node, "/status")?;
    let cluster = status
        .cluster_id
        .as_ref()
        .context("this machine's node has no cluster yet")?;
    let (own, port) = hosts::split(&status.node.grpc_address)?;
    let invited = Vec::from_iter(guests.iter().map(|guest| hosts::address(&guest.host, port)));
    let taken = BTreeSet::from_iter(status.members.iter().map(|member| member.slot));
    let file = ca.join(SLOTS_FILE);
    let mut slots = reserved_slots(ca)?;
    let mut invitations = Vec::new();
    for (guest, address) in guests.iter().zip(&invited) {
        if let Some(slot) = guest.slot_in(&status) {
            bail!(
                "{} is already node {slot}; to set it up again, first run `quorumfs members remove {slot}`",
                guest.host
            );
        }
        hosts::check_peer(own, &guest.host)?;
        let invitation = Invitation {
            cluster: cluster.clone(),
            slot: reserve(&mut slots, &taken, &guest.host).with_context(|| {
                format!(
                    "no slot is free; remove unused invitations from {}",
                    file.display()
                )
            })?,
            address: address.clone(),
            witness: guest.witness,
            http: status
                .members
                .iter()
                .take(ADDRESSES_MAX)
                .map(|member| member.http_address.clone())
                .collect(),
            invited: invited.iter().take(ADDRESSES_MAX).cloned().collect(),
            credentials: credentials(ca, &guest.host)?,
        };
        // The directory may hold another CA, or a certificate that has expired or is for a mount.
        local_node::client_with(
            std::slice::from_ref(&status.node.http_address),
            &invitation.credentials,
        )
        .and_then(|client| query::<serde_json::Value>(&client, "/tokens"))
        .with_context(|| {
            format!(
                "cannot use {}.pem in {} (it must be a valid node certificate from this cluster's CA)",
                guest.host,
                ca.display()
            )
        })?;
        invitations.push(invitation.encode()?);
    }
    system::rewrite(&file, &toml::to_string(&slots)?)?;
    record_peers(&status, invited)?;
    Ok(invitations)
}

/// Returns the slot of each host that was ever invited.
pub fn reserved_slots(ca: &Path) -> anyhow::Result<BTreeMap<String, u16>> {
    let file = ca.join(SLOTS_FILE);
    toml::from_str(&system::read(&file)?).with_context(|| file.display().to_string())
}

/// Returns the slot of an earlier invitation for `host` if no member has it, and otherwise reserves a new one.
fn reserve(slots: &mut BTreeMap<String, u16>, taken: &BTreeSet<u16>, host: &str) -> Option<u16> {
    let unreserved = (1..=SLOT_MAX).filter(|slot| !slots.values().any(|reserved| reserved == slot));
    let slot = slots
        .get(host)
        .copied()
        .into_iter()
        .chain(unreserved)
        .find(|slot| !taken.contains(slot))?;
    slots.insert(host.to_string(), slot);
    Some(slot)
}

/// Returns the TLS files of the node on `host`, and issues them if necessary. They stay beside the CA, for renewals.
pub fn credentials(ca: &Path, host: &str) -> anyhow::Result<Credentials> {
    let (certificate, key) = (ca.join(format!("{host}.pem")), ca.join(format!("{host}-key.pem")));
    // An interruption or a full disk may have left empty files.
    if system::read(&certificate)?.is_empty() {
        ensure!(
            system::read(&key)?.is_empty(),
            "{} has no certificate beside it; restore that, or move the key away to get a new one",
            key.display()
        );
        system::remove(&certificate)?;
        system::remove(&key)?;
        tls::issue_for_node(ca, host)?;
    }
    ensure!(
        key.exists(),
        "{} has no key beside it; remove it to get a new certificate",
        certificate.display()
    );
    Ok(Credentials {
        ca: system::read(ca.join(tls::CA_CERT))?,
        certificate: system::read(certificate)?,
        key: system::read(key)?,
    })
}

/// Adds the peers to the generated settings. A node whose settings name only itself would bootstrap a second cluster after the loss
/// of its disk, and would not repair itself from the others.
pub fn record_peers(status: &StatusReport, invited: Vec<String>) -> anyhow::Result<()> {
    let mut file = SettingsFile::read()?;
    let was_alone = file.generated.remove("members").is_some();
    let mut peers: BTreeSet<String> = match file.generated.remove("join") {
        Some(peers) => peers.try_into().unwrap_or_default(),
        None if was_alone => BTreeSet::new(),
        None => return Ok(()),
    };
    peers.extend(
        status
            .members
            .iter()
            .map(|member| member.grpc_address.clone())
            .chain(invited),
    );
    peers.remove(&status.node.grpc_address);
    file.generated.insert("join".into(), Vec::from_iter(peers).into());
    file.write()?;
    if was_alone {
        let service = Service::find()?;
        if service.is_running() {
            service.restart()?;
            local_node::wait_until_ready(&service)?;
        } else {
            complain!("restart this machine's node, because its settings now name its peers");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_keeps_its_slot_until_a_member_takes_it() {
        let mut slots = BTreeMap::new();
        assert_eq!(
            ["b", "c", "b"].map(|host| reserve(&mut slots, &[1].into(), host)),
            [2, 3, 2].map(Some)
        );
        assert_eq!(reserve(&mut slots, &[1, 2].into(), "b"), Some(4));
        assert_eq!(reserve(&mut slots, &(1..=SLOT_MAX).collect(), "d"), None);
    }
}
