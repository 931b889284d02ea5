//! Frees unreachable data, and tracks inodes that were unlinked below feature level 3 (*orphans*). From level 3 on, the module
//! `unlinked` does the tracking.
//!
//! An unlinked inode is kept while any session may have it open. Each session that is alive when the last name is removed pins the
//! inode, until it sends [`quorumfs_proto::Operation::ReleaseUnlinked`] or ends. A small inode is then freed immediately, and a
//! large one in steps that the leader proposes.
//!
//! Invariants: `orphans` and `pins` store the same relation in both directions. `reclaimable` contains every unpinned orphan and
//! every file with cuts. It may also contain stale entries, which the next step removes.

use quorumfs_proto::command::{Held, NewInode, NewKind};
use quorumfs_proto::{FsError, InodeNumber, OperationResult, SessionId, Timestamp};

use super::super::command::Effects;
use super::super::fault::{Failure, StorageFault};
use super::super::limits::level;
use super::super::overlay::KeyRange;
use super::super::tables::{
    Extents, InodeRecord, OrphanRecord, Orphans, Pins, Reclaimable, Rows as _, Symlinks, Unlinked, Xattrs,
};
use super::saving::KeptFor;
use super::transaction::Transaction;
use super::writer::RowWriter;

impl Transaction<'_> {
    /// Applies [`super::LogBody::ReclaimUnlinked`].
    pub(super) fn reclaim_step(
        writer: &mut RowWriter,
        index: u64,
        now: Timestamp,
        inode: InodeNumber,
        extents_max: u32,
    ) -> Result<Effects, StorageFault> {
        let mut step = Transaction::new(writer, now, extents_max.max(1));
        let done = step.reclaim(inode);
        step.finish_step(done, index, format_args!("reclaiming {inode}"))
    }

    pub(super) fn create_unlinked(&mut self, new: &NewInode) -> Result<OperationResult, Failure> {
        if new.kind != NewKind::File {
            return Err(FsError::InvalidArgument.into());
        }
        let maker = self.session()?;
        let inode = self.make_inode(new, None)?;
        self.make_unnamed(inode)?;
        if self.writer.summary.feature_level >= level::BOUNDED_WORK {
            self.hold_unnamed(inode, maker, Vec::new());
            return Ok(OperationResult::Entry { inode, created: true });
        }
        self.put_orphan(
            inode,
            &OrphanRecord {
                waiting_for: vec![maker],
                maker: Some(maker),
            },
        );
        Ok(OperationResult::Entry { inode, created: true })
    }

    /// Starts tracking an inode that has lost its last name.
    pub(super) fn make_orphan(&mut self, inode: InodeNumber, held: Held) -> Result<(), Failure> {
        if self.writer.summary.feature_level >= level::BOUNDED_WORK {
            return self.make_unlinked(inode, held);
        }
        let sender = self.session()?;
        let may_hold = |session: &SessionId| held == Held::Open || *session != sender;
        let waiting_for = self
            .writer
            .summary
            .living
            .keys()
            .copied()
            .filter(may_hold)
            .collect();
        self.put_orphan(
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
    /// [`FsError::NotFound`] if the inode's last name was removed, or if another session created it: for link(2) such an inode does
    /// not exist.
    pub(super) fn prepare_first_link(&mut self, inode: InodeNumber) -> Result<(), Failure> {
        if let Some(record) = self.writer.get::<Unlinked>(&inode)? {
            return self.link_unnamed(inode, &record);
        }
        let orphan = self.writer.get::<Orphans>(&inode)?.ok_or_else(|| {
            StorageFault::inconsistent(format!("inode {inode} has no name but is not an orphan"))
        })?;
        if orphan.maker != Some(self.session()?) {
            return Err(FsError::NotFound.into());
        }
        for session in orphan.waiting_for {
            self.writer.remove::<Pins>(&(session, inode));
        }
        self.writer.remove::<Orphans>(&inode);
        if self.inode(inode)?.cuts.is_empty() {
            self.writer.remove::<Reclaimable>(&inode);
        }
        Ok(())
    }

    pub(super) fn release_unlinked(&mut self, inodes: &[InodeNumber]) -> Result<OperationResult, Failure> {
        let session = self.session()?;
        for &inode in inodes {
            let Some(mut orphan) = self.writer.get::<Orphans>(&inode)? else {
                self.release_hold(inode)?;
                continue;
            };
            if !orphan.waiting_for.contains(&session) {
                continue;
            }
            orphan.waiting_for.retain(|waiting| *waiting != session);
            self.writer.remove::<Pins>(&(session, inode));
            self.writer.put::<Orphans>(&inode, &orphan);
            if orphan.waiting_for.is_empty() {
                self.writer.put_reclaimable(inode);
                self.reclaim(inode)?;
            }
        }
        Ok(OperationResult::Done)
    }

    /// Frees the unreachable data of an inode, within the budget `extents_left`.
    pub(super) fn reclaim(&mut self, inode: InodeNumber) -> Result<(), Failure> {
        if self.peek(inode)?.is_none() {
            self.writer.remove::<Reclaimable>(&inode);
            return Ok(());
        }
        self.oldest_reclaimed = Some(self.oldest_reclaimed.map_or(inode, |oldest| oldest.min(inode)));
        let mut kept_for = KeptFor::All;
        let held = match self.writer.get::<Orphans>(&inode)? {
            Some(orphan) => self.still_held(inode, orphan)?,
            None => match self.writer.get::<Unlinked>(&inode)? {
                Some(record) => {
                    kept_for = KeptFor::Before(record.since);
                    let is_kept = self.is_kept(inode, &record)?;
                    // A process inside a removed directory keeps only the directory itself, and not its entries.
                    let is_removed = self.inode(inode)?.attributes.links == 0;
                    if (is_removed || !is_kept) && !self.empty(inode)? {
                        return Ok(());
                    }
                    is_kept
                }
                None => true,
            },
        };
        if held {
            return self.trim(inode);
        }
        self.writer.saving.kept_for = kept_for;
        let dissolved = self.free_inode(inode);
        self.writer.saving.kept_for = KeptFor::All;
        dissolved
    }

    /// Removes ended sessions from the orphan, and returns whether another session may hold it.
    fn still_held(&mut self, inode: InodeNumber, mut orphan: OrphanRecord) -> Result<bool, StorageFault> {
        let living = self.writer.summary.living.clone();
        let (held_by, ended): (Vec<SessionId>, Vec<SessionId>) = orphan
            .waiting_for
            .iter()
            .partition(|session| living.contains_key(*session));
        if !ended.is_empty() {
            for session in ended {
                self.writer.remove::<Pins>(&(session, inode));
            }
            orphan.waiting_for = held_by;
            self.put_orphan(inode, &orphan);
        }
        Ok(!orphan.waiting_for.is_empty())
    }

    /// Frees the rows of an unlinked inode within this command's budget, and the inode itself once no other rows are left.
    fn free_inode(&mut self, inode: InodeNumber) -> Result<(), Failure> {
        self.writer.refund_unnamed(inode)?;
        if !self.free_all_extents(inode)? {
            return Ok(());
        }
        let range = KeyRange::prefix(&inode.0.to_be_bytes());
        let xattrs = self
            .writer
            .collect_keys::<Xattrs>(range, self.extents_left as usize)?;
        let freed = xattrs.len() as u32;
        for key in xattrs {
            self.writer.remove::<Xattrs>(&key);
        }
        self.extents_left -= freed;
        let attributes = &mut self.inode_mut(inode)?.attributes;
        // An unlinked inode can be queried until it is gone, so the count must stay correct between steps.
        attributes.xattr_count -= freed.min(attributes.xattr_count);
        if attributes.xattr_count > 0 || self.extents_left == 0 {
            return Ok(());
        }
        self.writer.remove::<Symlinks>(&inode);
        match self.writer.layers.contains::<Unlinked>(&inode)? {
            true => self.writer.remove::<Unlinked>(&inode),
            false => self.writer.remove::<Orphans>(&inode),
        }
        self.writer.remove::<Reclaimable>(&inode);
        self.writer.drop_locks_on(inode)?;
        self.drop_inode(inode)
    }

    /// Frees extents of an unlinked inode, and returns whether all are gone. Each step resumes at a cursor, because a scan from the
    /// start would have to skip every unflushed tombstone.
    fn free_all_extents(&mut self, inode: InodeNumber) -> Result<bool, Failure> {
        if !self.bounded_work() {
            return Ok(self.free_extents(inode, 0, u64::MAX)?.is_none());
        }
        let record = self.inode(inode)?;
        // If there are cuts, the cursor belongs to `trim`, which leaves live extents below it.
        let from = match record.cuts.is_empty() {
            true => record.trim_cursor,
            false => 0,
        };
        if let Some(next) = self.free_extents(inode, from, u64::MAX)? {
            let record = self.inode_mut(inode)?;
            record.cuts.clear();
            record.trim_cursor = next;
            return Ok(false);
        }
        if self.inode(inode)?.attributes.allocated_bytes == 0 {
            return Ok(true);
        }
        // A write has added extents below the cursor since an earlier step, so start over.
        self.inode_mut(inode)?.trim_cursor = 0;
        Ok(false)
    }

    /// Frees truncated extents, starting at the cursor. Removes the cuts once all extents have been examined.
    fn trim(&mut self, inode: InodeNumber) -> Result<(), Failure> {
        let record = self.inode(inode)?.clone();
        if record.cuts.is_empty() {
            self.writer.remove::<Reclaimable>(&inode);
            return Ok(());
        }
        let max = self.extents_left as usize;
        let from = Extents::key(&(inode, record.trim_cursor));
        let rest = KeyRange::prefix(&inode.0.to_be_bytes()).starting_at(&from);
        let rows = self.writer.collect::<Extents>(rest, max)?;
        self.extents_left -= rows.len() as u32;
        let seen_all = rows.len() < max;
        let mut freed_bytes = 0;
        let mut cursor = record.trim_cursor;
        for ((inode, offset), extent) in rows {
            cursor = offset + 1;
            if record.is_cut_off(offset, &extent) {
                self.writer.remove::<Extents>(&(inode, offset));
                self.drop_reference(&extent);
                freed_bytes += u64::from(extent.length);
            }
        }
        let record: &mut InodeRecord = self.inode_mut(inode)?;
        record.attributes.allocated_bytes -= freed_bytes;
        record.trim_cursor = cursor;
        if seen_all {
            record.cuts.clear();
            record.trim_cursor = 0;
            self.writer.remove::<Reclaimable>(&inode);
        }
        Ok(())
    }

    /// Writes an orphan and its pins, and marks the inode as reclaimable if no session pins it.
    fn put_orphan(&mut self, inode: InodeNumber, orphan: &OrphanRecord) {
        for session in &orphan.waiting_for {
            self.writer.put::<Pins>(&(*session, inode), &());
        }
        if orphan.waiting_for.is_empty() {
            self.writer.put_reclaimable(inode);
        }
        self.writer.put::<Orphans>(&inode, orphan);
    }
}
