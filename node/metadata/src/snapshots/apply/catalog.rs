//! Creates, locks and deletes snapshots, which writes a constant number of rows, and prunes the history that they no longer need.

use bytes::Bytes;
use quorumfs_proto::omission::OmitAction;
use quorumfs_proto::snapshot::{
    LOCK_DAYS_MAX, MOUNT_SNAPSHOTS_MAX, SNAPSHOTS_MAX, Schedule, Snapshot, SnapshotAction, SnapshotId,
    SnapshotKind, SnapshotSettings,
};
use quorumfs_proto::{ChunkId, FsError, Name, OperationResult, Timestamp};

use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::command::Effects;
use crate::fault::{Failure, StorageFault};
use crate::limits::level;
use crate::snapshots::pruning::kept_extent;
use crate::snapshots::tables::{History, HistoryKey, SnapshotLocks, Snapshots};
use crate::store::overlay::KeyRange;
use crate::tables::{SnapshotCounter, SnapshotLock, SnapshotSchedule, SnapshotSettingsRow, SnapshotState};

impl RowWriter {
    /// Rejects an action that a mount is not allowed to take. A mount that must not delete automatic snapshots must not make them
    /// expire either, by changing the schedule or by displacing them with its own. Nor may it use up their slots or IDs.
    pub(crate) fn require_allowed_for_mount(&self, action: &SnapshotAction) -> Result<(), FsError> {
        let is_manual = match action {
            SnapshotAction::Create(_, kind) => *kind == SnapshotKind::Manual,
            SnapshotAction::Delete(name) => {
                self.summary.snapshot_named(name).ok_or(FsError::NotFound)?.kind == SnapshotKind::Manual
            }
            SnapshotAction::SetSchedule(_) | SnapshotAction::BeginSchedule(_) => false,
            _ => return Err(FsError::NotPermitted),
        };
        if self.summary.snapshot_settings.mounts_may_delete {
            return Ok(());
        }
        if !is_manual {
            return Err(FsError::NotPermitted);
        }
        let manual = self
            .summary
            .snapshots
            .values()
            .filter(|snapshot| snapshot.kind == SnapshotKind::Manual);
        if matches!(action, SnapshotAction::Create(..))
            && (manual.count() >= MOUNT_SNAPSHOTS_MAX
                || self.summary.snapshot_counter.last.0 >= SnapshotId::LIST.0 / 2)
        {
            return Err(FsError::TooManyLinks);
        }
        Ok(())
    }

    /// Applies a snapshot action. A rejected action changes nothing.
    pub(crate) fn change_snapshots(
        &mut self,
        now: Timestamp,
        action: &SnapshotAction,
    ) -> Result<OperationResult, Failure> {
        if self.summary.feature_level < action.level() {
            return Err(FsError::NotSupported.into());
        }
        let snapshot = match action {
            SnapshotAction::Create(name, kind) => self.create_snapshot(now, name, *kind)?,
            SnapshotAction::Delete(name) => self.delete_snapshot(name)?,
            SnapshotAction::Lock { name, until } => {
                self.lock_snapshot(now, name, *until)?;
                return Ok(OperationResult::Done);
            }
            SnapshotAction::ChangeSettings(change) => {
                self.put_snapshot_settings(self.summary.snapshot_settings.changed_by(*change)?);
                return Ok(OperationResult::Done);
            }
            SnapshotAction::Omit(action) => {
                match action {
                    OmitAction::Exclude(directory) => self.exclude(now, *directory)?,
                    OmitAction::Include(directory) => self.include(*directory)?,
                    OmitAction::Purge { path, skips_locked } => return self.purge(now, path, *skips_locked),
                }
                return Ok(OperationResult::Done);
            }
            SnapshotAction::BeginSchedule(_) if self.layers.contains::<SnapshotSchedule>(&())? => {
                return Ok(OperationResult::Done);
            }
            SnapshotAction::SetSchedule(schedule) | SnapshotAction::BeginSchedule(schedule) => {
                if schedule.count() > Schedule::COUNT_MAX {
                    return Err(FsError::Range.into());
                }
                self.put::<SnapshotSchedule>(&(), schedule);
                return Ok(OperationResult::Done);
            }
        };
        Ok(OperationResult::Snapshot(Box::new(snapshot)))
    }

    fn create_snapshot(
        &mut self,
        now: Timestamp,
        name: &Name,
        kind: SnapshotKind,
    ) -> Result<Snapshot, FsError> {
        name.require_fit_for_snapshot()?;
        let counter = self.summary.snapshot_counter;
        let id = SnapshotId(counter.last.0 + 1);
        if self.summary.snapshot_named(name).is_some() {
            return Err(FsError::Exists);
        }
        if self.summary.snapshots.len() >= SNAPSHOTS_MAX || id == SnapshotId::LIST {
            return Err(FsError::TooManyLinks);
        }
        let snapshot = Snapshot {
            id,
            name: name.clone(),
            kind,
            time: now,
            index: self.index,
            next_inode: self.summary.next_inode,
        };
        self.note_snapshot_time(id, now);
        self.put::<Snapshots>(&id, &snapshot);
        self.summary.snapshots.insert(id, snapshot.clone());
        self.put_counter(SnapshotCounter {
            last: id,
            unchanged_since: (kind == SnapshotKind::Automatic)
                .then_some(id)
                .or(counter.unchanged_since),
        });
        Ok(snapshot)
    }

    fn delete_snapshot(&mut self, name: &Name) -> Result<Snapshot, FsError> {
        let snapshot = self
            .summary
            .snapshot_named(name)
            .ok_or(FsError::NotFound)?
            .clone();
        if self.summary.locked_until(snapshot.id).is_some() {
            return Err(FsError::NotPermitted);
        }
        if self.summary.snapshot_locks.remove(&snapshot.id).is_some() {
            self.remove::<SnapshotLocks>(&snapshot.id);
        }
        self.remove::<Snapshots>(&snapshot.id);
        self.summary.snapshots.remove(&snapshot.id);
        self.forget_omissions();
        if self.summary.snapshot_counter.unchanged_since == Some(snapshot.id) {
            self.note_change();
        }
        Ok(snapshot)
    }

    fn lock_snapshot(&mut self, now: Timestamp, name: &Name, until: Timestamp) -> Result<(), FsError> {
        let id = self.summary.snapshot_named(name).ok_or(FsError::NotFound)?.id;
        let duration_s = until.seconds.saturating_sub(now.seconds);
        if !(1..=i64::from(LOCK_DAYS_MAX) * 86_400).contains(&duration_s) {
            return Err(FsError::Range);
        }
        if self
            .summary
            .locked_until(id)
            .is_some_and(|current| until < current)
        {
            return Err(FsError::NotPermitted);
        }
        let ends_s = self.summary.retention.clock.at(now).saturating_add(duration_s);
        let lock = SnapshotLock { ends_s };
        self.put::<SnapshotLocks>(&id, &lock);
        self.summary.snapshot_locks.insert(id, lock);
        Ok(())
    }

    pub(crate) fn put_snapshot_settings(&mut self, settings: SnapshotSettings) {
        self.put::<SnapshotSettingsRow>(&(), &settings);
        self.summary.snapshot_settings = settings;
    }

    /// Records that the live filesystem differs from every automatic snapshot.
    pub(crate) fn note_change(&mut self) {
        let mut counter = self.summary.snapshot_counter;
        if counter.unchanged_since.take().is_some() {
            self.put_counter(counter);
        }
    }

    fn put_counter(&mut self, counter: SnapshotCounter) {
        self.put::<SnapshotState>(&(), &counter);
        self.summary.snapshot_counter = counter;
    }
}

/// Rejects a new entry named `.snapshots` at the feature levels that reserve this name. A deferred creation from an older mount
/// is accepted, because applications have already seen it.
pub(crate) fn require_unreserved(transaction: &Transaction, name: &Name) -> Result<(), FsError> {
    if name.is_of_snapshots()
        && (level::SNAPSHOTS..level::UNRESERVED_NAMES).contains(&transaction.writer.summary.feature_level)
        && !transaction.has_deferred
    {
        Err(FsError::Exists)
    } else {
        Ok(())
    }
}

/// Applies [`crate::LogBody::PruneHistory`].
pub(crate) fn prune_history(
    writer: &mut RowWriter,
    index: u64,
    now: Timestamp,
    rows: &[Bytes],
) -> Result<Effects, StorageFault> {
    let mut step = Transaction::new(writer, now, 0);
    let mut released = Vec::new();
    rows.iter()
        .try_for_each(|row| prune(&mut step, row, &mut released))?;
    let effects = step.finish_step(Ok(()), index, "pruning the history")?;
    writer.note_purged_chunks(&released, &effects.dead)?;
    Ok(effects)
}

fn prune(
    transaction: &mut Transaction,
    beginning: &[u8],
    released: &mut Vec<ChunkId>,
) -> Result<(), StorageFault> {
    let Some(history) = transaction
        .writer
        .layers
        .histories(KeyRange::prefix(beginning))?
        .next()
        .transpose()?
    else {
        return Ok(());
    };
    for (until, value) in history.garbage(&transaction.writer.layers, &transaction.writer.summary)? {
        transaction.writer.remove::<History>(&HistoryKey {
            table: history.table,
            row: history.row.clone(),
            until: *until,
        });
        if let Some(extent) = kept_extent(history.table, value.as_deref())? {
            transaction.drop_reference(&extent);
            released.push(extent.chunk);
        }
    }
    Ok(())
}
