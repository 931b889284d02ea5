//! `quorumfs invite`: creates, lists and revokes the invitations with which other machines join.
//!
//! The cluster issues them if it can. Otherwise they are long, and the certificate of a node comes from a CA
//! on this machine.
//!
//! Invariants: this machine never gives two hosts the same slot, because the cluster or the file beside the
//! CA records each slot before its invitation is printed. No invitation contains the CA's key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::{ArgGroup, Args};
use itertools::Itertools as _;
use quorumfs_api::access::{Scope, TokenRequest, TokenView};
use quorumfs_api::endpoints::{
    CreateInvitation, GetAuthority, GetLayout, GetStatus, ListInvitations, ListTokens, RevokeInvitation,
    RevokeToken,
};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::identities::{
    AuthorityView, InvitationRequest, InvitationView, InvitedNode, NewInvitation,
};
use quorumfs_api::membership::LayoutView;
use quorumfs_api::status::StatusReport;
use quorumfs_api_client::{Connection, Node, files, has_error_code, present, tokens, unless};
use quorumfs_local::invitation::{Credentials, NodeString, WORKER_PREFIX};
use quorumfs_local::output::{print, print_json, say, say_aside, size, text_table};
use quorumfs_local::settings::CA_DIRECTORY;
use quorumfs_local::system;
use quorumfs_runtime::invitation::{Invitation, UserInvitation};
use rcgen::KeyPair;
use serde_json::json;

use super::tls;
use crate::credentials;
use crate::setup::hosts::{self, host};
use crate::setup::local_node::{self, query};
use crate::setup::service::Service;
use crate::setup::settings_file::SettingsFile;
use crate::setup::{redeem, worker};
use crate::values::{account_name, link_seconds};

const SLOT_MAX: u16 = 255;
/// Maximum length of each list of addresses in an invitation. A terminal accepts lines of only 4,095 bytes.
const ADDRESSES_MAX: usize = 8;

/// The longest life of an invitation, for which a long one keeps its slot.
const SECONDS_MAX: u64 = 365 * 86_400;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("client").args(["mount", "user"]).multiple(true))]
pub struct InviteArgs {
    /// The name or IP address by which others reach the new node. With --user, --mount or --volumes, any
    /// label.
    #[arg(value_name = "HOST", required_unless_present_any = ["list", "revoke"])]
    pub name: Option<String>,
    /// Time within which the invitation must be used, such as 30m, 12h or 7d [default: 1d].
    #[arg(long = "expires", value_name = "DURATION", value_parser = link_seconds, conflicts_with = "long")]
    pub seconds: Option<u64>,
    /// Print the credentials themselves, which do not expire and work repeatedly. With --volumes, they last a
    /// day or until the first use.
    #[arg(long)]
    pub long: bool,
    /// List the invitations.
    #[arg(long, conflicts_with_all = ["name", "mount", "witness", "seconds", "long", "revoke"])]
    pub list: bool,
    /// Revoke an invitation. For a mount or a worker, this also revokes its token.
    #[arg(long, value_name = "ID|NAME", conflicts_with_all = ["name", "mount", "witness", "seconds", "long"])]
    pub revoke: Option<String>,
    /// Invite a node that votes but normally stores no file data.
    #[arg(long, conflicts_with = "mount")]
    pub witness: bool,
    /// Directory of the CA, if the cluster does not hold its key.
    #[arg(long, value_name = "DIR", default_value = CA_DIRECTORY, conflicts_with = "mount")]
    pub ca_dir: PathBuf,
    /// Invite a machine that runs containers. It gets an administrator's token, with which it manages their
    /// volumes.
    #[arg(long, conflicts_with_all = ["mount", "witness", "ca_dir", "list", "revoke"])]
    pub volumes: bool,
    /// Invite a machine that mounts the filesystem.
    #[arg(long)]
    pub mount: bool,
    /// Invite a machine of this user. It mounts the home and the team folders, until the user loses them.
    #[arg(long, value_name = "NAME", value_parser = account_name)]
    #[arg(conflicts_with_all = ["owner", "long", "volumes", "witness", "ca_dir", "list", "revoke"])]
    pub user: Option<String>,
    /// Confine the mount to this directory. For a mount that may write, it is created if necessary.
    #[arg(long, requires = "client", conflicts_with_all = ["witness", "ca_dir"])]
    pub directory: Option<String>,
    /// What the mount may do [default: write].
    #[arg(long, requires = "client", conflicts_with_all = ["witness", "ca_dir"], value_parser = ["read", "write"])]
    pub scope: Option<String>,
    /// The owner of everything that the mount creates.
    #[arg(long, requires = "mount", conflicts_with_all = ["witness", "ca_dir"], value_name = "UID:GID")]
    pub owner: Option<String>,
    /// Number of days until the mount's token expires. By default, it never expires.
    #[arg(long, requires = "client", conflicts_with_all = ["witness", "ca_dir"], value_name = "DAYS")]
    pub valid_days: Option<u32>,
}

/// The kind of invitation that is wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// A short one with the default expiry, or else a long one.
    Short,
    /// Only a short one that expires after this many seconds.
    Expiring(u64),
    Long,
}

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

pub fn run(connection: &Connection, wanted: &InviteArgs, json: bool) -> anyhow::Result<()> {
    let Some(name) = &wanted.name else {
        let node = Node::of(connection)?;
        return match &wanted.revoke {
            Some(which) => revoke(&node, which),
            None => {
                let workers = worker::invitations(&node)?;
                present(&node.reply(ListInvitations)?, json, |all| list(all, workers))
            }
        };
    };
    let form = if wanted.long {
        Form::Long
    } else {
        wanted.seconds.map_or(Form::Short, Form::Expiring)
    };
    let (invitation, command) = if wanted.mount || wanted.user.is_some() {
        (
            mount(&Node::of(connection)?, name, wanted, form)?,
            "quorumfs join DIRECTORY",
        )
    } else if wanted.volumes {
        (volumes(&Node::of(connection)?, name, form)?, "quorumfs join")
    } else {
        let guest = Guest {
            host: host(name).map_err(|reason| anyhow!("{name:?}: {reason}"))?,
            witness: wanted.witness,
        };
        system::require_local_root(&connection.config)?;
        if !connection.node.is_empty() {
            say_aside!("--node is ignored, because a new node is invited through this machine's own");
        }
        let _lock = system::lock()?;
        let invitation = nodes(&wanted.ca_dir, &[guest], form)?.concat();
        if !wanted.witness {
            warn_of_lower_capacity(name);
        }
        (invitation, "quorumfs join")
    };
    if json {
        print_json(json!({"invitation": invitation}));
    } else {
        say_aside!(
            "on {name}, run `{command}` as root, and paste this line. {}",
            caution(&invitation, form)
        );
        say!("{invitation}");
    }
    Ok(())
}

/// Warns if the node on `host` could lower the capacity. Its size is unknown until it has joined.
fn warn_of_lower_capacity(host: &str) {
    // The invitation exists already, so a failure must not keep it from being printed.
    match local_node::client().and_then(|node| query(&node, GetLayout)) {
        Ok(LayoutView {
            new_node_bytes_min: Some(bytes),
            ..
        }) => say_aside!(
            "{host} will hold a replica of all data, so the capacity falls if it has less than {} for QuorumFS; \
             invite a small machine with --witness",
            size(bytes)
        ),
        Ok(_) => {}
        Err(error) => say_aside!("cannot tell whether {host} would lower the capacity: {error:#}"),
    }
}

/// Returns what the recipient of `invitation` must know.
pub fn caution(invitation: &str, form: Form) -> &'static str {
    match form {
        Form::Expiring(_) => "It works once. Keep it secret.",
        _ if [
            Invitation::PREFIX,
            UserInvitation::PREFIX,
            UserInvitation::PARTS_PREFIX,
            Invitation::WORKER_PREFIX,
            WORKER_PREFIX,
        ]
        .iter()
        .any(|prefix| invitation.starts_with(prefix)) =>
        {
            "It works once, within a day. Keep it secret."
        }
        _ => "Keep it secret, also after it was used.",
    }
}

fn list(invitations: Vec<InvitationView>, workers: Vec<(TokenView, String)>) {
    let rows = invitations.into_iter().map(|view| {
        // Truncate the RFC 3339 timestamp to minutes.
        let expires = view.expires.chars().take(16).collect();
        let mut access = view
            .token
            .as_ref()
            .map_or_else(|| "-".into(), credentials::access);
        for further in view.directories.iter().skip(1) {
            access += &format!(", /{further}");
        }
        [view.id, view.kind, view.state, expires, view.name, access]
    });
    let rows = rows.chain(workers.into_iter().map(|(token, name)| {
        let expires = token.expires.unwrap_or_default().chars().take(16).collect();
        [
            token.id,
            "volumes".into(),
            "open".into(),
            expires,
            name.to_string(),
            token.scope,
        ]
    }));
    let headings = ["ID", "KIND", "STATE", "EXPIRES", "NAME", "ACCESS"];
    print(&text_table(headings, rows));
}

/// Revokes the invitation with the ID or name `which`. A name means an unused one, so that a working mount
/// does not end by mistake.
fn revoke(node: &Node, which: &str) -> anyhow::Result<()> {
    let mut workers = worker::invitations(node)?;
    workers.retain(|(token, name)| token.id == which || name == which);
    for (token, _) in &workers {
        node.call(RevokeToken { id: &token.id })?;
    }
    let all = node.call(ListInvitations)?;
    let named = Vec::from_iter(all.iter().filter(|view| view.id == which || view.name == which));
    let best = |state: &str| {
        Vec::from_iter(
            named
                .iter()
                .filter(|view| view.id == which || view.state == state),
        )
    };
    // A user's invitation that 0.6.0 has created has a record for each folder.
    let is_one =
        |views: &[&&InvitationView]| views.iter().map(|view| &view.created).all_equal_value().is_ok();
    match (&best("open")[..], &best("expired")[..], &named[..]) {
        (views, ..) | ([], views, _) if is_one(views) => {
            (views.iter()).try_for_each(|view| node.call(RevokeInvitation { id: &view.id }))
        }
        ([], ..) if !workers.is_empty() => Ok(()),
        (.., []) => bail!("no invitation has this ID or name; `quorumfs invite --list` shows them"),
        ([], [], _) => bail!(
            "the invitation of {which} was already used; to end its access, use `quorumfs token revoke` or `quorumfs members remove`"
        ),
        _ => bail!("several invitations have the name {which}; give an ID from `quorumfs invite --list`"),
    }
}

/// Returns the state of the CA, unless the cluster has no TLS.
fn authority(node: &Node) -> anyhow::Result<Option<AuthorityView>> {
    unless(ErrorCode::NoAuthority, node.call(GetAuthority))
}

pub fn cluster_has_key(node: &Node) -> anyhow::Result<bool> {
    Ok(authority(node)?.is_some_and(|view| view.fingerprint.is_some()))
}

/// Has the cluster create an invitation. Returns `None` if it cannot, and a long one must do.
fn create(node: &Node, mut request: InvitationRequest, form: Form) -> anyhow::Result<Option<NewInvitation>> {
    request.seconds = match form {
        Form::Short => None,
        Form::Expiring(seconds) => Some(seconds),
        Form::Long => Some(SECONDS_MAX),
    };
    let remedy = match node.reply(CreateInvitation { body: &request }) {
        Ok(made) => return made.decode().map(Some),
        Err(error) if !has_error_code(&error, ErrorCode::NoAuthority) => return Err(error),
        Err(_) if request.node.is_none() => {
            "give the nodes TLS certificates that a CA in their tls-ca has signed directly"
        }
        Err(_) => "give the cluster the key of its CA with `quorumfs tls adopt`",
    };
    if let Some(user) = request.mount.and_then(|token| token.user) {
        bail!(
            "{remedy}, or create a token for each folder with `quorumfs token create NAME --mount --user {user}`"
        );
    }
    match form {
        // The long invitation of a worker also expires after a day.
        Form::Short if request.volumes.is_some() => {}
        Form::Short => say_aside!(
            "this cluster has only long invitations, which stay valid; for ones that expire, {remedy}"
        ),
        Form::Expiring(_) => {
            bail!("the invitations of this cluster cannot expire; omit --expires, or {remedy}")
        }
        Form::Long => {}
    }
    Ok(None)
}

fn volumes(node: &Node, name: &str, form: Form) -> anyhow::Result<String> {
    let request = InvitationRequest {
        volumes: Some(name.to_string()),
        ..InvitationRequest::default()
    };
    if form != Form::Long
        && let Some(made) = create(node, request, form)?
    {
        return Ok(made.invitation);
    }
    worker::invite(node, name)
}

fn mount(node: &Node, name: &str, wanted: &InviteArgs, mut form: Form) -> anyhow::Result<String> {
    let scope = match wanted.scope.as_deref() {
        Some("read") => Scope::Read,
        _ => Scope::Write,
    };
    let tokens = node.call(ListTokens)?;
    let confined = tokens
        .iter()
        .find(|token| token.mount && token.name == name && !token.directory.is_empty());
    if let (Some(earlier), None, None) = (confined, &wanted.directory, &wanted.user) {
        say_aside!(
            "an earlier token of this name is confined to /{}, but without --directory the new one reaches all files",
            earlier.directory
        );
    }
    let request = || TokenRequest {
        name: name.to_string(),
        scope,
        directory: wanted.directory.clone(),
        days: wanted.valid_days,
        mount: true,
        owner: wanted.owner.clone(),
        user: wanted.user.clone(),
        s3: false,
        role: None,
        hold: None,
    };
    let mut invite = || {
        let short = InvitationRequest {
            mount: Some(request()),
            ..InvitationRequest::default()
        };
        if form != Form::Long
            && let Some(made) = create(node, short, form)?
        {
            if let Some(warning) = made.warning {
                say_aside!("{warning}");
            }
            if let Some(view) = made.view.token.filter(|view| !view.ready) {
                say_aside!("waiting for the nodes to count the files in the directory");
                tokens::wait_until_ready(node, &view.id)?;
            }
            return Ok(made.invitation);
        }
        form = Form::Long;
        Ok(tokens::create(node, &request())?.decode()?.token)
    };
    match (invite(), &wanted.directory) {
        (Err(error), Some(directory))
            if scope == Scope::Write
                && wanted.user.is_none()
                && has_error_code(&error, ErrorCode::NotFound) =>
        {
            make_directory(node, directory.trim().trim_matches('/'), wanted.owner.as_deref())?;
            invite()
        }
        (made, _) => made,
    }
}

/// Creates `directory` for `owner`, closed to others. Missing parents belong to the owner of the directory
/// above them.
fn make_directory(node: &Node, directory: &str, owner: Option<&str>) -> anyhow::Result<()> {
    files::make_directory_with(node, directory.as_bytes(), Some(files::CLOSED_MODE), owner)?;
    say_aside!("created the directory /{directory}, which is closed to other users");
    Ok(())
}

/// Returns an invitation for each of `guests`. The caller must hold the lock.
pub fn nodes(ca: &Path, guests: &[Guest], mut form: Form) -> anyhow::Result<Vec<String>> {
    if guests.is_empty() {
        return Ok(Vec::new());
    }
    let node = local_node::client()?;
    // A node that is cut off may not know which slots are taken.
    local_node::confirm_quorum(&node).context("this machine's node is not ready")?;
    let status = query(&node, GetStatus)?;
    let cluster = status
        .cluster_id
        .as_ref()
        .context("this machine's node has no cluster yet")?;
    let (own, port) = hosts::split(&status.node.grpc_address)?;
    let invited = Vec::from_iter(guests.iter().map(|guest| hosts::address(&guest.host, port)));
    let taken = BTreeSet::from_iter(status.members.iter().map(|member| member.slot));
    let file = ca.join(tls::SLOTS_FILE);
    let mut slots = tls::reserved_slots(ca)?;
    let mut invitations = Vec::new();
    for (guest, address) in guests.iter().zip(&invited) {
        if let Some(slot) = guest.slot_in(&status) {
            bail!(
                "{} is already node {slot}; to set it up again, first run `quorumfs members remove {slot}`",
                guest.host
            );
        }
        hosts::check_peer(own, &guest.host)?;
        let others = slots.iter().filter(|(host, _)| **host != guest.host);
        let request = InvitationRequest {
            node: Some(InvitedNode {
                grpc_address: address.clone(),
                witness: guest.witness,
                reserved_slots: others.map(|(_, slot)| *slot).collect(),
            }),
            ..InvitationRequest::default()
        };
        let mut string = if let Some(made) = create(&node, request, form)? {
            slots.extend(made.view.slot.map(|slot| (guest.host.clone(), slot)));
            if form != Form::Long {
                invitations.push(made.invitation);
                continue;
            }
            redeem::node_string(&Invitation::decode(&made.invitation)?, &KeyPair::generate()?)?
        } else {
            form = Form::Long;
            NodeString {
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
                    .map(|member| member.http_address.clone())
                    .collect(),
                invited: invited.clone(),
                credentials: accepted_credentials(&node, &status, ca, &guest.host)?,
            }
        };
        string.http.truncate(ADDRESSES_MAX);
        string.invited.truncate(ADDRESSES_MAX);
        invitations.push(string.encode()?);
    }
    // The file also tells `init` where the peers are after a purge.
    if ca.exists() {
        system::rewrite(&file, &toml::to_string(&slots)?)?;
    }
    record_peers(&status, invited)?;
    Ok(invitations)
}

/// Like [`credentials()`], and checks that this machine's `node` accepts them.
fn accepted_credentials(
    node: &Node,
    status: &StatusReport,
    ca: &Path,
    host: &str,
) -> anyhow::Result<Credentials> {
    ensure!(
        ca.join(tls::CA_KEY).exists(),
        "the CA's key is not in {}; invite nodes on the machine that ran `quorumfs init`, or use --ca-dir",
        ca.display()
    );
    // A host that was removed needs a new key.
    let earlier = ca.join(format!("{host}.pem"));
    if authority(node)?.is_some_and(|state| tls::revoked_subject(&earlier, &state).is_some()) {
        tls::set_aside(ca, host)?;
    }
    let credentials = credentials(ca, host)?;
    // The directory may hold another CA, or a certificate that has expired or is for a mount.
    local_node::client_with(std::slice::from_ref(&status.node.http_address), &credentials)
        .and_then(|client| query(&client, ListTokens))
        .with_context(|| {
            format!(
                "cannot use {host}.pem in {} (it must be a valid node certificate from this cluster's CA)",
                ca.display()
            )
        })?;
    Ok(credentials)
}

/// Returns the slot of an earlier invitation for `host` if no member has it, and otherwise reserves a new
/// one.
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

/// Returns the TLS files of the node on `host`, and issues them if necessary. They stay beside the CA, for
/// renewals.
pub fn credentials(ca: &Path, host: &str) -> anyhow::Result<Credentials> {
    let certificate = ca.join(format!("{host}.pem"));
    let key = ca.join(format!("{host}-key.pem"));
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

/// Adds the peers to the generated settings. A node whose settings name only itself would bootstrap a second
/// cluster after the loss of its disk, and would not repair itself from the others.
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
            say_aside!("restart this machine's node, because its settings now name its peers");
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
