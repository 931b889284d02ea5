//! Finds out which of the rules in [`quorumfs_proto::rules::team`] apply to the entries that a request
//! creates, copies or moves.
//!
//! Invariant: only the requests of people have folders, so those of all other clients stay plain POSIX.

use quorumfs_fs::NewFile;
use quorumfs_proto::command::{NewInode, NewKind, Target};
use quorumfs_proto::folder::FolderKind;
use quorumfs_proto::permissions::Owner;
use quorumfs_proto::rules::team::Permissions;
use quorumfs_proto::{Acl, AclKind, Attributes, FileKind, Name, Operation};

use super::access::{Access, Xattrs};
use super::error::CallError;
use super::rights::Rights;

impl Rights {
    fn folder_kind(&self, path: &[Name]) -> Option<FolderKind> {
        Some(self.reach.as_ref()?.folder_of(path)?.kind)
    }

    /// Returns the group ID of the user's team whose folder contains `path`.
    pub(crate) fn team_at(&self, path: &[Name]) -> Option<u32> {
        match self.folder_kind(path)? {
            FolderKind::Team { gid } => Some(gid),
            FolderKind::Home(_) => None,
        }
    }
}

/// The way of entries into a home or a team's folder.
#[derive(Clone, Debug)]
pub(crate) struct Arrival {
    pub(crate) folder: FolderKind,
    /// The default ACL of the directory that receives them.
    pub(crate) default_acl: Option<Acl>,
    /// The team from whose folder they come.
    pub(crate) former_team: Option<u32>,
}

impl Arrival {
    /// Returns how entries from `from` arrive at `to`, which is in `parent`. `None` if no rule applies.
    pub(crate) async fn of(
        access: &Access,
        from: &[Name],
        to: &[Name],
        parent: &Attributes,
    ) -> Result<Option<Arrival>, CallError> {
        let rights = &access.caller.rights;
        Ok(match rights.folder_kind(to) {
            None => None,
            Some(home @ FolderKind::Home(_)) if rights.folder_kind(from) == Some(home) => None,
            Some(folder) => Some(Arrival {
                folder,
                default_acl: access.default_acl(parent).await?,
                former_team: rights.team_at(from),
            }),
        })
    }

    /// Returns the permissions with which an entry arrives.
    pub(crate) fn adapt(&self, mut entry: Permissions) -> Permissions {
        match self.folder {
            // Within one folder, the people whom an ACL names keep their rights.
            FolderKind::Team { gid } if self.former_team == Some(gid) && entry.access.is_some() => {
                entry.owner.gid = gid;
                entry.for_team(gid)
            }
            folder => entry.entering(folder, self.default_acl.as_ref(), self.former_team),
        }
    }
}

/// Whether a move from `from` to `to` leads into another of the user's folders.
pub(crate) fn changes_folder(rights: &Rights, from: &[Name], to: &[Name]) -> bool {
    rights.folder_kind(from) != rights.folder_kind(to)
}

/// Returns the operations that must follow when `found`, which is at `path`, gets `mode`. A team's entry then
/// stays either open or private, as after a `chmod` on a laptop.
pub(crate) async fn after_chmod(
    access: &Access,
    path: &[Name],
    found: &Attributes,
    mode: u16,
) -> Result<Vec<Operation>, CallError> {
    if access.caller.rights.team_at(path) != Some(found.gid) {
        return Ok(Vec::new());
    }
    let encoded = access.access_acl(found).await?;
    let list = encoded.and_then(|value| Acl::decode(&value).ok().flatten());
    let mut changed = Permissions::of(found, list.map(|list| list.with_mode(mode)), None);
    changed.mode = mode;
    if found.kind == FileKind::Directory {
        changed.default = access.default_acl(found).await?;
    }
    let wanted = changed.clone().for_team(found.gid);
    Ok(changed.changes_to(&wanted, Target::Inode(found.inode)))
}

/// Gives an uploaded file, which is to have `xattrs`, its permissions in the folder of `team`.
pub(crate) fn adapt_file(team: u32, file: &mut NewFile, xattrs: &mut Xattrs) {
    let NewFile { mode, uid, gid, .. } = *file;
    let plain = Permissions {
        kind: FileKind::File,
        mode,
        owner: Owner { uid, gid },
        access: acl_among(xattrs, AclKind::Access).filter(|list| !list.is_plain()),
        default: None,
    };
    let adapted = plain.for_team(team);
    file.mode = adapted.mode;
    file.gid = adapted.owner.gid;
    replace_acls(xattrs, &adapted);
}

/// Makes the directories that an upload creates below `parent` those of `team`. They inherit `default_acl`.
pub(crate) fn adapt_directories(
    team: u32,
    parent: &Attributes,
    new: &mut NewFile,
    default_acl: &mut Option<Acl>,
) {
    let NewFile {
        mode,
        umask,
        uid,
        gid,
    } = *new;
    let kind = NewKind::Directory;
    let plain = Permissions::of_new(
        &NewInode { kind, mode, uid, gid },
        umask,
        parent,
        default_acl.as_ref(),
    );
    let adapted = plain.for_team(team);
    new.mode = adapted.mode;
    new.gid = adapted.owner.gid;
    *default_acl = adapted.default;
}

/// Returns the ACL of this `kind` among `xattrs`. The cluster stores only valid ones.
pub(crate) fn acl_among(xattrs: &Xattrs, kind: AclKind) -> Option<Acl> {
    let (_, value) = xattrs.iter().find(|(name, _)| AclKind::of(name) == Some(kind))?;
    Acl::decode(value).ok()?
}

/// Replaces the ACLs among `xattrs` with those of `permissions`. The access ACL is always among them, because
/// it also sets the mode.
pub(crate) fn replace_acls(xattrs: &mut Xattrs, permissions: &Permissions) {
    xattrs.retain(|(name, _)| AclKind::of(name).is_none());
    let default = permissions.default.as_ref();
    xattrs.extend(default.map(|list| (AclKind::Default.name(), list.encode())));
    if permissions.kind != FileKind::Symlink {
        xattrs.push((AclKind::Access.name(), permissions.list().encode()));
    }
}
