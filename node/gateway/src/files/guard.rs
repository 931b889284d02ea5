//! Turns a request's preconditions and WebDAV lock tokens into conditions of the command that makes the change.
//!
//! Preconditions are evaluated here, and the command then requires that the entry is unchanged, so no other writer can intervene.
//! Locks are checked only by the command.

use axum::http::{HeaderMap, StatusCode};
use quorumfs_proto::command::{Condition, SeenInode, Target};
use quorumfs_proto::path_lock::{LockToken, PathUse};
use quorumfs_proto::{Attributes, InodeNumber, Name, Operation};

use super::access::Access;
use super::conditional::{self, Depends};
use super::error::ApiError;

/// The conditions of one request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Guard {
    headers: HeaderMap,
    /// The lock tokens that the client submitted.
    pub(crate) tokens: Vec<LockToken>,
    /// Whether the WebDAV `If` header also has a condition on the file's ETag.
    pub(crate) is_about_version: bool,
}

/// Whether a condition requires the file's data to be unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Same,
    Any,
}

/// A name in a directory.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// The path components from the root; never empty.
    pub(crate) path: Vec<Name>,
    /// The directory that contains the entry, or will contain it.
    pub(crate) parent: InodeNumber,
    /// The inode that the name refers to, if it exists.
    pub(crate) found: Option<Attributes>,
}

impl Entry {
    pub(crate) fn name(&self) -> Name {
        self.path.last().expect("an entry has a name").clone()
    }

    /// Returns the condition that the name still refers to the same inode, or is still absent.
    pub(crate) fn unchanged(&self, version: Version) -> Operation {
        Operation::Require(Condition::Entry {
            parent: Target::Inode(self.parent),
            name: self.name(),
            seen: self.found.as_ref().map(|found| SeenInode {
                inode: found.inode,
                content_version: (version == Version::Same).then_some(found.content_version),
            }),
        })
    }
}

impl Guard {
    /// Returns the conditions in `headers`.
    pub(crate) fn of(headers: &HeaderMap) -> Guard {
        Guard {
            headers: headers.clone(),
            ..Guard::default()
        }
    }

    /// Returns a guard with only the lock tokens, for a path other than the request's target.
    pub(crate) fn of_locks(&self) -> Guard {
        Guard {
            tokens: self.tokens.clone(),
            ..Guard::default()
        }
    }

    /// Checks the preconditions for applying `change` to `entry`, and returns the conditions to include in the command.
    ///
    /// # Errors
    /// 412 if a precondition is not met; 501 if there are preconditions and some nodes are too old to support them.
    pub(crate) fn requirements(
        &self,
        access: &Access,
        entry: &Entry,
        change: PathUse,
    ) -> Result<Vec<Operation>, ApiError> {
        let mut required = self.preconditions(access, entry)?;
        if !access.has_conditions {
            return Ok(required);
        }
        let unlocked = Condition::Unlocked {
            path: entry.path.clone(),
            change,
            tokens: self.tokens.clone(),
        };
        required.push(Operation::Require(unlocked));
        Ok(required)
    }

    /// Like [`Guard::requirements`], for a request that only reads `entry` and is therefore not affected by locks.
    pub(crate) fn preconditions(&self, access: &Access, entry: &Entry) -> Result<Vec<Operation>, ApiError> {
        let depends = conditional::permits_change(&self.headers, entry.found.as_ref())?;
        if depends == Depends::OnNothing && !self.is_about_version {
            Ok(Vec::new())
        } else if access.has_conditions {
            Ok(vec![entry.unchanged(Version::Same)])
        } else {
            Err(needs_newer_nodes("conditional writes"))
        }
    }
}

/// Creates the 501 for a feature that some nodes are too old to support.
pub(crate) fn needs_newer_nodes(what: &str) -> ApiError {
    let message = format!("some nodes run an older version that does not support {what}");
    ApiError::new(StatusCode::NOT_IMPLEMENTED, "not_supported", message)
        .hint("finish the upgrade; `quorumfs status` shows the version of each node")
}
