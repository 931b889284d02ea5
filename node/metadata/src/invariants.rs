//! Checks that the tables of one state agree with each other. Audits compare nodes, so they miss a mistake
//! that all nodes make.
//!
//! The check recounts everything in memory, and uses none of the code that maintains the counts. It is meant
//! for tests.

use std::collections::BTreeMap;

use quorumfs_proto::{ChunkId, FileKind, InodeNumber};

use crate::fates::tables::{LastStates, Predecessors, VacatedPlaces};
use crate::fault::StorageFault;
use crate::journal::invariants::check_journal;
use crate::places::invariants::check_places;
use crate::quotas::tables::UnnamedBytes;
use crate::snapshots::pruning::kept_extent;
use crate::snapshots::tables::History;
use crate::store::overlay::KeyRange;
use crate::tables::{
    Chunks, Dirents, Extents, HiddenRow, Holds, InodeRecord, Inodes, Orphans, Pins, Reclaimable, Unlinked,
    UnlinkedQueue, Xattrs,
};
use crate::view::View;

/// What the other tables have for one inode.
#[derive(Debug, Default)]
struct Tally {
    allocated_bytes: u64,
    names: u32,
    entries: u64,
    subdirectories: u32,
    holds: u32,
    xattrs: u64,
}

type Tallies = BTreeMap<InodeNumber, Tally>;

impl View {
    /// Checks extents, chunk references, link counts, places, the journal and the records of unlinked inodes.
    ///
    /// # Panics
    /// If an invariant does not hold.
    pub fn check_invariants(&self) -> Result<(), StorageFault> {
        let mut tallies = tally(self)?;
        check_extents(self)?;
        check_unnamed_bytes(self, &tallies)?;
        check_places(self)?;
        check_journal(self)?;
        let mut remembered = self.collect_keys::<LastStates>(KeyRange::ALL, usize::MAX)?;
        remembered.extend(
            self.collect_keys::<Predecessors>(KeyRange::prefix(b"predecessor".as_slice()), usize::MAX)?,
        );
        let vacated = KeyRange::prefix(b"vacated".as_slice());
        remembered.extend(self.collect_keys::<VacatedPlaces>(vacated, usize::MAX)?);
        for inode in remembered {
            assert!(
                self.contains::<Inodes>(&inode)? || self.has_saved::<Inodes>(&inode)?,
                "the last state of {inode} will never be removed"
            );
        }
        let mut inodes = 0;
        for row in self.layers.scan::<Inodes>(KeyRange::ALL)? {
            let (inode, record) = row?;
            check_inode(self, inode, &record, &tallies.remove(&inode).unwrap_or_default())?;
            inodes += 1;
        }
        assert!(tallies.is_empty(), "rows of missing inodes: {tallies:?}");
        assert_eq!(self.inode_count(), inodes, "number of inodes");
        for row in self.layers.scan::<Pins>(KeyRange::ALL)? {
            let ((session, inode), ()) = row?;
            let orphan = self.get::<Orphans>(&inode)?;
            assert!(
                orphan.is_some_and(|orphan| orphan.waiting_for.contains(&session)),
                "{session} pins {inode}, which does not wait for it"
            );
        }
        Ok(())
    }
}

fn tally(view: &View) -> Result<Tallies, StorageFault> {
    let mut tallies = Tallies::new();
    for row in view.layers.scan::<Extents>(KeyRange::ALL)? {
        let ((inode, _), extent) = row?;
        tallies.entry(inode).or_default().allocated_bytes += u64::from(extent.length);
    }
    for row in view.layers.scan::<Dirents>(KeyRange::ALL)? {
        let (key, entry) = row?;
        tallies.entry(entry.inode).or_default().names += 1;
        let directory = tallies.entry(key.directory).or_default();
        directory.entries += 1;
        directory.subdirectories += u32::from(entry.kind == FileKind::Directory);
    }
    for row in view.layers.scan::<Holds>(KeyRange::ALL)? {
        let ((_, inode), ()) = row?;
        tallies.entry(inode).or_default().holds += 1;
    }
    for row in view.layers.scan::<Xattrs>(KeyRange::ALL)? {
        let ((inode, name), _) = row?;
        tallies.entry(inode).or_default().xattrs += u64::from(!HiddenRow::has_name(&name));
    }
    Ok(tallies)
}

fn check_extents(view: &View) -> Result<(), StorageFault> {
    let mut references: BTreeMap<ChunkId, u32> = BTreeMap::new();
    let mut reserved_bytes = 0;
    let mut last_end = None;
    for row in view.layers.scan::<Extents>(KeyRange::ALL)? {
        let ((inode, offset), extent) = row?;
        assert!(
            last_end <= Some((inode, offset)),
            "extents of {inode} overlap at {offset}"
        );
        last_end = Some((inode, offset + u64::from(extent.length)));
        if extent.is_reserved() {
            reserved_bytes += u64::from(extent.length);
        } else {
            *references.entry(extent.chunk).or_default() += 1;
        }
    }
    assert_eq!(view.reserved_bytes(), reserved_bytes, "reserved bytes");
    for row in view.layers.scan::<History>(KeyRange::ALL)? {
        let (key, value) = row?;
        if let Some(extent) = kept_extent(key.table, value.as_deref())? {
            *references.entry(extent.chunk).or_default() += 1;
        }
    }
    for row in view.layers.scan::<Chunks>(KeyRange::ALL)? {
        let (chunk, record) = row?;
        assert_eq!(
            Some(record.references),
            references.remove(&chunk),
            "references of chunk {chunk}"
        );
    }
    assert!(
        references.is_empty(),
        "references of missing chunks: {references:?}"
    );
    Ok(())
}

/// Checks the bytes that quotas count for files without a name.
fn check_unnamed_bytes(view: &View, tallies: &Tallies) -> Result<(), StorageFault> {
    let mut charged: BTreeMap<InodeNumber, u64> = BTreeMap::new();
    for row in view.layers.scan::<Unlinked>(KeyRange::ALL)? {
        let (inode, record) = row?;
        if record.charged_bytes > 0 {
            let bytes = tallies.get(&inode).map_or(0, |tally| tally.allocated_bytes);
            for directory in &record.quotas {
                *charged.entry(*directory).or_default() += bytes;
            }
        }
    }
    let totals = view
        .layers
        .scan::<UnnamedBytes>(KeyRange::prefix(&b"unnamed"[..]))?;
    assert_eq!(
        totals.collect::<Result<BTreeMap<_, _>, _>>()?,
        charged,
        "bytes without a name"
    );
    Ok(())
}

fn check_inode(
    view: &View,
    inode: InodeNumber,
    record: &InodeRecord,
    tally: &Tally,
) -> Result<(), StorageFault> {
    let attributes = &record.attributes;
    let is_directory = attributes.kind == FileKind::Directory;
    let orphan = view.get::<Orphans>(&inode)?;
    let unlinked = view.get::<Unlinked>(&inode)?;
    let is_detached = is_directory
        && attributes.links > 0
        && unlinked
            .as_ref()
            .is_some_and(|record| record.maker.is_some() && record.holds > 0);
    let links = if is_directory && (tally.names > 0 || inode == InodeNumber::ROOT || is_detached) {
        2 + tally.subdirectories
    } else {
        tally.names
    };
    assert_eq!(attributes.links, links, "links of {inode}");
    let entries = if is_directory { attributes.size } else { 0 };
    assert_eq!(entries, tally.entries, "entries of {inode}");
    assert_eq!(
        attributes.allocated_bytes, tally.allocated_bytes,
        "allocated bytes of {inode}"
    );
    assert_eq!(
        u64::from(attributes.xattr_count),
        tally.xattrs,
        "extended attributes of {inode}"
    );

    let has_no_name = orphan.is_some() != unlinked.is_some();
    assert_eq!(has_no_name, links == 0 || is_detached, "orphanhood of {inode}");
    let (holds, is_queued) = match unlinked {
        Some(record) => (
            record.holds,
            view.contains::<UnlinkedQueue>(&(record.since, inode))?,
        ),
        None => (0, false),
    };
    assert_eq!(holds, tally.holds, "holds of {inode}");
    let waiting = orphan.map(|orphan| orphan.waiting_for).unwrap_or_default();
    for session in &waiting {
        assert!(
            view.contains::<Pins>(&(*session, inode))?,
            "{inode} waits for {session} without a pin"
        );
    }
    let is_kept = is_queued || holds > 0 || !waiting.is_empty();
    if (links == 0 && (!is_kept || entries > 0)) || !record.cuts.is_empty() {
        assert!(
            view.contains::<Reclaimable>(&inode)?,
            "{inode} will never be reclaimed"
        );
    }
    Ok(())
}
