//! MOVE, and the handover of a leaving user's home.
//!
//! A move is a rename. If it leads into another of a person's folders, the tree then gets the permissions of
//! that folder. Where a rename is impossible, as across a quota boundary, the tree is copied with shared
//! data, and the originals are removed.
//!
//! Invariants:
//! - Nobody moves an entry into another folder who may not read it, because it would become readable there.
//! - An original is removed only after its copy has a name, and only in the version that was copied.

use axum::http::HeaderMap;
use quorumfs_proto::command::{OpenBySender, RenameMode, Target};
use quorumfs_proto::folder::FolderKind;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::permissions::Owner;
use quorumfs_proto::rules::team::Permissions;
use quorumfs_proto::{Attributes, FileKind, FsError, Name, Operation};

use super::Call;
use super::changes::{Keeping, SourceAndDestination, requirements_of_destination};
use super::syntax::headers::Depth;
use crate::files::access::{ATTEMPTS_MAX, Caller, changed_each_time, fs_result, is_outdated};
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
        paths.from.of_any_kind()?;
        let (from, _) = self.entry(&paths.from).await?;
        // A walk is not worth it for a request that is refused anyway.
        self.access.decide(&[from.unlinking()]).await?;
        require_readable(&self.access, &from).await?;
        // The names that a file has elsewhere must keep their permissions, so it is copied.
        if !has_names_elsewhere(&self.access, &from).await?
            && let Some(Renamed { entry, is_new }) = self.rename(&mut paths).await?
        {
            let treat = |_: &Attributes, entry: Permissions| Treatment::Tree(arrival.adapt(entry));
            let hint = "it has been moved, but may have its former permissions; `quorumfs group open` corrects them in a \
                        team's folder";
            let changed = change_tree(&self.access, entry, &treat).await;
            return changed.map(|_| is_new).map_err(|error| error.hint(hint));
        }
        self.copy_and_remove(paths, Keeping::Adapted(arrival)).await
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

    async fn copy_and_remove(self, paths: SourceAndDestination, keeping: Keeping) -> Result<bool, ApiError> {
        let (from, _) = self.entry(&paths.from).await?;
        let guard = self.guard(&paths.from).await?.of_locks();
        let unlocked = paths.requirements_of_source(&guard, &from)?;
        // The user's own read-only directories move too, as they would with a rename.
        let access = self.access.clone().building();
        access.apply_unchecked(unlocked.clone()).await?;
        self.access.decide(&[from.unlinking()]).await?;
        require_removable(&access, &from).await?;
        let hint = format!(
            "'/{}' is a complete copy; compare what is left of the original with it, and then delete that",
            display_names(&paths.to.names)
        );
        let originals = Originals::default();
        let is_new = self
            .copy_as(paths, Depth::Infinity, keeping, Some(originals.clone()))
            .await?;
        let removed = originals.remove(&access, from, &unlocked).await;
        removed.map(|()| is_new).map_err(|error| error.hint(hint))
    }
}

impl Gateway {
    /// Moves the `home` of a leaving user into `heirs_home`, and gives all of it to `heir`. It is called
    /// `name` there, with a number if that is taken. Returns the new path.
    ///
    /// # Errors
    /// 404 if one of the homes does not exist, and 507 if the files do not fit.
    #[quorumfs_macros::compiled_once]
    pub async fn hand_over_home(
        &self,
        home: &[Name],
        name: &str,
        heirs_home: &[Name],
        heir: Owner,
    ) -> Result<Vec<Name>, ApiError> {
        let call = Call {
            access: Caller::internal(&self.0, Rights::unchecked(&[])).access().await?,
            headers: HeaderMap::new(),
        };
        let from = call.resource(home.to_vec()).await?;
        let mut number = 1;
        let to = loop {
            let name = if number == 1 {
                name.to_string()
            } else {
                format!("{name}-{number}")
            };
            let name = Name::new(name).map_err(|error| ErrorCode::InvalidName.because(error.to_string()))?;
            let to = call.resource([heirs_home, &[name]].concat()).await?;
            if to.found.is_none() {
                break to;
            }
            number += 1;
        };
        let path = to.names.clone();
        let paths = SourceAndDestination {
            from,
            to,
            may_replace: false,
            overrides_locks: true,
        };
        let (_, parent) = call.destination_entry(&paths).await?;
        let arrival = Arrival {
            folder: FolderKind::Home(heir),
            default_acl: call.access.default_acl(&parent).await?,
            former_team: None,
        };
        to_the_end(call.move_into_folder(paths, arrival)).await?;
        Ok(path)
    }
}
