//! Joins the record of machines with the credentials, members and mounts. This is the one place that decides
//! what belongs to a machine.
//!
//! Invariants:
//! - A machine gets names only from its first report, and from the credentials that it was the first to use.
//!   Whoever obtains a credential later cannot make it name another machine.
//! - A credential or a mount without a recorded machine is listed under its name, as unknown.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorumfs_api::access::{CredentialView, MountState, MountView, TokenView};
use quorumfs_api::identities::CertificateView;
use quorumfs_api::machines::MachineView;
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::machines::{CredentialId, Fence, Use};
use quorumfs_node_cluster::replication::report::host_of;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::token_text::parse_token_id;
use quorumfs_proto::token_role::TokenRole;
use quorumfs_proto::{MachineId, Timestamp};

use crate::admin::{blocking, certificates, mounts, parts, refusal, token_views};

/// A credential that exists.
struct Credential {
    held: CredentialId,
    view: CredentialView,
    role: &'static str,
    /// The name that it gives to its first user.
    name: Option<String>,
    /// The name under which it is listed if no machine has used it.
    guess: Option<String>,
    /// When its node last responded.
    contact: Option<Timestamp>,
}

impl Credential {
    fn new(held: CredentialId, kind: &str, id: &str, name: &str, role: &'static str) -> Credential {
        Credential {
            held,
            view: CredentialView {
                kind: kind.into(),
                id: id.into(),
                name: name.into(),
                role: TokenRole::General,
            },
            role,
            name: None,
            guess: None,
            contact: None,
        }
    }

    fn of_token(token: &TokenView) -> Option<Credential> {
        let is_volume = token.role.is_volume();
        let role = match token.scope.as_str() {
            _ if is_volume || token.role.is_worker() => "worker",
            _ if token.mount => "mount",
            "backup" => "backup",
            "admin" => "administrator",
            _ => "client",
        };
        // A user chooses the names of API tokens.
        let is_unnamed = token.invited
            || (token.user.is_some() && !token.mount)
            || matches!(
                token.role,
                TokenRole::WorkerInvitation { .. } | TokenRole::Restore | TokenRole::ShareLinks
            );
        let held = CredentialId::Token(parse_token_id(&token.id)?);
        let mut credential = Credential::new(held, "token", &token.id, &token.name, role);
        credential.view.role = token.role.clone();
        credential.guess = (!is_unnamed).then(|| token.machine().to_string());
        // The token of a volume may be made for another worker.
        credential.name = credential.guess.clone().filter(|_| !is_volume);
        Some(credential)
    }

    fn of_certificate(found: &CertificateView) -> Option<Credential> {
        let role = match found.role.as_deref() {
            Some("node") if found.slot.is_some() => "node",
            // Its disk may still have the key of the CA.
            Some("node") if found.revoked => "former node",
            _ if found.revoked => return None,
            Some("node") => "node",
            Some("admin") => "administrator",
            _ => "mount",
        };
        let held = CredentialId::key(&hex::decode(&found.key).ok()?.try_into().ok()?);
        // Members may share a certificate, and are named by their addresses.
        let name = found.slot.is_none().then(|| found.name.clone());
        Some(Credential {
            guess: name.clone().filter(|_| !found.revoked),
            name,
            ..Credential::new(held, "certificate", &found.key, &found.name, role)
        })
    }
}

/// Everything that says something about machines.
pub(super) struct Inventory {
    credentials: Vec<Credential>,
    uses: BTreeMap<CredentialId, Vec<Use>>,
    fences: Vec<(MachineId, Fence)>,
    pub(super) mounts: Vec<MountView>,
    now: Timestamp,
}

impl Inventory {
    /// Includes all acknowledged changes.
    pub(super) async fn read(node: &Node) -> Result<Inventory, ApiError> {
        let parts = parts(node)?;
        let mounts = mounts::listed(node, true).await?;
        let certificates = certificates::listed(parts).await?;
        let view = parts.context.view();
        let authority = view.identities().authority.as_ref().map(|ca| ca.fingerprint);
        let read = move || {
            Ok((
                token_views::all_tokens(&view)?,
                view.machine_uses()?,
                view.machine_fences()?,
            ))
        };
        let (tokens, uses, fences) = blocking(read).await?.map_err(refusal)?;
        let uses = without_false_claims(BTreeMap::from_iter(uses));
        let now = parts.context.stamps.now();
        let mut credentials = Vec::new();
        for member in parts.context.consensus.members() {
            let slot = member.id.slot.to_string();
            let host = host_of(&member);
            let silence = parts
                .context
                .placement
                .view
                .silence_of(member.id)
                .unwrap_or_default();
            credentials.push(Credential {
                name: Some(host.clone()),
                guess: Some(host.clone()),
                contact: Some(before(now, silence.as_secs())),
                ..Credential::new(CredentialId::Node(member.id), "node", &slot, &host, "node")
            });
            // A node reports its `admin-token` when it starts, so the newest is the one that works.
            let own = uses.range(
                CredentialId::AdminToken(member.id.slot, 0)
                    ..=CredentialId::AdminToken(member.id.slot, u64::MAX),
            );
            let newest = own.max_by_key(|(_, uses)| uses.first().map(|first| first.first));
            credentials.extend(
                newest.map(|(held, _)| Credential::new(*held, "admin-token", &slot, &host, "administrator")),
            );
        }
        credentials.extend(certificates.iter().filter_map(Credential::of_certificate));
        credentials.extend(authority.map(|ca| {
            Credential::new(
                CredentialId::key(&ca),
                "authority",
                &hex::encode(ca),
                "",
                "administrator",
            )
        }));
        credentials.extend(tokens.iter().filter_map(Credential::of_token));
        Ok(Inventory {
            credentials,
            uses,
            fences,
            mounts,
            now,
        })
    }

    /// Returns the machines, ordered by name.
    pub(super) fn machines(&self) -> Vec<MachineView> {
        let mut list = List::default();
        let mut all_uses = Vec::new();
        for credential in &self.credentials {
            let uses = self.uses_of(credential.held);
            all_uses.extend(uses.iter().map(|one| (Some(credential), one, uses[0].machine.id)));
        }
        all_uses.extend(
            self.uses_of(CredentialId::Nothing)
                .iter()
                .map(|one| (None, one, one.machine.id)),
        );
        all_uses.sort_by_key(|(_, one, _)| one.first);
        for (_, one, first_user) in &all_uses {
            let machine = list.known(&one.machine.id.to_string());
            if one.machine.id == *first_user || machine.hosts.is_empty() {
                add(&mut machine.hosts, &one.machine.host);
                add(&mut machine.names, &one.machine.host);
            }
            heard(machine, one.last);
        }
        // A node's own `admin-token` says nothing new, which shows only once all nodes are placed.
        all_uses.sort_by_key(|(credential, ..)| credential.map(|credential| credential.view.kind != "node"));
        for (credential, one, first_user) in all_uses {
            let name = credential.and_then(|credential| credential.name.as_ref());
            let is_host = list
                .0
                .iter()
                .any(|other| name.is_some_and(|name| other.hosts.contains(name)));
            let machine = list.known(&one.machine.id.to_string());
            match credential {
                Some(own) if own.view.kind == "admin-token" && machine.holds("node", &own.view.id) => {}
                // Only a node reports this, so it would be the claim of a stolen one.
                Some(own) if own.role == "node" && !machine.hosts.contains(&one.machine.host) => {}
                Some(credential) => {
                    // An administrator may try another machine's credential on the node that has issued it.
                    let is_tried = machine.is("node")
                        && credential.role != "node"
                        && (is_host || ["administrator", "client"].contains(&credential.role));
                    give(machine, credential, one.machine.id == first_user && !is_tried);
                }
                None => add(&mut machine.roles, "mount"),
            }
        }
        for credential in self
            .credentials
            .iter()
            .filter(|one| self.uses_of(one.held).is_empty())
        {
            if let Some(name) = &credential.guess {
                // No two workers have the same host name.
                let is_volume = credential.view.role.is_volume();
                let is_worker = |one: &MachineView| is_volume && one.is("worker") && one.hosts.contains(name);
                match list.0.iter().position(is_worker) {
                    Some(worker) => give(&mut list.0[worker], credential, false),
                    None => give(list.unknown(name), credential, false),
                }
            }
        }
        for mount in &self.mounts {
            let host = mount.host.as_deref().unwrap_or(&mount.location);
            let machine = match &mount.machine {
                Some(id) => list.known(id),
                // The mount may be from before the upgrade of that machine.
                None if mount.state != MountState::Active
                    && list.0.iter().any(|known| known.is_called(host)) =>
                {
                    continue;
                }
                None => list.unknown(host),
            };
            if machine.names.is_empty() {
                add(&mut machine.names, host);
            }
            if !mount.token.as_ref().is_some_and(|token| token.role.is_volume()) {
                add(&mut machine.roles, "mount");
            }
            heard(machine, before(self.now, mount.silent_s));
        }
        for (id, fence) in &self.fences {
            let machine = list.known(&id.to_string());
            add(&mut machine.names, &fence.host);
            machine.fenced = Some(rfc3339(fence.since));
        }
        list.0
            .sort_by_key(|machine| (machine.id.is_none(), machine.names.clone()));
        list.0
    }

    fn uses_of(&self, held: CredentialId) -> &[Use] {
        self.uses.get(&held).map_or(&[], Vec::as_slice)
    }
}

/// Gives the uses of a machine that has taken the key of another back to its own ID. It shows by keeping its
/// host name and a credential, while the new ID began under another host name.
fn without_false_claims(mut uses: BTreeMap<CredentialId, Vec<Use>>) -> BTreeMap<CredentialId, Vec<Use>> {
    let mut by_age = Vec::from_iter(uses.values().flatten());
    by_age.sort_by_key(|one| Reverse(one.first));
    let first_hosts = BTreeMap::from_iter(by_age.iter().map(|one| (one.machine.id, &one.machine.host)));
    let mut real_ids = BTreeMap::new();
    for users in uses.values() {
        let is_at_home = |one: &&Use| first_hosts[&one.machine.id] == &one.machine.host;
        for Use { machine, first, .. } in users.iter().filter(|one| !is_at_home(one)) {
            let mut namesakes = users.iter().filter(is_at_home);
            let earlier = namesakes.find(|one| one.machine.host == machine.host && one.first < *first);
            real_ids.extend(earlier.map(|earlier| (machine.clone(), earlier.machine.id)));
        }
    }
    for Use { machine, .. } in uses.values_mut().flatten() {
        machine.id = *real_ids.get(machine).unwrap_or(&machine.id);
    }
    uses
}

#[derive(Default)]
struct List(Vec<MachineView>);

impl List {
    fn known(&mut self, id: &str) -> &mut MachineView {
        let machine = self.find_or_add(|machine| machine.id.as_deref() == Some(id));
        machine.id = Some(id.to_string());
        machine
    }

    fn unknown(&mut self, name: &str) -> &mut MachineView {
        let machine = self.find_or_add(|machine| machine.id.is_none() && machine.names == [name]);
        add(&mut machine.names, name);
        machine
    }

    fn find_or_add(&mut self, is_it: impl Fn(&MachineView) -> bool) -> &mut MachineView {
        let position = self.0.iter().position(is_it).unwrap_or(self.0.len());
        self.0
            .resize_with(self.0.len().max(position + 1), MachineView::default);
        &mut self.0[position]
    }
}

fn give(machine: &mut MachineView, credential: &Credential, gets_name: bool) {
    if !machine.holds(&credential.view.kind, &credential.view.id) {
        machine.credentials.push(credential.view.clone());
    }
    add(&mut machine.roles, credential.role);
    if let Some(name) = credential.name.as_ref().filter(|_| gets_name) {
        add(&mut machine.names, name);
    }
    if let Some(contact) = credential.contact {
        heard(machine, contact);
    }
}

fn add(list: &mut Vec<String>, text: &str) {
    if !list.iter().any(|known| known == text) {
        list.push(text.to_string());
    }
}

/// Times in UTC sort as their texts do.
fn heard(machine: &mut MachineView, time: Timestamp) {
    machine.last_contact = machine.last_contact.take().max(Some(rfc3339(time)));
}

fn before(time: Timestamp, seconds: u64) -> Timestamp {
    Timestamp {
        seconds: time.seconds.saturating_sub_unsigned(seconds),
        ..time
    }
}
