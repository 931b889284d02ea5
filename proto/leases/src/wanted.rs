//! On which directories the sender of a call wants write leases.

use quorumfs_proto::command::NewKind;
use quorumfs_proto::{FileKind, InodeNumber, Operation, OperationResult, Outcome, Query};

/// What a client holds back under write leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holding {
    /// Nothing: it wants no write leases.
    Nothing,
    /// The names of new files.
    NewFiles,
    /// All changes of names, and of the attributes of directories.
    AllChanges,
}

/// What a command changes. Who changes a directory is likely to change more there, and has the lease already if it held the
/// change back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedWrites {
    /// Whether it makes a change that the client holds back if it has a lease, but did not.
    changes_at_once: bool,
    /// The operations that create directories which were held back.
    held_directories: Vec<usize>,
}

impl WantedWrites {
    /// Returns what a command of these operations changes.
    pub fn by(operations: &[Operation], holding: Holding) -> WantedWrites {
        let mut wanted = WantedWrites {
            changes_at_once: false,
            held_directories: Vec::new(),
        };
        let mut is_held = false;
        for (at, operation) in operations.iter().enumerate() {
            match operation {
                _ if holding == Holding::Nothing => break,
                Operation::Create { .. } if !is_held => wanted.changes_at_once = true,
                Operation::Create { inode, .. } if inode.kind == NewKind::Directory => {
                    wanted.held_directories.push(at);
                }
                operation if holding == Holding::AllChanges && !is_held => {
                    wanted.changes_at_once |= operation.names().next().is_some();
                }
                _ => {}
            }
            is_held = matches!(operation, Operation::HeldBack { .. });
        }
        wanted
    }

    /// Returns the directories, given the outcome of the command.
    pub fn directories(&self, outcome: &Outcome) -> Vec<InodeNumber> {
        if self.changes_at_once {
            let touched = outcome.touched.iter();
            let directories =
                touched.filter(|touched| touched.kind == FileKind::Directory && touched.links > 0);
            return directories.map(|directory| directory.inode).collect();
        }
        let results = self.held_directories.iter().map(|at| outcome.results.get(*at));
        let made = results.filter_map(|result| match result {
            Some(OperationResult::Entry { inode, .. }) => Some(*inode),
            _ => None,
        });
        // It may have been removed again.
        made.filter(|inode| outcome.attributes_of(*inode).is_some())
            .collect()
    }
}

/// Returns the directory on which a client wants a write lease that asks `query`: `rm -r` lists a directory, and then removes
/// what is in it.
pub fn directory_of_query(query: &Query, holding: Holding) -> Option<InodeNumber> {
    match query {
        Query::ReadDirectory { inode, .. } if holding == Holding::AllChanges && !inode.is_past() => {
            Some(*inode)
        }
        _ => None,
    }
}
