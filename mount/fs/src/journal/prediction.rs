//! The rules of the cluster ([`quorumfs_rules`]) on the rows that this mount knows. Pure.
//!
//! A prediction holds only if nobody else can change what it has read, or see what it has changed. Refusals are not predicted.

use quorumfs_proto::command::{NewInode, Target};
use quorumfs_proto::{
    Attributes, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Outcome, Timestamp, level,
};
use quorumfs_rules::attributes::stamp;
use quorumfs_rules::{Books, Entry, Rows};

use super::Change;
use crate::caches::known_names::NameState;
use crate::caches::lease_view::{LeaseNumber, LeaseView};
use crate::leased::Changing;

/// What a mount knows.
pub(super) struct Known<'a> {
    pub(super) view: &'a mut LeaseView,
    pub(super) lease: LeaseNumber,
    /// Whether only this mount can change an inode now.
    pub(super) is_own: &'a dyn Fn(InodeNumber) -> bool,
    /// What the commands of this mount change that are under way.
    pub(super) changing: &'a Changing,
    /// The number for a new inode.
    pub(super) number: Option<InodeNumber>,
    pub(super) now: Timestamp,
    pub(super) feature_level: &'a dyn Fn() -> u32,
}

/// The cluster must decide.
struct Unknown;

impl From<FsError> for Unknown {
    fn from(_: FsError) -> Unknown {
        Unknown
    }
}

/// An inode that the operation has read.
struct Loaded {
    /// `None` if the operation makes it.
    before: Option<Attributes>,
    after: Attributes,
}

/// An operation in progress. It changes nothing of the view.
struct Prediction<'a> {
    known: Known<'a>,
    inodes: Vec<Loaded>,
    /// The inodes that it has found by their names.
    found: Vec<InodeNumber>,
    names: Vec<(InodeNumber, Name, Option<Entry>)>,
}

/// Lets `operation` take effect on the view; returns what programs see of it, and what the cluster must be told.
pub(super) fn predict(known: Known<'_>, operation: &Operation) -> Option<(Outcome, Change)> {
    let mut prediction = Prediction {
        known,
        inodes: Vec::new(),
        found: Vec::new(),
        names: Vec::new(),
    };
    let result = quorumfs_rules::apply(&mut prediction, operation)?.ok()?;
    if !prediction
        .inodes
        .iter()
        .all(|loaded| prediction.may_change(loaded))
    {
        return None;
    }
    let (inode, other) = match result {
        OperationResult::Entry { inode, .. } | OperationResult::Removed { inode, .. } => (inode, None),
        OperationResult::Renamed { inode, other } => (inode, other),
        _ => return None,
    };
    let statement = prediction.statement(operation, inode, other);
    let view = prediction.known.view;
    let mut change = Change {
        operations: [statement, operation.clone()],
        inodes: Vec::new(),
        names: Vec::new(),
        created: None,
    };
    let mut touched = Vec::new();
    for Loaded { before, after } in prediction.inodes {
        match before {
            Some(_) => view.set_attributes(&after),
            None => {
                view.add_new(&after);
                change.created = Some(after.inode);
            }
        }
        change.inodes.push(after.inode);
        touched.push(after);
    }
    for (directory, name, entry) in prediction.names {
        let state = entry.map_or(NameState::Absent, |entry| {
            NameState::Present(entry.inode, entry.kind)
        });
        view.set_name(directory, &name, state);
        change.names.push((directory, name));
    }
    let outcome = Outcome {
        results: vec![result],
        touched,
        index: 0,
    };
    Some((outcome, change))
}

impl Prediction<'_> {
    /// Returns what tells the cluster on what `operation` was decided; `inode` and `other` are those of its result.
    fn statement(&self, operation: &Operation, inode: InodeNumber, other: Option<InodeNumber>) -> Operation {
        let at = self.known.now;
        if let Operation::SetAttributes { changes, .. } = operation
            && (changes.mode.is_some() || changes.uid.or(changes.gid).is_some())
            && (self.known.feature_level)() >= level::PERMISSIONS
            // This mount's own change may come first.
            && !self.known.changing.announced.contains(&inode)
            && let [
                Loaded {
                    before: Some(Attributes { mode, uid, gid, .. }),
                    ..
                },
            ] = self.inodes[..]
        {
            return Operation::HeldBackPermissions {
                at,
                inode,
                mode,
                uid,
                gid,
            };
        }
        Operation::HeldBack { at, inode, other }
    }

    /// Whether the change of an inode can be held back. One that is not this mount's own may lose or change its only name, which lies
    /// in a directory that is: `rm -r` would otherwise need a lease on each file. Only who has it open can tell, by ctime and links.
    fn may_change(&self, Loaded { before, after }: &Loaded) -> bool {
        let Some(before) = before else {
            return true;
        };
        let keeps_the_rest = match before.kind {
            // Others can create in it, so it may not be empty.
            FileKind::Directory => after.links > 0,
            _ => before.links == 1,
        };
        (self.known.is_own)(before.inode) || (self.found.contains(&before.inode) && keeps_the_rest)
    }

    fn load(&mut self, inode: InodeNumber) -> Result<&mut Loaded, Unknown> {
        let at = self.inodes.iter().position(|loaded| loaded.after.inode == inode);
        if at.is_none() {
            let known = &mut self.known;
            let after = known.view.attributes(known.lease, inode).ok_or(Unknown)?;
            if after.kind == FileKind::Directory && known.changing.inodes.contains(&inode) {
                return Err(Unknown);
            }
            let before = Some(after.clone());
            self.inodes.push(Loaded { before, after });
        }
        let at = at.unwrap_or(self.inodes.len() - 1);
        Ok(&mut self.inodes[at])
    }
}

impl Rows for Prediction<'_> {
    type Error = Unknown;

    fn now(&self) -> Timestamp {
        self.known.now
    }

    fn number(&self, target: Target) -> Result<InodeNumber, Unknown> {
        target.number().ok_or(Unknown)
    }

    fn attributes(&mut self, inode: InodeNumber) -> Result<&Attributes, Unknown> {
        Ok(&self.load(inode)?.after)
    }

    fn change(&mut self, inode: InodeNumber) -> Result<&mut Attributes, Unknown> {
        let now = self.known.now;
        let Loaded { before, after } = self.load(inode)?;
        stamp(
            after,
            now,
            before.as_ref().map(|before| before.ctime).unwrap_or_default(),
        );
        Ok(after)
    }

    fn entry(&mut self, directory: InodeNumber, name: &Name) -> Result<Option<Entry>, Unknown> {
        let known = &mut self.known;
        match known.view.name(known.lease, directory, name) {
            _ if !(known.is_own)(directory) => Err(Unknown),
            NameState::Unknown => Err(Unknown),
            NameState::Absent => Ok(None),
            NameState::Present(inode, kind) => {
                self.found.push(inode);
                Ok(Some(Entry { inode, kind }))
            }
        }
    }

    fn set_entry(&mut self, directory: InodeNumber, name: &Name, entry: Option<Entry>) {
        self.names.push((directory, name.clone(), entry));
    }

    fn add_inode(&mut self, new: &NewInode, directory: InodeNumber) -> Result<InodeNumber, Unknown> {
        let (inode, now) = (self.known.number.take().ok_or(Unknown)?, self.known.now);
        let after = new.attributes(inode, Some(self.attributes(directory)?), now);
        self.inodes.push(Loaded { before: None, after });
        Ok(inode)
    }

    fn keep_books(&mut self, books: Books<'_>) -> Result<(), Unknown> {
        match books {
            Books::NewName(name) if !name.is_of_snapshots() => Ok(()),
            // Neither can be refused: there are no write leases where a quota could.
            Books::LastName(..) | Books::CountsIn { .. } => Ok(()),
            _ => Err(Unknown),
        }
    }
}
