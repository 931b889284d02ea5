//! Follows an inode from a snapshot to its last state, and from there up through the directories, live or
//! deleted.

use bytes::Bytes;
use quorumfs_proto::command::{NewInode, NewKind};
use quorumfs_proto::fate::{Fate, Guard, Whereabouts};
use quorumfs_proto::snapshot::{SNAPSHOTS_MAX, Snapshot};
use quorumfs_proto::{AclKind, Attributes, FileKind, FsError, InodeNumber, Timestamp, level};

use super::tables::LastStates;
use crate::fault::{Failure, StorageFault};
use crate::snapshots::tables::{History, HistoryKey};
use crate::tables::{InodeRecord, Inodes, LastState, Rows, Xattrs, decode};
use crate::tokens::scope_index::Confinement;
use crate::view::View;

/// Maximum number of steps from copy to copy. Each snapshot can keep one, and others may wait to be freed.
const COPIES_MAX: usize = 16 * SNAPSHOTS_MAX;
/// Maximum number of ancestors: the most components that a path of 4,096 bytes can have.
const DEPTH_MAX: usize = 2048;

/// An inode in its last state.
struct Trace {
    guard: Guard,
    /// `None` for a file from before places.
    directory: Option<InodeNumber>,
}

impl Trace {
    fn of_deleted(inode: InodeNumber, state: LastState) -> Trace {
        let permissions = NewInode {
            kind: NewKind::File,
            mode: state.mode,
            uid: state.uid,
            gid: state.gid,
        };
        let attributes = Attributes {
            kind: state.kind,
            links: 0,
            xattr_count: state.acl.is_some().into(),
            ..permissions.attributes(inode, None, Timestamp::default())
        };
        Trace {
            guard: Guard {
                attributes,
                acl: state.acl,
            },
            directory: state.directory,
        }
    }
}

/// A directory and its ancestors, innermost first.
struct Ancestry {
    directories: Vec<Guard>,
    /// Whether the last one is the root.
    is_complete: bool,
}

impl Ancestry {
    fn position(&self, is_wanted: impl Fn(InodeNumber) -> bool) -> Option<usize> {
        let mut all = self.directories.iter();
        all.position(|directory| is_wanted(directory.attributes.inode))
    }
}

impl View {
    /// Executes [`quorumfs_proto::Query::Fate`].
    pub(crate) fn fate(
        &self,
        inode: InodeNumber,
        directory: Option<InodeNumber>,
    ) -> Result<Option<Box<Fate>>, Failure> {
        self.require_level(level::PLACES)?;
        let Some(trace) = self.trace(inode.in_present())? else {
            return Ok(None);
        };
        let whereabouts = match directory {
            Some(earlier) => self.whereabouts(&trace, earlier.in_present())?,
            None => Whereabouts::Unmoved,
        };
        let guard = trace.guard;
        Ok(Some(Box::new(Fate { guard, whereabouts })))
    }

    /// Like [`View::fate`], without anything outside the scope.
    pub(crate) fn fate_inside(
        &self,
        confinement: &Confinement,
        inode: InodeNumber,
        directory: Option<InodeNumber>,
    ) -> Result<Option<Box<Fate>>, Failure> {
        if let Some(directory) = directory
            && !self.is_inside(confinement, directory)?
        {
            return Err(FsError::Stale.into());
        }
        if self.owner_outside(confinement, inode)?.is_some() {
            return Ok(None);
        }
        let Some(mut fate) = self.fate(inode, directory)? else {
            return Ok(None);
        };
        let scopes = &self.summary.scopes;
        scopes.hide_parent(confinement, &mut fate.guard.attributes);
        if let Whereabouts::Moved { directories, path } = &mut fate.whereabouts {
            *path = None;
            let is_top = |above: &Guard| self.is_root_of(confinement, above.attributes.inode);
            match directories.iter().position(is_top) {
                Some(top) => {
                    directories.truncate(top + 1);
                    scopes.hide_parent(confinement, &mut directories[top].attributes);
                }
                // The inode is the scope's root, or the place in its record is a hard link outside.
                None if directories.iter().any(Guard::is_live) => directories.clear(),
                None => {}
            }
        }
        Ok(Some(fate))
    }

    /// Fails with [`FsError::AccessDenied`] if `inode` [is withdrawn](View::is_withdrawn).
    pub(crate) fn require_unwithdrawn(
        &self,
        confinement: &Confinement,
        inode: InodeNumber,
    ) -> Result<(), Failure> {
        if self.is_withdrawn(confinement, inode)? {
            return Err(FsError::AccessDenied.into());
        }
        Ok(())
    }

    /// Whether `inode` is in a snapshot, and has since been taken out of the reach of a token with a fixed
    /// owner. Such a token stands for a person, who keeps only their own files.
    pub(crate) fn is_withdrawn(
        &self,
        confinement: &Confinement,
        inode: InodeNumber,
    ) -> Result<bool, StorageFault> {
        let Some(person) = confinement.scope.owner else {
            return Ok(false);
        };
        Ok(inode.is_past()
            && !inode.is_list()
            && self.summary.feature_level >= level::PLACES
            && confinement.scope.root != InodeNumber::ROOT
            && self
                .owner_outside(confinement, inode)?
                .is_some_and(|owner| owner != person.uid))
    }

    /// Returns the last owner of `inode` if its last place is outside the scope, or lost.
    fn owner_outside(
        &self,
        confinement: &Confinement,
        inode: InodeNumber,
    ) -> Result<Option<u32>, StorageFault> {
        let mut at = self.trace(inode.in_present())?;
        let owner = at.as_ref().map(|trace| trace.guard.attributes.uid);
        for _ in 0..DEPTH_MAX {
            let Some(Trace { guard, directory }) = at else {
                break;
            };
            let inode = guard.attributes.inode;
            if guard.is_live() {
                let is_inside = self.is_inside(confinement, inode)?;
                return Ok(owner.filter(|_| !is_inside));
            }
            match directory {
                Some(directory) if !self.is_root_of(confinement, inode) => at = self.trace(directory)?,
                _ => return Ok(None),
            }
        }
        Ok(owner)
    }

    /// Whether `directory` is the root of the scope, or was that before a restore.
    fn is_root_of(&self, confinement: &Confinement, directory: InodeNumber) -> bool {
        let root = confinement.scope.root;
        let mut former = self.summary.scopes.former_roots(root).iter();
        directory == root || former.any(|(former, _)| *former == directory)
    }

    fn whereabouts(&self, trace: &Trace, earlier: InodeNumber) -> Result<Whereabouts, StorageFault> {
        let inode = trace.guard.attributes.inode;
        let Some(directory) = trace.directory.filter(|directory| *directory != earlier) else {
            return Ok(Whereabouts::Unmoved);
        };
        if self.has_further_place(inode, earlier)? {
            return Ok(Whereabouts::Unmoved);
        }
        let mut now = self.ancestry(directory)?;
        if !now.is_complete || !now.directories.iter().all(Guard::is_live) {
            // What has become of a deleted directory around both places was checked on the way to the earlier
            // one. Its own place may be unknown, or out of reach although a restore has replaced it.
            let then = self.ancestry(earlier)?;
            let shared = now.position(|one| then.position(|other| one == other).is_some());
            if let Some(shared) = shared.filter(|at| !now.directories[*at].is_live()) {
                now.directories.truncate(shared + 1);
                return Ok(Whereabouts::Moved {
                    directories: now.directories,
                    path: None,
                });
            }
        }
        if !now.is_complete {
            return Ok(Whereabouts::Lost);
        }
        let mut path = None;
        for guard in [&trace.guard].into_iter().chain(&now.directories) {
            // A directory in a removed tree still has links, but no path.
            if path.is_none() && guard.is_live() && guard.attributes.kind == FileKind::Directory {
                path = self.directory_path(guard.attributes.inode, &[])?;
            }
        }
        Ok(Whereabouts::Moved {
            directories: now.directories,
            path,
        })
    }

    fn ancestry(&self, directory: InodeNumber) -> Result<Ancestry, StorageFault> {
        let mut ancestry = Ancestry {
            directories: Vec::new(),
            is_complete: false,
        };
        let mut next = Some(directory);
        while let Some(at) = next
            && !ancestry.is_complete
            && ancestry.directories.len() < DEPTH_MAX
            && let Some(trace) = self.trace(at)?
        {
            ancestry.is_complete = at == InodeNumber::ROOT;
            ancestry.directories.push(trace.guard);
            next = trace.directory;
        }
        Ok(ancestry)
    }

    /// Returns the last state of `inode`, or of the copy that has taken its place.
    fn trace(&self, mut inode: InodeNumber) -> Result<Option<Trace>, StorageFault> {
        let mut found = None;
        for _ in 0..COPIES_MAX {
            let record = self.get::<Inodes>(&inode)?;
            if let Some(record) = record.as_ref().filter(|record| record.attributes.links > 0) {
                return Ok(Some(Trace {
                    guard: Guard {
                        attributes: record.reply(),
                        acl: self.access_acl(None, record)?,
                    },
                    directory: record.directory(),
                }));
            }
            let state = match (self.get::<LastStates>(&inode)?, record) {
                (Some(state), _) => Some(state),
                (None, Some(record)) => Some(LastState::of(&record, self.access_acl(None, &record)?)),
                (None, None) => self.saved_state(inode)?,
            };
            let Some(state) = state else { break };
            let copy = state.copy;
            found = Some(Trace::of_deleted(inode, state));
            let Some(copy) = copy else { break };
            inode = copy;
        }
        Ok(found)
    }

    /// Returns the state of the newest record of `inode` in the history.
    pub(super) fn saved_state(&self, inode: InodeNumber) -> Result<Option<LastState>, StorageFault> {
        for row in self
            .layers
            .scan_down::<History>(HistoryKey::all_of::<Inodes>(&inode))?
        {
            let (key, value) = row?;
            if let Some(record) = value.as_deref().map(decode::<InodeRecord>).transpose()?
                && record.attributes.links > 0
                && let Some(snapshot) = self.summary.snapshots.newest_through(key.until)
            {
                let acl = self.access_acl(Some(snapshot), &record)?;
                return Ok(Some(LastState::of(&record, acl)));
            }
        }
        Ok(None)
    }

    /// Whether the history has an earlier value of a row.
    pub(crate) fn has_saved<R: Rows>(&self, key: &R::Key) -> Result<bool, StorageFault> {
        let found = self.collect_keys::<History>(HistoryKey::all_of::<R>(key), 1)?;
        Ok(!found.is_empty())
    }

    pub(crate) fn access_acl(
        &self,
        snapshot: Option<&Snapshot>,
        of: &InodeRecord,
    ) -> Result<Option<Bytes>, StorageFault> {
        if of.attributes.xattr_count == 0 {
            return Ok(None);
        }
        self.get_at::<Xattrs>(snapshot, &(of.attributes.inode, AclKind::Access.name()))
    }
}
