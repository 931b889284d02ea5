//! Keeps the names of large directories in order, so that a listing continues where its last page ended.
//!
//! Invariants:
//! - Keys are reused only while their directory has the content version that it had before they were read.
//! - Keys are shared by all clients, and reveal nothing by themselves: a walk looks each one up, with the
//!   rights of its own request, and so also gets current attributes.
//! - The memory budget covers all keys. Without it, a walk reads the directory again for each page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_proto::{Attributes, FileKind, InodeNumber};
use tokio::time::Instant;

use super::access::{Access, if_exists};
use super::budget::{Purpose, Reservation};
use super::error::ApiError;

/// A directory with fewer entries is cheap enough to read for each page.
const ENTRIES_MIN: u64 = if cfg!(test) { 16 } else { 4096 };
/// The memory of a key, without its bytes.
const KEY_BYTES: usize = 40;
/// How long keys are kept after a listing has asked for them.
const IDLE_TIME: Duration = Duration::from_secs(30);

/// The keys of a directory in byte order: each name, and that of a subdirectory again with a trailing `/`.
pub(crate) struct SortedKeys {
    pub(super) keys: Vec<(Box<[u8]>, FileKind)>,
    pub(super) version: u64,
    pub(super) _memory: Reservation,
}

/// The keys of recently listed directories, each with the time of its last use.
#[derive(Default)]
pub(crate) struct KeyCache(Mutex<BTreeMap<InodeNumber, (Instant, Arc<SortedKeys>)>>);

/// Returns the keys of `directory`; `None` if it is small, or if they do not fit in memory.
pub(super) async fn sorted_keys(
    access: &Access,
    directory: &Attributes,
) -> Result<Option<Arc<SortedKeys>>, ApiError> {
    if directory.size < ENTRIES_MIN || directory.inode.is_list() {
        return Ok(None);
    }
    let cache = Arc::clone(&access.caller.service.sorted_keys);
    let cached = cache
        .0
        .lock()
        .get(&directory.inode)
        .map(|(_, keys)| Arc::clone(keys));
    let sorted = match cached.filter(|keys| keys.version == directory.content_version) {
        Some(sorted) => sorted,
        None => match read_keys(access, directory).await? {
            Some(read) => Arc::new(read),
            None => return Ok(None),
        },
    };
    cache
        .0
        .lock()
        .insert(directory.inode, (Instant::now(), Arc::clone(&sorted)));
    quorumfs_runtime::spawn(async move {
        tokio::time::sleep(IDLE_TIME).await;
        cache.0.lock().retain(|_, (used, _)| used.elapsed() < IDLE_TIME);
    });
    Ok(Some(sorted))
}

async fn read_keys(access: &Access, directory: &Attributes) -> Result<Option<SortedKeys>, ApiError> {
    let (service, purpose) = (&access.caller.service, Purpose::WalkEntries);
    let expected_bytes = (directory.size as usize).saturating_mul(KEY_BYTES);
    if expected_bytes > purpose.quota() {
        return Ok(None);
    }
    {
        let mut cached = service.sorted_keys.0.lock();
        cached.remove(&directory.inode);
        // The walks of small directories need some of the quota too.
        while service.memory.used_bytes(purpose) + expected_bytes > purpose.quota() / 2
            && let Some((&oldest, _)) = cached.iter().min_by_key(|(_, (used, _))| *used)
        {
            cached.remove(&oldest);
        }
    }
    let memory = service.memory.empty(purpose, None);
    let mut keys: Vec<(Box<[u8]>, FileKind)> = Vec::new();
    let (mut bytes, mut after) = (0, Some(0));
    while memory.try_grow_to(expected_bytes.max(bytes)) {
        let Some(cookie) = after else {
            let sorting = quorumfs_runtime::blocking(move || {
                keys.shrink_to_fit();
                keys.sort_unstable_by(|one, other| one.0.cmp(&other.0));
                keys
            });
            let failed = |error| ApiError::internal(format!("cannot sort a directory: {error}"));
            return Ok(Some(SortedKeys {
                keys: sorting.await.map_err(failed)?,
                version: directory.content_version,
                _memory: memory,
            }));
        };
        let Some(page) = if_exists(access.names(directory.inode, cookie).await)? else {
            break;
        };
        after = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);
        for entry in &page.entries {
            let ends: &[&[u8]] = if entry.kind == FileKind::Directory {
                &[b"", b"/"]
            } else {
                &[b""]
            };
            for &end in ends {
                let key = [entry.name.as_bytes(), end].concat();
                bytes += KEY_BYTES + key.len();
                keys.push((key.into_boxed_slice(), entry.kind));
            }
        }
    }
    Ok(None)
}
