//! On which inodes the sender of a call wants write leases.

use quorumfs_proto::command::{ContentUse, NewKind};
use quorumfs_proto::{Command, FileKind, InodeNumber, Operation, Outcome, Query};

/// What a client holds back under write leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holding {
    /// Nothing: it wants no write leases.
    Nothing,
    /// The names of new files.
    NewFiles,
    /// All changes of names, and of the attributes of directories.
    Names,
    /// These, and the attributes and closed content of files.
    AllChanges,
}

/// What a command changes. Who changes a directory or a file is likely to change more there, and has the lease already if it
/// held the change back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WantedWrites {
    /// Whether it makes a change of names that the client holds back if it has a lease, but did not.
    changes_names: bool,
    /// The directories whose creation was held back, and the files whose content was not.
    inodes: Vec<InodeNumber>,
}

impl WantedWrites {
    /// Returns what `command` changes.
    pub fn by(command: &Command, holding: Holding) -> WantedWrites {
        let mut wanted = WantedWrites::default();
        // Most files that are written with their creation are never written again.
        let wants_files = holding == Holding::AllChanges && !command.is_held_back();
        for (held, operation) in command.with_held_back() {
            match (held, operation) {
                _ if holding == Holding::Nothing => break,
                (Some(made), Operation::Create { inode, .. }) if inode.kind == NewKind::Directory => {
                    wanted.inodes.push(made);
                }
                (Some(_), _) => {}
                (None, Operation::Create { .. }) => wanted.changes_names = true,
                (None, operation) => {
                    let signature = operation.signature();
                    wanted.changes_names |= holding >= Holding::Names && signature.names().next().is_some();
                    // An append is never held back.
                    let written = signature
                        .content
                        .filter(|(_, used)| wants_files && *used != ContentUse::Appended);
                    wanted.inodes.extend(written.and_then(|(file, _)| file.number()));
                }
            }
        }
        wanted
    }

    /// Returns the inodes, given the outcome of the command.
    pub fn inodes(&self, outcome: &Outcome) -> Vec<InodeNumber> {
        let wanted = outcome.touched.iter().filter(|touched| {
            let has_new_names = self.changes_names && touched.kind == FileKind::Directory;
            touched.links > 0 && (has_new_names || self.inodes.contains(&touched.inode))
        });
        wanted.map(|touched| touched.inode).collect()
    }
}

/// Returns the directory on which a client wants a write lease that asks `query`: `rm -r` lists a directory, and then removes
/// what is in it.
pub fn directory_of_query(query: &Query, holding: Holding) -> Option<InodeNumber> {
    match query {
        Query::ReadDirectory { inode, .. } if holding >= Holding::Names && !inode.is_past() => Some(*inode),
        _ => None,
    }
}
