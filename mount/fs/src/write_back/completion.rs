//! Finds the data that completes the copy of a partly written file, and the ranges that it still lacks.
//!
//! The *base* of a copy is the committed version over which its packs were written. Invariant: each byte that
//! the writer saw is in a pack, or comes from the base or a later version, or is among the missing ranges.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

use futures::future::try_join_all;
use quorumfs_client::ClusterExt as _;
use quorumfs_proto::limits::DIRECTORY_REPLY_BYTES_MAX;
use quorumfs_proto::query::EntryDetail;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Attributes, FsError, InodeNumber, Query};

use crate::Cluster;
use crate::handles::InodeState;
use crate::state::buffer::{Pack, after_truncation};
use crate::write::validation::unless_rejected;

/// The number of snapshots that are searched at a time.
const CONCURRENT_QUERIES: usize = 16;
/// Maximum number of ranges that a message lists.
const NAMED_RANGES_MAX: usize = 100;

/// Data of a saved queue that is replaced by zeros, or cannot be verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    /// The sequence of its pack, or `None` for the held append.
    pub(crate) pack: Option<u64>,
    /// Its place in the file. That of the held append counts from its own start until it is sealed.
    pub(crate) range: Range<u64>,
}

/// A file as its writer saw it.
#[derive(Clone)]
pub(super) struct Written {
    pub(super) seen: Attributes,
    /// Its size is that of the part which the writer has kept.
    pub(super) base: Attributes,
    /// The packs that no truncation hides.
    pub(super) packs: Vec<Arc<Pack>>,
    is_rewritten: bool,
}

/// The committed file that supplies the first `bytes` of a copy.
pub(super) struct Source {
    pub(super) file: Attributes,
    pub(super) bytes: u64,
}

impl Written {
    /// Returns `None` if no data is pending.
    pub(super) fn pending<Put>(state: &InodeState<Put>) -> Option<Written> {
        let mut seen = state.queued_attributes()?;
        let mut base = state.written_over()?.clone();
        let mut packs = state.pending().buffer().packs_through(u64::MAX);
        // The writer that has emptied the file again can no longer fill it, so the content before that is
        // saved.
        if let Some(last) = packs.iter().rposition(|pack| !pack.is_truncation())
            && last + 1 < packs.len()
        {
            packs.truncate(last + 1);
            seen.size = base.size;
        }
        let rewritten = after_truncation(&packs);
        if rewritten.is_some() {
            base.size = 0;
        } else if state.pending().queued().is_some() {
            // Another client may have extended the file since.
            base.size = base.size.min(seen.size);
        }
        Some(Written {
            seen,
            base,
            packs: rewritten.unwrap_or(&packs).to_vec(),
            is_rewritten: rewritten.is_some(),
        })
    }

    pub(super) fn committed(file: Attributes) -> Written {
        Written {
            seen: file.clone(),
            base: file,
            packs: Vec::new(),
            is_rewritten: false,
        }
    }

    /// Whether the base has only holes, which need no source.
    pub(super) fn is_over_holes(&self) -> bool {
        self.base.allocated_bytes == 0
    }

    /// Returns the ranges that a copy lacks if only its first `shared_bytes` come from a source.
    pub(super) fn missing(&self, shared_bytes: u64) -> Vec<Range<u64>> {
        if self.is_over_holes() {
            Vec::new()
        } else {
            unwritten(shared_bytes..self.base.size, &self.packs)
        }
    }

    /// Chooses between the `current` version and the snapshots of `top`, the outermost directory within
    /// reach. Without `top`, snapshots are not used.
    pub(super) async fn source(
        &self,
        cluster: &dyn Cluster,
        current: Option<Attributes>,
        top: Option<InodeNumber>,
    ) -> Result<Option<Source>, FsError> {
        let current = current.filter(|_| !self.is_rewritten).map(|file| Source {
            bytes: file.size.min(self.seen.size),
            file,
        });
        let is_enough = self
            .missing(current.as_ref().map_or(0, |source| source.bytes))
            .is_empty();
        let past = match top {
            Some(top) if !is_enough => best_snapshot(cluster, top, &self.base).await?,
            _ => None,
        };
        let past = past.map(|file| Source {
            bytes: file.size.min(self.base.size),
            file,
        });
        Ok(past.or(current).filter(|source| source.bytes > 0))
    }
}

/// Returns the version of `base` in a snapshot that completes a copy best: `base` itself, or else the first
/// later one that is as long, or else the last earlier one.
async fn best_snapshot(
    cluster: &dyn Cluster,
    top: InodeNumber,
    base: &Attributes,
) -> Result<Option<Attributes>, FsError> {
    let mut later = None;
    for batch in snapshots_of(cluster, top).await?.chunks(CONCURRENT_QUERIES) {
        let queries = batch
            .iter()
            .map(|id| version_in(cluster, base.inode.in_snapshot(*id)));
        for found in try_join_all(queries).await?.into_iter().flatten() {
            if found.content_version == base.content_version {
                return Ok(Some(found));
            } else if found.content_version < base.content_version {
                return Ok(later.or((found.size > 0).then_some(found)));
            } else if found.size >= base.size {
                later = Some(found);
            }
        }
    }
    Ok(later)
}

async fn version_in(cluster: &dyn Cluster, inode: InodeNumber) -> Result<Option<Attributes>, FsError> {
    unless_rejected(cluster.ask(Query::attributes(inode)).await)
}

/// Returns the snapshots that have `directory`, newest first.
async fn snapshots_of(cluster: &dyn Cluster, directory: InodeNumber) -> Result<Vec<SnapshotId>, FsError> {
    let list = directory.in_snapshot(SnapshotId::LIST);
    let mut all = Vec::new();
    let mut after = Some(0);
    while let Some(cookie) = after {
        let query = Query::read_directory(list, cookie, DIRECTORY_REPLY_BYTES_MAX, EntryDetail::Name);
        let Some(page) = unless_rejected(cluster.ask(query).await)? else {
            break;
        };
        all.extend(page.entries.iter().filter_map(|entry| entry.inode.snapshot()));
        after = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);
    }
    all.sort_by_key(|id| Reverse(*id));
    Ok(all)
}

/// Returns the parts of `range` that none of `packs` has, in order.
fn unwritten(range: Range<u64>, packs: &[Arc<Pack>]) -> Vec<Range<u64>> {
    let mut written: Vec<_> = packs.iter().flat_map(|pack| &pack.ranges).collect();
    written.sort_by_key(|part| part.file_offset);
    let mut gaps = Vec::new();
    let mut at = range.start;
    for part in written {
        gaps.push(at..part.file_offset.min(range.end));
        at = at.max(part.file_end());
    }
    gaps.push(at..range.end);
    gaps.retain(|gap| !gap.is_empty());
    gaps
}

/// Returns the ranges in which the `damage` of a saved queue shows after `packs` have been written.
pub(super) fn damaged(damage: &[Damage], packs: &[Arc<Pack>]) -> Vec<Range<u64>> {
    let mut ranges = Vec::new();
    for Damage { pack, range } in damage {
        let later = match pack {
            Some(sequence) => match packs.iter().position(|pack| pack.sequence == *sequence) {
                Some(at) => &packs[at + 1..],
                // The pack is committed, or a truncation hides it.
                None => continue,
            },
            None => &[],
        };
        ranges.extend(unwritten(range.clone(), later));
    }
    ranges
}

/// Describes the `ranges` that a copy lacks because of `cause`. Returns `None` if there are none.
pub(super) fn describe(mut ranges: Vec<Range<u64>>, cause: &str) -> Option<String> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, previous| {
        let touches = next.start <= previous.end;
        if touches {
            previous.end = previous.end.max(next.end);
        }
        touches
    });
    let mut named: Vec<String> = ranges
        .iter()
        .take(NAMED_RANGES_MAX)
        .map(|range| format!("{}-{}", range.start, range.end - 1))
        .collect();
    if ranges.len() > named.len() {
        named.push(format!("and {} further ranges", ranges.len() - named.len()));
    }
    (!named.is_empty()).then(|| format!("bytes {} {cause}", named.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::buffer::PackRange;

    fn pack(sequence: u64, file_offset: u64, length: u32) -> Arc<Pack> {
        let range = PackRange {
            file_offset,
            length,
            pack_offset: 0,
        };
        Arc::new(Pack {
            sequence,
            payload: vec![1; length as usize].into(),
            ranges: vec![range],
        })
    }

    #[test]
    fn gaps_lie_between_the_packs() {
        let packs = [pack(1, 30, 10), pack(2, 5, 20), pack(3, 10, 5), pack(4, 90, 5)];
        assert_eq!(unwritten(0..50, &packs), [0..5, 25..30, 40..50]);
        assert!(unwritten(6..25, &packs).is_empty());
    }

    #[test]
    fn damage_counts_unless_it_is_committed_or_overwritten() {
        let packs = [pack(2, 0, 20), pack(3, 5, 10)];
        let damage = [(Some(1), 30..40), (Some(2), 0..20), (None, 20..22)];
        let ranges = damaged(&damage.map(|(pack, range)| Damage { pack, range }), &packs);
        assert_eq!(describe(ranges, "are lost").unwrap(), "bytes 0-4, 15-21 are lost");
    }
}
