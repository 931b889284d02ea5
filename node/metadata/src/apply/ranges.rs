//! Applies fallocate(2) and copy_file_range(2).
//!
//! No data is moved: a copy references the chunks of its source. Because the work of a command is bounded, a long range is
//! processed only in part, and the sender continues with another command.

use quorumfs_proto::chunk::Extent;
use quorumfs_proto::command::{FileRange, Privileges, Target};
use quorumfs_proto::{FileKind, FsError, InodeNumber, OperationResult};

use super::super::fault::Failure;
use super::super::limits::level;
use super::super::past::Moment;
use super::super::tables::{ExtentRecord, InodeRecord};
use super::transaction::Transaction;

/// Maximum number of extents that one operation copies or reserves. For a copy, that is 1 GiB of sequentially written data, or
/// about 10 ms of work.
const COPIED_EXTENTS_MAX: usize = if cfg!(test) { 3 } else { 1024 };
/// Maximum length of an extent that only reserves space.
const RESERVED_BYTES_MAX: u32 = if cfg!(test) { 20 } else { 1 << 30 };

impl Transaction<'_> {
    pub(super) fn allocate(
        &mut self,
        target: Target,
        range: FileRange,
        clears: bool,
        extends: bool,
        privileges: Privileges,
    ) -> Result<OperationResult, Failure> {
        let inode = self.file_with_ranges(target)?;
        let (offset, end) = (range.offset, range.end()?);
        let done = match clears {
            true => self.clear_some(inode, offset, end)?,
            false if self.writer.summary.feature_level < level::QUOTAS => end,
            false => {
                let size = &mut self.inode_mut(inode)?.attributes.size;
                *size = (*size).max(if extends { end } else { 0 });
                // Beyond the end of a file there are no extents.
                let within = end.min(*size).max(offset);
                match self.reserve(inode, offset, within)? {
                    done if done < within => done,
                    _ => end,
                }
            }
        };
        self.change_content(inode, if extends { done } else { 0 }, privileges)?;
        Ok(OperationResult::Processed { bytes: done - offset })
    }

    /// Reserves space for the holes in `from..to`, within this command's budget. Returns the offset reached.
    fn reserve(&mut self, inode: InodeNumber, from: u64, to: u64) -> Result<u64, Failure> {
        let record = self.inode(inode)?.clone();
        let version = record.attributes.content_version;
        let layers = &self.writer.layers;
        let (extents, known_to) = layers.extents_within(None, &record, from..to, COPIED_EXTENTS_MAX)?;
        let known = extents
            .iter()
            .map(|extent| (extent.file_offset, extent.file_end()));
        let (mut at, mut added) = (from, 0);
        for (begin, end) in known.chain([(known_to, known_to)]) {
            while at < begin {
                if added == COPIED_EXTENTS_MAX {
                    return Ok(at);
                }
                added += 1;
                let length = (begin - at).min(u64::from(RESERVED_BYTES_MAX)) as u32;
                let next = at + u64::from(length);
                // The range may still contain extents hidden by a truncation.
                self.clear_range(inode, at, next)?;
                self.add_extent(inode, at, &ExtentRecord::reserved(length, version))?;
                at = next;
            }
            at = at.max(end);
        }
        Ok(at.min(to))
    }

    pub(super) fn copy_range(
        &mut self,
        (from, range): (Target, FileRange),
        (to, to_offset): (Target, u64),
        privileges: Privileges,
    ) -> Result<OperationResult, Failure> {
        let (moment, source_record) = self.source(from)?;
        let (source, copy) = (source_record.attributes.inode, self.file_with_ranges(to)?);
        let source_end = range.end()?.min(source_record.attributes.size);
        let length = source_end.saturating_sub(range.offset);
        if length == 0 {
            return Ok(OperationResult::Processed { bytes: 0 });
        }
        let wanted = FileRange {
            offset: to_offset,
            length,
        };
        let copy_end = wanted.end()?;
        if source == copy && to_offset < source_end && range.offset < copy_end {
            return Err(FsError::InvalidArgument.into());
        }
        let layers = &self.writer.layers;
        let (extents, known_to) = layers.content_within(
            moment,
            &source_record,
            range.offset..source_end,
            COPIED_EXTENTS_MAX,
        )?;
        let length = known_to.min(source_end) - range.offset;
        let copy_end = self.clear_some(copy, to_offset, to_offset + length)?;
        let length = copy_end - to_offset;
        let version = self.change_content(copy, copy_end, privileges)?;
        let parts = extents
            .into_iter()
            .filter_map(|extent| extent.within(range.offset..range.offset + length));
        let parts: Vec<Extent> = parts.collect();
        for part in &parts {
            let extent = ExtentRecord {
                length: part.length,
                chunk: part.chunk,
                chunk_offset: part.chunk_offset,
                version,
            };
            self.add_extent(copy, to_offset + (part.file_offset - range.offset), &extent)?;
        }
        self.note_copy_source(source);
        self.note_fragments(copy, &parts, version);
        Ok(OperationResult::Processed { bytes: length })
    }

    /// Returns the source file of a copy, and its snapshot if it is in one.
    fn source(&mut self, from: Target) -> Result<(Option<Moment>, InodeRecord), Failure> {
        let Some(past) = from.number().filter(|inode| inode.is_past()) else {
            let source = self.file_with_ranges(from)?;
            return Ok((None, self.inode(source)?.clone()));
        };
        if self.is_outside(past)? {
            return Err(FsError::Stale.into());
        }
        let moment = self.writer.summary.moment_of(past)?;
        let record = self.writer.layers.shown_inode(&self.writer.summary, past)?;
        match record.attributes.kind {
            FileKind::File => Ok((moment, record)),
            _ => Err(FsError::InvalidArgument.into()),
        }
    }

    fn file_with_ranges(&mut self, target: Target) -> Result<InodeNumber, Failure> {
        let inode = self.resolve(target)?;
        self.require_file(inode)?;
        Ok(inode)
    }

    /// Punches a hole in `from..to`, within this command's budget. Returns the offset reached.
    fn clear_some(&mut self, inode: InodeNumber, from: u64, to: u64) -> Result<u64, Failure> {
        if self.inode(inode)?.attributes.allocated_bytes == 0 {
            return Ok(to);
        }
        self.cut_extent_across(inode, from, to)?;
        Ok(self.free_extents(inode, from, to)?.unwrap_or(to))
    }

    /// Records a change to a file's data, and extends the file to at least `size_min` bytes. Returns the new content version.
    fn change_content(
        &mut self,
        inode: InodeNumber,
        size_min: u64,
        privileges: Privileges,
    ) -> Result<u64, Failure> {
        let now = self.now;
        let attributes = self.change(inode)?;
        attributes.mtime = now;
        attributes.content_version += 1;
        attributes.size = attributes.size.max(size_min);
        let version = attributes.content_version;
        self.lose_privileges(inode, privileges)?;
        Ok(version)
    }
}
