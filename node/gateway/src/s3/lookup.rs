//! Resolves keys, and decides whether the inode at a key is an object.
//!
//! A key resolves with one query, unless it leads into a snapshot. Symbolic links are never followed. A key
//! exists exactly if a listing shows it; for an empty directory from a mount, that is a listing with the
//! delimiter `/`.

use quorumfs_proto::object::{Object, ObjectDetail, ObjectLookup, Part};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::permissions::READ;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Operation};

use super::public::blocked_at;
use super::request::{self, no_such_bucket, no_such_key};
use super::syntax::error::{Code, S3Error};
use crate::files::access::{Access, OpenFile, if_exists};
use crate::files::conditional::{Entry, unlocked};
use crate::files::locate::kind_name;

/// Whether `found` is the object of a key that does or does not end in a slash.
fn is_object(found: &Object, is_folder: bool) -> bool {
    match found.attributes.kind {
        FileKind::File => !is_folder,
        FileKind::Directory => {
            is_folder && !found.is_implicit && (found.record.is_some() || found.attributes.size == 0)
        }
        _ => false,
    }
}

/// Returns the components of `path` that do not exist.
fn absent<'a>(path: &'a [Name], lookup: &ObjectLookup) -> &'a [Name] {
    if lookup.found.is_some() || lookup.blocked_by.is_some() {
        return &[];
    }
    path.get(lookup.directories.len().saturating_sub(1)..)
        .unwrap_or_default()
}

/// A path that is about to be changed, followed as far as it exists.
pub(super) struct Resolved<'a> {
    path: &'a [Name],
    pub(super) lookup: Box<ObjectLookup>,
    /// The deepest existing directory above the last component.
    pub(super) directory: Attributes,
}

impl<'a> Resolved<'a> {
    /// Resolves `path`, whose first `bucket_depth` components lead to its bucket.
    pub(super) async fn of(
        access: &Access,
        path: &'a [Name],
        bucket_depth: usize,
    ) -> Result<Resolved<'a>, S3Error> {
        let lookup = access.object(InodeNumber::ROOT, path.to_vec()).await?;
        // A real entry with this name would hide the snapshots.
        if absent(path, &lookup).iter().any(Name::is_of_snapshots) {
            return Err(Code::AccessDenied.because(
                "the name .snapshots is reserved for snapshots, which are read-only; use another key",
            ));
        }
        let directory = match lookup.directories.last() {
            Some(directory) if lookup.directories.len() > bucket_depth => directory.attributes.clone(),
            _ => return Err(no_such_bucket()),
        };
        Ok(Resolved {
            path,
            lookup,
            directory,
        })
    }

    /// Returns the object at the path.
    pub(super) fn object(&self, is_folder: bool) -> Option<&Object> {
        self.lookup
            .found
            .as_ref()
            .filter(|found| is_object(found, is_folder))
    }

    /// Returns the parent directories that do not exist.
    pub(super) fn missing_parents(&self) -> &'a [Name] {
        absent(self.path, &self.lookup)
            .split_last()
            .map_or(&[], |(_, parents)| parents)
    }

    /// Returns the last entry that was looked up: the end of the path, or its first missing component.
    pub(super) fn entry(&self) -> Entry {
        Entry {
            path: self
                .path
                .iter()
                .take(self.lookup.directories.len())
                .cloned()
                .collect(),
            parent: self.directory.inode,
            found: self.lookup.found.as_ref().map(|found| found.attributes.clone()),
        }
    }

    /// Returns the condition that no WebDAV lock forbids `change` to [`Resolved::entry`].
    pub(super) fn unlocked(&self, change: PathUse) -> Vec<Operation> {
        vec![unlocked(self.entry().path, change)]
    }

    /// Fails unless the path is free for an inode of `kind`, or leads to one.
    pub(super) fn require_kind(&self, kind: FileKind) -> Result<(), S3Error> {
        let (found, needed) = match (&self.lookup.blocked_by, &self.lookup.found) {
            (Some(obstacle), _) => (obstacle.kind, FileKind::Directory),
            (None, Some(found)) if found.attributes.kind != kind => (found.attributes.kind, kind),
            _ => return Ok(()),
        };
        Err(Code::KeyConflict.because(format!(
            "keys are paths, and this key needs '{}' to be a {}, but it is a {}; delete that or use another key",
            self.entry().name(),
            kind_name(needed),
            kind_name(found)
        )))
    }
}

/// An object that is being read. All fields describe the same version.
pub(super) struct Found {
    /// The object. The size of a folder is 0.
    pub(super) object: Object,
    pub(super) parts: Vec<Part>,
    /// The open file, if extents were requested and the object is not a folder.
    pub(super) file: Option<OpenFile>,
}

/// Finds an object for reading, and opens it if `detail` requests its extents.
pub(super) async fn find(
    access: &Access,
    at: &request::Object,
    detail: ObjectDetail,
) -> Result<Found, S3Error> {
    let path = at.path.names();
    let (mut lookup, mut file) = access
        .object_with(InodeNumber::ROOT, path.to_vec(), detail)
        .await?;
    let bucket = lookup.directories.get(at.bucket_path.len());
    let is_replaced = at.bucket_inode != bucket.map(|bucket| bucket.attributes.inode);
    if at.bucket_inode.is_some() && (is_replaced || Box::pin(blocked_at(access, &lookup)).await?.is_some()) {
        return Err(Code::AccessDenied.because("the request must be signed"));
    }
    if absent(path, &lookup).first().is_some_and(Name::is_of_snapshots) {
        // `resolve` decides which snapshots the token may enter.
        let Some(past) = if_exists(access.resolve(path).await)? else {
            return Err(at.missing(access).await);
        };
        (lookup, file) = access.object_with(past.inode, Vec::new(), detail).await?;
    } else if lookup.directories.len() <= at.bucket_path.len() {
        return Err(no_such_bucket());
    }
    let ObjectLookup { found, parts, .. } = *lookup;
    let mut object = found
        .filter(|found| is_object(found, at.key.is_folder()))
        .ok_or_else(no_such_key)?;
    access.require(&object.attributes, READ).await?;
    if at.key.is_folder() {
        object.attributes.size = 0;
    } else if detail.extents && file.is_none() {
        return Err(FsError::Stale.into());
    }
    Ok(Found { object, parts, file })
}
