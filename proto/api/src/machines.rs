//! The machines that the cluster knows, and the names by which older programs are matched to them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::CredentialView;

/// A machine, or a name whose credentials and mounts have not reported one.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct MachineView {
    /// Its ID, in hexadecimal; null if it is unknown, because its programs are older or not ours.
    pub id: Option<String>,
    /// Its host names, and then the names under which it is a member, was invited or has a certificate.
    pub names: Vec<String>,
    /// The host names that it has reported, oldest first.
    pub hosts: Vec<String>,
    /// Any of `node`, `former node`, `mount`, `worker`, `backup`, `administrator` and `client`.
    pub roles: Vec<String>,
    /// The credentials that it has used. Their `kind` is `token`, `certificate`, `node` for a member's data
    /// directory, `admin-token` for that of another machine's node, or `authority` for the key of the CA.
    pub credentials: Vec<CredentialView>,
    /// When it was last heard from (RFC 3339). This may be ten minutes early, unless it is a node or mounts.
    pub last_contact: Option<String>,
    /// When it was fenced (RFC 3339); null if it is not.
    pub fenced: Option<String>,
}

impl MachineView {
    /// Whether `text` is its ID or one of its names.
    pub fn is_called(&self, text: &str) -> bool {
        self.id.as_ref().is_some_and(|id| id.eq_ignore_ascii_case(text))
            || self.names.iter().any(|name| is_same_host(name, text))
    }

    /// Whether it has the credential of this `kind` and `id`.
    pub fn holds(&self, kind: &str, id: &str) -> bool {
        self.credentials
            .iter()
            .any(|held| held.kind == kind && held.id == id)
    }

    /// Whether it has this role.
    pub fn is(&self, role: &str) -> bool {
        self.roles.iter().any(|own| own == role)
    }

    /// Returns its host names or else its first name, and its ID if that is known.
    pub fn title(&self) -> String {
        let name = self.names[..self.hosts.len().max(1).min(self.names.len())].join(" or ");
        match &self.id {
            Some(id) => format!("{name} ({id})"),
            None => name,
        }
    }
}

/// Returns the known machines that `text` names, and the unknown ones that have a name of theirs or `text`.
pub fn select<'a>(machines: &'a [MachineView], text: &str) -> Vec<&'a MachineView> {
    let named = Vec::from_iter(machines.iter().filter(|machine| machine.is_called(text)));
    let is_selected = |machine: &&MachineView| {
        let has_name_of = |other: &&MachineView| other.names.iter().any(|name| machine.is_called(name));
        machine.is_called(text) || (machine.id.is_none() && named.iter().any(has_name_of))
    };
    machines.iter().filter(is_selected).collect()
}

/// Returns the known machines that have used the credential of this `kind` and `id`.
pub fn users_of<'a>(machines: &'a [MachineView], kind: &str, id: &str) -> Vec<&'a MachineView> {
    Vec::from_iter(
        machines
            .iter()
            .filter(|user| user.id.is_some() && user.holds(kind, id)),
    )
}

/// The result of beginning or ending a fence.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FenceReport {
    /// The selected machines, as they were before.
    pub machines: Vec<MachineView>,
    /// The ways in which they can still mount, each with its remedy.
    pub gaps: Vec<String>,
}

/// Whether the names are equal, or one is the other without its domain.
pub fn is_same_host(one: &str, other: &str) -> bool {
    let is_short_form = |short: &str, long: &str| {
        long.parse::<std::net::IpAddr>().is_err()
            && long
                .split_once('.')
                .is_some_and(|(first, _)| first.eq_ignore_ascii_case(short))
    };
    one.eq_ignore_ascii_case(other) || is_short_form(one, other) || is_short_form(other, one)
}
