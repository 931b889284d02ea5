//! What a command needs of the disks.

use std::ops::Range;

use super::{Command, Operation};
use crate::ids::InodeNumber;

impl Command {
    /// Whether the command uses no more space than is used before it, or next to none. Such a command is accepted even if
    /// the disks are full.
    pub fn frees_space(&self) -> bool {
        self.chunks.is_empty() && !self.signatures().any(|signature| signature.needs_space)
    }

    /// Returns the ranges of files that the command writes to; `None` if it does something else that needs space.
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
