//! Finds the paths of the files that reference given chunks, for status reports. The search scans the
//! metadata in bounded steps, and continues where it stopped. Only one runs at a time, and its result is
//! cached.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_proto::ChunkId;
use tracing::warn;

use quorumfs_metadata::{ChunkFiles, FileSearch, MetadataStore};

/// Maximum number of rows of extents and directories that one step reads: about half a second of work.
const STEP_ROWS: u64 = 300_000;
/// Maximum number of chunks whose files are looked up.
pub const CHUNKS_MAX: usize = 4096;
/// Maximum number of files found by one walk.
pub const FILES_MAX: usize = 1000;
/// Minimum time for which a result is reused.
const CACHE_TIME_MIN: Duration = Duration::from_secs(5);
/// A result is also reused for this multiple of the time that its search took.
const CACHE_TIME_FACTOR: u32 = 4;

/// Names of files that refer to given chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileNames {
    /// Paths from the root without a leading slash; bytes that are not UTF-8 are replaced.
    pub paths: Vec<String>,
    /// The snapshots that contain one of the chunks, oldest first.
    pub snapshots: Vec<String>,
    /// Whether the lists are complete; `false` if a limit was reached, the scan failed, or no result is
    /// available yet.
    pub complete: bool,
}

/// Finds the files of chunks and caches the last result.
#[derive(Default)]
pub struct FileNameCache {
    /// The unfinished search, and the time spent on it. Locked during a step.
    search: Mutex<Option<(FileSearch, Duration)>>,
    cached: Mutex<Option<Cached>>,
}

/// The result of the last search.
struct Cached {
    fresh_until: Instant,
    chunks: BTreeSet<ChunkId>,
    names: FileNames,
}

impl FileNameCache {
    /// Returns the files that reference the given chunks, after one step of the search. Until that has
    /// finished, returns the previous result, which may be for different chunks. Blocking.
    pub fn files_of(&self, metadata: &MetadataStore, chunks: BTreeSet<ChunkId>) -> FileNames {
        if chunks.is_empty() {
            *self.cached.lock() = None;
            return FileNames {
                complete: true,
                ..FileNames::default()
            };
        }
        // Reuse the result if the set of chunks has only shrunk.
        let is_fresh = |last: &Cached| Instant::now() < last.fresh_until && chunks.is_subset(&last.chunks);
        if !self.cached.lock().as_ref().is_some_and(is_fresh)
            && let Some(mut search) = self.search.try_lock()
        {
            search.get_or_insert_with(|| (FileSearch::new(chunks.clone(), FILES_MAX), Duration::ZERO));
            self.step(metadata, &mut search);
        }
        let cached = self.cached.lock();
        cached.as_ref().map_or_else(FileNames::default, |last| FileNames {
            complete: last.names.complete && chunks.is_subset(&last.chunks),
            ..last.names.clone()
        })
    }

    /// Takes one step of the unfinished search, and returns whether more are needed. Blocking.
    pub fn continue_search(&self, metadata: &MetadataStore) -> bool {
        let mut search = self.search.lock();
        self.step(metadata, &mut search);
        search.is_some()
    }

    fn step(&self, metadata: &MetadataStore, running: &mut Option<(FileSearch, Duration)>) {
        let Some((search, spent)) = running else { return };
        let began = Instant::now();
        let found = search.step(&metadata.view(), STEP_ROWS);
        *spent += began.elapsed();
        let names = match found {
            Ok(None) => return,
            Ok(Some(found)) => names_of(found, search.chunks()),
            Err(fault) => {
                warn!(%fault, "cannot look up the files of missing chunks");
                FileNames::default()
            }
        };
        *self.cached.lock() = Some(Cached {
            fresh_until: Instant::now() + CACHE_TIME_MIN.max(*spent * CACHE_TIME_FACTOR),
            chunks: search.chunks().clone(),
            names,
        });
        *running = None;
    }
}

fn names_of(found: ChunkFiles, chunks: &BTreeSet<ChunkId>) -> FileNames {
    let paths = found.files.into_iter().map(|file| match file.path {
        Some(path) => String::from_utf8_lossy(&path).into_owned(),
        None => format!("(inode {} without a name)", file.inode),
    });
    FileNames {
        paths: paths.collect(),
        snapshots: found.snapshots.iter().map(ToString::to_string).collect(),
        complete: found.complete && chunks.len() < CHUNKS_MAX,
    }
}
