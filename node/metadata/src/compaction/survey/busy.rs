//! Tells which files are still being written. A survey asks only about those in which it has found work that can wait.

use quorumfs_proto::{InodeNumber, Timestamp};

use crate::store::overlay::Layers;
use crate::tables::Inodes;

pub(super) struct BusyFiles {
    layers: Layers,
    /// Files that have changed since this time are busy; without it, none is.
    pub(super) since: Option<Timestamp>,
    /// Whether any answer was yes.
    pub(super) has_postponed: bool,
}

impl BusyFiles {
    pub(super) fn new(layers: Layers) -> BusyFiles {
        BusyFiles {
            layers,
            since: None,
            has_postponed: false,
        }
    }

    /// Whether work on `inode` is left to a later survey.
    pub(super) fn postpones(&mut self, inode: InodeNumber) -> bool {
        let is_busy = self.since.is_some_and(|since| {
            matches!(self.layers.get::<Inodes>(&inode), Ok(Some(record)) if record.attributes.ctime > since)
        });
        self.has_postponed |= is_busy;
        is_busy
    }
}
