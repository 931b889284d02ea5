//! Tracks which sessions keep unlinked inodes open, from feature level 3 on.
//!
//! An unlink writes two rows regardless of the number of sessions: one in `unlinked`, with its log index, and one in the queue of
//! inodes about which sessions are queried. Each session has a *mark*, the log index up to which it has replied. An
//! [`UnlinkedReply`] covers a range of the queue, lists the inodes that the session holds open, and advances the mark. A session
//! that holds many inodes therefore does not delay others. A new session's mark starts at the index at which it was opened.
//!
//! [`crate::LogBody::Reclaim`] dequeues the entries up to the lowest mark. It frees their inodes unless a session holds them, in
//! which case they are freed when the last hold is dropped.
//!
//! Sessions of older clients, which do not send these replies, have no mark. Each unlink adds a hold for them immediately.
//!
//! Invariants: the `holds` field of an `unlinked` row equals the inode's number of rows in `Holds`. An unlinked inode that is
//! neither queued nor held is in `Reclaimable`.

use quorumfs_proto::command::Held;
use quorumfs_proto::{InodeNumber, SessionId};

use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::command::UnlinkedReply;
use crate::fault::{Failure, StorageFault};
use crate::quotas::apply::unnamed::quotas_for_unnamed;
use crate::store::overlay::KeyRange;
use crate::tables::{Departed, Holds, Marks, Reclaimable, Silences, Unlinked, UnlinkedQueue, UnlinkedRecord};
use crate::tokens::apply::confinement::keep_in_scope;

/// Records that the inode has lost its last name. Every session with a mark is queried about it, including the sender,
/// regardless of `held`.
pub(super) fn make_unlinked(
    transaction: &mut Transaction,
    inode: InodeNumber,
    held: Held,
) -> Result<(), Failure> {
    let quotas = quotas_for_unnamed(transaction, inode)?;
    keep_in_scope(transaction, inode)?;
    // `None` if the cluster itself frees a tree.
    let sender = transaction.session;
    let since = transaction.writer.index;
    let mut record = UnlinkedRecord {
        since,
        maker: None,
        holds: 0,
        quotas,
        charged_bytes: 0,
    };
    for session in transaction.writer.summary.marks.unmarked() {
        if held == Held::Open || Some(session) != sender {
            transaction.writer.put::<Holds>(&(session, inode), &());
            record.holds += 1;
        }
    }
    transaction.writer.put::<Unlinked>(&inode, &record);
    transaction.writer.put::<UnlinkedQueue>(&(since, inode), &());
    Ok(())
}

/// Records an inode that `maker` created without a name: no other session can have it open.
pub(crate) fn hold_unnamed(
    transaction: &mut Transaction,
    inode: InodeNumber,
    maker: SessionId,
    quotas: Vec<InodeNumber>,
) {
    let record = UnlinkedRecord {
        since: transaction.writer.index,
        maker: Some(maker),
        holds: 1,
        quotas,
        charged_bytes: 0,
    };
    transaction.writer.put::<Unlinked>(&inode, &record);
    transaction.writer.put::<Holds>(&(maker, inode), &());
}

impl RowWriter {
    pub(crate) fn unlinked(&self, inode: InodeNumber) -> Result<UnlinkedRecord, StorageFault> {
        let record = self.get::<Unlinked>(&inode)?;
        record.ok_or_else(|| StorageFault::inconsistent(format!("held inode {inode} has a name")))
    }

    /// Drops the session's hold on the inode. The hold must exist. Returns whether the inode can be freed now.
    pub(super) fn drop_hold(&mut self, session: SessionId, inode: InodeNumber) -> Result<bool, StorageFault> {
        self.remove::<Holds>(&(session, inode));
        let mut record = self.unlinked(inode)?;
        record.holds = record.holds.checked_sub(1).ok_or_else(|| {
            StorageFault::inconsistent(format!("inode {inode} has more holds than it counts"))
        })?;
        self.put::<Unlinked>(&inode, &record);
        let is_free = !self.is_kept(inode, &record)?;
        if is_free {
            self.put_reclaimable(inode);
        }
        Ok(is_free)
    }

    /// Whether a session holds the inode, or may still report that it does.
    pub(super) fn is_kept(&self, inode: InodeNumber, record: &UnlinkedRecord) -> Result<bool, StorageFault> {
        Ok(record.holds > 0 || self.contains::<UnlinkedQueue>(&(record.since, inode))?)
    }

    pub(crate) fn put_reclaimable(&mut self, inode: InodeNumber) {
        self.put::<Reclaimable>(&inode, &());
        let from = &mut self.summary.reclaimable_from;
        *from = inode.min(*from);
    }

    /// Drops at most `max` holds of this session. Returns how many were dropped.
    pub(crate) fn drop_holds(&mut self, session: SessionId, max: u32) -> Result<u32, StorageFault> {
        let prefix = KeyRange::prefix(&session);
        let holds = self.collect::<Holds>(prefix, max as usize)?;
        let dropped = holds.len() as u32;
        for ((session, inode), ()) in holds {
            self.drop_hold(session, inode)?;
        }
        Ok(dropped)
    }

    /// Continues to drop the pins, holds and locks of ended sessions; returns the remaining budget of work.
    pub(super) fn drop_departed(&mut self, mut work_left: u32) -> Result<u32, StorageFault> {
        while work_left > 0
            && let Some((session, ())) = self.layers.first::<Departed>(KeyRange::ALL)?
        {
            work_left -= self.drop_pins(session, work_left)?;
            work_left -= self.drop_holds(session, work_left)?;
            work_left -= self.drop_locks(session, work_left)?;
            // If the budget is used up, the session may have more rows.
            if work_left > 0 {
                self.remove::<Departed>(&session);
            }
        }
        Ok(work_left)
    }

    /// Applies [`crate::LogBody::UnlinkedReplies`].
    pub(crate) fn apply_unlinked_replies(&mut self, answers: &[UnlinkedReply]) -> Result<(), StorageFault> {
        for answer in answers {
            let session = answer.session;
            if !self.summary.living.contains_key(&session) {
                continue;
            }
            // A reply that does not start at the mark has already been applied.
            let is_due = self.summary.marks.of(session) == Some(answer.from);
            if is_due && answer.through > answer.from {
                for inode in &answer.held {
                    self.hold(answer, *inode)?;
                }
                self.put_mark(session, answer.through);
            }
        }
        Ok(())
    }

    /// Adds a hold of the session, if the inode lost its last name within the range of the reply.
    fn hold(&mut self, answer: &UnlinkedReply, inode: InodeNumber) -> Result<(), StorageFault> {
        let key = (answer.session, inode);
        if let Some(mut record) = self.get::<Unlinked>(&inode)?
            && record.since > answer.from
            && record.since <= answer.through
            && self.contains::<UnlinkedQueue>(&(record.since, inode))?
            && !self.contains::<Holds>(&key)?
        {
            record.holds += 1;
            self.put::<Unlinked>(&inode, &record);
            self.put::<Holds>(&key, &());
        }
        Ok(())
    }

    pub(crate) fn put_mark(&mut self, session: SessionId, mark: u64) {
        self.put::<Marks>(&session, &mark);
        self.summary.marks.set(session, mark);
    }

    /// Applies [`crate::LogBody::NoteSilences`].
    pub(crate) fn note_silences(&mut self, silences: &[(SessionId, u64)]) {
        for &(session, silent_ms) in silences {
            if !self.summary.living.contains_key(&session) {
                continue;
            }
            match silent_ms {
                0 => self.forget_silence(session),
                _ => {
                    self.put::<Silences>(&session, &silent_ms);
                    self.summary.silences.insert(session, silent_ms);
                }
            }
        }
    }

    /// Clears the recorded silence of a session that has sent a message or has ended.
    pub(crate) fn forget_silence(&mut self, session: SessionId) {
        if self.summary.silences.remove(&session).is_some() {
            self.remove::<Silences>(&session);
        }
    }
}
