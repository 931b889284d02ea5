//! Reverts the contents and attributes of inodes in place.
//!
//! Invariant: a file gets its earlier time only after all its data, so a repeated undo recognizes one that
//! was interrupted.

use quorumfs_api::journal::KeptReason;
use quorumfs_proto::command::{AttributeChanges, Condition, Privileges, SetTime, Target, XattrMode};
use quorumfs_proto::object::ObjectChange;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{AclKind, Attributes, FsError, InodeNumber, Operation, XattrName};

use super::Execution;
use crate::files::access::Xattrs;
use crate::files::copying::{processed, share};
use crate::files::error::CallError;
use crate::snapshots::undo::commands::{Applied, Verdict, apply_all, same_permissions, verdict};
use crate::snapshots::undo::facts::State;
use crate::snapshots::undo::inquiry::state_of;
use crate::snapshots::undo::step::{Action, Parts, Step};

/// A step in progress.
struct Revert<'a> {
    parts: Parts,
    now: &'a State,
    then: &'a State,
    unlocked: Option<Operation>,
    /// The content version that the next command expects.
    version: u64,
    /// The number of bytes that have been copied.
    copied: u64,
    verdict: Verdict,
}

impl Revert<'_> {
    fn inode(&self) -> InodeNumber {
        self.now.attributes.inode
    }

    /// Returns the conditions of a change to the data or its time.
    fn conditions(&self) -> Vec<Operation> {
        let version = Operation::Require(Condition::Version {
            inode: self.inode(),
            content_version: self.version,
        });
        Vec::from_iter(self.unlocked.clone().into_iter().chain([version]))
    }

    fn set(&self, changes: AttributeChanges) -> Operation {
        let inode = Target::Inode(self.inode());
        Operation::SetAttributes { inode, changes }
    }

    fn copying(&self) -> Operation {
        let then = &self.then.attributes;
        share(
            then.inode,
            self.copied..then.size,
            Target::Inode(self.inode()),
            self.copied,
        )
    }

    fn note_copy(&mut self, applied: &Applied) -> Verdict {
        let bytes = processed(applied.last_result());
        self.version = applied
            .outcome
            .attributes_of(self.inode())
            .ok_or(KeptReason::Failed)?
            .content_version;
        self.copied += bytes;
        if bytes == 0 && self.copied < self.then.attributes.size {
            return Err(KeptReason::Failed);
        }
        Ok(())
    }

    /// Returns the operations that follow the data.
    fn finishing(&self, privileges: Option<Privileges>) -> Vec<Operation> {
        let then = &self.then.attributes;
        let mtime = if self.parts.mtime {
            then.mtime
        } else {
            self.now.attributes.mtime
        };
        let mut operations = self.conditions();
        operations.push(self.set(AttributeChanges {
            size: self.parts.contents.then_some(then.size),
            mtime: Some(SetTime::At(mtime)),
            privileges: privileges.filter(|_| self.parts.contents),
            ..AttributeChanges::default()
        }));
        operations.extend(self.parts.contents.then_some(Operation::SetObject {
            inode: Target::Inode(self.inode()),
            change: ObjectChange::Restore { from: then.inode },
        }));
        operations
    }

    /// Returns the operations that revert the permissions, given the changes to the `acls`.
    fn permitting(&self, acls: Vec<Operation>) -> Vec<Operation> {
        let (now, Attributes { mode, uid, gid, .. }) = (&self.now.attributes, &self.then.attributes);
        let mut operations = Vec::from_iter(self.unlocked.clone());
        operations.push(same_permissions(self.now));
        operations.extend(acls);
        operations.push(self.set(AttributeChanges {
            mode: Some(*mode),
            uid: (*uid != now.uid).then_some(*uid),
            gid: (*gid != now.gid).then_some(*gid),
            ..AttributeChanges::default()
        }));
        operations
    }
}

impl Execution<'_> {
    pub(super) async fn revert(&self, steps: &[Step]) -> Result<Vec<Verdict>, CallError> {
        let mut reverts = Vec::new();
        for step in steps {
            reverts.push(self.begin(step).ok_or(CallError::Rejected(FsError::Io))?);
        }
        let mut groups = Vec::new();
        for (number, revert) in reverts.iter_mut().enumerate() {
            match verdict(self.describing(revert).await)? {
                Ok(more) => groups.extend(more.into_iter().map(|group| (number, group))),
                Err(reason) => revert.verdict = Err(reason),
            }
        }
        // The permissions come first, because a write may drop set-ID bits that their condition expects.
        self.apply_for(&mut reverts, groups).await?;
        let drops = !self.powers.is_privileged || self.access.caller.rights.is_restricted();
        let privileges = drops.then_some(Privileges::Drop);
        let failed = self.copy_contents(&mut reverts, privileges).await?;
        let mut groups = Vec::new();
        for (number, revert) in reverts.iter().enumerate() {
            if (revert.parts.contents || revert.parts.mtime) && !failed.contains(&number) {
                groups.push((number, revert.finishing(privileges)));
            }
        }
        self.apply_for(&mut reverts, groups).await?;
        for revert in &reverts {
            self.listed.count(revert.verdict.is_ok().into(), revert.copied);
        }
        Ok(Vec::from_iter(reverts.iter().map(|revert| revert.verdict)))
    }

    fn begin(&self, step: &Step) -> Option<Revert<'_>> {
        let Action::Revert { parts, at } = &step.action else {
            return None;
        };
        let now = &self.facts.live.get(&step.inode)?.state;
        Some(Revert {
            parts: *parts,
            now,
            then: &self.facts.past_of(step.inode).ok()?.state,
            unlocked: at.as_ref().and_then(|at| self.unlocked(at, PathUse::Changes)),
            version: now.attributes.content_version,
            copied: 0,
            verdict: Ok(()),
        })
    }

    /// Applies groups of operations, each for the revert at a position.
    async fn apply_for(
        &self,
        reverts: &mut [Revert<'_>],
        groups: Vec<(usize, Vec<Operation>)>,
    ) -> Result<(), CallError> {
        let (numbers, groups): (Vec<usize>, Vec<Vec<Operation>>) = groups.into_iter().unzip();
        let applied = apply_all(self.access, &self.saved, &groups).await?;
        for (number, applied) in numbers.into_iter().zip(applied) {
            reverts[number].verdict = reverts[number].verdict.and(applied.map(drop));
        }
        Ok(())
    }

    /// Replaces the data of files. Returns the positions of those for which that has failed.
    async fn copy_contents(
        &self,
        reverts: &mut [Revert<'_>],
        privileges: Option<Privileges>,
    ) -> Result<Vec<usize>, CallError> {
        let mut failed = Vec::new();
        let mut left = Vec::from_iter((0..reverts.len()).filter(|number| reverts[*number].parts.contents));
        // A command shares a bounded number of extents.
        while !left.is_empty() {
            let mut groups = Vec::new();
            for number in &left {
                let revert = &reverts[*number];
                let mut operations = revert.conditions();
                if revert.copied == 0 {
                    operations.push(revert.set(AttributeChanges {
                        size: Some(0),
                        privileges,
                        ..AttributeChanges::default()
                    }));
                }
                operations.push(revert.copying());
                groups.push(operations);
            }
            let applied = apply_all(self.access, &self.saved, &groups).await?;
            for (number, applied) in std::mem::take(&mut left).into_iter().zip(applied) {
                let revert = &mut reverts[number];
                match applied.and_then(|applied| revert.note_copy(&applied)) {
                    Ok(()) => left.extend((revert.copied < revert.then.attributes.size).then_some(number)),
                    Err(reason) => {
                        revert.verdict = Err(reason);
                        failed.push(number);
                    }
                }
            }
        }
        Ok(failed)
    }

    /// Returns the groups of operations that revert the permissions and the extended attributes.
    async fn describing(&self, revert: &Revert<'_>) -> Result<Vec<Vec<Operation>>, CallError> {
        let Parts {
            permissions, xattrs, ..
        } = revert.parts;
        let mut groups = Vec::new();
        let mut acls = Vec::new();
        if xattrs || (permissions && revert.now.acls != revert.then.acls) {
            // No condition covers extended attributes, so they are compared as late as possible.
            let attributes = self.access.attributes(revert.inode()).await?;
            let now = self.access.xattrs(&attributes).await?;
            let state = state_of(attributes, &now, self.powers);
            if (xattrs && state.xattrs != revert.now.xattrs) || (permissions && state.acls != revert.now.acls)
            {
                return Err(CallError::Rejected(FsError::Stale));
            }
            let then = self.access.xattrs(&revert.then.attributes).await?;
            for (name, operation) in differences(revert.inode(), &now, &then) {
                if AclKind::of(&name).is_some() {
                    acls.push(operation);
                } else if xattrs && self.powers.reverts_xattr(&name) {
                    groups.push(Vec::from_iter(
                        revert.unlocked.clone().into_iter().chain([operation]),
                    ));
                }
            }
        }
        if permissions {
            groups.insert(0, revert.permitting(acls));
        }
        Ok(groups)
    }
}

/// Returns the operations that turn the extended attributes `now` into `then`.
fn differences(inode: InodeNumber, now: &Xattrs, then: &Xattrs) -> Vec<(XattrName, Operation)> {
    let inode = Target::Inode(inode);
    let mut operations = Vec::new();
    for (name, _) in now
        .iter()
        .filter(|(name, _)| then.iter().all(|(stays, _)| stays != name))
    {
        let name = name.clone();
        operations.push((name.clone(), Operation::RemoveXattr { inode, name }));
    }
    for (name, value) in then.iter().filter(|xattr| !now.contains(xattr)) {
        let set = Operation::SetXattr {
            inode,
            name: name.clone(),
            value: value.clone(),
            mode: XattrMode::Set,
        };
        operations.push((name.clone(), set));
    }
    operations
}
