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
pub(super) struct SmallOffsets(Mutex<HashMap<u64, Known>>);

#[derive(Default)]
struct Known {
    cookies: Vec<u64>,
    offsets: HashMap<u64, u64>,
}

impl SmallOffsets {
    pub(super) fn opened(&self, handle: u64) {
        self.0.lock().insert(handle, Known::default());
    }

    pub(super) fn closed(&self, handle: u64) {
        self.0.lock().remove(&handle);
    }

    /// Returns the cookie for the kernel's `offset`.
    pub(super) fn cookie(&self, handle: u64, offset: u64) -> Result<u64, FsError> {
        match (self.0.lock().get(&handle), offset.checked_sub(1)) {
            (Some(known), Some(index)) => known
                .cookies
                .get(index as usize)
                .copied()
                .ok_or(FsError::InvalidArgument),
            _ => Ok(offset),
        }
    }

    /// Replaces the cookies of `items` with offsets for the kernel. Items that share one still do.
    pub(super) fn translate(&self, handle: u64, items: &mut [DirectoryItem]) {
        if let Some(Known { cookies, offsets }) = self.0.lock().get_mut(&handle) {
            for item in items {
                item.cookie = *offsets.entry(item.cookie).or_insert_with_key(|cookie| {
                    cookies.push(*cookie);
                    cookies.len() as u64
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::{FileKind, InodeNumber};

    use super::*;

    #[test]
    fn offsets_are_small_and_outlast_a_rewind() {
        let offsets = SmallOffsets::default();
        let list = |handle, cookies: [u64; 3]| {
            let mut items = cookies.map(|cookie| DirectoryItem {
                name: bytes::Bytes::new(),
                inode: InodeNumber(9),
                kind: FileKind::File,
                cookie,
                attributes: None,
                is_newest: true,
            });
            offsets.translate(handle, &mut items);
            items.map(|item| item.cookie)
        };
        offsets.opened(1);
        assert_eq!(list(1, [1 << 40, 1 << 40, 1 << 50]), [1, 1, 2]);
        assert_eq!(offsets.cookie(1, 0), Ok(0));
        assert_eq!(list(1, [1 << 40, 1 << 45, 1 << 50]), [1, 3, 2]);
        assert_eq!(offsets.cookie(1, 2), Ok(1 << 50));
        assert_eq!(offsets.cookie(1, 4), Err(FsError::InvalidArgument));
        assert_eq!(list(2, [1 << 40; 3]), [1 << 40; 3]);
    }
}
