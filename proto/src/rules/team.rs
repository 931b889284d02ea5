//! The permissions of the entries that people put into a team's folder.
//!
//! Such an entry is either *open*, so that the team has its owner's permissions, or *private*.
//! [`Permissions::for_team`] decides which. The gateway calls it before it sends a command. For the mounts of
//! a team's members, [`follow`] calls it after each operation, both in `apply` and in the mount's prediction.
//!
//! Invariants:
//! - The result depends on the entry alone, so a prediction needs no lease on the folder.
//! - Applying the rule to its own result changes nothing.

use crate::command::{AttributeChanges, NewInode, Target, XattrMode};
use crate::folder::FolderKind;
use crate::permissions::{Owner, READ};
use crate::rules::{Rows, xattrs};
use crate::{Acl, AclKind, Attributes, FileKind, InodeNumber, Operation, OperationResult};

const SET_GROUP_ID: u16 = 0o2000;
const STICKY: u16 = 0o1000;
const OWNER_BITS: u16 = 0o700;

/// Everything that decides who may use an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permissions {
    /// The kind of the inode.
    pub kind: FileKind,
    /// The low twelve bits of the mode.
    pub mode: u16,
    /// The user and the group.
    pub owner: Owner,
    /// The access ACL, unless the mode says it all.
    pub access: Option<Acl>,
    /// The default ACL of a directory.
    pub default: Option<Acl>,
}

impl Permissions {
    /// Returns the permissions of `inode`, which has these ACLs.
    pub fn of(inode: &Attributes, access: Option<Acl>, default: Option<Acl>) -> Permissions {
        let Attributes {
            kind, mode, uid, gid, ..
        } = *inode;
        Permissions {
            kind,
            mode,
            owner: Owner { uid, gid },
            access,
            default,
        }
    }

    /// Returns what POSIX gives a `new` file or directory in `parent`, whose default ACL is `default`.
    pub fn of_new(new: &NewInode, umask: u16, parent: &Attributes, default: Option<&Acl>) -> Permissions {
        let created = new.attributes(parent.inode, Some(parent), parent.ctime);
        let list = match default {
            Some(default) => default.inherited(created.mode),
            None => Acl::of_mode(created.mode & !umask),
        };
        let default = default.filter(|_| created.kind == FileKind::Directory);
        Permissions::of(&created, None, default.cloned()).with_list(list)
    }

    /// Returns the permissions that this entry has in the folder of the team `gid`.
    ///
    /// It becomes open if its group or "other" users can read it, and otherwise private. The exception is an
    /// entry that is restricted to another group, which an administrator has set up: that stays as it is.
    #[must_use]
    pub fn for_team(mut self, gid: u32) -> Permissions {
        let is_directory = self.kind == FileKind::Directory;
        self.mode = without_set_id(self.kind, self.mode);
        let list = self.list();
        let is_open = self.is_open(Some(gid));
        if is_open && self.owner.gid != gid && self.mode & READ == 0 && !list.lets_group_read(gid) {
            return self;
        }
        self.owner.gid = gid;
        if is_directory {
            self.mode |= SET_GROUP_ID;
            self.default = Some(Acl::for_team(self.default, gid));
        }
        if is_open {
            self.with_list(list.opened_to(gid))
        } else {
            self.with_list(list.closed_to(gid))
        }
    }

    /// Returns the permissions of this entry after it has come into `folder` from elsewhere, which may be the
    /// folder of `former_team`. `default` is the default ACL of its new place, and replaces its own ACLs.
    #[must_use]
    pub fn entering(
        self,
        folder: FolderKind,
        default: Option<&Acl>,
        former_team: Option<u32>,
    ) -> Permissions {
        let own = self.mode & OWNER_BITS;
        let shared = if self.is_open(former_team) { own >> 3 } else { 0 };
        let others = if shared == 0 { 0 } else { self.mode & 0o005 };
        let mut entered = Permissions {
            mode: self.mode & (STICKY | 0o777),
            default: default.filter(|_| self.kind == FileKind::Directory).cloned(),
            ..self
        };
        match folder {
            FolderKind::Team { gid } => {
                entered.owner.gid = gid;
                let list = Acl::for_team(default.cloned(), gid).with_mode(own | shared);
                entered.with_list(list).for_team(gid)
            }
            FolderKind::Home(owner) => {
                entered.owner = owner;
                // The group may only read, so that the entry is open again if it returns to a team.
                let mode = own | shared & 0o050 | others;
                entered.with_list(default.map_or_else(|| Acl::of_mode(mode), |list| list.inherited(mode)))
            }
        }
    }

    /// Returns these permissions as open ones of the team `gid`, even if they were private.
    #[must_use]
    pub fn opened(mut self, gid: u32) -> Permissions {
        self.owner.gid = gid;
        let list = self.list().opened_to(gid);
        self.with_list(list).for_team(gid)
    }

    /// Returns these permissions with nothing for anybody but the owner, in the folder of the team `gid`.
    #[must_use]
    pub fn made_private(self, gid: u32) -> Permissions {
        let list = Acl::of_mode(self.mode & OWNER_BITS);
        self.with_list(list).for_team(gid)
    }

    /// Whether the owning group, "other" users or the group `team` can read this entry, as its owner can.
    pub fn is_open(&self, team: Option<u32>) -> bool {
        let list = self.list();
        let is_for_team = team.is_some_and(|gid| list.lets_group_read(gid));
        self.mode >> 6 & READ != 0 && (self.mode & READ != 0 || list.lets_owning_group_read() || is_for_team)
    }

    /// Returns the access ACL, or the one that is equivalent to the mode.
    pub fn list(&self) -> Acl {
        self.access.clone().unwrap_or_else(|| Acl::of_mode(self.mode))
    }

    /// Sets the access ACL, and with it the mode. A symbolic link has neither.
    fn with_list(mut self, list: Acl) -> Permissions {
        if self.kind != FileKind::Symlink {
            self.mode = list.merged_into(self.mode);
            self.access = (!list.is_plain()).then_some(list);
        }
        self
    }

    /// Returns the operations, at most three, that give `inode` the `wanted` permissions instead of these.
    pub fn changes_to(&self, wanted: &Permissions, inode: Target) -> Vec<Operation> {
        let changes = AttributeChanges {
            mode: (self.mode != wanted.mode).then_some(wanted.mode),
            uid: (self.owner.uid != wanted.owner.uid).then_some(wanted.owner.uid),
            gid: (self.owner.gid != wanted.owner.gid).then_some(wanted.owner.gid),
            ..AttributeChanges::default()
        };
        let mut operations = Vec::new();
        if changes != AttributeChanges::default() {
            operations.push(Operation::SetAttributes { inode, changes });
        }
        let set = |kind: AclKind, list: Option<&Acl>| match list {
            Some(list) => Operation::SetXattr {
                inode,
                name: kind.name(),
                value: list.encode(),
                mode: XattrMode::Set,
            },
            None => Operation::RemoveXattr {
                inode,
                name: kind.name(),
            },
        };
        if self.access != wanted.access {
            operations.push(set(AclKind::Access, wanted.access.as_ref()));
        }
        if self.default != wanted.default {
            operations.push(set(AclKind::Default, wanted.default.as_ref()));
        }
        operations
    }
}

/// On a directory, setgid only passes the group on, so it stays.
fn without_set_id(kind: FileKind, mode: u16) -> u16 {
    mode & if kind == FileKind::Directory {
        0o3777
    } else {
        0o1777
    }
}

/// Whether `operation` creates an inode or sets its permissions.
pub fn concerns(operation: &Operation) -> bool {
    match operation {
        Operation::Create { .. } | Operation::CreateUnlinked { .. } | Operation::CreateDetached { .. } => {
            true
        }
        Operation::SetAttributes { changes, .. } => changes.mode.is_some(),
        Operation::SetXattr { name, .. } | Operation::RemoveXattr { name, .. } => AclKind::of(name).is_some(),
        _ => false,
    }
}

/// Completes an `operation` with this `result` that a mount of the folder of the team `gid` has sent. A new
/// inode must have its inherited ACLs, or get them by later operations.
pub fn follow<R: Rows>(
    rows: &mut R,
    gid: u32,
    operation: &Operation,
    result: &OperationResult,
) -> Result<(), R::Error> {
    subject(operation, result).map_or(Ok(()), |inode| adapt(rows, gid, inode))
}

/// Like [`follow`], for a person's mount of the home. It only drops the set-ID bits that `operation` has set.
pub fn follow_at_home<R: Rows>(
    rows: &mut R,
    operation: &Operation,
    result: &OperationResult,
) -> Result<(), R::Error> {
    let sets_mode = !matches!(
        operation,
        Operation::SetXattr { .. } | Operation::RemoveXattr { .. }
    );
    let Some(inode) = subject(operation, result).filter(|_| sets_mode) else {
        return Ok(());
    };
    let present = Permissions::of(rows.attributes(inode)?, None, None);
    let wanted = Permissions {
        mode: without_set_id(present.kind, present.mode),
        ..present.clone()
    };
    change(rows, inode, &present, &wanted)
}

/// Returns the inode that `operation` has created, or whose permissions it has set.
fn subject(operation: &Operation, result: &OperationResult) -> Option<InodeNumber> {
    match (operation, result) {
        (Operation::Create { .. }, OperationResult::Entry { created: false, .. }) => None,
        (_, OperationResult::Entry { inode, .. }) if concerns(operation) => Some(*inode),
        _ => None,
    }
}

fn adapt<R: Rows>(rows: &mut R, gid: u32, inode: InodeNumber) -> Result<(), R::Error> {
    let mut read = |kind| -> Result<Option<Acl>, R::Error> {
        match xattrs::acl(rows, inode, kind)? {
            Some(value) => Ok(Acl::decode(&value)?),
            None => Ok(None),
        }
    };
    let (access, default) = (read(AclKind::Access)?, read(AclKind::Default)?);
    let present = Permissions::of(rows.attributes(inode)?, access, default);
    change(rows, inode, &present, &present.clone().for_team(gid))
}

fn change<R: Rows>(
    rows: &mut R,
    inode: InodeNumber,
    present: &Permissions,
    wanted: &Permissions,
) -> Result<(), R::Error> {
    for operation in present.changes_to(wanted, Target::Inode(inode)) {
        super::apply(rows, &operation).transpose()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
