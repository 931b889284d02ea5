//! The calls that change the filesystem.
//!
//! Invariant: each command of a request that is restricted passes [`Access::decide`], and begins with the
//! conditions of that decision.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use quorumfs_client::without_time_limit;
use quorumfs_fs::interrupt::interruptible;
use quorumfs_fs::{Destination, Detached, Handle, NewFile, Transfer, WritePosition};
use quorumfs_proto::command::{Condition, IfExists, NewInode, NewKind, Privileges, Target, XattrMode};
use quorumfs_proto::durability::RECOVERY_DIRECTORY;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::rules::team::Permissions;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::snapshot::{Snapshot, SnapshotAction, SnapshotKind, UnfinishedMount};
use quorumfs_proto::upload_modes::{TEAM_UMASK, mode_of_copy};
use quorumfs_proto::{
    AclKind, Attributes, FsError, InodeNumber, Name, Operation, Outcome, Sha256, upload_modes,
};

use super::check::mark_of;
use super::{ATTEMPTS_MAX, Access, DIRECTORY_MODE, FILE_MODE, OpenFile, if_present};
use crate::files::error::CallError;

/// The mode of a directory that is created for somebody.
pub(crate) const CLOSED_MODE: u16 = 0o750;
/// The top-level directories that QuorumFS creates when it needs them.
const RESERVED: [&str; 3] = ["volumes", "csi", RECOVERY_DIRECTORY];

/// The data of a file that is about to get its name.
#[derive(Clone)]
pub(crate) enum Unlinked {
    /// At most one chunk.
    Bytes(Bytes),
    File(Handle),
}

impl Access {
    /// Returns this access for a copy or a restore, which may fill the user's own read-only directories. On a
    /// mount, it would call `chmod` before and after.
    pub(crate) fn building(self) -> Access {
        Access {
            is_building: true,
            ..self
        }
    }

    /// Returns this access without checks on `directory`, in which the gateway keeps its own records.
    pub(crate) fn unchecked_in(&self, directory: InodeNumber) -> Access {
        Access {
            unchecked_in: Some(directory),
            ..self.clone()
        }
    }

    /// Returns the number of operations that a command may have, if `usual` fit without conditions.
    pub(crate) fn operations_max(&self, usual: usize) -> usize {
        if self.caller.rights.user().is_some() {
            usual / 3
        } else {
            usual
        }
    }

    /// Passes the conditions of `operations` to `send`, and decides again if only they may have failed.
    pub(super) async fn decided<T, Sending: Future<Output = Result<T, CallError>>>(
        &self,
        operations: &[Operation],
        send: impl Fn(Vec<Operation>) -> Sending,
    ) -> Result<T, CallError> {
        let mut conditions = self.decide(operations).await?;
        for _ in 0..ATTEMPTS_MAX {
            match send(conditions.clone()).await {
                Err(CallError::Rejected(FsError::Stale)) if !conditions.is_empty() => {
                    self.seen.lock().forget()
                }
                result => return result,
            }
            let earlier = std::mem::replace(&mut conditions, self.decide(operations).await?);
            if earlier == conditions {
                break;
            }
        }
        Err(CallError::Rejected(FsError::Stale))
    }

    /// Applies `operations` atomically, as one command. For a user, a tree is emptied before that.
    pub(crate) async fn apply(&self, mut operations: Vec<Operation>) -> Result<Outcome, CallError> {
        let removed = operations.iter().find_map(|operation| match operation {
            Operation::Require(Condition::Unlocked {
                path,
                change: PathUse::Removes,
                ..
            }) => Some(path.clone()),
            _ => None,
        });
        let outcome = if self.caller.rights.is_restricted() {
            let replaced = Box::pin(self.dismantle(&mut operations, None)).await?;
            let outcome = Box::pin(self.apply_decided(&operations)).await?;
            self.discard(replaced).await;
            outcome
        } else {
            self.apply_unchecked(operations).await?
        };
        if let Some((path, request)) = removed.zip(self.caller.progress.outliving.as_ref()) {
            self.caller
                .service
                .upload_order
                .note_removal(&path, request.arrival)
                .await;
        }
        Ok(outcome)
    }

    pub(super) async fn apply_decided(&self, operations: &[Operation]) -> Result<Outcome, CallError> {
        self.decided(operations, |conditions| async {
            let count = conditions.len();
            let mut outcome = self.apply_unchecked(after(conditions, operations)).await?;
            outcome.results.drain(..count);
            Ok(outcome)
        })
        .await
    }

    /// Like [`Access::apply`], for the gateway's own records. The caller has checked what they are for.
    pub(crate) async fn apply_unchecked(&self, operations: Vec<Operation>) -> Result<Outcome, CallError> {
        self.change(|filesystem| async move { filesystem.apply_atomically(operations).await })
            .await
    }

    /// Applies `operations`, and returns the unnamed inodes that they create.
    pub(crate) async fn apply_detached(
        &self,
        operations: Vec<Operation>,
    ) -> Result<(Outcome, Vec<Detached>), CallError> {
        self.decided(&operations, |conditions| async {
            let count = conditions.len();
            let operations = after(conditions, &operations);
            let applied =
                self.change(|filesystem| async move { filesystem.apply_detached(operations).await });
            let (mut outcome, made) = applied.await?;
            outcome.results.drain(..count);
            Ok((outcome, made))
        })
        .await
    }

    /// Returns the owner of a new entry of `directory`. A setgid directory passes on its group, as it does on
    /// a mount.
    pub(crate) fn owner_in(&self, directory: &Attributes) -> Owner {
        let Attributes { uid, gid, mode, .. } = *directory;
        match self.caller.rights.owner {
            None => Owner { uid, gid },
            Some(owner) if u32::from(mode) & libc::S_ISGID != 0 => Owner { gid, ..owner },
            Some(owner) => owner,
        }
    }

    /// Returns the umask for a new entry of `directory`.
    pub(crate) async fn umask_in(&self, directory: &Attributes) -> Result<u16, CallError> {
        if !upload_modes::has_team_mode(directory.mode) {
            return Ok(upload_modes::UMASK);
        }
        let xattrs = if_present(self.xattrs_to_keep(directory).await)?.unwrap_or_default();
        let [access, default] = [AclKind::Access, AclKind::Default].map(|kind| {
            let found = xattrs.iter().find(|(name, _)| AclKind::of(name) == Some(kind));
            found.map(|(_, value)| &value[..])
        });
        Ok(upload_modes::umask_in(directory.mode, access, default))
    }

    /// Fails if a new entry in the directory at this depth would be the client's own directory, or a parent
    /// of it. The original may have been renamed, and its replacement would lack its permissions and its
    /// quota.
    pub(crate) fn require_home(&self, depth: usize) -> Result<(), CallError> {
        let home = &self.caller.rights.home;
        if depth >= home.len() {
            return Ok(());
        }
        Err(CallError::Denied(format!(
            "the token's directory /{} does not exist; an administrator must create it, or issue another token",
            crate::files::locate::display_names(home)
        )))
    }

    /// Returns the token's ID if a new directory `name` in `parent` would become one of its own.
    fn claimant(&self, parent: InodeNumber, name: &Name) -> Result<Option<u64>, CallError> {
        let token = self
            .caller
            .rights
            .limited_to
            .filter(|_| parent == InodeNumber::ROOT);
        if token.is_some()
            && (name.is_of_snapshots() || RESERVED.map(str::as_bytes).contains(&name.as_bytes()))
        {
            return Err(CallError::Denied(format!(
                "the name '{name}' is reserved for QuorumFS; choose another"
            )));
        }
        Ok(token)
    }

    /// Creates an empty file or directory. A `mode` takes the place of the umask, but a default ACL still
    /// narrows it. `path` leads to it, through `parent`. The command ends with `then`.
    pub(crate) async fn create(
        &self,
        parent: &Attributes,
        path: &[Name],
        kind: NewKind,
        mut mode: Option<u16>,
        mut then: Vec<Operation>,
    ) -> Result<Attributes, CallError> {
        let name = path.last().cloned().ok_or(CallError::Rejected(FsError::Exists))?;
        let directory = parent.inode;
        let mut umask = self.umask_in(parent).await?;
        let Owner { uid, gid } = self.owner_in(parent);
        let claimant = self
            .claimant(directory, &name)?
            .filter(|_| kind == NewKind::Directory);
        if let Some(token) = claimant {
            mode = Some(mode.unwrap_or(CLOSED_MODE) & !0o007);
            then.push(marking(Target::Created(0), token, &name));
        }
        let mode = match mode {
            None if kind == NewKind::Directory => DIRECTORY_MODE,
            None => FILE_MODE,
            Some(mode) => {
                let is_for_team =
                    std::mem::take(&mut umask) == TEAM_UMASK || self.default_acl(parent).await?.is_some();
                mode_of_copy(mode, is_for_team) | mode & 0o3000
            }
        };
        let new = NewInode { kind, mode, uid, gid };
        if let Some(team) = self.caller.rights.team_at(path) {
            let plain = Permissions::of_new(&new, umask, parent, self.default_acl(parent).await?.as_ref());
            then.splice(
                ..0,
                plain.changes_to(&plain.clone().for_team(team), Target::Created(0)),
            );
        }
        let create = Operation::Create {
            parent: Target::Inode(directory),
            name: name.clone(),
            inode: new.clone(),
            existing: IfExists::Refuse,
        };
        let described = [Vec::from_iter(claimant.is_none().then_some(create)), then.clone()].concat();
        self.decided(&described, |conditions| {
            let (name, new, then) = (name.clone(), new.clone(), [conditions, then.clone()].concat());
            self.change(move |filesystem| async move {
                filesystem
                    .make_node(directory, name.as_bytes(), new, umask, &then)
                    .await
            })
        })
        .await
    }

    /// Creates a file that has no name and counts against no quota until it is linked. The command ends with
    /// `then`.
    pub(crate) async fn create_unnamed(
        &self,
        new: NewFile,
        then: Vec<Operation>,
    ) -> Result<OpenFile, CallError> {
        self.decided(&then, |conditions| {
            let then = [conditions, then.clone()].concat();
            self.change(move |filesystem| async move {
                let handle = filesystem.create_unnamed(new, &then).await?;
                Ok(OpenFile::new(filesystem, handle))
            })
        })
        .await
    }

    /// Creates a file that has no name, and that the quotas of `directory` limit.
    pub(crate) async fn create_unnamed_in(
        &self,
        directory: InodeNumber,
        new: NewFile,
    ) -> Result<OpenFile, CallError> {
        self.change(|filesystem| async move {
            let handle = filesystem.create_unnamed_in(directory, new).await?;
            Ok(OpenFile::new(filesystem, handle))
        })
        .await
    }

    /// Stores `chunk` at `offset` of an unnamed file, when it is this upload's turn.
    pub(crate) async fn write_in_turn(
        &self,
        file: &OpenFile,
        offset: u64,
        chunk: Bytes,
        remaining_bytes: u64,
    ) -> Result<(), CallError> {
        let handle = file.handle;
        let turn = Arc::clone(&self.caller.service.upload_turns).next(chunk.len(), remaining_bytes);
        self.change(|filesystem| async move {
            let permit = interruptible(turn.map(|permit| permit.ok_or(FsError::TimedOut))).await?;
            let position = WritePosition::At(offset);
            filesystem
                .write(handle, position, chunk, Privileges::Keep, Transfer::default())
                .await?;
            quorumfs_runtime::spawn(filesystem.put_written(handle)?.map(|()| permit.complete()));
            Ok(())
        })
        .await
    }

    /// Fails with 403 if [`Access::link`] would.
    pub(crate) async fn require_linkable(&self, destination: &Destination) -> Result<(), CallError> {
        match destination.missing.first() {
            _ if !self.caller.rights.is_restricted() => Ok(()),
            Some(top) if self.claimant(destination.directory, top)?.is_some() => Ok(()),
            // The link itself deals with concurrent changes.
            _ => if_present(self.decide(&[naming(destination)]).await).map(drop),
        }
    }

    /// Gives a file its name, and returns it with the SHA-256 of [`Unlinked::Bytes`].
    pub(crate) async fn link(
        &self,
        data: Unlinked,
        new: NewFile,
        mut destination: Destination,
    ) -> Result<(Attributes, Option<Sha256>), CallError> {
        if !self.caller.rights.is_restricted() {
            return self.link_unchecked(data, new, destination).await;
        }
        if let Some(top) = destination.missing.first()
            && self.claimant(destination.directory, top)?.is_some()
        {
            let root = self.known(InodeNumber::ROOT).await?;
            Box::pin(self.create(
                &root,
                std::slice::from_ref(top),
                NewKind::Directory,
                None,
                Vec::new(),
            ))
            .await?;
            // The caller resolves the path again.
            return Err(CallError::Rejected(FsError::Stale));
        }
        let naming = naming(&destination);
        let replaced = Box::pin(self.dismantle(&mut destination.before, Some(&naming))).await?;
        let described = [&destination.before[..], &[naming]].concat();
        let linked = Box::pin(self.decided(&described, |conditions| {
            let mut destination = destination.clone();
            destination.before.splice(..0, conditions);
            self.link_unchecked(data.clone(), new, destination)
        }))
        .await?;
        self.discard(replaced).await;
        Ok(linked)
    }

    async fn link_unchecked(
        &self,
        data: Unlinked,
        new: NewFile,
        destination: Destination,
    ) -> Result<(Attributes, Option<Sha256>), CallError> {
        self.change(|filesystem| async move {
            Ok(match data {
                Unlinked::Bytes(content) => {
                    let stored = filesystem.store(new, content, destination).await?;
                    (stored.attributes, Some(stored.sha256))
                }
                Unlinked::File(handle) => (filesystem.link_into(handle, new, destination).await?, None),
            })
        })
        .await
    }

    pub(crate) async fn set_quota(
        &self,
        directory: InodeNumber,
        limits: Option<QuotaLimits>,
    ) -> Result<(), CallError> {
        self.decide(&[Operation::SetQuota { directory, limits }]).await?;
        self.change(|filesystem| async move { filesystem.set_quota(directory, limits).await })
            .await
    }

    /// Applies `action` with the rights of an administrator. Anybody who may restore may have the replaced
    /// state saved.
    pub(crate) async fn administer_snapshots(
        &self,
        action: SnapshotAction,
    ) -> Result<(Option<Snapshot>, Vec<UnfinishedMount>), CallError> {
        if !matches!(action, SnapshotAction::Create(_, SnapshotKind::BeforeRestore)) {
            self.decide(&[Operation::AdministerSnapshots(action.clone())])
                .await?;
        }
        let creates = matches!(action, SnapshotAction::Create(..));
        let access = if creates {
            self.outlasting_eviction()
        } else {
            self.clone()
        };
        let changed = access.change(|filesystem| async move {
            let change = filesystem.snapshots().administer_reporting(action);
            if creates {
                without_time_limit(change).await
            } else {
                change.await
            }
        });
        changed.await
    }
}

/// Returns the operation that makes the top-level directory `name` one of the token's own.
pub(crate) fn marking(inode: Target, token: u64, name: &Name) -> Operation {
    Operation::SetXattr {
        inode,
        name: mark_of(token),
        value: Bytes::copy_from_slice(name.as_bytes()),
        mode: XattrMode::Set,
    }
}

/// Returns the operation with which a link to `destination` changes a directory that exists already.
fn naming(destination: &Destination) -> Operation {
    let parent = Target::Inode(destination.directory);
    let NewFile { mode, uid, gid, .. } = destination.new_directory;
    match destination.missing.first() {
        Some(name) => Operation::Create {
            parent,
            name: name.clone(),
            inode: NewInode {
                kind: NewKind::Directory,
                mode,
                uid,
                gid,
            },
            existing: IfExists::Open,
        },
        None => Operation::Link {
            inode: Target::Created(0),
            parent,
            name: destination.name.clone(),
            existing: destination.existing,
        },
    }
}

/// Returns `conditions` followed by `operations`, whose references to each other are adjusted. It knows only
/// the operations that [`Access::decide`] can allow.
fn after(mut conditions: Vec<Operation>, operations: &[Operation]) -> Vec<Operation> {
    let count = conditions.len();
    conditions.extend_from_slice(operations);
    for operation in &mut conditions[count..] {
        let targets = match operation {
            Operation::Create { parent: one, .. }
            | Operation::CreateDetached { parent: one, .. }
            | Operation::Unlink { parent: one, .. }
            | Operation::RemoveDirectory { parent: one, .. }
            | Operation::Remove { parent: one, .. }
            | Operation::SetAttributes { inode: one, .. }
            | Operation::SetXattr { inode: one, .. }
            | Operation::RemoveXattr { inode: one, .. }
            | Operation::SetObject { inode: one, .. } => vec![one],
            Operation::Link {
                inode: one,
                parent: other,
                ..
            }
            | Operation::Rename {
                from_parent: one,
                to_parent: other,
                ..
            }
            | Operation::CopyRange {
                from: one, to: other, ..
            } => vec![one, other],
            _ => Vec::new(),
        };
        for target in targets {
            if let Target::Created(index) = target {
                *index += count as u16;
            }
        }
    }
    conditions
}
