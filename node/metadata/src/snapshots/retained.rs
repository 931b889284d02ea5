//! Measures the space that snapshots retain, and predicts what deleting some of them would free.
//!
//! The *history holders* of an entry are the snapshots that need it, and the holders of a byte are those of
//! all entries that reference it. An entry or a byte is freed when its last holder is deleted. A scan of the
//! history therefore adds up the space for each distinct set of holders, and every other figure follows from
//! these sums.
//!
//! Invariant: deleting snapshots and pruning the history frees at least the predicted [`Retained::bytes`] and
//! at most the [`Retained::data_bytes`]. Only a history that exceeds the memory limits here and in `scan`
//! gets an estimate.

use std::collections::BTreeMap;
use std::ops::{AddAssign, Range};

use quorumfs_proto::snapshot::SnapshotId;

use crate::fault::StorageFault;
use crate::store::overlay::KeyRange;
use crate::view::View;
use ranges::Ranges;
use scan::Scan;

mod directories;
mod holders;
mod ranges;
mod scan;
mod tally;

pub use directories::RetainingDirectory;

/// The approximate size of a metadata row.
const ROW_BYTES: u64 = 128;
/// Maximum number of sets with more than one holder. This is enough for every possible consecutive range
/// among 360 snapshots. The space of further sets is attributed to all snapshots together.
const GROUPS_MAX: usize = 1 << 16;

/// An amount of space that only snapshots use, not counting replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retained {
    /// Bytes whose chunks are freed when the history is pruned.
    pub bytes: u64,
    /// Bytes in chunks whose other parts a live file or another snapshot uses. Compaction frees them if the
    /// chunk remains.
    pub compactable_bytes: u64,
    /// The number of history entries. A prediction is approximate, because pruning one entry can change the
    /// need for the next.
    pub rows: u64,
}

impl Retained {
    const ONE_ROW: Retained = Retained {
        bytes: 0,
        compactable_bytes: 0,
        rows: 1,
    };

    /// Returns the size of the file data.
    pub fn data_bytes(&self) -> u64 {
        self.bytes + self.compactable_bytes
    }

    /// Returns the size of the file data plus the estimated size of the metadata.
    pub fn total_bytes(&self) -> u64 {
        self.data_bytes() + self.rows * ROW_BYTES
    }
}

impl AddAssign for Retained {
    fn add_assign(&mut self, other: Retained) {
        self.bytes += other.bytes;
        self.compactable_bytes += other.compactable_bytes;
        self.rows += other.rows;
    }
}

/// The space that snapshots retained at one log index.
#[derive(Clone, Debug, Default)]
pub struct SnapshotSpace {
    index: u64,
    /// The snapshots, oldest first.
    ids: Vec<SnapshotId>,
    /// The space of each set of holders, which are positions in `ids`.
    groups: BTreeMap<Ranges, Retained>,
    total: Retained,
    unpruned: Retained,
}

impl SnapshotSpace {
    /// Returns the log index of the view that was measured.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the space of the whole history, including [`Self::unpruned`].
    pub fn total(&self) -> Retained {
        self.total
    }

    /// Returns the space that only deleted snapshots needed.
    pub fn unpruned(&self) -> Retained {
        self.unpruned
    }

    /// Returns what deleting only this snapshot would free.
    pub fn alone(&self, id: SnapshotId) -> Retained {
        let at = self.ids.binary_search(&id).ok().map(|at| at as u32);
        let group = at.and_then(|at| self.groups.get(&Ranges::from(at..at + 1)));
        group.copied().unwrap_or_default()
    }

    /// Returns the bytes of data that each snapshot retains, alone or together with others.
    pub fn data_bytes_of_each(&self) -> impl Iterator<Item = (SnapshotId, u64)> {
        // The bytes of the runs of holders that start, and that end, at each position.
        let mut edges = vec![(0, 0); self.ids.len() + 1];
        for (holders, retained) in &self.groups {
            for run in holders.iter() {
                edges[run.start as usize].0 += retained.data_bytes();
                edges[run.end as usize].1 += retained.data_bytes();
            }
        }
        self.ids
            .iter()
            .zip(edges)
            .scan(0, |bytes, (id, (started, ended))| {
                *bytes = *bytes + started - ended;
                Some((*id, *bytes))
            })
    }

    /// Returns what deleting a set of snapshots would free in addition to [`Self::unpruned`].
    pub fn freed_by(&self, is_deleted: impl Fn(SnapshotId) -> bool) -> Retained {
        let mut kept_before = vec![0];
        for (at, id) in self.ids.iter().enumerate() {
            kept_before.push(kept_before[at] + u32::from(!is_deleted(*id)));
        }
        let is_gone = |run: Range<u32>| kept_before[run.start as usize] == kept_before[run.end as usize];
        let mut freed = Retained::default();
        for (holders, retained) in &self.groups {
            if holders.iter().all(is_gone) {
                freed += *retained;
            }
        }
        freed
    }

    fn add(&mut self, holders: &Ranges, retained: Retained) {
        self.total += retained;
        if let Some(group) = self.groups.get_mut(holders) {
            return *group += retained;
        }
        let holders = match holders.size() {
            0 => return self.unpruned += retained,
            2.. if self.groups.len() >= GROUPS_MAX => Ranges::from(0..self.ids.len() as u32),
            _ => holders.clone(),
        };
        *self.groups.entry(holders).or_default() += retained;
    }
}

impl View {
    /// Measures the space that snapshots retain. Reads the whole history, and blocks on disk I/O.
    pub fn snapshot_space(&self) -> Result<SnapshotSpace, StorageFault> {
        let mut space = SnapshotSpace {
            index: self.index(),
            ids: self.snapshots().map(|snapshot| snapshot.id).collect(),
            ..SnapshotSpace::default()
        };
        Scan::new(self).run(KeyRange::ALL, &mut |holders, retained, _| {
            space.add(holders, retained)
        })?;
        Ok(space)
    }
}
