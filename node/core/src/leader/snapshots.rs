//! Automatic snapshot management. The leader takes scheduled snapshots, deletes them when they expire or space runs low, and frees
//! the data of deleted snapshots. Every node counts the space that snapshots use.
//!
//! `retention` decides which snapshots to delete. A new leader finds everything it needs in the metadata, except which snapshots are
//! being read.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;
use bytes::Bytes;
use jiff::tz::TimeZone;
use parking_lot::Mutex;
use quorumfs_consensus::Consensus;
use quorumfs_metadata::{ApplyResult, LogBody, MetadataStore, level};
use quorumfs_proto::Query;
use quorumfs_proto::snapshot::{SNAPSHOTS_MAX, Schedule, Snapshot, SnapshotAction, SnapshotId, SnapshotKind};
use quorumfs_runtime::{Tasks, blocking};
use serde::Serialize;
use tracing::{debug, warn};

use super::retention::{Reason, Retention};
use super::write::WritePath;
use crate::replication::space::SpaceMonitor;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A snapshot that was read within this time is not deleted automatically.
const IN_USE_FOR: Duration = Duration::from_hours(1);
/// Only this many recently read snapshots are protected. Otherwise a scan of all snapshots would protect them all.
const IN_USE_MAX: usize = 64;
/// A new leader deletes no snapshots for this long, while it learns which are being read and how much space its peers have.
const LEARNING_TIME: Duration = Duration::from_secs(30);
/// Space is low when less than one twentieth (5 %) of the capacity is free, or when no quorum has unreserved space.
const FREE_PART_MIN: u64 = 20;
/// Snapshots are not deleted early if they use less than this in total. `ROW_BYTES` is the approximate size of a metadata row.
const WORTH_FREEING_BYTES: u64 = 16 << 20;
const ROW_BYTES: u64 = 128;
/// Time that the nodes need to start freeing dead chunks and to report the new free space.
const FREEING_TIME: Duration = Duration::from_secs(3);
/// Pause after a scan of the whole history, as a multiple of the scan's duration. Pruning counts only the time spent on rows that
/// are still needed, and skips the pause while space is low.
const PAUSE_PER_SCAN: u32 = 30;

/// The number of snapshots and the space that they use.
#[derive(Clone, Copy, Debug, Default, Serialize, utoipa::ToSchema)]
pub struct SnapshotUse {
    /// Number of snapshots.
    pub count: usize,
    /// Bytes of file data that only snapshots reference, not counting replicas. With a large history, this is updated every few
    /// minutes.
    pub kept_bytes: u64,
    /// Number of old metadata row versions that snapshots need.
    pub kept_rows: u64,
}

/// Runs the snapshot schedule and frees deleted snapshots.
pub struct SnapshotKeeper {
    consensus: Consensus,
    metadata: Arc<MetadataStore>,
    write_path: Arc<WritePath>,
    space: Arc<SpaceMonitor>,
    /// Whether a cluster without a schedule gets the default one.
    begins_schedule: bool,
    read_at: Mutex<HashMap<SnapshotId, Instant>>,
    leads_since: Mutex<Instant>,
    counted: Mutex<SnapshotUse>,
}

impl SnapshotKeeper {
    /// Creates the component and starts its background tasks.
    pub fn start(
        tasks: &Arc<Tasks>,
        (consensus, metadata): (Consensus, Arc<MetadataStore>),
        (write_path, space): (Arc<WritePath>, Arc<SpaceMonitor>),
        begins_schedule: bool,
    ) -> Arc<SnapshotKeeper> {
        let keeper = Arc::new(SnapshotKeeper {
            consensus,
            metadata,
            write_path,
            space,
            begins_schedule,
            read_at: Mutex::default(),
            leads_since: Mutex::new(Instant::now()),
            counted: Mutex::default(),
        });
        tasks.supervise("snapshots-schedule", keeper.clone(), SnapshotKeeper::run_schedule);
        tasks.supervise("snapshots-freeing", keeper.clone(), SnapshotKeeper::run_freeing);
        tasks.supervise("snapshots-counting", keeper.clone(), SnapshotKeeper::run_counting);
        keeper
    }

    /// Marks the snapshot that `query` reads, if any, as in use. Attribute queries do not count, because `ls -l .snapshots` sends one
    /// for every snapshot.
    pub fn note_read(&self, query: &Query) {
        if let Query::ReadDirectory { inode, .. } | Query::Extents { inode, .. } = query
            && let Some(id) = inode.snapshot()
        {
            let mut read_at = self.read_at.lock();
            read_at.insert(id, Instant::now());
            if read_at.len() > IN_USE_MAX
                && let Some((&oldest, _)) = read_at.iter().min_by_key(|(_, at)| **at)
            {
                read_at.remove(&oldest);
            }
        }
    }

    /// Returns the number of snapshots, and their space use at the last count.
    pub fn in_use(&self) -> SnapshotUse {
        SnapshotUse {
            count: self.metadata.view().map_or(0, |view| view.snapshots().count()),
            ..*self.counted.lock()
        }
    }

    /// Returns the reason if scheduled snapshots are paused.
    pub fn why_paused(&self) -> Option<String> {
        let view = self.metadata.view().ok()?;
        view.schedule().ok()?.filter(|schedule| schedule.count() > 0)?;
        let reason = match view.snapshots().count() {
            SNAPSHOTS_MAX.. => "the maximum number of snapshots has been reached",
            _ if self.is_short_of_space() => "less than 5 % of the space is free",
            _ => return None,
        };
        Some(format!(
            "automatic snapshots are paused: {reason}; `quorumfs snapshot list` shows what can be deleted"
        ))
    }

    /// Whether space is low. Considers only the majority with the most space, so that a runaway log file on one node cannot cause
    /// snapshots to be deleted.
    fn is_short_of_space(&self) -> bool {
        let (capacity_bytes, free_bytes) = self.space.quorum_bytes();
        free_bytes < capacity_bytes / FREE_PART_MIN || !self.space.quorum_has_space()
    }

    /// Returns the time, in seconds since 1970, if this node leads a cluster that supports snapshots.
    fn time_as_leader(&self) -> Option<i64> {
        let is_due =
            self.consensus.is_leader() && self.metadata.view().ok()?.feature_level() >= level::SNAPSHOTS;
        Some(is_due.then(|| self.write_path.time())??.seconds)
    }

    fn retention(&self, now_s: i64) -> anyhow::Result<(Retention, Vec<Snapshot>)> {
        let view = self.metadata.view()?;
        let schedule = view.schedule()?.unwrap_or_default();
        let zone = schedule
            .time_zone
            .as_ref()
            .and_then(|name| TimeZone::get(name).ok());
        let zone = zone.unwrap_or_else(TimeZone::system);
        Ok((
            Retention {
                schedule,
                zone,
                now_s,
            },
            view.snapshots().cloned().collect(),
        ))
    }

    /// Returns, in order of deletion, the snapshots that are not in use and whose retention reason is weaker than `bound`.
    fn dispensable(&self, now_s: i64, bound: Reason) -> anyhow::Result<Vec<Snapshot>> {
        if self.leads_since.lock().elapsed() < LEARNING_TIME {
            return Ok(Vec::new());
        }
        let (retention, all) = self.retention(now_s)?;
        let ranked = retention.ranked(&all).into_iter();
        let mut read_at = self.read_at.lock();
        read_at.retain(|_, at| at.elapsed() < IN_USE_FOR);
        let may_go =
            ranked.filter(|(reason, snapshot)| *reason < bound && !read_at.contains_key(&snapshot.id));
        Ok(may_go.map(|(_, snapshot)| snapshot.clone()).collect())
    }

    async fn change(&self, action: SnapshotAction) -> anyhow::Result<()> {
        match self.write_path.housekeep(LogBody::Snapshot(action)).await? {
            ApplyResult::Outcome(Err(verdict)) => bail!(verdict),
            _ => Ok(()),
        }
    }

    async fn run_schedule(self: Arc<Self>) {
        let mut done_minute = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(now_s) = self.time_as_leader() else {
                *self.leads_since.lock() = Instant::now();
                continue;
            };
            if done_minute != Some(now_s / 60) {
                match self.follow_schedule(now_s).await {
                    Ok(()) => done_minute = Some(now_s / 60),
                    Err(error) => {
                        debug!(%error, "cannot run the snapshot schedule now; will retry")
                    }
                }
            }
        }
    }

    async fn follow_schedule(&self, now_s: i64) -> anyhow::Result<()> {
        if self.begins_schedule && self.metadata.view()?.schedule()?.is_none() {
            self.change(SnapshotAction::BeginSchedule(Schedule::USUAL))
                .await?;
        }
        let (retention, all) = self.retention(now_s)?;
        let is_due = retention.is_due(&all)
            && self.metadata.view()?.has_changed_since_snapshot()?
            && self.why_paused().is_none();
        let name = retention
            .names()
            .into_iter()
            .find(|name| all.iter().all(|other| other.name != *name));
        if let Some(name) = name.filter(|_| is_due) {
            self.change(SnapshotAction::Create(name, SnapshotKind::Automatic))
                .await?;
        }
        for expired in self.dispensable(now_s, Reason::Minute)? {
            self.change(SnapshotAction::Delete(expired.name)).await?;
        }
        Ok(())
    }

    async fn run_freeing(self: Arc<Self>) {
        // `pruned_for` is the number of snapshots that had been deleted when the last complete scan began.
        let (mut pruned_for, mut rests_until) = (0, Instant::now());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Err(error) = self.free(&mut pruned_for, &mut rests_until).await {
                debug!(%error, "cannot free the data of deleted snapshots now; will retry");
            }
        }
    }

    /// Frees the data of deleted snapshots, and deletes more snapshots one by one while space is low.
    async fn free(&self, pruned_for: &mut usize, rests_until: &mut Instant) -> anyhow::Result<()> {
        while let Some(now_s) = self.time_as_leader() {
            let (deleted, is_short) = (
                self.metadata.view()?.snapshots_deleted(),
                self.is_short_of_space(),
            );
            if deleted != *pruned_for && (is_short || Instant::now() >= *rests_until) {
                let named_before = self.metadata.view()?.named_change();
                let searched_for = self.prune().await?;
                (*pruned_for, *rests_until) = (deleted, Instant::now() + searched_for * PAUSE_PER_SCAN);
                if is_short && self.metadata.view()?.named_change() != named_before {
                    self.wait_while_space_returns().await;
                }
                continue;
            }
            let kept = *self.counted.lock();
            let next = (is_short && kept.kept_bytes + kept.kept_rows * ROW_BYTES >= WORTH_FREEING_BYTES)
                .then(|| self.dispensable(now_s, Reason::LastResort))
                .transpose()?;
            let Some(Snapshot { name, .. }) = next.into_iter().flatten().next() else {
                break;
            };
            self.change(SnapshotAction::Delete(name.clone())).await?;
            warn!(snapshot = %name, "a snapshot was deleted early because space is low");
        }
        Ok(())
    }

    async fn wait_while_space_returns(&self) {
        loop {
            let (_, free_before) = self.space.quorum_bytes();
            tokio::time::sleep(FREEING_TIME).await;
            if self.space.quorum_bytes().1 <= free_before || !self.is_short_of_space() {
                return;
            }
        }
    }

    /// Removes all garbage from the history, one command at a time. Returns the time spent scanning rows that are still needed.
    pub(super) async fn prune(&self) -> anyhow::Result<Duration> {
        let (mut next, mut in_vain) = (Some(Bytes::new()), Duration::ZERO);
        while let Some(from) = next {
            let (view, began) = (self.metadata.view()?, Instant::now());
            let garbage = blocking(move || view.garbage(&from)).await??;
            in_vain += began.elapsed().mul_f64(garbage.needed_part);
            if !garbage.rows.is_empty() {
                self.write_path
                    .housekeep(LogBody::PruneHistory { rows: garbage.rows })
                    .await?;
            }
            next = garbage.goes_on_at;
        }
        Ok(in_vain)
    }

    async fn run_counting(self: Arc<Self>) {
        let (mut counted_at, mut rest) = (0, Duration::ZERO);
        loop {
            tokio::time::sleep(POLL_INTERVAL + std::mem::take(&mut rest)).await;
            let Some(view) = self
                .metadata
                .view()
                .ok()
                .filter(|view| view.index() != counted_at)
            else {
                continue;
            };
            counted_at = view.index();
            if view.snapshots().next().is_none() && view.snapshots_deleted() == 0 {
                continue;
            }
            let began = Instant::now();
            // Errors are ignored here, because corruption is reported where it is detected.
            if let Ok(Ok((kept_rows, kept_bytes))) = blocking(move || view.kept_by_snapshots()).await {
                *self.counted.lock() = SnapshotUse {
                    count: 0,
                    kept_bytes,
                    kept_rows,
                };
            }
            rest = began.elapsed() * PAUSE_PER_SCAN;
        }
    }
}
