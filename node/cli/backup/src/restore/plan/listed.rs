//! Tells an entry from one whose name only the disk takes for the same, as exFAT does.

use std::collections::HashSet;

use crate::restore::views::Tree;

/// A directory of the target, with the names that it had when it was last listed.
pub(in crate::restore) struct Listed<D> {
    pub(in crate::restore) directory: D,
    names: HashSet<Vec<u8>>,
}

impl<D: Tree> Listed<D> {
    pub(in crate::restore) fn new(directory: D) -> Self {
        Listed::with_names(directory, Vec::new())
    }

    pub(super) fn with_names(directory: D, names: Vec<Vec<u8>>) -> Self {
        let names = names.into_iter().collect();
        Listed { directory, names }
    }

    /// Whether the entry that was found under `name` has exactly that name, as far as this user can tell.
    pub(in crate::restore) fn has(&mut self, name: &[u8]) -> bool {
        if !self.names.contains(name) {
            let Ok(names) = self.directory.list() else {
                return true;
            };
            self.names = names.into_iter().collect();
        }
        self.names.contains(name)
    }
}
