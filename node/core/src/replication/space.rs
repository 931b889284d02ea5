//! Tracks the nodes' free disk space. The leader rejects writes with ENOSPC if fewer than f + 1 voters have space.
//!
//! Each node checks its own disk, for both chunks and the log. The leader also polls its peers. If its own disk is full while a
//! quorum has space, it transfers leadership, because it could not log writes that the others can store. A follower takes the
//! cluster's free space from the leader's report.
//!
//! Space reserved by fallocate(2) is not free: only writes to the reserved ranges may use it.
//!
//! A voter without a recent report counts as full, so with one of three nodes down and another full, writes fail with ENOSPC. This
//! applies only while a quorum is reachable; without one, calls wait instead (P6). During a leader's first seconds, voters that have
//! not reported yet count as having space.

mod demand;
mod quorum;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_proto::limits::{HELD_ASKED_MAX, QUEUE_BYTES_MAX};
use quorumfs_proto::{Command, InodeNumber, Member, NodeId, Operation, SessionId};
use quorumfs_wire as wire;
use tracing::{info, warn};

use self::quorum::{QuorumSpace, quorum_space};
use super::placement::Placement;
use super::recovery::Recovery;
use crate::disks::Disks;
use quorumfs_consensus::Consensus;
use quorumfs_metadata::MetadataStore;
use quorumfs_transport::{Peer, Purpose, Transport};

pub use self::demand::{Demand, Outlook, Waiter};

/// Interval at which the local disk is checked and peers are polled.
const CHECK_INTERVAL_MS: u64 = 500;
/// While the cluster is idle and every node has this much free space, a node is polled only when its report reaches this age. The
/// health monitor usually fetches a new report before then.
const IDLE_AVAILABLE_BYTES_MIN: u64 = 1 << 30;
const IDLE_REPORT_AGE_MAX: Duration = Duration::from_millis(2_500);
/// Time for which a report is valid, and for which a new leader waits for reports.
const REPLY_AGE_MS_MAX: u64 = 5_000;
/// Free space for data, above the reserve for deletes, below which a node is full.
const SPACE_BYTES_MIN: u64 = 4 << 20;
/// Headroom beyond the reserved space, for growth of the log and the metadata.
const OTHER_GROWTH_BYTES: u64 = 80 << 20;
/// The bytes that one client can send to stand-ins before the leader hears of them: its window of puts.
const UNADMITTED_BYTES_MAX: u64 = 32 << 20;
/// Free space above which a full node accepts data again. It exceeds [`SPACE_BYTES_MIN`], so that the state does not flap.
const RESUME_BYTES: u64 = 16 << 20;

/// Disk space of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeSpace {
    /// The value of this leader's `accepted_bytes` counter when it requested the report.
    accepted_before: u64,
    /// Size of the filesystem with the data directory.
    pub capacity_bytes: u64,
    /// Bytes available for data.
    pub available_bytes: u64,
    /// Whether the node accepts data and log entries.
    pub has_space: bool,
    /// Whether the node accepts the log entries of restores.
    pub has_metadata_reserve: bool,
}

impl NodeSpace {
    /// Whether the node can accept data and still keep `kept_free_bytes` free. `accepted_bytes` accounts for data written since the
    /// report.
    fn has_more_than(&self, kept_free_bytes: u64, accepted_bytes: u64) -> bool {
        let since = accepted_bytes.saturating_sub(self.accepted_before);
        // Allow one sixteenth for the storage overhead of chunks.
        let needed = kept_free_bytes + kept_free_bytes / 16 + since + OTHER_GROWTH_BYTES;
        self.has_space && (kept_free_bytes == 0 || self.available_bytes >= needed)
    }
}

/// A report of a leader.
#[derive(Debug)]
struct LeaderReport {
    leader: NodeId,
    at: Instant,
    is_full: bool,
    /// Empty if the leader runs an older version.
    available_bytes_of_all: Vec<u64>,
}

/// Tracks the free space of this node and the cluster.
pub struct SpaceMonitor {
    /// The writes that wait for space.
    pub demand: Demand,
    /// Bytes that only unprotected snapshots retain.
    reclaimable_bytes: AtomicU64,
    consensus: Consensus,
    content: Arc<Disks>,
    placement: Arc<Placement>,
    metadata: Arc<MetadataStore>,
    transport: Arc<Transport>,
    recovery: Arc<Recovery>,
    own: Mutex<NodeSpace>,
    /// Bytes of data that this node has accepted as leader since its start.
    accepted_bytes: AtomicU64,
    peers: Mutex<HashMap<NodeId, (Instant, NodeSpace)>>,
    /// When this node began to poll its peers as leader.
    leading_since: Mutex<Option<Instant>>,
    /// The last report of a leader, on a follower.
    leader_report: Mutex<Option<LeaderReport>>,
    /// Wakes an idle leader, so that it polls its peers.
    asked: tokio::sync::Notify,
}

impl SpaceMonitor {
    /// Creates the monitor and checks the disk of this node once.
    pub fn new(
        consensus: Consensus,
        content: Arc<Disks>,
        placement: Arc<Placement>,
        metadata: Arc<MetadataStore>,
        transport: Arc<Transport>,
        recovery: Arc<Recovery>,
    ) -> Arc<SpaceMonitor> {
        let own = Mutex::new(NodeSpace {
            accepted_before: 0,
            capacity_bytes: 0,
            available_bytes: 0,
            has_space: true,
            has_metadata_reserve: true,
        });
        let monitor = SpaceMonitor {
            demand: Demand::default(),
            reclaimable_bytes: AtomicU64::new(0),
            consensus,
            content,
            placement,
            metadata,
            transport,
            recovery,
            accepted_bytes: AtomicU64::new(0),
            own,
            peers: Mutex::new(HashMap::new()),
            leading_since: Mutex::new(None),
            leader_report: Mutex::new(None),
            asked: tokio::sync::Notify::new(),
        };
        monitor.check_own_disk();
        Arc::new(monitor)
    }

    /// Checks periodically; never returns.
    pub async fn run(self: Arc<Self>) {
        let mut before = None;
        loop {
            self.check_own_disk();
            let now = (self.metadata.position().index, self.own());
            let is_idle = before.replace(now) == Some(now)
                && self.available_bytes_of_all()[0]
                    >= IDLE_AVAILABLE_BYTES_MIN.saturating_add(self.reserved_bytes());
            let age_max = if is_idle {
                IDLE_REPORT_AGE_MAX
            } else {
                Duration::ZERO
            };
            if self.consensus.is_leader() {
                self.leading_since.lock().get_or_insert_with(Instant::now);
                self.ask_peers(age_max).await;
                self.transfer_leadership_if_full().await;
            } else {
                *self.leading_since.lock() = None;
                self.ask_leader(age_max).await;
            }
            self.peers.lock().retain(|_, (at, _)| is_fresh(*at));
            tokio::select! {
                biased;
                () = self.asked.notified(), if is_idle => before = None,
                () = tokio::time::sleep(Duration::from_millis(CHECK_INTERVAL_MS)) => {}
            }
        }
    }

    /// Records a peer's request for the free space. A follower sends such a request when its own space has changed, so an idle
    /// leader polls its peers in turn.
    pub fn note_asked(&self) {
        if self.consensus.is_leader() {
            self.asked.notify_one();
        }
    }

    /// Returns the disk space of this node.
    pub fn own(&self) -> NodeSpace {
        *self.own.lock()
    }

    /// Records that the disk of `node` refused a write: it counts as full until the next report.
    pub fn note_disk_full(&self, node: NodeId) {
        if node == self.consensus.id() {
            self.own.lock().has_space = false;
        } else if let Some((_, space)) = self.peers.lock().get_mut(&node) {
            space.has_space = false;
        }
    }

    /// Records that `bytes` of data are being written to the disks.
    pub fn accept(&self, bytes: u64) {
        self.accepted_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns `false` if a quorum is reachable but too few nodes have unreserved space.
    pub fn quorum_has_space(&self) -> bool {
        self.quorum_space_now(self.reserved_bytes()) != QuorumSpace::Full
    }

    /// Returns `false` if a quorum is reachable but too few nodes have space even for a restore.
    pub fn quorum_has_metadata_reserve(&self) -> bool {
        self.quorum_space_by(|space| space.has_metadata_reserve) != QuorumSpace::Full
    }

    /// Whether the write-back queues of all sessions would still fit after reserving another `reserved_bytes`.
    ///
    /// Every reporting voter must have the space, not just a quorum, so that the queues still fit if a node fails.
    pub fn has_space_for_write_back(&self, reserved_bytes: u64) -> bool {
        let sessions = self.metadata.view().map_or(0, |view| view.living_count());
        let kept_free_bytes = self.reserved_bytes() + sessions as u64 * QUEUE_BYTES_MAX;
        let kept_free_bytes = kept_free_bytes.saturating_add(reserved_bytes).min(u64::MAX / 2);
        let accepted_bytes = self.accepted_bytes.load(Ordering::Relaxed);
        let voter_sets = self.consensus.voter_sets();
        let mut reports = self.recent_reports().chain([(self.consensus.id(), self.own())]);
        reports.all(|(id, space)| {
            !voter_sets.contains(&id) || space.has_more_than(kept_free_bytes, accepted_bytes)
        })
    }

    /// Whether every voter has enough space for chunks to be stored before the leader has admitted them.
    pub fn is_plentiful(&self) -> bool {
        let sessions = self.metadata.view().map_or(0, |view| view.living_count());
        self.has_space_for_write_back(sessions as u64 * UNADMITTED_BYTES_MAX)
    }

    /// Returns `false` if a quorum is reachable but too few nodes have `bytes` free, counting reserved space as free.
    pub fn quorum_keeps_free(&self, bytes: u64) -> bool {
        let accepted_bytes = self.accepted_bytes.load(Ordering::Relaxed);
        let has_space = |space: &NodeSpace| {
            let since = accepted_bytes.saturating_sub(space.accepted_before);
            space.has_space && (bytes == 0 || space.available_bytes >= bytes + since)
        };
        self.quorum_space_by(has_space) != QuorumSpace::Full
    }

    /// Whether `session` belongs to the leader's background work.
    pub fn is_background(&self, session: SessionId) -> bool {
        self.metadata
            .view()
            .is_ok_and(|view| view.only_makes_content(session))
    }

    /// Returns the first deleted files that are kept for `session`, in ascending order.
    pub fn held_by(&self, session: SessionId) -> Vec<InodeNumber> {
        let view = self.metadata.view().ok();
        view.and_then(|view| {
            view.unlinked_held_by(session, InodeNumber(0), HELD_ASKED_MAX)
                .ok()
        })
        .unwrap_or_default()
    }

    /// Returns the bytes that `command` reserves at least, assuming that all space of its files lies within the reserved ranges.
    pub fn newly_reserved_bytes(&self, command: &Command) -> u64 {
        let occupied = |inode| Some(self.metadata.view().ok()?.attributes(inode).ok()?.allocated_bytes);
        let reserved = command.operations.iter().map(|operation| match operation {
            Operation::Allocate {
                inode,
                range,
                clears: false,
                ..
            } => range
                .length
                .saturating_sub(inode.number().and_then(occupied).unwrap_or(0)),
            _ => 0,
        });
        reserved.fold(0, u64::saturating_add)
    }

    /// Whether `command` is a reservation of `reserved_bytes` for which a quota has no room.
    pub fn exceeds_quota(&self, command: &Command, reserved_bytes: u64) -> bool {
        let Some(Operation::Allocate { inode, .. }) = command.operations.first() else {
            return false;
        };
        let quotas = inode
            .number()
            .and_then(|inode| self.metadata.view().ok()?.quotas(inode).ok());
        quotas.iter().flatten().any(|quota| {
            quota
                .limits
                .bytes
                .is_some_and(|limit| reserved_bytes > limit.saturating_sub(quota.used.bytes))
        })
    }

    /// Whether all `written` file ranges were reserved with `fallocate`, and the disks are not physically full.
    pub fn has_reserved(&self, written: &[(InodeNumber, Range<u64>)]) -> bool {
        let Ok(view) = self.metadata.view() else {
            return false;
        };
        let is_set_aside = |(inode, range): &(InodeNumber, Range<u64>)| {
            let found = view.is_reserved(*inode, range.clone());
            matches!(found, Ok(true))
        };
        !written.is_empty()
            && written.iter().all(is_set_aside)
            && self.quorum_space_now(0) != QuorumSpace::Full
    }

    /// Returns the number of bytes that `fallocate` has reserved on each node.
    fn reserved_bytes(&self) -> u64 {
        // The error can be ignored, because corrupt metadata stops the node.
        let bytes = self.metadata.view().map_or(0, |view| view.reserved_bytes());
        if bytes == 0 {
            return 0;
        }
        let (nodes, copies) = self.nodes_and_replicas();
        (u128::from(bytes) * u128::from(copies) / u128::from(nodes)) as u64
    }

    fn nodes_and_replicas(&self) -> (u64, u64) {
        let snapshot = self.placement.snapshot();
        snapshot.newest().map_or((1, 1), |layout| {
            (layout.nodes().len() as u64, layout.copies() as u64)
        })
    }

    /// Evaluates the reports, treating `kept_free_bytes` on each node as unavailable.
    fn quorum_space_now(&self, kept_free_bytes: u64) -> QuorumSpace {
        let accepted_bytes = self.accepted_bytes.load(Ordering::Relaxed);
        self.quorum_space_by(|space| space.has_more_than(kept_free_bytes, accepted_bytes))
    }

    fn quorum_space_by(&self, has_space: impl Fn(&NodeSpace) -> bool) -> QuorumSpace {
        if !self.consensus.is_leader() {
            let leader = self.consensus.leader().map(|member| member.id);
            let report = self.leader_report.lock();
            return match report
                .as_ref()
                .filter(|report| Some(report.leader) == leader && is_fresh(report.at))
            {
                Some(report) if report.is_full => QuorumSpace::Full,
                _ => QuorumSpace::Unknown,
            };
        }
        let voter_sets = self.consensus.voter_sets();
        let mut reports: BTreeMap<NodeId, bool> = self
            .recent_reports()
            .map(|(id, space)| (id, has_space(&space)))
            .collect();
        reports.insert(self.consensus.id(), has_space(&self.own()));
        if self.leading_since.lock().is_none_or(is_fresh) {
            for voter in voter_sets.iter() {
                reports.entry(*voter).or_insert(true);
            }
        }
        quorum_space(&voter_sets, &reports)
    }

    /// Returns the reports of other nodes that have not expired.
    fn recent_reports(&self) -> impl Iterator<Item = (NodeId, NodeSpace)> {
        let peers = self.peers.lock();
        let fresh = peers.iter().filter(|(_, (at, _))| is_fresh(*at));
        let fresh: Vec<(NodeId, NodeSpace)> = fresh.map(|(id, (_, space))| (*id, *space)).collect();
        fresh.into_iter()
    }

    /// Returns the cluster's usable capacity and free space, in bytes. Free space is that of the fullest node, times the number of
    /// nodes, divided by the number of replicas. Capacity is the free space plus the space that the cluster uses, and excludes
    /// unrelated files on the same disks.
    pub fn cluster_bytes(&self) -> (u64, u64) {
        self.bytes_of_emptiest(usize::MAX)
    }

    /// Like [`SpaceMonitor::cluster_bytes`], but for the majority with the most free space, which is all that writes need.
    pub fn quorum_bytes(&self) -> (u64, u64) {
        self.bytes_of_emptiest(self.nodes_and_replicas().0 as usize / 2 + 1)
    }

    /// Like [`SpaceMonitor::cluster_bytes`], but counts the space of unprotected snapshots as free, because writes can have it.
    pub fn usable_bytes(&self) -> (u64, u64) {
        let (capacity_bytes, free_bytes) = self.cluster_bytes();
        (
            capacity_bytes,
            capacity_bytes.min(free_bytes + self.reclaimable_bytes.load(Ordering::Relaxed)),
        )
    }

    /// Records how many bytes only unprotected snapshots retain.
    pub fn set_reclaimable(&self, bytes: u64) {
        self.reclaimable_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns a number that grows by the space that is freed, even if writes take that space immediately.
    pub fn supplied_bytes(&self) -> u64 {
        let reserved_bytes = self.metadata.view().map_or(0, |view| view.reserved_bytes());
        self.quorum_bytes()
            .1
            .saturating_add(reserved_bytes)
            .saturating_add(self.own().accepted_before)
    }

    /// Returns the available bytes of each node that reports to the leader, in ascending order. Without a leader, the list has at
    /// least this node.
    pub fn available_bytes_of_all(&self) -> Vec<u64> {
        if !self.consensus.is_leader()
            && let Some(report) = &*self.leader_report.lock()
            && is_fresh(report.at)
            && !report.available_bytes_of_all.is_empty()
        {
            return report.available_bytes_of_all.clone();
        }
        let spaces = self.recent_reports().map(|(_, space)| space).chain([self.own()]);
        let mut all = Vec::from_iter(spaces.map(|space| space.available_bytes));
        all.sort_unstable();
        all
    }

    fn bytes_of_emptiest(&self, count: usize) -> (u64, u64) {
        let (nodes, copies) = self.nodes_and_replicas();
        let of_cluster = |bytes: u64| (u128::from(bytes) * u128::from(nodes) / u128::from(copies)) as u64;
        let all = self.available_bytes_of_all();
        let available = all[all.len().saturating_sub(count)];
        // Chunks that this node has yet to fetch already use space on its peers.
        let used = self.content.counts().1 + self.recovery.missing_bytes();
        let free = available.saturating_sub(self.reserved_bytes());
        (of_cluster(used) + of_cluster(available), of_cluster(free))
    }

    fn check_own_disk(&self) {
        let accepted_before = self.accepted_bytes.load(Ordering::Relaxed);
        match self.content.space() {
            Ok(space) => {
                let mut own = self.own.lock();
                let needed = if own.has_space {
                    SPACE_BYTES_MIN
                } else {
                    RESUME_BYTES
                };
                let has_space = space.space_bytes >= needed && self.consensus.has_room();
                if own.has_space && !has_space {
                    warn!(
                        available_bytes = space.space_bytes,
                        "the disk is full; only changes that free space are accepted"
                    );
                } else if !own.has_space && has_space {
                    info!(
                        available_bytes = space.space_bytes,
                        "the disk has free space again"
                    );
                }
                *own = NodeSpace {
                    accepted_before,
                    capacity_bytes: space.capacity_bytes,
                    available_bytes: space.space_bytes,
                    has_space,
                    has_metadata_reserve: self.consensus.has_metadata_reserve(),
                };
            }
            Err(error) => warn!(%error, "cannot determine the free disk space"),
        }
    }

    async fn transfer_leadership_if_full(&self) {
        if self.own().has_space || self.quorum_space_now(0) != QuorumSpace::Available {
            return;
        }
        let voter_sets = self.consensus.voter_sets();
        let mut with_space: Vec<(NodeId, NodeSpace)> = self
            .recent_reports()
            .filter(|(id, space)| space.has_space && voter_sets.contains(id))
            .collect();
        with_space.sort_by_key(|(_, space)| std::cmp::Reverse(space.available_bytes));
        if with_space.is_empty() {
            return;
        }
        match self
            .consensus
            .transfer_to_any(with_space.into_iter().map(|(id, _)| id))
            .await
        {
            Ok(to) => info!(
                to = to.slot,
                "the disk of this node is full; transferring leadership"
            ),
            Err(error) => {
                warn!(%error, "the disk of this node is full, but leadership cannot be transferred; trying again")
            }
        }
    }

    /// Polls the peers that are full or whose reports are at least `age_max` old.
    async fn ask_peers(&self, age_max: Duration) {
        let has_report = |id| {
            self.peers
                .lock()
                .get(&id)
                .is_some_and(|(at, space)| space.has_space && at.elapsed() < age_max)
        };
        let mut members = self.consensus.members();
        members.retain(|member| member.id != self.consensus.id() && !has_report(member.id));
        futures::future::join_all(members.into_iter().map(|member| self.ask(member))).await;
    }

    async fn ask_leader(&self, age_max: Duration) {
        let has_report = |id| {
            let report = self.leader_report.lock();
            report
                .as_ref()
                .is_some_and(|report| report.leader == id && !report.is_full && report.at.elapsed() < age_max)
        };
        if let Some(leader) = self.consensus.leader().filter(|leader| !has_report(leader.id)) {
            self.ask(leader).await;
        }
    }

    async fn ask(&self, member: Member) {
        if let Ok(peer) = self.transport.peer(&member, Purpose::Control) {
            let status = self.poll(member.id, peer, wire::NodeStatusRequest { brief: true });
            // The health monitor reports peers that are down.
            let _ = tokio::time::timeout(Duration::from_millis(CHECK_INTERVAL_MS), status).await;
        }
    }

    /// Requests the status of `node` through `peer`, and records what it says about free space.
    pub async fn poll(
        &self,
        node: NodeId,
        mut peer: Peer,
        request: wire::NodeStatusRequest,
    ) -> Result<wire::NodeStatusResponse, tonic::Status> {
        let accepted_before = self.accepted_bytes.load(Ordering::Relaxed);
        // Polls may overlap, and an older report must not replace a newer one.
        let at = Instant::now();
        let status = peer.node_status(request).await?.into_inner();
        if node == self.consensus.id() {
            return Ok(status);
        }
        if self.consensus.is_leader() {
            let space = NodeSpace {
                accepted_before,
                capacity_bytes: status.capacity_bytes,
                available_bytes: status.available_bytes,
                has_space: status.has_room,
                has_metadata_reserve: status.has_metadata_reserve,
            };
            let mut peers = self.peers.lock();
            if peers.get(&node).is_none_or(|(known, _)| *known <= at) {
                peers.insert(node, (at, space));
            }
        } else if self.consensus.leader().is_some_and(|leader| leader.id == node) {
            let mut report = self.leader_report.lock();
            report.take_if(|known| known.at <= at);
            report.get_or_insert(LeaderReport {
                leader: node,
                at,
                is_full: status.cluster_full,
                available_bytes_of_all: status.available_bytes_of_all.clone(),
            });
        }
        Ok(status)
    }
}

fn is_fresh(at: Instant) -> bool {
    at.elapsed() < Duration::from_millis(REPLY_AGE_MS_MAX)
}
