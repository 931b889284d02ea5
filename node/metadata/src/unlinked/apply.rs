//! Tracks which sessions keep unlinked inodes open, and frees unreachable data.
//!
//! # Holds, from feature level 3 on
//!
//! An unlink writes two rows regardless of the number of sessions: one in `unlinked`, with its log index, and
//! one in the queue of inodes about which sessions are queried. Each session has a *reply mark*, the log
//! index up to which it has replied. An [`UnlinkedReply`] covers a range of the queue, lists the inodes that
//! the session holds open, and advances the mark. A session that holds many inodes therefore does not delay
//! others. A new session's mark starts at the index at which it was opened.
//!
//! [`crate::LogBody::Reclaim`] dequeues the entries up to the lowest mark. It frees their inodes unless a
//! session holds them, in which case they are freed when the last hold is dropped.
//! [`crate::LogBody::FreeUnlinked`] does only that, and empties no directory.
//!
//! If a confined session is late, the leader replies for it that it holds everything in its scope. It
//! therefore delays only those inodes.
//!
//! Sessions of older clients, which do not send these replies, have no mark. Each unlink adds a hold for them
//! immediately.
//!
//! Invariants: the `holds` field of an `unlinked` row equals the inode's number of rows in `Holds`. An
//! unlinked inode that is neither queued nor held is in `Reclaimable`.
//!
//! # Orphans, which were unlinked below feature level 3
//!
//! An unlinked inode is kept while any session may have it open. Each session that is alive when the last
//! name is removed pins the inode, until it sends [`quorumfs_proto::Operation::ReleaseUnlinked`] or ends. A
//! small inode is then freed immediately, and a large one in steps that the leader proposes.
//!
//! Invariants: `orphans` and `pins` store the same relation in both directions. `reclaimable` contains every
//! unpinned orphan and every file with cuts. It may also contain stale entries, which the next step removes.

use quorumfs_proto::command::OpenBySender;
use quorumfs_proto::{FsError, InodeNumber, OperationResult, SessionId};

use crate::apply::transaction::Transaction;
use crate::apply::writer::{KeptFor, RowWriter};
use crate::command::UnlinkedReply;
use crate::content::apply::{free_extents, remove_extent};
use crate::fates::apply::keep_last_acl;
use crate::fault::{Failure, StorageFault};
use crate::limits::{RECLAIM_WORK_MAX, level};
use crate::namespace::apply::entries::empty;
use crate::quotas::apply::recount::has_entries;
use crate::quotas::apply::unnamed::quotas_for_unnamed;
use crate::store::overlay::KeyRange;
use crate::tables::{
    Departed, Extents, Holds, Marks, OrphanRecord, Orphans, Pins, Reclaimable, Symlinks, Unlinked,
    UnlinkedQueue, UnlinkedRecord, Xattrs,
};
use crate::tokens::apply::confinement::{is_outside, keep_in_scope};

/// Records that the inode has lost its last name. Every session with a mark is queried about it, including
/// the sender, regardless of `held`.
fn make_unlinked(
    transaction: &mut Transaction,
    inode: InodeNumber,
    held: OpenBySender,
) -> Result<(), Failure> {
    let quotas = quotas_for_unnamed(transaction, inode)?;
    keep_in_scope(transaction, inode)?;
    // `None` if the cluster itself frees a tree.
    let sender = transaction.sender();
    let since = transaction.writer.index;
    let mut record = UnlinkedRecord {
        since,
        maker: None,
        holds: 0,
        quotas,
        charged_bytes: 0,
    };
    for session in transaction.writer.summary.unlinked.marks.unmarked() {
        if held == OpenBySender::Yes || Some(session) != sender {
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

    /// Drops the session's hold on the inode. The hold must exist. Returns whether the inode can be freed
    /// now.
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
    fn is_kept(&self, inode: InodeNumber, record: &UnlinkedRecord) -> Result<bool, StorageFault> {
        Ok(record.holds > 0 || self.contains::<UnlinkedQueue>(&(record.since, inode))?)
    }

    pub(crate) fn put_reclaimable(&mut self, inode: InodeNumber) {
        self.put::<Reclaimable>(&inode, &());
        let from = &mut self.unlinked_mut().reclaimable_from;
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
    fn drop_departed(&mut self, mut work_left: u32) -> Result<u32, StorageFault> {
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
            if !self.is_living(session) {
                continue;
            }
            // A reply that does not start at the mark has already been applied.
            // The leader's reply for a confined session counts anyway, or the session could outdate each one
            // by a tiny step.
            let may_overlap =
                self.summary.feature_level >= level::IDENTITIES && self.session_token(session).is_some();
            if let Some(mark) = self.summary.unlinked.marks.of(session)
                && (mark == answer.from || (may_overlap && mark > answer.from))
                && answer.through > mark
            {
                for inode in &answer.held {
                    self.hold(answer, mark, *inode)?;
                }
                self.put_mark(session, answer.through);
            }
        }
        Ok(())
    }

    /// Adds a hold of the session, if the inode lost its last name after `mark` and within the range of the
    /// reply.
    pub(super) fn hold(
        &mut self,
        answer: &UnlinkedReply,
        mark: u64,
        inode: InodeNumber,
    ) -> Result<(), StorageFault> {
        let key = (answer.session, inode);
        if let Some(mut record) = self.get::<Unlinked>(&inode)?
            && record.since > mark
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
        self.unlinked_mut().marks.set(session, mark);
    }

    /// Makes each unlink add a hold for a new session, until that gets a mark.
    pub(crate) fn add_unmarked(&mut self, session: SessionId) {
        self.unlinked_mut().marks.opened(session, None);
    }

    /// Stops waiting for the replies of a session that has ended.
    pub(crate) fn remove_mark(&mut self, session: SessionId) {
        if self.summary.unlinked.marks.of(session).is_some() {
            self.remove::<Marks>(&session);
        }
        self.unlinked_mut().marks.remove(session);
    }

    /// Drops at most `max` pins of this session. Returns how many were dropped.
    pub(crate) fn drop_pins(&mut self, session: SessionId, max: u32) -> Result<u32, StorageFault> {
        let prefix = KeyRange::prefix(&session);
        let pins = self.collect::<Pins>(prefix, max as usize)?;
        let dropped = pins.len() as u32;
        for ((session, inode), ()) in pins {
            let Some(orphan) = self.get::<Orphans>(&inode)? else {
                return Err(StorageFault::inconsistent(format!(
                    "pinned inode {inode} is not an orphan"
                )));
            };
            self.drop_pin(session, inode, orphan);
        }
        Ok(dropped)
    }

    /// Drops the session's pin on an orphan. Returns whether the inode can be freed now.
    fn drop_pin(&mut self, session: SessionId, inode: InodeNumber, mut orphan: OrphanRecord) -> bool {
        orphan.waiting_for.retain(|waiting| *waiting != session);
        self.remove::<Pins>(&(session, inode));
        self.put::<Orphans>(&inode, &orphan);
        let is_free = orphan.waiting_for.is_empty();
        if is_free {
            self.put_reclaimable(inode);
        }
        is_free
    }
}

/// Applies [`crate::LogBody::ReclaimUnlinked`].
pub(crate) fn reclaim_step(
    writer: &mut RowWriter,
    inode: InodeNumber,
    extents_max: u32,
) -> Result<(), StorageFault> {
    let mut step = Transaction::new(writer, extents_max.max(1));
    let done = reclaim(&mut step, inode);
    step.finish_step(done, format_args!("reclaiming {inode}"))
}

/// Starts tracking an inode that has lost its last name.
pub(crate) fn make_orphan(
    transaction: &mut Transaction,
    inode: InodeNumber,
    held: OpenBySender,
) -> Result<(), Failure> {
    if transaction.bounded_work() {
        return make_unlinked(transaction, inode, held);
    }
    let sender = transaction.session()?;
    let may_hold = |session: &SessionId| held == OpenBySender::Yes || *session != sender;
    let waiting_for = transaction.writer.living_sessions().filter(may_hold).collect();
    put_orphan(
        transaction,
        inode,
        &OrphanRecord {
            waiting_for,
            maker: None,
        },
    );
    Ok(())
}

/// Stops tracking an unnamed inode that is about to get its first name.
///
/// # Errors
/// [`FsError::NotFound`] if the inode's last name was removed, or if another session created it: for link(2)
/// such an inode does not exist.
pub(crate) fn prepare_first_link(transaction: &mut Transaction, inode: InodeNumber) -> Result<(), Failure> {
    if let Some(record) = transaction.writer.get::<Unlinked>(&inode)? {
        let maker = transaction.session()?;
        if record.maker != Some(maker) {
            return Err(FsError::NotFound.into());
        }
        transaction.writer.remove_existing::<Holds>(&(maker, inode))?;
        transaction.writer.refund_unnamed(inode)?;
        transaction.writer.remove::<Unlinked>(&inode);
    } else {
        let orphan = transaction.writer.get::<Orphans>(&inode)?.ok_or_else(|| {
            StorageFault::inconsistent(format!("inode {inode} has no name but is not an orphan"))
        })?;
        if orphan.maker != Some(transaction.session()?) {
            return Err(FsError::NotFound.into());
        }
        for session in orphan.waiting_for {
            transaction.writer.remove::<Pins>(&(session, inode));
        }
        transaction.writer.remove::<Orphans>(&inode);
    }
    if transaction.inode(inode)?.cuts.is_empty() {
        transaction.writer.remove::<Reclaimable>(&inode);
    }
    Ok(())
}

pub(crate) fn release_unlinked(
    transaction: &mut Transaction,
    inodes: &[InodeNumber],
) -> Result<OperationResult, Failure> {
    let session = transaction.session()?;
    let mut work_left = RECLAIM_WORK_MAX;
    for &inode in inodes {
        let Some(orphan) = transaction.writer.get::<Orphans>(&inode)? else {
            if release_hold(transaction, inode)? {
                reclaim_released(transaction, inode, &mut work_left)?;
            }
            continue;
        };
        if orphan.waiting_for.contains(&session) && transaction.writer.drop_pin(session, inode, orphan) {
            reclaim_released(transaction, inode, &mut work_left)?;
        }
    }
    Ok(OperationResult::Done)
}

/// Frees a released inode as far as `work_left` allows. The leader frees the rest.
fn reclaim_released(
    transaction: &mut Transaction,
    inode: InodeNumber,
    work_left: &mut u32,
) -> Result<(), Failure> {
    if transaction.writer.summary.feature_level < level::FULL_DISKS {
        return reclaim(transaction, inode);
    }
    let allowed = transaction.extents_left.min(*work_left);
    if allowed > 0 {
        let withheld = std::mem::replace(&mut transaction.extents_left, allowed) - allowed;
        reclaim(transaction, inode)?;
        *work_left = work_left.saturating_sub(1 + allowed - transaction.extents_left);
        transaction.extents_left += withheld;
    }
    Ok(())
}

/// Frees the unreachable data of an inode, within the budget `extents_left`.
fn reclaim(transaction: &mut Transaction, inode: InodeNumber) -> Result<(), Failure> {
    if transaction.peek(inode)?.is_none() {
        transaction.writer.remove::<Reclaimable>(&inode);
        return Ok(());
    }
    transaction.note_reclaimed(inode);
    let mut kept_for = KeptFor::All;
    let held = match transaction.writer.get::<Orphans>(&inode)? {
        Some(orphan) => still_held(transaction, inode, orphan),
        None => match transaction.writer.get::<Unlinked>(&inode)? {
            Some(record) => {
                kept_for = KeptFor::Before(record.since);
                let is_kept = transaction.writer.is_kept(inode, &record)?;
                // A process inside a removed directory keeps only the directory itself, and not its entries.
                let is_removed = transaction.inode(inode)?.attributes.links == 0;
                if (is_removed || !is_kept) && !empty(transaction, inode)? {
                    return Ok(());
                }
                is_kept
            }
            None => true,
        },
    };
    if held {
        return trim(transaction, inode);
    }
    transaction.writer.kept_for = kept_for;
    let dissolved = free_inode(transaction, inode);
    transaction.writer.kept_for = KeptFor::All;
    dissolved
}

/// Removes ended sessions from the orphan, and returns whether another session may hold it.
fn still_held(transaction: &mut Transaction, inode: InodeNumber, mut orphan: OrphanRecord) -> bool {
    let (held_by, ended): (Vec<SessionId>, Vec<SessionId>) = orphan
        .waiting_for
        .iter()
        .partition(|session| transaction.writer.is_living(**session));
    if !ended.is_empty() {
        for session in ended {
            transaction.writer.remove::<Pins>(&(session, inode));
        }
        orphan.waiting_for = held_by;
        put_orphan(transaction, inode, &orphan);
    }
    !orphan.waiting_for.is_empty()
}

/// Frees the rows of an unlinked inode within this command's budget, and the inode itself once no other rows
/// are left.
fn free_inode(transaction: &mut Transaction, inode: InodeNumber) -> Result<(), Failure> {
    transaction.writer.refund_unnamed(inode)?;
    if !free_all_extents(transaction, inode)? {
        return Ok(());
    }
    let range = KeyRange::prefix(&inode);
    let xattrs = transaction
        .writer
        .collect_keys::<Xattrs>(range, transaction.extents_left as usize)?;
    let freed = xattrs.len() as u32;
    let is_last_step = freed < transaction.extents_left;
    keep_last_acl(transaction, inode, is_last_step)?;
    for key in xattrs {
        transaction.writer.remove::<Xattrs>(&key);
    }
    transaction.extents_left -= freed;
    let attributes = &mut transaction.inode_mut(inode)?.attributes;
    // An unlinked inode can be queried until it is gone, so the count must stay correct between steps.
    attributes.xattr_count -= freed.min(attributes.xattr_count);
    if attributes.xattr_count > 0 || transaction.extents_left == 0 {
        return Ok(());
    }
    transaction.writer.remove::<Symlinks>(&inode);
    if !transaction.writer.remove_existing::<Unlinked>(&inode)? {
        transaction.writer.remove::<Orphans>(&inode);
    }
    transaction.writer.remove::<Reclaimable>(&inode);
    transaction.writer.drop_locks_on(inode)?;
    transaction.drop_inode(inode)
}

/// Frees extents of an unlinked inode, and returns whether all are gone. Each step resumes at a cursor,
/// because a scan from the start would have to skip every unflushed tombstone.
fn free_all_extents(transaction: &mut Transaction, inode: InodeNumber) -> Result<bool, Failure> {
    if !transaction.bounded_work() {
        return Ok(free_extents(transaction, inode, 0, u64::MAX)?.is_none());
    }
    let record = transaction.inode(inode)?;
    // If there are cuts, the cursor belongs to `trim`, which leaves live extents below it.
    let from = match record.cuts.is_empty() {
        true => record.trim_cursor,
        false => 0,
    };
    if let Some(next) = free_extents(transaction, inode, from, u64::MAX)? {
        let record = transaction.inode_mut(inode)?;
        record.cuts.clear();
        record.trim_cursor = next;
        return Ok(false);
    }
    if transaction.inode(inode)?.attributes.allocated_bytes == 0 {
        return Ok(true);
    }
    // A write has added extents below the cursor since an earlier step, so start over.
    transaction.inode_mut(inode)?.trim_cursor = 0;
    Ok(false)
}

/// Frees truncated extents, starting at the cursor. Removes the cuts once all extents have been examined.
fn trim(transaction: &mut Transaction, inode: InodeNumber) -> Result<(), Failure> {
    let record = transaction.inode(inode)?.clone();
    if record.cuts.is_empty() {
        transaction.writer.remove::<Reclaimable>(&inode);
        return Ok(());
    }
    let max = transaction.extents_left as usize;
    let rest = KeyRange::prefix(&inode).starting_at(&(inode, record.trim_cursor));
    let rows = transaction.writer.collect::<Extents>(rest, max)?;
    transaction.extents_left -= rows.len() as u32;
    let seen_all = rows.len() < max;
    let mut cursor = record.trim_cursor;
    for ((inode, offset), extent) in rows {
        cursor = offset + 1;
        if record.is_cut_off(offset, &extent) {
            remove_extent(transaction, inode, offset, &extent)?;
        }
    }
    let record = transaction.inode_mut(inode)?;
    record.trim_cursor = cursor;
    if seen_all {
        record.cuts.clear();
        record.trim_cursor = 0;
        transaction.writer.remove::<Reclaimable>(&inode);
    }
    Ok(())
}

/// Writes an orphan and its pins, and marks the inode as reclaimable if no session pins it.
pub(crate) fn put_orphan(transaction: &mut Transaction, inode: InodeNumber, orphan: &OrphanRecord) {
    for session in &orphan.waiting_for {
        transaction.writer.put::<Pins>(&(*session, inode), &());
    }
    if orphan.waiting_for.is_empty() {
        transaction.writer.put_reclaimable(inode);
    }
    transaction.writer.put::<Orphans>(&inode, orphan);
}

/// Applies [`crate::LogBody::Reclaim`].
pub(crate) fn reclaim_some(writer: &mut RowWriter, work_max: u32) -> Result<(), StorageFault> {
    let work_left = writer.drop_departed(work_max.max(1))?;
    let work_left = writer.drop_reservations(work_left)?;
    let mut step = Transaction::new(writer, work_left);
    let done = reclaim_ready(&mut step).and_then(|()| reclaim_answered(&mut step, Trees::Empty));
    step.finish_step(done, "reclaiming")
}

/// Applies [`crate::LogBody::FreeUnlinked`].
pub(crate) fn free_unlinked(writer: &mut RowWriter, work_max: u32) -> Result<(), StorageFault> {
    let mut step = Transaction::new(writer, work_max.max(1));
    let done = reclaim_answered(&mut step, Trees::Leave);
    step.finish_step(done, "freeing unlinked inodes")
}

/// Applies [`crate::LogBody::FreeFile`].
pub(crate) fn free_file(
    writer: &mut RowWriter,
    inode: InodeNumber,
    work_max: u32,
) -> Result<(), StorageFault> {
    if let Some(record) = writer.get::<Unlinked>(&inode)?
        && record.holds == 0
        && record.since <= writer.summary.unlinked.marks.lowest()
        && writer.contains::<UnlinkedQueue>(&(record.since, inode))?
    {
        writer.remove::<UnlinkedQueue>(&(record.since, inode));
        writer.put_reclaimable(inode);
    }
    reclaim_step(writer, inode, work_max)
}

/// Frees inodes in `Reclaimable`.
fn reclaim_ready(transaction: &mut Transaction) -> Result<(), Failure> {
    let max = transaction.extents_left as usize;
    let range = transaction.writer.summary.unlinked.reclaimable();
    let ready = transaction.writer.collect::<Reclaimable>(range, max)?;
    // The next scan can start at the first row found, or after the newest inode if there was none.
    if max > 0 {
        let first = ready.first().map(|(inode, ())| *inode);
        let newest = InodeNumber(transaction.writer.summary.next_inode);
        transaction.writer.unlinked_mut().reclaimable_from = first.unwrap_or(newest);
    }
    for (inode, ()) in ready {
        if transaction.extents_left == 0 {
            break;
        }
        reclaim(transaction, inode)?;
        transaction.extents_left = transaction.extents_left.saturating_sub(1);
    }
    Ok(())
}

/// What a step does with a directory that still has entries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trees {
    Empty,
    /// It stays in `Reclaimable`, because its entries would make the queue longer.
    Leave,
}

/// Removes from the queue the inodes for which all sessions have replied, and frees those that no session
/// holds.
fn reclaim_answered(transaction: &mut Transaction, trees: Trees) -> Result<(), Failure> {
    let lowest = transaction.writer.summary.unlinked.marks.lowest();
    let mut answered = transaction.writer.summary.unlinked.queued();
    if let Some(next) = lowest.checked_add(1) {
        answered = answered.before(&(next, InodeNumber(0)));
    }
    let max = transaction.extents_left as usize;
    for ((since, inode), ()) in transaction.writer.collect::<UnlinkedQueue>(answered, max)? {
        if transaction.extents_left == 0 {
            break;
        }
        transaction.writer.remove::<UnlinkedQueue>(&(since, inode));
        // Entries leave the queue in order, and new ones are added at its end.
        transaction.writer.unlinked_mut().queue_from = (since, inode);
        let record = transaction.writer.unlinked(inode)?;
        if record.holds == 0 {
            // The row is removed again when the inode has been freed.
            transaction.writer.put_reclaimable(inode);
            if trees == Trees::Empty || !transaction.peek(inode)?.as_ref().is_some_and(has_entries) {
                reclaim(transaction, inode)?;
            }
        }
        transaction.extents_left = transaction.extents_left.saturating_sub(1);
    }
    Ok(())
}

/// Drops the hold of this mutation's session on the inode, if there is one. Returns whether the mutation may
/// free the inode.
fn release_hold(transaction: &mut Transaction, inode: InodeNumber) -> Result<bool, Failure> {
    let session = transaction.session()?;
    if !is_outside(transaction, inode)? {
        transaction.writer.refund_unnamed(inode)?;
    }
    Ok(transaction.writer.contains::<Holds>(&(session, inode))?
        && transaction.writer.drop_hold(session, inode)?
        // Freeing may touch inodes that have left the scope, so it is left to the leader.
        && transaction.confinement().is_none())
}
