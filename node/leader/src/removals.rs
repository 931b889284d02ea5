//! Predicts where `rm -r` goes next, so that one log entry records the write leases for many directories.
//!
//! A lease that is not used is returned after a second, but blocks other mounts if its holder becomes unreachable before that. The
//! size of a prediction is therefore limited to a small multiple of the directories already removed.
//!
//! Granting a write lease in response to a listing takes an extra log entry, so the leader does that only for sessions that are
//! removing names.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_metadata::View;
use quorumfs_proto::command::{NameUse, Signature};
use quorumfs_proto::limits::REMOVING_MS;
use quorumfs_proto::query::{DirectoryEntry, DirectoryPage, EntryDetail};
use quorumfs_proto::{Command, FileKind, InodeNumber, Operation, SessionId};

const REMOVING_TIME: Duration = Duration::from_millis(REMOVING_MS);
/// Maximum number of directories in one prediction.
const DIRECTORIES_MAX: usize = 256;
/// Number of directories to predict for each one that the session has removed.
const PREDICTED_PER_REMOVED: usize = 8;
/// A prediction stops after this many entries. A mount can remove that many before it would return the leases as idle.
const ENTRIES_MAX: usize = 4096;
/// Maximum number of bytes to read from each directory.
const PAGE_BYTES_MAX: u32 = 64 << 10;

/// The sessions that have removed a name recently.
#[derive(Debug, Default)]
pub struct Removers(Mutex<BTreeMap<SessionId, Remover>>);

#[derive(Debug)]
struct Remover {
    /// The time of the session's last removal.
    at: Instant,
    /// The number of directories removed since the last pause of [`REMOVING_TIME`], and the time of the latest one.
    directories: (usize, Instant),
}

impl Removers {
    /// Records what a command of `session` removes.
    pub fn note(&self, session: SessionId, command: &Command) {
        let mut names = command.signatures().flat_map(Signature::names);
        if !names.any(|(.., used)| used == NameUse::Removed) {
            return;
        }
        let is_rmdir = |operation: &&Operation| matches!(operation, Operation::RemoveDirectory { .. });
        let count = command.operations.iter().filter(is_rmdir).count();
        let (now, mut removers) = (Instant::now(), self.0.lock());
        removers.retain(|_, remover| remover.at.elapsed() < REMOVING_TIME);
        let directories = match removers.get(&session).map(|remover| remover.directories) {
            Some((before, at)) if at.elapsed() < REMOVING_TIME => {
                (before + count, if count > 0 { now } else { at })
            }
            _ => (count, now),
        };
        removers.insert(session, Remover { at: now, directories });
    }

    /// Returns how many directories `session` has removed recently; `None` if it has not removed any name recently.
    pub fn directories(&self, session: SessionId) -> Option<usize> {
        let removers = self.0.lock();
        let remover = removers.get(&session)?;
        (remover.at.elapsed() < REMOVING_TIME).then_some(remover.directories.0)
    }
}

/// Returns `directory` and the subdirectories in a `page` of its listing.
pub(super) fn listed(directory: InodeNumber, page: &DirectoryPage) -> Vec<InodeNumber> {
    Vec::from_iter(
        subdirectories(&page.entries)
            .take(DIRECTORIES_MAX)
            .chain([directory]),
    )
}

/// Returns the directories that a depth-first walk of `parent` visits, starting at its subdirectory `first`. The number of
/// directories already `removed` limits the length of the result.
pub(super) fn following(
    view: &View,
    parent: InodeNumber,
    first: InodeNumber,
    removed: usize,
) -> Vec<InodeNumber> {
    let siblings = first_entries(view, parent);
    let mut pending = Vec::from_iter(subdirectories(&siblings).skip_while(|inode| *inode != first));
    pending.reverse();
    let (mut found, mut entries_read) = (Vec::new(), 0);
    while found.len() < DIRECTORIES_MAX.min(PREDICTED_PER_REMOVED * removed)
        && entries_read < ENTRIES_MAX
        && let Some(directory) = pending.pop()
    {
        let entries = first_entries(view, directory);
        entries_read += entries.len();
        pending.extend(subdirectories(&entries).rev());
        found.push(directory);
    }
    found
}

/// Returns the first page of a directory. Read errors are ignored here; the code that needs the data reports them.
fn first_entries(view: &View, directory: InodeNumber) -> Vec<DirectoryEntry> {
    view.read_directory(directory, 0, PAGE_BYTES_MAX, EntryDetail::Name)
        .map(|page| page.entries)
        .unwrap_or_default()
}

fn subdirectories(entries: &[DirectoryEntry]) -> impl DoubleEndedIterator<Item = InodeNumber> {
    let directories = entries.iter().filter(|entry| entry.kind == FileKind::Directory);
    directories.map(|entry| entry.inode)
}
