//! `quorumfs stolen`: shuts out a stolen node or client.
//!
//! The steps that end the thief's access come first, and take seconds. The removal of a member and the
//! rotation of the CA follow.
//!
//! Invariants:
//! - The command keeps no state, and a repetition does only what is left.
//! - A step that fails is reported, and does not keep the others from being tried.

mod decision;
mod descent;
mod inventory;
mod plan;
#[cfg(test)]
mod tests;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use itertools::Itertools as _;
use jiff::Timestamp;
use quorumfs_api::access::TokenView;
use quorumfs_api::endpoints::{
    EvictMount, GetAuthority, RemoveBackupJob, RemoveMembers, ReportTheft, RevokeInvitation, RevokeToken,
};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::identities::{AuthorityView, TheftRequest};
use quorumfs_api::membership::RemoveRequest;
use quorumfs_api_client::{Connection, Node, has_error_code};
use quorumfs_local::exit_codes::{ATTENTION, FAILED};
use quorumfs_local::local_time::shown;
use quorumfs_local::output::{confirm, printable, say, say_aside};
use quorumfs_proto::Sha256;
use quorumfs_runtime::tls::fingerprint;
use quorumfs_runtime::tls::issue::Subject;

use self::decision::{Decision, decide};
use self::inventory::Inventory;
use self::plan::Plan;
use super::tls::rotation;
use crate::credentials::{self, to_check};

/// The number of tokens that are revoked at a time. Each revocation may wait four seconds for the mounts.
const PARALLEL_MAX: usize = 64;

#[derive(Debug, Args)]
pub struct StolenArgs {
    /// A name or ID from `quorumfs machines`, or a node's slot. A name selects every machine that has it.
    pub machine: String,
    /// When it was stolen, such as `yesterday 18:00`. Without this, the theft of a node suspends all client
    /// certificates until they are renewed.
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Accept a credential that was created through the machine, or declare that another machine is not
    /// stolen, by the ID that the command has listed. It may be repeated.
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    pub keep: Vec<String>,
    /// Do not ask.
    #[arg(long)]
    pub yes: bool,
}

pub fn run(connection: &Connection, wanted: &StolenArgs, json: bool) -> anyhow::Result<ExitCode> {
    let stolen_unix_s = wanted
        .at
        .as_deref()
        .map(|text| rotation::parse_theft("--at", text))
        .transpose()?;
    let since = stolen_unix_s
        .map(|seconds| Timestamp::from_second(seconds.into()))
        .transpose()?;
    let node = Node::of(connection)?;
    let inventory = Inventory::read(&node)?;
    let Decision {
        plan,
        ancestors,
        is_new,
        has_work,
        must_rotate,
        successor,
    } = decide(&inventory, &wanted.machine, since, &wanted.keep)?;
    ensure!(
        !is_revoking_itself(connection, &node, &plan),
        "that machine has this command's own credential, which must be revoked too; run it as root on a node"
    );
    if must_rotate {
        rotation::require_token(connection)?;
    }
    if has_work {
        agree(wanted, &plan, is_new, successor)?;
    }

    let mut failures = Vec::new();
    let mut may_remove = true;
    if is_new {
        let request = TheftRequest {
            name: plan.name.clone(),
            slot: plan.slot,
            keys: plan
                .certificates
                .iter()
                .map(|found| found.key.clone())
                .unique()
                .collect(),
            node: plan.has_authority,
            stolen_unix_s,
        };
        if let Err(error) = node.reply(ReportTheft { body: &request }) {
            // Elsewhere, a repetition must still find the member.
            may_remove = has_error_code(&error, ErrorCode::NoAuthority);
            failures.push(explain(&error));
        }
    }
    if has_work {
        // A repetition finds the machine and the creators among its tokens by their IDs, after those tokens
        // are gone.
        let machines = plan.machines.iter().filter_map(|own| own.id.clone());
        for name in machines.chain(ancestors) {
            let by_id = TheftRequest {
                name,
                stolen_unix_s,
                ..TheftRequest::default()
            };
            // This only helps a repetition, and the other requests report any lasting cause.
            let _ = node.reply(ReportTheft { body: &by_id });
        }
    }
    let is_shut_out = failures.is_empty();
    failures.extend(revoke_tokens(&node, &plan.tokens));
    for invitation in &plan.invitations {
        failures.extend(
            node.call(RevokeInvitation { id: &invitation.id })
                .err()
                .map(|error| format!("{error:#}")),
        );
    }
    if is_shut_out && plan.is_node {
        say_aside!(
            "the key of {} is shut out; its removal and the rotation follow",
            plan.name
        );
    }
    let mut left = std::thread::scope(|scope| {
        // Both mostly wait.
        let removal = scope.spawn(|| match plan.slot {
            Some(slot) if may_remove => remove(&node, slot),
            _ => None,
        });
        for session in &plan.sessions {
            // The session would otherwise expire, and keep its locks until then.
            let _ = node.call(EvictMount { session });
        }
        let rotated = (is_shut_out && must_rotate).then(|| rotate(connection, wanted));
        let rotated = rotated.map(|result| result.unwrap_or_else(|error| vec![format!("{error:#}")]));
        Vec::from_iter(rotated.into_iter().flatten().chain(removal.join().ok().flatten()))
    });
    let has_failed = !failures.is_empty();
    failures.extend(plan.doubts.iter().cloned());
    failures.extend(
        is_shut_out
            .then(|| foreign_authority(connection, &plan))
            .flatten(),
    );
    let to_check = to_check(&Node::of(connection)?, since).unwrap_or_else(|error| {
        left.push(format!(
            "cannot list the remaining credentials; repeat the command: {error:#}"
        ));
        Vec::new()
    });
    if json {
        let result = serde_json::json!({"machine": plan.name, "failures": failures, "to_do": left, "to_check": to_check});
        say!("{result}");
    } else {
        report(&plan, &failures, &left, &to_check);
    }
    Ok(match (has_failed, failures.is_empty() && left.is_empty()) {
        (true, _) => FAILED.into(),
        (false, true) => ExitCode::SUCCESS,
        (false, false) => ATTENTION.into(),
    })
}

fn is_revoking_itself(connection: &Connection, node: &Node, plan: &Plan) -> bool {
    let pem = connection
        .identity
        .tls_cert
        .as_ref()
        .and_then(|file| std::fs::read_to_string(file).ok());
    let key = pem
        .and_then(|pem| Subject::of(&pem).ok())
        .map(|own| Sha256(fingerprint(&own.public_key)).to_string());
    plan.tokens.iter().any(|token| node.has_token(&token.id))
        || plan
            .certificates
            .iter()
            .any(|found| Some(&found.key) == key.as_ref())
}

/// Returns the remedy if the cluster cannot replace its CA by itself, and the machine may have that CA's key.
fn foreign_authority(connection: &Connection, plan: &Plan) -> Option<String> {
    let state = Node::of(connection).and_then(|node| node.call(GetAuthority));
    if !state.is_ok_and(|state| state.fingerprint.is_none() && state.rotation.is_none()) {
        return None;
    }
    let text = "the nodes do not hold the key of their CA, and if the machine had a copy, the thief can issue certificates; run \
                `quorumfs tls rotate --stolen-at TIME`";
    let administers = plan.machines.iter().any(|own| own.is("administrator"));
    // Somebody who has only been given a token for a mount, a worker or a backup has no reason to have it.
    if plan.is_node || administers || !plan.certificates.is_empty() {
        return Some(text.into());
    }
    say_aside!("{text}");
    None
}

/// Shows the plan, and fails unless the user agrees. `successor` is the time of an earlier theft, if its
/// replacement has this name.
fn agree(wanted: &StolenArgs, plan: &Plan, is_new: bool, successor: Option<String>) -> anyhow::Result<()> {
    let known = plan.machines.iter().filter(|own| own.id.is_some());
    let mut steps =
        Vec::from_iter(known.map(|own| format!("shut out {}, called {}", own.title(), own.names.join(", "))));
    steps.extend(
        plan.credentials()
            .iter()
            .map(|found| format!("revoke {}", found.text))
            .unique(),
    );
    steps.extend(
        plan.slot
            .map(|slot| format!("remove node {slot}, and rebuild its data on the others")),
    );
    if plan.has_authority && is_new {
        steps.push(
            "replace all S3 keys and end all share links and passwords at once, if the nodes use TLS".into(),
        );
        steps.push(
            "replace the CA if the nodes hold its key; HTTP and S3 clients then need the new ca.pem".into(),
        );
    }
    let lines = steps.iter().chain(&plan.warnings).map(|line| printable(line));
    say_aside!(
        "the plan for {}:\n  {}",
        printable(&plan.name),
        lines.format("\n  ")
    );
    let warning = successor.map(|time| {
        format!(
            "{} was already shut out at {}, and this may be its replacement",
            plan.name,
            shown(&time)
        )
    });
    if wanted.yes && warning.is_none() {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() || wanted.yes {
        match warning {
            Some(warning) => bail!("{warning}; if it was stolen too, give a later time with --at"),
            None => bail!("nothing was changed; confirm with --yes"),
        }
    }
    let question = warning.unwrap_or_else(|| "Revoked tokens cannot be restored".into());
    ensure!(confirm(&format!("{question}."))?, "nothing was changed");
    Ok(())
}

/// Says why the certificates of the machine are not revoked, and what to do instead.
fn explain(error: &anyhow::Error) -> String {
    if has_error_code(error, ErrorCode::NoAuthority) {
        "this cluster does not use TLS, so any machine that reaches it can mount all files; keep the machine off its network".into()
    } else {
        format!("{error:#}")
    }
}

/// Returns the failures.
fn revoke_tokens(node: &Node, tokens: &[TokenView]) -> Vec<String> {
    let revoke = |token: &TokenView| {
        let revoked = match token.scope.as_str() {
            "backup" => node.call(RemoveBackupJob { name: &token.name }),
            _ => node.call_unless(ErrorCode::NoSuchToken, RevokeToken { id: &token.id }),
        };
        revoked.with_context(|| format!("cannot revoke {}", credentials::of_token(token).text))
    };
    let mut failures = Vec::new();
    for some in tokens.chunks(PARALLEL_MAX) {
        std::thread::scope(|scope| {
            for thread in Vec::from_iter(some.iter().map(|token| scope.spawn(|| revoke(token)))) {
                let done = thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                failures.extend(done.err().map(|error| format!("{error:#}")));
            }
        });
    }
    failures
}

/// Removes the member, and returns what that still needs.
fn remove(node: &Node, slot: u16) -> Option<String> {
    let request = RemoveRequest {
        slots: [slot].into(),
        ..RemoveRequest::default()
    };
    match node.call(RemoveMembers { body: &request }) {
        Ok(view) => {
            for note in view.warning.iter().chain(&view.removal) {
                say_aside!("{note}");
            }
            None
        }
        Err(error) => Some(format!(
            "node {slot} is still a member: {error:#}. Then run `quorumfs members remove {slot}`"
        )),
    }
}

/// Finishes the rotation that the cluster has begun, unless that would end mounts that are in use. Returns
/// what is left to do.
fn rotate(connection: &Connection, wanted: &StolenArgs) -> anyhow::Result<Vec<String>> {
    let state: AuthorityView = Node::of(connection)?.call(GetAuthority)?;
    let Some(begun) = state
        .rotation
        .filter(|begun| begun.stolen_at.is_some() && begun.stage != "withdraw")
    else {
        return Ok(Vec::new());
    };
    let mut missed = Vec::new();
    if begun.stage == "trust" {
        let found = rotation::prepare(connection, &begun)?;
        missed = found.all();
        // The thief is shut out already, so the switch can wait.
        let may_switch = if wanted.yes || !std::io::stdin().is_terminal() {
            found.mounted.is_empty()
        } else {
            missed.is_empty() || confirm("The switch to the new CA can wait until these clients have it.")?
        };
        if !may_switch {
            missed.push("then finish with `quorumfs tls rotate`; until then, no node can be added".into());
            return Ok(missed);
        }
    }
    rotation::finish(connection, &begun)?;
    Ok(missed)
}

fn report(plan: &Plan, failures: &[String], left: &[String], to_check: &[String]) {
    let section = |heading: &str, lines: &[String]| {
        if !lines.is_empty() {
            say!(
                "{heading}\n  {}",
                lines
                    .iter()
                    .flat_map(|text| text.lines())
                    .map(printable)
                    .join("\n  ")
            );
        }
    };
    if failures.is_empty() {
        say!("{} is shut out.", printable(&plan.name));
    }
    if plan.is_node {
        say!("Its disk has a copy of the files.");
        say!(
            "It also knows the URL of your webhook, if you have one: replace that with `quorumfs webhook set`."
        );
    }
    if plan.has_authority {
        say!(
            "`quorumfs token s3 ID` prints new S3 keys, and HTTP and S3 clients need the current ca.pem. {}",
            rotation::DISTRUST
        );
    }
    if plan.has_authority {
        say!("All passwords have ended: `quorumfs user password NAME` prints a link for each user.");
    }
    section("The machine may still have access:", failures);
    section("Left to do:", left);
    section(
        "Check these. Revoke any that was stored on the machine, or that is not yours:",
        to_check,
    );
}
