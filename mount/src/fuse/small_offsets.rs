//! Gives 32-bit programs small offsets in their listings. Without large file support, their C library ends a
//! listing at the first offset that needs 64 bits.
//!
//! A small offset is an index into the cookies that the handle has returned. All other callers get the
//! cookies themselves, because NFS servers and virtual machines continue a listing through another handle.

use std::collections::HashMap;

use parking_lot::Mutex;
use quorumfs_fs::DirectoryItem;
use quorumfs_proto::FsError;

/// The cookies of each directory handle of a 32-bit program.
#[derive(Default)]
pub(super) struct SmallOffsets(Mutex<HashMap<u64, Vec<u64>>>);

impl SmallOffsets {
    pub(super) fn opened(&self, handle: u64) {
        self.0.lock().insert(handle, Vec::new());
    }

    pub(super) fn closed(&self, handle: u64) {
        self.0.lock().remove(&handle);
    }

    /// Returns the cookie for the kernel's `offset`.
    pub(super) fn cookie(&self, handle: u64, offset: u64) -> Result<u64, FsError> {
        let mut handles = self.0.lock();
        let Some(cookies) = handles.get_mut(&handle) else {
            return Ok(offset);
        };
        let Some(index) = offset.checked_sub(1) else {
            // rewinddir(3) invalidates all offsets.
            cookies.clear();
            return Ok(0);
        };
        cookies
            .get(index as usize)
            .copied()
            .ok_or(FsError::InvalidArgument)
    }

    /// Replaces the cookies of `items` with offsets for the kernel. Items that share one still do.
    pub(super) fn translate(&self, handle: u64, items: &mut [DirectoryItem]) {
        if let Some(cookies) = self.0.lock().get_mut(&handle) {
            for item in items {
                if cookies.last() != Some(&item.cookie) {
                    cookies.push(item.cookie);
                }
                item.cookie = cookies.len() as u64;
            }
        }
    }
}
