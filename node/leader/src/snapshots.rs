//! Automatic snapshot management. The leader runs the `schedule`, and the `freeing` of space. Every node
//! counts the observed time and the space that snapshots use.
//!
//! A date is *confirmed* once it has stopped jumping, and the leader's NTP servers have agreed with it since.
//!
//! `retention` decides which snapshots may be deleted. A new leader finds everything it needs in the
//! metadata, except which snapshots are being read or restored.

mod freeing;
mod schedule;
mod stopwatch;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use anyhow::bail;
use bytesize::ByteSize;
use jiff::tz::TimeZone;
use parking_lot::Mutex;
use quorumfs_api::status::SnapshotUse;
use quorumfs_metadata::{ApplyResult, ClockReading, LogBody, SnapshotSpace, View};
use quorumfs_planner::gate::{self, SnapshotDeletion};
use quorumfs_planner::space::SpaceView;
use quorumfs_proto::snapshot::{SNAPSHOTS_MAX, SnapshotAction, SnapshotDetails, SnapshotId, SnapshotKind};
use quorumfs_proto::{InodeNumber, Name, Query};
use quorumfs_runtime::{Leader as _, blocking};
use quorumfs_runtime::{Step, StepResult};

use self::stopwatch::Stopwatch;
use super::retention::{Ages, Retention, WORTH_FREEING_BYTES};
use super::write::WritePath;
use quorumfs_node_cluster::clock::{ClockMonitor, uptime};
use quorumfs_node_cluster::integrity::sweep::Sweeper;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::space::SpaceMonitor;

pub(super) use self::freeing::CLOSING_TIME_MAX;
pub use super::retention::Protection;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A snapshot that was read within this time does not expire, and the backup that reads it counts as running.
const IN_USE_FOR: Duration = Duration::from_hours(1);
/// For this long, a new leader assumes that every unfinished backup is running.
const BACKUP_READERS_KNOWN_AFTER: Duration = Duration::from_mins(10);
/// Only this many recently read snapshots outlive their expiry. Otherwise a scan of all snapshots would keep
/// them all.
const IN_USE_MAX: usize = 64;
/// A snapshot is not deleted automatically for this long after a restore has used it.
const RESTORING_FOR: Duration = Duration::from_mins(2);
/// A new leader deletes no snapshots for this long, while it learns which are being restored and how much
/// space its peers have.
const LEARNING_TIME: Duration = Duration::from_secs(6);
/// Time for which the date must not have jumped before it is believed at all.
const DATE_STEADY_AFTER: Duration = Duration::from_secs(6);
/// Pause after a scan of the whole history, as a multiple of the scan's duration. Pruning counts only the
/// time spent on rows that are still needed, and skips the pause while space is low.
const PAUSE_PER_SCAN: u32 = 30;

/// Runs the snapshot schedule and frees deleted snapshots.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct SnapshotKeeper {
    context: Arc<Context>,
    write_path: Arc<WritePath>,
    space: Arc<SpaceMonitor>,
    /// Whether a cluster without a schedule gets the default one.
    begins_schedule: bool,
    sweeper: Arc<Sweeper>,
    clock: Arc<ClockMonitor>,
    /// The uptime at which snapshots were last read, and last used by a restore.
    read_at: Mutex<HashMap<SnapshotId, Duration>>,
    restored_at: Mutex<HashMap<SnapshotId, Duration>>,
    /// The term in which this node last led, and since when.
    leads_since: Mutex<Option<(u64, Duration)>>,
    stopwatch: Mutex<Stopwatch>,
    /// The skew of the date, and when it last jumped.
    skew: Mutex<(i64, Instant)>,
    /// Whether space is short, and no snapshot can give way.
    is_exhausted: AtomicBool,
    figures: Mutex<Arc<SnapshotSpace>>,
    /// Locked from the last check of a snapshot until its deletion, which may pass protection on to another
    /// snapshot.
    deleting: tokio::sync::Mutex<()>,
    /// Locked during a scan.
    last_scan: tokio::sync::Mutex<Option<Scan>>,
}

/// A scan of the history.
struct Scan {
    snapshots_deleted: usize,
    ended: Instant,
    took: Duration,
}

#[derive(Default)]
struct Counting {
    rests_until: Option<Instant>,
    /// The applied index, the index of the figures, and the minute for which the reclaimable space was last
    /// published.
    published: Option<(u64, u64, i64)>,
}

impl SnapshotKeeper {
    /// Creates the component and starts its background tasks.
    pub fn start(
        context: &Arc<Context>,
        write_path: &Arc<WritePath>,
        space: &Arc<SpaceMonitor>,
        sweeper: &Arc<Sweeper>,
        clock: &Arc<ClockMonitor>,
        begins_schedule: bool,
    ) -> Arc<SnapshotKeeper> {
        let keeper = Arc::new(SnapshotKeeper {
            context: context.clone(),
            write_path: write_path.clone(),
            space: space.clone(),
            begins_schedule,
            sweeper: sweeper.clone(),
            clock: clock.clone(),
            read_at: Mutex::default(),
            restored_at: Mutex::default(),
            leads_since: Mutex::default(),
            stopwatch: Mutex::default(),
            skew: Mutex::new((0, Instant::now())),
            is_exhausted: AtomicBool::new(false),
            figures: Mutex::default(),
            deleting: tokio::sync::Mutex::default(),
            last_scan: tokio::sync::Mutex::default(),
        });
        context
            .tasks
            .worker("snapshots-schedule", &keeper)
            .every(POLL_INTERVAL)
            .logging(|line| tracing::debug!("{line}"))
            .start_with_state(Self::follow_schedule);
        context
            .tasks
            .worker("snapshots-freeing", &keeper)
            .every(POLL_INTERVAL)
            .on_notify(|keeper| keeper.space.demand.arrivals())
            .logging(|line| tracing::debug!("{line}"))
            .start_with_state(Self::free_if_needed);
        context
            .tasks
            .worker("snapshots-counting", &keeper)
            .every(POLL_INTERVAL)
            .start_with_state(Self::update_figures);
        keeper
    }

    /// Keeps the source of a running restore from being deleted automatically.
    pub fn note_restore(&self, id: SnapshotId) {
        let mut restored_at = self.restored_at.lock();
        let now = uptime();
        restored_at.retain(|_, at| now < *at + RESTORING_FOR);
        if restored_at.len() < SNAPSHOTS_MAX {
            restored_at.insert(id, now);
        }
    }

    fn is_being_restored(&self, id: SnapshotId) -> bool {
        self.restored_at
            .lock()
            .get(&id)
            .is_some_and(|at| uptime() < *at + RESTORING_FOR)
    }

    /// Marks the snapshot that `query` reads, if any, as in use. Attribute queries do not count, because
    /// `ls -l .snapshots` sends one for every snapshot.
    pub fn note_read(&self, query: &Query) {
        let inode = match query {
            Query::ReadDirectory { inode, .. } | Query::Extents { inode, .. } => *inode,
            Query::LookupAll(directory, _) => *directory,
            Query::Object { from, detail, .. } if detail.extents => *from,
            Query::ListKeys(keys) | Query::ListKeysFor(keys, _) => keys.from,
            _ => return,
        };
        self.note_read_of(inode);
    }

    /// Marks the snapshot that contains `inode`, if any, as in use.
    pub fn note_read_of(&self, inode: InodeNumber) {
        if let Some(id) = inode.snapshot() {
            let mut read_at = self.read_at.lock();
            read_at.insert(id, uptime());
            if read_at.len() > IN_USE_MAX
                && let Some((&oldest, _)) = read_at.iter().min_by_key(|(_, at)| **at)
            {
                read_at.remove(&oldest);
            }
        }
    }

    /// Returns the number of snapshots, and their space use at the last count.
    pub fn in_use(&self) -> SnapshotUse {
        let total = self.figures().total();
        SnapshotUse {
            count: self.context.view().snapshots().count(),
            kept_bytes: total.data_bytes(),
            kept_rows: total.rows,
        }
    }

    /// Returns the space that each snapshot retained at the last count.
    pub fn figures(&self) -> Arc<SnapshotSpace> {
        self.figures.lock().clone()
    }

    /// Returns the snapshots that are never deleted to free space, with the reasons.
    pub fn protections(&self) -> BTreeMap<SnapshotId, Protection> {
        self.retention()
            .map(|retention| retention.protections(Ages::Observed))
            .unwrap_or_default()
    }

    /// Returns a notice if automatic snapshots retain more than their cap allows.
    pub fn why_over_cap(&self) -> Option<String> {
        let excess = ByteSize(self.over_cap(&self.figures())?.wanted_bytes);
        (excess.0 >= WORTH_FREEING_BYTES).then(|| {
            format!(
                "automatic snapshots exceed their cap by {excess}; protected ones are kept regardless, and `quorumfs snapshot list` shows them"
            )
        })
    }

    /// Returns the permit to delete automatic snapshots, if they exceed their cap.
    fn over_cap(&self, figures: &SnapshotSpace) -> Option<SnapshotDeletion> {
        let view = self.context.view();
        let cap_percent = view.snapshot_settings().cap_percent?.into();
        let automatic = view
            .snapshots()
            .filter(|snapshot| snapshot.kind == SnapshotKind::Automatic);
        let automatic = BTreeSet::from_iter(automatic.map(|snapshot| snapshot.id));
        let retained_bytes = figures.freed_by(|id| automatic.contains(&id)).data_bytes();
        self.space
            .judge(|view, claims| gate::over_cap(view, claims, cap_percent, retained_bytes))
    }

    /// Returns the reason if scheduled snapshots are paused.
    pub fn why_paused(&self) -> Option<String> {
        let view = self.context.view();
        view.schedule().ok()?.filter(|schedule| schedule.count() > 0)?;
        let reason = match view.snapshots().count() {
            SNAPSHOTS_MAX.. => "the maximum number of snapshots has been reached",
            _ if self.is_short_of_space() => "less than 5 % of the space is free",
            _ => return None,
        };
        Some(format!(
            "automatic snapshots are paused: {reason}; `quorumfs snapshot list` shows the existing ones"
        ))
    }

    /// Whether space is low.
    pub fn is_short_of_space(&self) -> bool {
        self.space.judge(SpaceView::is_short)
    }

    /// Returns for how long this node has led, if it does.
    fn led_for(&self) -> Option<Duration> {
        let term = self.context.consensus.leads_in()?;
        let mut since = self.leads_since.lock();
        let now = uptime();
        since.take_if(|(known, _)| *known != term);
        Some(now.saturating_sub(since.get_or_insert((term, now)).1))
    }

    fn knows_space(&self) -> bool {
        self.led_for() >= Some(LEARNING_TIME)
    }

    /// Returns the observed time.
    pub fn observed_s(&self) -> i64 {
        self.now().observed_s
    }

    fn now(&self) -> ClockReading {
        let mut stopwatch = self.stopwatch.lock();
        // Take the view under the lock, because an outdated record would restart the count.
        let view = self.context.view();
        let now = stopwatch.read(
            view.retention().clock,
            self.context.stamps.now(),
            uptime().as_secs().cast_signed(),
        );
        let mut skew = self.skew.lock();
        if (now.skew_s() - skew.0).abs() > 60 {
            *skew = (now.skew_s(), Instant::now());
        }
        now
    }

    /// Whether the last date that [`SnapshotKeeper::now`] has returned is more than a brief error.
    fn is_date_steady(&self) -> bool {
        self.is_date_confirmed() && self.skew.lock().1.elapsed() >= DATE_STEADY_AFTER
    }

    /// Whether NTP and the wall clock agree with that date. Peers are no witnesses, because they usually
    /// share a time source.
    fn is_date_confirmed(&self) -> bool {
        let jumped_at = self.skew.lock().1;
        self.clock.confirms_date(jumped_at) && !self.context.stamps.is_far_ahead_of_wall_clock()
    }

    fn retention(&self) -> anyhow::Result<Retention> {
        let view = self.context.view();
        let schedule = view.schedule()?.unwrap_or_default();
        let zone = schedule
            .time_zone
            .as_ref()
            .and_then(|name| TimeZone::get(name).ok());
        let ids = view.snapshots().map(|snapshot| snapshot.id);
        Ok(Retention {
            schedule,
            zone: zone.unwrap_or_else(TimeZone::system),
            now: self.now(),
            record: view.retention().clone(),
            all: view.snapshots().cloned().collect(),
            locked: ids.filter(|id| view.locked_until(*id).is_some()).collect(),
            of_backups: self.snapshots_of_backups(&view),
        })
    }

    /// Returns the pending snapshots and then the bases, which are worth more than the snapshot of an
    /// abandoned run.
    fn snapshots_of_backups(&self, view: &View) -> Vec<(SnapshotId, Option<Protection>)> {
        let knows_readers = self.led_for() >= Some(BACKUP_READERS_KNOWN_AFTER);
        let read_at = self.read_at.lock();
        let is_read = |id| read_at.get(&id).is_some_and(|at| uptime() < *at + IN_USE_FOR);
        let runs = view.backup_jobs().filter_map(|(_, job)| job.run);
        let pending = runs.map(|run| {
            let is_running = !knows_readers || is_read(run.snapshot);
            (run.snapshot, is_running.then_some(Protection::Backup))
        });
        let bases = view.backup_jobs().filter_map(|(_, job)| Some((job.base?, None)));
        let exists = |id| view.snapshots().any(|snapshot| snapshot.id == id);
        pending.chain(bases).filter(|(id, _)| exists(*id)).collect()
    }

    /// Returns the snapshots that may be deleted to free space, least valuable first.
    fn deletable(&self, retention: &Retention, ages: Ages) -> Vec<SnapshotId> {
        let mut ids = retention.unprotected(ages);
        ids.retain(|id| !self.is_being_restored(*id));
        ids
    }

    async fn change(&self, action: SnapshotAction) -> anyhow::Result<()> {
        match self.write_path.housekeep(LogBody::Snapshot(action)).await? {
            ApplyResult::Outcome(Err(verdict)) => bail!(verdict),
            _ => Ok(()),
        }
    }

    /// Deletes a snapshot and returns its name, unless it is gone, protected or being restored. Any amount of
    /// time may have passed since it was selected according to `ages`.
    async fn delete(
        &self,
        id: SnapshotId,
        ages: Ages,
        permit: SnapshotDeletion,
    ) -> anyhow::Result<Option<Name>> {
        let _deleting = self.deleting.lock().await;
        let retention = self.retention()?;
        if (ages == Ages::ByDate && !self.is_date_steady()) || retention.protections(ages).contains_key(&id) {
            return Ok(None);
        }
        let found = retention.all.into_iter().find(|snapshot| snapshot.id == id);
        let snapshot = match found {
            Some(snapshot) if !self.is_being_restored(id) => snapshot,
            _ => return Ok(None),
        };
        self.change(SnapshotAction::Delete(snapshot.name.clone())).await?;
        tracing::debug!(snapshot = %snapshot.name, ?permit, "a snapshot was deleted");
        Ok(Some(snapshot.name))
    }

    /// Returns figures that account for every deleted snapshot, and are at most `pause_per_scan` times as old
    /// as their scan was long.
    async fn count(&self, pause_per_scan: u32) -> anyhow::Result<Arc<SnapshotSpace>> {
        let mut last = self.last_scan.lock().await;
        let view = self.context.view();
        let began = Instant::now();
        let snapshots_deleted = view.snapshots_deleted();
        let is_recent = |scan: &Scan| {
            scan.snapshots_deleted == snapshots_deleted && scan.ended.elapsed() < scan.took * pause_per_scan
        };
        if view.index() != self.figures().index() && !last.as_ref().is_some_and(is_recent) {
            let figures = blocking(move || view.snapshot_space()).await??;
            *self.figures.lock() = Arc::new(figures);
            *last = Some(Scan {
                snapshots_deleted,
                ended: Instant::now(),
                took: began.elapsed(),
            });
        }
        Ok(self.figures())
    }

    async fn update_figures(
        self: Arc<Self>,
        Counting {
            rests_until,
            published,
        }: &mut Counting,
    ) -> StepResult {
        let has_history = |view: View| view.snapshots().next().is_some() || view.snapshots_deleted() > 0;
        if !has_history(self.context.view()) {
            return Ok(Step::Idle);
        }
        let began = Instant::now();
        if Some(began) >= *rests_until {
            // Errors are ignored here, because corruption is reported where it is detected.
            let _ = self.count(PAUSE_PER_SCAN).await;
            *rests_until = Some(Instant::now() + began.elapsed() * PAUSE_PER_SCAN);
        }
        let figures = self.figures();
        let state = (
            self.context.metadata.position().index,
            figures.index(),
            self.context.stamps.now().seconds / 60,
        );
        if published.replace(state) != Some(state)
            && let Ok(retention) = self.retention()
        {
            let deletable = BTreeSet::from_iter(self.deletable(&retention, Ages::Observed));
            let bytes = figures.freed_by(|id| deletable.contains(&id)).data_bytes();
            self.space
                .set_reclaimable(if bytes < WORTH_FREEING_BYTES { 0 } else { bytes });
        }
        Ok(Step::Idle)
    }

    /// Adds the current time, and the protection and space of each snapshot. Uses only cached figures, so
    /// that a listing is cheap.
    pub fn complete(&self, details: &mut SnapshotDetails) {
        details.now = self.context.stamps.time_for_clients().unwrap_or(details.now);
        for (id, protection) in self.protections() {
            if let Some(status) = details.states.get_mut(&id) {
                status.protection = Some(protection.to_string());
            }
        }
        let figures = self.figures();
        for (id, bytes) in figures.data_bytes_of_each() {
            if let Some(status) = details.states.get_mut(&id) {
                let unique_bytes = figures.alone(id).data_bytes();
                status.unique_bytes = Some(unique_bytes);
                status.shared_bytes = Some(bytes - unique_bytes);
            }
        }
    }
}
