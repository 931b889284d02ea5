//! Finds the credentials that were created through those of a stolen machine, directly or not.
//!
//! Invariant: each one that may be the thief's is revoked, or is a doubt of the plan until the user keeps it.

use std::collections::BTreeSet;

use itertools::Itertools as _;
use jiff::Timestamp;
use quorumfs_api::access::{CredentialView, LINK_SCOPE};
use quorumfs_api::machines::is_same_host;

use super::inventory::Inventory;
use super::plan::Plan;
use crate::credentials::{Credential, of_certificate, of_invitation, of_token, short_key};

/// What becomes of a credential.
#[derive(PartialEq, Eq)]
enum Fate {
    Stays,
    Ends,
}

struct Descent<'a> {
    inventory: &'a Inventory,
    /// The name under which the theft is recorded.
    name: String,
    /// The IDs of the tokens and keys that the thief has.
    stolen: BTreeSet<String>,
    /// The host names of the machine, and the slots whose `admin-token` it has used.
    hosts: Vec<String>,
    slots: Vec<String>,
    since: Option<Timestamp>,
    keep: &'a [String],
    /// The credentials about which the user must decide, each with its ID.
    undecided: Vec<(String, String)>,
    ancestors: BTreeSet<String>,
}

/// Adds to `plan` what was created `since` the theft, or without that time the share links, except what the
/// user wants to `keep`. Returns the names under which to record the stolen tokens that have descendants.
pub fn extend(
    plan: &mut Plan,
    inventory: &Inventory,
    since: Option<Timestamp>,
    keep: &[String],
) -> BTreeSet<String> {
    let tokens = plan.tokens.iter().map(|token| token.id.clone());
    let held = plan.machines.iter().flat_map(|own| &own.credentials);
    let names = plan.machines.iter().flat_map(|own| own.names.iter().cloned());
    let mut descent = Descent {
        inventory,
        name: plan.name.clone(),
        stolen: tokens
            .chain(plan.certificates.iter().map(|found| found.key.clone()))
            .collect(),
        hosts: names.chain([plan.name.clone()]).collect(),
        slots: held
            .filter(|held| held.kind == "admin-token")
            .map(|held| held.id.clone())
            .collect(),
        since,
        keep,
        undecided: Vec::new(),
        ancestors: BTreeSet::new(),
    };
    for token in &inventory.tokens {
        if descent.decide(&token.id, &of_token(token), token.scope == LINK_SCOPE) == Fate::Ends {
            plan.tokens.push(token.clone());
        }
    }
    for found in inventory.certificates.iter().filter(|found| !found.revoked) {
        // A member's key changes with each rotation.
        let id = found.slot.map_or(found.key.clone(), |slot| format!("node{slot}"));
        if !descent.stolen.contains(&found.key)
            && descent.decide(&id, &of_certificate(found), false) == Fate::Ends
        {
            plan.certificates.push(found.clone());
        }
    }
    for found in &inventory.invitations {
        let is_open = found.state == "open" && found.token.is_none();
        let is_planned = plan.invitations.iter().any(|own| own.id == found.id);
        if is_open && !is_planned && descent.decide(&found.id, &of_invitation(found), false) == Fate::Ends {
            plan.invitations.push(found.clone());
        }
    }
    if !descent.undecided.is_empty() {
        let (ids, lines): (Vec<_>, Vec<_>) = descent.undecided.into_iter().unique().unzip();
        plan.doubts
            .extend(lines.iter().map(|line| format!("it may have created {line}")));
        plan.doubts.push(format!(
            "revoke those that are not yours, and repeat the command with the others in `--keep {}`",
            ids.iter().unique().join(",")
        ));
    }
    descent.ancestors
}

impl Descent<'_> {
    fn record_of(&self, token: &str) -> String {
        format!("{token}@{}", self.name)
    }

    fn is_stolen(&self, CredentialView { kind, id, name, .. }: &CredentialView) -> bool {
        match kind.as_str() {
            "node" => self.slots.contains(id) || self.hosts.iter().any(|host| is_same_host(host, name)),
            _ => self.stolen.contains(id) || self.inventory.thefts.contains_key(&self.record_of(id)),
        }
    }

    fn is_since_theft(&self, created: Option<&String>) -> bool {
        self.since.is_some() && created.and_then(|time| time.parse().ok()) >= self.since
    }

    /// Whether `creator` still works, and either predates the theft or is kept. What it creates is not the
    /// thief's.
    fn is_trusted(&self, creator: &CredentialView) -> bool {
        let tokens = self
            .inventory
            .tokens
            .iter()
            .map(|token| (&token.id, Some(&token.created)));
        let certificates = self.inventory.certificates.iter().filter(|found| !found.revoked);
        let mut all = tokens.chain(certificates.map(|found| (&found.key, found.created.as_ref())));
        let is_older = |created| self.since.is_some() && !self.is_since_theft(created);
        all.any(|(id, created)| *id == creator.id && (is_older(created) || self.is_kept(id)))
    }

    /// Whether `creator` is a revoked token. The cluster no longer knows which machines had it, and the thief
    /// may have revoked it for that reason. A worker's invitation ends whenever it is used.
    fn is_forgotten(&self, creator: &CredentialView) -> bool {
        creator.kind == "token"
            && !creator.role.is_worker_invitation()
            && self.inventory.tokens.iter().all(|token| token.id != creator.id)
    }

    fn is_kept(&self, id: &str) -> bool {
        self.keep.iter().any(|kept| kept == id || kept == short_key(id))
    }

    fn decide(&mut self, id: &str, found: &Credential, is_link: bool) -> Fate {
        let last_stolen = found
            .created_by
            .iter()
            .rposition(|creator| self.is_stolen(creator));
        if self.stolen.contains(id) {
            return Fate::Stays;
        }
        let Some(at) = last_stolen else {
            let may_be_recent = self.since.is_none() || self.is_since_theft(found.created.as_ref());
            if may_be_recent
                && !self.is_kept(id)
                && found.created_by.iter().any(|creator| self.is_forgotten(creator))
            {
                self.undecided.push((short_key(id).to_string(), found.line()));
            }
            return Fate::Stays;
        };
        let ancestor = &found.created_by[at];
        if ancestor.kind == "token" {
            self.ancestors.insert(self.record_of(&ancestor.id));
        }
        if self.is_kept(id) {
            return Fate::Stays;
        }
        let is_indirect = found
            .created_by
            .get(at + 1)
            .is_some_and(|next| self.is_trusted(next));
        let is_recent = self.is_since_theft(found.created.as_ref()) || (is_link && self.since.is_none());
        // The removal of a member is a theft of its own.
        if is_recent && !is_indirect && !found.is_member {
            return Fate::Ends;
        }
        if self.since.is_none() || (is_recent && !is_indirect) {
            self.undecided.push((short_key(id).to_string(), found.line()));
        }
        Fate::Stays
    }
}
