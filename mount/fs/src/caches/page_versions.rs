//! Tracks the content version of each file's pages in the kernel, to decide at open whether the kernel may
//! keep them.
//!
//! Invariant: a version is confirmed only if every cached byte has that version. An open that drops the pages
//! is not enough: until its reply arrives the old pages are still cached, and a second open must not keep
//! them. The first request on the handle confirms the version. The table is bounded; evicting a file only
//! makes the kernel drop its pages.

use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use quorumfs_proto::InodeNumber;

/// Maximum number of files recorded, about 2 MiB.
const FILES_MAX: usize = 32_768;

/// Identifies an open that tells the kernel to drop its cached pages.
pub type DropId = u64;

/// The kernel's pages of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pages {
    version: u64,
    /// The open that drops pages of another version, until that is confirmed.
    drop_id: Option<DropId>,
}

/// The versions by file. The lock is held for one access.
#[derive(Debug)]
pub struct PageVersions(Mutex<State>);

#[derive(Debug)]
struct State {
    files: Cache<InodeNumber, Pages>,
    last: DropId,
}

impl Default for PageVersions {
    fn default() -> PageVersions {
        PageVersions(Mutex::new(State {
            files: Cache::new(FILES_MAX),
            last: 0,
        }))
    }
}

impl PageVersions {
    /// Records an open at `version`. Returns `None` if the cached pages have that version. Otherwise the
    /// kernel must drop them, and the caller passes the returned ID to [`PageVersions::dropped`] once a
    /// request confirms the drop.
    pub fn opened(&self, inode: InodeNumber, version: u64) -> Option<DropId> {
        let mut state = self.0.lock();
        if let Some(known) = state.files.get(&inode)
            && known.version == version
        {
            return known.drop_id;
        }
        state.last += 1;
        let drop_id = Some(state.last);
        state.files.insert(inode, Pages { version, drop_id });
        drop_id
    }

    /// Records that no cached page is older than `version`: the file was just created, or all its pages were
    /// dropped.
    pub fn none_before(&self, inode: InodeNumber, version: u64) {
        let drop_id = None;
        let pages = Pages { version, drop_id };
        self.0.lock().files.insert(inode, pages);
    }

    /// Records that the kernel has received the reply to an open with this `drop_id`.
    pub fn dropped(&self, inode: InodeNumber, drop_id: DropId) {
        if let Some(mut pages) = self.0.lock().files.get_mut(&inode)
            && pages.drop_id == Some(drop_id)
        {
            pages.drop_id = None;
        }
    }

    /// Records that this mount changed the file's data from version `before` to `after`, and that the
    /// kernel's pages contain the change.
    pub fn changed_here(&self, inode: InodeNumber, before: u64, after: u64) {
        if let Some(mut pages) = self.0.lock().files.get_mut(&inode)
            && pages.version == before
        {
            pages.version = after;
        }
    }

    /// Whether all cached pages are certainly of this version.
    pub fn are_of(&self, inode: InodeNumber, version: u64) -> bool {
        let current = Pages {
            version,
            drop_id: None,
        };
        self.0.lock().files.get(&inode) == Some(&current)
    }

    /// Records that the kernel's pages may lack a change.
    pub fn forget(&self, inode: InodeNumber) {
        self.0.lock().files.remove(&inode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_kept_only_over_changes_made_here() {
        let versions = PageVersions::default();
        let file = InodeNumber(7);
        let first = versions.opened(file, 1).expect("never seen");
        versions.dropped(file, first);
        assert_eq!(versions.opened(file, 1), None);
        versions.changed_here(file, 1, 2);
        assert_eq!(versions.opened(file, 2), None);
        versions.changed_here(file, 3, 4);
        let fourth = versions
            .opened(file, 4)
            .expect("version 3 was made by another mount");
        versions.dropped(file, fourth);
        versions.forget(file);
        assert!(versions.opened(file, 4).is_some());
    }

    #[test]
    fn pages_are_kept_only_after_the_older_ones_are_gone() {
        let versions = PageVersions::default();
        let file = InodeNumber(7);
        let first = versions.opened(file, 1);
        assert_eq!(
            versions.opened(file, 1),
            first,
            "the answer to the first may not have arrived"
        );
        versions.changed_here(file, 1, 2);
        assert_eq!(
            versions.opened(file, 2),
            first,
            "a local change does not drop older pages"
        );
        let second = versions.opened(file, 3);
        versions.dropped(file, first.unwrap());
        assert_eq!(
            versions.opened(file, 3),
            second,
            "that open dropped only pages older than version 3"
        );
        versions.dropped(file, second.unwrap());
        assert_eq!(versions.opened(file, 3), None);
        versions.none_before(InodeNumber(8), 1);
        assert_eq!(versions.opened(InodeNumber(8), 1), None);
    }
}
