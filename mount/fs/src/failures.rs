//! Decides which handles of a file report a failed commit.

use quorumfs_proto::FsError;

/// The failed commits of one file. As with `errseq_t` in Linux, a failure is reported once to each handle that was open, and also to
/// handles that are opened before any handle has reported it.
#[derive(Clone, Copy, Debug)]
pub struct Failures {
    pub(crate) count: u64,
    pub(crate) last: FsError,
    pub(crate) reported: bool,
}

impl Default for Failures {
    fn default() -> Failures {
        Failures {
            count: 0,
            last: FsError::Io,
            reported: true,
        }
    }
}

impl Failures {
    pub fn record(&mut self, error: FsError) {
        self.count += 1;
        self.last = error;
        self.reported = false;
    }

    /// Returns the number of failures that a new handle counts as seen.
    pub(crate) fn seen_by_new_handle(&self) -> u64 {
        if self.reported { self.count } else { self.count - 1 }
    }

    /// Returns the last failure if no handle has reported it, and leaves it unreported.
    pub(crate) fn unreported(&self) -> Result<(), FsError> {
        if self.reported { Ok(()) } else { Err(self.last) }
    }

    /// Returns the last failure if there are more than `seen`, the number that the handle already knows of. Marks the failure as
    /// reported, and updates `seen`.
    pub(crate) fn report(&mut self, seen: &mut u64) -> Result<(), FsError> {
        if *seen == self.count {
            return Ok(());
        }
        *seen = self.count;
        self.reported = true;
        Err(self.last)
    }
}
