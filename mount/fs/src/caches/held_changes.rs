//! Changes of names that took effect on this mount, and that the cluster does not know yet (`durability=fsync`).
//!
//! A change is held back if nobody else can tell: this session has write leases on the directories, and knows what it changes.
//! It is applied to what is kept under the leases ([`LeaseView`]), so programs see it at once, and its operations are committed
//! later, in the order in which the changes were made.
//!
//! Pure. Invariants:
//! - What the view keeps of an inode is the state of the cluster with all changes that are held back.
//! - An answer of the cluster may lack them. So the effects that an inode still has to get are remembered, and applied to it
//!   ([`HeldChanges::complete`]).

use std::collections::{HashMap, HashSet, VecDeque};

use quorumfs_client::HeldChange;
use quorumfs_proto::command::{AttributeChanges, IfExists, NewKind, RenameMode, Target};
use quorumfs_proto::limits::LINKS_MAX;
use quorumfs_proto::query::Answer;
use quorumfs_proto::{
    Attributes, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Outcome, Query, Timestamp,
};

use super::attribute_changes::{MODE_BITS, change, is_plain};
use super::known_names::NameState;
use super::lease_view::{LeaseNumber, LeaseView};

/// What a change does to an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Effect {
    /// The directory gets entries, or loses them.
    Entries { count: i64, directories: i32 },
    /// The file gets names, or loses them.
    Links(i32),
    /// The directory loses its name.
    Removed,
    /// Its name or its directory changes.
    Moved,
    /// Attributes are set.
    Attributes(AttributeChanges),
}

impl Effect {
    fn apply(&self, at: Timestamp, attributes: &mut Attributes) {
        match self {
            Effect::Entries { count, directories } => {
                attributes.size = attributes.size.saturating_add_signed(*count);
                attributes.links = attributes.links.saturating_add_signed(*directories);
                attributes.mtime = at;
                attributes.content_version += 1;
            }
            Effect::Links(count) => attributes.links = attributes.links.saturating_add_signed(*count),
            Effect::Removed => attributes.links = 0,
            Effect::Moved => {}
            Effect::Attributes(changes) => change(attributes, changes, at),
        }
        attributes.ctime = attributes.ctime.max(at);
    }
}

/// A change that the cluster does not know.
#[derive(Debug)]
struct Change {
    at: Timestamp,
    effects: Vec<(InodeNumber, Effect)>,
    names: Vec<(InodeNumber, Name)>,
    created: Option<InodeNumber>,
}

/// A change that is possible, with what is known of its inodes.
struct Plan {
    result: OperationResult,
    /// The inode that is created, or to which the (first) name refers.
    inode: InodeNumber,
    /// The inode to which the new name of a rename refers.
    other: Option<InodeNumber>,
    /// One for each inode.
    effects: Vec<(InodeNumber, Effect)>,
    names: Vec<(InodeNumber, Name, NameState)>,
    created: Option<Attributes>,
}

/// What is known under the leases of the session.
pub struct Known<'a> {
    /// What is kept.
    pub view: &'a mut LeaseView,
    /// The lease under which it is valid.
    pub lease: LeaseNumber,
    /// Whether the session has a write lease on a directory.
    pub writes: &'a dyn Fn(InodeNumber) -> bool,
    /// The time of the cluster.
    pub now: Timestamp,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub struct HeldChanges {
    /// Oldest first.
    changes: VecDeque<Change>,
    /// For each inode, the number of changes that have an effect on it.
    inodes: HashMap<InodeNumber, u32>,
    /// For each name, the number of changes of it.
    names: HashMap<(InodeNumber, Name), u32>,
    created: HashSet<InodeNumber>,
    last_at: Timestamp,
    /// [`LeaseView::clears`] when the oldest change was made: after another one the view may lack changes.
    clears: u64,
}

impl HeldChanges {
    /// Whether nothing is held back.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Whether the creation of `inode` is held back.
    pub fn creates(&self, inode: InodeNumber) -> bool {
        self.created.contains(&inode)
    }

    /// Lets `operation` take effect here; `None` if others could tell, or if too little is known. A creation uses `unnamed`.
    pub fn hold_back(
        &mut self,
        known: &mut Known<'_>,
        operation: &Operation,
        unnamed: Option<InodeNumber>,
    ) -> Option<HeldChange> {
        let at = known.now.max(self.last_at.plus_nanoseconds(1));
        if !self.changes.is_empty() && self.clears != known.view.clears() {
            return None;
        }
        let plan = self.plan(known, operation, unnamed, at)?;
        let mut touched: Vec<Attributes> = Vec::with_capacity(plan.effects.len() + 1);
        for (inode, effect) in &plan.effects {
            let mut attributes = known.view.attributes(known.lease, *inode)?;
            effect.apply(at, &mut attributes);
            touched.push(attributes);
        }
        // Nothing fails from here on.
        self.last_at = at;
        touched
            .iter()
            .for_each(|attributes| known.view.set_attributes(attributes));
        for (directory, name, state) in &plan.names {
            known.view.set_name(*directory, name, *state);
        }
        if let Some(created) = &plan.created {
            known.view.add_new(created);
            touched.push(created.clone());
        }
        self.clears = known.view.clears();
        let change = Change {
            at,
            effects: plan.effects,
            names: plan
                .names
                .into_iter()
                .map(|(directory, name, _)| (directory, name))
                .collect(),
            created: plan.created.map(|created| created.inode),
        };
        for (inode, _) in &change.effects {
            *self.inodes.entry(*inode).or_default() += 1;
        }
        for name in &change.names {
            *self.names.entry(name.clone()).or_default() += 1;
        }
        self.created.extend(change.created);
        self.changes.push_back(change);
        let (inode, other) = (plan.inode, plan.other);
        Some(HeldChange {
            outcome: Outcome {
                results: vec![plan.result],
                touched,
                index: 0,
            },
            operations: [Operation::HeldBack { at, inode, other }, operation.clone()],
        })
    }

    /// Forgets the `count` oldest changes: they are decided.
    pub fn decided(&mut self, count: usize) {
        for change in self.changes.drain(..count.min(self.changes.len())) {
            for (inode, _) in change.effects {
                subtract(&mut self.inodes, inode);
            }
            for name in change.names {
                subtract(&mut self.names, name);
            }
            if let Some(created) = change.created {
                self.created.remove(&created);
            }
        }
    }

    /// Applies the changes that the cluster did not know when it answered with `attributes`.
    pub fn complete(&self, attributes: &mut Attributes) {
        let number = attributes.inode;
        if !self.inodes.contains_key(&number) {
            return;
        }
        for change in &self.changes {
            let effects = change.effects.iter();
            for (_, effect) in effects.filter(|(inode, _)| *inode == number) {
                effect.apply(change.at, attributes);
            }
        }
    }

    /// Whether an answer of the cluster to `query` may lack changes.
    pub fn concern(&self, view: &LeaseView, query: &Query) -> bool {
        if self.changes.is_empty() {
            return false;
        }
        let has = |inode: &InodeNumber| self.inodes.contains_key(inode) || self.created.contains(inode);
        self.clears != view.clears()
            || match query {
                Query::Lookup { parent, name } => {
                    self.created.contains(parent)
                        || self.names.contains_key(&(*parent, name.clone()))
                        || view.inode_of(*parent, name).is_some_and(|inode| has(&inode))
                }
                Query::Attributes { inode }
                | Query::ReadDirectory { inode, .. }
                | Query::ReadLink { inode }
                | Query::GetXattr { inode, .. }
                | Query::ListXattrs { inode }
                | Query::Extents { inode, .. }
                | Query::Locks { inode } => has(inode),
                Query::Resolve { .. }
                | Query::Space
                | Query::Quotas { .. }
                | Query::PathLocks { .. }
                | Query::Past(_) => true,
            }
    }

    /// Whether an answer of the cluster lacks changes because it shows an inode by a name that was not known here, which
    /// [`HeldChanges::concern`] cannot tell from the query.
    pub fn are_lacking_in(&self, answer: &Result<Answer, FsError>) -> bool {
        let is_changed = |inode: &InodeNumber| self.inodes.contains_key(inode);
        match answer {
            _ if self.changes.is_empty() => false,
            Ok(Answer::Attributes(found)) => is_changed(&found.inode),
            Ok(Answer::Entries(page)) => {
                let mut detailed = page.entries.iter().filter(|entry| entry.attributes.is_some());
                detailed.any(|entry| is_changed(&entry.inode))
            }
            _ => false,
        }
    }

    /// Returns the inodes on which the session needs write leases so that nobody misses a change. What only this session knows
    /// is not among them.
    pub fn places(&self) -> HashSet<InodeNumber> {
        let mut places = HashSet::new();
        for change in &self.changes {
            match change.names.is_empty() {
                true => places.extend(change.effects.iter().map(|(inode, _)| *inode)),
                false => places.extend(change.names.iter().map(|(directory, _)| *directory)),
            }
        }
        places.retain(|inode| !self.created.contains(inode));
        places
    }

    /// Returns how `operation` takes effect, if it can be held back.
    fn plan(
        &self,
        known: &mut Known<'_>,
        operation: &Operation,
        unnamed: Option<InodeNumber>,
        at: Timestamp,
    ) -> Option<Plan> {
        if operation.names().any(|(_, name)| name.is_of_snapshots()) {
            return None;
        }
        let entries = |count, directories| Effect::Entries { count, directories };
        match operation {
            Operation::Create {
                parent,
                name,
                inode,
                existing: IfExists::Refuse,
            } if inode.mode & !MODE_BITS == 0 => {
                let directory = self.free_name(known, parent, name)?;
                let created = inode.attributes(unnamed?, Some(&directory), at);
                let (number, kind) = (created.inode, created.kind);
                Some(Plan {
                    result: OperationResult::Entry {
                        inode: number,
                        created: true,
                    },
                    inode: number,
                    other: None,
                    effects: vec![(
                        directory.inode,
                        entries(1, i32::from(inode.kind == NewKind::Directory)),
                    )],
                    names: vec![(directory.inode, name.clone(), NameState::Present(number, kind))],
                    created: Some(created),
                })
            }
            Operation::Link {
                inode: Target::Inode(inode),
                parent,
                name,
                existing: IfExists::Refuse,
            } => {
                let directory = self.free_name(known, parent, name)?;
                let file = known.view.attributes(known.lease, *inode)?;
                // Others may know another file by its first name, and how many it has.
                let can_link = self.created.contains(inode)
                    && file.kind != FileKind::Directory
                    && (1..LINKS_MAX).contains(&file.links);
                can_link.then(|| Plan {
                    result: OperationResult::Entry {
                        inode: *inode,
                        created: false,
                    },
                    inode: *inode,
                    other: None,
                    effects: vec![(directory.inode, entries(1, 0)), (*inode, Effect::Links(1))],
                    names: vec![(
                        directory.inode,
                        name.clone(),
                        NameState::Present(*inode, file.kind),
                    )],
                    created: None,
                })
            }
            Operation::Unlink { parent, name, .. } => {
                let (directory, inode, kind) = self.used_name(known, parent, name)?;
                let file = self.file_without_other_names(known, inode)?;
                (kind != FileKind::Directory).then(|| Plan {
                    result: OperationResult::Removed {
                        inode,
                        last: file.links == 1,
                    },
                    inode,
                    other: None,
                    effects: vec![(directory, entries(-1, 0)), (inode, Effect::Links(-1))],
                    names: vec![(directory, name.clone(), NameState::Absent)],
                    created: None,
                })
            }
            Operation::RemoveDirectory { parent, name } => {
                let (directory, inode, _) = self.used_name(known, parent, name)?;
                // Nobody else can create anything in it.
                let removed = self.directory(known, &Target::Inode(inode))?;
                (removed.size == 0).then(|| Plan {
                    result: OperationResult::Removed { inode, last: true },
                    inode,
                    other: None,
                    effects: vec![(directory, entries(-1, -1)), (inode, Effect::Removed)],
                    names: vec![(directory, name.clone(), NameState::Absent)],
                    created: None,
                })
            }
            Operation::Rename { .. } => self.plan_rename(known, operation),
            Operation::SetAttributes {
                inode: Target::Inode(inode),
                changes,
            } if is_plain(changes) => {
                // Others may have any other file open, and ask for its attributes.
                let is_alone = self.created.contains(inode) || (known.writes)(*inode);
                let known_here = known.view.attributes(known.lease, *inode).is_some();
                (is_alone && known_here).then(|| Plan {
                    result: OperationResult::Entry {
                        inode: *inode,
                        created: false,
                    },
                    inode: *inode,
                    other: None,
                    effects: vec![(*inode, Effect::Attributes(changes.clone()))],
                    names: Vec::new(),
                    created: None,
                })
            }
            _ => None,
        }
    }

    fn plan_rename(&self, known: &mut Known<'_>, operation: &Operation) -> Option<Plan> {
        let Operation::Rename {
            from_parent,
            from_name,
            to_parent,
            to_name,
            mode,
            ..
        } = operation
        else {
            return None;
        };
        let (from, inode, kind) = self.used_name(known, from_parent, from_name)?;
        let to = self.directory(known, to_parent)?.inode;
        let is_directory = kind == FileKind::Directory;
        // Whether a directory would move into itself is for the cluster to find out.
        if matches!(mode, RenameMode::Exchange | RenameMode::Whiteout) || (is_directory && from != to) {
            return None;
        }
        let other = match known.view.name(known.lease, to, to_name) {
            NameState::Absent => None,
            NameState::Present(other, other_kind)
                if *mode == RenameMode::Replace
                    && other != inode
                    && !is_directory
                    && other_kind != FileKind::Directory =>
            {
                Some(other)
            }
            _ => return None,
        };
        known.view.attributes(known.lease, inode)?;
        let added = i64::from(other.is_none());
        let entries = |count| Effect::Entries {
            count,
            directories: 0,
        };
        let mut effects = match from == to {
            true => vec![(from, entries(added - 1))],
            false => vec![(from, entries(-1)), (to, entries(added))],
        };
        effects.push((inode, Effect::Moved));
        if let Some(other) = other {
            self.file_without_other_names(known, other)?;
            effects.push((other, Effect::Links(-1)));
        }
        Some(Plan {
            result: OperationResult::Renamed { inode, other },
            inode,
            other,
            effects,
            names: vec![
                (from, from_name.clone(), NameState::Absent),
                (to, to_name.clone(), NameState::Present(inode, kind)),
            ],
            created: None,
        })
    }

    /// Returns the attributes of a file that loses a name, unless others may know it by another one, and how many it has.
    fn file_without_other_names(&self, known: &mut Known<'_>, inode: InodeNumber) -> Option<Attributes> {
        let file = known.view.attributes(known.lease, inode)?;
        (file.links == 1 || (file.links > 0 && self.created.contains(&inode))).then_some(file)
    }

    /// Returns the attributes of a directory that only this session can change now.
    fn directory(&self, known: &mut Known<'_>, target: &Target) -> Option<Attributes> {
        let inode = target.number()?;
        let is_alone = self.created.contains(&inode) || (known.writes)(inode);
        let directory = known.view.attributes(known.lease, inode).filter(|_| is_alone)?;
        (directory.kind == FileKind::Directory && directory.links > 0).then_some(directory)
    }

    /// Returns the attributes of a directory in which `name` does not exist.
    fn free_name(&self, known: &mut Known<'_>, parent: &Target, name: &Name) -> Option<Attributes> {
        let directory = self.directory(known, parent)?;
        let state = known.view.name(known.lease, directory.inode, name);
        (state == NameState::Absent).then_some(directory)
    }

    /// Returns the directory, and the inode to which `name` refers in it.
    fn used_name(
        &self,
        known: &mut Known<'_>,
        parent: &Target,
        name: &Name,
    ) -> Option<(InodeNumber, InodeNumber, FileKind)> {
        let directory = self.directory(known, parent)?.inode;
        match known.view.name(known.lease, directory, name) {
            NameState::Present(inode, kind) => Some((directory, inode, kind)),
            NameState::Absent | NameState::Unknown => None,
        }
    }
}

/// Counts one change less.
fn subtract<K: std::hash::Hash + Eq>(counts: &mut HashMap<K, u32>, key: K) {
    if let Some(count) = counts.get_mut(&key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(&key);
        }
    }
}
