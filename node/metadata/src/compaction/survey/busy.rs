//! Tells which files are still being written. A survey asks only about those in which it has found work that
//! can wait.

use std::time::Duration;

use quorumfs_proto::{InodeNumber, Timestamp};

use crate::store::overlay::Layers;
use crate::tables::Inodes;

/// A change that is dated later than this comes from a clock that has been corrected since. It exceeds the
/// duration of a survey.
const FUTURE_MAX: Duration = Duration::from_secs(3600);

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
            matches!(self.layers.get::<Inodes>(&inode), Ok(Some(record)) if is_recent(record.attributes.ctime, since))
        });
        self.has_postponed |= is_busy;
        is_busy
    }
}

fn is_recent(changed: Timestamp, since: Timestamp) -> bool {
    since < changed && changed <= since.plus(FUTURE_MAX)
}
