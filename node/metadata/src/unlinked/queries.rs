//! Queries that tell the leader which sessions to poll about which unlinked inodes, and whether anything can be freed. The protocol
//! is described in `unlinked::apply::holds`.

use quorumfs_proto::{FileKind, InodeNumber, SessionId};

use crate::fault::Failure;
use crate::store::overlay::{Direction, KeyRange};
use crate::store::summary::Summary;
use crate::tables::{Departed, Holds, Inodes, Orphans, Pins, Reclaimable, Rows, UnlinkedQueue};
use crate::tokens::tables::RemovedTokens;
use crate::view::View;

/// Maximum number of inodes that are examined to find a removed tree.
const REMOVED_TREES_SOUGHT_MAX: usize = 64;

/// Unlinked inodes about which a session has not replied, oldest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnlinkedPage {
    /// The log index up to which the session has replied.
    pub from: u64,
    /// The log index up to which the list is complete.
    pub through: u64,
    /// Numbers of the inodes.
    pub inodes: Vec<InodeNumber>,
}

impl Summary {
    /// Returns the key range of `UnlinkedQueue` that may still contain rows.
    pub(crate) fn queued(&self) -> KeyRange {
        KeyRange::prefix(&[]).starting_at(&UnlinkedQueue::key(&self.queue_from))
    }

    /// Returns the key range of `Reclaimable` that may still contain rows.
    pub(crate) fn reclaimable(&self) -> KeyRange {
        KeyRange::prefix(&[]).starting_at(&Reclaimable::key(&self.reclaimable_from))
    }
}

/// The progress of freeing unlinked inodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freeing {
    /// Sessions are still being polled, or inodes are ready to be freed.
    InFlight,
    /// The remaining inodes are open in some session.
    WhenClosed,
    /// Nothing is left to free.
    Complete,
}

impl View {
    /// Returns the next inodes to poll a live session about: up to `max`, plus any others unlinked by the same command as the last.
    /// Returns `None` if there are none, or if the session has no mark.
    pub fn unlinked_page(&self, session: SessionId, max: usize) -> Result<Option<UnlinkedPage>, Failure> {
        let Some(mark) = self.summary.marks.of(session) else {
            return Ok(None);
        };
        let mut page = UnlinkedPage {
            from: mark,
            through: mark,
            inodes: Vec::new(),
        };
        let beyond = KeyRange::prefix(&[]).after(&UnlinkedQueue::key(&(mark, InodeNumber(u64::MAX))));
        for row in self.layers.scan::<UnlinkedQueue>(beyond, Direction::Up)? {
            let ((since, inode), ()) = row?;
            if page.inodes.len() >= max && since != page.through {
                break;
            }
            page.through = since;
            page.inodes.push(inode);
        }
        Ok((!page.inodes.is_empty()).then_some(page))
    }

    /// Returns the live sessions that have not replied about all inodes unlinked so far.
    pub fn sessions_to_ask(&self) -> Result<Vec<SessionId>, Failure> {
        let last = self
            .layers
            .scan::<UnlinkedQueue>(self.summary.queued(), Direction::Down)?
            .next()
            .transpose()?;
        let Some(((newest, _), ())) = last else {
            return Ok(Vec::new());
        };
        Ok(self
            .summary
            .marks
            .below(newest)
            .map(|(session, _)| session)
            .collect())
    }

    /// Returns up to `max` unlinked inodes above `after` that this session pins or holds, in order. The leader keeps polling the
    /// session about them.
    pub fn unlinked_held_by(
        &self,
        session: SessionId,
        after: InodeNumber,
        max: usize,
    ) -> Result<Vec<InodeNumber>, Failure> {
        let mut inodes = self.rows_of_session::<Pins>(session, after, max)?;
        inodes.extend(self.rows_of_session::<Holds>(session, after, max)?);
        inodes.sort_unstable();
        inodes.truncate(max);
        Ok(inodes)
    }

    fn rows_of_session<R: Rows<Key = (SessionId, InodeNumber), Value = ()>>(
        &self,
        session: SessionId,
        after: InodeNumber,
        max: usize,
    ) -> Result<Vec<InodeNumber>, Failure> {
        let range = KeyRange::prefix(&session.0.to_be_bytes()).after(&R::key(&(session, after)));
        let rows = self.layers.scan::<R>(range, Direction::Up)?;
        let inodes = rows.take(max).map(|row| row.map(|((_, inode), ())| inode));
        Ok(inodes.collect::<Result<Vec<_>, _>>()?)
    }

    /// Whether a [`crate::LogBody::Reclaim`] has work to do.
    pub fn has_reclaimable(&self) -> Result<bool, Failure> {
        let answered_by_all = self.summary.marks.lowest();
        let queued = self.summary.queued();
        let oldest = self.layers.scan::<UnlinkedQueue>(queued, Direction::Up)?.next();
        Ok(oldest
            .transpose()?
            .is_some_and(|((since, _), ())| since <= answered_by_all)
            || self
                .layers
                .scan::<Reclaimable>(self.summary.reclaimable(), Direction::Up)?
                .next()
                .is_some()
            || self.layers.contains::<RemovedTokens>(&())?
            || self.layers.scan_all::<Departed>()?.next().is_some())
    }

    /// Whether a removed tree is being freed, which keeps producing unlinked inodes. Checks only the first
    /// `REMOVED_TREES_SOUGHT_MAX` reclaimable inodes.
    pub fn is_removing_tree(&self) -> Result<bool, Failure> {
        let reclaimable = self
            .layers
            .scan_keys::<Reclaimable>(self.summary.reclaimable(), Direction::Up)?;
        for inode in reclaimable.take(REMOVED_TREES_SOUGHT_MAX) {
            let record = self.layers.get::<Inodes>(&inode?)?;
            let attributes = record.map(|record| record.attributes);
            if attributes.is_some_and(|found| found.kind == FileKind::Directory && found.size > 0) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the progress of freeing the inodes that were unlinked up to the log index `through`.
    pub fn freeing(&self, through: u64) -> Result<Freeing, Failure> {
        let queued = self.summary.queued();
        let oldest = self.layers.scan::<UnlinkedQueue>(queued, Direction::Up)?.next();
        let is_asked = oldest
            .transpose()?
            .is_some_and(|((since, _), ())| since <= through);
        if is_asked || self.has_reclaimable()? {
            return Ok(Freeing::InFlight);
        }
        let held = self.layers.scan_all::<Holds>()?.next();
        Ok(match held.transpose()? {
            Some(_) => Freeing::WhenClosed,
            None => Freeing::Complete,
        })
    }

    /// Whether there are inodes that were unlinked below feature level 3.
    pub fn has_orphans(&self) -> Result<bool, Failure> {
        let first = self.layers.scan_all::<Orphans>()?.next();
        Ok(first.transpose()?.is_some())
    }

    /// Returns the live sessions.
    pub fn living_sessions(&self) -> impl ExactSizeIterator<Item = SessionId> + '_ {
        self.summary.living.keys().copied()
    }

    /// Whether this is an internal session that only creates chunks, and has no open files or leases.
    pub fn only_makes_content(&self, session: SessionId) -> bool {
        self.summary.marks.of(session) == Some(u64::MAX)
    }

    /// Returns the number of live sessions.
    pub fn living_count(&self) -> usize {
        self.summary.living.len()
    }

    /// Returns how long a live session was silent at the leader's last check, in milliseconds; 0 if it was not.
    pub fn silence_ms(&self, session: SessionId) -> u64 {
        self.summary.silences.get(&session).copied().unwrap_or(0)
    }

    /// Returns the sessions that were silent at the leader's last check, each with the duration in milliseconds.
    pub fn silences(&self) -> imbl::OrdMap<SessionId, u64> {
        self.summary.silences.clone()
    }

    /// Returns the key of a session; `None` if its ID alone identifies it.
    pub fn session_key(&self, session: SessionId) -> Result<Option<crate::SessionKey>, Failure> {
        Ok(self.layers.get::<crate::tables::SessionKeys>(&session)?)
    }
}
