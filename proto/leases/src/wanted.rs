//! Determines the inodes on which the sender of a command should get write leases.

use quorumfs_proto::command::{ContentUse, NewKind};
use quorumfs_proto::{Command, FileKind, InodeNumber, Operation};

/// The kinds of changes that a client defers under write leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holding {
    /// Nothing: it wants no write leases.
    Nothing,
    /// The names of new files.
    NewFiles,
    /// All changes of names and attributes, and closed files.
    AllChanges,
    /// Everything in `AllChanges`, and appends.
    Appends,
}

/// The candidates for write leases after a command. A session that changes a directory or a file is likely to
/// change it again. If the change was deferred, the session already has the lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WantedWrites {
    /// Directories with a change that the client would have deferred if it had held a lease.
    pub directories: Vec<InodeNumber>,
    /// Files with such a change.
    pub files: Vec<InodeNumber>,
    /// Whether the command creates directories.
    pub new_directories: bool,
    /// Whether the command creates a file synchronously, as in a shared directory. The file's `close` can
    /// still be deferred.
    pub new_files: bool,
}

impl WantedWrites {
    /// Returns the candidates for `command`.
    pub fn by(command: &Command, holding: Holding) -> WantedWrites {
        let mut wanted = WantedWrites::default();
        if holding == Holding::Nothing {
            return wanted;
        }
        for (held, operation) in command.with_deferred() {
            let created = match operation {
                Operation::Create { inode, .. } => Some(&inode.kind),
                _ => None,
            };
            wanted.new_directories |= created == Some(&NewKind::Directory);
            if held.is_some() || (created.is_none() && holding < Holding::AllChanges) {
                continue;
            }
            wanted.new_files |= created == Some(&NewKind::File) && holding >= Holding::AllChanges;
            let signature = operation.signature();
            let parents = signature.names().filter_map(|(parent, ..)| parent.number());
            wanted.directories.extend(parents);
            let written = signature
                .content
                .filter(|(_, used)| *used != ContentUse::Appended || holding == Holding::Appends);
            wanted.files.extend(written.and_then(|(file, _)| file.number()));
        }
        wanted.directories.dedup();
        wanted.files.dedup();
        wanted
    }

    /// Returns the kinds of newly created inodes on which the sender should get write leases.
    pub fn new_kinds(&self) -> Vec<FileKind> {
        let directory = self.new_directories.then_some(FileKind::Directory);
        Vec::from_iter(
            directory
                .into_iter()
                .chain(self.new_files.then_some(FileKind::File)),
        )
    }

    /// Returns the candidates that already exist before the command.
    pub fn existing(&self) -> impl Iterator<Item = InodeNumber> {
        self.directories.iter().chain(&self.files).copied()
    }
}
