//! Derives the events of a command from what each of its operations has done.
//!
//! Events of names follow from the entries that an operation has written, whichever operation it is. Hidden
//! entries are disregarded, so a move out of a hidden tree is a creation, and a move into one a removal.
//!
//! Invariant: a command whose changes are all merged reads no row here, and writes none.

use quorumfs_proto::command::{SetTime, Target};
use quorumfs_proto::journal::{Attribution, EventKind, Subject};
use quorumfs_proto::{AclKind, FileKind, InodeNumber, Operation, OperationResult, SessionId, Timestamp};
use smallvec::SmallVec;

use super::directories::{Path, Spot, is_hidden};
use super::merging::{digest, stamp_after};
use super::rows::{Draft, NewEvent};
use crate::apply::transaction::Transaction;
use crate::fault::{Failure, StorageFault};
use crate::tables::{EventStamp, PlaceChange, StampDigest};
use crate::view::View;

/// The namespace of the extended attributes with which the nodes keep track of their own work.
const MARKERS: &[u8] = b"trusted.quorumfs.";

/// Collects the events of one command.
pub(crate) struct Recorder<'c> {
    session: SessionId,
    attribution: Option<&'c Attribution>,
    /// The leader's clock. The effective time would stand still after a wrong date.
    time: Timestamp,
    /// The user ID of the present operation, and its digest once that was needed.
    uid: Option<u32>,
    digest: Option<StampDigest>,
    /// The numbers of place changes and of written rows before the present operation.
    changes_before: usize,
    writes_before: usize,
    draft: Draft,
}

impl<'c> Recorder<'c> {
    /// Returns `None` until the journal has started.
    pub(crate) fn new(
        transaction: &Transaction,
        session: SessionId,
        attribution: Option<&'c Attribution>,
        time: Timestamp,
    ) -> Option<Recorder<'c>> {
        let has_started = transaction.writer.summary.recording.has_started();
        has_started.then(|| Recorder {
            session,
            attribution,
            time,
            uid: None,
            digest: None,
            changes_before: transaction.place_changes.len(),
            writes_before: transaction.writer.write_count(),
            draft: Draft::default(),
        })
    }

    /// Notes the events of the operation at `position`, which has just succeeded.
    pub(crate) fn note(
        &mut self,
        transaction: &mut Transaction,
        position: usize,
        operation: &Operation,
        result: &OperationResult,
    ) -> Result<(), Failure> {
        let uid = self.attribution.and_then(|stated| stated.uid_at(position));
        if uid != self.uid {
            (self.uid, self.digest) = (uid, None);
        }
        if transaction.place_changes.len() > self.changes_before {
            self.note_names(transaction)?;
            self.changes_before = transaction.place_changes.len();
        }
        let writes = transaction.writer.write_count();
        let has_written = std::mem::replace(&mut self.writes_before, writes) < writes;
        if let Some((target, kinds)) = changes_of(operation, result, has_written) {
            let inode = transaction.resolve(target)?;
            for kind in kinds.into_iter().flatten() {
                self.note_change(transaction, inode, kind)?;
            }
        }
        Ok(())
    }

    /// Writes the events, if there are any. They are rolled back with the command.
    pub(crate) fn finish(self, transaction: &mut Transaction) -> Result<(), StorageFault> {
        (self.draft).store(transaction, self.session, self.attribution, self.time)
    }

    fn note_names(&mut self, transaction: &mut Transaction) -> Result<(), StorageFault> {
        let changes = &transaction.place_changes[self.changes_before..];
        for change in changes {
            if change.kind == FileKind::Directory {
                self.draft.directories.forget(change.inode);
            }
            if let Some(loaded) = transaction.inodes.get_mut(&change.inode) {
                loaded.record.stamp = None;
            }
        }
        let mut shown = SmallVec::<(&PlaceChange, Path), 4>::new();
        for change in changes.iter().filter(|it| !is_hidden(&it.name, it.kind)) {
            if let Some(path) = self.draft.directories.find(transaction, change.directory())? {
                shown.push((change, path));
            }
        }
        let added = || shown.iter().filter(|(change, _)| change.is_added);
        let removed = || shown.iter().filter(|(change, _)| !change.is_added);
        let has_moved = |old: &PlaceChange| added().any(|(new, _)| new.inode == old.inode);
        for entry @ (old, _) in removed() {
            if !has_moved(old) && !added().any(|(new, _)| new.has_name_of(old)) {
                let event = NewEvent::new(EventKind::Removed, subject(old), spot(entry));
                self.draft.add(transaction.writer, self.uid, event)?;
            }
        }
        for entry @ (new, _) in added() {
            let from = removed().find(|(old, _)| old.inode == new.inode);
            let replaced = removed().find(|(old, _)| new.has_name_of(old) && !has_moved(old));
            let loaded = transaction.inodes.get(&new.inode);
            let is_further = new.kind != FileKind::Directory
                && loaded.is_some_and(|file| file.record.attributes.links > 1)
                && !changes.iter().any(|old| !old.is_added && old.inode == new.inode);
            let kind = match (from, is_further) {
                (Some(_), _) => EventKind::Renamed,
                (None, true) => EventKind::Linked,
                (None, false) => EventKind::Created,
            };
            let event = NewEvent {
                from: from.map(spot),
                replaced: replaced.map(|(old, _)| subject(old)),
                ..NewEvent::new(kind, subject(new), spot(entry))
            };
            self.draft.add(transaction.writer, self.uid, event)?;
            if kind == EventKind::Created
                && let Some(loaded) = transaction.inodes.get_mut(&new.inode)
            {
                loaded.record.stamp = Some(self.stamp(transaction.writer, None, kind));
            }
        }
        Ok(())
    }

    /// Notes a write, or a change of permissions or attributes.
    fn note_change(
        &mut self,
        transaction: &mut Transaction,
        inode: InodeNumber,
        kind: EventKind,
    ) -> Result<(), StorageFault> {
        let record = transaction.inodes.get(&inode).map(|loaded| &loaded.record);
        let Some(record) = record.filter(|record| record.attributes.links > 0) else {
            return Ok(());
        };
        // Without this event, a directory that is closed and then deleted would show its names again.
        let guards_names = kind == EventKind::Permissions && record.attributes.kind == FileKind::Directory;
        if guards_names {
            self.draft.directories.forget(inode);
        }
        let stamp = self.stamp(transaction.writer, record.stamp, kind);
        if record.stamp == Some(stamp) && (!guards_names || self.draft.ends_with_permissions_of(inode)) {
            return Ok(());
        }
        let subject = Subject {
            inode,
            kind: record.attributes.kind,
        };
        let spot = self.draft.directories.spot_of(transaction, record)?;
        if let Some(loaded) = transaction.inodes.get_mut(&inode) {
            loaded.record.stamp = spot.is_some().then_some(stamp);
        }
        match spot {
            Some(spot) => (self.draft).add(transaction.writer, self.uid, NewEvent::new(kind, subject, spot)),
            None => Ok(()),
        }
    }

    fn stamp(&mut self, view: &View, before: Option<EventStamp>, kind: EventKind) -> EventStamp {
        let compute = || digest(view, self.session, self.attribution, self.uid, self.time);
        stamp_after(before, *self.digest.get_or_insert_with(compute), kind)
    }
}

fn subject(change: &PlaceChange) -> Subject {
    Subject {
        inode: change.inode,
        kind: change.kind,
    }
}

fn spot((change, path): &(&PlaceChange, Path)) -> Spot {
    Spot {
        path: *path,
        name: Some(change.name.clone()),
    }
}

/// Returns the inode whose data, permissions or attributes `operation` has changed, with the kinds of those
/// changes. `has_written` tells whether it has written a row.
fn changes_of(
    operation: &Operation,
    result: &OperationResult,
    has_written: bool,
) -> Option<(Target, [Option<EventKind>; 3])> {
    let (inode, kind) = match operation {
        Operation::SetAttributes { inode, changes } => {
            let sets_permissions = changes.mode.is_some() || changes.uid.is_some() || changes.gid.is_some();
            // Every truncation sets the present time, whether or not the kernel asks for that too.
            let sets_time = match changes.mtime {
                Some(SetTime::Now) => changes.size.is_none(),
                time => time.is_some(),
            };
            let kinds = [
                changes.size.map(|_| EventKind::Written),
                sets_permissions.then_some(EventKind::Permissions),
                sets_time.then_some(EventKind::Attributes),
            ];
            return Some((*inode, kinds));
        }
        // Removing an absent ACL succeeds.
        Operation::RemoveXattr { .. } if !has_written => return None,
        Operation::SetXattr { inode, name, .. } | Operation::RemoveXattr { inode, name } => {
            if name.as_bytes().starts_with(MARKERS) {
                return None;
            }
            let kind = AclKind::of(name).map_or(EventKind::Attributes, |_| EventKind::Permissions);
            (*inode, kind)
        }
        Operation::Write {
            inode,
            extents,
            mtime,
            ..
        } if extents.is_empty() => (*inode, mtime.map(|_| EventKind::Attributes)?),
        Operation::Append { inode, extents, .. } if extents.is_empty() => (*inode, EventKind::Attributes),
        Operation::CopyRange { .. } if matches!(result, OperationResult::Processed { bytes: 0 }) => {
            return None;
        }
        _ => (operation.signature().content?.0, EventKind::Written),
    };
    Some((inode, [Some(kind), None, None]))
}
