//! The life cycle of a session: it is opened, then ended, and finally forgotten together with the results
//! stored in its lanes.

use quorumfs_proto::{FsError, SessionClient, SessionId, Timestamp};

use crate::apply::writer::RowWriter;
use crate::command::{ApplyResult, SessionKey};
use crate::fault::{Failure, StorageFault};
use crate::limits::{COMMAND_FREED_EXTENTS_MAX, level};
use crate::sessions::mounts::Successors;
use crate::store::overlay::KeyRange;
use crate::tables::{Departed, Lanes, SessionKeys, SessionRecord, Sessions, Silences};
use crate::tokens::TokenId;

/// What a client presents to open a session.
#[derive(Clone, Copy)]
pub(crate) enum Proof<'a> {
    Nothing,
    Key(&'a SessionKey),
    KeyAndToken(&'a SessionKey, TokenId),
}

impl RowWriter {
    /// Opens the session of a client, unless that is fenced. `stamp` is the leader's clock.
    pub(crate) fn admit(
        &mut self,
        stamp: Timestamp,
        session: SessionId,
        client: &SessionClient,
        proof: Proof,
    ) -> Result<ApplyResult, Failure> {
        if self.is_fenced(client)? {
            return Err(FsError::AccessDenied.into());
        }
        match proof {
            Proof::KeyAndToken(key, token) => self.open_scoped_session(stamp, session, client, key, token),
            _ if self.session_token(session).is_some() => Ok(ApplyResult::WrongKey),
            Proof::Key(key) => self.open_session_with_key(session, client, key),
            Proof::Nothing => self.open_session(session, client),
        }
    }

    fn open_session(&mut self, session: SessionId, client: &SessionClient) -> Result<ApplyResult, Failure> {
        match self.get::<Sessions>(&session)? {
            Some(record) if record.ended.is_some() => Ok(ApplyResult::UnknownSession),
            Some(_) => Ok(ApplyResult::Done),
            None => {
                let record = SessionRecord {
                    client: client.clone(),
                    opened: self.now,
                    ended: None,
                    chunk_low_water: 0,
                };
                self.put::<Sessions>(&session, &record);
                self.sessions_mut().living.insert(session, 0);
                self.add_unmarked(session);
                Ok(ApplyResult::Done)
            }
        }
    }

    /// Like [`RowWriter::open_session`], but also stores the session's key and gives the session a mark, so
    /// that it is queried about the inodes unlinked from now on. Returns `WrongKey` if the session exists
    /// with another key.
    pub(crate) fn open_session_with_key(
        &mut self,
        session: SessionId,
        client: &SessionClient,
        key: &SessionKey,
    ) -> Result<ApplyResult, Failure> {
        match self.get::<SessionKeys>(&session)? {
            Some(known) if known != *key => return Ok(ApplyResult::WrongKey),
            Some(_) => return self.open_session(session, client),
            None => {}
        }
        let opened = self.open_session(session, client)?;
        if opened == ApplyResult::Done {
            self.put::<SessionKeys>(&session, key);
            self.put_mark(session, self.index);
        }
        Ok(opened)
    }

    /// Like [`RowWriter::open_session_with_key`], for a session that never holds an unlinked inode: it is
    /// never queried.
    pub(crate) fn open_content_session(
        &mut self,
        session: SessionId,
        client: &SessionClient,
        key: &SessionKey,
    ) -> Result<ApplyResult, Failure> {
        let opened = self.open_session_with_key(session, client, key)?;
        if opened == ApplyResult::Done {
            self.put_mark(session, u64::MAX);
        }
        Ok(opened)
    }

    /// Ends a session. If its mount `may_return`, its locks and holds stay dormant.
    pub(crate) fn end_session(
        &mut self,
        session: SessionId,
        may_return: bool,
    ) -> Result<ApplyResult, Failure> {
        let Some(mut record) = self.get::<Sessions>(&session)? else {
            return Ok(ApplyResult::UnknownSession);
        };
        let has_dormant_locks = self.summary.feature_level >= level::ABSENCES;
        if record.ended.is_none() {
            record.ended = Some(self.now);
            self.put::<Sessions>(&session, &record);
            self.sessions_mut().living.remove(&session);
            self.note_absence(session)?;
            self.forget_silence(session);
            let keeps_holds = may_return && self.make_holds_dormant(session)?;
            self.remove_mark(session);
            self.end_write_leases(session)?;
            let pins = self.drop_pins(session, COMMAND_FREED_EXTENTS_MAX)?;
            let holds = match keeps_holds {
                true => 0,
                false => self.drop_holds(session, COMMAND_FREED_EXTENTS_MAX)?,
            };
            let locks = if may_return && has_dormant_locks {
                self.make_locks_dormant(session)?
            } else {
                self.drop_locks(session, COMMAND_FREED_EXTENTS_MAX)?
            };
            // A full step may have left rows. Below level 3, `View::reclaimable` finds the pins that one step
            // could not drop.
            if [pins, holds, locks].contains(&COMMAND_FREED_EXTENTS_MAX)
                && self.summary.feature_level >= level::BOUNDED_WORK
            {
                self.put::<Departed>(&session, &());
            }
        } else if has_dormant_locks && !may_return {
            // An administrator has evicted the mount just as its session expired. One step drops all dormant
            // locks.
            self.drop_locks(session, COMMAND_FREED_EXTENTS_MAX)?;
            self.drop_dormant_holds(session)?;
        }
        Ok(ApplyResult::Done)
    }

    pub(crate) fn forget_session(&mut self, session: SessionId) -> Result<(), StorageFault> {
        if self
            .get::<Sessions>(&session)?
            .is_none_or(|record| record.ended.is_none())
        {
            return Ok(());
        }
        let pins = self.drop_pins(session, COMMAND_FREED_EXTENTS_MAX)?;
        let holds = self.drop_holds(session, COMMAND_FREED_EXTENTS_MAX)?;
        let locks = self.drop_locks(session, COMMAND_FREED_EXTENTS_MAX)?;
        let chunks = self.drop_dead_chunks(session, 0..=u64::MAX)?;
        if [pins, holds, locks, chunks].contains(&COMMAND_FREED_EXTENTS_MAX) {
            return Ok(());
        }
        self.remove_existing::<Departed>(&session)?;
        self.remove_existing::<SessionKeys>(&session)?;
        self.remove_existing::<Successors>(&session)?;
        let lanes = KeyRange::prefix(&session);
        // At most `LANES_MAX` rows.
        for (lane, _) in self.collect::<Lanes>(lanes, usize::MAX)? {
            self.remove::<Lanes>(&lane);
        }
        self.unbind_session(session);
        self.limit_absences(session)?;
        self.remove::<Sessions>(&session);
        Ok(())
    }

    pub(crate) fn raise_low_water(&mut self, session: SessionId, to: u64) -> Result<(), StorageFault> {
        let mut record = self
            .get::<Sessions>(&session)?
            .ok_or_else(|| StorageFault::inconsistent(format!("live session {session} has no row")))?;
        self.drop_dead_chunks(session, record.chunk_low_water..=to - 1)?;
        record.chunk_low_water = to;
        self.put::<Sessions>(&session, &record);
        self.sessions_mut().living.insert(session, to);
        Ok(())
    }

    /// Applies [`crate::LogBody::NoteSilences`].
    pub(crate) fn note_silences(&mut self, silences: &[(SessionId, u64)]) {
        for &(session, silent_ms) in silences {
            if !self.is_living(session) {
                continue;
            }
            match silent_ms {
                0 => self.forget_silence(session),
                _ => {
                    self.put::<Silences>(&session, &silent_ms);
                    self.sessions_mut().silences.insert(session, silent_ms);
                }
            }
        }
    }

    /// Clears the recorded silence of a session that has sent a message or has ended.
    pub(crate) fn forget_silence(&mut self, session: SessionId) {
        if self.sessions_mut().silences.remove(&session).is_some() {
            self.remove::<Silences>(&session);
        }
    }
}
