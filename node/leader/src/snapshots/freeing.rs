//! Frees space on the leader: prunes the history, and deletes unprotected snapshots when space is short or
//! they exceed their cap.
//!
//! Snapshots are deleted only if that frees space, and only after the space that is already on its way has
//! arrived. Each round ends with an [`Outlook`] for the waiting writes.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use quorumfs_metadata::{Freeing, LogBody, SnapshotSpace};
use quorumfs_planner::gate::{self, SnapshotDeletion};
use quorumfs_proto::limits::{KEEP_ALIVE_INTERVAL_MS, SESSION_TIMEOUT_MS};
use quorumfs_proto::snapshot::{SnapshotId, SnapshotKind};
use quorumfs_runtime::blocking;
use quorumfs_runtime::{Step, StepResult};
use tracing::{debug, warn};

use super::{PAUSE_PER_SCAN, SnapshotKeeper, uptime};
use crate::retention::{Ages, select_useful};
use quorumfs_node_cluster::replication::space::Outlook;

/// The interval between rounds while writes wait.
const URGENT_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time by which readers delay a deletion.
const READER_GRACE: Duration = Duration::from_secs(3);
/// Maximum time to wait for the space of deleted files before deleting snapshots. In a busy cluster, some
/// file is always being deleted.
const DELAY_MAX: Duration = Duration::from_secs(4);
/// Maximum time to wait for the space of deleted snapshots while none of it arrives. It may need compaction
/// first.
const RETURN_SILENCE_MAX: Duration = Duration::from_secs(15);
/// Maximum time to wait for deleted files while none is released.
const RELEASE_SILENCE_MAX: Duration = Duration::from_secs(5);
/// The corresponding limit for deleted files that a mount holds. A mount that was busy when it was asked
/// holds even closed files until its next keep-alive.
pub(crate) const CLOSING_TIME_MAX: Duration = Duration::from_millis(KEEP_ALIVE_INTERVAL_MS + 1_000);
/// Deleted files that have been unreleased for this long are waiting for a silent session, which will respond
/// or expire.
const OVERDUE: Range<Duration> = Duration::from_secs(2)..Duration::from_millis(SESSION_TIMEOUT_MS + 15_000);
/// The time that compaction needs to begin freeing the dead parts of chunks.
const COMPACTION_DELAY: Duration = Duration::from_secs(7);
/// While writes wait, the history is scanned again after this multiple of the last scan's duration.
const URGENT_PAUSE_PER_SCAN: u32 = 4;

/// At least one snapshot whose deletion frees space, and the permit for that.
type Selection = Option<(BTreeSet<SnapshotId>, SnapshotDeletion)>;

/// The state that a leader keeps from round to round.
#[derive(Default)]
pub(super) struct Rounds {
    /// The number of snapshots that had been deleted when the last complete pruning began.
    pruned_for: usize,
    rests_until: Option<Instant>,
    /// Since when a deletion has been put off.
    delayed_since: Option<Instant>,
    expected: Option<Expected>,
    /// How often parts of chunks have died, and when that number last changed.
    partial_releases: (u64, Option<Instant>),
    /// The state of deleted files and the number of inodes, and when either last changed.
    releasing: Option<((Freeing, u64), Instant)>,
    /// A log index up to which deleted files are still unreleased, and since when.
    unreleased: Option<(u64, Instant)>,
}

/// Space that deleted snapshots have yet to return, in terms of
/// [`quorumfs_node_cluster::replication::space::SpaceMonitor::supplied_bytes`].
struct Expected {
    target_bytes: u64,
    seen_bytes: u64,
    seen_at: Instant,
}

impl Expected {
    fn is_over(&mut self, supplied_bytes: u64) -> bool {
        if supplied_bytes > self.seen_bytes + (1 << 20) {
            self.seen_bytes = supplied_bytes;
            self.seen_at = Instant::now();
        }
        supplied_bytes >= self.target_bytes || self.seen_at.elapsed() > RETURN_SILENCE_MAX
    }
}

impl SnapshotKeeper {
    pub(super) async fn free_if_needed(self: Arc<Self>, rounds: &mut Rounds) -> StepResult {
        let demand = &self.space.demand;

        let began = Instant::now();
        let is_pressed = demand.has_waiters() || self.is_short_of_space() || self.shortage(None).is_some();
        if is_pressed {
            let _ = tokio::time::timeout(URGENT_INTERVAL, self.sweeper.hurry()).await;
        }
        let leads = self.led_for().is_some();
        if !is_pressed || !leads {
            rounds.releasing = None;
            rounds.unreleased = None;
        }
        if leads {
            let outlook = self.free(rounds, is_pressed).await;
            demand.publish(began, *outlook.as_ref().unwrap_or(&Outlook::Uncertain));
            match outlook {
                // The runner would retry too late for a waiting write.
                Err(error) if demand.has_waiters() => {
                    debug!(%error, "cannot free the space of snapshots now; will retry")
                }
                outlook => _ = outlook.context("cannot free the space of snapshots now")?,
            }
        }
        Ok(if demand.has_waiters() {
            Step::IdleFor(URGENT_INTERVAL)
        } else {
            Step::Idle
        })
    }

    async fn free(&self, rounds: &mut Rounds, is_pressed: bool) -> anyhow::Result<Outlook> {
        let partial_releases = self.context.view().partial_releases();
        if partial_releases != rounds.partial_releases.0 {
            rounds.partial_releases = (partial_releases, Some(Instant::now()));
        }
        if self.prune_if_due(rounds, is_pressed).await? {
            return Ok(Outlook::Freeing);
        }
        if is_pressed && let Some(session) = self.context.view().dormant_holder()? {
            self.write_path
                .housekeep(LogBody::DropDormantHolds(session))
                .await?;
            warn!(%session, "released the deleted files that an absent mount had open, because space is low");
            return Ok(Outlook::Freeing);
        }
        rounds
            .expected
            .take_if(|expected| expected.is_over(self.space.supplied_bytes()));
        if is_pressed && rounds.expected.is_some() {
            return Ok(Outlook::Freeing);
        }
        let is_returning = is_pressed && self.is_space_returning(rounds)?;
        let is_overdue = is_pressed && self.is_release_overdue(rounds)?;
        let mut selected = None;
        let mut ages = Ages::Observed;
        if is_pressed {
            selected = self.select_for_space(Ages::Observed).await?;
        }
        self.is_exhausted
            .store(is_pressed && selected.is_none(), Ordering::Relaxed);
        if selected.is_none() && is_overdue {
            return Ok(Outlook::Freeing);
        }
        if selected.is_none() && self.space.demand.has_waiters() && self.is_date_confirmed() {
            // As a last resort before a write fails, measure the ages of snapshots by the date instead of the
            // observed time.
            selected = self.select_for_space(Ages::ByDate).await?;
            if selected.is_some() {
                ages = Ages::ByDate;
            }
        }
        if selected.is_none() {
            selected = self.select_for_cap().await?;
        }
        let Some((selected, permit)) = selected else {
            rounds.delayed_since = None;
            return Ok(if is_returning || !is_pressed {
                Outlook::Uncertain
            } else {
                Outlook::Exhausted
            });
        };
        if ages == Ages::ByDate && !self.is_date_steady() {
            // The write waits until the date has either lasted or been corrected.
            return Ok(Outlook::Freeing);
        }
        let delay = rounds.delayed_since.get_or_insert_with(Instant::now).elapsed();
        if !self.knows_space()
            || (is_returning && delay < DELAY_MAX)
            || (delay < READER_GRACE && selected.iter().any(|id| self.is_being_read(*id)))
        {
            return Ok(Outlook::Freeing);
        }
        let figures = self.figures();
        let mut deleted = BTreeSet::new();
        let seen_bytes = self.space.supplied_bytes();
        for id in selected {
            // Without this snapshot, the others may free nothing. The next round selects again.
            let Some(name) = self.delete(id, ages, permit).await? else {
                break;
            };
            warn!(snapshot = %name, permit.capacity_bytes, permit.free_bytes, permit.wanted_bytes, "a snapshot was deleted early because {}", permit.cause);
            deleted.insert(id);
        }
        let freed_bytes = figures.freed_by(|id| deleted.contains(&id)).data_bytes();
        self.prune_if_due(rounds, is_pressed).await?;
        rounds.delayed_since = None;
        // The figure is an upper bound. Once half has arrived, the sweeper tells whether more follows.
        rounds.expected = Some(Expected {
            target_bytes: seen_bytes + freed_bytes / 2,
            seen_bytes,
            seen_at: Instant::now(),
        });
        Ok(Outlook::Freeing)
    }

    /// Whether the snapshot `id` was read within [`READER_GRACE`].
    fn is_being_read(&self, id: SnapshotId) -> bool {
        self.read_at
            .lock()
            .get(&id)
            .is_some_and(|at| uptime() < *at + READER_GRACE)
    }

    /// Whether deleted files are waiting for the session of a node or mount that has stopped responding.
    fn is_release_overdue(&self, rounds: &mut Rounds) -> anyhow::Result<bool> {
        let view = self.context.view();
        let (through, since) = rounds.unreleased.unwrap_or((view.index(), Instant::now()));
        // While the history is full, the files wait for no session.
        let is_unreleased = (view.freeing(through)? == Freeing::InFlight && !self.space.is_history_full())
            || view.has_silent_holder()?;
        rounds.unreleased = is_unreleased.then_some((through, since));
        Ok(is_unreleased && OVERDUE.contains(&since.elapsed()))
    }

    /// Whether deleted data, failed writes or a move between disks may be about to return space.
    fn is_space_returning(&self, rounds: &mut Rounds) -> anyhow::Result<bool> {
        let view = self.context.view();
        let state = (view.freeing(view.index())?, view.inode_count());
        rounds.releasing.take_if(|(known, _)| *known != state);
        let (_, changed_at) = rounds.releasing.get_or_insert((state, Instant::now()));
        let patience = match state.0 {
            Freeing::InFlight => RELEASE_SILENCE_MAX,
            Freeing::WhenClosed => CLOSING_TIME_MAX,
            // The chunks that died last may not have reached the sweeper yet.
            Freeing::Complete => URGENT_INTERVAL,
        };
        let may_compact = rounds
            .partial_releases
            .1
            .is_some_and(|at| at.elapsed() < COMPACTION_DELAY);
        Ok(may_compact
            || changed_at.elapsed() < patience
            || (view.has_reclaimable()? && !self.space.is_history_full())
            || self.sweeper.is_freeing()
            || self.space.awaits_relief())
    }

    async fn select_for_space(&self, ages: Ages) -> anyhow::Result<Selection> {
        let demand = &self.space.demand;
        let is_in_vain = self.shortage(demand.largest_within(u64::MAX)).is_none();
        if is_in_vain || self.deletable(&self.retention()?, ages).is_empty() {
            return Ok(None);
        }
        let figures = self
            .count(if demand.has_waiters() {
                URGENT_PAUSE_PER_SCAN
            } else {
                PAUSE_PER_SCAN
            })
            .await?;
        // A scan can be long, so list the candidates again.
        let candidates = self.deletable(&self.retention()?, ages);
        let all = BTreeSet::from_iter(&candidates);
        let attainable_bytes =
            self.space.cluster_bytes().1 + figures.freed_by(|id| all.contains(&id)).data_bytes();
        let waiting = demand.largest_within(attainable_bytes);
        let permit = if ages == Ages::Observed || waiting.is_some() {
            self.shortage(waiting)
        } else {
            None
        };
        select(figures, candidates, permit).await
    }

    fn shortage(&self, waiting: Option<u64>) -> Option<SnapshotDeletion> {
        self.space
            .judge(|view, claims| gate::shortage(view, claims, waiting))
    }

    async fn select_for_cap(&self) -> anyhow::Result<Selection> {
        if self.over_cap(&self.figures()).is_none() {
            return Ok(None);
        }
        let figures = self.count(PAUSE_PER_SCAN).await?;
        let retention = self.retention()?;
        let mut candidates = self.deletable(&retention, Ages::Observed);
        let automatic = BTreeSet::from_iter(
            retention
                .of_kind(SnapshotKind::Automatic)
                .map(|snapshot| snapshot.id),
        );
        candidates.retain(|id| automatic.contains(id));
        let permit = self.over_cap(&figures);
        select(figures, candidates, permit).await
    }

    /// Prunes the history if snapshots were deleted. Returns whether it did.
    async fn prune_if_due(&self, rounds: &mut Rounds, is_pressed: bool) -> anyhow::Result<bool> {
        let deleted = self.context.view().snapshots_deleted();
        if deleted == rounds.pruned_for || (!is_pressed && Some(Instant::now()) < rounds.rests_until) {
            return Ok(false);
        }
        let in_vain = self.prune().await?;
        rounds.pruned_for = deleted;
        rounds.rests_until = Some(Instant::now() + in_vain * PAUSE_PER_SCAN);
        Ok(true)
    }

    /// Removes all garbage from the history, one command at a time. Returns the time spent scanning rows that
    /// are still needed.
    pub(crate) async fn prune(&self) -> anyhow::Result<Duration> {
        let mut next = Some(Bytes::new());
        let mut in_vain = Duration::ZERO;
        while let Some(from) = next {
            let view = self.context.view();
            let began = Instant::now();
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
}

async fn select(
    figures: Arc<SnapshotSpace>,
    candidates: Vec<SnapshotId>,
    permit: Option<SnapshotDeletion>,
) -> anyhow::Result<Selection> {
    let Some(permit) = permit else { return Ok(None) };
    let freed_by = move |set: &BTreeSet<SnapshotId>| figures.freed_by(|id| set.contains(&id)).total_bytes();
    let selected = blocking(move || select_useful(&candidates, permit.wanted_bytes, freed_by)).await?;
    Ok((!selected.is_empty()).then_some((selected, permit)))
}
