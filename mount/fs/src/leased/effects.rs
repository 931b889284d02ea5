//! Determines which cached names and inodes a command changes, and applies its outcome to the cache. This module does no I/O.

use quorumfs_proto::command::{NameUse, NewKind, Target};
use quorumfs_proto::{Command, InodeNumber, Name, Operation, OperationResult, Outcome};

use crate::caches::known_names::NameState;
use crate::caches::lease_view::{LeaseNumber, LeaseView};

/// The names and inodes that a command may change. Operations are identified by their index.
#[derive(Default)]
pub struct Effects {
    /// Names in directories that are known by number, with the operation that changes them.
    pub names: Vec<(InodeNumber, Name, usize, NameUse)>,
    /// Inodes that are known by number.
    pub inodes: Vec<InodeNumber>,
    /// The files whose data the command changes, once for each operation.
    pub written: Vec<InodeNumber>,
    /// Operations that create directories which are empty after the command.
    pub directories: Vec<usize>,
    /// Deferred operations that change no file data. Their effects are already in the cache.
    pub deferred: Vec<usize>,
    /// Whether the command adds a name to a directory whose number is unknown, because an earlier operation creates or opens it.
    pub in_created: bool,
    /// Whether the first operation is one that the leader may drop.
    has_piggyback: bool,
}

impl Effects {
    /// Returns the effects of `command`, except those of deferred metadata changes, which are already in the cache.
    pub fn of(command: &Command) -> Effects {
        let mut effects = Effects {
            has_piggyback: command.has_piggyback(),
            ..Effects::default()
        };
        for (at, (deferred, operation)) in command.with_deferred().enumerate() {
            if deferred.is_some() && operation.signature().content.is_none() {
                effects.deferred.push(at)
            } else {
                effects.add(at, operation)
            }
        }
        effects
    }

    fn add(&mut self, at: usize, operation: &Operation) {
        if let Operation::Create { inode, .. } = operation
            && inode.kind == NewKind::Directory
        {
            self.directories.push(at);
        }
        let signature = operation.signature();
        self.written
            .extend(signature.content.and_then(|(file, _)| file.number()));
        for (parent, name, change) in signature.names() {
            self.add_name(parent, name, at, change);
        }
        self.inodes.extend(signature.inodes().filter_map(Target::number));
    }

    fn add_name(&mut self, parent: Target, name: &Name, at: usize, change: NameUse) {
        match parent {
            Target::Inode(parent) => self.names.push((parent, name.clone(), at, change)),
            Target::Created(earlier) => {
                self.directories.retain(|made| *made != usize::from(earlier));
                self.in_created = true;
            }
        }
    }

    /// Records the outcome in the cache. Without a `lease`, the affected entries are invalidated instead.
    pub fn record(&self, view: &mut LeaseView, lease: Option<LeaseNumber>, outcome: &Outcome) {
        let index = outcome.index;
        view.changed(lease, index, &outcome.touched);
        outcome
            .changed_snapshots()
            .for_each(|leased| view.forget_past(index, leased));
        // In a command with a piggybacked operation, only that operation changes names, and the leader may have dropped it.
        let is_dropped = self.has_piggyback && !outcome.has_piggyback();
        for (parent, name, at, change) in self.names.iter().filter(|_| !is_dropped) {
            let result = outcome.results.get(*at);
            if matches!(result, Some(OperationResult::Renamed { inode, other }) if *other == Some(*inode)) {
                // Renaming a file onto one of its own hard links changes nothing.
                continue;
            }
            let inode = match (result, change) {
                (_, NameUse::Removed | NameUse::Whiteout) | (None, _) => None,
                (Some(OperationResult::Entry { inode, .. }), _) => Some(*inode),
                (Some(OperationResult::Renamed { inode, .. }), NameUse::Given) => Some(*inode),
                (Some(OperationResult::Renamed { other, .. }), NameUse::Exchanged) => *other,
                (Some(_), _) => None,
            };
            let found = inode.and_then(|inode| outcome.attributes_of(inode));
            let state = match (found, change) {
                (Some(attributes), _) => NameState::Present(attributes.inode, attributes.kind),
                (None, NameUse::Removed) => NameState::Absent,
                (None, _) => NameState::Unknown,
            };
            view.renamed(lease, index, *parent, name, state);
        }
        for at in &self.directories {
            if let (Some(OperationResult::Entry { inode, created: true }), Some(lease)) =
                (outcome.results.get(*at), lease)
            {
                view.add_empty_directory(lease, index, *inode);
            }
        }
        for (at, result) in outcome.results.iter().enumerate() {
            match result {
                OperationResult::Removed { inode, last: true } => view.forget(*inode),
                // Without a lease, neither the new inode nor its entries may stay cached.
                OperationResult::Entry { inode, created: true }
                    if lease.is_none() && self.deferred.contains(&at) =>
                {
                    view.forget(*inode);
                }
                _ => {}
            }
        }
    }
}
