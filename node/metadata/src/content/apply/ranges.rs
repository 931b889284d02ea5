//! Applies fallocate(2) and copy_file_range(2).
//!
//! No data is moved: a copy references the chunks of its source. Because the work of a command is bounded, a long range is
//! processed only in part, and the sender continues with another command.

use quorumfs_proto::chunk::Extent;
use quorumfs_proto::command::{FileRange, Privileges, Target};
use quorumfs_proto::{FileKind, FsError, InodeNumber, OperationResult};

use super::writes::{add_extent, clear_range, cut_extent_across, free_extents, note_fragments, regular_file};
use crate::apply::transaction::Transaction;
use crate::compaction::tables::CopySources;
use crate::fault::Failure;
use crate::limits::level;
use crate::namespace::apply::attributes::lose_privileges;
use crate::snapshots::past::Moment;
use crate::tables::{ExtentRecord, InodeRecord};
use crate::tokens::apply::confinement::is_outside;

/// Maximum number of extents that one operation copies or reserves. For a copy, that is 1 GiB of sequentially written data, or
/// about 10 ms of work.
const COPIED_EXTENTS_MAX: usize = if cfg!(test) { 3 } else { 1024 };
/// Maximum length of an extent that only reserves space.
const RESERVED_BYTES_MAX: u32 = if cfg!(test) { 20 } else { 1 << 30 };

pub(crate) fn allocate(
    transaction: &mut Transaction,
    target: Target,
    range: FileRange,
    clears: bool,
    extends: bool,
    privileges: Privileges,
) -> Result<OperationResult, Failure> {
    let inode = regular_file(transaction, target)?;
    let (offset, end) = (range.offset, range.end()?);
    let done = match clears {
        true => clear_some(transaction, inode, offset, end)?,
        false if transaction.writer.summary.feature_level < level::QUOTAS => end,
        false => {
            let size = &mut transaction.inode_mut(inode)?.attributes.size;
            *size = (*size).max(if extends { end } else { 0 });
            // Beyond the end of a file there are no extents.
            let within = end.min(*size).max(offset);
            match reserve(transaction, inode, offset, within)? {
                done if done < within => done,
                _ => end,
            }
        }
    };
    change_content(transaction, inode, if extends { done } else { 0 }, privileges)?;
    Ok(OperationResult::Processed { bytes: done - offset })
}

/// Reserves space for the holes in `from..to`, within this command's budget. Returns the offset reached.
fn reserve(transaction: &mut Transaction, inode: InodeNumber, from: u64, to: u64) -> Result<u64, Failure> {
    let record = transaction.inode(inode)?.clone();
    let version = record.attributes.content_version;

    let (extents, known_to) =
        transaction
            .writer
            .extents_within(None, &record, from..to, COPIED_EXTENTS_MAX)?;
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
            clear_range(transaction, inode, at, next)?;
            add_extent(transaction, inode, at, &ExtentRecord::reserved(length, version))?;
            at = next;
        }
        at = at.max(end);
    }
    Ok(at.min(to))
}

pub(crate) fn copy_range(
    transaction: &mut Transaction,
    (from, range): (Target, FileRange),
    (to, to_offset): (Target, u64),
    privileges: Privileges,
) -> Result<OperationResult, Failure> {
    let (moment, source_record) = source(transaction, from)?;
    let (source, copy) = (source_record.attributes.inode, regular_file(transaction, to)?);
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

    let (extents, known_to) = transaction.writer.content_within(
        moment,
        &source_record,
        range.offset..source_end,
        COPIED_EXTENTS_MAX,
    )?;
    let length = known_to.min(source_end) - range.offset;
    let copy_end = clear_some(transaction, copy, to_offset, to_offset + length)?;
    let length = copy_end - to_offset;
    let version = change_content(transaction, copy, copy_end, privileges)?;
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
        add_extent(
            transaction,
            copy,
            to_offset + (part.file_offset - range.offset),
            &extent,
        )?;
    }
    if transaction.writer.summary.feature_level >= level::SPACE {
        // This outdates the relocations that have been planned for the source.
        let index = transaction.writer.index;
        transaction
            .writer
            .put::<CopySources>(&CopySources::bucket(source), &index);
    }
    note_fragments(transaction, copy, &parts, version);
    Ok(OperationResult::Processed { bytes: length })
}

/// Returns the source file of a copy, and its snapshot if it is in one.
fn source(transaction: &mut Transaction, from: Target) -> Result<(Option<Moment>, InodeRecord), Failure> {
    let Some(past) = from.number().filter(|inode| inode.is_past()) else {
        let source = regular_file(transaction, from)?;
        return Ok((None, transaction.inode(source)?.clone()));
    };
    if is_outside(transaction, past)? {
        return Err(FsError::Stale.into());
    }
    let moment = transaction.writer.summary.moment_of(past)?;
    let record = transaction.writer.shown_inode(past)?;
    match record.attributes.kind {
        FileKind::File => Ok((moment, record)),
        _ => Err(FsError::InvalidArgument.into()),
    }
}

/// Punches a hole in `from..to`, within this command's budget. Returns the offset reached.
fn clear_some(transaction: &mut Transaction, inode: InodeNumber, from: u64, to: u64) -> Result<u64, Failure> {
    if transaction.inode(inode)?.attributes.allocated_bytes == 0 {
        return Ok(to);
    }
    cut_extent_across(transaction, inode, from, to)?;
    Ok(free_extents(transaction, inode, from, to)?.unwrap_or(to))
}

/// Records a change to a file's data, and extends the file to at least `size_min` bytes. Returns the new content version.
fn change_content(
    transaction: &mut Transaction,
    inode: InodeNumber,
    size_min: u64,
    privileges: Privileges,
) -> Result<u64, Failure> {
    let now = transaction.now;
    let attributes = transaction.change(inode)?;
    attributes.mtime = now;
    attributes.content_version += 1;
    attributes.size = attributes.size.max(size_min);
    let version = attributes.content_version;
    lose_privileges(transaction, inode, privileges)?;
    Ok(version)
}
