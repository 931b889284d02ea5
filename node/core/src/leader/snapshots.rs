//! What the leader does about snapshots by itself: it makes them by the schedule, deletes those that have expired or whose space is
//! needed, and frees what deleted ones have kept. Each node counts how much they keep.
//!
//! Which go, and when, is in `retention`. All that a new leader needs is in the metadata, except which snapshots are being read.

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
/// A snapshot that was read so lately does not go by itself.
const IN_USE_FOR: Duration = Duration::from_hours(1);
/// Only so many, the last to be read: else a program that walks through all of them would keep all.
const IN_USE_MAX: usize = 64;
/// Time for which a new leader lets none go, so that it learns which are being read, and how much room the others have.
const LEARNING_TIME: Duration = Duration::from_secs(30);
/// Space is short below this part of the capacity: 5 %.
const FREE_PART_MIN: u64 = 20;
/// Snapshots that keep less than this together are not what fills the disks. A row takes about so much.
const WORTH_FREEING_BYTES: u64 = 16 << 20;
const ROW_BYTES: u64 = 128;
/// Time after which the nodes have begun to give back the space of dead chunks, and have said so.
const FREEING_TIME: Duration = Duration::from_secs(3);
/// Rest after a look through the whole history, as a multiple of the time that it took.
const REST_PER_LOOK: u32 = 30;

/// How many snapshots there are, and what they cost.
#[derive(Clone, Copy, Debug, Default, Serialize, utoipa::ToSchema)]
pub struct SnapshotUse {
    /// Number of snapshots.
    pub count: usize,
    /// Bytes of content that only snapshots have, each counted once. A large history is counted every few minutes.
    pub kept_bytes: u64,
    /// Earlier versions of rows of the metadata that they need.
    pub kept_rows: u64,
}

/// See the module documentation.
pub struct SnapshotKeeper {
    consensus: Consensus,
    metadata: Arc<MetadataStore>,
    write_path: Arc<WritePath>,
    space: Arc<SpaceMonitor>,
    /// Whether a cluster without a schedule gets the usual one.
    begins_schedule: bool,
    read_at: Mutex<HashMap<SnapshotId, Instant>>,
    leads_since: Mutex<Instant>,
    counted: Mutex<SnapshotUse>,
}

impl SnapshotKeeper {
    /// Starts the keeper of a node.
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

    /// Notes that a query reads a snapshot, if it does. A look at the attributes does not count: `ls -l .snapshots` takes one of each.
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

    /// Returns the number of snapshots, and what they kept at the last count.
    pub fn in_use(&self) -> SnapshotUse {
        SnapshotUse {
            count: self.metadata.view().map_or(0, |view| view.snapshots().count()),
            ..*self.counted.lock()
        }
    }

    /// Returns why no automatic snapshots are made although the schedule wants them, if that is so.
    pub fn why_paused(&self) -> Option<String> {
        let view = self.metadata.view().ok()?;
        view.schedule().ok()?.filter(|schedule| schedule.count() > 0)?;
        let reason = match view.snapshots().count() {
            SNAPSHOTS_MAX.. => "there are as many as there can be",
            _ if self.is_short_of_space() => "less than 5 % of the space is free",
            _ => return None,
        };
        Some(format!(
            "no automatic snapshots are made: {reason}; `quorumfs snapshot list` shows what can be deleted"
        ))
    }

    /// One full node does not count: a log file there must not delete the history of all.
    fn is_short_of_space(&self) -> bool {
        let (capacity_bytes, free_bytes) = self.space.quorum_bytes();
        free_bytes < capacity_bytes / FREE_PART_MIN || !self.space.quorum_has_space()
    }

    /// Returns the time, in seconds since 1970, if this node leads a cluster that has snapshots.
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

    /// Returns the snapshots that may go now, the first to go first, as far as their reason is below `bound`.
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
                        debug!(%error, "cannot follow the schedule of snapshots now; it is tried again")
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
        // So many snapshots were deleted when the last complete look began.
        let (mut pruned_for, mut rests_until) = (0, Instant::now());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Err(error) = self.free(&mut pruned_for, &mut rests_until).await {
                debug!(%error, "cannot free what snapshots keep now; it is tried again");
            }
        }
    }

    /// Frees what deleted snapshots have kept, and deletes one after the other while space is short.
    async fn free(&self, pruned_for: &mut usize, rests_until: &mut Instant) -> anyhow::Result<()> {
        while let Some(now_s) = self.time_as_leader() {
            let (deleted, is_short) = (
                self.metadata.view()?.snapshots_deleted(),
                self.is_short_of_space(),
            );
            if deleted != *pruned_for && (is_short || Instant::now() >= *rests_until) {
                let named_before = self.metadata.view()?.named_change();
                let searched_for = self.prune().await?;
                (*pruned_for, *rests_until) = (deleted, Instant::now() + searched_for * REST_PER_LOOK);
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
            warn!(snapshot = %name, "a snapshot was deleted before its time, because space is short");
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

    /// Removes the garbage of the whole history, one command at a time. Returns how long it searched in vain.
    async fn prune(&self) -> anyhow::Result<Duration> {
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
            // Damage is reported where it is met.
            if let Ok(Ok((kept_rows, kept_bytes))) = blocking(move || view.kept_by_snapshots()).await {
                *self.counted.lock() = SnapshotUse {
                    count: 0,
                    kept_bytes,
                    kept_rows,
                };
            }
            rest = began.elapsed() * REST_PER_LOOK;
        }
    }
}
