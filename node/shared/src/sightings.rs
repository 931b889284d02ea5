//! Brings the uses of credentials that this node sees into the metadata: the
//! [machines](quorumfs_metadata::machines) that have used each, and the last use of tokens and links.
//!
//! Invariants:
//! - Noting a use never waits and never fails. It stays pending during an outage.
//! - The memory and the log entries are bounded for each credential.
//! - An idle cluster sends no messages for this.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use quorumfs_metadata::LogBody;
use quorumfs_metadata::TokenId;
use quorumfs_metadata::machines::{CredentialId, USES_MAX};
use quorumfs_node_cluster::administration::{AdminError, AdminRequest, ask_leader};
use quorumfs_node_cluster::replication::Context;
use quorumfs_proto::{Machine, Timestamp};
use quorumfs_runtime::tls::fingerprint;
use quorumfs_runtime::tls::issue::Subject;
use quorumfs_runtime::{Step, StepResult, this_machine};
use tokio::sync::Notify;

/// A use is recorded again after this time, so that the record shows the last contact.
const REFRESH: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The uses that are waiting to be recorded.
#[derive(Default)]
pub struct Sightings {
    /// In the order of their arrival, because the first user of a credential gets its name.
    pending: Mutex<BTreeMap<CredentialId, Vec<Machine>>>,
    /// The tokens whose last use is outdated, or with the second ID their links.
    used: Mutex<BTreeSet<(TokenId, Option<TokenId>)>>,
    has_grown: Notify,
}

type Parts = (Arc<Sightings>, Arc<Context>);

impl Sightings {
    /// Notes that `machine` has presented `held`, which the caller has verified.
    pub fn note(&self, held: CredentialId, machine: Machine) {
        let mut pending = self.pending.lock();
        let machines = pending.entry(held).or_default();
        if machines.len() < USES_MAX && !machines.contains(&machine) {
            machines.push(machine);
            self.has_grown.notify_one();
        }
    }

    /// Notes that `token` or its `link` was presented, which the caller has verified. `last` is its recorded
    /// last use.
    pub fn note_use(
        &self,
        context: &Context,
        token: TokenId,
        link: Option<TokenId>,
        last: Option<Timestamp>,
    ) {
        let is_due = last.is_none_or(|last| is_older(context, last, REFRESH));
        if is_due && self.used.lock().insert((token, link)) {
            self.has_grown.notify_one();
        }
    }

    /// Starts recording.
    pub fn start(self: &Arc<Self>, context: &Arc<Context>) {
        let worker = context.tasks.worker("machines", &(self.clone(), context.clone()));
        let worker = worker.on_notify(|(sightings, _)| &sightings.has_grown);
        worker.now_and_every(POLL_INTERVAL).start(record_pending);
    }
}

/// Returns the key of a certificate in DER format.
pub fn key_of(certificate: &[u8]) -> Option<CredentialId> {
    Some(CredentialId::key(&fingerprint(
        &Subject::of_der(certificate).ok()?.public_key,
    )))
}

async fn record_pending((sightings, context): Parts) -> StepResult {
    if context.consensus.why_not_participating().is_some() {
        return Ok(Step::Idle);
    }
    if let Some(this) = this_machine::identified() {
        let key = context.transport.certificates().and_then(|tls| tls.own());
        let own = [
            Some(CredentialId::Node(context.consensus.id())),
            key.map(|own| CredentialId::key(&own.key)),
        ];
        for held in own.into_iter().flatten() {
            record_unless_within(&context, held, &this.machine, Duration::MAX).await?;
        }
    }
    let pending = sightings.pending.lock().clone();
    for (held, machines) in pending {
        for machine in &machines {
            record(&context, held, machine).await?;
        }
        let mut pending = sightings.pending.lock();
        let later = pending
            .remove(&held)
            .unwrap_or_default()
            .split_off(machines.len());
        pending.extend((!later.is_empty()).then_some((held, later)));
    }
    let used = sightings.used.lock().clone();
    for (token, link) in used {
        match ask_leader(
            &context,
            AdminRequest::Commit(LogBody::NoteUse {
                token,
                link,
                bytes: 0,
            }),
            LEADER_TIMEOUT,
        )
        .await
        {
            // Otherwise the next request would be recorded again.
            Ok(_) => drop(context.catch_up().await),
            Err(AdminError::Rejected(_)) => {}
            Err(error) => return Err(error).context("cannot record the use of a token yet"),
        }
        sightings.used.lock().remove(&(token, link));
    }
    Ok(Step::Idle)
}

fn is_older(context: &Context, time: Timestamp, age: Duration) -> bool {
    context.stamps.now().seconds.abs_diff(time.seconds) > age.as_secs()
}

/// Records that `machine` has presented `held`, unless that is recorded and recent, or cannot be recorded.
#[quorumfs_macros::compiled_once]
pub async fn record(context: &Context, held: CredentialId, machine: &Machine) -> anyhow::Result<()> {
    record_unless_within(context, held, machine, REFRESH).await
}

async fn record_unless_within(
    context: &Context,
    held: CredentialId,
    machine: &Machine,
    age_max: Duration,
) -> anyhow::Result<()> {
    let uses = context.view().uses_of(held)?;
    let is_due = match uses.iter().find(|known| known.machine == *machine) {
        Some(known) => is_older(context, known.last, age_max),
        None => uses.len() < USES_MAX,
    };
    if is_due {
        let asked = ask_leader(
            context,
            AdminRequest::Commit(LogBody::NoteMachine {
                held,
                machine: machine.clone(),
            }),
            LEADER_TIMEOUT,
        )
        .await;
        asked.context("cannot record a machine yet")?;
        // Otherwise the next request of that machine would be recorded again.
        let _ = context.catch_up().await;
    }
    Ok(())
}
