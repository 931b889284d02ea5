//! Remembers which files have lost written data, and decides which calls report that.
//!
//! The kernel sends a close for every descriptor, including those that child processes have inherited and
//! never look at. A close therefore reports a loss but does not consume it. The loss stays with the inode
//! until an `fsync` has reported it, or until the file is emptied or deleted. As with `errseq_t` in Linux,
//! each handle that was open by then reports it to one `fsync`.
//!
//! No other lock is taken under the lock of the table.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorumfs_proto::{FsError, InodeNumber};

use crate::at_risk::RiskFlag;

/// Maximum number of remembered files: about 3 MiB. Beyond that, the closed file with the lowest number is
/// forgotten; it was logged.
const FILES_MAX: usize = 64 << 10;

/// The calls that have reported a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReportedBy {
    /// Neither a close nor an `fsync`.
    Nothing,
    /// A close. Handles that are opened later can be written and closed without an error.
    Close,
    /// An `fsync`. Only the handles that were open by then still report the loss.
    Sync,
}

/// The latest loss of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Loss {
    /// Counts the losses of the whole mount, from 1.
    number: u64,
    pub(crate) error: FsError,
    pub(crate) reported_by: ReportedBy,
}

#[derive(Debug, Default)]
struct Table {
    losses: BTreeMap<InodeNumber, Loss>,
    last_number: u64,
    has_unsynced: RiskFlag,
}

impl Table {
    fn publish(&self) {
        self.has_unsynced.set(
            self.losses
                .values()
                .any(|loss| loss.reported_by < ReportedBy::Sync),
        );
    }
}

/// The losses of all files of a mount. Clones share the table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failures(Arc<Mutex<Table>>);

impl Failures {
    pub(crate) fn new(has_unsynced: RiskFlag) -> Failures {
        Failures(Arc::new(Mutex::new(Table {
            has_unsynced,
            ..Table::default()
        })))
    }

    /// Records that data of `inode` was discarded. This must happen before the file counts as clean.
    pub(crate) fn record(&self, inode: InodeNumber, error: FsError) {
        self.record_as(inode, error, ReportedBy::Nothing);
    }

    /// Like [`Failures::record`], for a failure that later handles treat as already `reported_by` a call.
    pub(crate) fn record_as(&self, inode: InodeNumber, error: FsError, reported_by: ReportedBy) {
        let table = &mut *self.0.lock();
        table.last_number += 1;
        let earlier = table.losses.get(&inode);
        let loss = Loss {
            number: table.last_number,
            error,
            reported_by: earlier.map_or(reported_by, |earlier| earlier.reported_by.min(reported_by)),
        };
        table.losses.insert(inode, loss);
        table.publish();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().losses.is_empty()
    }

    pub(crate) fn contains(&self, inode: InodeNumber) -> bool {
        self.0.lock().losses.contains_key(&inode)
    }

    /// Returns the loss of `inode`, unless an `fsync` has reported it.
    pub(crate) fn unsynced(&self, inode: InodeNumber) -> Option<Loss> {
        let loss = self.0.lock().losses.get(&inode).copied();
        loss.filter(|loss| loss.reported_by < ReportedBy::Sync)
    }

    /// Forgets the loss of a file whose data no longer matters.
    pub(crate) fn forget(&self, inode: InodeNumber) {
        let mut table = self.0.lock();
        if table.losses.remove(&inode).is_some() {
            table.publish();
        }
    }

    /// Records that `inode` has no handles left. `is_open` tells which other files have.
    pub(crate) fn closed(&self, inode: InodeNumber, is_open: impl Fn(&InodeNumber) -> bool) {
        let losses = &mut self.0.lock().losses;
        if losses.get(&inode).map(|loss| loss.reported_by) == Some(ReportedBy::Sync) {
            losses.remove(&inode);
        }
        if losses.len() > FILES_MAX
            && let Some(oldest) = losses.keys().copied().find(|other| !is_open(other))
        {
            losses.remove(&oldest);
        }
    }

    /// Returns the view of a new handle of `inode`.
    pub(crate) fn for_handle(&self, inode: InodeNumber) -> HandleFailures {
        let table = self.0.lock();
        let loss = table.losses.get(&inode);
        let seen_by = |call| match loss {
            Some(loss) if loss.reported_by < call => 0,
            _ => table.last_number,
        };
        HandleFailures {
            all: self.clone(),
            inode,
            seen: Mutex::new(Seen {
                by_write: table.last_number,
                by_close: seen_by(ReportedBy::Close),
                by_sync: seen_by(ReportedBy::Sync),
            }),
        }
    }
}

/// For each kind of call, the number of the last loss that it need not report.
#[derive(Debug)]
struct Seen {
    by_write: u64,
    by_close: u64,
    by_sync: u64,
}

/// Reports the losses of a file through one handle.
#[derive(Debug)]
pub(crate) struct HandleFailures {
    all: Failures,
    inode: InodeNumber,
    seen: Mutex<Seen>,
}

impl HandleFailures {
    /// Fails if the file has a loss that no `fsync` of this handle has reported, and `is_due` selects it.
    fn report(&self, is_due: impl FnOnce(&mut Loss, &mut Seen) -> bool) -> Result<(), FsError> {
        let seen = &mut *self.seen.lock();
        let table = &mut *self.all.0.lock();
        if let Some(loss) = table.losses.get_mut(&self.inode)
            && loss.number > seen.by_sync
            && is_due(loss, seen)
        {
            let error = loss.error;
            table.publish();
            Err(error)
        } else {
            Ok(())
        }
    }

    /// Returns what the next `fsync` would report.
    pub(crate) fn pending(&self) -> Result<(), FsError> {
        self.report(|_, _| true)
    }

    /// Reports a loss to one write, so that an application that never syncs or closes notices that it is
    /// losing data.
    pub(crate) fn report_to_write(&self) -> Result<(), FsError> {
        self.report(|loss, seen| std::mem::replace(&mut seen.by_write, loss.number) < loss.number)
    }

    pub(crate) fn report_to_close(&self) -> Result<(), FsError> {
        self.report(|loss, seen| {
            loss.reported_by = loss.reported_by.max(ReportedBy::Close);
            loss.number > seen.by_close
        })
    }

    pub(crate) fn report_to_sync(&self) -> Result<(), FsError> {
        self.report(|loss, seen| {
            loss.reported_by = ReportedBy::Sync;
            seen.by_sync = loss.number;
            true
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeNumber = InodeNumber(7);
    const FULL: Result<(), FsError> = Err(FsError::NoSpace);

    #[test]
    fn each_open_handle_reports_to_one_sync() {
        let failures = Failures::default();
        let earlier = failures.for_handle(FILE);
        failures.record(FILE, FsError::NoSpace);
        let later = failures.for_handle(FILE);
        assert_eq!([0, 1].map(|_| later.report_to_sync()), [FULL, Ok(())]);
        assert_eq!([0, 1].map(|_| earlier.report_to_sync()), [FULL, Ok(())]);
        assert_eq!(failures.for_handle(FILE).report_to_sync(), Ok(()));
        failures.closed(FILE, |_| false);
        assert!(failures.is_empty());
    }

    #[test]
    fn later_handles_close_without_an_error() {
        let failures = Failures::default();
        failures.record(FILE, FsError::NoSpace);
        assert_eq!(failures.for_handle(FILE).report_to_close(), FULL);
        let later = failures.for_handle(FILE);
        assert_eq!([later.report_to_write(), later.report_to_close()], [Ok(()); 2]);
        assert_eq!(later.report_to_sync(), FULL);
    }

    #[test]
    fn only_closed_files_are_forgotten_at_the_limit() {
        let failures = Failures::default();
        for inode in (1..=FILES_MAX as u64 + 1).map(InodeNumber) {
            failures.record(inode, FsError::Io);
            failures.closed(inode, |other| other.0 == 1);
        }
        let is_remembered = |inode| failures.unsynced(InodeNumber(inode)).is_some();
        assert_eq!([1, 2, 3].map(is_remembered), [true, false, true]);
    }
}
