//! Removes a bucket or a folder that contains directories, but no objects.
//!
//! Invariant: apart from a bucket's unfinished uploads, only empty directories are removed, so a concurrent PUT cannot be lost.

use quorumfs_proto::command::{Condition, Target};
use quorumfs_proto::key_listing::UPLOADS_DIRECTORY;
use quorumfs_proto::limits::COMMAND_OPERATIONS_MAX;
use quorumfs_proto::object::ObjectDetail;
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name, Operation, Query};

use crate::files::access::Access;
use crate::files::entries::Entries;
use crate::files::error::CallError;
use crate::files::guard::{Entry, Version};

/// The number of directories that one command removes. Each takes up to three operations, and the top needs a few more.
const REMOVED_PER_COMMAND: usize = COMMAND_OPERATIONS_MAX / 4;

/// The reason why a tree was not removed.
pub(super) enum Obstacle {
    Entry(FileKind, String),
    /// The key of a subdirectory that has a quota, a mount token or an exclusion from snapshots.
    Settings(String),
    /// The bucket is empty, but has such a setting itself.
    BucketSettings,
    Call(CallError),
}

impl From<CallError> for Obstacle {
    fn from(error: CallError) -> Obstacle {
        Obstacle::Call(error)
    }
}

/// Removes `top`, whose key is empty if it is a bucket. Nothing is removed until the entire tree is known to have no objects.
pub(super) async fn remove_empty_tree(
    access: &Access,
    top: &Entry,
    key: &str,
    unlocked: Vec<Operation>,
) -> Result<(), Obstacle> {
    let required = [unlocked, vec![top.unchanged(Version::Any)]].concat();
    // The operations for each directory, parents first.
    let mut removals: Vec<Vec<Operation>> = Vec::new();
    let mut pending: Vec<(InodeNumber, Name, String)> = vec![(top.parent, top.name(), key.to_string())];
    let mut has_bucket_settings = false;
    while let Some((parent, name, key)) = pending.pop() {
        let lookup = access
            .query(Query::object(parent, vec![name.clone()], ObjectDetail::default()))
            .await?;
        let object = lookup.found.ok_or(CallError::Rejected(FsError::NotFound))?;
        let directory = object.attributes.inode;
        if object.record.is_some() && !key.is_empty() {
            return Err(Obstacle::Entry(FileKind::Directory, key));
        }
        let seen = Entry {
            path: vec![name.clone()],
            parent,
            found: Some(object.attributes),
        };
        let mut operations = vec![seen.unchanged(Version::Any)];
        if lookup.has_settings && key.is_empty() {
            has_bucket_settings = true;
        } else if lookup.has_settings {
            return Err(Obstacle::Settings(key));
        } else if object.is_implicit {
            operations.push(Operation::Require(Condition::Implicit { directory }));
        } else if object.record.is_none() {
            operations.push(Operation::Require(Condition::Plain { directory }));
        }
        let mut children = Entries::of(directory);
        while let Some(entry) = children.next(access).await? {
            let (name, path) = (entry.name.clone(), format!("{key}{}", entry.name));
            match entry.kind {
                FileKind::Directory if path == UPLOADS_DIRECTORY => {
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
    for batch in removals.chunks(REMOVED_PER_COMMAND) {
        access.apply([&required[..], &batch.concat()].concat()).await?;
    }
    Ok(())
}
