//! Finds the chunks that are partly dead, from a stream of all the extents that refer to them.
//!
//! Invariants: live bytes are never underestimated, so compacting a chunk gains at least what was promised.
//! Memory is bounded: if too many chunks are unfinished at once, those with the highest IDs are left to the
//! next census.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::ChunkId;
use quorumfs_proto::limits::BLOCK_BYTES;

use crate::fault::StorageFault;
use crate::store::overlay::Layers;
use crate::tables::{Chunks, ExtentRecord};

/// A chunk is compacted once one part in this many is dead. At most seven bytes are thus copied for each byte
/// gained.
pub(super) const DEAD_PART: u32 = 8;
/// The same for a file that is being written: at most one byte is copied for each byte gained.
const BUSY_DEAD_PART: u32 = 2;
/// A smaller gain is not worth a command.
const DEAD_BYTES_MIN: u32 = if cfg!(test) { 1 } else { BLOCK_BYTES };
/// Maximum number of chunks of which only some references were seen: about 24 MiB.
const OPEN_CHUNKS_MAX: usize = if cfg!(test) { 3 } else { 256 << 10 };
/// Maximum number of references to the chosen chunks, which bounds the memory of a plan.
const CHOSEN_REFERENCES_MAX: u32 = 64 << 10;
/// The number of equal units into which a chunk is divided to record which parts of it are in use.
const UNITS: u32 = 256;
/// While space is short, chunks are ranked in steps of this many percent, and then in the order of writing.
/// That frees neighbours on the disk together; on btrfs, a single chunk between live ones frees nothing.
const SHORT_RANK_PERCENT: u32 = 50;

/// A chunk that is worth compacting. The most urgent sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sparse {
    rank: u32,
    pub(super) id: ChunkId,
    pub(super) live_percent: u32,
    references: u32,
}

/// The references to one chunk that were seen so far.
struct Tally {
    length: u32,
    references: u32,
    seen: u32,
    /// The total length of the extents, which is exact unless they overlap.
    bytes: u32,
    /// The units that extents touch, which is exact if they are aligned.
    units: [u64; UNITS as usize / 64],
}

#[derive(Default)]
pub(super) struct Census {
    from: Option<ChunkId>,
    is_short_of_space: bool,
    open: BTreeMap<ChunkId, Tally>,
    chosen_references: u32,
    /// The first chunk that is left to the next census.
    pub(super) goes_on_at: Option<ChunkId>,
    /// The emptiest chunks.
    pub(super) chosen: BTreeSet<Sparse>,
    /// The dead bytes of all chunks that are worth compacting, chosen or not.
    pub(super) dead_bytes: u64,
}

impl Census {
    pub(super) fn starting_at(from: Option<ChunkId>, is_short_of_space: bool) -> Census {
        Census {
            from,
            is_short_of_space,
            ..Census::default()
        }
    }

    /// Counts `extent`. `is_busy` tells whether its file is being written.
    pub(super) fn add(
        &mut self,
        layers: &Layers,
        extent: &ExtentRecord,
        is_busy: impl FnOnce() -> bool,
    ) -> Result<(), StorageFault> {
        let id = extent.chunk;
        if Some(id) < self.from || self.goes_on_at.is_some_and(|end| id >= end) {
            return Ok(());
        }
        let tally = match self.open.entry(id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let missing = || StorageFault::inconsistent(format!("chunk {id} has extents but no row"));
                let chunk = layers.get::<Chunks>(&id)?.ok_or_else(missing)?;
                if (chunk.references, chunk.length) == (1, extent.length) {
                    return Ok(());
                }
                entry.insert(Tally {
                    length: chunk.length,
                    references: chunk.references,
                    seen: 0,
                    bytes: 0,
                    units: Default::default(),
                })
            }
        };
        let unit_bytes = tally.length.div_ceil(UNITS);
        let end = (extent.chunk_offset + extent.length).div_ceil(unit_bytes);
        for unit in extent.chunk_offset / unit_bytes..end.min(UNITS) {
            tally.units[unit as usize / 64] |= 1 << (unit % 64);
        }
        tally.bytes = tally.bytes.saturating_add(extent.length);
        tally.seen += 1;
        if tally.seen == tally.references
            && let Some(tally) = self.open.remove(&id)
        {
            self.judge(id, &tally, is_busy);
        } else if self.open.len() > OPEN_CHUNKS_MAX {
            self.goes_on_at = self.open.pop_last().map(|(id, _)| id);
        }
        Ok(())
    }

    fn judge(&mut self, id: ChunkId, tally: &Tally, is_busy: impl FnOnce() -> bool) {
        let units: u32 = tally.units.iter().map(|word| word.count_ones()).sum();
        let live_bytes = tally.bytes.min(units * tally.length.div_ceil(UNITS));
        let dead_bytes = tally.length.saturating_sub(live_bytes);
        // A chunk with very many clones may not fit into a command, and would then keep all others from being
        // chosen.
        if dead_bytes < DEAD_BYTES_MIN.max(tally.length / DEAD_PART)
            || tally.references > CHOSEN_REFERENCES_MAX / 4
        {
            return;
        }
        self.dead_bytes += u64::from(dead_bytes);
        if dead_bytes < tally.length / BUSY_DEAD_PART && is_busy() {
            return;
        }
        self.chosen_references += tally.references;
        let live_percent = live_bytes * 100 / tally.length;
        let step = if self.is_short_of_space {
            SHORT_RANK_PERCENT
        } else {
            1
        };
        self.chosen.insert(Sparse {
            rank: live_percent / step,
            id,
            live_percent,
            references: tally.references,
        });
        while self.chosen_references > CHOSEN_REFERENCES_MAX
            && let Some(fullest) = self.chosen.pop_last()
        {
            self.chosen_references -= fullest.references;
        }
    }
}
