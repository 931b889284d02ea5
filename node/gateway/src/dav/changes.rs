//! MKCOL, DELETE and MOVE. Each is a single atomic command, regardless of the size of the directory.

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::command::{Held, NewKind, RenameMode, Target};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{Attributes, FileKind, FsError, Name, Operation};

use super::resource::{Resource, destination};
use super::syntax::headers::{Depth, overwrite};
use super::{Call, bad_header};
use crate::files::access::{ATTEMPTS_MAX, changed_each_time, fs_result, is_outdated, needs_newer_nodes};
use crate::files::conditional::{Entry, Guard};
use crate::files::error::ApiError;
use crate::files::locate::display_names;
use crate::files::omitted::{Omitted, would_lose_excluded};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    Move,
    Copy,
}

/// The source and destination of a MOVE or COPY, which are resolved again for each attempt.
#[derive(Clone, Debug)]
pub(super) struct SourceAndDestination {
    pub(super) from: Resource,
    pub(super) to: Resource,
    /// Whether an existing destination may be replaced.
    may_replace: bool,
}

impl Call {
    pub(super) async fn mkcol(self, resource: Resource, body: &[u8]) -> Result<Response, ApiError> {
        if !body.is_empty() {
            let message = "MKCOL with a request body is not supported";
            return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "body", message));
        }
        if resource.found.is_some() {
            return Err(exists_already(&resource.names));
        }
        let (entry, parent) = self.entry(&resource).await?;
        let guard = self.guard(&resource).await?;
        let required = guard.requirements(&self.access, &entry, PathUse::Adds)?;
        let made = self
            .access
            .create(&parent, entry.name(), NewKind::Directory, required);
        match fs_result(made.await)? {
            Ok(_) => Ok(StatusCode::CREATED.into_response()),
            Err(FsError::Exists) => Err(exists_already(&resource.names)),
            Err(other) => Err(other.into()),
        }
    }

    pub(super) async fn delete(self, mut resource: Resource) -> Result<Response, ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let kind = resource.found.as_ref().ok_or_else(|| resource.not_found())?.kind;
            if self.depth()? != Some(Depth::Infinity) && kind == FileKind::Directory {
                return Err(bad_header("Depth", "deleting a directory requires infinity"));
            }
            let (entry, _) = self.entry(&resource).await?;
            let guard = self.guard(&resource).await?;
            let mut operations = guard.requirements(&self.access, &entry, PathUse::Removes)?;
            operations.push(if self.access.has_conditions {
                entry.removal()
            } else {
                entry.unlinking()
            });
            match fs_result(self.access.apply(operations).await)? {
                Ok(_) => return Ok(StatusCode::NO_CONTENT.into_response()),
                Err(FsError::NotEmpty) => {
                    return Err(needs_newer_nodes("deleting a non-empty directory"));
                }
                Err(other) if is_outdated(other) => resource = self.resource(resource.names).await?,
                Err(other) => return Err(other.into()),
            }
        }
        Err(changed_each_time())
    }

    pub(super) async fn move_or_copy(self, from: Resource, transfer: Transfer) -> Result<Response, ApiError> {
        let to = destination(&self.headers)?.ok_or_else(|| bad_header("Destination", "it is missing"))?;
        let may_replace = match self.header("overwrite")? {
            None => true,
            Some(value) => overwrite(value).ok_or_else(|| bad_header("Overwrite", "expected T or F"))?,
        };
        let source = from.existing()?;
        let depth = self
            .depth()?
            .ok_or_else(|| bad_header("Depth", "expected 0 or infinity"))?;
        let is_permitted = match transfer {
            Transfer::Move => depth == Depth::Infinity,
            Transfer::Copy => depth != Depth::One,
        };
        if source.kind == FileKind::Directory && !is_permitted {
            return Err(bad_header(
                "Depth",
                "moving a directory requires infinity, and copying one requires 0 or infinity",
            ));
        }
        let to = self.resource(to).await?;
        reject_overlap(&from.names, &to.names)?;
        let omitted = Omitted::in_source(&self.access, source.inode).await?;
        if let Some(replaced) = to
            .found
            .as_ref()
            .filter(|_| may_replace && source.inode.is_past())
        {
            let live = Omitted::of(&self.access, None).await?;
            if omitted.has_excluded(source.inode)
                || live.has_excluded(replaced.inode)
                || live.covers(&to.names)
            {
                return Err(would_lose_excluded(&to.names));
            }
        }
        let excluded = omitted.headers(source.inode);
        let paths = SourceAndDestination {
            from,
            to,
            may_replace,
        };
        let is_new = match transfer {
            Transfer::Move => self.move_to(paths).await?,
            Transfer::Copy => self.copy(paths, depth).await?,
        };
        Ok(if is_new {
            (StatusCode::CREATED, excluded).into_response()
        } else {
            StatusCode::NO_CONTENT.into_response()
        })
    }

    /// Performs the move. Returns `true` if the destination did not exist before.
    async fn move_to(self, mut paths: SourceAndDestination) -> Result<bool, ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let source = paths.from.existing()?;
            let (from, _) = self.entry(&paths.from).await?;
            let (into, _) = self.destination_entry(&paths).await?;
            let guard = self.guard(&paths.from).await?;
            let mut operations = guard.requirements(&self.access, &from, PathUse::Removes)?;
            operations.extend(self.requirements_of_destination(&guard, &into)?);
            let mut mode = RenameMode::NoReplace;
            match &into.found {
                None => {}
                // Both names are hard links to the same file, so a plain rename would keep both.
                Some(found) if found.inode == source.inode => operations.push(into.removal()),
                // Replace by rename, so that the name is never missing, even within the command.
                Some(found) if found.kind != FileKind::Directory && source.kind != FileKind::Directory => {
                    mode = RenameMode::Replace;
                }
                Some(_) if !self.access.has_conditions => {
                    return Err(needs_newer_nodes("replacing a directory"));
                }
                Some(_) => operations.push(into.removal()),
            }
            operations.push(Operation::Rename {
                from_parent: Target::Inode(from.parent),
                from_name: from.name(),
                to_parent: Target::Inode(into.parent),
                to_name: into.name(),
                mode,
                held: Held::Open,
            });
            match fs_result(self.access.apply(operations).await)? {
                Ok(_) => return Ok(into.found.is_none()),
                // Do not fall back to copy and delete, which could lose concurrent writes to the source.
                Err(FsError::CrossesQuota) => {
                    let message = "a directory cannot be moved across a quota boundary, or out of a directory that is excluded from snapshots";
                    return Err(ApiError::conflict("crosses_quota", message)
                        .hint("copy the directory, then delete the original"));
                }
                Err(other) if is_outdated(other) => self.resolve_again(&mut paths).await?,
                Err(other) => return Err(other.into()),
            }
        }
        Err(changed_each_time())
    }

    /// Returns the destination and its parent. Fails with 412 if it exists and must not be overwritten.
    pub(super) async fn destination_entry(
        &self,
        paths: &SourceAndDestination,
    ) -> Result<(Entry, Attributes), ApiError> {
        let (into, parent) = self.entry(&paths.to).await?;
        if into.found.is_some() && !paths.may_replace {
            let message = format!("'{}' already exists", display_names(&into.path));
            Err(ApiError::new(StatusCode::PRECONDITION_FAILED, "exists", message)
                .hint("send Overwrite: T to replace it"))
        } else {
            Ok((into, parent))
        }
    }

    /// Returns the lock conditions for the destination. HTTP preconditions apply only to the source.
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

    pub(super) async fn resolve_again(&self, paths: &mut SourceAndDestination) -> Result<(), ApiError> {
        paths.from = self.resource(std::mem::take(&mut paths.from.names)).await?;
        paths.to = self.resource(std::mem::take(&mut paths.to.names)).await?;
        Ok(())
    }
}

/// Rejects a destination that is the source, its ancestor or its descendant, because one would destroy the other.
fn reject_overlap(from: &[Name], to: &[Name]) -> Result<(), ApiError> {
    if !from.starts_with(to) && !to.starts_with(from) {
        return Ok(());
    }
    let message = format!(
        "cannot move or copy '{}' to '{}': the paths are the same, or one contains the other",
        display_names(from),
        display_names(to)
    );
    Err(ApiError::forbidden("onto_itself", message))
}

fn exists_already(names: &[Name]) -> ApiError {
    let message = format!("'{}' already exists", display_names(names));
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "exists", message)
}
