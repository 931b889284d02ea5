//! The complete extents of files that have few, whether or not those files are open.
//!
//! Invariant: extents are stored only under a committed content version that the leader has returned. Equal
//! versions imply equal data, so an entry needs no lease, and outlasts a pause and a change of leader. It
//! ends with the session, because a disaster recovery may assign a version again.

use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use quorumfs_proto::{Attributes, Extent, FileKind, InodeNumber, SessionId};

/// Maximum number of extents of all files, about 8 MiB.
const EXTENTS_MAX: usize = 64 << 10;
/// Maximum number of extents of one file. As many are queried at open, which wastes little if only the end of
/// a file is read.
pub const EXTENTS_OF_FILE_MAX: u32 = 64;

struct Entry {
    version: (SessionId, u64),
    extents: Box<[Extent]>,
}

#[derive(Clone)]
struct ExtentWeighter;

impl Weighter<InodeNumber, Entry> for ExtentWeighter {
    fn weight(&self, _: &InodeNumber, entry: &Entry) -> u64 {
        entry.extents.len().max(1) as u64
    }
}

/// The extents by file. The lock is held for one access.
pub struct FileExtents(Mutex<Cache<InodeNumber, Entry, ExtentWeighter>>);

impl Default for FileExtents {
    fn default() -> FileExtents {
        FileExtents(Mutex::new(super::by_inode(EXTENTS_MAX, ExtentWeighter)))
    }
}

impl FileExtents {
    /// Returns the extents of `file` at the version in its attributes.
    pub fn get(&self, session: SessionId, file: &Attributes) -> Option<Vec<Extent>> {
        if file.kind == FileKind::File && file.size == 0 {
            return Some(Vec::new());
        }
        let files = self.0.lock();
        let entry = files.get(&file.inode)?;
        (entry.version == (session, file.content_version)).then(|| entry.extents.to_vec())
    }

    /// Stores all `extents` of `file`, unless they are too many.
    pub fn keep(&self, session: SessionId, file: &Attributes, extents: &[Extent]) {
        if file.size > 0 && extents.len() <= EXTENTS_OF_FILE_MAX as usize {
            let entry = Entry {
                version: (session, file.content_version),
                extents: extents.into(),
            };
            self.0.lock().insert(file.inode, entry);
        }
    }

    /// Forgets the extents of a file whose chunks cannot be read. Compaction moves data without changing its
    /// version.
    pub fn forget(&self, inode: InodeNumber) {
        self.0.lock().remove(&inode);
    }
}
