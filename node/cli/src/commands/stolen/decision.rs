//! Decides everything that one run of `stolen` does, from the inventory and the user's arguments.
//!
//! Invariant: this module, `plan` and `descent` send no request and read no clock, so tables can test them.

use std::collections::BTreeSet;

use anyhow::ensure;
use itertools::Itertools as _;
use jiff::Timestamp;
use quorumfs_api::machines::is_same_host;
use quorumfs_local::output::printable;

use super::descent;
use super::inventory::Inventory;
use super::plan::Plan;
use crate::credentials::Credential;

/// What one run does.
pub struct Decision {
    /// What must end, including what was created through the machine.
    pub plan: Plan,
    /// The names under which to record the stolen tokens that have descendants.
    pub ancestors: BTreeSet<String>,
    /// Whether the theft has yet to be recorded.
    pub is_new: bool,
    /// Whether there is anything to record or to revoke.
    pub has_work: bool,
    /// Whether the CA must be replaced.
    pub must_rotate: bool,
    /// The time of an earlier theft, if the plan may hit the machine's replacement.
    pub successor: Option<String>,
}

/// Decides the run for `machine`, which was stolen at `since`. Fails if that name is unknown or ambiguous.
pub fn decide(
    inventory: &Inventory,
    machine: &str,
    since: Option<Timestamp>,
    keep: &[String],
) -> anyhow::Result<Decision> {
    let mut plan = inventory.plan(machine)?;
    // The cluster forgets who has used a revoked credential, so a repetition could not ask this question.
    let suspects = inventory.suspects(&plan, keep);
    ensure!(
        suspects.is_empty(),
        "nothing was changed, because '{machine}' names a credential of machines that have others too: {}. Repeat the command with the ID \
         of the stolen machine, or with `--keep {}` if it is not listed",
        printable(&suspects.iter().map(|other| other.title()).join(", ")),
        suspects.iter().filter_map(|other| other.id.as_ref()).join(",")
    );
    let ancestors = descent::extend(&mut plan, inventory, since, keep);
    let earlier = inventory
        .thefts
        .iter()
        .filter(|(name, _)| *name == machine || is_same_host(name, &plan.name))
        .map(|(_, time)| time.clone())
        .max();
    let credentials = plan.credentials();
    ensure!(
        earlier.is_some()
            || plan.is_node
            || !credentials.is_empty()
            || !plan.certificates.is_empty()
            || !plan.machines.is_empty(),
        "no node, certificate or token belongs to '{machine}'; `quorumfs machines` shows the names, and the command must run on \
         another machine. Give a removed node's host name; if that fails too, run `quorumfs tls rotate --stolen-at TIME`"
    );
    let has_new_key = plan.certificates.iter().any(|found| !found.revoked);
    let is_new = earlier.is_none() || has_new_key;
    Ok(Decision {
        ancestors,
        is_new,
        has_work: is_new || !credentials.is_empty(),
        // A member that has been removed is no longer found by its slot.
        must_rotate: plan.has_authority || (earlier.is_some() && inventory.is_exposed),
        successor: earlier.filter(|earlier| has_successor(&credentials, earlier, since)),
        plan,
    })
}

/// Whether some of `credentials` are newer than the `earlier` theft of this name, and no later theft is
/// claimed `since`.
fn has_successor(credentials: &[Credential], earlier: &str, since: Option<Timestamp>) -> bool {
    let earlier = earlier.parse::<Timestamp>().ok();
    let mut times = credentials.iter().map(|found| found.created.as_ref());
    since <= earlier && times.any(|created| created.is_none_or(|time| time.parse().ok() > earlier))
}
