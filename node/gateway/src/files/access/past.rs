//! Decides what a request may see of snapshots.
//!
//! The *successor* of an inode in a snapshot is the same inode in the present or, if that is deleted, the
//! entry that now has its name.
//!
//! Invariants: an inode in a snapshot needs its own permissions and those of its successor, and must pass
//! [`super::fate`]. A snapshot shows only what was within the request's reach when it was taken.

use std::collections::{HashMap, HashSet};

use quorumfs_proto::permissions::{LIST, READ, SEARCH};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Query};

use super::fate::Verdict;
use super::{Access, if_present};
use crate::files::error::CallError;
use crate::files::rights::Actor;

/// What a request has learned about snapshots and their inodes.
#[derive(Default)]
pub(super) struct SeenPast {
    /// The permissions that the successor or the fate of each inode denies, if there are any.
    denied: HashMap<InodeNumber, u16>,
    /// The inodes that are hidden, because they have been moved out of the request's reach.
    pub(super) withdrawn: HashSet<InodeNumber>,
    /// For each deleted directory, the one that now has its name.
    replacements: HashMap<InodeNumber, InodeNumber>,
    horizon: KnownHorizon,
}

/// The snapshots on either side of the time before which a token sees none.
#[derive(Clone, Copy, Default)]
struct KnownHorizon {
    newest_hidden: SnapshotId,
    oldest_visible: Option<SnapshotId>,
}

impl SeenPast {
    pub(super) fn denied_by_successor(&self, inode: InodeNumber) -> u16 {
        self.denied.get(&inode).copied().unwrap_or(0)
    }

    /// Returns the directory of the present in which the entries of `directory` have their successors.
    fn in_present(&self, directory: InodeNumber) -> InodeNumber {
        self.replacements
            .get(&directory)
            .copied()
            .unwrap_or(directory.in_present())
    }
}

impl Access {
    /// Like [`Access::admit`], for an entry in `snapshot`. Notes what its successor and its fate deny.
    pub(super) async fn admit_past(
        &self,
        parent: InodeNumber,
        name: &Name,
        found: &Attributes,
        snapshot: SnapshotId,
    ) -> Result<(), CallError> {
        let inode = found.inode;
        if parent.is_list() && !self.may_see(inode, snapshot).await? {
            return Err(CallError::Rejected(FsError::NotFound));
        }
        if self.caller.rights.actor == Actor::Unchecked {
            return Ok(());
        }
        let chain = self.successor_and_ancestors(parent, name, inode).await?;
        let mut denied = 0;
        if let Some((successor, ancestors)) = chain.split_first() {
            denied = self.denied_by(successor, ancestors).await?;
            if successor.kind == FileKind::Directory && successor.inode != inode.in_present() {
                self.seen.lock().past.replacements.insert(inode, successor.inode);
            }
        }
        if !parent.is_list() {
            match self.verdict(parent, found, chain.first()).await? {
                Verdict::Denies(more) => denied |= more,
                // If the name is in use, hiding it would make a restore remove what has it now.
                Verdict::Withdrawn if self.has_namesake(parent, name).await? => denied = LIST,
                Verdict::Withdrawn => {
                    self.seen.lock().past.withdrawn.insert(inode);
                    return Err(CallError::Rejected(FsError::NotFound));
                }
            }
        }
        if denied != 0 {
            self.seen.lock().past.denied.insert(inode, denied);
        }
        Ok(())
    }

    /// Whether `name`, which is in `parent` in a snapshot, exists today.
    async fn has_namesake(&self, parent: InodeNumber, name: &Name) -> Result<bool, CallError> {
        let directory = self.seen.lock().past.in_present(parent);
        Ok(self.known_entry(directory, name).await?.is_some())
    }

    /// Returns the successor of `inode`, the entry `name` of `parent`, if it has one. A directory that has
    /// moved is followed by its new ancestors.
    async fn successor_and_ancestors(
        &self,
        parent: InodeNumber,
        name: &Name,
        inode: InodeNumber,
    ) -> Result<Vec<Attributes>, CallError> {
        if parent.is_list() {
            // The request has just passed this directory.
            return Ok(vec![self.known(inode.in_present()).await?]);
        }
        let directory = self.seen.lock().past.in_present(parent);
        let name = name.clone();
        self.call(|filesystem| async move {
            filesystem
                .snapshots()
                .successor(inode, Some((directory, &name)))
                .await
        })
        .await
    }

    /// Returns the permissions that `successor` and its `ancestors` deny on its earlier versions.
    async fn denied_by(&self, successor: &Attributes, ancestors: &[Attributes]) -> Result<u16, CallError> {
        let is_directory = successor.kind == FileKind::Directory;
        let mut denied = 0;
        if !self.may(successor, READ).await? {
            denied |= if is_directory { READ } else { LIST };
        }
        if is_directory && !self.may(successor, SEARCH).await? {
            denied |= SEARCH;
        }
        for ancestor in ancestors {
            if !self.may(ancestor, SEARCH).await? {
                denied = LIST;
            }
        }
        Ok(denied)
    }

    /// Whether the request may see the version of `directory` in `snapshot`. It must have been within reach
    /// at that time: a directory that is moved brings along its `.snapshots`, which show what it contained at
    /// its old place.
    pub(crate) async fn may_see(
        &self,
        directory: InodeNumber,
        snapshot: SnapshotId,
    ) -> Result<bool, CallError> {
        let rights = &self.caller.rights;
        if !self.is_after_horizon(snapshot).await? {
            return Ok(false);
        }
        if rights.home.is_empty() && !rights.is_restricted() {
            return Ok(true);
        }
        if rights.limited_to.is_some() || rights.reach.is_some() {
            let own = self.own_directories_in(snapshot).await?;
            let was_in_own = self.was_in(&own, directory, snapshot).await?;
            if !was_in_own || rights.top_depth(&rights.home) > rights.home.len() {
                return Ok(was_in_own);
            }
        }
        let home = self.ask(Query::resolve(InodeNumber::ROOT, rights.home.to_vec()));
        self.was_in(&[home.await?.inode].into(), directory, snapshot)
            .await
    }

    /// Whether the request could have reached `directory` from one of `tops` at the time of `snapshot`.
    async fn was_in(
        &self,
        tops: &HashSet<InodeNumber>,
        directory: InodeNumber,
        snapshot: SnapshotId,
    ) -> Result<bool, CallError> {
        let mut inode = directory.in_present();
        loop {
            let is_above = inode != directory.in_present();
            if !is_above && tops.contains(&inode) {
                return Ok(true);
            }
            let Some(version) = if_present(self.known(inode.in_snapshot(snapshot)).await)? else {
                return Ok(false);
            };
            if is_above && !self.may(&version, SEARCH).await? {
                return Ok(false);
            }
            if tops.contains(&inode) {
                return Ok(true);
            }
            let parent = version.parent.in_present();
            // The root is its own parent.
            if parent == inode {
                return Ok(false);
            }
            inode = parent;
        }
    }

    /// Whether `snapshot` is new enough for the request's token.
    pub(crate) async fn is_after_horizon(&self, snapshot: SnapshotId) -> Result<bool, CallError> {
        let Some(time) = self.caller.rights.horizon else {
            return Ok(true);
        };
        let mut known = self.seen.lock().past.horizon;
        if snapshot > known.newest_hidden && known.oldest_visible.is_none() {
            let all = self.ask(Query::snapshots()).await?.snapshots;
            let (hidden, visible) = all.split_at(all.partition_point(|snapshot| snapshot.time < time));
            known = KnownHorizon {
                newest_hidden: hidden.last().map_or(known.newest_hidden, |last| last.id),
                oldest_visible: visible.first().map(|first| first.id),
            };
            self.seen.lock().past.horizon = known;
        }
        Ok(known.oldest_visible.is_some_and(|oldest| snapshot >= oldest))
    }
}
