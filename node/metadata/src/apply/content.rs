//! Applies writes, appends and truncations to the extents of a file.
//!
//! A truncation that cannot free all its extents in one command leaves a *cut*, which hides the rest until later steps free them.
//!
//! Invariants: the extents of an inode never overlap, and all visible extents are within the file's size. `allocated_bytes` is the
//! total length of all extents, and each extent holds one reference to its chunk.

use quorumfs_proto::chunk::Extent;
use quorumfs_proto::command::{Privileges, Target};
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::{FileKind, FsError, InodeNumber, OperationResult, Timestamp};
use quorumfs_rules::attributes::valid_time;

use super::super::command::TooFragmented;
use super::super::fault::Failure;
use super::super::limits::{CUTS_MAX, level};
use super::super::overlay::{Direction, KeyRange};
use super::super::tables::{Cut, ExtentRecord, Extents, Rows as _};
use super::transaction::Transaction;

impl Transaction<'_> {
    pub(super) fn write(
        &mut self,
        target: Target,
        extents: &[Extent],
        mtime: Option<Timestamp>,
        privileges: Privileges,
    ) -> Result<OperationResult, Failure> {
        let inode = self.resolve(target)?;
        self.require_file(inode)?;
        let now = self.now;
        // The client only estimates the leader's clock. Cap its time, so that later changes cannot appear to be older than this
        // one.
        let latest = |time: Timestamp| match self.writer.summary.feature_level {
            level::BOUNDED_WORK.. => time.min(now),
            _ => time,
        };
        let mtime = mtime.map(latest).map(valid_time).transpose()?;
        if self.writer.summary.feature_level >= level::LOCKS {
            // Keep the ctime that applications saw before the commit, because git and rsync compare it. If there is no mtime, a
            // later `utimens` has already updated ctime.
            self.now = mtime.unwrap_or_default();
        }
        self.put_extents(inode, extents, 0)?;
        if let Some(mtime) = mtime {
            self.change(inode)?.mtime = mtime;
        }
        self.lose_privileges(inode, privileges)?;
        self.now = now;
        Ok(OperationResult::Entry {
            inode,
            created: false,
        })
    }

    pub(super) fn append(
        &mut self,
        target: Target,
        extents: &[Extent],
        privileges: Privileges,
    ) -> Result<OperationResult, Failure> {
        let inode = self.resolve(target)?;
        self.require_file(inode)?;
        let offset = self.inode(inode)?.attributes.size;
        self.put_extents(inode, extents, offset)?;
        let now = self.now;
        self.change(inode)?.mtime = now;
        self.lose_privileges(inode, privileges)?;
        Ok(OperationResult::Appended { offset })
    }

    /// Sets a file's size, like truncate(2). The work is bounded regardless of the size of the file.
    pub(super) fn truncate(&mut self, inode: InodeNumber, size: u64) -> Result<(), Failure> {
        self.require_file(inode)?;
        let attributes = &mut self.inode_mut(inode)?.attributes;
        let old_size = std::mem::replace(&mut attributes.size, size);
        if size == old_size {
            return Ok(());
        }
        attributes.content_version += 1;
        let version = attributes.content_version;
        if size > old_size {
            return Ok(());
        }
        let cuts = self.inode(inode)?.cuts.len();
        if cuts >= CUTS_MAX && self.bounded_work() {
            return Err(self.too_fragmented(TooFragmented {
                inode,
                from: size,
                to: size,
            }));
        }
        let attributes = &self.inode(inode)?.attributes;
        if attributes.allocated_bytes > 0 {
            self.cut_extent_across(inode, size, u64::MAX)?;
        }
        let all_freed = self.free_extents(inode, size, u64::MAX)?.is_none();
        let record = self.inode_mut(inode)?;
        // Drop the older cuts that this truncation covers.
        record.cuts.retain(|cut| cut.from < size);
        if !all_freed {
            record.trim_cursor = match record.cuts.is_empty() {
                true => size,
                false => record.trim_cursor.min(size),
            };
            record.cuts.push(Cut { from: size, version });
            self.writer.put_reclaimable(inode);
        }
        Ok(())
    }

    /// Removes the extents that start in `from..to`, within this command's budget, and keeps any part beyond `to`. Returns the
    /// offset of the first extent that is left in the range.
    pub(super) fn free_extents(
        &mut self,
        inode: InodeNumber,
        from: u64,
        to: u64,
    ) -> Result<Option<u64>, Failure> {
        // A small or empty file, the common case, needs no scan.
        if self.inode(inode)?.attributes.allocated_bytes == 0 {
            return Ok(None);
        }
        let (removed, next) = self.remove_extents(inode, from, to, self.extents_left as usize)?;
        self.extents_left -= removed as u32;
        Ok(next)
    }

    /// Removes the extents that begin in `from..to`, at most `max`; parts beyond `to` stay. Returns how many were removed,
    /// and the offset of the first extent that is left in the range.
    fn remove_extents(
        &mut self,
        inode: InodeNumber,
        from: u64,
        to: u64,
        max: usize,
    ) -> Result<(usize, Option<u64>), Failure> {
        let within = KeyRange::prefix(&inode.0.to_be_bytes())
            .starting_at(&Extents::key(&(inode, from)))
            .before(&Extents::key(&(inode, to)));
        let mut rows = self.writer.collect::<Extents>(within, max.saturating_add(1))?;
        let next = rows.get(max).map(|((_, offset), _)| *offset);
        rows.truncate(max);
        let removed = rows.len();
        for ((inode, offset), extent) in rows {
            self.remove_extent(inode, offset, &extent)?;
            self.add_remainder(inode, offset, &extent, to)?;
        }
        Ok((removed, next))
    }

    pub(super) fn require_file(&mut self, inode: InodeNumber) -> Result<(), Failure> {
        match self.inode(inode)?.attributes.kind {
            FileKind::File => Ok(()),
            FileKind::Directory => Err(FsError::IsDirectory.into()),
            _ => Err(FsError::InvalidArgument.into()),
        }
    }

    /// Writes `extents` at offsets relative to `base`, extending the file if necessary.
    fn put_extents(&mut self, inode: InodeNumber, extents: &[Extent], base: u64) -> Result<(), Failure> {
        if extents.is_empty() {
            return Ok(());
        }
        let attributes = self.change(inode)?;
        attributes.content_version += 1;
        let version = attributes.content_version;
        for extent in extents {
            let from = base
                .checked_add(extent.file_offset)
                .ok_or(FsError::FileTooLarge)?;
            let to = from
                .checked_add(u64::from(extent.length))
                .filter(|end| *end <= FILE_BYTES_MAX)
                .ok_or(FsError::FileTooLarge)?;
            self.clear_range(inode, from, to)?;
            let record = ExtentRecord {
                length: extent.length,
                chunk: extent.chunk,
                chunk_offset: extent.chunk_offset,
                version,
            };
            self.add_extent(inode, from, &record)?;
            let attributes = &mut self.inode_mut(inode)?.attributes;
            attributes.size = attributes.size.max(to);
        }
        self.note_fragments(inode, extents, version);
        Ok(())
    }

    /// Removes the range `from..to` from all extents.
    pub(super) fn clear_range(&mut self, inode: InodeNumber, from: u64, to: u64) -> Result<(), Failure> {
        let record = self.inode(inode)?;
        // Most writes append: beyond the size there are only extents that cuts hide.
        if record.attributes.allocated_bytes == 0
            || (from >= record.attributes.size && record.cuts.is_empty())
        {
            return Ok(());
        }
        self.cut_extent_across(inode, from, to)?;
        let (removed, next) = self.remove_extents(inode, from, to, self.replaced_left)?;
        if next.is_some() {
            return Err(self.too_fragmented(TooFragmented { inode, from, to }));
        }
        self.replaced_left -= removed;
        Ok(())
    }

    /// Splits the extent that spans `from`, if there is one, and keeps only its parts below `from` and above `to`.
    pub(super) fn cut_extent_across(
        &mut self,
        inode: InodeNumber,
        from: u64,
        to: u64,
    ) -> Result<(), Failure> {
        let below = KeyRange::prefix(&inode.0.to_be_bytes()).before(&Extents::key(&(inode, from)));
        let nearest = self
            .writer
            .layers
            .scan::<Extents>(below, Direction::Down)?
            .next()
            .transpose()?;
        let Some(((_, offset), extent)) = nearest else {
            return Ok(());
        };
        if offset + u64::from(extent.length) <= from {
            return Ok(());
        }
        self.remove_extent(inode, offset, &extent)?;
        let kept = ExtentRecord {
            length: (from - offset) as u32,
            ..extent.clone()
        };
        self.add_extent(inode, offset, &kept)?;
        self.add_remainder(inode, offset, &extent, to)
    }

    /// Adds the part beyond `to` of an extent at `offset` that was just removed.
    fn add_remainder(
        &mut self,
        inode: InodeNumber,
        offset: u64,
        extent: &ExtentRecord,
        to: u64,
    ) -> Result<(), Failure> {
        let end = offset + u64::from(extent.length);
        if end <= to {
            return Ok(());
        }
        // `offset < to < end`, so the difference is below the extent's length.
        let skipped = (to - offset) as u32;
        let remainder = ExtentRecord {
            length: extent.length - skipped,
            chunk_offset: extent.chunk_offset + skipped,
            ..extent.clone()
        };
        self.add_extent(inode, to, &remainder)
    }

    pub(super) fn add_extent(
        &mut self,
        inode: InodeNumber,
        offset: u64,
        extent: &ExtentRecord,
    ) -> Result<(), Failure> {
        self.writer.put::<Extents>(&(inode, offset), extent);
        self.add_reference(extent);
        self.inode_mut(inode)?.attributes.allocated_bytes += u64::from(extent.length);
        Ok(())
    }

    pub(super) fn remove_extent(
        &mut self,
        inode: InodeNumber,
        offset: u64,
        extent: &ExtentRecord,
    ) -> Result<(), Failure> {
        self.writer.remove::<Extents>(&(inode, offset));
        self.drop_reference(extent);
        self.inode_mut(inode)?.attributes.allocated_bytes -= u64::from(extent.length);
        Ok(())
    }
}
