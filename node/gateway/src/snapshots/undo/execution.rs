//! Carries out the steps of a plan. [`reverts`] has those that change an inode in place.
//!
//! Invariants:
//! - Each command requires the state that the plan has seen, so a concurrent change fails the step.
//! - Once an entry has failed to return for a reason that may pass, nothing is removed.

mod reverts;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use futures::future::join_all;
use quorumfs_api::journal::KeptReason;
use quorumfs_proto::command::{Condition, IfExists, OpenBySender, RenameMode, SeenInode, Target};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Operation};

use super::commands::{Verdict, apply_all, same_permissions, verdict};
use super::facts::Facts;
use super::history::History;
use super::record::Slot;
use super::step::{Action, Displaced, Source, Step};
use crate::files::access::Access;
use crate::files::conditional::unlocked;
use crate::files::copying::{CopyProgress, OPERATIONS_MAX};
use crate::files::error::CallError;
use crate::files::pairs::Pair;
use crate::snapshots::restore::{Powers, Returns, UnnamedCopy};

/// The number of operations with which a file is copied.
const COPY_OPERATIONS: usize = 3;

/// One undo at work.
pub(super) struct Execution<'a> {
    access: &'a Access,
    powers: Powers,
    listed: &'a Arc<CopyProgress>,
    history: &'a History,
    facts: &'a Facts,
    /// The before-restore snapshot, in whose name the commands are sent.
    saved: Returns,
    sources: BTreeMap<SnapshotId, Returns>,
    /// The numbers of the inodes that this undo has brought back.
    copies: HashMap<InodeNumber, InodeNumber>,
    /// The inodes whose remaining names must stay, because a step has failed.
    spared: HashSet<InodeNumber>,
    may_remove: bool,
}

/// The steps that can share commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Revert,
    Place,
    Remove,
    /// Later steps depend on its result, or on the permissions for a name that it makes.
    Single,
}

impl<'a> Execution<'a> {
    pub(super) async fn new(
        access: &'a Access,
        powers: Powers,
        listed: &'a Arc<CopyProgress>,
        history: &'a History,
        facts: &'a Facts,
        saved: SnapshotId,
    ) -> Result<Execution<'a>, CallError> {
        Ok(Execution {
            access,
            powers,
            listed,
            history,
            facts,
            saved: Returns::of(access, saved, listed, powers).await?,
            sources: BTreeMap::new(),
            copies: HashMap::new(),
            spared: HashSet::new(),
            may_remove: true,
        })
    }

    /// Returns a verdict for each step.
    pub(super) async fn run(mut self, steps: &[Step]) -> Result<Vec<Verdict>, CallError> {
        let sources = BTreeSet::from_iter(steps.iter().filter_map(|step| self.source_of(step)));
        for id in sources {
            let returns = Returns::of(self.access, id, self.listed, self.powers).await?;
            self.sources.insert(id, returns);
        }
        if Returns::may_overdraw_quotas(self.access, &self.usage(steps)).await? {
            self.saved.overdraw_quotas();
            self.sources.values_mut().for_each(Returns::overdraw_quotas);
        }
        let keeping = Vec::from_iter(
            self.sources
                .values()
                .chain([&self.saved])
                .map(Returns::keep_source),
        );
        tokio::select! {
            verdicts = self.perform(steps) => verdicts,
            _ = join_all(keeping) => Err(CallError::Rejected(FsError::Io)),
        }
    }

    async fn perform(&mut self, steps: &[Step]) -> Result<Vec<Verdict>, CallError> {
        let mut verdicts = Vec::new();
        while let Some(first) = steps.get(verdicts.len()) {
            let left = &steps[verdicts.len()..];
            let class = self.class_of(first);
            let batch = &left[..self.batch_length(left, class)];
            let done = match class {
                Class::Revert => self.revert(batch).await?,
                Class::Remove => self.remove(batch).await?,
                Class::Single if self.is_made_in_place(first) => vec![self.make(first).await?],
                Class::Place | Class::Single => self.place(batch).await?,
            };
            for (step, verdict) in batch.iter().zip(&done) {
                if let (Action::Place { displaced, .. }, Err(reason)) = (&step.action, verdict) {
                    self.spared.insert(step.inode);
                    self.spared
                        .extend(displaced.as_ref().map(|displaced| displaced.inode));
                    self.may_remove &= *reason != KeptReason::Failed;
                }
            }
            verdicts.extend(done);
        }
        for (original, life) in &self.history.lives {
            let copy = self.history.present(*original);
            if copy != *original {
                self.saved.note_earlier(*original, copy, life.kind);
            }
        }
        for returns in self.sources.values_mut() {
            returns.finish().await?;
        }
        self.saved.finish().await?;
        Ok(verdicts)
    }

    fn batch_length(&self, steps: &[Step], class: Class) -> usize {
        let some = steps
            .iter()
            .take(self.access.operations_max(OPERATIONS_MAX) / COPY_OPERATIONS);
        some.take_while(|step| class != Class::Single && self.class_of(step) == class)
            .count()
            .max(1)
    }

    fn class_of(&self, step: &Step) -> Class {
        match &step.action {
            Action::Revert { .. } => Class::Revert,
            Action::Remove { .. } => Class::Remove,
            Action::Place {
                displaced: Some(Displaced { aside: Some(_), .. }),
                ..
            } => Class::Single,
            Action::Place { .. } if self.is_made_in_place(step) => Class::Single,
            Action::Place { .. } => Class::Place,
        }
    }

    fn is_made_in_place(&self, step: &Step) -> bool {
        self.copied(step).is_some_and(|then| then.kind != FileKind::File)
    }

    fn then(&self, inode: InodeNumber) -> Option<&'a Attributes> {
        Some(&self.facts.past_of(inode).ok()?.state.attributes)
    }

    /// Returns the version that `step` brings back.
    fn copied(&self, step: &Step) -> Option<&'a Attributes> {
        self.then(step.inode).filter(|_| {
            matches!(
                step.action,
                Action::Place {
                    source: Source::Copy,
                    ..
                }
            )
        })
    }

    fn source_of(&self, step: &Step) -> Option<SnapshotId> {
        self.then(step.inode)?.inode.snapshot()
    }

    /// Returns the present number of the inode `original`.
    fn number(&self, original: InodeNumber) -> InodeNumber {
        self.copies
            .get(&original)
            .copied()
            .unwrap_or_else(|| self.history.present(original))
    }

    fn target(&self, original: InodeNumber) -> Target {
        Target::Inode(self.number(original))
    }

    /// Returns what `steps` add and remove, for [`Returns::may_overdraw_quotas`].
    fn usage(&self, steps: &[Step]) -> Vec<(InodeNumber, Attributes)> {
        let now = |inode: InodeNumber| Some(&self.facts.live.get(&inode)?.state.attributes);
        // A directory that returns has the quotas of its nearest living ancestor.
        let mut living: HashMap<InodeNumber, InodeNumber> = HashMap::new();
        let mut changes = Vec::new();
        for step in steps {
            let (slot, added, removed) = match &step.action {
                Action::Revert { parts, at: Some(at) } if parts.contents => {
                    (at, self.then(step.inode), now(step.inode))
                }
                Action::Revert { .. } => continue,
                Action::Place { to, displaced, .. } => {
                    let replaced = displaced.as_ref().filter(|displaced| displaced.aside.is_none());
                    (
                        to,
                        self.copied(step),
                        replaced.and_then(|replaced| now(replaced.inode)),
                    )
                }
                Action::Remove { at, .. } => (at, None, now(step.inode)),
            };
            let parent = living
                .get(&slot.directory)
                .copied()
                .unwrap_or(self.number(slot.directory));
            living.extend(self.copied(step).map(|_| (step.inode, parent)));
            changes.extend(
                added
                    .into_iter()
                    .chain(removed)
                    .map(|entry| (parent, entry.clone())),
            );
        }
        changes.sort_by_key(|(parent, _)| *parent);
        changes
    }

    /// Returns the condition that no WebDAV client has locked `slot` since the plan was made.
    fn unlocked(&self, slot: &Slot, change: PathUse) -> Option<Operation> {
        let path = self
            .facts
            .path_of(slot)
            .filter(|_| !self.powers.is_administrator)?;
        Some(unlocked(path, change))
    }

    /// Returns the conditions for taking the name `at` from `inode`.
    fn holding(&self, inode: InodeNumber, at: &Slot, content_version: Option<u64>) -> Vec<Operation> {
        let entry = Operation::Require(Condition::Entry {
            parent: self.target(at.directory),
            name: at.name.clone(),
            seen: Some(SeenInode {
                inode: self.number(inode),
                content_version,
            }),
        });
        Vec::from_iter(self.unlocked(at, PathUse::Replaces).into_iter().chain([entry]))
    }

    fn moving(&self, inode: InodeNumber, at: &Slot, directory: InodeNumber, name: &Name) -> Vec<Operation> {
        let mut operations = self.holding(inode, at, None);
        operations.push(Operation::Rename {
            from_parent: self.target(at.directory),
            from_name: at.name.clone(),
            to_parent: self.target(directory),
            to_name: name.clone(),
            mode: RenameMode::NoReplace,
            held: OpenBySender::Yes,
        });
        operations
    }

    /// Returns the operations that remove a name. An inode that `is_created` by the actor must be unchanged.
    fn removing(&self, inode: InodeNumber, at: &Slot, is_created: bool) -> Vec<Operation> {
        let state = self.facts.live.get(&inode).map(|live| &live.state);
        let is_directory = state.is_some_and(|state| state.attributes.kind == FileKind::Directory);
        let seen = state.filter(|_| is_created);
        let version = seen
            .filter(|_| !is_directory)
            .map(|state| state.attributes.content_version);
        let mut operations = self.holding(inode, at, version);
        operations.extend(seen.map(same_permissions));
        let (parent, name, held) = (self.target(at.directory), at.name.clone(), OpenBySender::Yes);
        operations.push(match is_directory {
            true => Operation::RemoveDirectory { parent, name },
            false => Operation::Unlink { parent, name, held },
        });
        operations
    }

    /// Returns the operations that free the name `to`.
    fn vacating(&self, to: &Slot, displaced: Option<&Displaced>) -> Vec<Operation> {
        match displaced {
            None => Vec::from_iter(self.unlocked(to, PathUse::Adds)),
            Some(Displaced {
                inode,
                aside: Some(name),
            }) => self.moving(*inode, to, to.directory, name),
            Some(Displaced { inode, aside: None }) => self.removing(*inode, to, true),
        }
    }

    /// Brings back a directory, a symbolic link or a special file.
    async fn make(&mut self, step: &Step) -> Result<Verdict, CallError> {
        let (Action::Place { to, displaced, .. }, Some(then)) = (&step.action, self.copied(step)) else {
            return Ok(Err(KeptReason::Failed));
        };
        let vacating = self.vacating(to, displaced.as_ref());
        if !vacating.is_empty()
            && let Err(reason) = verdict(self.saved.apply(vacating).await)?
        {
            return Ok(Err(reason));
        }
        let parent = self.number(to.directory);
        let Some(source) = then.inode.snapshot().and_then(|id| self.sources.get_mut(&id)) else {
            return Ok(Err(KeptReason::Failed));
        };
        let made = verdict(source.entry(parent, to.name.clone(), then.clone()).await)?;
        self.copies
            .extend(made.ok().flatten().map(|copy| (step.inode, copy)));
        Ok(made.map(drop))
    }

    /// Builds the regular files that `steps` bring back.
    async fn build(&self, steps: &[Step]) -> Result<HashMap<InodeNumber, Verdict<UnnamedCopy>>, CallError> {
        let mut built = HashMap::new();
        for (id, source) in &self.sources {
            let (mut inodes, mut files) = (Vec::new(), Vec::new());
            for step in steps {
                if let (Action::Place { to, displaced, .. }, Some(then)) = (&step.action, self.copied(step))
                    && then.inode.snapshot() == Some(*id)
                {
                    let replaces = displaced
                        .as_ref()
                        .is_some_and(|displaced| displaced.aside.is_none());
                    let pair = Pair {
                        name: to.name.clone(),
                        wanted: Some(then.clone()),
                        other: self
                            .facts
                            .occupants
                            .get(to)
                            .filter(|_| replaces)
                            .map(|(_, now)| now.clone()),
                    };
                    inodes.push(step.inode);
                    files.push((self.number(to.directory), pair));
                }
            }
            if let Ok(copies) = verdict(source.files(&files).await)? {
                built.extend(inodes.into_iter().zip(copies.into_iter().map(Ok)));
                continue;
            }
            for (inode, file) in inodes.into_iter().zip(files.chunks(1)) {
                let copies = verdict(source.files(file).await)?;
                built.insert(
                    inode,
                    copies.and_then(|mut copies| copies.pop().ok_or(KeptReason::Failed)),
                );
            }
        }
        Ok(built)
    }

    async fn place(&mut self, steps: &[Step]) -> Result<Vec<Verdict>, CallError> {
        let mut built = self.build(steps).await?;
        for (inode, copy) in &built {
            self.copies
                .extend(copy.as_ref().ok().map(|copy| (*inode, copy.file.inode)));
        }
        let groups = Vec::from_iter(
            steps
                .iter()
                .map(|step| self.placing(step, built.get(&step.inode))),
        );
        let verdicts = self.apply(groups).await?;
        for (step, verdict) in steps.iter().zip(&verdicts) {
            if verdict.is_ok()
                && let Some(Ok(copy)) = built.remove(&step.inode)
            {
                copy.file.named();
                self.listed
                    .count(0, self.then(step.inode).map_or(0, |then| then.size));
            }
        }
        for inode in built.keys() {
            self.copies.remove(inode);
        }
        Ok(verdicts)
    }

    fn placing(&self, step: &Step, copy: Option<&Verdict<UnnamedCopy>>) -> Verdict<Vec<Operation>> {
        let Action::Place {
            source,
            to,
            displaced,
        } = &step.action
        else {
            return Err(KeptReason::Failed);
        };
        let mut operations = self.vacating(to, displaced.as_ref());
        if let Source::Move { at, .. } = source {
            operations.extend(self.moving(step.inode, at, to.directory, &to.name));
            return Ok(operations);
        }
        if let Some(copy) = copy {
            operations.extend(copy.as_ref().map_err(|reason| *reason)?.record.clone());
        }
        operations.push(Operation::Link {
            inode: self.target(step.inode),
            parent: self.target(to.directory),
            name: to.name.clone(),
            existing: IfExists::Refuse,
        });
        Ok(operations)
    }

    async fn remove(&self, steps: &[Step]) -> Result<Vec<Verdict>, CallError> {
        let groups = Vec::from_iter(steps.iter().map(|step| match &step.action {
            Action::Remove { at, is_created } if self.may_remove && !self.spared.contains(&step.inode) => {
                Ok(self.removing(step.inode, at, *is_created))
            }
            _ => Err(KeptReason::Failed),
        }));
        self.apply(groups).await
    }

    /// Applies the operations of each step that has not failed yet.
    async fn apply(&self, mut groups: Vec<Verdict<Vec<Operation>>>) -> Result<Vec<Verdict>, CallError> {
        let sent = Vec::from_iter(groups.iter_mut().flatten().map(std::mem::take));
        let mut applied = apply_all(self.access, &self.saved, &sent).await?.into_iter();
        let verdicts =
            Vec::from_iter(groups.into_iter().map(|group| {
                group.and_then(|_| applied.next().unwrap_or(Err(KeptReason::Failed)).map(drop))
            }));
        self.listed.count(verdicts.iter().flatten().count() as u64, 0);
        Ok(verdicts)
    }
}
