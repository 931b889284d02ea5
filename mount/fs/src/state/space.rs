//! Remembers where the leader has reported enough space for all buffered writes.
//!
//! Space is *ample* if the disks and the quota have so much that a mount may buffer writes without an
//! allowance.
//!
//! A write must not be accepted and then dropped, so it is buffered freely only where space is ample. If
//! another client or an administrator takes that part of a quota meanwhile, the data is committed anyway. No
//! other lock is taken under this one.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use quorumfs_client::Report;
use quorumfs_proto::InodeNumber;
use quorumfs_proto::limits::KEEP_ALIVE_INTERVAL_MS;

/// Maximum number of remembered files and quotas. A write to a forgotten one waits for its commit, whose
/// reply reports it again.
const INODES_MAX: usize = 4096;

/// The space for the writes to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Space {
    Ample,
    /// A quota is nearly used up, or unknown. Overwrites still fit.
    TightQuota,
    /// Even overwrites may not fit, because they are stored as new chunks.
    TightDisks,
}

/// The leader's reports on space. Without any, space counts as ample.
pub(crate) struct SpaceReports(Mutex<State>);

struct State {
    disks_are_tight: bool,
    has_quotas: bool,
    /// The time of the last report on each ample file or quota directory.
    ample: Cache<InodeNumber, Instant>,
}

impl Default for SpaceReports {
    fn default() -> SpaceReports {
        SpaceReports(Mutex::new(State {
            disks_are_tight: false,
            has_quotas: false,
            ample: Cache::new(INODES_MAX),
        }))
    }
}

impl SpaceReports {
    pub(crate) fn take(&self, report: &Report<'_>) {
        let state = &mut *self.0.lock();
        state.disks_are_tight = report.disks_are_tight;
        state.has_quotas = report.has_quotas;
        for inode in report.ample {
            state.ample.insert(*inode, Instant::now());
        }
        for inode in report.tight {
            state.ample.remove(inode);
        }
    }

    /// Returns the space that holds for all files, unless it depends on their quotas.
    pub(crate) fn everywhere(&self) -> Option<Space> {
        let state = self.0.lock();
        if state.disks_are_tight {
            Some(Space::TightDisks)
        } else {
            (!state.has_quotas).then_some(Space::Ample)
        }
    }

    /// Returns the space of a file or quota directory. Its report may be as old as that on the disks.
    pub(crate) fn of(&self, inode: InodeNumber) -> Space {
        match self.0.lock().ample.get(&inode) {
            Some(at) if at.elapsed() < Duration::from_millis(KEEP_ALIVE_INTERVAL_MS) => Space::Ample,
            _ => Space::TightQuota,
        }
    }
}
