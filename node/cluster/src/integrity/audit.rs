//! Audits detect nodes whose metadata has diverged from the majority's.
//!
//! Applying the same log must produce the same state on every node. A memory error, undetected disk
//! corruption or a bug could otherwise make a node serve wrong results forever. The leader periodically logs
//! an audit entry, at which every node takes a view of its metadata. Each node hashes that view in the
//! background, requests the other members' digests, and compares them itself.
//!
//! A node that differs from a majority quarantines its log and metadata, keeps its chunks, and rejoins as a
//! new incarnation from a Raft snapshot. If it is the leader, it transfers leadership first. If no majority
//! agrees, the nodes only report that.
//!
//! Audits also run soon after a node starts, the leader changes or inconsistent rows are found; see
//! [`schedule`]. Rebuilding the node is outside this module.

mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::future::join_all;
use parking_lot::Mutex;
use quorumfs_api::healing::{AuditOutcome, AuditReport};
use quorumfs_proto::{Member, NodeId, Sha256};
use quorumfs_runtime::Leader as _;
use quorumfs_runtime::{Step, StepResult};
use quorumfs_wire as wire;
use tokio::sync::SetOnce;
use tracing::{debug, error, warn};

use self::schedule::{Action, AuditState, Schedule};
use crate::administration::{AdminRequest, ask_leader};
use crate::replication::Context;
use crate::replication::rpc;
use quorumfs_consensus::ProposeError;
use quorumfs_consensus::transport::{Peer, Purpose};
use quorumfs_metadata::{LogBody, StorageFault, View, simulation};
use quorumfs_runtime::wall_clock::unix_ms;

/// The interval at which the schedule is checked.
const SCHEDULE_INTERVAL: Duration = Duration::from_secs(1);

/// The delay of a digest after its log entry.
const GATHER_TIME: Duration = Duration::from_millis(200);
/// The number of recent digests kept for other nodes to query.
const DIGESTS_KEPT: usize = 4;
/// The interval between queries to members that have not supplied a digest yet.
const QUERY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time to wait for the digests of slow or unreachable voters.
const QUERY_TIMEOUT_MS: u64 = 600_000;
/// The corresponding time for members without a vote. Their digests are only reported, so they must not delay
/// the next audit.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout of one query, which the peer serves from memory.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The auditor of a node.
pub struct Auditor {
    context: Arc<Context>,
    interval: Duration,
    digests: Mutex<BTreeMap<u64, Sha256>>,
    last: Mutex<Option<AuditReport>>,
    /// Whether an audit is in progress on this node.
    is_comparing: AtomicBool,
    contradicted: SetOnce<u64>,
    note: Arc<NoteContradicted>,
}

/// Durably records the log index at which this node differed from a majority. May block.
type NoteContradicted = dyn Fn(u64) + Send + Sync;

impl Auditor {
    /// Starts to take part in audits, and to begin one every `interval` while this node leads. `note` records
    /// durably that a majority has contradicted this node.
    pub fn start(
        context: &Arc<Context>,
        interval: Duration,
        note: impl Fn(u64) + Send + Sync + 'static,
    ) -> Arc<Auditor> {
        let auditor = Arc::new(Auditor {
            context: context.clone(),
            interval,
            digests: Mutex::default(),
            last: Mutex::default(),
            is_comparing: AtomicBool::new(false),
            contradicted: SetOnce::new(),
            note: Arc::new(note),
        });
        context
            .tasks
            .worker("audit-comparing", &auditor)
            .on(|own| own.context.consensus.next_applied())
            .gathering(GATHER_TIME)
            .logging(|line| error!("{line}"))
            .start(Self::take_part);
        context
            .tasks
            .worker("audit-schedule", &auditor)
            .every(SCHEDULE_INTERVAL)
            .logging(|line| debug!("{line}"))
            .start_with_state(Self::follow_schedule);
        auditor
    }

    /// Returns the digest of this node's metadata at entry `index`, if it is known.
    pub fn digest_at(&self, index: u64) -> Option<Sha256> {
        self.digests.lock().get(&index).copied()
    }

    /// Returns the last audit.
    pub fn report(&self) -> Option<AuditReport> {
        self.last.lock().clone()
    }

    /// Starts an audit on all nodes. Must be called on the leader.
    ///
    /// # Errors
    /// [`ProposeError`] if the entry cannot be committed.
    #[quorumfs_macros::compiled_once]
    pub async fn begin(&self) -> Result<(), ProposeError> {
        self.context.propose(LogBody::Audit).await.map(drop)
    }

    /// Waits until this node is found to differ from a majority, and returns the audit's log index.
    #[quorumfs_macros::compiled_once]
    pub async fn contradicted(&self) -> u64 {
        *self.contradicted.wait().await
    }

    async fn follow_schedule(self: Arc<Self>, schedule: &mut Option<Schedule>) -> StepResult {
        let schedule = schedule.get_or_insert_with(|| Schedule::new(self.interval, Instant::now()));
        if self.context.consensus.take_suspicion() {
            warn!("this node's metadata has inconsistent rows; requesting an audit");
            schedule.suspect();
        }
        let last = self.report().map(|report| (report.index, report.digest_ms));
        let state = AuditState {
            leads_in: self.context.consensus.leads_in(),
            last,
            is_comparing: self.is_comparing.load(Ordering::Relaxed),
            routine_interval: self.context.routine.interval(self.interval),
        };
        let begun = match schedule.next(state, Instant::now()) {
            None => Ok(()),
            Some(Action::Begin) => self.begin().await.map_err(|error| error.to_string()),
            Some(Action::AskLeader) => self.request_audit().await,
        };
        begun.map_err(|error| anyhow::anyhow!("cannot start an audit: {error}"))?;
        Ok(Step::Idle)
    }

    /// Requests an audit from the leader.
    async fn request_audit(&self) -> Result<(), String> {
        // The schedule repeats the request, and must not wait for it.
        let asking = ask_leader(&self.context, AdminRequest::BeginAudit, Duration::ZERO);
        match tokio::time::timeout(REPLY_TIMEOUT, asking).await {
            Ok(result) => result.map(drop).map_err(|error| error.to_string()),
            Err(_) => Err("the leader does not respond".to_string()),
        }
    }

    async fn take_part(self: Arc<Self>) -> StepResult {
        self.is_comparing.store(false, Ordering::Relaxed);
        let Some(view) = self.context.consensus.take_audited() else {
            return Ok(Step::Idle);
        };
        self.is_comparing.store(true, Ordering::Relaxed);
        let index = view.index();
        let began = Instant::now();
        let hashed = quorumfs_runtime::blocking(move || digest(&view)).await?;
        let digest = hashed
            .inspect_err(|fault| self.context.consensus.unreadable(fault))
            .context("cannot compute the digest of the metadata for an audit")?;
        {
            let mut digests = self.digests.lock();
            digests.insert(index, digest);
            if digests.len() > DIGESTS_KEPT {
                digests.pop_first();
            }
        }
        *self.last.lock() = Some(AuditReport {
            index,
            sha256: digest.to_string(),
            outcome: None,
            same: Vec::new(),
            different: Vec::new(),
            unix_ms: unix_ms(),
            digest_ms: began.elapsed().as_millis() as u64,
        });
        self.compare(index, digest).await;
        Ok(Step::Busy)
    }

    /// Polls the other members for their digests until all have responded, a majority disagrees with this
    /// node, `QUERY_TIMEOUT_MS` has passed, or a newer audit begins. If a majority disagrees, gives up
    /// leadership and triggers the rebuild.
    async fn compare(&self, index: u64, own: Sha256) {
        let consensus = &self.context.consensus;
        let began = Instant::now();
        let mut answers = BTreeMap::from([(consensus.id(), own)]);
        loop {
            let voters = consensus.voters();
            let mut open = consensus.members();
            let members = BTreeSet::from_iter(open.iter().map(|member| member.id));
            open.retain(|member| !answers.contains_key(&member.id));
            let asked = open.iter().map(|member| self.ask(member, index));
            for (member, answer) in open.iter().zip(join_all(asked).await) {
                answers.extend(answer.map(|digest| (member.id, digest)));
            }
            // Ignore nodes that have left. A learner checks itself, but its digest decides nothing for other
            // nodes.
            answers.retain(|node, _| members.contains(node) || *node == consensus.id());
            let outcome = outcome_of(&answers, own, &voters);
            let awaits_learners = outcome == AuditOutcome::Agreed && began.elapsed() < LEARNER_TIMEOUT;
            let awaited = if awaits_learners { &members } else { &voters };
            let all_answered = awaited.iter().all(|node| answers.contains_key(node));
            // Once a majority disagrees with this node, further replies cannot change the result.
            let is_over = all_answered
                || outcome == AuditOutcome::Contradicted
                || began.elapsed() >= Duration::from_millis(QUERY_TIMEOUT_MS);
            let slots = |same: bool| -> Vec<u16> {
                let alike = answers.iter().filter(|(_, digest)| (**digest == own) == same);
                alike.map(|(node, _)| node.slot).collect()
            };
            if let Some(report) = self.last.lock().as_mut() {
                report.same = slots(true);
                report.different = slots(false);
                report.outcome = (is_over || outcome == AuditOutcome::Agreed).then_some(outcome);
            }
            if is_over {
                conclude(index, outcome, &slots(false));
                if outcome == AuditOutcome::Contradicted {
                    consensus.stand_down();
                    let note = self.note.clone();
                    // A panic has been logged; the result stands in any case.
                    let _ = quorumfs_runtime::blocking(move || note(index)).await;
                    let agreed = majority(&answers, &voters);
                    consensus.step_down(|node| agreed.contains(&node)).await;
                    // The first such audit has already triggered the rebuild.
                    let _ = self.contradicted.set(index);
                }
                return;
            }
            // A newer audit replaces this one.
            if consensus.within(QUERY_INTERVAL, || consensus.has_audited()).await {
                return;
            }
        }
    }

    async fn ask(&self, member: &Member, index: u64) -> Option<Sha256> {
        let peer = self.context.transport.member(member, Purpose::Control);
        let send = async |mut peer: Peer| peer.state_digest(wire::StateDigestRequest { index }).await;
        let digest = rpc::call(peer, REPLY_TIMEOUT, send).await.ok()?.sha256;
        digest.as_ref().try_into().ok().map(Sha256)
    }
}

/// Logs the result.
fn conclude(index: u64, outcome: AuditOutcome, different: &[u16]) {
    match outcome {
        AuditOutcome::Agreed if different.is_empty() => debug!(index, "all nodes have the same metadata"),
        AuditOutcome::Agreed => warn!(
            index,
            ?different,
            "the metadata of some nodes differs from the majority's; they will rebuild it"
        ),
        AuditOutcome::Undecided => {
            warn!(
                index,
                ?different,
                "the audit is undecided: no majority of the voters has the same metadata"
            );
        }
        AuditOutcome::Contradicted => {
            error!(
                index,
                ?different,
                "this node's metadata differs from that of a majority: it will be quarantined and rebuilt from the other nodes"
            );
        }
    }
}

/// Returns the voters with the digest that more than half of `voters` have, if any. The digest of a learner
/// does not count.
fn majority(answers: &BTreeMap<NodeId, Sha256>, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let alike = |digest| {
        BTreeSet::from_iter(
            voters
                .iter()
                .copied()
                .filter(|node| answers.get(node) == Some(digest)),
        )
    };
    answers
        .values()
        .map(alike)
        .find(|set| set.len() > voters.len() / 2)
        .unwrap_or_default()
}

/// Returns the result for a node whose digest is `own`.
fn outcome_of(answers: &BTreeMap<NodeId, Sha256>, own: Sha256, voters: &BTreeSet<NodeId>) -> AuditOutcome {
    match majority(answers, voters).first() {
        None => AuditOutcome::Undecided,
        Some(node) if answers[node] == own => AuditOutcome::Agreed,
        Some(_) => AuditOutcome::Contradicted,
    }
}

/// Computes the digest, sleeping half of the time to leave CPU for other work.
fn digest(view: &View) -> Result<Sha256, StorageFault> {
    if simulation::audits_check_invariants() {
        view.check_invariants()?;
    }
    let mut since = Instant::now();
    view.digest(|| {
        std::thread::sleep(since.elapsed());
        since = Instant::now();
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_decides_and_nothing_less() {
        let digest = |of: &str| Sha256::of(of.as_bytes());
        let said = |digests: &[&str]| -> BTreeMap<NodeId, Sha256> {
            let nodes = digests.iter().zip(1u16..).map(|(of, slot)| {
                let node = NodeId { slot, incarnation: 1 };
                (node, digest(of))
            });
            nodes.collect()
        };
        let voters = |count| BTreeSet::from_iter((1..=count).map(|slot| NodeId { slot, incarnation: 1 }));
        let outcome =
            |digests: &[&str], count| outcome_of(&said(digests), digest(digests[0]), &voters(count));
        assert_eq!(outcome(&["a", "a", "a"], 3), AuditOutcome::Agreed);
        assert_eq!(outcome(&["a", "a", "b"], 3), AuditOutcome::Agreed);
        assert_eq!(outcome(&["a", "b", "b"], 3), AuditOutcome::Contradicted);
        assert_eq!(outcome(&["a", "b", "c"], 3), AuditOutcome::Undecided);
        assert_eq!(outcome(&["a", "b"], 3), AuditOutcome::Undecided);
        assert_eq!(outcome(&["a", "b", "b"], 5), AuditOutcome::Undecided);
        assert_eq!(outcome(&["a"], 1), AuditOutcome::Agreed);

        let of_learner = |digests: [&str; 4]| outcome_of(&said(&digests), digest(digests[3]), &voters(3));
        assert_eq!(of_learner(["a", "b", "b", "a"]), AuditOutcome::Contradicted);
        assert_eq!(of_learner(["a", "b", "c", "a"]), AuditOutcome::Undecided);
        assert_eq!(of_learner(["a", "b", "b", "b"]), AuditOutcome::Agreed);
    }
}
