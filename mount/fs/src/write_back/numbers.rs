//! The inode numbers that this mount has reserved for deferred creations.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quorumfs_proto::InodeNumber;
use quorumfs_proto::limits::RESERVED_INODES_MAX;

/// More numbers are reserved when fewer than this are left. At the highest creation rate, they last for about 30 round trips.
const NUMBERS_MIN: usize = 512;
/// The pause after a failed reservation. Older nodes do not support reservations.
const REFUSED_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Numbers {
    free: VecDeque<InodeNumber>,
    is_reserving: bool,
    refused_at: Option<Instant>,
}

impl Numbers {
    /// Returns whether the caller must reserve more numbers. After returning true, it returns false until [`Numbers::reserved`] is
    /// called.
    pub(super) fn begin_reserving(&mut self) -> bool {
        let is_needed = self.free.len() < NUMBERS_MIN
            && !self.is_reserving
            && self.refused_at.is_none_or(|at| at.elapsed() > REFUSED_PAUSE);
        self.is_reserving |= is_needed;
        is_needed
    }

    /// Adds the reserved range that starts at `first`, which is `None` if the reservation failed.
    pub(super) fn reserved(&mut self, first: Option<InodeNumber>) {
        self.is_reserving = false;
        self.refused_at = first.is_none().then(Instant::now);
        if let Some(InodeNumber(first)) = first {
            let numbers = first..first + u64::from(RESERVED_INODES_MAX);
            self.free.extend(numbers.map(InodeNumber));
        }
    }

    /// Returns the inode number for the next creation.
    pub(super) fn next(&self) -> Option<InodeNumber> {
        self.free.front().copied()
    }

    /// Records that [`Numbers::next`] is in use.
    pub(super) fn used(&mut self) {
        self.free.pop_front();
    }

    /// Discards all numbers, because a cluster that was recovered manually may have forgotten the reservation.
    pub(super) fn give_up(&mut self) {
        self.free.clear();
    }
}
