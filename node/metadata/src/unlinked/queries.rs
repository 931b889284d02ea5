//! Queries that tell the leader which sessions to poll about which unlinked inodes, and whether anything can
//! be freed. The protocol is described in `unlinked::apply`.

use quorumfs_proto::{FileKind, InodeNumber, SessionId};

use crate::command::UnlinkedReply;
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::KeyRange;
use crate::tables::{Departed, Holds, Inodes, Orphans, Pins, Reclaimable, Unlinked, UnlinkedQueue};
use crate::tokens::TokenId;
use crate::tokens::tables::RemovedTokens;
use crate::view::View;

/// Maximum number of inodes that are examined to find a removed tree.
const REMOVED_TREES_SOUGHT_MAX: usize = 64;

/// Maximum number of deleted files whose sizes are looked up for one query.
const DEPARTING_FILES_MAX: usize = 4096;

/// The size from which a file is worth freeing out of turn.
const LARGE_FILE_BYTES: u64 = if cfg!(test) { 100 } else { 1 << 20 };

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
    /// Returns the next inodes to poll a live session about: up to `max`, plus any others unlinked by the
    /// same command as the last. Returns `None` if there are none, or if the session has no mark.
    pub fn unlinked_page(&self, session: SessionId, max: usize) -> Result<Option<UnlinkedPage>, Failure> {
        let Some(mark) = self.summary.unlinked.marks.of(session) else {
            return Ok(None);
        };
        let mut page = UnlinkedPage {
            from: mark,
            through: mark,
            inodes: Vec::new(),
        };
        let beyond = KeyRange::ALL.after(&(mark, InodeNumber(u64::MAX)));
        for row in self.layers.scan::<UnlinkedQueue>(beyond)? {
            let ((since, inode), ()) = row?;
            if page.inodes.len() >= max && since != page.through {
                break;
            }
            page.through = since;
            page.inodes.push(inode);
        }
        Ok((!page.inodes.is_empty()).then_some(page))
    }

    /// If a confined session has not replied about an inode that was unlinked up to the log index `due`,
    /// returns a safe reply to its next page: that it holds every inode in its scope.
    pub fn presumed_reply(
        &self,
        session: SessionId,
        due: u64,
        max: usize,
    ) -> Result<Option<UnlinkedReply>, Failure> {
        if let Some(token) = self.session_token(session)
            && self
                .unlinked_page(session, 1)?
                .is_some_and(|oldest| oldest.through <= due)
            && let Some(UnlinkedPage {
                from,
                through,
                inodes,
            }) = self.unlinked_page(session, max)?
        {
            let held = self.only_in_scope(token, inodes)?;
            return Ok(Some(UnlinkedReply {
                session,
                from,
                through,
                held,
            }));
        }
        Ok(None)
    }

    /// Returns those of `inodes` that are inside the token's scope.
    pub fn only_in_scope(
        &self,
        token: TokenId,
        inodes: Vec<InodeNumber>,
    ) -> Result<Vec<InodeNumber>, Failure> {
        let mut inside = Vec::new();
        for inode in inodes {
            if self.is_in_scope(token, inode)? {
                inside.push(inode);
            }
        }
        Ok(inside)
    }

    /// Whether a silent confined session holds unlinked inodes, possibly only by a [`View::presumed_reply`].
    pub fn has_silent_holder(&self) -> Result<bool, Failure> {
        for &session in self.silences().keys() {
            if self.session_token(session).is_some()
                && !self.unlinked_held_by(session, InodeNumber(0), 1)?.is_empty()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the live sessions that have not replied about all inodes unlinked so far.
    pub fn sessions_to_ask(&self) -> Result<Vec<SessionId>, Failure> {
        let last = self
            .layers
            .last::<UnlinkedQueue>(self.summary.unlinked.queued())?;
        let Some(((newest, _), ())) = last else {
            return Ok(Vec::new());
        };
        Ok(self.summary.unlinked.marks.below(newest).collect())
    }

    /// Returns up to `max` unlinked inodes above `after` that this session pins or holds, in order. The
    /// leader keeps polling the session about them.
    pub fn unlinked_held_by(
        &self,
        session: SessionId,
        after: InodeNumber,
        max: usize,
    ) -> Result<Vec<InodeNumber>, Failure> {
        let range = KeyRange::prefix(&session).after(&(session, after));
        let mut keys = self.collect_keys::<Pins>(range.clone(), max)?;
        keys.extend(self.collect_keys::<Holds>(range, max)?);
        let mut inodes = Vec::from_iter(keys.into_iter().map(|(_, inode)| inode));
        inodes.sort_unstable();
        inodes.truncate(max);
        Ok(inodes)
    }

    /// Whether a [`crate::LogBody::Reclaim`] has work to do.
    pub fn has_reclaimable(&self) -> Result<bool, Failure> {
        Ok(self.has_answered()?
            || self
                .layers
                .scan::<Reclaimable>(self.summary.unlinked.reclaimable())?
                .next()
                .is_some()
            || self.contains::<RemovedTokens>(&())?
            || self.layers.scan::<Departed>(KeyRange::ALL)?.next().is_some())
    }

    /// Whether a [`crate::LogBody::FreeUnlinked`] has work to do.
    pub fn has_answered(&self) -> Result<bool, StorageFault> {
        self.has_queued(self.summary.unlinked.marks.lowest())
    }

    /// Whether the inode is a large file that no snapshot contains, so that freeing it returns space and adds
    /// nothing to the history.
    pub fn is_large_and_unkept(&self, inode: InodeNumber) -> Result<bool, StorageFault> {
        let is_large = self.get::<Inodes>(&inode)?.is_some_and(|record| {
            record.attributes.kind == FileKind::File && record.attributes.allocated_bytes >= LARGE_FILE_BYTES
        });
        if !is_large {
            return Ok(false);
        }
        for snapshot in self.snapshots().rev() {
            let record = self.get_at::<Inodes>(Some(snapshot), &inode)?;
            if record.is_some_and(|record| self.summary.is_present(&record, snapshot.id)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns such a file on which a [`crate::LogBody::FreeFile`] has work to do. Only the newest of the
    /// deleted inodes are examined.
    pub fn unkept_deleted_file(&self) -> Result<Option<InodeNumber>, StorageFault> {
        let rows = self.layers.scan_down::<Unlinked>(KeyRange::ALL)?;
        for row in rows.take(DEPARTING_FILES_MAX) {
            let (inode, record) = row?;
            if record.holds == 0
                && record.since <= self.summary.unlinked.marks.lowest()
                && self.is_large_and_unkept(inode)?
            {
                return Ok(Some(inode));
            }
        }
        Ok(None)
    }

    /// Whether more than `count` unlinked inodes are queued for the replies of sessions, or to be freed.
    pub fn queues_more_than(&self, count: usize) -> Result<bool, StorageFault> {
        let mut queued = self
            .layers
            .scan_keys::<UnlinkedQueue>(self.summary.unlinked.queued())?;
        Ok(queued.nth(count).transpose()?.is_some())
    }

    /// Whether the queue has an inode that was unlinked up to the log index `through`.
    fn has_queued(&self, through: u64) -> Result<bool, StorageFault> {
        let oldest = self
            .layers
            .first::<UnlinkedQueue>(self.summary.unlinked.queued())?;
        Ok(oldest.is_some_and(|((since, _), ())| since <= through))
    }

    /// Whether a removed tree is being freed, which keeps producing unlinked inodes. Checks only the first
    /// `REMOVED_TREES_SOUGHT_MAX` reclaimable inodes.
    pub fn is_removing_tree(&self) -> Result<bool, Failure> {
        let reclaimable = self
            .layers
            .scan_keys::<Reclaimable>(self.summary.unlinked.reclaimable())?;
        for inode in reclaimable.take(REMOVED_TREES_SOUGHT_MAX) {
            let record = self.get::<Inodes>(&inode?)?;
            let attributes = record.map(|record| record.attributes);
            if attributes.is_some_and(|found| found.kind == FileKind::Directory && found.size > 0) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the progress of freeing the inodes that were unlinked up to the log index `through`.
    pub fn freeing(&self, through: u64) -> Result<Freeing, Failure> {
        if self.has_queued(through)? || self.has_reclaimable()? {
            return Ok(Freeing::InFlight);
        }
        Ok(match self.layers.first::<Holds>(KeyRange::ALL)? {
            Some(_) => Freeing::WhenClosed,
            None => Freeing::Complete,
        })
    }

    /// Estimates the bytes of the deleted files that are about to be freed. A file that a session holds
    /// counts only if it was deleted after the log index `recent`, because mounts hold even closed files for
    /// a moment.
    pub fn departing_bytes(&self, recent: u64) -> Result<u64, StorageFault> {
        let mut bytes = 0;
        for row in self
            .layers
            .scan::<Unlinked>(KeyRange::ALL)?
            .take(DEPARTING_FILES_MAX)
        {
            let (inode, unlinked) = row?;
            if unlinked.maker.is_none()
                && let Some(file) = self.get::<Inodes>(&inode)?
                && (unlinked.holds == 0 || unlinked.since > recent)
            {
                bytes += file.attributes.allocated_bytes;
            }
        }
        Ok(bytes)
    }

    /// Whether there are inodes that were unlinked below feature level 3.
    pub fn has_orphans(&self) -> Result<bool, Failure> {
        Ok(self.layers.first::<Orphans>(KeyRange::ALL)?.is_some())
    }

    /// Whether this is an internal session that only creates chunks, and has no open files or leases.
    pub fn only_makes_content(&self, session: SessionId) -> bool {
        self.summary.unlinked.marks.of(session) == Some(u64::MAX)
    }
}
