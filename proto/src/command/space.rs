//! Estimates the disk space that a command needs.

use std::ops::Range;

use super::{Command, Condition, NameUse, Operation, Signature};
use crate::ids::InodeNumber;
use crate::lease::Allowance;
use crate::snapshot::SnapshotId;

impl Command {
    /// Whether the command needs little or no additional space. Such commands are accepted even if the disks
    /// are full.
    pub fn frees_space(&self) -> bool {
        self.chunks.is_empty() && !self.signatures().any(|signature| signature.needs_space)
    }

    /// Returns the source snapshot if the command is part of a restore. A command with new data never is.
    pub fn restore_source(&self) -> Option<SnapshotId> {
        if !self.chunks.is_empty() {
            return None;
        }
        self.operations.iter().find_map(|operation| match operation {
            Operation::Require(Condition::Restoring { source, .. }) => Some(*source),
            _ => None,
        })
    }

    /// Whether the command only gives names to data that is already stored, as a restore and the completion
    /// of a multipart upload do. It may then use the metadata reserve of full disks.
    pub fn may_use_metadata_reserve(&self) -> bool {
        let is_marker = |operation: &Operation| {
            matches!(
                operation,
                Operation::Require(Condition::Restoring { .. } | Condition::Completing { .. })
            )
        };
        self.chunks.is_empty() && self.operations.iter().any(is_marker)
    }

    /// Whether the command changes metadata without deleting anything. That takes space if snapshots preserve
    /// the earlier rows. Deferred changes do not count, because applications have already seen them.
    pub fn adds_history(&self) -> bool {
        let adds = |operation: &Operation| match operation {
            Operation::Rename { .. } | Operation::Allocate { clears: false, .. } => true,
            Operation::SetAttributes { changes, .. } => changes.size.is_none(),
            _ => false,
        };
        self.operations.iter().any(adds) && !self.is_deferred()
    }

    /// Returns an upper bound of the file data and the inodes that the command creates.
    pub fn growth_max(&self) -> Allowance {
        let bytes = self.operations.iter().map(|operation| match operation {
            Operation::Allocate {
                range, clears: false, ..
            }
            | Operation::CopyRange { range, .. } => range.length,
            _ => operation
                .extents()
                .iter()
                .map(|extent| u64::from(extent.length))
                .sum(),
        });
        let names = self.signatures().flat_map(Signature::names);
        Allowance {
            bytes: bytes.fold(0, u64::saturating_add),
            inodes: names.filter(|(.., used)| *used != NameUse::Removed).count() as u64,
        }
    }

    /// Returns the ranges of files that the command writes to; `None` if it does something else that needs
    /// space.
    pub fn written_ranges(&self) -> Option<Vec<(InodeNumber, Range<u64>)>> {
        let mut written = Vec::new();
        for operation in &self.operations {
            match operation {
                Operation::Write { inode, extents, .. } => {
                    let inode = inode.number()?;
                    written.extend(
                        extents
                            .iter()
                            .map(|extent| (inode, extent.file_offset..extent.file_end())),
                    );
                }
                operation if !operation.signature().needs_space => {}
                _ => return None,
            }
        }
        Some(written)
    }
}
