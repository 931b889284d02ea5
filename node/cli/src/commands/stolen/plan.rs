//! Finds what a stolen machine has: its membership, its certificates and its tokens.
//!
//! The cluster's list of machines decides. The name that the user gives also matches directly, because only
//! QuorumFS's own programs report their machine.
//!
//! Invariant: a credential that is known to be on the machine is in the plan, even if other machines use it
//! too.

use itertools::Itertools as _;
use quorumfs_api::access::{CredentialView, MountView, PASSWORD_SCOPE, TokenView};
use quorumfs_api::identities::{CertificateView, InvitationView};
use quorumfs_api::machines::{MachineView, is_same_host, select, users_of};
use quorumfs_api::membership::MemberView;
use quorumfs_proto::address::host_of;
use quorumfs_proto::token_role::TokenRole;

use super::inventory::Inventory;
use crate::commands::members::slot_among;
use crate::credentials;

/// What must end.
pub struct Plan {
    /// The name under which the theft is recorded.
    pub name: String,
    /// The recorded machines that have this name.
    pub machines: Vec<MachineView>,
    /// The machine's slot, if it is a member or is awaited after a recovery.
    pub slot: Option<u16>,
    /// Whether it is or was a node.
    pub is_node: bool,
    /// Whether it has the key of the CA, as a node or because it has given that to the cluster.
    pub has_authority: bool,
    /// Its certificates, including those that are revoked already.
    pub certificates: Vec<CertificateView>,
    /// Its tokens and backup jobs.
    pub tokens: Vec<TokenView>,
    /// Its unused invitations as a node.
    pub invitations: Vec<InvitationView>,
    /// The sessions of its mounts that no token confines.
    pub sessions: Vec<String>,
    /// The other effects that the user should know of.
    pub warnings: Vec<String>,
    /// The ways in which the machine may keep its access, although the plan is carried out.
    pub doubts: Vec<String>,
}

impl Inventory {
    /// Returns the plan for the machines with this name, ID or slot.
    pub fn plan(&self, machine: &str) -> anyhow::Result<Plan> {
        let named_slot = self.slot_of(machine)?;
        let member = self.members.iter().find(|member| Some(member.slot) == named_slot);
        let host = member.map_or(machine, |member| host_of(&member.grpc_address));
        // A member that has an IP address in place of a name shows its host name in its mounts.
        let aliases = self
            .mounts
            .iter()
            .filter(|mount| member.is_some() && mount.address.as_deref() == Some(host));
        let names = Vec::from_iter(aliases.filter_map(MountView::host).chain([host]));
        let is_here = |name: &str| names.iter().any(|own| is_same_host(name, own));

        let chosen = self.chosen(machine, named_slot);
        let holds = |kind: &str, id: &str| chosen.iter().any(|own| own.holds(kind, id));
        let is_called = |name: &str| is_here(name) || chosen.iter().any(|own| own.is_called(name));
        let held_slots = self
            .members
            .iter()
            .map(|member| member.slot)
            .filter(|slot| holds("node", &slot.to_string()));
        let held_keys = self
            .certificates
            .iter()
            .filter(|found| holds("certificate", &found.key));
        let slots = Vec::from_iter(
            named_slot
                .into_iter()
                .chain(held_slots)
                .chain(held_keys.filter_map(|found| found.slot))
                .unique(),
        );
        let slot = slots.first().copied();

        let is_own = |found: &&CertificateView| match found.slot {
            Some(_) => found.slot == slot,
            None => is_here(&found.name) || holds("certificate", &found.key),
        };
        let own = Vec::from_iter(self.certificates.iter().filter(is_own));
        let is_mounted_here = |mount: &&MountView| match &mount.machine {
            Some(_) => mount.host().is_some_and(is_here) || chosen.iter().any(|own| own.id == mount.machine),
            None => mount.host().is_some_and(is_called),
        };
        let mounts = Vec::from_iter(self.mounts.iter().filter(is_mounted_here));
        let is_own_token = |token: &&TokenView| {
            let is_unused = token.invited || token.role.is_worker_invitation();
            holds("token", &token.id)
                || is_here(token.machine())
                || (is_unused && is_called(token.machine()))
                || mounts.iter().any(|mount| uses(mount, token))
        };
        let mut tokens = Vec::from_iter(self.tokens.iter().filter(is_own_token).cloned());
        // A person's machine has that person's login, and a node's secrets can forge anybody's. A repetition
        // must spare the passwords that were chosen since.
        let can_forge = slot.is_some()
            || own
                .iter()
                .any(|own| own.role.as_deref() == Some("node") && !own.revoked);
        let owners = Vec::from_iter(
            tokens
                .iter()
                .filter(|token| token.mount)
                .map(|token| token.user.clone()),
        );
        let is_exposed =
            |token: &&TokenView| token.scope == PASSWORD_SCOPE && (can_forge || owners.contains(&token.user));
        tokens.extend(self.tokens.iter().filter(is_exposed).cloned());
        let is_open =
            |found: &&InvitationView| found.slot.is_some() && found.state == "open" && is_called(&found.name);

        // `quorumfs tls` writes the private key on the machine that runs it.
        let is_made_here = |found: &&CertificateView| {
            let is_local = |CredentialView { kind, id, name, .. }: &CredentialView| match kind.as_str() {
                "node" => is_called(name) || holds("admin-token", id),
                _ => own.iter().any(|own| own.key == *id) || tokens.iter().any(|token| token.id == *id),
            };
            let creator = found.created_by.last();
            found.slot.is_none() && !is_here(&found.name) && creator.is_some_and(is_local)
        };
        let made = Vec::from_iter(self.certificates.iter().filter(is_made_here));
        let is_node = slot.is_some() || own.iter().any(|own| own.role.as_deref() == Some("node"));
        let unconfined = mounts.iter().filter(|mount| mount.token.is_none());
        let mut plan =
            Plan {
                name: host.to_ascii_lowercase(),
                slot,
                is_node,
                has_authority: is_node
                    || chosen
                        .iter()
                        .flat_map(|own| &own.credentials)
                        .any(|held| held.kind == "authority"),
                certificates: own.iter().chain(&made).map(|found| (*found).clone()).collect(),
                invitations: self.invitations.iter().filter(is_open).cloned().collect(),
                sessions: unconfined.map(|mount| mount.session.clone()).collect(),
                tokens,
                warnings: Vec::from_iter(made.iter().filter(|found| !found.revoked).map(|found| {
                    format!(
                        "the key of {:?} was created on this machine; its holder needs a new one",
                        found.name
                    )
                })),
                doubts: Vec::from_iter(slots.iter().skip(1).map(|other| {
                    format!("it also has the key of node {other}; run `quorumfs stolen {other}`")
                })),
                machines: chosen.into_iter().cloned().collect(),
            };
        self.warn_of_others(&mut plan, &mounts);
        self.add_doubts(&mut plan, &mounts);
        Ok(plan)
    }

    /// Returns the machines that `machine` names, or else that of the member in `slot`.
    fn chosen(&self, machine: &str, slot: Option<u16>) -> Vec<&MachineView> {
        let is_member =
            |found: &&MachineView| slot.is_some_and(|slot| found.holds("node", &slot.to_string()));
        let members = self
            .machines
            .iter()
            .filter(is_member)
            .filter_map(|found| found.id.as_ref().or(found.names.first()));
        let texts = members.map(String::as_str).chain([machine]);
        Vec::from_iter(
            texts
                .flat_map(|text| select(&self.machines, text))
                .filter(|found| !self.is_own(found))
                .unique_by(|found| found.title()),
        )
    }

    fn is_own(&self, machine: &MachineView) -> bool {
        machine.id.is_some() && machine.id == self.own
    }

    /// Names the other machines and mounts that lose a credential, and the keys whose origin is not known.
    fn warn_of_others(&self, plan: &mut Plan, mounts: &[&MountView]) {
        let others = self
            .machines
            .iter()
            .filter(|other| other.id.is_some() && plan.machines.iter().all(|own| own.id != other.id));
        for other in others {
            if plan
                .machines
                .iter()
                .any(|own| own.hosts.iter().any(|host| other.hosts.contains(host)))
            {
                plan.warnings
                    .push(format!("{} has the same host name, and is spared", other.title()));
            }
            let lost = Vec::from_iter(other.credentials.iter().filter(|held| plan.revokes(held)));
            plan.warnings.extend(lost.iter().map(|held| {
                format!(
                    "{} has used the {} {:?}, and needs a new one",
                    other.title(),
                    held.kind,
                    held.name
                )
            }));
        }
        for mount in self
            .mounts
            .iter()
            .filter(|mount| mounts.iter().all(|own| own.session != mount.session))
        {
            let shared = plan.tokens.iter().find(|token| uses(mount, token));
            plan.warnings.extend(shared.map(|token| {
                format!(
                    "the mount {} uses the token {:?}, and ends with it",
                    mount.location, token.name
                )
            }));
        }
        let guessed = mounts
            .iter()
            .filter(|mount| mount.machine.is_none() && plan.machines.iter().any(|own| own.id.is_some()));
        plan.warnings.extend(guessed.map(|mount| {
            format!(
                "the mount {} has no machine ID, and is matched only by its host name",
                mount.location
            )
        }));
        let is_unknown = |key: &str| {
            self.certificates
                .iter()
                .all(|other| other.key != key || other.created_by.is_empty())
        };
        let foreign = self.certificates.iter().filter(|found| {
            plan.has_authority
                && found.role.as_deref() == Some("mount")
                && !found.revoked
                && plan.certificates.iter().all(|own| own.key != found.key)
                && is_unknown(&found.key)
        });
        plan.warnings.extend(foreign.map(|found| {
            format!(
                "if `quorumfs tls mount` created {:?} on this machine, the thief has its key; revoke it too",
                found.name
            )
        }));
    }

    fn add_doubts(&self, plan: &mut Plan, mounts: &[&MountView]) {
        if self
            .machines
            .iter()
            .any(|own| self.is_own(own) && own.hosts.iter().any(|host| is_same_host(host, &plan.name)))
        {
            plan.doubts.push(
                "it has the ID of this machine; if it is a clone, run the command on another node".into(),
            );
        }
        // A name ends with its token, so a repetition finds the machine by the ID of an earlier theft.
        let is_earlier = |other: &&MachineView| {
            plan.machines.is_empty() && other.id.as_ref().is_some_and(|id| self.thefts.contains_key(id))
        };
        let held = plan
            .machines
            .iter()
            .chain(self.machines.iter().filter(is_earlier))
            .flat_map(|own| &own.credentials);
        plan.doubts.extend(held.filter(|held| held.kind == "admin-token" && held.id.parse().ok() != plan.slot).map(|CredentialView { id, .. }| {
            format!("it has used the admin-token of node {id}; delete that file in the node's data directory, and restart the node")
        }));
        let has_token = |is_in_role: fn(&TokenRole) -> bool| {
            plan.tokens
                .iter()
                .any(|token| is_in_role(&token.role) && !token.invited)
        };
        if has_token(TokenRole::is_volume) && !has_token(TokenRole::is_worker) {
            let unknown = self.tokens.iter().filter(|token| {
                token.role.is_worker()
                    && !token.invited
                    && users_of(&self.machines, "token", &token.id).is_empty()
            });
            plan.doubts.extend(unknown.map(|token| {
                format!("it has volumes, and may be the unidentified worker with the token {:?}: `quorumfs token revoke {}`", token.name, token.id)
            }));
        }
        if plan.is_node {
            return;
        }
        let is_unknown =
            |member: &&MemberView| users_of(&self.machines, "node", &member.slot.to_string()).is_empty();
        let is_at = |member: &&MemberView| {
            mounts
                .iter()
                .any(|mount| mount.address.as_deref() == Some(host_of(&member.grpc_address)))
        };
        plan.doubts.extend(self.members.iter().filter(is_at).filter(is_unknown).map(|MemberView { slot, .. }| {
            format!("it mounts from the address of node {slot}; if it is that node, run `quorumfs stolen {slot}`")
        }));
        if plan.certificates.is_empty()
            && mounts
                .iter()
                .any(|mount| mount.token.is_none() && mount.machine.is_none())
        {
            plan.doubts.push("it also mounts without a token; find its certificate with `quorumfs tls list`, and revoke it".into());
        }
    }

    /// Returns the machines that may be the stolen one, if the user has named only a credential: those that
    /// have used it, and would keep their access with another. Their IDs in `keep` clear them.
    pub fn suspects(&self, plan: &Plan, keep: &[String]) -> Vec<&MachineView> {
        if plan.is_node || plan.machines.iter().any(|own| own.id.is_some()) {
            return Vec::new();
        }
        let others = self.machines.iter().filter(|other| !self.is_own(other));
        Vec::from_iter(others.filter(|other| {
            let Some(id) = &other.id else { return false };
            other.credentials.iter().any(|held| plan.revokes(held))
                && other.credentials.iter().any(|held| !plan.revokes(held))
                && !keep.iter().any(|kept| kept.eq_ignore_ascii_case(id))
        }))
    }

    fn slot_of(&self, machine: &str) -> anyhow::Result<Option<u16>> {
        let members = self.members.iter().map(|member| member.slot);
        let mut slots = members.chain(self.certificates.iter().filter_map(|found| found.slot));
        if let Ok(number) = machine.parse::<u16>() {
            return Ok(slots.find(|slot| *slot == number));
        }
        let is_named = |member: &MemberView| slot_among(std::slice::from_ref(member), machine).is_ok();
        if self.members.iter().any(is_named) {
            return slot_among(&self.members, machine).map(Some);
        }
        // A member that has not returned since a recovery has only its certificate.
        let named = self
            .certificates
            .iter()
            .filter(|found| is_same_host(&found.name, machine));
        Ok(named.into_iter().find_map(|found| found.slot))
    }
}

impl Plan {
    fn revokes(&self, held: &CredentialView) -> bool {
        self.tokens.iter().any(|token| token.id == held.id)
            || self.certificates.iter().any(|found| found.key == held.id)
    }

    /// Returns a description of each credential that still works.
    pub fn credentials(&self) -> Vec<credentials::Credential> {
        let certificates = self.certificates.iter().filter(|found| !found.revoked);
        let certificates = certificates.map(credentials::of_certificate);
        certificates
            .chain(self.tokens.iter().map(credentials::of_token))
            .chain(self.invitations.iter().map(credentials::of_invitation))
            .collect()
    }
}

fn uses(mount: &MountView, token: &TokenView) -> bool {
    mount.token.as_ref().is_some_and(|used| used.id == token.id)
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::token_role::VolumePurpose;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn plan_has_only_the_machines_credentials() {
        let token = |id: &str, name: &str| TokenView {
            id: id.into(),
            name: name.into(),
            ..TokenView::default()
        };
        let mount = |location: &str, token| MountView {
            session: location.into(),
            location: location.into(),
            token: Some(token),
            ..MountView::default()
        };
        let member = |slot: u16, host: &str| json!({"slot": slot, "incarnation": "", "grpc_address": format!("{host}:1"), "http_address": "", "voter": true});
        let by = |host: &str| json!([{"kind": "node", "id": "", "name": host}]);
        let inventory = Inventory {
            members: from_value(json!([member(1, "a.x.org"), member(2, "b.x.org")])).unwrap(),
            certificates: from_value(json!([
                {"key": "k1", "name": "a.x.org", "slot": 1, "revoked": false, "created_by": by("b.x.org")},
                {"key": "k2", "name": "b.x.org", "slot": 2, "revoked": false, "created_by": []},
                {"key": "k3", "name": "desk", "revoked": false, "created_by": by("b.x.org")},
                {"key": "k4", "name": "anna", "revoked": false, "created_by": by("a.x.org")},
            ]))
            .unwrap(),
            tokens: from_value(json!([
                token("1", "b"),
                TokenView {
                    role: TokenRole::Worker { name: "b".into() },
                    ..token("2", "plugin")
                },
                TokenView {
                    role: TokenRole::Volume {
                        worker: "b".into(),
                        purpose: VolumePurpose::Shared
                    },
                    ..token("3", "volume")
                },
                token("4", "photos"),
                token("5", "b.y.org"),
                token("6", "bb"),
            ]))
            .unwrap(),
            mounts: from_value(json!([
                mount("b:/p", token("4", "photos")),
                mount("desk:/p", token("4", "photos"))
            ]))
            .unwrap(),
            ..Inventory::default()
        };
        for name in ["b", "2", "B.x.org"] {
            let plan = inventory.plan(name).unwrap();
            assert_eq!(
                (plan.name.as_str(), plan.slot, plan.warnings.len()),
                ("b.x.org", Some(2), 2)
            );
            assert_eq!(
                Vec::from_iter(plan.certificates.iter().map(|found| &found.key)),
                ["k2", "k3"]
            );
            assert_eq!(
                Vec::from_iter(plan.tokens.iter().map(|found| &found.id)),
                ["1", "2", "3", "4"]
            );
        }
        assert!(!inventory.plan("anna").unwrap().is_node);
    }

    #[test]
    fn other_users_of_a_credential_are_suspected() {
        let machine = |id: &str, tokens: &[&str]| MachineView {
            id: Some(id.into()),
            credentials: Vec::from_iter(tokens.iter().map(|id| CredentialView {
                kind: "token".into(),
                id: id.to_string(),
                name: id.to_string(),
                role: TokenRole::General,
            })),
            ..MachineView::default()
        };
        let token = |id: &str| TokenView {
            id: id.into(),
            name: "photos".into(),
            ..TokenView::default()
        };
        let first = Inventory {
            machines: vec![machine("a", &["shared", "1"]), machine("b", &["shared", "2"])],
            tokens: vec![token("shared")],
            ..Inventory::default()
        };
        let plan = first.plan("photos").unwrap();
        assert_eq!(first.suspects(&plan, &[]).len(), 2);
        let left = first.suspects(&plan, &["A".into()]);
        assert_eq!(
            Vec::from_iter(left.iter().map(|left| left.id.as_deref())),
            [Some("b")]
        );

        // Release 0.5.0 has recorded each suspicion as a theft.
        let names = ["photos", "photos (perhaps a, with shared)"];
        let later = Inventory {
            machines: vec![machine("a", &["1"]), machine("b", &["2"])],
            thefts: names
                .map(|name| (name.into(), "2027-01-01T00:00:00Z".into()))
                .into(),
            ..Inventory::default()
        };
        let plan = later.plan("photos").unwrap();
        assert!(plan.doubts.is_empty() && plan.machines.is_empty());
        assert!(later.suspects(&plan, &[]).is_empty());
    }
}
