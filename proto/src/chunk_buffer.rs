//! The pool of buffers for full-size chunks.
//!
//! The buffers are page-aligned, so that a disk can transfer them directly, and lie in huge pages, which the
//! kernel pins and copies with less work. Reusing them saves the page faults of new memory.
//!
//! Invariants:
//! - A buffer has one owner. It contains the bytes of its previous use, so the owner overwrites all of it.
//! - The pool never waits, and has no limit of its own: the windows and caches of its users bound it.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use memmap2::{Advice, MmapOptions, MmapRaw};
use parking_lot::Mutex;

use crate::limits::CHUNK_BYTES_MAX;

/// The size of every buffer.
pub const BUFFER_BYTES: usize = CHUNK_BYTES_MAX as usize;
/// The buffers in one huge page of 2 MiB.
const BUFFERS_PER_SLAB: usize = 2;
/// The time after which unused memory returns to the kernel. It outlasts the pauses of a long transfer.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);

static POOL: Mutex<Pool> = Mutex::new(Pool(Vec::new()));

/// The free buffers, each with the time of its return. The last one is the most likely to be in a CPU cache.
struct Pool(Vec<(Slot, Instant)>);

/// The exclusive right to a part of a mapping.
struct Slot {
    slab: Arc<MmapRaw>,
    offset: usize,
}

/// A buffer of [`BUFFER_BYTES`], which returns to the pool when it is dropped.
pub struct ChunkBuffer(Option<Slot>);

impl Pool {
    fn take(&mut self) -> Slot {
        if self.0.is_empty() {
            let bytes = BUFFERS_PER_SLAB * BUFFER_BYTES;
            let slab = MmapOptions::new().len(bytes).map_anon();
            let slab = MmapRaw::from(slab.expect("the address space has room for a buffer"));
            // Only speed depends on this hint.
            let _ = slab.advise(Advice::HugePage);
            let slabs = std::iter::repeat(Arc::new(slab));
            for (offset, slab) in (0..bytes).step_by(BUFFER_BYTES).zip(slabs) {
                self.0.push((Slot { slab, offset }, Instant::now()));
            }
        }
        self.0.pop().expect("the pool has a buffer").0
    }

    /// Removes the slabs whose buffers are all idle.
    fn remove_idle(&mut self, now: Instant) -> Vec<(Slot, Instant)> {
        let is_idle = |since: &Instant| now.saturating_duration_since(*since) >= IDLE_TIME_MAX;
        let idle = self.0.iter().filter(|(_, since)| is_idle(since));
        let mut slabs = Vec::from_iter(idle.map(|(slot, _)| slot.slab.as_ptr()));
        slabs.sort_unstable();
        let runs = slabs.chunk_by(PartialEq::eq);
        let unused = Vec::from_iter(runs.filter(|run| run.len() == BUFFERS_PER_SLAB).map(|run| run[0]));
        let is_unused = |(slot, _): &mut (Slot, Instant)| unused.binary_search(&slot.slab.as_ptr()).is_ok();
        Vec::from_iter(self.0.extract_if(.., is_unused))
    }
}

/// Returns the memory of idle buffers to the kernel. A process that uses buffers calls this regularly.
pub fn release_idle() {
    let idle = POOL.lock().remove_idle(Instant::now());
    // Unmapping takes long, so it happens outside the lock.
    drop(idle);
}

/// Copies `data`, into a buffer of the pool if it is a full-size chunk.
pub fn copy_of(data: &[u8]) -> Bytes {
    if data.len() != BUFFER_BYTES {
        return Bytes::copy_from_slice(data);
    }
    let mut buffer = ChunkBuffer::take();
    buffer.copy_from_slice(data);
    buffer.freeze()
}

impl ChunkBuffer {
    /// Takes a buffer with arbitrary contents.
    pub fn take() -> ChunkBuffer {
        ChunkBuffer(Some(POOL.lock().take()))
    }

    /// Shares the buffer, which the caller has filled.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }

    fn start(&self) -> *mut u8 {
        let slot = self.0.as_ref().expect("only `drop` takes the slot");
        slot.slab.as_mut_ptr().wrapping_add(slot.offset)
    }
}

impl Deref for ChunkBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the slot keeps the mapping alive, and no other slot has this part of it. The kernel has
        // initialized it.
        unsafe { std::slice::from_raw_parts(self.start(), BUFFER_BYTES) }
    }
}

impl DerefMut for ChunkBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`.
        unsafe { std::slice::from_raw_parts_mut(self.start(), BUFFER_BYTES) }
    }
}

impl AsRef<[u8]> for ChunkBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for ChunkBuffer {
    fn drop(&mut self) {
        let returned = self.0.take().map(|slot| (slot, Instant::now()));
        POOL.lock().0.extend(returned);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_and_separate() {
        let copies = Vec::from_iter((0..5).map(|byte| copy_of(&vec![byte; BUFFER_BYTES])));
        for (byte, copy) in (0..).zip(&copies) {
            assert_eq!(copy.as_ptr().addr() % 4096, 0);
            assert!(*copy == vec![byte; BUFFER_BYTES]);
        }
    }

    #[test]
    fn only_slabs_without_a_user_are_released() {
        let mut pool = Pool(Vec::new());
        let mut slots = Vec::from_iter((0..6).map(|_| pool.take()));
        let in_use = slots.remove(0);
        let began = Instant::now();
        pool.0.extend(slots.into_iter().map(|slot| (slot, began)));
        pool.0[4].1 += IDLE_TIME_MAX;
        assert!(pool.remove_idle(began).is_empty());
        assert_eq!(pool.remove_idle(began + IDLE_TIME_MAX).len(), 2);
        assert_eq!(pool.remove_idle(began + 2 * IDLE_TIME_MAX).len(), 2);
        assert_eq!(pool.take().slab.as_ptr(), in_use.slab.as_ptr());
    }
}
