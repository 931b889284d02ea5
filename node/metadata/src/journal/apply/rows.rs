//! Builds the row of a command's events, and writes it with its actors and segments.
//!
//! Invariant: no event vanishes. One that a row cannot hold, because the disks are full or because its path
//! is unknown or does not fit, extends a gap of its actor.

use quorumfs_proto::journal::{Attribution, Change, EventKind, GapCause, Location, Subject};
use quorumfs_proto::{FileKind, InodeNumber, SessionId, Timestamp};

use super::directories::{Directories, Spot, recorded};
use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::StorageFault;
use crate::journal::segments::{segment_keys, with_entry};
use crate::journal::tables::{EventRow, JournalRows, JournalSegments};
use crate::view::View;

/// An event whose directories are not listed yet.
pub(super) struct NewEvent {
    pub(super) kind: EventKind,
    pub(super) subject: Subject,
    pub(super) spot: Spot,
    pub(super) from: Option<Spot>,
    pub(super) replaced: Option<Subject>,
}

impl NewEvent {
    pub(super) fn new(kind: EventKind, subject: Subject, spot: Spot) -> NewEvent {
        NewEvent {
            kind,
            subject,
            spot,
            from: None,
            replaced: None,
        }
    }
}

/// The events of a command so far.
#[derive(Default)]
pub(super) struct Draft {
    pub(super) directories: Directories,
    /// The user IDs to which the events refer, in place of the actors.
    uids: Vec<Option<u32>>,
    events: Vec<(u16, Change)>,
    /// The user IDs whose events did not fit.
    uids_left_out: Vec<Option<u32>>,
}

impl Draft {
    pub(super) fn add(&mut self, view: &View, uid: Option<u32>, event: NewEvent) -> Result<(), StorageFault> {
        let admit = |spot: Spot| Some((self.directories.admit(spot.path)?, spot.name));
        let (to, from) = match (admit(event.spot), event.from.map(admit)) {
            (None, _) | (_, Some(None)) => {
                position_in(&mut self.uids_left_out, uid);
                return Ok(());
            }
            (Some(to), from) => (to, from.flatten()),
        };
        let mut locate = |(at, name)| {
            let directory = self.directories.list(view, at);
            directory.map(|directory| Location { directory, name })
        };
        let change = Change {
            kind: event.kind,
            actor: position_in(&mut self.uids, uid),
            subject: event.subject,
            from: from.map(&mut locate).transpose()?,
            location: locate(to)?,
            replaced: event.replaced,
            run_from: None,
        };
        // An operation has at most three events.
        self.events.push((self.events.len() as u16, change));
        Ok(())
    }

    /// Whether the last event has created `inode`, or changed its permissions. One more such event would tell
    /// nothing, and a new directory in a team's folder gets its owner and ACLs in further operations.
    pub(super) fn ends_with_permissions_of(&self, inode: InodeNumber) -> bool {
        self.events.last().is_some_and(|(_, last)| {
            last.subject.inode == inode && matches!(last.kind, EventKind::Created | EventKind::Permissions)
        })
    }

    pub(super) fn store(
        self,
        transaction: &mut Transaction,
        session: SessionId,
        attribution: Option<&Attribution>,
        time: Timestamp,
    ) -> Result<(), StorageFault> {
        if self.events.is_empty() && self.uids_left_out.is_empty() {
            return Ok(());
        }
        let writer = &mut *transaction.writer;
        let actor = writer.actor_of(session, attribution.map(|stated| &stated.actor))?;
        let sender = writer.sender(actor)?;
        let actors = self.uids.iter().map(|uid| writer.store_actor(&sender, *uid));
        let actors = actors.collect::<Result<_, _>>()?;
        let mut row = EventRow {
            time,
            observed_s: writer.retention().clock.at(writer.now),
            actors,
            directories: self.directories.into_listed(),
            events: self.events,
        };
        let cause = if attribution.is_some_and(|stated| stated.is_on_reserve) {
            for actor in &row.actors {
                writer.extend_gap(*actor, &row, GapCause::Space)?;
            }
            GapCause::Space
        } else {
            writer.store_events(&row)?;
            GapCause::Cap
        };
        if self.uids_left_out.is_empty() {
            return Ok(());
        }
        let root = transaction.peek(InodeNumber::ROOT)?;
        let root = root.ok_or_else(|| StorageFault::inconsistent("there is no root directory"))?;
        let writer = &mut *transaction.writer;
        row.directories = vec![recorded(writer, &root.attributes)?];
        row.events = vec![(0, anywhere())];
        for uid in self.uids_left_out {
            let actor = writer.store_actor(&sender, uid)?;
            row.actors = vec![actor];
            writer.extend_gap(actor, &row, cause)?;
        }
        Ok(())
    }
}

impl RowWriter {
    /// Stores `row` for the current entry, and indexes it.
    pub(crate) fn store_events(&mut self, row: &EventRow) -> Result<(), StorageFault> {
        if row.events.is_empty() {
            return Ok(());
        }
        let index = self.index;
        for segment in segment_keys(index, row) {
            let before = self.get::<JournalSegments>(&segment)?.unwrap_or(0);
            let entries = with_entry(before, index);
            if entries != before {
                self.put::<JournalSegments>(&segment, &entries);
            }
        }
        self.put::<JournalRows>(&index, row);
        Ok(())
    }
}

/// Returns a change of the root directory, whose gap covers every path.
fn anywhere() -> Change {
    Change {
        kind: EventKind::Attributes,
        actor: 0,
        subject: Subject {
            inode: InodeNumber::ROOT,
            kind: FileKind::Directory,
        },
        location: Location {
            directory: 0,
            name: None,
        },
        from: None,
        replaced: None,
        run_from: None,
    }
}

/// Returns the position of `uid` in `uids`, and adds it if it is missing.
fn position_in(uids: &mut Vec<Option<u32>>, uid: Option<u32>) -> u32 {
    let known = uids.iter().rposition(|known| *known == uid);
    known.unwrap_or_else(|| {
        uids.push(uid);
        uids.len() - 1
    }) as u32
}
