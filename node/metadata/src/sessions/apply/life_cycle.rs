//! The life cycle of a session: it is opened, then ended, and finally forgotten together with the results stored in its lanes.

use imbl::OrdMap;
use quorumfs_proto::{SessionId, Timestamp};

use crate::apply::writer::RowWriter;
use crate::command::{ApplyResult, SessionKey};
use crate::fault::StorageFault;
use crate::limits::{COMMAND_FREED_EXTENTS_MAX, level};
use crate::store::overlay::KeyRange;
use crate::tables::{Departed, Lanes, Marks, Orphans, Pins, SessionKeys, SessionRecord, Sessions};

impl RowWriter {
    pub(crate) fn open_session(
        &mut self,
        now: Timestamp,
        session: SessionId,
        description: &str,
    ) -> Result<ApplyResult, StorageFault> {
        match self.get::<Sessions>(&session)? {
            Some(record) if record.ended.is_some() => Ok(ApplyResult::UnknownSession),
            Some(_) => Ok(ApplyResult::Done),
            None => {
                let record = SessionRecord {
                    description: description.to_owned(),
                    opened: now,
                    ended: None,
                    chunk_low_water: 0,
                };
                self.put::<Sessions>(&session, &record);
                self.summary.living.insert(session, 0);
                self.summary.marks.opened(session, None);
                Ok(ApplyResult::Done)
            }
        }
    }

    /// Like [`RowWriter::open_session`], but also stores the session's key and gives the session a mark, so that it is queried
    /// about the inodes unlinked from now on. Returns `WrongKey` if the session exists with another key.
    pub(crate) fn open_session_with_key(
        &mut self,
        now: Timestamp,
        session: SessionId,
        description: &str,
        key: &SessionKey,
    ) -> Result<ApplyResult, StorageFault> {
        match self.get::<SessionKeys>(&session)? {
            Some(known) if known != *key => return Ok(ApplyResult::WrongKey),
            Some(_) => return self.open_session(now, session, description),
            None => {}
        }
        let opened = self.open_session(now, session, description)?;
        if opened != ApplyResult::Done {
            return Ok(opened);
        }
        self.put::<SessionKeys>(&session, key);
        self.put_mark(session, self.index);
        Ok(opened)
    }

    /// Like [`RowWriter::open_session_with_key`], for a session that never holds an unlinked inode: it is never queried.
    pub(crate) fn open_content_session(
        &mut self,
        now: Timestamp,
        session: SessionId,
        description: &str,
        key: &SessionKey,
    ) -> Result<ApplyResult, StorageFault> {
        let opened = self.open_session_with_key(now, session, description, key)?;
        if opened == ApplyResult::Done {
            self.put_mark(session, u64::MAX);
        }
        Ok(opened)
    }

    /// Ends a session. If its mount `may_return`, its locks stay dormant.
    pub(crate) fn end_session(
        &mut self,
        now: Timestamp,
        session: SessionId,
        may_return: bool,
    ) -> Result<ApplyResult, StorageFault> {
        let Some(mut record) = self.get::<Sessions>(&session)? else {
            return Ok(ApplyResult::UnknownSession);
        };
        let has_dormant_locks = self.summary.feature_level >= level::ABSENCES;
        if record.ended.is_none() {
            record.ended = Some(now);
            self.put::<Sessions>(&session, &record);
            self.summary.living.remove(&session);
            self.forget_silence(session);
            if self.summary.marks.of(session).is_some() {
                self.remove::<Marks>(&session);
            }
            self.summary.marks.ended(session);
            self.end_write_leases(session)?;
            let (pins, _) = self.drop_pins(session, COMMAND_FREED_EXTENTS_MAX)?;
            let (holds, _) = self.drop_holds(session, COMMAND_FREED_EXTENTS_MAX)?;
            let locks = if may_return && has_dormant_locks {
                self.make_locks_dormant(session)?
            } else {
                self.drop_locks(session, COMMAND_FREED_EXTENTS_MAX)?.0
            };
            // Below level 3, `View::reclaimable` finds the pins that one step could not drop.
            if [pins, holds, locks].contains(&Left::Some) && self.summary.feature_level >= level::BOUNDED_WORK
            {
                self.put::<Departed>(&session, &());
            }
        } else if has_dormant_locks && !may_return {
            // An administrator has evicted the mount just as its session expired. One step drops all dormant locks.
            self.drop_locks(session, COMMAND_FREED_EXTENTS_MAX)?;
        }
        Ok(ApplyResult::Done)
    }

    pub(crate) fn forget_session(&mut self, session: SessionId) -> Result<ApplyResult, StorageFault> {
        let Some(record) = self.get::<Sessions>(&session)? else {
            return Ok(ApplyResult::Done);
        };
        if record.ended.is_none() {
            return Ok(ApplyResult::Done);
        }
        let (pins, _) = self.drop_pins(session, COMMAND_FREED_EXTENTS_MAX)?;
        let (holds, _) = self.drop_holds(session, COMMAND_FREED_EXTENTS_MAX)?;
        let (locks, _) = self.drop_locks(session, COMMAND_FREED_EXTENTS_MAX)?;
        if [pins, holds, locks].contains(&Left::Some) {
            return Ok(ApplyResult::Done);
        }
        if self.layers.contains::<Departed>(&session)? {
            self.remove::<Departed>(&session);
        }
        if self.layers.contains::<SessionKeys>(&session)? {
            self.remove::<SessionKeys>(&session);
        }
        let lanes = KeyRange::prefix(&session.0.to_be_bytes());
        // At most `LANES_MAX` rows.
        for (lane, _) in self.collect::<Lanes>(lanes, usize::MAX)? {
            self.remove::<Lanes>(&lane);
        }
        self.unbind_session(session);
        self.remove::<Sessions>(&session);
        Ok(ApplyResult::Done)
    }

    pub(crate) fn raise_low_water(&mut self, session: SessionId, to: u64) -> Result<(), StorageFault> {
        let mut record = self
            .get::<Sessions>(&session)?
            .ok_or_else(|| StorageFault::inconsistent(format!("live session {session} has no row")))?;
        record.chunk_low_water = to;
        self.put::<Sessions>(&session, &record);
        OrdMap::insert(&mut self.summary.living, session, to);
        Ok(())
    }

    /// Drops at most `max` pins of this session. Returns whether any may be left, and how many were dropped.
    pub(crate) fn drop_pins(&mut self, session: SessionId, max: u32) -> Result<(Left, u32), StorageFault> {
        let prefix = KeyRange::prefix(&session.0.to_be_bytes());
        let pins = self.collect::<Pins>(prefix, max as usize)?;
        let dropped = pins.len() as u32;
        for ((session, inode), ()) in pins {
            self.remove::<Pins>(&(session, inode));
            let Some(mut orphan) = self.get::<Orphans>(&inode)? else {
                return Err(StorageFault::inconsistent(format!(
                    "pinned inode {inode} is not an orphan"
                )));
            };
            orphan.waiting_for.retain(|waiting| *waiting != session);
            if orphan.waiting_for.is_empty() {
                self.put_reclaimable(inode);
            }
            self.put::<Orphans>(&inode, &orphan);
        }
        Ok((Left::after(dropped, max), dropped))
    }
}

/// Whether a step may have left work for a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Left {
    None,
    Some,
}

impl Left {
    /// Returns whether a step that may process `max` rows, and has processed `done`, may have left some.
    pub(crate) fn after(done: u32, max: u32) -> Left {
        match done == max {
            true => Left::Some,
            false => Left::None,
        }
    }
}
