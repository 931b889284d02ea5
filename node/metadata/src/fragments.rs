//! Finds the extents of a file that are worth merging.
//!
//! Each small append creates an extent and a chunk, which cost memory and disk space on every node, and round trips for every
//! reader. [`View::runs`] finds runs of adjacent extents that fit into one chunk. The leader copies a run's data into a new chunk
//! and proposes [`super::LogBody::Rewrite`].
//!
//! To avoid rewriting a growing file endlessly, a run drops an extent at either end that is larger than the rest together. Each
//! byte is thus copied about once each time its extent doubles.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use quorumfs_proto::chunk::Extent;
use quorumfs_proto::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX};
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{InodeNumber, Sha256, codec};

use super::fault::Failure;
use super::limits::COMMAND_FREED_EXTENTS_MAX;
use super::overlay::{Direction, KeyRange};
use super::tables::{ExtentRecord, Extents, Fragmented, RowOf, Rows as _};
use super::view::View;

/// Extents up to this length are combined with their neighbours: two of them fit one chunk.
pub(super) const SMALL_EXTENT_BYTES_MAX: u32 = CHUNK_BYTES_MAX / 2;
/// Maximum number of extents examined by one call: a few milliseconds.
const EXAMINED_EXTENTS_MAX: usize = 16 << 10;
/// The period for which extents are not merged after they first appear in a snapshot.
const RECENT_FOR: Duration = Duration::from_hours(1);
/// Minimum number of extents in a run. Merging fewer is not worth a new chunk and a command.
const RUN_EXTENTS_MIN: usize = if cfg!(test) { 2 } else { 32 };

/// Neighbouring extents that fit one chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The extents that hold data, sorted by offset.
    pub extents: Vec<Extent>,
    /// The number of extents, including those that only reserve space.
    pub replaced: u32,
    /// Where the extents begin and end in the file.
    range: Range<u64>,
    /// Identifies exactly these extents in their current state.
    pub digest: Sha256,
}

impl Run {
    /// Returns the start of the run in the file.
    pub fn from(&self) -> u64 {
        self.range.start
    }

    /// Returns the end of the run in the file (exclusive).
    pub fn to(&self) -> u64 {
        self.range.end
    }
}

/// The kind of runs to look for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunTerms {
    /// Runs of many small extents, separated by holes of less than one block.
    Worthwhile,
    /// All runs, because a command is blocked by too many extents.
    Any,
}

/// The result of one search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Runs {
    /// The runs, sorted by offset. They may be adjacent, but never overlap.
    pub runs: Vec<Run>,
    /// The file's content version at the time of the search.
    pub content_version: u64,
    /// Where the next search starts; `None` if the end of the range was reached.
    pub goes_on_at: Option<u64>,
    /// Whether truncated extents are still waiting to be freed. No runs are returned until they are gone.
    pub has_cuts: bool,
    /// Whether small extents were left for later, because snapshots would keep them beside their replacement.
    pub has_recent: bool,
    /// Number of extents that were examined.
    pub extents: usize,
}

impl View {
    /// Returns at most `max` files marked as fragmented, after a given one.
    pub fn fragmented(&self, after: Option<InodeNumber>, max: usize) -> Result<Vec<InodeNumber>, Failure> {
        let range = match after {
            Some(inode) => KeyRange::prefix(&[]).after(&Fragmented::key(&inode)),
            None => KeyRange::prefix(&[]),
        };
        let rows = self.layers.scan_keys::<Fragmented>(range, Direction::Up)?;
        Ok(rows.take(max).collect::<Result<Vec<_>, _>>()?)
    }

    /// Returns the file's content versions that only the snapshots of the last hour contain. Newer data can be rewritten without
    /// using extra space. Older data is rewritten once, instead of once per snapshot.
    fn recent_versions(&self, inode: InodeNumber) -> Result<Range<u64>, Failure> {
        let after = |snapshot: Option<&Snapshot>| -> Result<u64, Failure> {
            let then =
                snapshot.map(|snapshot| Failure::split(self.attributes(inode.in_snapshot(snapshot.id))));
            Ok(then
                .transpose()?
                .and_then(Result::ok)
                .map_or(0, |then| then.content_version + 1))
        };
        let is_old = |snapshot: &&Snapshot| snapshot.time.plus(RECENT_FOR) <= self.last_stamp();
        let newest_first = || self.summary.snapshots.values().rev();
        Ok(after(newest_first().find(is_old))?..after(newest_first().next())?)
    }

    /// Returns the runs of extents of a file that begin in `from..to`.
    ///
    /// # Errors
    /// [`quorumfs_proto::FsError::Stale`] if the file does not exist.
    pub fn runs(&self, inode: InodeNumber, from: u64, to: u64, terms: RunTerms) -> Result<Runs, Failure> {
        let record = self.inode(inode)?;
        let mut found = Runs {
            runs: Vec::new(),
            content_version: record.attributes.content_version,
            goes_on_at: None,
            has_cuts: !record.cuts.is_empty(),
            has_recent: false,
            extents: 0,
        };
        if found.has_cuts || from >= to {
            return Ok(found);
        }
        let range = KeyRange::prefix(&inode.0.to_be_bytes())
            .starting_at(&Extents::key(&(inode, from)))
            .before(&Extents::key(&(inode, to)));
        let recent = self.recent_versions(inode)?;
        let mut gathered = Gathered::default();
        for row in self.layers.scan::<Extents>(range, Direction::Up)? {
            let row = row?;
            if found.extents == EXAMINED_EXTENTS_MAX {
                // A run has fewer extents than one search examines, so this always makes progress.
                found.goes_on_at = Some(gathered.first_offset().unwrap_or(row.0.1));
                return Ok(found);
            }
            found.extents += 1;
            let is_recent = recent.contains(&row.1.version) && row.1.length <= SMALL_EXTENT_BYTES_MAX;
            if (row.1.is_reserved() || is_recent) && terms == RunTerms::Worthwhile {
                found.has_recent |= is_recent;
                found.runs.extend(gathered.close(terms));
                continue;
            }
            if !gathered.takes(&row, terms) {
                found.runs.extend(gathered.close(terms));
            }
            if terms == RunTerms::Any || row.1.length <= SMALL_EXTENT_BYTES_MAX {
                gathered.push(row);
            }
        }
        found.runs.extend(gathered.close(terms));
        Ok(found)
    }
}

/// Returns the digest that distinguishes these extents from any others.
pub(super) fn run_digest(rows: &[RowOf<Extents>]) -> Sha256 {
    let told: Vec<(u64, &ExtentRecord)> = rows
        .iter()
        .map(|((_, offset), extent)| (*offset, extent))
        .collect();
    Sha256::of(&codec::encode(&told))
}

/// Extents that may become a run.
#[derive(Default)]
struct Gathered {
    rows: VecDeque<RowOf<Extents>>,
}

impl Gathered {
    fn first_offset(&self) -> Option<u64> {
        self.rows.front().map(|((_, offset), _)| *offset)
    }

    fn end(&self) -> u64 {
        self.rows.back().map_or(0, end_of)
    }

    /// Whether the run can be extended by `row`.
    fn takes(&self, row: &RowOf<Extents>, terms: RunTerms) -> bool {
        let Some(first) = self.first_offset() else {
            return true;
        };
        let hole_bytes_max = match terms {
            RunTerms::Worthwhile => u64::from(BLOCK_BYTES) - 1,
            RunTerms::Any => u64::from(CHUNK_BYTES_MAX),
        };
        self.rows.len() < COMMAND_FREED_EXTENTS_MAX as usize
            && end_of(row) - first <= u64::from(CHUNK_BYTES_MAX)
            && row.0.1 - self.end() <= hole_bytes_max
            && (terms == RunTerms::Any || row.1.length <= SMALL_EXTENT_BYTES_MAX)
    }

    fn push(&mut self, row: RowOf<Extents>) {
        self.rows.push_back(row);
    }

    /// Clears the gathered extents, and returns them as a run if they qualify.
    fn close(&mut self, terms: RunTerms) -> Option<Run> {
        let mut rows = std::mem::take(&mut self.rows);
        let extents_min = match terms {
            RunTerms::Any => 2,
            RunTerms::Worthwhile => {
                let mut bytes: u64 = rows.iter().map(length_of).sum();
                let outweighs = |row: Option<&RowOf<Extents>>, bytes| {
                    row.map(length_of).filter(|length| *length > bytes - length)
                };
                while let Some(length) = outweighs(rows.front(), bytes) {
                    rows.pop_front();
                    bytes -= length;
                }
                while let Some(length) = outweighs(rows.back(), bytes) {
                    rows.pop_back();
                    bytes -= length;
                }
                RUN_EXTENTS_MIN
            }
        };
        if rows.len() < extents_min {
            return None;
        }
        let rows = Vec::from(rows);
        let (digest, replaced) = (run_digest(&rows), rows.len() as u32);
        let range = rows.first()?.0.1..end_of(rows.last()?);
        let with_content = rows.into_iter().filter(|(_, extent)| !extent.is_reserved());
        let extents = with_content.map(|((_, offset), extent)| Extent {
            file_offset: offset,
            length: extent.length,
            chunk: extent.chunk,
            chunk_offset: extent.chunk_offset,
        });
        Some(Run {
            extents: extents.collect(),
            replaced,
            range,
            digest,
        })
    }
}

fn length_of(row: &RowOf<Extents>) -> u64 {
    u64::from(row.1.length)
}

fn end_of(row: &RowOf<Extents>) -> u64 {
    row.0.1 + length_of(row)
}
