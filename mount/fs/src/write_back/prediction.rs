//! Predicts the outcome of an operation by applying the cluster's rules ([`quorumfs_proto::rules`]) to cached
//! metadata, without I/O.
//!
//! A prediction is valid only if no other mount can change its inputs or observe its effects. Errors are
//! never predicted.

use bytes::Bytes;
use quorumfs_client::Author;
use quorumfs_proto::command::{NewInode, NewKind, RenameMode, Target};
use quorumfs_proto::conflict::Seen;
use quorumfs_proto::extras::{Extras, XATTRS_MAX};
use quorumfs_proto::lease::WriteTerms;
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::name::CAPABILITY;
use quorumfs_proto::rules::attributes::stamp;
use quorumfs_proto::rules::xattrs::{Access, AclDigest, acl, apply_inheritance, inheritance};
use quorumfs_proto::rules::{Accounting, Entry, Rows, team};
use quorumfs_proto::{
    AclKind, Attributes, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Outcome,
    Timestamp, XattrName,
};

use crate::caches::known_names::NameState;
use crate::caches::lease_view::{LeaseNumber, LeaseView};
use crate::mount::leased::Changing;
use crate::state::queue::{Change, Quota};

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
    pub(super) terms: WriteTerms,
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
    /// The extras after the operation, if it has changed them.
    extras: Option<Extras>,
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

/// Applies `operation` to the view. Returns the outcome for the application, and the change to queue. Returns
/// `None`, and applies nothing, if the operation would fail or cannot be predicted, or if `then` is not
/// exactly what a new inode inherits.
pub(super) fn predict(
    known: Known<'_>,
    operation: &Operation,
    then: &[Operation],
) -> Option<(Outcome, Change)> {
    let mut prediction = Prediction {
        known,
        inodes: Vec::new(),
        found: Vec::new(),
        names: Vec::new(),
        quota: None,
    };
    let seen_access = prediction.access_changed_by(operation).ok()?;
    let result = quorumfs_proto::rules::apply(&mut prediction, operation)?.ok()?;
    let default_acl = prediction.inherit(operation, &result, then).ok()?;
    if let Some(gid) = prediction.known.terms.team {
        team::follow(&mut prediction, gid, operation, &result).ok()?;
    }
    let access = prediction.access_changed_by(operation).ok()?;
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
        .filter_map(|loaded| loaded.before.clone());
    let is_moved_file = |before: &Attributes| {
        matches!(operation, Operation::Rename { .. }) && before.kind != FileKind::Directory
    };
    let seen = Vec::from_iter(before.filter(|before| Some(before.inode) == removed || is_moved_file(before)));
    let states = Vec::from_iter(seen.iter().map(|before| prediction.state_of(before)));
    let files = seen.iter().filter(|seen| seen.kind != FileKind::Directory);
    let at = prediction.known.now;
    // The marker tells the cluster what the prediction assumed, which must still hold if the operation
    // arrives after an eviction.
    let marker = match (default_acl, seen_access) {
        (Some(default_acl), _) => Operation::DeferredCreation {
            at,
            inode,
            default_acl,
        },
        (_, Some(seen)) => Operation::DeferredAccess { at, inode, seen },
        _ if states.is_empty() => Operation::Deferred { at, inode, other },
        _ => Operation::DeferredRemoval {
            at,
            inode,
            other,
            tenure: prediction.known.terms.tenure,
            seen: states,
        },
    };
    let mut change = Change {
        operations: [marker, operation.clone()],
        author: Author::current(),
        inodes: Vec::new(),
        names: Vec::new(),
        predicted: Vec::new(),
        named: Vec::new(),
        subject: inode,
        extras: None,
        access,
        created: None,
        removed,
        versions: Vec::from_iter(files.map(|file| (file.inode, file.content_version))),
    };
    let view = prediction.known.view;

    for Loaded {
        before,
        after,
        extras,
    } in prediction.inodes
    {
        match before {
            Some(_) => view.set_attributes(&after),
            None => {
                view.add_new(&after);
                change.created = Some((after.inode, prediction.quota.flatten()));
            }
        }
        if let Some(extras) = extras {
            view.set_extras(&after, extras.clone());
            change.extras = Some(extras);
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
    /// Returns the current permissions of the inode whose permissions `operation` sets, if the cluster can
    /// compare them.
    fn access_changed_by(&mut self, operation: &Operation) -> Result<Option<Access>, Unknown> {
        let target = match operation {
            Operation::SetAttributes { inode, changes }
                if changes.mode.is_some() || changes.uid.or(changes.gid).is_some() =>
            {
                inode
            }
            Operation::SetXattr { inode, name, .. } | Operation::RemoveXattr { inode, name }
                if AclKind::of(name).is_some() =>
            {
                inode
            }
            _ => return Ok(None),
        };
        let inode = self.number(*target)?;
        // A pending direct change by this mount could invalidate the expected values.
        if !self.known.changing.announced.contains(&inode) {
            Access::of(self, inode).map(Some)
        } else if matches!(operation, Operation::SetAttributes { .. }) {
            Ok(None)
        } else {
            Err(Unknown)
        }
    }

    /// Gives the inode that `operation` has created its ACLs, which the caller has computed as `then`.
    /// Returns the default ACL from which they stem, if the cluster can compare it.
    fn inherit(
        &mut self,
        operation: &Operation,
        result: &OperationResult,
        then: &[Operation],
    ) -> Result<Option<AclDigest>, Unknown> {
        match (operation, result) {
            (
                Operation::Create {
                    parent, inode: new, ..
                },
                OperationResult::Entry { inode, created: true },
            ) => {
                let parent = self.number(*parent)?;
                if inheritance(self, parent, new, Target::Created(0))? != then {
                    return Err(Unknown);
                }
                apply_inheritance(self, parent, new, *inode)?;
                Ok(Some(AclDigest::of(acl(self, parent, AclKind::Default)?.as_ref())))
            }
            _ if then.is_empty() => Ok(None),
            _ => Err(Unknown),
        }
    }

    /// Returns the current extras of `inode`.
    fn extras(&mut self, inode: InodeNumber) -> Result<Extras, Unknown> {
        if self.known.changing.announced.contains(&inode) {
            return Err(Unknown);
        }
        let Loaded { before, extras, .. } = self.load(inode)?;
        match (extras.clone(), before.clone()) {
            (Some(changed), _) => Ok(changed),
            (None, Some(before)) => Ok(Extras::clone(&*self.known.view.extras(&before).ok_or(Unknown)?)),
            (None, None) => Ok(Extras::default()),
        }
    }

    /// Changes the attribute `name` in the extras of `inode`, and returns the result of `change`.
    fn change_extras(
        &mut self,
        inode: InodeNumber,
        name: &XattrName,
        change: impl FnOnce(&mut Extras) -> bool,
    ) -> Result<bool, Unknown> {
        let mut extras = self.extras(inode)?;
        let existed = change(&mut extras);
        let loaded = self.load(inode)?;
        // Queued writes and mount tokens remove privileges, in ways that only the cluster knows.
        let is_ordinary = match loaded.after.kind {
            FileKind::Directory => true,
            FileKind::File => loaded.after.mode & 0o6000 == 0 && !loaded.after.has_capability,
            _ => false,
        };
        // The limits of extras also keep the queue small, and lie far below those of the cluster.
        let fits = extras.xattr(name).is_some() && extras.xattrs.len() <= XATTRS_MAX as usize;
        if !is_ordinary || !fits || name.as_bytes() == CAPABILITY {
            return Err(Unknown);
        }
        loaded.extras = Some(extras);
        Ok(existed)
    }

    /// Returns what was known of an inode `before` the operation, which removes or moves it.
    fn state_of(&mut self, before: &Attributes) -> Seen {
        let inode = before.inode;
        let seen = Seen::of(before);
        // A pending direct change by this mount would look like a conflict.
        if self.known.changing.announced.contains(&inode) {
            return Seen { ctime: None, ..seen };
        }
        Seen {
            // The ACLs may not be cached, and a removal is not worth a query.
            access: Access::of(self, inode).ok(),
            // Queued writes will set the change time, too.
            ctime: seen.ctime.max(Some(self.known.now)),
            ..seen
        }
    }

    /// Whether the change of an inode can be deferred. An inode that this mount does not own may still lose
    /// or change its only name in a directory that the mount owns; otherwise `rm -r` would need a lease on
    /// every file. Only a process that has the file open can notice the delay, through ctime and the link
    /// count.
    fn may_change(&self, Loaded { before, after, .. }: &Loaded) -> bool {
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

    /// Checks that `inode` is owned by this mount, and counts towards the same quota as the inodes checked
    /// before. Only the cluster knows whether something fits into another quota.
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
            self.inodes.push(Loaded {
                before,
                after,
                extras: None,
            });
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

    fn level(&self) -> u32 {
        self.known.terms.level
    }

    fn number(&self, target: Target) -> Result<InodeNumber, Unknown> {
        target.number().ok_or(Unknown)
    }

    fn attributes(&mut self, inode: InodeNumber) -> Result<&Attributes, Unknown> {
        Ok(&self.load(inode)?.after)
    }

    fn change(&mut self, inode: InodeNumber) -> Result<&mut Attributes, Unknown> {
        let now = self.known.now;
        let Loaded { before, after, .. } = self.load(inode)?;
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
        let inode = self.known.number.take().ok_or(Unknown)?;
        let now = self.known.now;
        let after = new.attributes(inode, Some(self.attributes(directory)?), now);
        let extras = match &new.kind {
            NewKind::Symlink(target) => Some(Extras {
                xattrs: Vec::new(),
                target: Some(target.clone()),
            }),
            _ => None,
        };
        self.inodes.push(Loaded {
            before: None,
            after,
            extras,
        });
        Ok(inode)
    }

    fn xattr(&mut self, inode: InodeNumber, name: &XattrName) -> Result<Option<Bytes>, Unknown> {
        Ok(self.extras(inode)?.xattr(name).ok_or(Unknown)?.ok())
    }

    fn put_xattr(&mut self, inode: InodeNumber, name: &XattrName, value: &Bytes) -> Result<bool, Unknown> {
        self.change_extras(inode, name, |extras| extras.set(name, value))
    }

    fn take_xattr(&mut self, inode: InodeNumber, name: &XattrName) -> Result<bool, Unknown> {
        self.change_extras(inode, name, |extras| extras.remove(name))
    }

    fn account(&mut self, accounting: Accounting<'_>) -> Result<(), Unknown> {
        match accounting {
            Accounting::NewName(name) if !name.is_of_snapshots() => Ok(()),
            Accounting::CountsIn { inode, .. } if !self.found.contains(&inode) => self.require_own(inode),
            Accounting::LastName(..) | Accounting::CountsIn { .. } => Ok(()),
            Accounting::Resized(inode, size) => {
                let file = self.change(inode)?;
                if size <= file.size || size > FILE_BYTES_MAX || file.has_capability {
                    return Err(Unknown);
                }
                file.size = size;
                file.content_version += 1;
                Ok(())
            }
            _ => Err(Unknown),
        }
    }
}
