//! Recognizes the truncation with which the kernel undoes a failed write.
//!
//! After a direct or asynchronous write beyond the end has failed, the kernel truncates the file to the size
//! that it knew before. That would delete what other mounts have appended meanwhile. The request looks like
//! one from ftruncate(2).
//!
//! Invariant: a suspected rollback fails, which the kernel ignores. An application's own truncation is thus
//! never skipped silently.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::system_call;

/// The failed writes that no truncation has followed yet.
#[derive(Default)]
pub(super) struct Rollbacks {
    /// By handle and thread, a size that the file does not exceed unless another mount has extended it.
    expected_sizes: Mutex<HashMap<(u64, u32), u64>>,
}

impl Rollbacks {
    pub(super) fn note_failure(&self, handle: u64, thread: u32, expected_size: u64) {
        // The later parts of an append fail too, at larger offsets.
        let mut sizes = self.expected_sizes.lock();
        let size = sizes.entry((handle, thread)).or_insert(expected_size);
        *size = expected_size.min(*size);
    }

    /// Forgets the failure of `thread`, and returns the size that was expected then.
    pub(super) fn take(&self, handle: u64, thread: u32) -> Option<u64> {
        self.expected_sizes.lock().remove(&(handle, thread))
    }

    pub(super) fn released(&self, handle: u64) {
        self.expected_sizes
            .lock()
            .retain(|(other, _), _| *other != handle);
    }
}

/// Whether the truncation by `thread` after its failed write is the kernel's. If `/proc` does not tell, one
/// that would delete another mount's data counts as such.
pub(super) async fn is_rollback(thread: u32, has_grown_elsewhere: bool) -> bool {
    // Reading `/proc` may block, so it must not run on a runtime thread.
    match quorumfs_runtime::blocking(move || system_call::of_thread(thread)).await {
        Ok(Ok(Some(call))) if call.number == libc::SYS_ftruncate => false,
        Ok(Ok(Some(call))) if WRITE_CALLS.contains(&call.number) => true,
        _ => has_grown_elsewhere,
    }
}

const WRITE_CALLS: [i64; 7] = [
    libc::SYS_io_submit,
    libc::SYS_io_uring_enter,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
];
