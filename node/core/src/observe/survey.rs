//! What the members say of themselves, and whether their leader has a majority.
//!
//! The members are asked every two seconds, more often while something is wrong, and whenever somebody wants it fresh. Readers
//! get the last answers and never wait. A follower cannot see that its leader has lost the others, because the heartbeats go on:
//! where the answers give reason to doubt, the leader must confirm with a quorum.
//!
//! This module does not know what follows from the answers: that is the [`cluster_health`](super::cluster_health).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_proto::{Member, NodeId};
use quorumfs_wire as wire;
use serde::Serialize;

use super::health::{HealthMonitor, described};
use crate::replication::space::SpaceMonitor;
use quorumfs_consensus::Consensus;
use quorumfs_transport::{Purpose, Transport};

/// Time limit for the answer of a node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two rounds while all members take part, and while some do not.
const CALM_INTERVAL: Duration = Duration::from_secs(2);
const TROUBLED_INTERVAL: Duration = Duration::from_millis(500);
/// Time within which a node that follows applies what is committed.
const APPLIED_WITHIN: Duration = Duration::from_secs(1);
/// Chunks that are on their way to a node are missing there for a moment. After this time the node is healing.
const HEALING_AFTER: Duration = Duration::from_secs(5);
/// A node that has just replayed the log takes all chunks for new ones. After this time it has found out which are not on their way.
const REPLAY_DOUBT: Duration = Duration::from_secs(3);

/// The problem of a member that has joined since the last round.
const NOT_ASKED: &str = "it was not asked yet";

/// A member and its report.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub struct NodeView {
    /// Its slot and incarnation.
    #[serde(skip)]
    pub id: NodeId,
    /// Its number in the cluster.
    pub slot: u16,
    /// The `host:port` of its HTTP service.
    pub http_address: String,
    /// Whether it is a voter.
    pub voter: bool,
    /// Whether the asked node considers it the leader.
    pub leader: bool,
    /// Whether a new incarnation answers in its slot, and is about to take its place.
    pub replaced: bool,
    /// Its own report; null if it did not answer.
    pub says: Option<NodeSummary>,
    /// Why there is no report.
    pub problem: Option<String>,
}

/// The report of a node about itself.
#[derive(Clone, Debug, Default, Serialize, utoipa::ToSchema)]
pub struct NodeSummary {
    /// Capacity of its disk, in bytes.
    pub capacity_bytes: u64,
    /// Bytes available for content.
    pub available_bytes: u64,
    /// Whether it accepts content and log entries.
    pub has_room: bool,
    /// Chunks of content on its disk.
    pub chunks_held: u64,
    /// Sum of their lengths, in bytes.
    pub chunk_bytes_held: u64,
    /// Chunks that it should hold and does not.
    pub chunks_missing: u64,
    /// Index of its last applied log entry.
    pub applied_index: u64,
    /// File operations per second through it, averaged over the last ten seconds.
    pub operations_per_s: f64,
    /// Bytes read from it per second.
    pub read_bytes_per_s: f64,
    /// Bytes written to files through it per second.
    pub written_bytes_per_s: f64,
    /// Median commit latency of commands through it in that time, in microseconds; 0 if there were none.
    pub commit_p50_us: u64,
    /// 99th percentile of the commit latency, in microseconds.
    pub commit_p99_us: u64,
    /// Host, directory and process of each mount that it heard from recently; the leader hears from all.
    pub mounts: Vec<String>,
    /// Sum of the lengths of the missing chunks, in bytes.
    pub bytes_missing: u64,
    /// Seconds until it has them, at the present rate; null if nothing is being fetched.
    pub recovery_seconds_to_go: Option<u64>,
    /// The version of its program.
    pub version: String,
    /// How its settings differ from the cluster, and what to do; null if they do not. Nothing fails because of it.
    pub outdated_settings: Option<String>,
    /// Why it takes no part in decisions although it answers; null if it does.
    pub aside: Option<String>,
    /// A sentence for each certificate that is to be renewed: its own, and those of its mounts.
    pub ending_certificates: Vec<String>,
    /// Its leader priority; null if it runs an older release, which counts as the default.
    pub leader_priority: Option<u32>,
    /// Its round-trip time to the nearest majority of the voters, in microseconds; null if unknown, 0 on loopback.
    pub majority_round_trip_us: Option<u64>,
    /// Whether a flush of its log was slow in the last five minutes; if so, it is not made leader automatically.
    pub slow_disk: bool,
    /// A sentence for each slow link: its own, and those of its mounts.
    pub slow_links: Vec<String>,
    /// Since when it has lacked chunks in each report.
    #[serde(skip)]
    pub lacks_since: Option<Instant>,
    /// When it came back after an absence or a restart, until it has what it missed.
    #[serde(skip)]
    pub catches_up_since: Option<Instant>,
    /// Time since it started, in milliseconds.
    #[serde(skip)]
    pub uptime_ms: u64,
}

impl NodeView {
    /// Whether nobody answers in its slot.
    pub fn is_away(&self) -> bool {
        !self.replaced && self.problem.as_ref().is_some_and(|problem| problem != NOT_ASKED)
    }

    /// Whether it answers, and leads or follows.
    pub fn takes_part(&self) -> bool {
        self.says.as_ref().is_some_and(|says| says.aside.is_none())
    }

    /// Whether it takes part, and has not just come back with chunks to fetch.
    fn is_settled(&self) -> bool {
        let since = self.says.as_ref().and_then(|says| says.catches_up_since);
        self.takes_part() && since.is_none_or(|since| since.elapsed() > HEALING_AFTER)
    }
}

impl NodeSummary {
    /// Whether it lacks more than what is on its way, or has been away and may do so.
    pub fn is_healing(&self) -> bool {
        self.catches_up_since.is_some()
            || self
                .lacks_since
                .is_some_and(|since| since.elapsed() >= HEALING_AFTER)
    }
}

/// Returns [`NodeSummary::catches_up_since`] for a node that reports `status`; `previous` is its report in the round before.
fn catches_up_since(previous: Option<&NodeSummary>, status: &wire::NodeStatusResponse) -> Option<Instant> {
    let since = match previous {
        Some(previous) if previous.aside.is_none() && previous.uptime_ms <= status.uptime_ms => {
            previous.catches_up_since?
        }
        _ => Instant::now(),
    };
    // While programs write, some chunk is always on its way.
    let lacks_nothing_old =
        status.chunks_missing == 0 || (status.misses_only_new && since.elapsed() >= REPLAY_DOUBT);
    (status.is_counting_missing || !lacks_nothing_old).then_some(since)
}

/// The last answers of the members; see the module documentation.
pub struct Survey {
    consensus: Consensus,
    transport: Arc<Transport>,
    health: Arc<HealthMonitor>,
    space: Arc<SpaceMonitor>,
    last: Mutex<Round>,
    confirmation: Mutex<Option<Confirmation>>,
    committed: Mutex<Committed>,
}

#[derive(Default)]
struct Round {
    began: Option<Instant>,
    answers: BTreeMap<NodeId, Result<NodeSummary, String>>,
}

/// What was committed a while ago. A node whose program does not tell whether it follows has applied that if it does.
#[derive(Default)]
struct Committed {
    due: Option<u64>,
    next: Option<(Instant, Option<u64>)>,
}

/// The last time that the leader was to confirm. After a failure, another term or a further commit shows that there is a
/// majority again.
struct Confirmation {
    began: Instant,
    failure: Option<String>,
    term: u64,
    committed: Option<u64>,
}

impl Survey {
    /// Makes a survey in which nobody has answered yet.
    pub fn new(
        consensus: Consensus,
        transport: Arc<Transport>,
        health: Arc<HealthMonitor>,
        space: Arc<SpaceMonitor>,
    ) -> Arc<Survey> {
        Arc::new(Survey {
            consensus,
            transport,
            health,
            space,
            last: Mutex::default(),
            confirmation: Mutex::default(),
            committed: Mutex::default(),
        })
    }

    /// Asks again and again; never returns.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.ask_all().await;
            let is_calm = self.why_undecided().is_none() && self.members().iter().all(NodeView::is_settled);
            tokio::time::sleep(if is_calm { CALM_INTERVAL } else { TROUBLED_INTERVAL }).await;
        }
    }

    /// Asks all members now, and has the leader confirmed if there is doubt. Takes at most 4 s.
    pub async fn ask_all(&self) {
        let began = Some(Instant::now());
        let due = self.index_due();
        let asked = self
            .consensus
            .members()
            .into_iter()
            .map(|member| async move { (member.id, self.ask(&member, due).await) });
        let answers = futures::future::join_all(asked).await.into_iter().collect();
        {
            let mut last = self.last.lock();
            if last.began < began {
                *last = Round { began, answers };
            }
        }
        let mut sound = self.members();
        sound.retain(NodeView::takes_part);
        let is_sound = |id: &NodeId| sound.iter().any(|member| member.id == *id);
        let looks_led =
            sound.iter().any(|member| member.leader) && self.consensus.voter_sets().is_quorum(is_sound);
        if !looks_led || self.why_undecided().is_some() {
            self.confirm_leader().await;
        }
    }

    /// Returns an index that each node that follows has applied by now, once this node has followed for long enough to know one.
    fn index_due(&self) -> Option<u64> {
        let now = self
            .consensus
            .status()
            .committed
            .filter(|_| self.consensus.why_aside().is_none());
        let mut committed = self.committed.lock();
        if committed
            .next
            .is_none_or(|(since, _)| since.elapsed() >= APPLIED_WITHIN)
        {
            committed.due = committed
                .next
                .replace((Instant::now(), now))
                .and_then(|(_, index)| index);
        }
        committed.due
    }

    /// Has the leader confirm with a quorum that it leads, within 2 s; [`Survey::why_undecided`] tells the result.
    pub async fn confirm_leader(&self) {
        let (began, term) = (Instant::now(), self.consensus.term());
        let failure = match self.consensus.why_aside() {
            None => self.health.confirm_leader().await.err(),
            aside => aside,
        };
        let committed = self.consensus.status().committed;
        let mut last = self.confirmation.lock();
        // One that timed out may end after a later one.
        if last.as_ref().is_none_or(|last| last.began < began) {
            *last = Some(Confirmation {
                began,
                failure,
                term,
                committed,
            });
        }
    }

    /// Returns why no command can be decided through this node now, if none can.
    pub fn why_undecided(&self) -> Option<String> {
        self.consensus.why_aside().or_else(|| {
            let now = self.consensus.status();
            let last = self.confirmation.lock();
            let holds = |last: &&Confirmation| (last.term, last.committed) == (now.term, now.committed);
            last.as_ref().filter(holds)?.failure.clone()
        })
    }

    /// Returns the present members, by slot, with their last answers.
    pub fn members(&self) -> Vec<NodeView> {
        let leader = self.consensus.leader().map(|leader| leader.id);
        let voters = self.consensus.voters();
        let mut members = self.consensus.members();
        members.sort_by_key(|member| member.id);
        let answers = &self.last.lock().answers;
        let view = |Member { id, addresses }| {
            let answer = answers
                .get(&id)
                .cloned()
                .unwrap_or_else(|| Err(NOT_ASKED.to_string()));
            NodeView {
                id,
                slot: id.slot,
                http_address: addresses.http,
                voter: voters.contains(&id),
                leader: leader == Some(id),
                replaced: answer.is_err()
                    && answers
                        .iter()
                        .any(|(other, answer)| other.slot == id.slot && answer.is_ok()),
                problem: answer.as_ref().err().cloned(),
                says: answer.ok(),
            }
        };
        members.into_iter().map(view).collect()
    }

    async fn ask(&self, member: &Member, index_due: Option<u64>) -> Result<NodeSummary, String> {
        let previous = self
            .last
            .lock()
            .answers
            .get(&member.id)
            .cloned()
            .and_then(Result::ok);
        let lacked = previous.as_ref().and_then(|said| said.lacks_since);
        let peer = self
            .transport
            .member(member, Purpose::Control)
            .map_err(|error| error.to_string())?;
        let status = tokio::time::timeout(
            REPLY_TIMEOUT,
            self.space
                .poll(member.id, peer, wire::NodeStatusRequest { brief: false }),
        )
        .await
        .map_err(|_| format!("no answer in {} s", REPLY_TIMEOUT.as_secs()))?
        .map_err(|status| described(&status))?;
        let catches_up_since = catches_up_since(previous.as_ref(), &status);
        let aside = match status.aside {
            Some(reason) => Some(reason).filter(|reason| !reason.is_empty()),
            None => index_due
                .is_none_or(|due| status.applied_index < due)
                .then(|| "its program is older, and is not seen to follow the log; upgrade it".to_string()),
        };
        Ok(NodeSummary {
            capacity_bytes: status.capacity_bytes,
            available_bytes: status.available_bytes,
            has_room: status.has_room,
            chunks_held: status.chunks_held,
            chunk_bytes_held: status.chunk_bytes_held,
            chunks_missing: status.chunks_missing,
            applied_index: status.applied_index,
            operations_per_s: status.operations_per_s,
            read_bytes_per_s: status.read_bytes_per_s,
            written_bytes_per_s: status.written_bytes_per_s,
            commit_p50_us: status.commit_p50_us,
            commit_p99_us: status.commit_p99_us,
            mounts: status.mounts,
            ending_certificates: status.ending_certificates,
            slow_links: status.slow_links,
            bytes_missing: status.bytes_missing,
            recovery_seconds_to_go: status.recovery_seconds_to_go,
            version: status.version,
            outdated_settings: Some(status.outdated_settings).filter(|text| !text.is_empty()),
            aside,
            leader_priority: status.candidacy.map(|own| own.priority),
            majority_round_trip_us: status.candidacy.and_then(|own| own.majority_round_trip_us),
            slow_disk: status.candidacy.is_some_and(|own| own.slow_disk),
            catches_up_since,
            uptime_ms: status.uptime_ms,
            lacks_since: (status.chunks_missing > 0 && !status.misses_only_new)
                .then(|| lacked.unwrap_or_else(Instant::now)),
        })
    }
}
