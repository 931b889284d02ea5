//! `quorumfs tls rotate`: guides the replacement of the CA.
//!
//! The command keeps no state, so it can be interrupted and repeated on any node. Its one decision is the
//! switch: until then no client loses access, and afterwards the nodes finish by themselves.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use itertools::Itertools as _;
use jiff::ZonedDateTime;
use quorumfs_api::access::{CredentialView, MountView, PASSWORD_SCOPE, TokenView};
use quorumfs_api::endpoints::{
    GetAuthority, ListCertificates, ListMachines, ListMounts, ListThefts, ListTokens, RotateAuthority,
};
use quorumfs_api::identities::{
    AuthorityView, CertificateView, RotationAction, RotationRequest, RotationView,
};
use quorumfs_api::machines::{MachineView, users_of};
use quorumfs_api_client::{Connection, Node};
use quorumfs_local::local_time;
use quorumfs_local::output::{confirm, print_json, printable, say, say_aside};
use quorumfs_runtime::Retry;
use quorumfs_runtime::tls::certificates_in;

use super::RotateArgs;
use crate::credentials;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The time without progress after which the command explains it, and after which it gives up.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// An idle mount calls every five seconds. It gets the CA with one call, and confirms it with the next.
const MOUNTS_TIMEOUT: Duration = Duration::from_secs(20);
/// The old CA can vouch for any website.
pub const DISTRUST: &str = "Remove the old CA from every browser and system that trusts it.";
const RESUME: &str = "repeat the command to continue";

pub fn run(connection: &Connection, wanted: &RotateArgs, json: bool) -> anyhow::Result<()> {
    let node = Node::of(connection)?;
    let before = node.call(GetAuthority)?;
    if wanted.cancel {
        if let Some(rotation) = &before.rotation {
            let mounts = node.call(ListMounts { all: None })?;
            let renewed = mounts
                .iter()
                .filter(|mount| mount.certificate_authority.as_ref() == Some(&rotation.fingerprint));
            let renewed = Vec::from_iter(renewed.map(|mount| printable(&mount.location)));
            if !renewed.is_empty() {
                ask(
                    wanted,
                    &format!(
                        "The certificates of {} are from the new CA, and must be renewed again",
                        renewed.join(", ")
                    ),
                )?;
            }
        }
        step(&node, RotationAction::Cancel, None)?;
        wait(connection, Option::is_none)?;
        say_aside!("no rotation is in progress now");
        return Ok(());
    }
    require_token(connection)?;
    let stolen_at = wanted.stolen_at.as_deref();
    let stolen_unix_s = stolen_at
        .map(|text| parse_theft("--stolen-at", text))
        .transpose()?;

    if before.rotation.is_none() && before.fingerprint.is_none() {
        ask(
            wanted,
            "The nodes will create a CA of their own, all hold its key, and trust no other",
        )?;
    }
    let rotation = step(&node, RotationAction::Begin, stolen_unix_s)?
        .rotation
        .context("the rotation has not begun")?;
    let mut missed = Vec::new();
    if rotation.stage == "trust" {
        missed = prepare(connection, &rotation)?.all();
        if rotation.stolen_at.is_some() {
            warn_of_theft(&node)?;
        }
        ask(wanted, "Both CAs are trusted now. The switch cannot be undone")?;
    }
    finish(connection, &rotation)?;
    let suspects = rotation
        .stolen_at
        .as_deref()
        .map(|since| credentials::to_check(&Node::of(connection)?, since.parse().ok()))
        .transpose()?;
    if json {
        print_json(
            serde_json::json!({"fingerprint": rotation.fingerprint, "missed": missed, "to_check": suspects}),
        );
        return Ok(());
    }
    say!("The CA is replaced. Browsers, scripts and S3 clients need the new ca.pem of any node. {DISTRUST}");
    match suspects {
        Some(suspects) => say!(
            "Check these. If one is not yours, remove it and repeat the command.\n  {}",
            suspects.join("\n  ")
        ),
        None => say!("Tokens, S3 keys and share links are unchanged."),
    }
    Ok(())
}

/// Fails if this command would lose its own access.
pub fn require_token(connection: &Connection) -> anyhow::Result<()> {
    ensure!(
        connection.identity.tls_cert.is_none(),
        "the rotation would end this command's certificate; use a token, or run it as root on a node"
    );
    Ok(())
}

/// Switches to the new CA, unless that has happened, and waits for the end of the rotation.
pub fn finish(connection: &Connection, rotation: &RotationView) -> anyhow::Result<()> {
    if rotation.stage == "trust" {
        step(&Node::of(connection)?, RotationAction::Switch, None)?;
    }
    say_aside!("step 3 of 3: the nodes replace their keys and drop the old CA, also without this command");
    let after = wait(connection, Option::is_none)?;
    ensure!(
        after.fingerprint.as_ref() == Some(&rotation.fingerprint),
        "the rotation was cancelled"
    );
    Ok(())
}

/// Parses the value of `option`, and returns seconds since 1970.
pub fn parse_theft(option: &str, text: &str) -> anyhow::Result<u32> {
    let now = ZonedDateTime::now();
    let time = local_time::parse(text, &now).filter(|time| *time <= now);
    time.and_then(|time| time.timestamp().as_second().try_into().ok())
        .with_context(|| {
            format!("{option}: {text:?} is not a time in the past, such as `yesterday 18:00` or `2026-12-24`")
        })
}

fn step(node: &Node, action: RotationAction, stolen_unix_s: Option<u32>) -> anyhow::Result<AuthorityView> {
    node.call(RotateAuthority {
        body: &RotationRequest {
            action,
            stolen_unix_s,
        },
    })
}

fn ask(wanted: &RotateArgs, warning: &str) -> anyhow::Result<()> {
    if !wanted.yes {
        ensure!(std::io::stdin().is_terminal(), "{warning}; confirm with --yes");
        ensure!(
            confirm(&format!("{warning}."))?,
            "this step was not taken; `quorumfs tls status` shows the state"
        );
    }
    Ok(())
}

/// Waits for as long as the nodes make progress.
fn wait(
    connection: &Connection,
    is_done: impl Fn(&Option<RotationView>) -> bool,
) -> anyhow::Result<AuthorityView> {
    let mut last = String::new();
    let mut since = Instant::now();
    let mut has_explained = false;
    loop {
        // A new client rereads the TLS files, which change during the rotation.
        let reason = match Node::of(connection).and_then(|node| node.call(GetAuthority)) {
            Ok(state) if is_done(&state.rotation) => return Ok(state),
            Ok(state) => state
                .rotation
                .map(|rotation| rotation.waiting_for.join("\n  "))
                .unwrap_or_default(),
            Err(error) => format!("{error:#}"),
        };
        if reason != last {
            last = reason;
            since = Instant::now();
            has_explained = false;
        } else if since.elapsed() > SILENCE_TIMEOUT {
            bail!(
                "the rotation is not finished; remove the cause, and while `quorumfs tls status` shows it, {RESUME}:\n  {reason}"
            );
        } else if since.elapsed() > EXPLAIN_AFTER && !std::mem::replace(&mut has_explained, true) {
            say_aside!("waiting for:\n  {reason}");
        }
        Retry::every(POLL_INTERVAL).again_blocking();
    }
}

/// The clients that lose access with the switch, each with the remedy.
pub struct Missed {
    /// The mounts that are in use.
    pub mounted: Vec<String>,
    /// The tokens that no mount uses now, and the workers that have no contact key.
    pub absent: Vec<String>,
}

impl Missed {
    pub fn all(&self) -> Vec<String> {
        [&self.mounted[..], &self.absent[..]].concat()
    }
}

/// Waits until nodes and mounts have the new CA, and says what the switch will end.
pub fn prepare(connection: &Connection, rotation: &RotationView) -> anyhow::Result<Missed> {
    say_aside!("step 1 of 3: the nodes save the new CA");
    let state = wait(connection, |now| {
        now.as_ref().is_none_or(|now| now.waiting_for.is_empty())
    })?;
    let node = Node::of(connection)?;
    if let Some(file) = &node.ca_file {
        let known = certificates_in(&std::fs::read_to_string(file)?);
        ensure!(
            certificates_in(&state.certificates)
                .last()
                .is_some_and(|newest| known.contains(newest)),
            "{} lacks the new CA; copy the ca.pem of a node over it, or change to a node, and {RESUME}",
            file.display()
        );
    }

    say_aside!("step 2 of 3: the connected mounts save the new CA");
    let next = &rotation.fingerprint;
    let retry = Retry::every(POLL_INTERVAL).within(MOUNTS_TIMEOUT);
    let mut mounts = node.call(ListMounts { all: None })?;
    while mounts.iter().any(|mount| !mount.authorities.contains(next)) && retry.again_blocking() {
        mounts = node.call(ListMounts { all: None })?;
    }
    let tokens = node.call(ListTokens)?;
    let machines = node.call(ListMachines)?;
    let unfollowed = mounts
        .iter()
        .filter(|mount| !is_followed(mount, &tokens, &machines));
    let mounted = Vec::from_iter(unfollowed.filter_map(|mount| {
        let remedy = match (&mount.token, mount.authorities.contains(next)) {
            _ if mount.authorities.is_empty() => "it is unreachable",
            (None, false) => "copy the ca.pem of a node to it, and renew its certificate with `quorumfs tls mount NAME --renew`",
            (Some(_), false) => "it is unreachable, cannot rewrite its token file, or has a tls-ca that needs the ca.pem of a node",
            (None, true) if mount.certificate_authority.as_ref() != Some(next) => "renew its certificate with `quorumfs tls mount NAME --renew`",
            (_, true) => return None,
        };
        Some(format!("the mount {}: {remedy}", printable(&mount.location)))
    }));
    let absent = tokens
        .iter()
        .filter(|token| token.mount && !token.invited && !is_connected(token, &mounts, &machines));
    // A plugin makes a new token for each mount, so only the plugin itself needs the CA.
    let (idle, absent): (Vec<_>, Vec<_>) = absent.partition(|token| token.role.is_volume());
    let mut absent = Vec::from_iter(absent.into_iter().map(|token| {
        let users = users_of(&machines, "token", &token.id).into_iter();
        let users = users
            .map(|user| format!(" of {}", printable(&user.title())))
            .join(",");
        format!(
            "{}{users}: not mounted; mount it now, or invite it again later",
            describe(token)
        )
    }));
    absent.extend(wait_for_plugins(&tokens, &idle, &machines));
    let missed = Missed { mounted, absent };
    if !missed.all().is_empty() {
        say_aside!(
            "these clients have not confirmed the new CA, and lose access without it:\n  {}",
            missed.all().join("\n  ")
        );
    }
    name_other_clients(&node, &tokens, &machines)?;
    say_aside!(
        "the switch ends all open invitations and all certificates of the old CA; HTTP and S3 clients need the new ca.pem"
    );
    Ok(missed)
}

/// Whether `mount` is a volume of a worker that [`follows`] the CA. A plugin passes the CA on to its volumes
/// whenever it gets it.
fn is_followed(mount: &MountView, tokens: &[TokenView], machines: &[MachineView]) -> bool {
    let mut workers = tokens.iter().filter(|token| follows(token, machines));
    mount.token.as_ref().is_some_and(|token| token.role.is_volume())
        && workers.any(|token| {
            users_of(machines, "token", &token.id)
                .iter()
                .any(|user| user.id == mount.machine)
        })
}

/// Whether `token` is in use by a connected mount, and by one on each of the machines that share it.
fn is_connected(token: &TokenView, mounts: &[MountView], machines: &[MachineView]) -> bool {
    let using = Vec::from_iter(
        mounts
            .iter()
            .filter(|mount| mount.token.as_ref().is_some_and(|used| used.id == token.id)),
    );
    let mut users = users_of(machines, "token", &token.id).into_iter();
    !using.is_empty() && users.all(|user| using.iter().any(|mount| mount.machine == user.id))
}

/// Names the machines with credentials for programs that never learn of a CA by themselves.
fn name_other_clients(node: &Node, tokens: &[TokenView], machines: &[MachineView]) -> anyhow::Result<()> {
    let certificates = credentials::optional_list(node, ListCertificates)?;
    let named = machines.iter().filter(|machine| {
        machine
            .credentials
            .iter()
            .any(|held| needs_help(held, tokens, &certificates))
    });
    let titles = named.map(|machine| printable(&machine.title())).join(", ");
    if !titles.is_empty() {
        say_aside!(
            "these have API tokens or certificates; give them the new ca.pem, and renew their certificates: {titles}"
        );
    }
    Ok(())
}

/// Whether `held` is an API token or a client certificate, whose user must be given a new CA by hand.
fn needs_help(held: &CredentialView, tokens: &[TokenView], certificates: &[CertificateView]) -> bool {
    let is_api = |token: &TokenView| !token.mount && !token.has_contact_key && token.scope != "backup";
    let is_client = |found: &CertificateView| found.role.as_deref() != Some("node");
    held.kind == "admin-token"
        || tokens.iter().any(|token| token.id == held.id && is_api(token))
        || certificates
            .iter()
            .any(|found| found.key == held.id && is_client(found))
}

/// Whether `token` is that of a worker which fetches a new CA by itself. Of several machines that share a
/// token, only one has its contact key.
fn follows(token: &TokenView, machines: &[MachineView]) -> bool {
    token.has_contact_key && token.role.is_worker() && users_of(machines, "token", &token.id).len() <= 1
}

/// Gives the volume plugins that may be unable to fetch the new CA later the time to learn it now, and
/// returns the workers among them. `idle` has the tokens of the volumes that are not mounted.
fn wait_for_plugins(tokens: &[TokenView], idle: &[&TokenView], machines: &[MachineView]) -> Vec<String> {
    let (following, others): (Vec<_>, Vec<_>) = tokens
        .iter()
        .filter(|token| token.scope == "admin" && !token.invited && !token.role.is_worker_invitation())
        .partition(|token| follows(token, machines));
    let is_followed = |volume: &&TokenView| {
        (volume.created_by.last()).is_some_and(|creator| following.iter().any(|token| token.id == creator.id))
    };
    // A plugin without volumes shows only as the token with which it administers them.
    if !others.is_empty() || !idle.iter().all(is_followed) {
        say_aside!("waiting for any volume plugins; one that is not running may need the new ca.pem");
        Retry::every(quorumfs_volumes::LEARNING_TIME).again_blocking();
    }
    let workers = others
        .iter()
        .filter(|token| token.role.is_worker())
        .map(|token| token.machine());
    Vec::from_iter(workers.map(|name| {
        format!(
            "the worker {}: it cannot fetch the CA later; unless its plugin is running now, invite it again",
            printable(name)
        )
    }))
}

/// Says what else the switch ends after a theft, unless `quorumfs stolen` has done that at the start.
fn warn_of_theft(node: &Node) -> anyhow::Result<()> {
    if node.call(ListThefts)?.exposed {
        return Ok(());
    }
    say_aside!("after a theft, the certificates of clients can be renewed only after the switch");
    let tokens = node.call(ListTokens)?;
    let keys = Vec::from_iter(
        tokens
            .iter()
            .filter(|token| !token.mount && token.scope != PASSWORD_SCOPE)
            .map(describe),
    );
    if !keys.is_empty() {
        say_aside!(
            "it also ends the S3 keys and share links of these; `quorumfs token s3 ID` then prints new keys:\n  {}",
            keys.join("\n  ")
        );
    }
    Ok(())
}

fn describe(token: &TokenView) -> String {
    format!("the token {:?} ({})", token.name, token.id)
}
