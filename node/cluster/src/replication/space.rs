//! Tracks the nodes' free disk space. The leader rejects writes with ENOSPC if too few nodes have space for
//! the log or for the data.
//!
//! Each node checks its own disks. The leader also polls its peers. If it is full itself while enough others
//! have space, it transfers leadership, because it could not log writes that the others can store. A follower
//! learns from the leader whether the cluster is full, and computes the free space from the reports that the
//! health monitor fetches.
//!
//! Space reserved by fallocate(2) is not free: only writes to the reserved ranges may use it.
//!
//! A node without a recent report counts as full, so with one of three nodes down and another full, writes
//! fail with ENOSPC. This applies only while a quorum is reachable; without one, calls wait instead (P6).
//! During a leader's first seconds, nodes that have not reported yet count as having space.

mod demand;
mod history;
mod samples;

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_api::status::ClusterSpace;
use quorumfs_proto::command::FileRange;
use quorumfs_proto::limits::QUEUE_BYTES_MAX;
use quorumfs_proto::{Command, InodeNumber, Member, NodeId, Operation};
use quorumfs_runtime::{Step, StepResult};
use quorumfs_wire as wire;
use tokio::sync::watch;
use tracing::{info, warn};

use super::context::Context;
use super::placement::PlacementSnapshot;
use super::recovery::Recovery;
use super::report::decode_disk;
use super::view::Observed;
use quorumfs_blocks::disk::DiskSpace;
use quorumfs_blocks::disk::reserve::Reserve;
use quorumfs_consensus::transport::{Peer, Purpose};
use quorumfs_content::ContentOptions;
use quorumfs_metadata::{StorageFault, View};
use quorumfs_node_storage::{DiskState, DiskStatus};
use quorumfs_planner::reports::{ExpectedSpace, NodeSpace, QuorumSpace, Reports};
use quorumfs_planner::space::{Claims, SpaceView};
use quorumfs_planner::spread::Spread;
use quorumfs_planner::thresholds::{AMPLE_BYTES, FULL_BYTES, RESUME_BYTES, spare_bytes};

pub use self::demand::{Demand, Outlook, Waiter};
use self::history::HistoryLimit;
use self::samples::{Sample, Samples};

/// Interval at which the local disk is checked and peers are polled.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval while nothing changes. Other programs can fill the disk at any time.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// While the cluster is idle and every holder has ample space, a node is polled only when its report reaches
/// this age. The health monitor usually fetches a new report before then.
const IDLE_REPORT_AGE_MAX: Duration = Duration::from_millis(3_800);
/// Time for which a report is valid, and for which a new leader waits for reports.
const REPLY_AGE_MAX: Duration = Duration::from_secs(5);
/// Time for which a report is valid on a follower, unless a later request fails. Large clusters exchange
/// reports less often.
const FOLLOWER_REPORT_AGE_MAX: Duration = Duration::from_secs(30);
/// Time after which unchanged reports are evaluated again, because they expire and the layout changes.
const EVALUATION_AGE_MAX: Duration = Duration::from_millis(100);
/// The bytes that one client can send to relays before the leader hears of them: its window of puts.
const UNADMITTED_BYTES_MAX: u64 = 32 << 20;

/// Tracks the free space of this node and the cluster.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct SpaceMonitor {
    context: Arc<Context>,
    /// The writes that wait for space.
    pub demand: Demand,
    /// Bytes that only unprotected snapshots retain.
    reclaimable_bytes: AtomicU64,
    history_limit: HistoryLimit,
    recovery: Arc<Recovery>,
    own: Mutex<NodeSpace>,
    /// No other lock is taken under this one.
    samples: Mutex<Samples>,
    /// Bytes of data that this node has accepted as leader since its start.
    accepted_bytes: AtomicU64,
    /// Bytes of the reservations that this node has admitted as leader, and that are not decided yet. It is
    /// locked before `evaluation`.
    reserving_bytes: Mutex<u64>,
    /// The last evaluation of `own` and the peers' reports. It is locked before them, and cleared after they
    /// change.
    evaluation: Mutex<Option<(Instant, Arc<SpaceView>)>>,
    /// The summary of the layout, and the placement from which it was made.
    spread: Mutex<Option<(Arc<PlacementSnapshot>, Arc<Spread>)>>,
    /// When this node began to poll its peers as leader.
    leading_since: Mutex<Option<Instant>>,
    /// Counts the requests of peers to this leader. They wake it if it is idle, so that it polls its peers.
    asked: watch::Sender<u64>,
}

impl SpaceMonitor {
    /// Measures this node's disks, and starts to follow the space of all members.
    pub fn start(context: &Arc<Context>, recovery: &Arc<Recovery>) -> Arc<SpaceMonitor> {
        let own = Mutex::new(NodeSpace {
            has_content_space: true,
            has_log_space: true,
            has_metadata_reserve: true,
            ..NodeSpace::default()
        });
        let monitor = Arc::new(SpaceMonitor {
            context: context.clone(),
            demand: Demand::default(),
            reclaimable_bytes: AtomicU64::new(0),
            history_limit: HistoryLimit::default(),
            recovery: recovery.clone(),
            accepted_bytes: AtomicU64::new(0),
            reserving_bytes: Mutex::new(0),
            own,
            samples: Mutex::default(),
            evaluation: Mutex::new(None),
            spread: Mutex::new(None),
            leading_since: Mutex::new(None),
            asked: watch::Sender::new(0),
        });
        monitor.check_own_disk();
        context
            .tasks
            .worker("space", &monitor)
            .now_and_every(IDLE_INTERVAL)
            .on(|monitor| monitor.context.consensus.next_applied())
            .on_change(|monitor| monitor.asked.subscribe())
            .on_change(|monitor| monitor.context.content.generation())
            .start_with_state(Self::check);
        monitor
    }

    /// Measures the local disks, and polls the peers or the leader.
    async fn check(self: Arc<Self>, before: &mut Option<(u64, NodeSpace, u64)>) -> StepResult {
        self.check_own_disk();
        if self.quorum_has_metadata_reserve() {
            self.history_limit.lift();
        }
        let sample = self.sample();
        self.samples.lock().push(sample);
        let now = (
            self.context.metadata.position().index,
            self.own(),
            *self.asked.borrow(),
        );
        let is_idle = before.replace(now) == Some(now)
            && self
                .view()
                .present
                .holders_keep_free(AMPLE_BYTES, self.reserved_bytes(), 0);
        let age_max = if is_idle {
            IDLE_REPORT_AGE_MAX
        } else {
            Duration::ZERO
        };
        if self.context.consensus.is_leader() {
            self.leading_since.lock().get_or_insert_with(Instant::now);
            self.ask_peers(age_max, CHECK_INTERVAL).await;
            self.transfer_leadership_if_full().await;
        } else {
            *self.leading_since.lock() = None;
            self.ask_leader(age_max).await;
        }
        Ok(if is_idle {
            Step::Idle
        } else {
            Step::Rest(CHECK_INTERVAL)
        })
    }

    /// Records a peer's request for the free space. A follower sends such a request when its own space has
    /// changed, so an idle leader polls its peers in turn.
    pub fn note_asked(&self) {
        if self.context.consensus.is_leader() {
            self.asked.send_modify(|count| *count += 1);
        }
    }

    /// Returns the disk space of this node.
    pub fn own(&self) -> NodeSpace {
        *self.own.lock()
    }

    /// Like [`Self::own`], but counts the chunks that were stored since the last check. A leader deducts from
    /// a report only the data that it has accepted since its request.
    pub fn report(&self) -> NodeSpace {
        let content = &self.context.content;
        let available_bytes = content.known_space().space_bytes;
        NodeSpace {
            available_bytes,
            added_available_bytes: available_bytes.saturating_sub(content.home_free_bytes()),
            stored_bytes: content.counts().1,
            bytes_to_fetch: self.recovery.bytes_to_fetch(),
            ..self.own()
        }
    }

    /// Returns how much file data this node's disks could hold if they were empty.
    pub fn own_usable_bytes(&self) -> u64 {
        let active = self
            .context
            .content
            .list()
            .into_iter()
            .filter(takes_data_once_open);
        let reserve_bytes: u64 = active.map(|disk| reserve_of(disk.capacity_bytes)).sum();
        let kept_bytes = reserve_bytes + self.context.consensus.empty_log_bytes();
        self.own()
            .once_open()
            .capacity_bytes
            .saturating_sub(kept_bytes)
            .max(FULL_BYTES)
    }

    /// Records that the disk of `node` refused a write: it counts as full until the next report.
    pub fn note_disk_full(&self, node: NodeId) {
        if node == self.context.consensus.id() {
            self.own.lock().has_content_space = false;
        } else {
            self.context.placement.view.update(node, |known| {
                if let Some((_, space)) = &mut known.space {
                    space.has_content_space = false;
                }
            });
        }
        *self.evaluation.lock() = None;
    }

    /// Records that `bytes` of data are being written to the disks.
    pub fn accept(&self, bytes: u64) {
        self.accepted_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns `false` if a quorum is reachable but too few nodes have unreserved space.
    pub fn quorum_has_space(&self) -> bool {
        self.quorum_has_space_for(0)
    }

    /// Like [`Self::quorum_has_space`], after another `bytes` of file data.
    pub fn quorum_has_space_for(&self, bytes: u64) -> bool {
        self.quorum_space_now(self.reserved_bytes().saturating_add(bytes)) != QuorumSpace::Full
    }

    /// Whether a write whose data travels in the log fits, and leaves `bytes` free, once the disks are open.
    pub fn quorum_takes_inline_data(&self, bytes: u64) -> bool {
        self.decide(|reports| reports.for_inline_data(bytes, self.reserved_bytes(), self.accepted_bytes()))
            != QuorumSpace::Full
    }

    /// Returns `false` if a quorum is reachable but too few nodes have space even for a restore.
    pub fn quorum_has_metadata_reserve(&self) -> bool {
        self.decide(|reports| reports.for_log(|space| space.has_metadata_reserve)) != QuorumSpace::Full
    }

    /// Whether deletions must wait, because what snapshots would keep of them no longer fits the reserve.
    pub fn is_history_full(&self) -> bool {
        let view = self.context.view();
        view.snapshots().next().is_some()
            && !self.quorum_has_metadata_reserve()
            && view
                .history_rows()
                .is_ok_and(|rows| self.history_limit.is_exceeded(rows))
    }

    /// Whether the disk of any reporting member is full.
    pub fn is_any_full(&self) -> bool {
        self.view().present.nodes.values().any(|space| !space.has_space())
    }

    /// Whether the write-back queues of all sessions would still fit after reserving another
    /// `reserved_bytes`.
    ///
    /// Every reporting holder and witness must have the space, not just a quorum, so that the queues still
    /// fit if a node fails.
    pub fn has_space_for_write_back(&self, reserved_bytes: u64) -> bool {
        let reports = &self.view().present;
        let queue_bytes = self.sessions() * QUEUE_BYTES_MAX;
        let reserved_bytes = self.reserved_bytes().saturating_add(reserved_bytes);
        reports.holders_keep_free(queue_bytes, reserved_bytes, self.accepted_bytes())
            && reports.witnesses_keep_free(queue_bytes, self.accepted_bytes())
            && reports.logs_keep_free(queue_bytes)
    }

    /// Whether every node that receives chunks has enough space to store them before the leader has admitted
    /// them.
    pub fn is_plentiful(&self) -> bool {
        let reports = &self.view().present;
        let bytes = self.sessions() * (QUEUE_BYTES_MAX + UNADMITTED_BYTES_MAX);
        reports.holders_keep_free(bytes, self.reserved_bytes(), self.accepted_bytes())
            && (!reports.forecast.needs_witness || reports.witnesses_keep_free(bytes, self.accepted_bytes()))
    }

    /// Returns `false` if a quorum is reachable but too few nodes have `bytes` free, counting reserved space
    /// as free.
    pub fn quorum_keeps_free(&self, bytes: u64) -> bool {
        self.decide(|reports| reports.keeping_free(bytes, self.accepted_bytes())) != QuorumSpace::Full
    }

    /// Whether the space of some reporting member is about to grow by a disk.
    pub fn awaits_disk(&self) -> bool {
        self.view().present.nodes.values().any(|space| space.awaits_disk)
    }

    /// Whether some reporting member is about to make space for its log on its full home disk.
    pub fn awaits_relief(&self) -> bool {
        let view = self.view();
        let mut nodes = view.present.nodes.values();
        nodes.any(|space| !space.has_log_space && space.can_relieve_home)
    }

    /// Returns why writes fail with ENOSPC or wait for a disk, if they do.
    pub fn why_full(&self) -> Option<&'static str> {
        (!self.quorum_has_space()).then(|| {
            let present = &self.view().present;
            if self.awaits_disk() {
                "writes wait for the disks that are still opening, because the others have no space"
            } else if self.judge(SpaceView::is_short) {
                "the disks of too many nodes are full: no quorum has free space"
            } else if present.forecast.needs_witness {
                "a data node is unreachable, and the witness that stores new data in its place is full: \
                 start that node, or give the witness more space"
            } else if present.lacks_log_space() && present.forecast.data_bytes >= AMPLE_BYTES {
                "the disks with the log and the metadata of too many voters are full: free space beside their data directories"
            } else {
                "the disks of too many nodes are full while other nodes or disks are absent: bring those back, or give them up with \
                 `quorumfs members remove` or `quorumfs disk forget`"
            }
        })
    }

    /// Returns the bytes of file data that `fallocate` has reserved.
    fn reserved_bytes(&self) -> u64 {
        self.context.view().reserved_bytes()
    }

    fn sessions(&self) -> u64 {
        self.context.view().living_count() as u64
    }

    fn accepted_bytes(&self) -> u64 {
        self.accepted_bytes.load(Ordering::Relaxed)
    }

    /// Evaluates the reports, treating `reserved_bytes` of the cluster's space as unavailable.
    fn quorum_space_now(&self, reserved_bytes: u64) -> QuorumSpace {
        self.decide(|reports| reports.beyond_reserved(reserved_bytes, self.accepted_bytes()))
    }

    fn decide(&self, as_leader: impl FnOnce(&Reports) -> QuorumSpace) -> QuorumSpace {
        if self.context.consensus.is_leader() {
            return as_leader(&self.view().present);
        }
        let says_full = |known: &Observed| {
            (known.is_cluster_full && known.has_report(REPLY_AGE_MAX)).then_some(QuorumSpace::Full)
        };
        let leader = self.context.consensus.leader();
        let said = leader.and_then(|leader| self.context.placement.view.get(leader.id, says_full));
        said.unwrap_or(QuorumSpace::Unknown)
    }

    /// Evaluates the reports, including this node's.
    fn view(&self) -> Arc<SpaceView> {
        let is_leader = self.context.consensus.is_leader();
        let is_new_leader = is_leader && self.leading_since.lock().is_none_or(is_fresh);
        let mut evaluation = self.evaluation.lock();
        // A new leader must not decide on what it concluded as a follower.
        if let Some((at, reports)) = &*evaluation
            && at.elapsed() < EVALUATION_AGE_MAX
            && reports.present.is_new_leader == is_new_leader
        {
            return Arc::clone(reports);
        }
        let quorum = self.context.placement.quorum();
        let mut nodes = BTreeMap::from([(self.context.consensus.id(), self.own())]);
        let mut last_known = BTreeMap::from([(self.context.consensus.id().slot, self.own())]);
        let placement = self.context.placement.snapshot();
        let reported = self.context.placement.view.collect(|known| {
            let (at, space) = known.space?;
            // A leader lets reports expire, so that a brief interruption fails no write.
            let is_current = if is_leader {
                is_fresh(at)
            } else {
                at.elapsed() < FOLLOWER_REPORT_AGE_MAX && !known.has_failed_since(at)
            };
            Some((space, is_current))
        });
        for (id, (space, is_current)) in reported {
            if quorum.members.contains(&id) && !placement.is_replaced(id) {
                last_known.insert(id.slot, space);
                nodes.extend(is_current.then_some((id, space)));
            }
        }
        let reports = Arc::new(SpaceView::new(
            Reports::new(quorum, self.spread(), nodes, is_new_leader),
            &last_known,
        ));
        *evaluation = Some((Instant::now(), Arc::clone(&reports)));
        reports
    }

    /// Returns the summary of the current layout.
    pub fn spread(&self) -> Arc<Spread> {
        let snapshot = self.context.placement.snapshot();
        let mut known = self.spread.lock();
        known.take_if(|(of, _)| !Arc::ptr_eq(of, &snapshot));
        let (_, spread) = known.get_or_insert_with(|| {
            let spread = snapshot.newest().map(|layout| match layout.table() {
                Some(table) => Spread::of_groups(&table.groups),
                None => Spread::hashed(layout.nodes().iter().map(|node| node.slot), layout.copies()),
            });
            (snapshot, Arc::new(spread.unwrap_or_default()))
        });
        Arc::clone(spread)
    }

    fn check_own_disk(&self) {
        let accepted_before = self.accepted_bytes();
        let logged_bytes = self.context.consensus.kept_by_log_bytes();
        self.context.content.note_data_in_log(logged_bytes);
        let space = match self.context.content.space() {
            Ok(space) => space,
            Err(error) => {
                warn!(%error, "cannot determine the free disk space");
                return;
            }
        };
        let before = self.own();
        let measured = self.report();
        let available_bytes = measured.available_bytes;
        let needed = |had_space| if had_space { FULL_BYTES } else { RESUME_BYTES };
        let disks = self.context.content.list();
        // Inline data must leave the log for the home store, however much space the other disks have.
        let may_have_other_space = measured.added_available_bytes >= RESUME_BYTES
            || disks
                .iter()
                .any(|disk| !disk.is_home && disk.state == DiskState::Opening);
        let is_only_home_full = may_have_other_space
            && disks
                .iter()
                .any(|disk| disk.is_home && disk.free_bytes < needed(before.has_log_space));
        let added = disks
            .iter()
            .filter(|disk| !disk.is_home && disk.state == DiskState::Active);
        let spare_bytes = spare_bytes(
            measured.added_available_bytes,
            added.map(|disk| disk.capacity_bytes).sum(),
        );
        self.context
            .consensus
            .set_other_spare_bytes(spare_bytes.saturating_sub_unsigned(self.reserved_bytes()));
        let now = NodeSpace {
            accepted_before,
            capacity_bytes: space.capacity_bytes,
            has_content_space: available_bytes >= needed(before.once_open().has_content_space),
            has_log_space: self.context.consensus.has_room() && !is_only_home_full,
            has_metadata_reserve: self.context.consensus.has_metadata_reserve(),
            has_lost_disk: omits_disk(space.capacity_bytes, &disks),
            awaits_disk: awaits_disk(space.capacity_bytes, &disks),
            expected: expected_space(space.capacity_bytes, &disks),
            can_relieve_home: can_relieve_home(&disks),
            ..measured
        };
        let had_space = before.once_open().has_space();
        let has_space = now.once_open().has_space();
        if had_space && !has_space {
            warn!(
                available_bytes,
                "the disk is full; only changes that free space are accepted"
            );
        } else if !had_space && has_space {
            info!(available_bytes, "the disk has free space again");
        }
        *self.own.lock() = now;
        *self.evaluation.lock() = None;
    }

    async fn transfer_leadership_if_full(&self) {
        let own = self.own();
        if own.has_space() || self.quorum_space_now(0) != QuorumSpace::Available {
            return;
        }
        let better = self.view().present.better_leaders(&own);
        if better.is_empty() {
            return;
        }
        let state = if own.awaits_disk { "opening" } else { "full" };
        match self.context.consensus.transfer_to_any(better).await {
            Ok(to) => info!(
                to = to.slot,
                "the disk of this node is {state}; transferring leadership"
            ),
            Err(error) => {
                warn!(%error, "the disk of this node is {state}, but leadership cannot be transferred; trying again")
            }
        }
    }

    /// Polls all peers, and returns the highest feature level that all members support; `None` if one does
    /// not respond. An earlier report does not count, because its node may have been downgraded since.
    pub async fn common_feature_level(&self) -> Option<u32> {
        let began = Instant::now();
        self.ask_peers(Duration::ZERO, 2 * CHECK_INTERVAL).await;
        self.context
            .others()
            .iter()
            .try_fold(quorumfs_proto::level::NEWEST, |level, member| {
                self.context.placement.view.get(member.id, |known| {
                    (known.space?.0 >= began).then_some(level.min(known.feature_level))
                })
            })
    }

    /// Polls the peers that are full or whose reports are at least `age_max` old.
    async fn ask_peers(&self, age_max: Duration, patience: Duration) {
        let has_report = |id| {
            let reported = self.context.placement.view.get(id, |known| known.space);
            reported.is_some_and(|(at, space)| space.has_space() && at.elapsed() < age_max)
        };
        let mut members = self.context.others();
        members.retain(|member| !has_report(member.id));
        futures::future::join_all(members.into_iter().map(|member| self.ask(member, patience))).await;
    }

    async fn ask_leader(&self, age_max: Duration) {
        let Some(leader) = self.context.consensus.leader() else {
            return;
        };
        let is_settled = |known: &Observed| Some(!known.is_cluster_full && known.has_report(age_max));
        if self.context.placement.view.get(leader.id, is_settled) != Some(true) {
            self.ask(leader, CHECK_INTERVAL).await;
        }
    }

    async fn ask(&self, member: Member, patience: Duration) {
        if let Ok(peer) = self.context.transport.member(&member, Purpose::Control) {
            let status = self.poll(member.id, peer, wire::NodeStatusRequest { brief: true });
            // The health monitor reports peers that are down.
            let _ = tokio::time::timeout(patience, status).await;
        }
    }

    /// Requests the status of `node` through `peer`, and records and returns what it says about free space.
    pub async fn poll(
        &self,
        node: NodeId,
        mut peer: Peer,
        request: wire::NodeStatusRequest,
    ) -> Result<(wire::NodeStatusResponse, NodeSpace), tonic::Status> {
        let accepted_before = self.accepted_bytes();
        // Polls may overlap, and an older report must not replace a newer one.
        let at = Instant::now();
        let status = peer.node_status(request).await?.into_inner();
        let disks = Vec::from_iter(status.disks.iter().map(decode_disk));
        let space = NodeSpace {
            accepted_before,
            capacity_bytes: status.capacity_bytes,
            available_bytes: status.available_bytes,
            added_available_bytes: status.added_available_bytes,
            stored_bytes: status.chunk_bytes_held,
            bytes_to_fetch: status.bytes_to_fetch,
            has_content_space: status.has_room || status.has_only_content_space,
            has_log_space: status.has_room || status.has_only_log_space,
            has_metadata_reserve: status.has_metadata_reserve,
            has_lost_disk: omits_disk(status.capacity_bytes, &disks),
            awaits_disk: awaits_disk(status.capacity_bytes, &disks),
            expected: expected_space(status.capacity_bytes, &disks),
            can_relieve_home: can_relieve_home(&disks),
        };
        if node == self.context.consensus.id() {
            return Ok((status, space));
        }
        self.context.placement.view.update(node, |known| {
            if known.space.is_none_or(|(other, _)| other <= at) {
                known.space = Some((at, space));
                known.feature_level = status.feature_level;
                known.is_cluster_full = status.cluster_full;
            }
        });
        *self.evaluation.lock() = None;
        Ok((status, space))
    }

    /// Returns the bytes that `command` reserves at least.
    pub fn newly_reserved_bytes(&self, command: &Command) -> u64 {
        let holes = |inode, range: &FileRange, extends| {
            let bytes = range.offset..range.end().ok()?;
            self.context.view().bytes_to_allocate(inode, bytes, extends).ok()
        };
        let reserved = command.operations.iter().map(|operation| match operation {
            Operation::Allocate {
                inode,
                range,
                clears: false,
                extends,
                ..
            } => inode
                .number()
                .and_then(|inode| holes(inode, range, *extends))
                .unwrap_or(range.length),
            _ => 0,
        });
        reserved.fold(0, u64::saturating_add)
    }

    /// Admits a reservation of `bytes` if it also fits beside the reservations that are not applied yet, and
    /// the data that is not reported yet. Both may be counted twice, so a refusal only means that it is too
    /// early to tell. The caller keeps the result until its command is decided.
    pub fn begin_reservation(&self, bytes: u64) -> Option<impl Drop + Send + '_> {
        let mut reserving_bytes = self.reserving_bytes.lock();
        let reports = &self.view().present;
        let available_bytes = reports
            .forecast
            .available_bytes(self.reserved_bytes() + *reserving_bytes);
        let unreported_bytes = reports.unreported_bytes(self.accepted_bytes());
        (bytes <= available_bytes.saturating_sub(unreported_bytes)).then(|| {
            *reserving_bytes += bytes;
            DropGuard::new((), move |()| *self.reserving_bytes.lock() -= bytes)
        })
    }

    /// Whether `command` is a reservation of `reserved_bytes` for which a quota has no room.
    pub fn exceeds_quota(&self, command: &Command, reserved_bytes: u64) -> bool {
        let Some(Operation::Allocate { inode, .. }) = command.operations.first() else {
            return false;
        };
        let quotas = inode
            .number()
            .and_then(|inode| self.context.view().quotas(inode).ok());
        quotas.iter().flatten().any(|quota| {
            quota
                .limits
                .bytes
                .is_some_and(|limit| reserved_bytes > limit.saturating_sub(quota.used.bytes))
        })
    }

    /// Whether all `written` file ranges were reserved with `fallocate`, and the disks are not physically
    /// full.
    pub fn has_reserved(&self, written: &[(InodeNumber, Range<u64>)]) -> bool {
        let view = self.context.view();

        !written.is_empty()
            && written
                .iter()
                .all(|(inode, range)| matches!(view.is_reserved(*inode, range.clone()), Ok(true)))
            && self.quorum_space_now(0) != QuorumSpace::Full
    }

    /// Returns the space of the cluster. A capacity is the free space plus the space that the cluster uses,
    /// so it excludes unrelated files on the same disks.
    pub fn figures(&self) -> ClusterSpace {
        let forecast = self.view().present.forecast;
        let reserved_bytes = self.reserved_bytes();
        let available_bytes = forecast.available_bytes(reserved_bytes);
        let used_bytes = self.judge(SpaceView::stored_bytes) + reserved_bytes.min(forecast.data_bytes);
        ClusterSpace {
            capacity_bytes: used_bytes.saturating_add(available_bytes),
            available_bytes,
            used_bytes,
            fully_replicated_bytes: forecast.replicated_bytes.saturating_sub(reserved_bytes),
            limiting_node: forecast.limiting_slot,
            witness_available_bytes: forecast.witness_bytes,
            needs_witness: forecast.needs_witness,
        }
    }

    /// Returns the cluster's capacity and free space, in bytes.
    pub fn cluster_bytes(&self) -> (u64, u64) {
        let figures = self.figures();
        (figures.capacity_bytes, figures.available_bytes)
    }

    /// Returns what uses or claims the space.
    pub fn claims(&self) -> Claims {
        Claims {
            referenced_bytes: self.recovery.referenced_bytes(),
            reclaimable_bytes: self.reclaimable_bytes.load(Ordering::Relaxed),
            reserved_bytes: self.reserved_bytes(),
            queue_bytes: self.sessions() * QUEUE_BYTES_MAX,
            accepted_bytes: self.accepted_bytes(),
        }
    }

    /// Applies one of the planner's rules to what is known now.
    pub fn judge<T>(&self, rule: impl FnOnce(&SpaceView, &Claims) -> T) -> T {
        rule(&self.view(), &self.claims())
    }

    /// Like [`SpaceMonitor::cluster_bytes`], but also counts as free what writes would wait for: unprotected
    /// snapshots, the deleted files in `view`, and chunks that are not swept yet. The margin beside
    /// reservations is neither free nor used.
    pub fn usable_bytes(&self, view: &View) -> Result<(u64, u64), StorageFault> {
        let (capacity_bytes, _) = self.cluster_bytes();
        let now = self.sample();
        let referenced_bytes = self.recovery.referenced_bytes_in(view);
        let (recent_index, swept_bytes) = {
            let samples = self.samples.lock();
            (
                samples.oldest_index().unwrap_or(now.index),
                samples.free_after_sweep(now, referenced_bytes),
            )
        };
        let capacity_bytes = capacity_bytes.max(swept_bytes.saturating_add(referenced_bytes.unwrap_or(0)));
        let coming_bytes = self.judge(SpaceView::reclaimable_bytes) + view.departing_bytes(recent_index)?;
        let free_bytes = capacity_bytes.min(swept_bytes.saturating_add(coming_bytes));
        let margin_bytes = self
            .view()
            .present
            .margin_bytes(view.reserved_bytes())
            .min(free_bytes);
        Ok((capacity_bytes - margin_bytes, free_bytes - margin_bytes))
    }

    fn sample(&self) -> Sample {
        let forecast = self.view().present.forecast;
        Sample {
            at: Instant::now(),
            index: self.context.metadata.position().index,
            free_bytes: forecast.available_bytes(self.reserved_bytes()),
            stored_bytes: forecast.stored_bytes,
        }
    }

    /// Records how many bytes only unprotected snapshots retain.
    pub fn set_reclaimable(&self, bytes: u64) {
        self.reclaimable_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns a number that grows by the space that is freed, even if writes take that space immediately.
    pub fn supplied_bytes(&self) -> u64 {
        self.view()
            .present
            .forecast
            .data_bytes
            .saturating_add(self.own().accepted_before)
    }
}

/// Whether one of a node's `disks` is lost, is read-only, or is [awaited](awaits_disk).
fn omits_disk(capacity_bytes: u64, disks: &[DiskStatus]) -> bool {
    awaits_disk(capacity_bytes, disks) || disks.iter().any(|disk| disk.state.is_unwritable())
}

/// Whether one of a node's `disks` is opening, or has been opened after `capacity_bytes` was measured.
fn awaits_disk(capacity_bytes: u64, disks: &[DiskStatus]) -> bool {
    let active = disks.iter().filter(|disk| disk.state == DiskState::Active);
    let active_bytes = active.fold(0_u64, |sum, disk| sum.saturating_add(disk.capacity_bytes));
    active_bytes > capacity_bytes || disks.iter().any(|disk| disk.state == DiskState::Opening)
}

/// Returns the space of a node that [awaits](awaits_disk) some of its `disks`, if their sizes are known.
fn expected_space(capacity_bytes: u64, disks: &[DiskStatus]) -> Option<ExpectedSpace> {
    let is_unknown = |disk: &DiskStatus| disk.state == DiskState::Opening && disk.capacity_bytes == 0;
    if !awaits_disk(capacity_bytes, disks) || disks.iter().any(is_unknown) {
        return None;
    }
    let taking = || disks.iter().filter(|disk| takes_data_once_open(disk));
    let draining = disks.iter().filter(|disk| disk.state == DiskState::Draining);
    let draining_bytes = draining.map(|disk| disk.used_bytes).fold(0, u64::saturating_add);
    let free_bytes = taking().map(|disk| disk.free_bytes).fold(0, u64::saturating_add);
    Some(ExpectedSpace {
        capacity_bytes: taking()
            .map(|disk| disk.capacity_bytes)
            .fold(0, u64::saturating_add),
        available_bytes: free_bytes.saturating_sub(draining_bytes),
    })
}

fn takes_data_once_open(disk: &DiskStatus) -> bool {
    matches!(disk.state, DiskState::Active | DiskState::Opening)
}

/// Whether the home disk among a node's `disks` has chunks, and another disk has space for them.
fn can_relieve_home(disks: &[DiskStatus]) -> bool {
    disks.iter().any(|disk| disk.is_home && disk.used_bytes > 0)
        && disks
            .iter()
            .any(|disk| !disk.is_home && disk.state == DiskState::Active && disk.free_bytes >= RESUME_BYTES)
}

/// Returns the bytes that new data leaves free on a disk of `capacity_bytes`.
fn reserve_of(capacity_bytes: u64) -> u64 {
    let empty = DiskSpace {
        capacity_bytes,
        available_bytes: capacity_bytes,
        is_under_quota: false,
    };
    Reserve::of(&empty, ContentOptions::default().reserve_bytes).after_writes
}

fn is_fresh(at: Instant) -> bool {
    at.elapsed() < REPLY_AGE_MAX
}
