//! Options of a chunk store.

/// Options of a chunk store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContentOptions {
    /// Size of a segment in bytes; segments are smaller if the disk has little space.
    pub segment_bytes: u64,
    /// Maximum disk space that the store leaves free for the log, the metadata and deletions.
    pub reserve_bytes: u64,
    /// What to do with a directory that cannot be listed.
    pub unlisted: Unlisted,
}

/// What to do with a chunk directory that repeatedly cannot be listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unlisted {
    /// Quarantine the directory; its data is fetched from other nodes.
    Quarantine,
    /// Leave it, and do not open the store: no other node has its data.
    Refuse,
}

impl Default for ContentOptions {
    fn default() -> ContentOptions {
        ContentOptions {
            segment_bytes: 256 << 20,
            reserve_bytes: quorumfs_blocks::disk::reserve::BYTES_MAX,
            unlisted: Unlisted::Refuse,
        }
    }
}

/// Maximum number of files kept open for reading; others are opened when needed.
const OPEN_FILES_MAX: usize = 256;

/// Returns one store's share of the file descriptors, so that many disks fit into the half that connections
/// leave.
pub(crate) fn open_files_max() -> usize {
    let limits = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE);
    limits.map_or(OPEN_FILES_MAX, |(_, hard)| {
        (hard / 64).clamp(8, OPEN_FILES_MAX as u64) as usize
    })
}
