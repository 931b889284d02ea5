//! Reports a rejected deferred change to syncs of the affected files and directories, and to the unmount.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use quorumfs_proto::limits::QUEUE_ENTRIES_MAX;
use quorumfs_proto::{FsError, InodeNumber};

use crate::at_risk::RiskFlag;

/// How long every sync of an affected inode fails. All syncs fail because the mount cannot know which
/// application made the change. Afterwards a sync fails only if no earlier sync has reported the rejection,
/// so that a directory does not stay unusable until the next mount.
const REPORTING_TIME: Duration = Duration::from_secs(60);
/// Maximum number of affected inodes: twice as many as a full queue can reference. At the limit, the older
/// half is forgotten.
const INODES_MAX: usize = 6 * QUEUE_ENTRIES_MAX;

#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The time until which every sync fails, and whether a sync has reported the rejection.
    affected: HashMap<InodeNumber, (Instant, bool)>,
    /// Whether anything was rejected since the last unmount was attempted.
    is_due_at_unmount: bool,
    /// The same for the last sync of the whole mount.
    is_due_at_sync_all: bool,
    has_unreported: RiskFlag,
}

impl Reports {
    pub(super) fn new(has_unreported: RiskFlag) -> Reports {
        Reports {
            has_unreported,
            ..Reports::default()
        }
    }

    pub(super) fn add(&mut self, inodes: impl IntoIterator<Item = InodeNumber>, now: Instant) {
        self.add_until(inodes, now + REPORTING_TIME);
    }

    /// Like [`Reports::add`], but after `time` only one sync of each inode fails.
    pub(super) fn add_until(&mut self, inodes: impl IntoIterator<Item = InodeNumber>, time: Instant) {
        if self.affected.len() >= INODES_MAX {
            // The inodes of one rejection share a time, so the inode number breaks ties.
            let mut ages = Vec::from_iter(self.affected.iter().map(|(inode, (at, _))| (*at, *inode)));
            let (_, median, _) = ages.select_nth_unstable(self.affected.len() / 2);
            self.affected.retain(|inode, (at, _)| (*at, *inode) >= *median);
        }
        self.affected
            .extend(inodes.into_iter().map(|inode| (inode, (time, false))));
        self.is_due_at_unmount = true;
        self.is_due_at_sync_all = true;
        self.has_unreported.set(true);
    }

    /// Whether a sync of `inode` would fail.
    pub(super) fn is_due(&self, inode: InodeNumber, now: Instant) -> bool {
        let found = self.affected.get(&inode);
        found.is_some_and(|(until, is_reported)| !is_reported || now < *until)
    }

    /// Returns the result of a sync of `inode`.
    pub(super) fn sync(&mut self, inode: InodeNumber, now: Instant) -> Result<(), FsError> {
        match self.affected.get_mut(&inode) {
            None => Ok(()),
            Some((at, true)) if now >= *at => {
                self.affected.remove(&inode);
                Ok(())
            }
            Some((_, is_reported)) => {
                *is_reported = true;
                self.has_unreported
                    .set(self.affected.values().any(|(_, is_reported)| !is_reported));
                Err(FsError::Io)
            }
        }
    }

    /// Returns the result of a sync of the whole mount. An unmount begins with one, and must fail only once.
    pub(super) fn sync_all(&mut self, may_unmount: bool) -> Result<(), FsError> {
        if may_unmount {
            self.unmount(true)
        } else if std::mem::take(&mut self.is_due_at_sync_all) {
            Err(FsError::Io)
        } else {
            Ok(())
        }
    }

    /// Returns the result of an unmount: an error if any change was rejected since the previous attempt. Only
    /// a caller who `may_unmount` counts as an attempt. The reports to syncs stay, because the unmount may
    /// fail.
    pub(super) fn unmount(&mut self, may_unmount: bool) -> Result<(), FsError> {
        let is_due = self.is_due_at_unmount;
        self.is_due_at_unmount &= !may_unmount;
        self.is_due_at_sync_all &= !may_unmount;
        if is_due { Err(FsError::Io) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_is_reported_for_a_minute_and_at_least_once() {
        let [synced, unsynced, unrelated] = [1, 2, 3].map(InodeNumber);
        let mut reports = Reports::default();
        let now = Instant::now();
        reports.add([synced, unsynced], now);
        assert_eq!(reports.sync(unrelated, now), Ok(()));
        assert_eq!([0, 1].map(|_| reports.sync(synced, now)), [Err(FsError::Io); 2]);
        let later = now + REPORTING_TIME;
        assert_eq!(reports.sync(synced, later), Ok(()));
        assert_eq!(
            [0, 1].map(|_| reports.sync(unsynced, later)),
            [Err(FsError::Io), Ok(())]
        );
        assert_eq!([0, 1].map(|_| reports.unmount(true)), [Err(FsError::Io), Ok(())]);
    }

    #[test]
    fn announced_unmount_hides_nothing() {
        let mut reports = Reports::default();
        let now = Instant::now();
        let file = InodeNumber(1);
        reports.add([file], now);
        let results = [false, true].map(|may_unmount| reports.unmount(may_unmount));
        assert_eq!(results, [Err(FsError::Io); 2]);
        assert_eq!(reports.sync(file, now), Err(FsError::Io));
    }

    #[test]
    fn only_half_of_a_large_rejection_is_forgotten_at_the_limit() {
        let mut reports = Reports::default();
        let now = Instant::now();
        let inodes = (1..=INODES_MAX as u64).map(InodeNumber);
        reports.add(inodes.clone(), now);
        reports.add([], now);
        let reported = inodes.filter(|inode| reports.sync(*inode, now).is_err());
        assert_eq!(reported.count(), INODES_MAX / 2);
    }
}
