//! Directories as S3 sees them: creates folder markers (keys that end in a slash), prunes implicit
//! directories, and removes buckets and folders that contain no objects.
//!
//! A directory is pruned only by `RemoveDirectory`, in a command that requires it to be implicit. Pruning
//! therefore cannot take a concurrent upload or a new marker with it. A directory that is left behind is
//! hidden from S3.

use quorumfs_proto::command::{Condition, NewKind, Target};
use quorumfs_proto::key_listing::UPLOADS_DIRECTORY;
use quorumfs_proto::limits::COMMAND_OPERATIONS_MAX;
use quorumfs_proto::object::{Object, ObjectChange, ObjectRecord};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Operation, Outcome};

use super::conditions::WriteCondition;
use super::lookup::Resolved;
use super::request;
use super::syntax::error::{Code, S3Error};
use crate::files::access::{ATTEMPTS_MAX, Access, changed_each_time, unless_outdated};
use crate::files::conditional::{Entry, Version, unchanged, unlocked};
use crate::files::entries::Entries;
use crate::files::error::CallError;

/// The maximum number of directories that one request visits to clear a name of hidden directories.
const CLEARING_STEPS_MAX: usize = 1024;
/// The maximum number of directories that one command prunes. Each takes up to six operations.
const PRUNED_PER_COMMAND_MAX: usize = 40;
/// The number of directories that one command removes. Each takes up to three operations, and the top needs a
/// few more.
const REMOVED_PER_COMMAND: usize = COMMAND_OPERATIONS_MAX / 4;
/// The settings that keep S3 from removing a directory, for messages.
pub(super) const SETTINGS: &str = "a quota, a mount token, a snapshot exclusion or public access";

pub(super) fn has_data() -> S3Error {
    Code::InvalidKey.because("a key that ends in '/' is a directory and cannot hold data; remove the slash")
}

/// Stores a folder marker, and creates the directories that are missing.
pub(super) async fn put(
    access: &Access,
    at: &request::Object,
    condition: &WriteCondition,
    record: ObjectRecord,
) -> Result<Object, S3Error> {
    for _ in 0..ATTEMPTS_MAX + at.key.names().len() {
        let resolved = Resolved::of(access, at.path.names(), at.bucket_path.len()).await?;
        resolved.require_kind(FileKind::Directory)?;
        condition.check(resolved.object(true))?;
        if !resolved.missing_parents().is_empty() {
            create(access, &resolved, None, Some(marking(ObjectChange::Implicit))).await?;
            continue;
        }
        let change = ObjectChange::record(record.clone());
        let marked = match &resolved.lookup.found {
            None => create(access, &resolved, None, Some(marking(change))).await?,
            Some(found) => {
                let directory = found.attributes.inode;
                let mut operations = resolved.unlocked(PathUse::Changes);
                operations.push(resolved.entry().unchanged(Version::Any));
                if condition.wants_absent {
                    // Only the loss of the implicit mark can decide between racing writers.
                    condition.check(Some(found).filter(|found| !found.is_implicit))?;
                    operations.push(Operation::Require(Condition::Implicit { directory }));
                }
                let inode = Target::Inode(directory);
                operations.push(Operation::SetObject { inode, change });
                let outcome = unless_outdated(access.apply(operations).await)?;
                outcome.and_then(|outcome| outcome.attributes_of(directory).cloned())
            }
        };
        if let Some(attributes) = marked {
            return Ok(Object {
                attributes,
                record: Some(record),
                is_implicit: false,
            });
        }
    }
    Err(changed_each_time().into())
}

/// Returns the operation that applies `change` to the directory that its command creates.
fn marking(change: ObjectChange) -> Operation {
    let inode = Target::Created(0);
    Operation::SetObject { inode, change }
}

/// Creates the first missing directory of a path, with a command that ends with `last`. Returns `None` if the
/// path has changed.
pub(super) async fn create(
    access: &Access,
    resolved: &Resolved<'_>,
    mode: Option<u16>,
    last: Option<Operation>,
) -> Result<Option<Attributes>, CallError> {
    let mut then = resolved.unlocked(PathUse::Adds);
    then.extend(last);
    let entry = resolved.entry();
    let made = access.create(&resolved.directory, &entry.path, NewKind::Directory, mode, then);
    unless_outdated(made.await)
}

/// Whether a command has left `directory` without entries.
pub(super) fn is_emptied(outcome: &Outcome, directory: InodeNumber) -> bool {
    outcome
        .attributes_of(directory)
        .is_some_and(|directory| directory.size == 0)
}

/// Removes the directory at `path` and its parents below the bucket, as long as they are implicit and empty.
pub(super) async fn prune(access: &Access, mut path: &[Name], bucket_depth: usize) -> Result<(), S3Error> {
    for _ in 0..ATTEMPTS_MAX {
        if path.len() <= bucket_depth {
            break;
        }
        // The lookup must follow the removal of the last entry. Otherwise concurrent deletes of that entry
        // and of the folder marker could each leave the directory to the other.
        let resolved = Resolved::of(access, path, bucket_depth).await?;
        let unused = unused_directories(path, &resolved, bucket_depth);
        let Some(outermost) = unused.last() else {
            break;
        };
        if let Some(outcome) = remove(access, &unused).await? {
            if !is_emptied(&outcome, outermost.parent) {
                break;
            }
            path = &path[..path.len() - unused.len()];
        }
    }
    Ok(())
}

/// Removes the tree at `top` if it consists of implicit directories, so that an object can take its name.
/// Such a tree remains when its files are deleted on a mount.
pub(super) async fn clear_hidden(access: &Access, top: &[Name], bucket_depth: usize) -> Result<(), S3Error> {
    let mut path = top.to_vec();
    for _ in 0..CLEARING_STEPS_MAX {
        let resolved = Resolved::of(access, &path, bucket_depth).await?;
        let unused = unused_directories(&path, &resolved, top.len() - 1);
        if remove(access, &unused).await?.is_some() || resolved.lookup.found.is_none() {
            path.truncate(path.len() - unused.len().max(1));
            if path.len() < top.len() {
                break;
            }
            continue;
        }
        let Some(found) = resolved.lookup.found.filter(|found| found.is_implicit) else {
            break;
        };
        let page =
            unless_outdated(access.page(found.attributes.inode, 0, Some(512)).await)?.unwrap_or_default();
        let Some(entry) = page.entries.into_iter().next() else {
            break;
        };
        path.push(entry.name);
    }
    Ok(())
}

/// Returns the implicit directories at the end of `path` that contain nothing but each other, innermost
/// first. The first `kept` components are left out.
fn unused_directories(path: &[Name], resolved: &Resolved<'_>, kept: usize) -> Vec<Entry> {
    let mut unused = Vec::new();
    let Some(mut directory) = resolved.lookup.found.as_ref() else {
        return unused;
    };
    let parents = resolved.lookup.directories.iter().enumerate().skip(kept);
    for (index, parent) in parents.rev().take(PRUNED_PER_COMMAND_MAX) {
        if !directory.is_implicit || directory.attributes.size != u64::from(!unused.is_empty()) {
            break;
        }
        unused.push(Entry {
            path: path[..=index].to_vec(),
            parent: parent.attributes.inode,
            found: Some(directory.attributes.clone()),
        });
        directory = parent;
    }
    unused
}

/// Removes the result of [`unused_directories`] with one command. Returns `None` if nothing was removed.
async fn remove(access: &Access, unused: &[Entry]) -> Result<Option<Outcome>, CallError> {
    let Some(outermost) = unused.last() else {
        return Ok(None);
    };
    let mut operations = vec![unlocked(outermost.path.clone(), PathUse::Removes)];
    for entry in unused {
        operations.push(entry.unchanged(Version::Any));
        if let Some(found) = &entry.found {
            operations.push(Operation::Require(Condition::Implicit {
                directory: found.inode,
            }));
        }
        operations.push(entry.unlinking());
    }
    unless_outdated(access.apply(operations).await)
}

/// Returns the operations that must precede the removal of `directory`. They fail if it has received a
/// setting or a folder marker since it was looked up.
pub(super) fn still_removable(directory: &Object) -> Vec<Operation> {
    let inode = directory.attributes.inode;
    let plain = Operation::Require(Condition::Plain { directory: inode });
    if directory.is_implicit {
        vec![Operation::Require(Condition::Implicit { directory: inode })]
    } else if directory.record.is_some() {
        let inode = Target::Inode(inode);
        let change = ObjectChange::Clear;
        vec![Operation::SetObject { inode, change }, plain]
    } else {
        vec![plain]
    }
}

/// The reason why a tree was not removed.
#[derive(derive_more::From)]
pub(super) enum Obstacle {
    Entry(FileKind, String),
    /// The key of a subdirectory that has one of the [`SETTINGS`].
    Settings(String),
    /// The bucket is empty, but has such a setting itself.
    BucketSettings,
    #[from]
    Call(CallError),
}

/// Removes `top`, whose key is empty if it is a bucket. Nothing is removed until the entire tree is known to
/// have no objects.
///
/// Apart from a bucket's unfinished uploads, only empty directories are removed, so a concurrent PUT cannot
/// be lost.
pub(super) async fn remove_empty_tree(access: &Access, top: &Entry, key: &str) -> Result<(), Obstacle> {
    let required = [
        unlocked(top.path.clone(), PathUse::Removes),
        top.unchanged(Version::Any),
    ];
    // The operations for each directory, parents first.
    let mut removals = Vec::new();
    let mut pending = vec![(top.parent, top.name(), key.to_string())];
    let mut has_bucket_settings = false;
    while let Some((parent, name, key)) = pending.pop() {
        let lookup = access.object(parent, vec![name.clone()]).await?;
        let object = lookup.found.ok_or(CallError::Rejected(FsError::NotFound))?;
        let directory = object.attributes.inode;
        if object.record.is_some() && !key.is_empty() {
            return Err(Obstacle::Entry(FileKind::Directory, key));
        }
        let mut operations = vec![unchanged(
            parent,
            name.clone(),
            Some(&object.attributes),
            Version::Any,
        )];
        if lookup.has_settings && key.is_empty() {
            has_bucket_settings = true;
        } else if lookup.has_settings {
            return Err(Obstacle::Settings(key));
        }
        operations.extend(still_removable(&object));
        let mut children = Entries::of(directory);
        while let Some(entry) = children.next(access).await? {
            let name = entry.name;
            let path = format!("{key}{name}");
            match entry.kind {
                FileKind::Directory if path == UPLOADS_DIRECTORY => {
                    let uploads = access.object(directory, vec![name.clone()]).await?;
                    if uploads.has_settings {
                        return Err(Obstacle::Settings(path + "/"));
                    }
                    let found = uploads.found.ok_or(CallError::Rejected(FsError::NotFound))?;
                    operations.push(unchanged(
                        directory,
                        name.clone(),
                        Some(&found.attributes),
                        Version::Any,
                    ));
                    operations.extend(still_removable(&found));
                    operations.push(Operation::Remove {
                        parent: Target::Inode(directory),
                        name,
                    });
                }
                FileKind::Directory => pending.push((directory, name, path + "/")),
                kind => return Err(Obstacle::Entry(kind, path)),
            }
        }
        operations.push(Operation::RemoveDirectory {
            parent: Target::Inode(parent),
            name,
        });
        removals.push(operations);
    }
    if has_bucket_settings {
        return Err(Obstacle::BucketSettings);
    }
    removals.reverse();
    for batch in removals.chunks(access.operations_max(REMOVED_PER_COMMAND)) {
        access.apply([&required[..], &batch.concat()].concat()).await?;
    }
    Ok(())
}
