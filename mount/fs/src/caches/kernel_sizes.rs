//! Records how large the kernel may believe each file to be.
//!
//! The kernel ignores the size in a reply if anything else has touched the inode since the request. Telling
//! it a smaller size therefore proves nothing. Invariant: a bound is lowered only by an observation of the
//! kernel. The table is bounded, and a file that it lacks may have any size.

use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use quorumfs_proto::InodeNumber;

/// Maximum number of files recorded, about 4 MiB.
const FILES_MAX: usize = 65_536;

/// Upper bounds on the kernel's size of one file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SizeBounds {
    /// The bound at this moment.
    pub(crate) now: u64,
    /// The bound once the kernel has handled this mount's own truncations, which it never ignores.
    pub(crate) settled: u64,
    /// The largest size that was reported since the last observation began.
    recent: u64,
}

impl SizeBounds {
    const fn all(size: u64) -> SizeBounds {
        SizeBounds {
            now: size,
            settled: size,
            recent: size,
        }
    }
}

/// The bounds by file. No other lock is taken under this one.
#[derive(Debug)]
pub(crate) struct KernelSizes(Mutex<Cache<InodeNumber, SizeBounds>>);

impl Default for KernelSizes {
    fn default() -> KernelSizes {
        KernelSizes(Mutex::new(Cache::new(FILES_MAX)))
    }
}

impl KernelSizes {
    pub(crate) fn of(&self, inode: InodeNumber) -> SizeBounds {
        let known = self.0.lock().get(&inode).copied();
        known.unwrap_or(SizeBounds::all(u64::MAX))
    }

    fn update(&self, inode: InodeNumber, otherwise: u64, change: impl FnOnce(&mut SizeBounds)) {
        let mut files = self.0.lock();
        let mut bounds = files.get(&inode).copied().unwrap_or(SizeBounds::all(otherwise));
        change(&mut bounds);
        files.insert(inode, bounds);
    }

    /// Must be called before the kernel can learn that the file has at least `size` bytes.
    pub(crate) fn raise(&self, inode: InodeNumber, size: u64) {
        self.update(inode, size, |bounds| {
            for bound in [&mut bounds.now, &mut bounds.settled, &mut bounds.recent] {
                *bound = size.max(*bound);
            }
        });
    }

    /// Records a truncation by this mount.
    pub(crate) fn resized(&self, inode: InodeNumber, size: u64) {
        self.update(inode, u64::MAX, |bounds| bounds.settled = size);
    }

    /// Observations of one file must not overlap.
    pub(crate) fn begin_observation(&self, inode: InodeNumber) {
        self.update(inode, u64::MAX, |bounds| bounds.recent = 0);
    }

    /// Records that the kernel had this `size` at some moment of the observation.
    pub(crate) fn end_observation(&self, inode: InodeNumber, size: u64) {
        self.update(inode, u64::MAX, |bounds| {
            *bounds = SizeBounds::all(size.max(bounds.recent));
        });
    }
}
