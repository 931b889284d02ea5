//! Predicts the outcome of an operation by applying the cluster's rules ([`quorumfs_proto::rules`]) to cached metadata, without I/O.
//!
//! A prediction is valid only if no other mount can change its inputs or observe its effects. Errors are never predicted.

use quorumfs_proto::command::{NewInode, RenameMode, SeenState, Target};
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::rules::attributes::stamp;
use quorumfs_proto::rules::{Accounting, Entry, Rows};
use quorumfs_proto::{
    Attributes, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Outcome, Timestamp,
};

use crate::caches::known_names::NameState;
use crate::caches::lease_view::{LeaseNumber, LeaseView};
use crate::metadata::leased::Changing;
use crate::write_back::queue::{Change, Quota};

/// The inputs of a prediction.
pub(super) struct Known<'a> {
    pub(super) view: &'a mut LeaseView,
    pub(super) lease: LeaseNumber,
    /// Returns the quota of an inode, if only this mount can change the inode now.
    pub(super) own: &'a dyn Fn(InodeNumber) -> Option<Quota>,
    pub(super) changing: &'a Changing,
    /// The number for a new inode.
    pub(super) number: Option<InodeNumber>,
    pub(super) now: Timestamp,
    pub(super) tenure: Tenure,
}

/// The outcome cannot be predicted, so the cluster must decide.
struct Unknown;

impl From<FsError> for Unknown {
    fn from(_: FsError) -> Unknown {
        Unknown
    }
}

/// An inode that the operation has read.
struct Loaded {
    /// The attributes before the operation; `None` if the operation creates the inode.
    before: Option<Attributes>,
    after: Attributes,
}

/// An operation that is being evaluated. The view stays unchanged until the operation has succeeded.
struct Prediction<'a> {
    known: Known<'a>,
    inodes: Vec<Loaded>,
    /// The inodes that the operation has looked up by name.
    found: Vec<InodeNumber>,
    names: Vec<(InodeNumber, Name, Option<Entry>)>,
    /// The quota of the directories in which the operation has looked up names.
    quota: Option<Quota>,
}

/// Applies `operation` to the view. Returns the outcome for the application, and the change to queue. Returns `None`, and applies
/// nothing, if the operation would fail or cannot be predicted.
pub(super) fn predict(known: Known<'_>, operation: &Operation) -> Option<(Outcome, Change)> {
    let mut prediction = Prediction {
        known,
        inodes: Vec::new(),
        found: Vec::new(),
        names: Vec::new(),
        quota: None,
    };
    let result = quorumfs_proto::rules::apply(&mut prediction, operation)?.ok()?;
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
    let removed = match operation {
        Operation::Unlink { .. } | Operation::RemoveDirectory { .. } => Some(inode),
        Operation::Rename { mode, .. } if *mode != RenameMode::Exchange => {
            other.filter(|other| *other != inode)
        }
        _ => None,
    };
    let before = prediction
        .inodes
        .iter()
        .filter_map(|loaded| loaded.before.as_ref());
    let is_moved_file = |before: &Attributes| {
        matches!(operation, Operation::Rename { .. }) && before.kind != FileKind::Directory
    };
    let seen = Vec::from_iter(before.filter(|before| Some(before.inode) == removed || is_moved_file(before)));
    let files = seen.iter().filter(|seen| seen.kind != FileKind::Directory);
    let mut change = Change {
        operations: [
            prediction.statement(operation, inode, other, &seen),
            operation.clone(),
        ],
        inodes: Vec::new(),
        names: Vec::new(),
        predicted: Vec::new(),
        named: Vec::new(),
        subject: inode,
        created: None,
        removed,
        versions: Vec::from_iter(files.map(|file| (file.inode, file.content_version))),
    };
    let view = prediction.known.view;

    for Loaded { before, after } in prediction.inodes {
        match before {
            Some(_) => view.set_attributes(&after),
            None => {
                view.add_new(&after);
                change.created = Some((after.inode, prediction.quota.flatten()));
            }
        }
        change.inodes.push(after.inode);
        change.predicted.push(after);
    }
    for (directory, name, entry) in prediction.names {
        let state = entry.map_or(NameState::Absent, |entry| {
            NameState::Present(entry.inode, entry.kind)
        });
        view.set_name(directory, &name, state);
        change.names.push((directory, name));
        change.named.push(entry);
    }

    let outcome = Outcome {
        results: vec![result],
        touched: change.predicted.clone(),
        index: 0,
    };
    Some((outcome, change))
}

impl Prediction<'_> {
    /// Returns the marker that tells the cluster what the prediction assumed. `inode` and `other` come from the predicted result.
    /// `seen` is the prior state of the inodes that must be unchanged if the operation arrives after an eviction.
    fn statement(
        &self,
        operation: &Operation,
        inode: InodeNumber,
        other: Option<InodeNumber>,
        seen: &[&Attributes],
    ) -> Operation {
        let at = self.known.now;
        if !seen.is_empty() {
            let state = |seen: &&Attributes| SeenState {
                inode: seen.inode,
                content_version: seen.content_version,
                links: seen.links,
            };
            return Operation::DeferredRemoval {
                at,
                inode,
                other,
                tenure: self.known.tenure,
                seen: seen.iter().map(state).collect(),
            };
        }
        if let Operation::SetAttributes { changes, .. } = operation
            && (changes.mode.is_some() || changes.uid.or(changes.gid).is_some())
            // A pending direct change by this mount could invalidate the expected values.
            && !self.known.changing.announced.contains(&inode)
            && let [
                Loaded {
                    before: Some(Attributes { mode, uid, gid, .. }),
                    ..
                },
            ] = self.inodes[..]
        {
            return Operation::DeferredPermissions {
                at,
                inode,
                mode,
                uid,
                gid,
            };
        }
        Operation::Deferred { at, inode, other }
    }

    /// Whether the change of an inode can be deferred. An inode that this mount does not own may still lose or change its only name
    /// in a directory that the mount owns; otherwise `rm -r` would need a lease on every file. Only a process that has the file
    /// open can notice the delay, through ctime and the link count.
    fn may_change(&self, Loaded { before, after }: &Loaded) -> bool {
        let Some(before) = before else {
            return true;
        };
        let keeps_the_rest = match before.kind {
            // Other mounts can create entries in the directory, so its removal cannot be predicted.
            FileKind::Directory => after.links > 0,
            _ => before.links == 1,
        };
        (self.found.contains(&before.inode) && keeps_the_rest) || (self.known.own)(before.inode).is_some()
    }

    /// Checks that `inode` is owned by this mount, and counts towards the same quota as the inodes checked before. Only the cluster
    /// knows whether something fits into another quota.
    fn require_own(&mut self, inode: InodeNumber) -> Result<(), Unknown> {
        let quota = (self.known.own)(inode).ok_or(Unknown)?;
        if *self.quota.get_or_insert(quota) == quota {
            Ok(())
        } else {
            Err(Unknown)
        }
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
        self.require_own(directory)?;
        let known = &mut self.known;
        match known.view.name(known.lease, directory, name) {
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

    fn account(&mut self, accounting: Accounting<'_>) -> Result<(), Unknown> {
        match accounting {
            Accounting::NewName(name) if !name.is_of_snapshots() => Ok(()),
            Accounting::CountsIn { inode, .. } if !self.found.contains(&inode) => self.require_own(inode),
            Accounting::LastName(..) | Accounting::CountsIn { .. } => Ok(()),
            _ => Err(Unknown),
        }
    }
}
