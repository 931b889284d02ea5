//! Reads everything on which `stolen` bases its decision.

use std::collections::BTreeMap;

use quorumfs_api::access::{MountView, TokenView};
use quorumfs_api::endpoints::{
    GetMembership, ListCertificates, ListInvitations, ListMachines, ListMounts, ListThefts, ListTokens,
};
use quorumfs_api::identities::{CertificateView, InvitationView};
use quorumfs_api::machines::MachineView;
use quorumfs_api::membership::MemberView;
use quorumfs_api_client::Node;
use quorumfs_runtime::this_machine;

use crate::credentials::optional_list;

/// What the cluster knows about its machines.
#[derive(Default)]
pub struct Inventory {
    pub machines: Vec<MachineView>,
    /// The ID of the machine on which this command runs, which has not been stolen.
    pub own: Option<String>,
    /// The names and IDs under which thefts are recorded, each with the time in RFC 3339.
    pub thefts: BTreeMap<String, String>,
    /// Whether the secrets that a stolen node knows have yet to be replaced.
    pub is_exposed: bool,
    pub members: Vec<MemberView>,
    pub certificates: Vec<CertificateView>,
    pub tokens: Vec<TokenView>,
    pub invitations: Vec<InvitationView>,
    pub mounts: Vec<MountView>,
}

impl Inventory {
    pub fn read(node: &Node) -> anyhow::Result<Inventory> {
        let thefts = node.call(ListThefts)?;
        Ok(Inventory {
            machines: node.call(ListMachines)?,
            own: this_machine::identify().map(|this| this.machine.id.to_string()),
            thefts: thefts.machines,
            is_exposed: thefts.exposed,
            members: node.call(GetMembership)?.members,
            certificates: optional_list(node, ListCertificates)?,
            tokens: node.call(ListTokens)?,
            invitations: optional_list(node, ListInvitations)?,
            mounts: node.call(ListMounts { all: Some(true) })?,
        })
    }
}
