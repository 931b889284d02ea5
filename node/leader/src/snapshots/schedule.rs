//! The leader's periodic work on snapshots: it records the observed time, and takes, locks and expires
//! automatic snapshots.
//!
//! The time is recorded before anything that depends on it. Expiry runs whether or not the schedule is on,
//! and even on full disks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use jiff::tz::TimeZone;
use quorumfs_metadata::{ClockReading, LogBody, ObservedClock, ScheduleState, View};
use quorumfs_planner::gate;
use quorumfs_proto::Timestamp;
use quorumfs_proto::snapshot::{Schedule, SnapshotAction, SnapshotKind};
use quorumfs_runtime::{Step, StepResult};
use tracing::{info, warn};

use super::{IN_USE_FOR, SnapshotKeeper, uptime};
use crate::retention::{Ages, DAY_S, Retention};

/// A new leader lets no snapshot expire for this long, while it learns which are being read.
const READERS_KNOWN_AFTER: Duration = Duration::from_secs(30);
/// Of the snapshots that have expired only by the date, one is deleted in this time. That keeps up with a
/// cluster that runs only during working hours, and leaves days to correct a wrong date.
const DOUBTFUL_INTERVAL_S: i64 = 4 * 3600;

/// The work that this leader has completed.
#[derive(Default)]
pub(super) struct Done {
    taken_minute: Option<i64>,
    expired: Option<(i64, Ages)>,
    doubtful_at_s: Option<i64>,
}

impl SnapshotKeeper {
    pub(super) async fn follow_schedule(self: Arc<Self>, done: &mut Done) -> StepResult {
        let now = self.now();
        let led_for = match self.led_for() {
            Some(led_for) if self.context.stamps.is_compared() => led_for,
            _ => {
                *done = Done::default();
                return Ok(Step::Idle);
            }
        };
        if self.begins_schedule {
            self.begin_schedule().await?;
        }
        if let Some(_following) = self.context.stamps.return_to_wall_clock(now.observed_s) {
            self.write_path.housekeep(LogBody::SetTimeBack).await?;
            warn!("the date was in the future and has been corrected; timestamps follow it again");
        }
        self.record_time().await?;
        let minute = self.context.stamps.now().seconds / 60;
        if done.taken_minute != Some(minute) && self.why_paused().is_none() {
            if let Some(name) = self.retention()?.due_name()
                && self.context.view().has_changed_since_snapshot()?
            {
                self.change(SnapshotAction::Create(name, SnapshotKind::Automatic))
                    .await?;
            }
            done.taken_minute = Some(minute);
            self.lock_daily(minute).await?;
        }
        // With the schedule off, the user has asked for the snapshots to go, so they expire by the date once
        // it is confirmed.
        let is_off = self.context.view().schedule()?.unwrap_or_default().count() == 0;
        if led_for < READERS_KNOWN_AFTER {
            return Ok(Step::Idle);
        }
        let ages = || {
            if is_off && self.is_date_steady() {
                Ages::ByDate
            } else {
                Ages::Observed
            }
        };
        if done.expired != Some((minute, ages())) {
            // Check the date again after reading it, because it may just have jumped.
            let retention = self.retention()?;
            let ages = ages();
            self.expire(&retention, ages, done).await?;
            done.expired = Some((minute, ages));
        }
        Ok(Step::Idle)
    }

    /// Gives the cluster the default schedule if it has none, and this node's time zone if its schedule has
    /// none. Otherwise the names of snapshots would jump when a node in another time zone takes the lead.
    async fn begin_schedule(&self) -> anyhow::Result<()> {
        let known = self.context.view().schedule()?.map(|schedule| schedule.time_zone);
        if matches!(known, Some(Some(_))) {
            return Ok(());
        }
        // A copied /etc/localtime has no name, and is left to a later leader.
        let system = TimeZone::try_system().unwrap_or(TimeZone::UTC);
        let time_zone = system.iana_name().map(String::from);
        if known.is_none() || time_zone.is_some() {
            let first = Schedule {
                time_zone,
                ..Schedule::USUAL
            };
            self.change(SnapshotAction::BeginSchedule(first)).await?;
        }
        Ok(())
    }

    /// Logs the time and the state of the schedule, unless the last record is still good.
    async fn record_time(&self) -> anyhow::Result<()> {
        let view = self.context.view();
        let reading = self.now();
        let state = self.schedule_state(&view, reading)?;
        if let Some(last) = view.retention().clock.recorded {
            let jump_s = reading.skew_s() - last.skew_s();
            let mut lock_ends = view
                .snapshots()
                .filter_map(|snapshot| view.locked_until(snapshot.id));
            if jump_s == 0
                && reading.observed_s - last.observed_s < ObservedClock::RECORD_INTERVAL_S
                && state == view.retention().state
                && !lock_ends.any(|end| end.seconds <= reading.date_s)
            {
                return Ok(());
            }
            if jump_s > ObservedClock::RECORD_INTERVAL_S {
                info!(
                    seconds = jump_s,
                    "the cluster was down or the date has jumped; snapshots and their locks do not age by this time"
                );
            }
        }
        drop(view);
        self.stopwatch.lock().proposed = Some(reading);
        self.write_path
            .housekeep(LogBody::ObserveTime { reading, state })
            .await?;
        Ok(())
    }

    fn schedule_state(&self, view: &View, now: ClockReading) -> anyhow::Result<ScheduleState> {
        let known = &view.retention().state;
        let schedule = view.schedule()?.filter(|schedule| schedule.count() > 0);
        let has_automatic = view
            .snapshots()
            .any(|snapshot| snapshot.kind == SnapshotKind::Automatic);
        let is_stalled =
            schedule.is_none() || (self.why_paused().is_some() && view.has_changed_since_snapshot()?);
        // A shortage that unprotected snapshots can relieve is routine.
        let is_short = self.is_short_of_space()
            && (known.short_since.is_some() || self.is_exhausted.load(Ordering::Relaxed));
        Ok(ScheduleState {
            stalled_since: self.since(known.stalled_since, is_stalled && has_automatic, now),
            short_since: self.since(known.short_since, is_short && has_automatic, now),
            last_schedule: schedule.or_else(|| known.last_schedule.clone()),
        })
    }

    /// Returns since when a condition applies, given its `known` start. A new leader does not know yet
    /// whether its peers are full, so it clears no start.
    fn since(&self, known: Option<ClockReading>, applies: bool, now: ClockReading) -> Option<ClockReading> {
        if applies {
            known.or(Some(now))
        } else if self.knows_space() {
            None
        } else {
            known
        }
    }

    /// Locks the snapshot of the last midnight, if the settings say so. The snapshot of `minute` must have
    /// been taken.
    async fn lock_daily(&self, minute: i64) -> anyhow::Result<()> {
        let days = self.context.view().snapshot_settings().lock_days;
        let retention = self.retention()?;
        let (snapshot, midnight_s) = match retention.daily() {
            Some(daily) if retention.now.date_s / 60 == minute => daily,
            _ => return Ok(()),
        };
        let until = Timestamp {
            seconds: midnight_s + i64::from(days) * DAY_S,
            nanoseconds: 0,
        };
        let known = self.context.view().locked_until(snapshot.id);
        // The end is stored in observed time, so its date moves with small corrections of the clock.
        if until.seconds
            > known
                .map_or(i64::MIN, |known| known.seconds)
                .max(retention.now.date_s)
                + 60
        {
            let name = snapshot.name.clone();
            self.change(SnapshotAction::Lock { name, until }).await?;
        }
        Ok(())
    }

    async fn expire(&self, retention: &Retention, ages: Ages, done: &mut Done) -> anyhow::Result<()> {
        let Some(permit) = self.space.judge(gate::expiry) else {
            return Ok(());
        };
        let mut expired = retention.expired(ages);
        let protections = retention.protections(Ages::Observed);
        let mut by_date = retention.expired(Ages::ByDate).into_iter();
        if let Some(doubtful) = by_date.find(|id| !expired.contains(id) && !protections.contains_key(id)) {
            let now_s = retention.now.observed_s;
            if now_s - *done.doubtful_at_s.get_or_insert(now_s) >= DOUBTFUL_INTERVAL_S {
                done.doubtful_at_s = Some(now_s);
                expired.push(doubtful);
            }
        } else {
            done.doubtful_at_s = None;
        }
        self.read_at.lock().retain(|_, at| uptime() < *at + IN_USE_FOR);
        for id in expired {
            if !self.read_at.lock().contains_key(&id) {
                self.delete(id, ages, permit).await?;
            }
        }
        Ok(())
    }
}
