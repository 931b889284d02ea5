//! Sets up a worker: a machine whose volume plugin serves containers.
//!
//! Invariants: an interrupted `join` can be repeated. A short invitation works for one machine, and a long
//! one until a worker's own token is stored. Other settings of the plugin are kept.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use quorumfs_api::access::{Scope, TokenRequest, TokenView};
use quorumfs_api::endpoints::{GetMembership, ListMachines, ListTokens, RevokeToken};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::machines::{MachineView, users_of};
use quorumfs_api::membership::MembershipView;
use quorumfs_api_client::{Identity, Node, has_error_code, tokens};
use quorumfs_client::enrollment::label_of;
use quorumfs_local::invitation::WorkerString;
use quorumfs_local::programs::mount_program;
use quorumfs_local::system::{self, systemctl};
use quorumfs_local::updatedb;
use quorumfs_proto::machine::Machine;
use quorumfs_proto::name::is_plain;
use quorumfs_proto::token_role::TokenRole;
use quorumfs_runtime::invitation::Invitation;
use quorumfs_runtime::this_machine;

use super::redeem::Record;
use crate::commands::doctor;

const SETTINGS: &str = "/etc/quorumfs/volumes.env";
const TOKEN: &str = "/etc/quorumfs/volumes.token";
const AUTHORITY: &str = "/etc/quorumfs/volumes-ca.pem";
const UNIT: &str = "quorumfs-volumes";
/// The lines of the settings that say how to reach the cluster.
const REPLACED: [&str; 4] = ["QUORUMFS_NODE=", "QUORUMFS_TOKEN", "QUORUMFS_TLS_", MARK];
/// Begins the line that names the invitation, by which a repeated command is recognized.
const MARK: &str = "# Joined with the invitation ";

/// Returns a long invitation, which is valid for a day.
pub fn invite(node: &Node, name: &str) -> anyhow::Result<String> {
    let MembershipView { members, .. } = node.call(GetMembership)?;
    let string = WorkerString {
        name: name.to_string(),
        certificates: node.ca_file.as_ref().map(system::read).transpose()?,
        addresses: members.into_iter().map(|member| member.http_address).collect(),
        token: create_token(node, TokenRole::WorkerInvitation { name: name.into() }, Some(1))?,
    };
    string.encode()
}

/// Returns the unused long invitations of workers, each as its token and the worker's name.
pub fn invitations(node: &Node) -> anyhow::Result<Vec<(TokenView, String)>> {
    let mut tokens = node.call(ListTokens)?;
    tokens.retain(|token| token.role.is_worker_invitation());
    Ok(tokens
        .into_iter()
        .map(|token| (token.clone(), token.machine().to_string()))
        .collect())
}

/// Whether `join` has made this machine a worker.
pub fn has_joined() -> bool {
    system::read(SETTINGS).is_ok_and(|settings| settings.contains(MARK))
}

fn create_token(node: &Node, role: TokenRole, days: Option<u32>) -> anyhow::Result<String> {
    let request = TokenRequest {
        days,
        ..TokenRequest::in_role(role, Scope::Admin)
    };
    Ok(tokens::create(node, &request)?.decode()?.token)
}

/// Joins with a short invitation. Returns what the user must know.
pub fn join(invitation: &Invitation) -> anyhow::Result<String> {
    let record = Record::of(invitation);
    let redeem = || record.redeem_worker();
    set_up(&label_of(invitation), &invitation.addresses, redeem, || {
        record.remove()
    })
}

/// Like [`join`], for a long invitation.
pub fn join_long(invitation: &WorkerString) -> anyhow::Result<String> {
    let addresses = &invitation.addresses;
    let identity = |token| Identity::of_token(token, invitation.certificates.clone());
    let redeem = || {
        let node = connect(addresses, &identity(invitation.token.clone()))?;
        let name = invitation.name.clone();
        match create_token(&node, TokenRole::Worker { name }, None) {
            Err(error) if has_error_code(&error, ErrorCode::TokenRefused) => bail!(
                "the invitation was used, was revoked or has expired; get a new one with `quorumfs invite NAME --volumes`"
            ),
            token => Ok((addresses.clone(), identity(token?))),
        }
    };
    let finish = || {
        revoke(
            &connect(addresses, &identity(system::read(TOKEN)?))?,
            &invitation.token,
        )
    };
    set_up(id_of(&invitation.token), addresses, redeem, finish)
}

fn connect(addresses: &[String], identity: &Identity) -> anyhow::Result<Node> {
    Node::new(addresses, identity, false)?.first_ready()
}

fn id_of(token: &str) -> &str {
    quorumfs_api_client::token_id(token).unwrap_or_default()
}

fn revoke(node: &Node, token: &str) -> anyhow::Result<()> {
    let id = id_of(token);
    node.call_unless(ErrorCode::NoSuchToken, RevokeToken { id })
        .with_context(|| format!("cannot revoke the token {id}; run `quorumfs token revoke {id}` on a node"))
}

/// Returns the valid token of another worker with this machine's host name, by which volumes know a worker.
/// `own` has the IDs of this machine's tokens.
fn rival(node: &Node, own: [&str; 2]) -> anyhow::Result<Option<TokenView>> {
    let Some(this) = this_machine::identify().map(|this| &this.machine) else {
        return Ok(None);
    };
    let machines = node.call(ListMachines)?;
    let tokens = node.call(ListTokens)?;
    let is_worker =
        |token: &&TokenView| token.role.is_worker() && !token.invited && !own.contains(&token.id.as_str());
    Ok(tokens
        .iter()
        .filter(is_worker)
        .find(|token| is_namesake(token, this, &machines))
        .cloned())
}

/// Whether `token` belongs to another machine with the host name of `this` one.
fn is_namesake(token: &TokenView, this: &Machine, machines: &[MachineView]) -> bool {
    let users = users_of(machines, "token", &token.id);
    if !users.is_empty() {
        let is_other = |user: &&MachineView| user.id != Some(this.id.to_string());
        return users
            .into_iter()
            .filter(is_other)
            .any(|user| user.hosts.contains(&this.host));
    }
    // A worker that has not connected yet shows its host name only in the role of its token.
    token.machine() == this.host
}

/// Stores the addresses and credentials that `redeem` returns, unless the settings are from the invitation
/// `id` already. Then calls `finish`, and starts the plugin.
fn set_up(
    id: &str,
    addresses: &[String],
    redeem: impl FnOnce() -> anyhow::Result<(Vec<String>, Identity)>,
    finish: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<String> {
    let is_safe = |text: &str| is_plain(text, b".:-_[]");
    ensure!(
        is_safe(id) && addresses.iter().all(|address| is_safe(address)),
        "the invitation is corrupt; get a new one"
    );
    mount_program()?;
    doctor::before_mount(addresses)?;
    let _lock = system::lock()?;
    let old = system::read(SETTINGS)?;
    let mark = format!("{MARK}{id}");
    if !old.lines().any(|line| line == mark) {
        let (addresses, identity) = redeem()?;
        // The settings change only once the new token is known to reach the cluster.
        let node = connect(&addresses, &identity)?;
        let token = identity.token.unwrap_or_default();
        let replaced = system::read(TOKEN)?;
        if let Some(rival) = rival(&node, [id_of(&token), id_of(&replaced)])? {
            revoke(&node, &token)?;
            bail!(
                "another worker has the same host name, so each would delete the other's volumes. Rename this machine, or \
                 if the other one is gone, run `quorumfs token revoke {}`. Then get a new invitation",
                rival.id
            );
        }
        let mut lines = vec![
            mark,
            format!("QUORUMFS_NODE={}", addresses.join(",")),
            format!("QUORUMFS_TOKEN_FILE={TOKEN}"),
        ];
        system::write(Path::new(TOKEN), &token, 0o600, 0)?;
        if let Some(certificates) = &identity.authority {
            system::write(Path::new(AUTHORITY), certificates, 0o644, 0)?;
            lines.push(format!("QUORUMFS_TLS_CA={AUTHORITY}"));
        }
        let kept = old
            .lines()
            .filter(|line| !REPLACED.iter().any(|start| line.trim_start().starts_with(start)));
        lines.extend(kept.map(String::from));
        system::rewrite(SETTINGS, &(lines.join("\n") + "\n"))?;
        // A token that an administrator has put here may be shared with other machines. An interrupted
        // attempt may have stored the new one.
        if old.contains(MARK) && replaced != token && !id_of(&replaced).is_empty() {
            revoke(&node, &replaced)?;
        }
    }
    finish()?;
    updatedb::exclude_mounts();
    if !system::has_systemd() {
        return Ok(format!(
            "This machine has no systemd. To provide volumes, run this at each boot:\n  set -a; . {SETTINGS}; quorumfs volume-plugin"
        ));
    }
    systemctl(&["enable", UNIT])?;
    systemctl(&["restart", UNIT]).map_err(|error| anyhow::anyhow!("{error:#}\n{}", system::journal(UNIT)))?;
    Ok("This machine provides volumes to its containers.".into())
}
