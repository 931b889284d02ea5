//! A planned new chunk, and its conversion to a command just before its bytes are copied.

use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{ChunkId, Extent, FsError, InodeNumber};

use crate::command::{Place, Relocation};
use crate::fault::{Failure, StorageFault};
use crate::tables::NO_CHUNK;
use crate::view::View;

/// Bytes of a chunk that move together.
#[derive(Clone, Debug)]
pub(super) struct Part {
    /// The file in whose order the bytes are laid out, and their position in it.
    pub(super) inode: InodeNumber,
    pub(super) extent: Extent,
    /// The newest snapshot that has any of the bytes, or [`crate::compaction::relocation::LIVE`].
    pub(super) until: SnapshotId,
    /// The ranges of all extents that refer to any of the bytes.
    pub(super) places: Vec<Place>,
}

/// The planned contents of one new chunk.
#[derive(Clone, Debug)]
pub struct Move {
    pub(super) parts: Vec<Part>,
    pub(super) surveyed_at: u64,
    /// Whether the purpose is to empty chunks. Such a move can be split into smaller ones, whereas a move
    /// that defragments cannot.
    pub(super) is_evacuation: bool,
}

/// What a [`Move`] amounts to in the current state.
#[derive(Debug)]
pub enum Prepared {
    /// Copy these bytes, which are still in use.
    Ready(Relocation),
    /// The move is too much work for one command. Make these two instead.
    Halves([Move; 2]),
    /// The files have changed so much that another survey is needed.
    Outdated,
    /// The bytes have more references than one command can change, so they stay where they are.
    TooShared,
}

impl Move {
    /// Returns the number of bytes to copy.
    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| u64::from(part.extent.length)).sum()
    }

    /// Returns the chunks from which bytes are copied, with repetitions.
    pub fn sources(&self) -> impl Iterator<Item = ChunkId> {
        self.parts.iter().map(|part| part.extent.chunk)
    }

    /// Checks the move against `view`, and leaves out the bytes that have died since the survey.
    pub fn prepare(mut self, view: &View) -> Result<Prepared, StorageFault> {
        let planned = self.relocation();
        Ok(match Failure::split(view.redirection(&planned, NO_CHUNK))? {
            Ok(found) if !found.used.is_empty() => {
                let mut is_used = planned
                    .pieces
                    .iter()
                    .map(|piece| found.used.contains(&piece.file_offset));
                self.parts.retain(|_| is_used.next() == Some(true));
                Prepared::Ready(self.relocation())
            }
            Err(FsError::TooBig) if self.is_evacuation && self.parts.len() > 1 => {
                let parts = self.parts.split_off(self.parts.len() / 2);
                let second = Move { parts, ..self };
                Prepared::Halves([self, second])
            }
            Err(FsError::TooBig) => Prepared::TooShared,
            _ => Prepared::Outdated,
        })
    }

    fn relocation(&self) -> Relocation {
        let mut pieces = Vec::<Extent>::new();
        let mut places = Vec::<Place>::new();
        for part in &self.parts {
            let file_offset = pieces.last().map_or(0, Extent::file_end);
            pieces.push(Extent {
                file_offset,
                ..part.extent
            });
            places.extend(&part.places);
        }
        places.sort_unstable();
        places.dedup_by(|next, last| last.absorb(next));
        Relocation {
            pieces,
            places,
            surveyed_at: self.surveyed_at,
        }
    }
}
