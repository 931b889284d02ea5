//! Finds the extents to merge when a write would replace more of them than one command may.
//!
//! [`View::runs`] finds runs of neighbouring extents that fit into one chunk. The leader copies a run's data into a new chunk and
//! proposes [`crate::LogBody::Rewrite`]. Background compaction is planned in [`super::survey`] instead.

use std::ops::Range;

use quorumfs_proto::chunk::Extent;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::{InodeNumber, Sha256, codec};

use crate::fault::Failure;
use crate::limits::COMMAND_FREED_EXTENTS_MAX;
use crate::store::overlay::{Direction, KeyRange};
use crate::tables::{ExtentRecord, Extents, Fragmented, RowOf, Rows as _};
use crate::view::View;

/// Extents up to this length are combined with their neighbours: two of them fit one chunk.
pub(crate) const SMALL_EXTENT_BYTES_MAX: u32 = CHUNK_BYTES_MAX / 2;
/// Maximum number of extents examined by one call: a few milliseconds.
const EXAMINED_EXTENTS_MAX: usize = 16 << 10;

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

/// The result of one search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Runs {
    /// The runs, sorted by offset. They may be adjacent, but never overlap.
    pub runs: Vec<Run>,
    /// Where the next search starts; `None` if the end of the range was reached.
    pub goes_on_at: Option<u64>,
    /// Whether truncated extents are still waiting to be freed. No runs are returned until they are gone.
    pub has_cuts: bool,
    /// Number of extents that were examined.
    pub extents: usize,
}

impl View {
    /// Returns at most `max` files marked as fragmented, after a given one, each with the content version of its mark.
    pub fn fragmented(
        &self,
        after: Option<InodeNumber>,
        max: usize,
    ) -> Result<Vec<(InodeNumber, u64)>, Failure> {
        let range = match after {
            Some(inode) => KeyRange::prefix(&[]).after(&Fragmented::key(&inode)),
            None => KeyRange::prefix(&[]),
        };
        let rows = self.layers.scan::<Fragmented>(range, Direction::Up)?;
        Ok(rows.take(max).collect::<Result<Vec<_>, _>>()?)
    }

    /// Returns the runs of extents of a file that begin in `from..to`.
    ///
    /// # Errors
    /// [`quorumfs_proto::FsError::Stale`] if the file does not exist.
    pub fn runs(&self, inode: InodeNumber, from: u64, to: u64) -> Result<Runs, Failure> {
        let record = self.inode(inode)?;
        let mut found = Runs {
            runs: Vec::new(),
            goes_on_at: None,
            has_cuts: !record.cuts.is_empty(),
            extents: 0,
        };
        if found.has_cuts || from >= to {
            return Ok(found);
        }
        let range = KeyRange::prefix(&inode.0.to_be_bytes())
            .starting_at(&Extents::key(&(inode, from)))
            .before(&Extents::key(&(inode, to)));
        let mut gathered = Gathered::default();
        for row in self.layers.scan::<Extents>(range, Direction::Up)? {
            let row = row?;
            if found.extents == EXAMINED_EXTENTS_MAX {
                // A run has fewer extents than one search examines, so this always makes progress.
                found.goes_on_at = Some(gathered.first_offset().unwrap_or(row.0.1));
                return Ok(found);
            }
            found.extents += 1;
            if !gathered.takes(&row) {
                found.runs.extend(gathered.close());
            }
            gathered.rows.push(row);
        }
        found.runs.extend(gathered.close());
        Ok(found)
    }
}

/// Returns the digest that distinguishes these extents from any others.
pub(crate) fn run_digest(rows: &[RowOf<Extents>]) -> Sha256 {
    let told: Vec<(u64, &ExtentRecord)> = rows
        .iter()
        .map(|((_, offset), extent)| (*offset, extent))
        .collect();
    Sha256::of(&codec::encode(&told))
}

/// Extents that may become a run.
#[derive(Default)]
struct Gathered {
    rows: Vec<RowOf<Extents>>,
}

impl Gathered {
    fn first_offset(&self) -> Option<u64> {
        self.rows.first().map(|((_, offset), _)| *offset)
    }

    /// Whether the run can be extended by `row`.
    fn takes(&self, row: &RowOf<Extents>) -> bool {
        let Some(first) = self.first_offset() else {
            return true;
        };
        self.rows.len() < COMMAND_FREED_EXTENTS_MAX as usize
            && end_of(row) - first <= u64::from(CHUNK_BYTES_MAX)
    }

    /// Clears the gathered extents, and returns them as a run if they qualify.
    fn close(&mut self) -> Option<Run> {
        let rows = std::mem::take(&mut self.rows);
        if rows.len() < 2 {
            return None;
        }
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

fn end_of(row: &RowOf<Extents>) -> u64 {
    row.0.1 + u64::from(row.1.length)
}
