//! Collects the references to one chunk, and derives the holders of each of its bytes.
//!
//! Compaction removes the bytes that no row references, so the parts of a chunk can be freed at different
//! times.

use quorumfs_proto::InodeNumber;

use super::Retained;
use super::ranges::Ranges;
use crate::tables::{ChunkRecord, ExtentRecord};

/// Who references a byte.
#[derive(Clone)]
enum Users {
    Nobody,
    /// Only history entries, with these holders.
    History(Ranges),
    Live,
}

/// What a scan has learned about a chunk.
pub(super) struct Tally {
    /// The number of chunks that this one stands for.
    pub(super) weight: u64,
    /// The file to which the chunk is attributed.
    pub(super) file: Option<InodeNumber>,
    /// The references of the chunk, without those that were found in the history.
    unsaved_references: u32,
    live_references: u32,
    /// The end offset and the users of each part, in ascending order. The parts cover the chunk.
    parts: Vec<(u32, Users)>,
}

impl Tally {
    pub(super) fn new(chunk: &ChunkRecord) -> Tally {
        Tally {
            weight: 1,
            file: None,
            unsaved_references: chunk.references,
            live_references: 0,
            parts: vec![(chunk.length, Users::Nobody)],
        }
    }

    /// Estimates its size in a map, including unused capacity.
    pub(super) fn memory_bytes(&self) -> usize {
        128 + 80 * self.parts.len()
    }

    pub(super) fn add_saved(&mut self, extent: &ExtentRecord, holders: &Ranges) {
        self.unsaved_references = self.unsaved_references.saturating_sub(1);
        for (_, users) in self.add_reference(extent) {
            match users {
                Users::Nobody => *users = Users::History(holders.clone()),
                Users::History(known) => known.add(holders),
                Users::Live => {}
            }
        }
    }

    /// Allows the live references to be added again without being counted twice.
    pub(super) fn restart_live_count(&mut self) {
        self.live_references = 0;
    }

    pub(super) fn add_live(&mut self, extent: &ExtentRecord) {
        self.live_references += 1;
        for (_, users) in self.add_reference(extent) {
            *users = Users::Live;
        }
    }

    /// Returns the parts that `extent` references.
    fn add_reference(&mut self, extent: &ExtentRecord) -> &mut [(u32, Users)] {
        let first = self.split_at(extent.chunk_offset);
        let after = self.split_at(extent.chunk_offset + extent.length);
        &mut self.parts[first..after]
    }

    /// Makes a part begin at `offset`, and returns its position.
    fn split_at(&mut self, offset: u32) -> usize {
        if offset == 0 {
            return 0;
        }
        match self.parts.binary_search_by_key(&offset, |(end, _)| *end) {
            Ok(at) => at + 1,
            Err(at) if at == self.parts.len() => at,
            Err(at) => {
                self.parts.insert(at, (offset, self.parts[at].1.clone()));
                at + 1
            }
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.live_references >= self.unsaved_references
    }

    /// Reports each part that only snapshots retain, with its holders.
    pub(super) fn report(&self, mut report: impl FnMut(&Ranges, Retained)) {
        let mut of_chunk = Ranges::default();
        let mut is_live = false;
        for (_, users) in &self.parts {
            match users {
                Users::Nobody => {}
                Users::History(holders) => of_chunk.add(holders),
                Users::Live => is_live = true,
            }
        }
        let mut start = 0;
        for (end, users) in &self.parts {
            let bytes = u64::from(end - std::mem::replace(&mut start, *end)) * self.weight;
            let holders = match users {
                Users::History(holders) => holders,
                Users::Nobody if !is_live => &of_chunk,
                Users::Nobody | Users::Live => continue,
            };
            let mut retained = Retained::default();
            match !is_live && *holders == of_chunk {
                true => retained.bytes = bytes,
                false => retained.compactable_bytes = bytes,
            }
            report(holders, retained);
        }
    }
}
