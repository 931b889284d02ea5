//! Finds the paths of the files that reference given chunks, for status reports. The search is a bounded metadata scan. Only one scan
//! runs at a time, and its result is cached for a few seconds.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_proto::ChunkId;
use tracing::warn;

use quorumfs_metadata::MetadataStore;

/// Maximum number of rows of extents and directories that one walk reads: one to two seconds of work.
const ROWS_MAX: u64 = 1_000_000;
/// Maximum number of chunks whose files are looked up.
pub const CHUNKS_MAX: usize = 4096;
/// Maximum number of files found by one walk.
pub const FILES_MAX: usize = 1000;
/// Time for which a result is reused.
const CACHE_MS: u64 = 5_000;

/// Names of files that refer to given chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileNames {
    /// Paths from the root without a leading slash; bytes that are not UTF-8 are replaced.
    pub paths: Vec<String>,
    /// Whether the list is complete; `false` if a limit was reached, the scan failed, or no result is available yet.
    pub complete: bool,
}

/// Finds the files of chunks and caches the last result.
#[derive(Default)]
pub struct FileNameCache {
    // Held during a walk; concurrent callers get the last result.
    lookup: Mutex<()>,
    cached: Mutex<Option<Cached>>,
}

/// The result of the last walk.
struct Cached {
    at: Instant,
    chunks: BTreeSet<ChunkId>,
    names: FileNames,
}

impl FileNameCache {
    /// Returns the files that reference the given chunks. The result may be a few seconds old. While another scan runs, returns the
    /// previous result, which may be for different chunks. Blocking.
    pub fn files_of(&self, metadata: &MetadataStore, chunks: BTreeSet<ChunkId>) -> FileNames {
        if chunks.is_empty() {
            *self.cached.lock() = None;
            return FileNames {
                paths: Vec::new(),
                complete: true,
            };
        }
        // Reuse the result if the set of chunks has only shrunk.
        if let Some(last) = &*self.cached.lock()
            && last.at.elapsed() < Duration::from_millis(CACHE_MS)
            && chunks.is_subset(&last.chunks)
        {
            return last.names.clone();
        }
        let Some(_guard) = self.lookup.try_lock() else {
            let last = self.cached.lock();
            return last.as_ref().map(|last| last.names.clone()).unwrap_or_default();
        };
        let names = Self::find(metadata, &chunks);
        *self.cached.lock() = Some(Cached {
            at: Instant::now(),
            chunks,
            names: names.clone(),
        });
        names
    }

    fn find(metadata: &MetadataStore, chunks: &BTreeSet<ChunkId>) -> FileNames {
        match metadata.view().files_of_chunks(chunks, FILES_MAX, ROWS_MAX) {
            Ok(found) => FileNames {
                paths: found
                    .files
                    .into_iter()
                    .map(|file| match file.path {
                        Some(path) => String::from_utf8_lossy(&path).into_owned(),
                        None => format!("(inode {} without a name)", file.inode),
                    })
                    .collect(),
                complete: found.complete && chunks.len() < CHUNKS_MAX,
            },
            Err(fault) => {
                warn!(%fault, "cannot look up the files of missing chunks");
                FileNames::default()
            }
        }
    }
}
