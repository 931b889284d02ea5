//! Finds the extents to merge when a write would replace more of them than one command may.
//!
//! [`View::runs`] finds runs of neighbouring extents that fit into one chunk. The leader copies a run's data
//! into a new chunk and proposes [`crate::LogBody::Rewrite`]. Background compaction is planned in
//! [`super::survey`] instead.

use std::ops::Range;

use quorumfs_proto::chunk::Extent;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::{InodeNumber, Sha256, codec};

use crate::fault::Failure;
use crate::limits::COMMAND_FREED_EXTENTS_MAX;
use crate::store::overlay::KeyRange;
use crate::tables::{ExtentRecord, Extents, Fragmented, RowOf};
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
    /// Returns `None` if there are too few extents to merge.
    fn of(rows: &[RowOf<Extents>]) -> Option<Run> {
        let [((_, from), _), .., last] = rows else {
            return None;
        };
        let with_content = rows.iter().filter(|(_, extent)| !extent.is_reserved());
        Some(Run {
            extents: with_content
                .map(|((_, offset), extent)| extent.at(*offset))
                .collect(),
            replaced: rows.len() as u32,
            range: *from..end_of(last),
            digest: run_digest(rows),
        })
    }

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
    /// Returns at most `max` files marked as fragmented, after a given one, each with the content version of
    /// its mark.
    pub fn fragmented(
        &self,
        after: Option<InodeNumber>,
        max: usize,
    ) -> Result<Vec<(InodeNumber, u64)>, Failure> {
        Ok(self.collect::<Fragmented>(KeyRange::following(after), max)?)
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
        let range = KeyRange::prefix(&inode)
            .starting_at(&(inode, from))
            .before(&(inode, to));
        let mut gathered: Vec<RowOf<Extents>> = Vec::new();
        for row in self.layers.scan::<Extents>(range)? {
            let row = row?;
            let ((_, start), _) = *gathered.first().unwrap_or(&row);
            if found.extents == EXAMINED_EXTENTS_MAX {
                // A run has fewer extents than one search examines, so this always makes progress.
                found.goes_on_at = Some(start);
                return Ok(found);
            }
            found.extents += 1;
            if gathered.len() >= COMMAND_FREED_EXTENTS_MAX as usize
                || end_of(&row) - start > u64::from(CHUNK_BYTES_MAX)
            {
                found.runs.extend(Run::of(&gathered));
                gathered.clear();
            }
            gathered.push(row);
        }
        found.runs.extend(Run::of(&gathered));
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

fn end_of(row: &RowOf<Extents>) -> u64 {
    row.0.1 + u64::from(row.1.length)
}
