//! Predicts where `rm -r` goes next, so that one log entry records the write leases for many directories.
//!
//! A lease that is not used is returned after a second, but blocks others if its mount vanishes before that. So a prediction reaches
//! only a few times as far as the session has come.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_metadata::View;
use quorumfs_proto::command::{NameUse, Signature};
use quorumfs_proto::limits::REMOVING_MS;
use quorumfs_proto::query::{DirectoryEntry, DirectoryPage, EntryDetail};
use quorumfs_proto::{Command, FileKind, InodeNumber, Operation, Query, Reply, SessionId};

const REMOVING_TIME: Duration = Duration::from_millis(REMOVING_MS);
/// Maximum number of directories in one prediction.
const DIRECTORIES_MAX: usize = 256;
/// So many directories are predicted for each that the session has removed.
const PREDICTED_PER_REMOVED: usize = 8;
/// A prediction ends after this many entries, which a mount removes before it would return the leases as idle.
const ENTRIES_MAX: usize = 4096;
/// The size of the page that is read of each directory.
const PAGE_BYTES_MAX: u32 = 64 << 10;

/// The sessions that have removed a name recently.
#[derive(Debug, Default)]
pub struct Removers(Mutex<Vec<Remover>>);

#[derive(Debug)]
struct Remover {
    session: SessionId,
    /// The time of its last removal.
    at: Instant,
    /// How many directories it has removed without a pause of [`REMOVING_TIME`] between two of them, and when the last one.
    directories: (usize, Instant),
}

impl Removers {
    /// Notes what a command of `session` removes.
    pub fn note(&self, session: SessionId, command: &Command) {
        let mut names = command.signatures().flat_map(Signature::names);
        if !names.any(|(.., used)| used == NameUse::Removed) {
            return;
        }
        let is_rmdir = |operation: &&Operation| matches!(operation, Operation::RemoveDirectory { .. });
        let count = command.operations.iter().filter(is_rmdir).count();
        let (now, mut removers) = (Instant::now(), self.0.lock());
        let earlier = removers.iter().find(|remover| remover.session == session);
        let earlier = earlier
            .map(|remover| remover.directories)
            .filter(|(_, at)| at.elapsed() < REMOVING_TIME);
        let (before, at) = earlier.unwrap_or((0, now));
        removers.retain(|remover| remover.session != session && remover.at.elapsed() < REMOVING_TIME);
        removers.push(Remover {
            session,
            at: now,
            directories: (before + count, if count > 0 { now } else { at }),
        });
    }

    /// Returns how many directories `session` has removed recently; `None` if it has not removed any name.
    pub fn directories(&self, session: SessionId) -> Option<usize> {
        let removers = self.0.lock();
        let remover = removers.iter().find(|remover| remover.session == session)?;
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

/// Returns the directories that a depth-first walk of `parent` visits from its subdirectory `first` on, for a session that has
/// `removed` so many.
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

/// Returns the first page of a directory. A failure to read is reported by whoever needs the data.
fn first_entries(view: &View, directory: InodeNumber) -> Vec<DirectoryEntry> {
    let (query, _) = Query::read_directory(directory, 0, PAGE_BYTES_MAX, EntryDetail::Name).into_parts();
    match view.answer(&query) {
        Ok(Reply::Entries(page)) => page.entries,
        _ => Vec::new(),
    }
}

fn subdirectories(entries: &[DirectoryEntry]) -> impl DoubleEndedIterator<Item = InodeNumber> {
    let directories = entries.iter().filter(|entry| entry.kind == FileKind::Directory);
    directories.map(|entry| entry.inode)
}
