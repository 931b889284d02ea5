//! Decides what the [fate](quorumfs_proto::fate) of an inode leaves a request of its earlier versions.
//!
//! Invariant: whoever could not have read a file at its newest place, with its newest permissions, reads no
//! earlier version of it. The newest owner is exempt.

use quorumfs_proto::fate::{Fate, Guard, Whereabouts};
use quorumfs_proto::permissions::{LIST, READ, SEARCH};
use quorumfs_proto::snapshot::DeletedEntries;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name};

use super::Access;
use crate::files::error::CallError;
use crate::files::rights::{Actor, Rights};

/// What a fate means for a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The request lacks these permissions, which may be none.
    Denies(u16),
    /// The inode has moved to a place that the request cannot enter. Not even its name is shown.
    Withdrawn,
}

impl Access {
    /// Judges `then`, an entry of `parent` in a snapshot, which has this `successor`.
    pub(super) async fn verdict(
        &self,
        parent: InodeNumber,
        then: &Attributes,
        successor: Option<&Attributes>,
    ) -> Result<Verdict, CallError> {
        let (then, successor) = (then.clone(), successor.cloned());
        let fate = self.call(|filesystem| async move {
            let snapshots = filesystem.snapshots();
            snapshots.fate(&then, Some(parent), successor.as_ref()).await
        });
        let fate = fate.await?;
        Ok(fate.map_or(Verdict::Denies(0), |fate| judge(&self.caller.rights, &fate)))
    }

    /// Returns the permissions with which `then`, an inode in a snapshot, was deleted.
    pub(crate) async fn last_guard(&self, then: &Attributes) -> Result<Option<Guard>, CallError> {
        let then = then.clone();
        let fate =
            self.call(|filesystem| async move { filesystem.snapshots().fate(&then, None, None).await });
        Ok(fate.await?.map(|fate| fate.guard))
    }

    /// Whether [`Access::admit`] has hidden `inode` because of [`Verdict::Withdrawn`].
    pub(super) fn is_withdrawn(&self, inode: InodeNumber) -> bool {
        self.seen.lock().past.withdrawn.contains(&inode)
    }

    /// Removes the withdrawn entries from those that are gone from `directory`.
    pub(super) async fn drop_withdrawn(
        &self,
        directory: InodeNumber,
        deleted: &mut DeletedEntries,
    ) -> Result<(), CallError> {
        if self.caller.rights.actor == Actor::Unchecked {
            return Ok(());
        }
        for entry in std::mem::take(&mut deleted.entries) {
            let parent = directory.in_snapshot(entry.snapshot.id);
            match self.verdict(parent, &entry.found, None).await {
                Ok(Verdict::Denies(_)) => deleted.entries.push(entry),
                Ok(Verdict::Withdrawn) | Err(CallError::Rejected(FsError::Stale)) => deleted.total -= 1,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn judge(rights: &Rights, fate: &Fate) -> Verdict {
    if fate.is_owned_by(rights.user().map(|user| user.uid)) {
        return Verdict::Denies(0);
    }
    let may = |guard: &Guard, wanted| {
        let acl = guard.decoded_acl();
        rights.actor.may(&guard.attributes, acl.as_ref(), wanted)
    };
    match &fate.whereabouts {
        Whereabouts::Unmoved => {}
        Whereabouts::Lost => return Verdict::Denies(LIST),
        Whereabouts::Moved { directories, path } => {
            let Some(granted) = path.as_deref().map_or(Some(0), |path| granted_on(rights, path)) else {
                return Verdict::Withdrawn;
            };
            let mut checked = directories.iter().rev().skip(granted);
            if !checked.all(|directory| may(directory, SEARCH)) {
                return Verdict::Withdrawn;
            }
        }
    }
    let lacks = |wanted| if may(&fate.guard, wanted) { 0 } else { wanted };
    Verdict::Denies(match fate.guard.attributes.kind {
        FileKind::Directory => lacks(READ) | lacks(SEARCH),
        _ if lacks(READ) == 0 => 0,
        _ => LIST,
    })
}

/// Returns how many directories from the root on need no permission on the way to `path`, or `None` if that
/// is outside a user's reach.
fn granted_on(rights: &Rights, path: &[Name]) -> Option<usize> {
    match &rights.reach {
        Some(reach) => reach.depth_of(path),
        None if path.starts_with(&rights.home) => Some(rights.home.len()),
        None => Some(0),
    }
}
