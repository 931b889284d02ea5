//! Creates, locks and deletes snapshots, which writes a constant number of rows, and prunes the history that
//! they no longer need.
//!
//! From [`level::SPACE`] on, it also records the observed time and the state of the schedule
//! ([`crate::snapshots::retention`]).

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::omission::OmitAction;
use quorumfs_proto::snapshot::{
    LOCK_DAYS_MAX, MOUNT_SNAPSHOTS_MAX, SNAPSHOTS_MAX, Schedule, Snapshot, SnapshotAction, SnapshotId,
    SnapshotKind, SnapshotSettings,
};
use quorumfs_proto::{FsError, Name, OperationResult, Timestamp};

use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::level;
use crate::snapshots::pruning::kept_extent;
use crate::snapshots::retention::{ClockReading, RetentionRecord, ScheduleState};
use crate::snapshots::tables::{History, HistoryKey, SnapshotLocks, Snapshots};
use crate::store::overlay::KeyRange;
use crate::tables::{
    Retention, SnapshotCounter, SnapshotLock, SnapshotSchedule, SnapshotSettingsRow, SnapshotState, Table,
    owner,
};

impl RowWriter {
    /// Rejects an action that a mount is not allowed to take. A mount that must not delete automatic
    /// snapshots must not make them expire either, by changing the schedule or by displacing them with its
    /// own. Nor may it use up their slots or IDs.
    pub(crate) fn require_allowed_for_mount(&self, action: &SnapshotAction) -> Result<(), FsError> {
        let is_manual = match action {
            SnapshotAction::Create(_, kind) => *kind == SnapshotKind::Manual,
            SnapshotAction::Delete(name) => self.snapshot_named(name)?.kind == SnapshotKind::Manual,
            SnapshotAction::SetSchedule(_) | SnapshotAction::BeginSchedule(_) => false,
            _ => return Err(FsError::NotPermitted),
        };
        if self.summary.snapshots.settings.mounts_may_delete {
            return Ok(());
        }
        if !is_manual {
            return Err(FsError::NotPermitted);
        }
        let manual = self
            .snapshots()
            .filter(|snapshot| snapshot.kind == SnapshotKind::Manual);
        if matches!(action, SnapshotAction::Create(..))
            && (manual.count() >= MOUNT_SNAPSHOTS_MAX
                || self.summary.snapshots.last_id().0 >= SnapshotId::LIST.0 / 2)
        {
            return Err(FsError::TooManyLinks);
        }
        Ok(())
    }

    /// Applies a snapshot action. A rejected action changes nothing.
    pub(crate) fn change_snapshots(&mut self, action: &SnapshotAction) -> Result<OperationResult, Failure> {
        self.require_level(action.level())?;
        let described = |snapshot| Ok(OperationResult::Snapshot(Box::new(snapshot)));
        match action {
            SnapshotAction::Create(name, kind) => return described(self.create_snapshot(name, *kind)?),
            SnapshotAction::Delete(name) => return described(self.delete_snapshot(name)?),
            SnapshotAction::Lock { name, until } => self.lock_snapshot(name, *until)?,
            SnapshotAction::ChangeSettings(change) => {
                self.put_snapshot_settings(self.summary.snapshots.settings.changed_by(*change)?)
            }
            SnapshotAction::Omit(action) => match action {
                OmitAction::Exclude(directory) => self.exclude(*directory)?,
                OmitAction::Include(directory) => self.include(*directory)?,
                OmitAction::Purge { path, skips_locked } => return self.purge(path, *skips_locked),
            },
            SnapshotAction::BeginSchedule(first) if self.contains::<SnapshotSchedule>(&())? => {
                if self.require_level(level::SHARES).is_ok()
                    && let Some(mut schedule) = self.get::<SnapshotSchedule>(&())?
                {
                    schedule.time_zone = schedule.time_zone.or_else(|| first.time_zone.clone());
                    self.put::<SnapshotSchedule>(&(), &schedule);
                }
            }
            SnapshotAction::SetSchedule(schedule) | SnapshotAction::BeginSchedule(schedule) => {
                if schedule.count() > Schedule::COUNT_MAX {
                    return Err(FsError::Range.into());
                }
                self.put::<SnapshotSchedule>(&(), schedule);
            }
        }
        Ok(OperationResult::Done)
    }

    fn create_snapshot(&mut self, name: &Name, kind: SnapshotKind) -> Result<Snapshot, FsError> {
        name.require_fit_for_snapshot()?;
        let counter = self.summary.snapshots.counter;
        let id = SnapshotId(counter.last.0 + 1);
        if self.snapshot_named(name).is_ok() {
            return Err(FsError::Exists);
        }
        if self.summary.snapshots.count() >= SNAPSHOTS_MAX || id == SnapshotId::LIST {
            return Err(FsError::TooManyLinks);
        }
        let snapshot = Snapshot {
            id,
            name: name.clone(),
            kind,
            time: self.now,
            index: self.index,
            next_inode: self.summary.next_inode,
        };
        self.note_snapshot_time(id);
        self.put::<Snapshots>(&id, &snapshot);
        self.snapshots_mut().by_id.insert(id, snapshot.clone());
        self.put_counter(SnapshotCounter {
            last: id,
            unchanged_since: (kind == SnapshotKind::Automatic)
                .then_some(id)
                .or(counter.unchanged_since),
        });
        Ok(snapshot)
    }

    fn delete_snapshot(&mut self, name: &Name) -> Result<Snapshot, FsError> {
        let snapshot = self.snapshot_named(name)?.clone();
        if self.locked_until(snapshot.id).is_some() {
            return Err(FsError::NotPermitted);
        }
        if self.snapshots_mut().locks.remove(&snapshot.id).is_some() {
            self.remove::<SnapshotLocks>(&snapshot.id);
        }
        self.remove::<Snapshots>(&snapshot.id);
        self.snapshots_mut().by_id.remove(&snapshot.id);
        self.forget_omissions();
        if self.summary.snapshots.counter.unchanged_since == Some(snapshot.id) {
            self.note_change();
        }
        Ok(snapshot)
    }

    fn lock_snapshot(&mut self, name: &Name, until: Timestamp) -> Result<(), FsError> {
        let id = self.snapshot_named(name)?.id;
        let duration_s = until.seconds.saturating_sub(self.now.seconds);
        if !(1..=i64::from(LOCK_DAYS_MAX) * 86_400).contains(&duration_s) {
            return Err(FsError::Range);
        }
        if self.locked_until(id).is_some_and(|current| until < current) {
            return Err(FsError::NotPermitted);
        }
        let ends_s = self
            .summary
            .snapshots
            .retention
            .clock
            .at(self.now)
            .saturating_add(duration_s);
        let lock = SnapshotLock { ends_s };
        self.put::<SnapshotLocks>(&id, &lock);
        self.snapshots_mut().locks.insert(id, lock);
        Ok(())
    }

    pub(crate) fn put_snapshot_settings(&mut self, settings: SnapshotSettings) {
        self.put::<SnapshotSettingsRow>(&(), &settings);
        self.snapshots_mut().settings = settings;
    }

    /// Records that the live filesystem differs from every automatic snapshot.
    pub(crate) fn note_change(&mut self) {
        let mut counter = self.summary.snapshots.counter;
        if counter.unchanged_since.take().is_some() {
            self.put_counter(counter);
        }
    }

    fn put_counter(&mut self, counter: SnapshotCounter) {
        self.put::<SnapshotState>(&(), &counter);
        self.snapshots_mut().counter = counter;
    }

    /// Applies [`crate::LogBody::ObserveTime`].
    pub(crate) fn observe_time(&mut self, reading: ClockReading, state: &ScheduleState) {
        self.change_retention(|record| {
            record.clock.recorded = Some(reading);
            record.state = state.clone();
        });
    }

    /// Records the observed time of a snapshot that is about to be created.
    fn note_snapshot_time(&mut self, id: SnapshotId) {
        let skew_s = self.summary.snapshots.retention.clock.skew_s(self.now);
        if skew_s != self.summary.snapshots.retention.skew_of(id) {
            let older = self.summary.snapshots.by_id.clone();
            self.change_retention(|record| record.note_snapshot(older.keys().copied(), id, skew_s));
        }
    }

    fn change_retention(&mut self, change: impl FnOnce(&mut RetentionRecord)) {
        if self.summary.feature_level >= level::SPACE {
            change(Arc::make_mut(&mut self.snapshots_mut().retention));
            let record = self.summary.snapshots.retention.clone();
            self.put::<Retention>(&(), &record);
        }
    }
}

/// Rejects a new entry named `.snapshots` at the feature levels that reserve this name. A deferred creation
/// from an older mount is accepted, because applications have already seen it.
pub(crate) fn require_unreserved(transaction: &Transaction, name: &Name) -> Result<(), FsError> {
    if name.is_of_snapshots()
        && (level::SNAPSHOTS..level::UNRESERVED_NAMES).contains(&transaction.writer.summary.feature_level)
        && !transaction.deferral.was_used()
    {
        Err(FsError::Exists)
    } else {
        Ok(())
    }
}

/// Applies [`crate::LogBody::PruneHistory`].
pub(crate) fn prune_history(writer: &mut RowWriter, rows: &[Bytes]) -> Result<(), StorageFault> {
    let mut step = Transaction::new(writer, 0);
    let mut released = Vec::new();
    for beginning in rows {
        let Some(history) = step
            .writer
            .histories(KeyRange::prefix(&beginning[..]))?
            .next()
            .transpose()?
        else {
            continue;
        };
        for (until, value) in history.garbage(step.writer)? {
            step.writer.remove::<History>(&HistoryKey {
                table: history.table,
                row: history.row.clone(),
                until: *until,
            });
            if let Some(extent) = kept_extent(history.table, value.as_deref())? {
                step.drop_reference(&extent);
                released.push(extent.chunk);
            }
        }
        if let Some(inode) = owner(&history.row).filter(|_| history.table == Table::Inodes) {
            step.writer.forget_last_state(inode)?;
        }
    }
    step.finish_step(Ok(()), "pruning the history")?;
    writer.note_purged_chunks(&released, &writer.effects.dead.clone())
}
