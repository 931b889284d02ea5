//! MKCOL, DELETE and MOVE: one command each, however much is in a directory.

use std::sync::Arc;

use crate::webdav::headers::{Depth, overwrite};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::command::{Held, NewInode, NewKind, RenameMode, Target};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{FileKind, FsError, Name, Operation};

use super::super::access::verdict;
use super::super::error::ApiError;
use super::super::guard::{Entry, Guard, needs_newer_nodes};
use super::super::locate::display_names;
use super::super::store::{DIRECTORY_MODE, UMASK};
use super::place::{Resource, destination};
use super::{Call, bad_header};

/// Attempts if others change the names meanwhile.
const ATTEMPTS_MAX: usize = 20;

/// What becomes of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    /// It has the other name.
    Move,
    /// It stays.
    Copy,
}

/// A source and a destination that are looked at anew for each attempt.
#[derive(Clone, Debug)]
pub(super) struct Places {
    pub(super) from: Resource,
    pub(super) to: Resource,
    /// Whether what has the destination's name may be replaced.
    pub(super) may_replace: bool,
}

/// Whether another attempt may end otherwise, because others have changed the names in between.
pub(super) fn is_outdated(verdict: FsError) -> bool {
    matches!(
        verdict,
        FsError::NotFound
            | FsError::Exists
            | FsError::Stale
            | FsError::NotDirectory
            | FsError::IsDirectory
            | FsError::NotEmpty
    )
}

pub(super) fn changed_each_time() -> ApiError {
    ApiError::unavailable("others changed the names during each attempt")
}

/// Returns the operation that removes a name with all that it has.
pub(super) fn removal(entry: &Entry) -> Operation {
    Operation::Remove {
        parent: Target::Inode(entry.parent),
        name: entry.name(),
    }
}

impl Call {
    pub(super) async fn mkcol(self, place: Resource, body: &[u8]) -> Result<Response, ApiError> {
        if !body.is_empty() {
            let message = "MKCOL has no body that this server knows";
            return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "body", message));
        }
        if place.found.is_some() {
            return Err(exists_already(&place.names));
        }
        let (entry, parent) = self.entry(&place).await?;
        let guard = self.guard(&place).await?;
        let required = guard.requirements(&self.access, &entry, PathUse::Adds)?;
        let new = NewInode {
            kind: NewKind::Directory,
            mode: DIRECTORY_MODE,
            uid: parent.uid,
            gid: parent.gid,
        };
        let name = entry.name();
        let made = self.access.change(|filesystem| async move {
            filesystem
                .make_node_if(entry.parent, name.as_bytes(), new, UMASK, &required)
                .await
        });
        match verdict(made.await)? {
            Ok(_) => Ok(StatusCode::CREATED.into_response()),
            Err(FsError::Exists) => Err(exists_already(&place.names)),
            Err(other) => Err(other.into()),
        }
    }

    pub(super) async fn delete(self, mut place: Resource) -> Result<Response, ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let Some(kind) = place.found.as_ref().map(|found| found.kind) else {
                place.existing()?;
                return Err(FsError::NotFound.into());
            };
            let depth = self.header("depth")?.map(Depth::parse);
            if kind == FileKind::Directory && !matches!(depth, None | Some(Some(Depth::Infinity))) {
                return Err(bad_header("Depth", "a directory is deleted with all that it has"));
            }
            let (entry, _) = self.entry(&place).await?;
            let guard = self.guard(&place).await?;
            let mut operations = guard.requirements(&self.access, &entry, PathUse::Removes)?;
            let (parent, name) = (Target::Inode(entry.parent), entry.name());
            operations.push(match (self.access.has_conditions, kind) {
                (true, _) => removal(&entry),
                (false, FileKind::Directory) => Operation::RemoveDirectory { parent, name },
                (false, _) => Operation::Unlink {
                    parent,
                    name,
                    held: Held::Open,
                },
            });
            match verdict(self.access.together(operations).await)? {
                Ok(_) => return Ok(StatusCode::NO_CONTENT.into_response()),
                Err(FsError::NotEmpty) => {
                    return Err(needs_newer_nodes("to delete a directory that is not empty"));
                }
                Err(other) if is_outdated(other) => place = self.place(place.names).await?,
                Err(other) => return Err(other.into()),
            }
        }
        Err(changed_each_time())
    }

    pub(super) async fn move_or_copy(self, from: Resource, transfer: Transfer) -> Result<Response, ApiError> {
        let to = destination(&self.headers)?.ok_or_else(|| bad_header("Destination", "it is missing"))?;
        let may_replace = match self.header("overwrite")? {
            None => true,
            Some(value) => {
                overwrite(value).ok_or_else(|| bad_header("Overwrite", "it is neither T nor F"))?
            }
        };
        let source = from.existing()?;
        let depth = match self.header("depth")? {
            None => Depth::Infinity,
            Some(value) => Depth::parse(value).ok_or_else(|| bad_header("Depth", "it is 0 or infinity"))?,
        };
        let is_permitted = match (transfer, source.kind) {
            (_, kind) if kind != FileKind::Directory => true,
            (Transfer::Move, _) => depth == Depth::Infinity,
            (Transfer::Copy, _) => depth != Depth::One,
        };
        if !is_permitted {
            return Err(bad_header(
                "Depth",
                "a directory is moved with all that it has, and copied with all or nothing",
            ));
        }
        let to = self.place(to).await?;
        refuse_overlap(&from.names, &to.names)?;
        let places = Places {
            from,
            to,
            may_replace,
        };
        let is_new = match transfer {
            Transfer::Move => self.move_to(places).await?,
            Transfer::Copy => Arc::new(self).copy(places, depth).await?,
        };
        Ok(match is_new {
            true => StatusCode::CREATED.into_response(),
            false => StatusCode::NO_CONTENT.into_response(),
        })
    }

    /// Moves; returns whether the destination named nothing before.
    async fn move_to(self, mut places: Places) -> Result<bool, ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let source = places.from.existing()?.clone();
            let (from, _) = self.entry(&places.from).await?;
            let (into, replaced) = self.destination_entry(&places).await?;
            let guard = self.guard(&places.from).await?;
            let mut operations = guard.requirements(&self.access, &from, PathUse::Removes)?;
            operations.extend(self.requirements_of_destination(&guard, &into)?);
            let mut mode = RenameMode::NoReplace;
            let rename = |mode| Operation::Rename {
                from_parent: Target::Inode(from.parent),
                from_name: from.name(),
                to_parent: Target::Inode(into.parent),
                to_name: into.name(),
                mode,
                held: Held::Open,
            };
            match replaced {
                None => {}
                // Both names are of one file: a rename would keep them.
                Some(found) if found.inode == source.inode => operations.push(removal(&into)),
                // No reader misses the name, not even within the command.
                Some(found) if found.kind != FileKind::Directory && source.kind != FileKind::Directory => {
                    mode = RenameMode::Replace;
                }
                Some(_) if !self.access.has_conditions => {
                    return Err(needs_newer_nodes("to replace a directory"));
                }
                Some(_) => operations.push(removal(&into)),
            }
            operations.push(rename(mode));
            match verdict(self.access.together(operations).await)? {
                Ok(_) => return Ok(into.found.is_none()),
                // Copied and then removed, it could lose what others write there in between.
                Err(FsError::CrossesQuota) => {
                    let message =
                        "other quotas count there, and for a directory with all it has that takes a copy";
                    return Err(ApiError::conflict("crosses_quota", message)
                        .hint("copy the directory, and delete the old one when that is complete"));
                }
                Err(other) if is_outdated(other) => self.look_again(&mut places).await?,
                Err(other) => return Err(other.into()),
            }
        }
        Err(changed_each_time())
    }

    /// Returns the destination, and what it replaces.
    ///
    /// # Errors
    /// 412 if it may not replace that.
    pub(super) async fn destination_entry(
        &self,
        places: &Places,
    ) -> Result<(Entry, Option<quorumfs_proto::Attributes>), ApiError> {
        let (into, _) = self.entry(&places.to).await?;
        let replaced = into.found.clone();
        match replaced.is_some() && !places.may_replace {
            false => Ok((into, replaced)),
            true => {
                let message = format!("'{}' exists", display_names(&into.path));
                Err(ApiError::new(StatusCode::PRECONDITION_FAILED, "exists", message)
                    .hint("with Overwrite: F nothing is replaced"))
            }
        }
    }

    /// Returns what the change of a destination requires: preconditions are about the source.
    pub(super) fn requirements_of_destination(
        &self,
        guard: &Guard,
        into: &Entry,
    ) -> Result<Vec<Operation>, ApiError> {
        let change = if into.found.is_some() {
            PathUse::Replaces
        } else {
            PathUse::Adds
        };
        guard.of_locks().requirements(&self.access, into, change)
    }

    pub(super) async fn look_again(&self, places: &mut Places) -> Result<(), ApiError> {
        places.from = self.place(std::mem::take(&mut places.from.names)).await?;
        places.to = self.place(std::mem::take(&mut places.to.names)).await?;
        Ok(())
    }
}

/// Refuses a destination that is the source, above it or below it: the one would destroy the other.
fn refuse_overlap(from: &[Name], to: &[Name]) -> Result<(), ApiError> {
    if !from.starts_with(to) && !to.starts_with(from) {
        return Ok(());
    }
    let message = format!(
        "'{}' cannot become '{}': one has the other in it",
        display_names(from),
        display_names(to)
    );
    Err(ApiError::new(StatusCode::FORBIDDEN, "onto_itself", message))
}

fn exists_already(names: &[Name]) -> ApiError {
    let message = format!("'{}' exists already", display_names(names));
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "exists", message)
}
