//! *Dormant holds*: the unlinked files that an expired session keeps for its absent mount.
//!
//! They last until the mount's next session takes them over, the session is forgotten or fenced, or space is
//! low. Invariant: a session has fewer of them than one command can drop, so one step handles them all.

use quorumfs_proto::{InodeNumber, SessionId};

use crate::apply::writer::RowWriter;
use crate::command::UnlinkedReply;
use crate::fault::{Failure, StorageFault};
use crate::limits::{COMMAND_FREED_EXTENTS_MAX, level};
use crate::store::overlay::KeyRange;
use crate::tables::{Departed, Holds, Lanes, Unlinked, UnlinkedQueue};
use crate::view::View;

const HOLDS_MAX: usize = COMMAND_FREED_EXTENTS_MAX as usize;

impl RowWriter {
    /// Prepares the holds of an expiring session for the absence of its mount. Returns false if they must be
    /// dropped instead.
    pub(crate) fn make_holds_dormant(&mut self, session: SessionId) -> Result<bool, StorageFault> {
        if self.summary.feature_level < level::RESUMPTION || self.identity_of(session)?.is_none() {
            return Ok(false);
        }
        let Some(room) = (HOLDS_MAX - 1).checked_sub(self.holds_of(session)?.len()) else {
            return Ok(false);
        };
        self.presume_holds(session, room)?;
        for inode in self.holds_of(session)? {
            // Uploads into the same quota must not wait for the mount's return.
            self.refund_unnamed(inode)?;
        }
        Ok(true)
    }

    /// Holds at most `max` inodes that were unlinked up to the session's last command, and that it has had no
    /// time to report. A program removes its temporary file just after it has created it.
    fn presume_holds(&mut self, session: SessionId, max: usize) -> Result<(), StorageFault> {
        let lanes = self.collect::<Lanes>(KeyRange::prefix(&session), usize::MAX)?;
        let outcomes = lanes.iter().filter_map(|(_, lane)| lane.result.as_ref().ok());
        let last = outcomes.map(|outcome| outcome.index).max();
        let Some((from, through)) = self.summary.unlinked.marks.of(session).zip(last) else {
            return Ok(());
        };
        let reply = UnlinkedReply {
            session,
            from,
            through,
            held: Vec::new(),
        };
        let token = self.session_token(session);
        let unreported = KeyRange::ALL.after(&(from, InodeNumber(u64::MAX)));
        for (_, inode) in self.collect_keys::<UnlinkedQueue>(unreported, max)? {
            if token.map_or(Ok(true), |token| self.is_in_scope(token, inode))? {
                self.hold(&reply, from, inode)?;
            }
        }
        Ok(())
    }

    fn holds_of(&self, session: SessionId) -> Result<Vec<InodeNumber>, StorageFault> {
        let holds = self.collect_keys::<Holds>(KeyRange::prefix(&session), HOLDS_MAX)?;
        Ok(holds.into_iter().map(|(_, inode)| inode).collect())
    }

    /// Gives the dormant holds of `from` to the live session `to`.
    pub(crate) fn move_holds(&mut self, from: SessionId, to: SessionId) -> Result<(), StorageFault> {
        for inode in self.holds_of(from)? {
            let mut record = self.unlinked(inode)?;
            record.holds += u32::from(!self.contains::<Holds>(&(to, inode))?);
            if record.maker == Some(from) {
                record.maker = Some(to);
            }
            self.put::<Unlinked>(&inode, &record);
            self.put::<Holds>(&(to, inode), &());
            self.drop_hold(from, inode)?;
        }
        Ok(())
    }

    /// Applies [`crate::LogBody::DropDormantHolds`].
    pub(crate) fn drop_dormant_holds(&mut self, session: SessionId) -> Result<(), StorageFault> {
        if self.summary.feature_level >= level::RESUMPTION && !self.is_living(session) {
            self.drop_holds(session, COMMAND_FREED_EXTENTS_MAX)?;
        }
        Ok(())
    }
}

impl View {
    /// Returns an expired session that has dormant holds.
    pub fn dormant_holder(&self) -> Result<Option<SessionId>, Failure> {
        let mut rest = KeyRange::ALL;
        while let Some(((session, _), ())) = self.layers.first::<Holds>(rest)? {
            if !self.is_living(session) && !self.contains::<Departed>(&session)? {
                return Ok(Some(session));
            }
            rest = KeyRange::ALL.after(&(session, InodeNumber(u64::MAX)));
        }
        Ok(None)
    }
}
