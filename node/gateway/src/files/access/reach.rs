//! Hides what is outside a user's [`Reach`](crate::files::Reach).
//!
//! The directories *above* the user's folders show only the entries that lead to those. They need no
//! permission, and cannot be changed.
//!
//! Invariant: such a directory is known as one before a handler has its inode, because each entry passes
//! [`Access::admit`]. Whether a hidden name exists changes no response.

use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name};

use super::Access;
use crate::files::error::CallError;

impl Access {
    /// Returns the path of `inode` if it is above the user's folders.
    fn path_above(&self, inode: InodeNumber) -> Option<Vec<Name>> {
        self.caller.rights.reach.as_ref()?;
        match inode {
            InodeNumber::ROOT => Some(Vec::new()),
            _ => self.seen.lock().above.get(&inode).cloned(),
        }
    }

    pub(super) fn is_above_reach(&self, inode: InodeNumber) -> bool {
        self.path_above(inode).is_some()
    }

    /// Fails with 404 if the entry `name` of `parent` is hidden. `found` is its inode, if it exists.
    pub(super) fn require_reached(
        &self,
        parent: InodeNumber,
        name: &Name,
        found: Option<&Attributes>,
    ) -> Result<(), CallError> {
        let Some((reach, mut path)) = self.caller.rights.reach.as_ref().zip(self.path_above(parent)) else {
            return Ok(());
        };
        path.push(name.clone());
        let mut seen = self.seen.lock();
        match found.filter(|found| found.kind == FileKind::Directory) {
            Some(found) if reach.has(&path, found.inode) => drop(seen.own.insert(found.inode)),
            Some(found) if reach.is_below(&path) => drop(seen.above.insert(found.inode, path)),
            _ => return Err(CallError::Rejected(FsError::NotFound)),
        }
        Ok(())
    }
}
