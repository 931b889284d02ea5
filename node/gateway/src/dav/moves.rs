//! MOVE, and the handover of a leaving user's home.
//!
//! A move is a rename. If it leads into another of a person's folders, the tree then gets the permissions of
//! that folder. Where a rename is impossible, as across a quota boundary, the tree is copied with shared
//! data, and the originals are removed.
//!
//! Invariants:
//! - Nobody moves an entry into another folder who may not read it, because it would become readable there.
//! - An original is removed only after its copy has a name, and only in the version that was copied.
//! - A move that was interrupted after its tree got the new name is completed by repeating it.
//! - A move never replaces the copy that another request for the same move has made.

use axum::http::HeaderMap;
use quorumfs_proto::command::{OpenBySender, RenameMode, Target};
use quorumfs_proto::folder::FolderKind;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::permissions::Owner;
use quorumfs_proto::rules::team::Permissions;
use quorumfs_proto::{Attributes, FileKind, FsError, Name, Operation};

use super::Call;
use super::changes::{Keeping, SourceAndDestination, requirements_of_destination};
use super::resource::Resource;
use super::syntax::headers::Depth;
use super::unfinished::{Mark, awaited_home, is_unfinished};
use crate::files::access::{
    ATTEMPTS_MAX, Access, changed_each_time, fs_result, if_present, if_visible, is_outdated,
};
use crate::files::conditional::{Entry, Guard, Version};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate::display_names;
use crate::files::originals::{Originals, has_names_elsewhere, require_readable, require_removable};
use crate::files::teams::{Arrival, changes_folder};
use crate::files::tree_permissions::{Treatment, change_tree, to_the_end};
use crate::files::{Actor, Gateway, Rights};

/// The result of a rename.
struct Renamed {
    /// The entry at its new place.
    entry: Entry,
    /// Whether the destination did not exist before.
    is_new: bool,
}

/// The second half of a move that copies.
struct Removal {
    access: Access,
    from: Entry,
    to: Vec<Name>,
    /// The conditions for taking `from` away.
    unlocked: Vec<Operation>,
}

impl Removal {
    async fn run(self, originals: Originals) -> Result<(), ApiError> {
        let Removal {
            access,
            from,
            to,
            unlocked,
        } = self;
        let tree = from
            .found
            .as_ref()
            .filter(|found| found.kind == FileKind::Directory)
            .map(|found| found.inode);
        let mark = tree.map(|tree| Mark::of_move(tree, &to));
        let hint = format!(
            "'/{}' is a complete copy; repeat the move, or compare what is left of the original with the \
             copy, and then delete that",
            display_names(&to)
        );
        let mut removed = originals.remove(&access, from, &unlocked).await;
        // A repetition of the request may have removed what this one has missed.
        if removed.is_err()
            && let Some(tree) = tree
            && let Ok(left) = if_present(access.attributes(tree).await)
            && left.is_none_or(|left| left.links == 0)
        {
            removed = Ok(());
        }
        removed.map_err(|error| error.hint(hint))?;
        if let Some(mark) = mark
            && let Some(copy) = if_visible(access.resolve(&to).await)?
        {
            mark.remove(&access, copy.inode).await?;
        }
        Ok(())
    }
}

impl SourceAndDestination {
    /// Returns the conditions for taking the source, which is `from`, away.
    fn requirements_of_source(&self, guard: &Guard, from: &Entry) -> Result<Vec<Operation>, ApiError> {
        if self.overrides_locks {
            return Ok(vec![from.unchanged(Version::Any)]);
        }
        guard.requirements(from, PathUse::Removes)
    }
}

impl Call {
    /// Performs the move. Returns `true` if the destination did not exist before.
    pub(super) async fn move_to(self, mut paths: SourceAndDestination) -> Result<bool, ApiError> {
        if is_unfinished(&self.access, &paths.from, &paths.to).await? {
            return to_the_end(self.finish_copying_move(paths)).await;
        }
        let (from, to) = (&paths.from.names, &paths.to.names);
        if changes_folder(&self.access.caller.rights, from, to) {
            let (_, parent) = self.destination_entry(&paths).await?;
            if let Some(arrival) = Arrival::of(&self.access, from, to, &parent).await? {
                return to_the_end(self.move_into_folder(paths, arrival)).await;
            }
        }
        if let Some(renamed) = self.rename(&mut paths).await? {
            return Ok(renamed.is_new);
        }
        let keeping = if self.access.caller.rights.actor == Actor::Unchecked {
            Keeping::Everything
        } else {
            self.keeping_of_copy(&paths).await?
        };
        to_the_end(self.copy_and_remove(paths, keeping)).await
    }

    async fn move_into_folder(
        self,
        mut paths: SourceAndDestination,
        arrival: Arrival,
    ) -> Result<bool, ApiError> {
        let source = paths.from.of_any_kind()?.inode;
        let (from, _) = self.entry(&paths.from).await?;
        // A walk is not worth it for a request that is refused anyway.
        self.access.decide(&[from.unlinking()]).await?;
        require_readable(&self.access, &from).await?;
        // The names that a file has elsewhere must keep their permissions, so it is copied.
        if !has_names_elsewhere(&self.access, &from).await? {
            let mark = Mark::of_move(source, &paths.to.names);
            mark.set(&self.access, source).await?;
            match self.rename(&mut paths).await {
                Ok(Some(Renamed { entry, is_new })) => {
                    return self.adapt_tree(entry, &arrival).await.map(|()| is_new);
                }
                // The rename may have happened, so the mark must stay.
                Err(error) if error.status.is_server_error() => return Err(error),
                refused => {
                    mark.remove(&self.access, source).await?;
                    refused?;
                }
            }
        }
        self.copy_and_remove(paths, Keeping::Adapted(arrival)).await
    }

    /// Gives the renamed tree `top` the permissions of its new folder.
    async fn adapt_tree(&self, top: Entry, arrival: &Arrival) -> Result<(), ApiError> {
        let inode = top.found.as_ref().ok_or(FsError::NotFound)?.inode;
        let mark = Mark::of_move(inode, &top.path);
        let treat = |_: &Attributes, entry: Permissions| Treatment::Tree(arrival.adapt(entry));
        let changed = change_tree(&self.access, top, &treat).await;
        let hint = "it has been moved, but may have its former permissions; repeat the move to correct them";
        changed.map_err(|error| error.hint(hint))?;
        Ok(mark.remove(&self.access, inode).await?)
    }

    /// Serves a move whose source is missing. Fails with 404 unless it completes an interrupted one.
    pub(super) async fn finish_renaming_move(self, from: Resource, to: Vec<Name>) -> Result<(), ApiError> {
        if !changes_folder(&self.access.caller.rights, &from.names, &to) {
            return Err(from.not_found());
        }
        let to = match self.resource(to).await {
            Err(error) if error.status.is_client_error() => return Err(from.not_found()),
            resolved => resolved?,
        };
        if !is_unfinished(&self.access, &from, &to).await? {
            return Err(from.not_found());
        }
        let (top, parent) = self.entry(&to).await?;
        // Whoever may not change the destination cannot have begun the move.
        self.access.decide(&[top.unlinking()]).await?;
        let arrival = Arrival::of(&self.access, &from.names, &to.names, &parent).await?;
        let arrival = arrival.ok_or_else(|| from.not_found())?;
        to_the_end(async move { self.adapt_tree(top, &arrival).await }).await
    }

    /// Returns `None` if the source cannot be renamed to the destination, but could be copied.
    async fn rename(&self, paths: &mut SourceAndDestination) -> Result<Option<Renamed>, ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let source = paths.from.of_any_kind()?;
            let (from, _) = self.entry(&paths.from).await?;
            let (into, _) = self.destination_entry(paths).await?;
            let guard = self.guard(&paths.from).await?;
            let mut operations = paths.requirements_of_source(&guard, &from)?;
            operations.extend(requirements_of_destination(&guard, &into)?);
            let mut mode = RenameMode::NoReplace;
            match &into.found {
                None => {}
                // Both names are hard links to the same file, so a plain rename would keep both.
                Some(found) if found.inode == source.inode => operations.push(into.removal()),
                // Replace by rename, so that the name is never missing, even within the command.
                Some(found) if found.kind != FileKind::Directory && source.kind != FileKind::Directory => {
                    mode = RenameMode::Replace;
                }
                Some(_) => operations.push(into.removal()),
            }
            operations.push(Operation::Rename {
                from_parent: Target::Inode(from.parent),
                from_name: from.name(),
                to_parent: Target::Inode(into.parent),
                to_name: into.name(),
                mode,
                held: OpenBySender::Yes,
            });
            match fs_result(self.access.apply(operations).await)? {
                Ok(_) => {
                    let is_new = into.found.is_none();
                    let found = from.found;
                    let entry = Entry { found, ..into };
                    return Ok(Some(Renamed { entry, is_new }));
                }
                Err(FsError::CrossesQuota) => return Ok(None),
                Err(other) if is_outdated(other) => self.resolve_again(paths).await?,
                Err(other) => return Err(other.into()),
            }
        }
        Err(changed_each_time())
    }

    /// Fails unless all of the source can be removed.
    async fn plan_removal(&self, paths: &SourceAndDestination) -> Result<Removal, ApiError> {
        let (from, _) = self.entry(&paths.from).await?;
        let guard = self.guard(&paths.from).await?.of_locks();
        let unlocked = paths.requirements_of_source(&guard, &from)?;
        // The user's own read-only directories move too, as they would with a rename.
        let access = self.access.clone().building();
        access.apply_unchecked(unlocked.clone()).await?;
        self.access.decide(&[from.unlinking()]).await?;
        require_removable(&access, &from).await?;
        let to = paths.to.names.clone();
        Ok(Removal {
            access,
            from,
            to,
            unlocked,
        })
    }

    async fn copy_and_remove(self, paths: SourceAndDestination, keeping: Keeping) -> Result<bool, ApiError> {
        let removal = self.plan_removal(&paths).await?;
        let originals = Originals::default();
        let is_new = self
            .copy_as(paths, Depth::Infinity, keeping, Some(originals.clone()))
            .await?;
        removal.run(originals).await.map(|()| is_new)
    }

    /// Removes the originals that an interrupted move has left. Copying them again would replace the complete
    /// copy with a part of it.
    async fn finish_copying_move(self, paths: SourceAndDestination) -> Result<bool, ApiError> {
        let removal = self.plan_removal(&paths).await?;
        let originals = Originals::matching(&removal.access, &removal.from, paths.to.of_any_kind()?).await?;
        removal.run(originals).await.map(|()| true)
    }

    /// Does the work of [`Gateway::hand_over_home`], except for the mark of `heirs_home`.
    async fn hand_over(
        self,
        from: Resource,
        leaver: &str,
        heirs_home: &[Name],
        heir: Owner,
    ) -> Result<Option<Vec<Name>>, ApiError> {
        let mut number = 1;
        let to = loop {
            let name = if number == 1 {
                leaver.to_string()
            } else {
                format!("{leaver}-{number}")
            };
            let name = Name::new(name).map_err(|error| ErrorCode::InvalidName.because(error.to_string()))?;
            let to = self.resource([heirs_home, &[name]].concat()).await?;
            if to.found.is_none() || is_unfinished(&self.access, &from, &to).await? {
                break to;
            }
            number += 1;
        };
        let (top, parent) = self.entry(&to).await?;
        let arrival = Arrival {
            folder: FolderKind::Home(heir),
            default_acl: self.access.default_acl(&parent).await?,
            former_team: None,
        };
        let path = to.names.clone();
        let paths = SourceAndDestination {
            from,
            to,
            may_replace: false,
            overrides_locks: true,
        };
        match (paths.from.found.is_some(), paths.to.found.is_some()) {
            (true, false) => self.move_into_folder(paths, arrival).await.map(drop)?,
            (true, true) => self.finish_copying_move(paths).await.map(drop)?,
            (false, true) => self.adapt_tree(top, &arrival).await?,
            (false, false) => return Ok(None),
        }
        Ok(Some(path))
    }
}

impl Gateway {
    async fn administrators_call(&self) -> Result<Call, ApiError> {
        Ok(Call {
            access: self.access(Rights::unchecked(&[])).await?,
            headers: HeaderMap::new(),
        })
    }

    /// Records that `heirs_home` is to receive the `home` of the user `leaver`, who can then be removed.
    ///
    /// # Errors
    /// 404 if `heirs_home` does not exist.
    #[quorumfs_macros::compiled_once]
    pub async fn announce_handover(
        &self,
        home: &[Name],
        leaver: &str,
        heirs_home: &[Name],
    ) -> Result<(), ApiError> {
        let call = self.administrators_call().await?;
        let receiver = call.resource(heirs_home.to_vec()).await?.existing()?.inode;
        let mark = Mark::of_handover(leaver, home)?;
        Ok(mark.set(&call.access, receiver).await?)
    }

    /// Returns the home of `leaver` if its handover to `heirs_home` was announced, and has not been finished.
    ///
    /// # Errors
    /// 503 if the cluster is unavailable.
    #[quorumfs_macros::compiled_once]
    pub async fn announced_home(
        &self,
        leaver: &str,
        heirs_home: &[Name],
    ) -> Result<Option<Vec<Name>>, ApiError> {
        let call = self.administrators_call().await?;
        let receiver = call.resource(heirs_home.to_vec()).await?;
        Ok(awaited_home(&call.access, leaver, &receiver).await?)
    }

    /// Moves the `home` of the user `leaver` into `heirs_home`, and gives all of it to `heir`. It has the
    /// user's name there, with a number if that is taken. Returns the new path, or `None` if nothing was left
    /// to do.
    ///
    /// # Errors
    /// 404 if `heirs_home` does not exist, and 507 if the files do not fit. A repetition completes the work.
    #[quorumfs_macros::compiled_once]
    pub async fn hand_over_home(
        &self,
        home: &[Name],
        leaver: &str,
        heirs_home: &[Name],
        heir: Owner,
    ) -> Result<Option<Vec<Name>>, ApiError> {
        let call = self.administrators_call().await?;
        let from = call.resource(home.to_vec()).await?;
        let receiver = call.resource(heirs_home.to_vec()).await?.existing()?.inode;
        let mark = Mark::of_handover(leaver, home)?;
        let (access, leaver, heirs_home) = (call.access.clone(), leaver.to_string(), heirs_home.to_vec());
        to_the_end(async move {
            let path = Box::pin(call.hand_over(from, &leaver, &heirs_home, heir)).await?;
            mark.remove(&access, receiver).await?;
            Ok(path)
        })
        .await
    }
}
