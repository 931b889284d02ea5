//! What a change over HTTP depends on: the preconditions of the request, and the locks on the path.
//!
//! Preconditions are looked at here, and the command requires that what was seen is still there: nobody can come in between. Locks
//! are looked at by the command alone.

use axum::http::{HeaderMap, StatusCode};
use quorumfs_proto::command::{Condition, SeenInode, Target};
use quorumfs_proto::path_lock::{LockToken, PathUse};
use quorumfs_proto::{Attributes, InodeNumber, Name, Operation};

use super::access::Access;
use super::conditional::{self, Depends};
use super::error::ApiError;

/// The conditions of one request.
#[derive(Clone, Debug, Default)]
pub(super) struct Guard {
    headers: HeaderMap,
    /// The locks that the client shows.
    pub(super) tokens: Vec<LockToken>,
    /// Whether the request has other conditions that depend on the version of the file.
    pub(super) is_about_version: bool,
}

/// Whether a file may have another content than when it was looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    Same,
    Any,
}

/// A name in a directory.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// Names from the root; at least one.
    pub(super) path: Vec<Name>,
    /// The directory that has the last of them, or is to have it.
    pub(super) parent: InodeNumber,
    /// What has the name.
    pub(super) found: Option<Attributes>,
}

impl Entry {
    /// Returns the last name.
    pub(super) fn name(&self) -> Name {
        self.path.last().expect("an entry has a name").clone()
    }

    /// Returns the condition that the name refers to what was found.
    pub(super) fn unchanged(&self, version: Version) -> Operation {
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
    pub(super) fn of(headers: &HeaderMap) -> Guard {
        Guard {
            headers: headers.clone(),
            ..Guard::default()
        }
    }

    /// Returns the same without preconditions, for another path than that of the request.
    pub(super) fn of_locks(&self) -> Guard {
        Guard {
            tokens: self.tokens.clone(),
            ..Guard::default()
        }
    }

    /// Checks the preconditions for a change of `entry`, and returns what its command requires: `change` says what it does there.
    ///
    /// # Errors
    /// 412 if one is not met; 501 while some nodes run an earlier program, which has no conditions.
    pub(super) fn requirements(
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

    /// Like [`Guard::requirements`], for a request that only reads `entry`: locks are no matter.
    pub(super) fn preconditions(&self, access: &Access, entry: &Entry) -> Result<Vec<Operation>, ApiError> {
        let depends = conditional::permits_change(&self.headers, entry.found.as_ref())?;
        match depends == Depends::OnVersion || self.is_about_version {
            false => Ok(Vec::new()),
            true if !access.has_conditions => Err(needs_newer_nodes("conditions for changes")),
            true => Ok(vec![entry.unchanged(Version::Same)]),
        }
    }
}

/// Creates a 501: some nodes run a program that does not know `what`.
pub(super) fn needs_newer_nodes(what: &str) -> ApiError {
    let message = format!("{what}: this needs the present program on all nodes, and some run an earlier one");
    ApiError::new(StatusCode::NOT_IMPLEMENTED, "not_supported", message)
        .hint("finish the upgrade; `quorumfs status` shows the version of each node")
}
