//! The members' status reports, and the check that the leader still has a majority.
//!
//! Reports are requested about every two seconds, more often while there is a problem, and on demand. A follower cannot tell that its
//! leader has lost the other nodes, because heartbeats keep arriving. So whenever the reports do not show a leader with a majority,
//! the leader must confirm its leadership with a quorum.
//!
//! `node/status` interprets the results.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_proto::{Member, NodeId};
use quorumfs_wire as wire;
use serde::Serialize;

use super::disks::DiskSummary;
use super::{HealthMonitor, REQUEST_TIMEOUT};
use crate::config::Profile;
use crate::replication::lost::LostChunks;
use crate::replication::rpc;
use quorumfs_consensus::transport::Purpose;

/// Pause between rounds of status requests while there is a leader, every member participates, and none has just begun to catch up.
const CALM_INTERVAL: Duration = Duration::from_secs(2);
/// The same with more than three members, whose polls of each other are a large part of the idle traffic. After a longer pause, the
/// connections would need pings.
const LARGE_CALM_INTERVAL: Duration = Duration::from_millis(3_600);
/// Pause between rounds of status requests when `CALM_INTERVAL` does not apply.
const TROUBLED_INTERVAL: Duration = Duration::from_millis(500);
/// Lengthens that pause in a large cluster, where every node polls all others and some node is often down.
const INTERVAL_PER_MEMBER: Duration = Duration::from_millis(70);
/// Time within which a working follower applies a committed entry.
const APPLIED_WITHIN: Duration = Duration::from_secs(1);
/// A member whose log has not advanced for this long does not participate. The largest batch takes half as long at 2 Mbit/s.
const STUCK_AFTER: Duration = Duration::from_secs(16);
/// A node counts as healing once it has lacked chunks for this long. Chunks in transit are missing only briefly.
const HEALING_AFTER: Duration = Duration::from_secs(5);
/// After replaying the log, a node assumes that all missing chunks are in transit. It needs this long to find those that are not.
const REPLAY_DOUBT: Duration = Duration::from_secs(3);

/// The `problem` of a member that joined after the last round.
const NOT_ASKED: &str = "it has not been polled yet";

/// A member and its report.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub struct NodeView {
    /// The node's slot and incarnation.
    #[serde(skip)]
    pub id: NodeId,
    /// The node ID.
    pub slot: u16,
    /// The `host:port` of the node's HTTP service.
    pub http_address: String,
    /// Whether the node is a voter.
    pub voter: bool,
    /// Whether the responding node considers this member the leader.
    pub leader: bool,
    /// Whether a new incarnation is responding in this slot and is about to replace this member.
    pub replaced: bool,
    /// The node's status report; null if it is unreachable.
    pub report: Option<NodeSummary>,
    /// Why there is no report.
    pub problem: Option<String>,
}

/// The report of a node about itself.
#[derive(Clone, Debug, Default, Serialize, utoipa::ToSchema)]
pub struct NodeSummary {
    /// Total size of the node's disks that accept file data, in bytes.
    pub capacity_bytes: u64,
    /// The file data that these disks could hold if they were empty, in bytes.
    pub usable_bytes: u64,
    /// Bytes available for data.
    pub available_bytes: u64,
    /// Whether the node accepts data and log entries.
    pub has_space: bool,
    /// Whether the node accepts file data.
    pub has_content_space: bool,
    /// Whether the node accepts log entries.
    pub has_log_space: bool,
    /// The node's disks; empty if it runs an older release.
    pub disks: Vec<DiskSummary>,
    /// Chunks of data on the node's disk.
    pub chunks_held: u64,
    /// Sum of their lengths, in bytes.
    pub chunk_bytes_held: u64,
    /// Chunks that the node should hold and does not.
    pub chunks_missing: u64,
    /// Index of the node's last applied log entry.
    pub applied_index: u64,
    /// File operations per second through the node, averaged over the last ten seconds.
    pub operations_per_s: f64,
    /// Bytes read from the node per second.
    pub read_bytes_per_s: f64,
    /// Bytes written to files through the node per second.
    pub written_bytes_per_s: f64,
    /// Median commit latency over the last ten seconds, in microseconds; 0 if there were no commands.
    pub commit_p50_us: u64,
    /// 99th percentile of the commit latency, in microseconds.
    pub commit_p99_us: u64,
    /// Host, directory and process of each mount that contacted the node recently. All mounts contact the leader.
    pub mounts: Vec<String>,
    /// Sum of the lengths of the missing chunks, in bytes.
    pub bytes_missing: u64,
    /// Estimated seconds until the missing chunks are fetched; null if nothing is being fetched.
    pub recovery_seconds_to_go: Option<u64>,
    /// The node's software version.
    pub version: String,
    /// How the node's settings differ from the cluster's membership, and how to fix them; null if they match. Informational only.
    pub outdated_settings: Option<String>,
    /// Why the node is not participating in consensus although it is reachable; null if it is participating.
    pub not_participating: Option<String>,
    /// One warning for each certificate of the node or its mounts that needs renewal.
    pub expiring_certificates: Vec<String>,
    /// The node's leader priority; null if it runs an older release, which counts as the default.
    pub leader_priority: Option<u32>,
    /// The node's round-trip time to the nearest majority of the voters, in microseconds; null if unknown, 0 on loopback.
    pub majority_round_trip_us: Option<u64>,
    /// Whether a flush of the node's log was slow in the last five minutes; if so, it is not made leader automatically.
    pub slow_disk: bool,
    /// One notice for each slow link of the node or its mounts.
    pub slow_links: Vec<String>,
    /// The node's settings for the layout; `None` if it runs an older release.
    #[serde(skip)]
    pub profile: Option<Profile>,
    /// Start of the current run of reports with missing chunks.
    #[serde(skip)]
    pub lacks_since: Option<Instant>,
    /// When the node returned from an outage or restart, or lost a disk. Cleared once it has caught up.
    #[serde(skip)]
    pub catches_up_since: Option<Instant>,
    /// Whether large packets do not pass between the node and the current leader.
    #[serde(skip)]
    pub is_bulk_blocked: bool,
    /// Time since the node started, in milliseconds.
    #[serde(skip)]
    pub uptime_ms: u64,
    /// Chunks that the node should hold, and that no node has.
    #[serde(skip)]
    pub lost: Arc<LostChunks>,
}

impl NodeView {
    /// Whether the member is unreachable and no new incarnation responds in its slot.
    pub fn is_unreachable(&self) -> bool {
        !self.replaced && self.problem.as_ref().is_some_and(|problem| problem != NOT_ASKED)
    }

    /// Whether the member is reachable, and is the leader or follows it.
    pub fn participates(&self) -> bool {
        self.report
            .as_ref()
            .is_some_and(|report| report.not_participating.is_none())
    }

    /// Whether the member participates, and is not in the first seconds of catching up after an outage.
    fn is_settled(&self) -> bool {
        let since = self.report.as_ref().and_then(|report| report.catches_up_since);
        self.participates() && since.is_none_or(|since| since.elapsed() > HEALING_AFTER)
    }
}

impl NodeSummary {
    /// Whether the node lacks chunks for which it has no space.
    pub fn is_too_full_to_heal(&self) -> bool {
        !self.has_content_space && self.chunks_missing > 0
    }

    /// Whether the node lacks chunks that are not in transit, or has just returned and might lack some.
    pub fn is_healing(&self) -> bool {
        self.catches_up_since.is_some()
            || self
                .lacks_since
                .is_some_and(|since| since.elapsed() >= HEALING_AFTER)
    }
}

/// Returns [`NodeSummary::catches_up_since`] for a node that reports `status`; `previous` is its report in the round before.
fn catches_up_since(previous: Option<&NodeSummary>, status: &wire::NodeStatusResponse) -> Option<Instant> {
    let lost_disks = status
        .disks
        .iter()
        .cloned()
        .map(DiskSummary::from)
        .filter(DiskSummary::is_lost)
        .count();
    let previous =
        previous.filter(|previous| previous.disks.iter().filter(|disk| disk.is_lost()).count() >= lost_disks);
    let since = match previous {
        Some(previous) if previous.not_participating.is_none() && previous.uptime_ms <= status.uptime_ms => {
            previous.catches_up_since?
        }
        _ => Instant::now(),
    };
    // While applications write, some chunk is always in transit.
    let lacks_nothing_old =
        status.chunks_missing == 0 || (status.misses_only_new && since.elapsed() >= REPLAY_DOUBT);
    (status.is_counting_missing || !lacks_nothing_old).then_some(since)
}

/// Recent commit indexes. A member that has not reached the `due` index is behind.
#[derive(Default)]
pub(super) struct Committed {
    due: Option<u64>,
    next: Option<(Instant, Option<u64>)>,
}

/// The latest leadership confirmation. A failure holds only until a new term or commit shows that there is a majority again.
pub(super) struct Confirmation {
    began: Instant,
    failure: Option<String>,
    term: u64,
    committed: Option<u64>,
}

impl HealthMonitor {
    /// Returns the pause before the next round of status requests.
    pub(super) fn status_interval(&self) -> Duration {
        let is_calm = self.why_no_leader().is_none() && self.members().iter().all(NodeView::is_settled);
        match self.context.consensus.members().len() as u32 {
            ..=3 if is_calm => CALM_INTERVAL,
            _ if is_calm => LARGE_CALM_INTERVAL,
            members => (INTERVAL_PER_MEMBER * members).clamp(TROUBLED_INTERVAL, CALM_INTERVAL),
        }
    }

    /// Requests every member's status now, and confirms the leader if the reports leave doubt. Takes at most 4 s.
    pub async fn refresh(&self) {
        let (began, due) = (Instant::now(), self.index_due());
        let members = self.context.consensus.members();
        let requests = members.iter().map(|member| self.request_status(member, due));
        let reports = futures::future::join_all(requests).await;
        // Publish all reports of the round atomically, because the leader compares the members' applied indexes. Rounds can
        // overlap.
        {
            let mut peers = self.peers.lock();
            for (member, report) in members.iter().zip(reports) {
                let status = &mut peers.entry(member.id).or_default().status;
                status.take_if(|(requested, _)| *requested <= began);
                status.get_or_insert((began, report));
            }
        }
        let mut sound = self.members();
        sound.retain(NodeView::participates);
        let is_sound = |id: &NodeId| sound.iter().any(|member| member.id == *id);
        let looks_led = sound.iter().any(|member| member.leader)
            && self.context.consensus.voter_sets().is_quorum(is_sound);
        if !looks_led || self.why_no_leader().is_some() {
            self.confirm_leader().await;
        }
    }

    /// Returns an index that every working follower has applied by now; `None` until this node has followed long enough to know one.
    fn index_due(&self) -> Option<u64> {
        let now = self
            .context
            .consensus
            .status()
            .committed
            .filter(|_| self.context.consensus.why_not_participating().is_none());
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

    /// Asks the leader to confirm its leadership with a quorum, within 2 s. [`Self::why_no_leader`] returns the result.
    pub async fn confirm_leader(&self) {
        let (began, term) = (Instant::now(), self.context.consensus.term());
        let failure = match self.context.consensus.why_not_participating() {
            None => self.request_confirmation().await.err(),
            not_participating => not_participating,
        };
        let committed = self.context.consensus.status().committed;
        let mut last = self.confirmation.lock();
        // An attempt that timed out may finish after a newer one.
        if last.as_ref().is_none_or(|last| last.began < began) {
            *last = Some(Confirmation {
                began,
                failure,
                term,
                committed,
            });
        }
    }

    /// Returns why commands cannot be committed through this node, or `None` if they can.
    pub fn why_no_leader(&self) -> Option<String> {
        self.context.consensus.why_not_participating().or_else(|| {
            let now = self.context.consensus.status();
            let last = self.confirmation.lock();
            let holds = |last: &&Confirmation| (last.term, last.committed) == (now.term, now.committed);
            last.as_ref().filter(holds)?.failure.clone()
        })
    }

    /// Returns the current members in slot order, with their latest reports.
    pub fn members(&self) -> Vec<NodeView> {
        let leader = self.context.consensus.leader().map(|leader| leader.id);
        let voters = self.context.consensus.voters();
        let mut members = self.context.consensus.members();
        members.sort_by_key(|member| member.id);
        let peers = self.peers.lock();
        let view = |Member { id, addresses }| {
            let status = peers.get(&id).and_then(|peer| peer.status.clone());
            let answer = status.map_or_else(|| Err(NOT_ASKED.to_string()), |(_, report)| report);
            NodeView {
                id,
                slot: id.slot,
                http_address: addresses.http,
                voter: voters.contains(&id),
                leader: leader == Some(id),
                replaced: answer.is_err()
                    && peers
                        .iter()
                        .any(|(other, peer)| other.slot == id.slot && peer.report().is_some()),
                problem: answer.as_ref().err().cloned(),
                report: answer.ok(),
            }
        };
        members.into_iter().map(view).collect()
    }

    async fn request_status(&self, member: &Member, index_due: Option<u64>) -> Result<NodeSummary, String> {
        let previous = self
            .peers
            .lock()
            .get(&member.id)
            .and_then(|peer| peer.report().cloned());
        let lacked = previous.as_ref().and_then(|said| said.lacks_since);
        let peer = self.context.transport.member(member, Purpose::Control);
        let asked = Instant::now();
        let status = rpc::call(peer, REQUEST_TIMEOUT, |peer| async move {
            let request = wire::NodeStatusRequest { brief: false };
            self.space
                .poll(member.id, peer, request)
                .await
                .map(tonic::Response::new)
        })
        .await
        .inspect_err(|_| {
            self.context
                .placement
                .view
                .update(member.id, |known| known.unanswered_at = Some(asked))
        })?;
        let catches_up_since = catches_up_since(previous.as_ref(), &status);
        let reached = status.applied_index.min(status.flushed_index.unwrap_or(u64::MAX));
        let stuck_for = self
            .context
            .placement
            .view
            .update(member.id, |known| known.note_progress(reached, index_due));
        let is_bulk_blocked = status.bulk_blocked_term == self.context.consensus.term().max(1);
        let not_participating = match status.aside {
            Some(reason) if !reason.is_empty() => Some(reason),
            Some(_) if is_bulk_blocked => Some(
                "large packets do not pass between it and the leader: check the MTU of their links"
                    .to_string(),
            ),
            Some(_) => (stuck_for >= STUCK_AFTER).then(|| {
                format!(
                    "its log has not advanced for {} s: check its disk and its link",
                    stuck_for.as_secs()
                )
            }),
            None => index_due.is_none_or(|due| status.applied_index < due).then(|| {
                "it runs an older version and does not appear to follow the log; upgrade it".to_string()
            }),
        };
        Ok(NodeSummary {
            capacity_bytes: status.capacity_bytes,
            available_bytes: status.available_bytes,
            has_space: status.has_room,
            lost: Arc::new(status.lost.unwrap_or_default().into()),
            has_content_space: status.has_room || status.has_only_content_space,
            has_log_space: status.has_room || status.has_only_log_space,
            usable_bytes: if status.usable_bytes == 0 {
                status.capacity_bytes
            } else {
                status.usable_bytes
            },
            disks: status.disks.into_iter().map(DiskSummary::from).collect(),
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
            expiring_certificates: status.ending_certificates,
            slow_links: status.slow_links,
            bytes_missing: status.bytes_missing,
            recovery_seconds_to_go: status.recovery_seconds_to_go,
            version: status.version,
            outdated_settings: Some(status.outdated_settings).filter(|text| !text.is_empty()),
            not_participating,
            leader_priority: status.candidacy.map(|own| own.priority),
            majority_round_trip_us: status.candidacy.and_then(|own| own.majority_round_trip_us),
            slow_disk: status.candidacy.is_some_and(|own| own.slow_disk),
            profile: status.profile.map(Profile::from),
            catches_up_since,
            is_bulk_blocked,
            uptime_ms: status.uptime_ms,
            lacks_since: (status.chunks_missing > 0 && !status.misses_only_new)
                .then(|| lacked.unwrap_or_else(Instant::now)),
        })
    }
}
