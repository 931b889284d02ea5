//! Applies writes, appends, truncations, fallocate(2) and copy_file_range(2) to the extents of a file.
//!
//! A truncation that cannot free all its extents in one command leaves a *cut*, which hides the rest until
//! later steps free them.
//!
//! Invariants: the extents of an inode never overlap, and all visible extents are within the file's size.
//! `allocated_bytes` is the total length of all extents, and each extent holds one reference to its chunk.
//!
//! A copy moves no data: it references the chunks of its source. Because the work of a command is bounded, a
//! long range is processed only in part, and the sender continues with another command.

use quorumfs_proto::chunk::Extent;
use quorumfs_proto::command::{FileRange, Privileges, Target};
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::rules::attributes::valid_time;
use quorumfs_proto::{FileKind, FsError, InodeNumber, OperationResult, Timestamp};

use crate::apply::transaction::Transaction;
use crate::command::TooFragmented;
use crate::compaction::fragments::SMALL_EXTENT_BYTES_MAX;
use crate::compaction::tables::CopySources;
use crate::fault::Failure;
use crate::limits::{CUTS_MAX, level};
use crate::namespace::apply::attributes::lose_privileges;
use crate::simulation::step_limit;
use crate::store::overlay::KeyRange;
use crate::tables::{Cut, ExtentRecord, Extents, Fragmented, InodeRecord};
use crate::tokens::apply::confinement::is_outside;

/// A small write marks its file as fragmented if the content version is a multiple of this number. That finds
/// fragmented files soon at negligible cost. The number is prime, so that regular write patterns do not miss
/// it.
const NOTED_EVERY_VERSIONS: u64 = if cfg!(test) { 3 } else { 61 };

pub(crate) fn write(
    transaction: &mut Transaction,
    target: Target,
    extents: &[Extent],
    mtime: Option<Timestamp>,
    privileges: Privileges,
) -> Result<OperationResult, Failure> {
    let inode = regular_file(transaction, target)?;
    let now = transaction.now;
    // The client only estimates the leader's clock. Cap its time, so that later changes cannot appear to be
    // older than this one.
    let latest = |time: Timestamp| match transaction.writer.summary.feature_level {
        level::BOUNDED_WORK.. => time.min(now),
        _ => time,
    };
    let mtime = mtime.map(latest).map(valid_time).transpose()?;
    if transaction.writer.summary.feature_level >= level::LOCKS {
        // Keep the ctime that applications saw before the commit, because git and rsync compare it. If there
        // is no mtime, a later `utimens` has already updated ctime.
        transaction.now = mtime.unwrap_or_default();
    }
    put_extents(transaction, inode, extents, 0)?;
    if let Some(mtime) = mtime {
        transaction.change(inode)?.mtime = mtime;
    }
    lose_privileges(transaction, inode, privileges)?;
    transaction.now = now;
    Ok(OperationResult::found(inode))
}

/// Applies [`quorumfs_proto::Operation::ReplaceContent`].
pub(crate) fn replace_content(
    transaction: &mut Transaction,
    target: Target,
    extents: &[Extent],
    mtime: Option<Timestamp>,
    privileges: Privileges,
) -> Result<OperationResult, Failure> {
    let inode = regular_file(transaction, target)?;
    let version = transaction.inode(inode)?.attributes.content_version;
    truncate(transaction, inode, 0)?;
    // Both steps share one version, because a mount takes a gap for the write of another session. A cut hides
    // only older versions.
    transaction.inode_mut(inode)?.attributes.content_version = version;
    let result = write(transaction, target, extents, mtime, privileges)?;
    // A write without extents changes neither the version nor ctime. As in `write`, ctime must not become the
    // time of the commit.
    let now = std::mem::take(&mut transaction.now);
    transaction.change(inode)?.content_version = version + 1;
    transaction.now = now;
    Ok(result)
}

pub(crate) fn append(
    transaction: &mut Transaction,
    target: Target,
    extents: &[Extent],
    privileges: Privileges,
) -> Result<OperationResult, Failure> {
    let inode = regular_file(transaction, target)?;
    let offset = transaction.inode(inode)?.attributes.size;
    put_extents(transaction, inode, extents, offset)?;
    transaction.change(inode)?.mtime = transaction.now;
    lose_privileges(transaction, inode, privileges)?;
    Ok(OperationResult::Appended { offset })
}

/// Sets a file's size, like truncate(2). The work is bounded regardless of the size of the file.
pub(crate) fn truncate(transaction: &mut Transaction, inode: InodeNumber, size: u64) -> Result<(), Failure> {
    transaction.inode(inode)?.require_file()?;
    let attributes = &mut transaction.inode_mut(inode)?.attributes;
    let old_size = std::mem::replace(&mut attributes.size, size);
    if size == old_size {
        return Ok(());
    }
    attributes.content_version += 1;
    let version = attributes.content_version;
    if size > old_size {
        return Ok(());
    }
    note_overwrite(transaction, inode, version)?;
    let cuts = transaction.inode(inode)?.cuts.len();
    if cuts >= step_limit(CUTS_MAX, 2) && transaction.bounded_work() {
        return Err(transaction.too_fragmented(TooFragmented {
            inode,
            from: size,
            to: size,
        }));
    }
    let all_freed = clear_some(transaction, inode, size, u64::MAX)? == u64::MAX;
    let record = transaction.inode_mut(inode)?;
    // Drop the older cuts that this truncation covers.
    record.cuts.retain(|cut| cut.from < size);
    if !all_freed {
        record.trim_cursor = match record.cuts.is_empty() {
            true => size,
            false => record.trim_cursor.min(size),
        };
        record.cuts.push(Cut { from: size, version });
        transaction.writer.put_reclaimable(inode);
    }
    Ok(())
}

/// Removes the extents that start in `from..to`, within this command's budget, and keeps any part beyond
/// `to`. Returns the offset of the first extent that is left in the range.
pub(crate) fn free_extents(
    transaction: &mut Transaction,
    inode: InodeNumber,
    from: u64,
    to: u64,
) -> Result<Option<u64>, Failure> {
    // A small or empty file, the common case, needs no scan.
    if transaction.inode(inode)?.attributes.allocated_bytes == 0 {
        return Ok(None);
    }
    let (removed, next) = remove_extents(transaction, inode, from, to, transaction.extents_left as usize)?;
    transaction.extents_left -= removed as u32;
    Ok(next)
}

/// Removes the extents that begin in `from..to`, at most `max`; parts beyond `to` stay. Returns how many were
/// removed, and the offset of the first extent that is left in the range.
fn remove_extents(
    transaction: &mut Transaction,
    inode: InodeNumber,
    from: u64,
    to: u64,
    max: usize,
) -> Result<(usize, Option<u64>), Failure> {
    let within = KeyRange::prefix(&inode)
        .starting_at(&(inode, from))
        .before(&(inode, to));
    let mut rows = transaction
        .writer
        .collect::<Extents>(within, max.saturating_add(1))?;
    let next = rows.get(max).map(|((_, offset), _)| *offset);
    rows.truncate(max);
    let removed = rows.len();
    for ((inode, offset), extent) in rows {
        remove_extent(transaction, inode, offset, &extent)?;
        add_remainder(transaction, inode, offset, &extent, to)?;
    }
    Ok((removed, next))
}

fn regular_file(transaction: &mut Transaction, target: Target) -> Result<InodeNumber, Failure> {
    let inode = transaction.resolve(target)?;
    transaction.inode(inode)?.require_file()?;
    Ok(inode)
}

/// Writes `extents` at offsets relative to `base`, extending the file if necessary.
fn put_extents(
    transaction: &mut Transaction,
    inode: InodeNumber,
    extents: &[Extent],
    base: u64,
) -> Result<(), Failure> {
    if extents.is_empty() {
        return Ok(());
    }
    let attributes = transaction.change(inode)?;
    attributes.content_version += 1;
    let (version, old_size) = (attributes.content_version, attributes.size);
    for extent in extents {
        let from = base
            .checked_add(extent.file_offset)
            .ok_or(FsError::FileTooLarge)?;
        let to = from
            .checked_add(u64::from(extent.length))
            .filter(|end| *end <= FILE_BYTES_MAX)
            .ok_or(FsError::FileTooLarge)?;
        if from < old_size {
            note_overwrite(transaction, inode, version)?;
        }
        clear_range(transaction, inode, from, to)?;
        let record = ExtentRecord {
            length: extent.length,
            chunk: extent.chunk,
            chunk_offset: extent.chunk_offset,
            version,
        };
        add_extent(transaction, inode, from, &record)?;
        let attributes = &mut transaction.inode_mut(inode)?.attributes;
        attributes.size = attributes.size.max(to);
    }
    note_fragments(transaction, inode, extents, version);
    Ok(())
}

/// Removes the range `from..to` from all extents.
fn clear_range(transaction: &mut Transaction, inode: InodeNumber, from: u64, to: u64) -> Result<(), Failure> {
    let record = transaction.inode(inode)?;
    // Most writes append: beyond the size there are only extents that cuts hide.
    if record.attributes.allocated_bytes == 0 || (from >= record.attributes.size && record.cuts.is_empty()) {
        return Ok(());
    }
    cut_extent_across(transaction, inode, from, to)?;
    let (removed, next) = remove_extents(transaction, inode, from, to, transaction.replaced_left)?;
    if next.is_some() {
        return Err(transaction.too_fragmented(TooFragmented { inode, from, to }));
    }
    transaction.replaced_left -= removed;
    Ok(())
}

/// Splits the extent that spans `from`, if there is one, and keeps only its parts below `from` and above
/// `to`.
fn cut_extent_across(
    transaction: &mut Transaction,
    inode: InodeNumber,
    from: u64,
    to: u64,
) -> Result<(), Failure> {
    let below = KeyRange::prefix(&inode).before(&(inode, from));
    let nearest = transaction.writer.layers.last::<Extents>(below)?;
    let Some(((_, offset), extent)) = nearest else {
        return Ok(());
    };
    if offset + u64::from(extent.length) <= from {
        return Ok(());
    }
    remove_extent(transaction, inode, offset, &extent)?;
    let kept = ExtentRecord {
        length: (from - offset) as u32,
        ..extent.clone()
    };
    add_extent(transaction, inode, offset, &kept)?;
    add_remainder(transaction, inode, offset, &extent, to)
}

/// Adds the part beyond `to` of an extent at `offset` that was just removed.
fn add_remainder(
    transaction: &mut Transaction,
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
    add_extent(transaction, inode, to, &remainder)
}

pub(crate) fn add_extent(
    transaction: &mut Transaction,
    inode: InodeNumber,
    offset: u64,
    extent: &ExtentRecord,
) -> Result<(), Failure> {
    transaction.writer.put::<Extents>(&(inode, offset), extent);
    transaction.add_reference(extent);
    transaction.inode_mut(inode)?.attributes.allocated_bytes += u64::from(extent.length);
    Ok(())
}

pub(crate) fn remove_extent(
    transaction: &mut Transaction,
    inode: InodeNumber,
    offset: u64,
    extent: &ExtentRecord,
) -> Result<(), Failure> {
    transaction.writer.remove::<Extents>(&(inode, offset));
    transaction.drop_reference(extent);
    transaction.inode_mut(inode)?.attributes.allocated_bytes -= u64::from(extent.length);
    Ok(())
}

/// Occasionally marks a file as fragmented when it is written in small extents.
fn note_fragments(transaction: &mut Transaction, inode: InodeNumber, extents: &[Extent], version: u64) {
    let small = extents
        .iter()
        .filter(|extent| extent.length <= SMALL_EXTENT_BYTES_MAX)
        .count() as u64;
    let due = small > 0 && (version.is_multiple_of(NOTED_EVERY_VERSIONS) || small >= NOTED_EVERY_VERSIONS);
    if due && transaction.bounded_work() {
        transaction.writer.put::<Fragmented>(&inode, &version);
    }
}

/// Maximum number of extents that one operation copies or reserves. For a copy, that is 1 GiB of sequentially
/// written data, or about 10 ms of work.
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
    let offset = range.offset;
    let end = range.end()?;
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
    let version = change_content(transaction, inode, if extends { done } else { 0 }, privileges)?;
    if clears {
        note_overwrite(transaction, inode, version)?;
    }
    Ok(OperationResult::Processed { bytes: done - offset })
}

/// Reserves space for the holes in `from..to`, within this command's budget. Returns the offset reached.
fn reserve(transaction: &mut Transaction, inode: InodeNumber, from: u64, to: u64) -> Result<u64, Failure> {
    let record = transaction.inode(inode)?.clone();
    let version = record.attributes.content_version;

    let (extents, known_to) = transaction
        .writer
        .extents_within(&record, from..to, COPIED_EXTENTS_MAX)?;
    let known = extents
        .iter()
        .map(|extent| (extent.file_offset, extent.file_end()));
    let mut at = from;
    let mut added = 0;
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
    from: Target,
    range: FileRange,
    to: Target,
    to_offset: u64,
    privileges: Privileges,
) -> Result<OperationResult, Failure> {
    let source_record = source(transaction, from)?;
    let source = source_record.attributes.inode;
    let copy = regular_file(transaction, to)?;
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

    let extents_max = step_limit(COPIED_EXTENTS_MAX, 16);
    let (extents, known_to) =
        transaction
            .writer
            .content_within(&source_record, range.offset..source_end, extents_max)?;
    let length = known_to.min(source_end) - range.offset;
    let copy_end = clear_some(transaction, copy, to_offset, to_offset + length)?;
    let length = copy_end - to_offset;
    let overwrites = to_offset < transaction.inode(copy)?.attributes.size;
    let version = change_content(transaction, copy, copy_end, privileges)?;
    if overwrites {
        note_overwrite(transaction, copy, version)?;
    }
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

/// Returns the source file of a copy, which may be in a snapshot.
fn source(transaction: &mut Transaction, from: Target) -> Result<InodeRecord, Failure> {
    let Some(past) = from.number().filter(|inode| inode.is_past()) else {
        let source = regular_file(transaction, from)?;
        return Ok(transaction.inode(source)?.clone());
    };
    if is_outside(transaction, past)? {
        return Err(FsError::Stale.into());
    }
    if let Some(confinement) = transaction.confinement() {
        transaction.writer.require_unwithdrawn(&confinement, past)?;
    }
    let record = transaction.writer.shown_inode(past)?;
    match record.attributes.kind {
        FileKind::File => Ok(record),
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

/// Records that the content `version` has changed or removed bytes that the file had.
fn note_overwrite(transaction: &mut Transaction, inode: InodeNumber, version: u64) -> Result<(), Failure> {
    if transaction.writer.summary.feature_level >= level::GROWING_FILES {
        transaction.inode_mut(inode)?.overwritten = version;
    }
    Ok(())
}

/// Records a change to a file's data, and extends the file to at least `size_min` bytes. Returns the new
/// content version.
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
