//! What a request may reach, and as whom.
//!
//! Invariant: [`Rights`] has no default. The authorization layer attaches it to each request, and a handler
//! gets no access to the filesystem without it.

use std::sync::Arc;

use quorumfs_proto::folder::Folder;
use quorumfs_proto::journal::{self, Door, Origin, Principal};
use quorumfs_proto::permissions::{Owner, Reader, User, permits};
use quorumfs_proto::{Acl, Attributes, InodeNumber, Name, Timestamp};

use super::error::{ApiError, CallError};

/// The rights of a request.
#[derive(Clone, Debug)]
pub struct Rights {
    /// The directory to which the client is restricted; empty if there is none. The directories above it need
    /// no permission, as on a mount of that directory.
    pub home: Arc<[Name]>,
    /// The ID of the token, if that reaches only the top-level directories that are its own.
    pub limited_to: Option<u64>,
    /// The folders of the user to whom the credential belongs, if it belongs to one. The client reaches
    /// nothing else, and needs the user's permissions from these on, also above `home`.
    pub reach: Option<Reach>,
    /// Whose permissions apply.
    pub actor: Actor,
    /// To whom the journal attributes the request's changes. It grants nothing.
    pub author: journal::Actor,
    /// The owner of the entries that the client creates. By default, they belong to the owner of their
    /// directory.
    pub owner: Option<Owner>,
    /// The snapshots from before this time are hidden. Each of a user's folders may begin later.
    pub horizon: Option<Timestamp>,
    /// Ends a request in progress whose user has lost these rights.
    pub validity: Option<Validity>,
}

/// Returns whether rights still hold. It is asked before each call to the filesystem.
#[derive(Clone)]
pub struct Validity(pub Arc<dyn Fn() -> bool + Send + Sync>);

impl std::fmt::Debug for Validity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Validity")
    }
}

/// A user's home and team folders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reach(pub Arc<[Folder]>);

impl Reach {
    /// Returns the outermost folder that contains `path`, or is `path`.
    pub fn folder_of(&self, path: &[Name]) -> Option<&Folder> {
        let around = self.0.iter().filter(|folder| path.starts_with(&folder.path));
        around.min_by_key(|folder| folder.path.len())
    }

    /// Returns the depth of [`Reach::folder_of`].
    pub fn depth_of(&self, path: &[Name]) -> Option<usize> {
        self.folder_of(path).map(|folder| folder.path.len())
    }

    /// Whether the directory `inode` at `path` is one of the folders. Another may just have taken its name.
    pub(crate) fn has(&self, path: &[Name], inode: InodeNumber) -> bool {
        self.0
            .iter()
            .any(|folder| folder.inode == inode && folder.path == path)
    }

    /// Whether one of the folders lies below `path`.
    pub(crate) fn is_below(&self, path: &[Name]) -> bool {
        self.0
            .iter()
            .any(|folder| folder.path.len() > path.len() && folder.path.starts_with(path))
    }
}

/// Returns the error for a change in a folder that the user may only read.
pub(super) fn only_readable(folder: &Folder) -> CallError {
    CallError::Denied(format!(
        "you may only read the folder '{}'; an administrator can change that with `quorumfs group join`",
        folder.name
    ))
}

/// The identity against which modes and ACLs are checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Actor {
    /// None: an administrator, or a service to which one has granted its reach.
    Unchecked,
    /// One user.
    User(User),
    /// People without credentials, who only read.
    Guests {
        /// They get what each of these may read: a user, a member of a group, or with neither ID anybody
        /// else.
        like: Arc<[Reader]>,
        /// The number of directories from the root on that need no permission.
        granted_depth: usize,
    },
}

impl Actor {
    /// Whether the mode and the access `acl` of `inode` grant the `wanted` permissions.
    pub(crate) fn may(&self, inode: &Attributes, acl: Option<&Acl>, wanted: u16) -> bool {
        match self {
            Actor::Unchecked => true,
            Actor::User(user) => user.may(inode, acl, wanted),
            Actor::Guests { like, .. } => {
                (like.iter()).all(|(uid, gid)| permits(*uid, |group| Some(group) == *gid, inode, acl, wanted))
            }
        }
    }
}

impl Rights {
    /// Returns the rights of an administrator who is restricted to `home`. Their author is the cluster, until
    /// the authorization layer names a client.
    pub fn unchecked(home: &[Name]) -> Rights {
        Rights {
            home: home.into(),
            limited_to: None,
            reach: None,
            actor: Actor::Unchecked,
            author: journal::Actor {
                principal: Principal::Cluster,
                door: Door::Rest,
                origin: Origin::default(),
            },
            owner: None,
            horizon: None,
            validity: None,
        }
    }

    /// Returns the user whose permissions apply, unless there is none or there are several.
    pub fn user(&self) -> Option<&User> {
        match &self.actor {
            Actor::User(user) => Some(user),
            Actor::Unchecked | Actor::Guests { .. } => None,
        }
    }

    /// Returns the folders of a user whose credential names no directory. They are that user's S3 buckets.
    pub(crate) fn folders(&self) -> Option<&[Folder]> {
        Some(&self.reach.as_ref().filter(|_| self.home.is_empty())?.0)
    }

    /// Stops a request before the work that precedes its first checked change, such as a snapshot or the
    /// records of an S3 upload.
    ///
    /// # Errors
    /// 403 if `path` is in a folder that the user may only read.
    pub fn require_writable(&self, path: &[Name]) -> Result<(), ApiError> {
        let folders = self.reach.iter().flat_map(|reach| reach.0.iter());
        let around = folders.filter(|folder| path.starts_with(&folder.path));
        match around.max_by_key(|folder| folder.path.len()) {
            Some(folder) if folder.is_read_only => Err(only_readable(folder).into()),
            _ => Ok(()),
        }
    }

    /// Whether some of the live files in [`Rights::home`] may be out of reach.
    pub fn is_restricted(&self) -> bool {
        self.actor != Actor::Unchecked || self.limited_to.is_some()
    }

    /// Returns the depth of the outermost directory whose permissions apply. That of the root is 0.
    pub(crate) fn granted_depth(&self) -> usize {
        match self.actor {
            Actor::Guests { granted_depth, .. } => granted_depth,
            // The user has chosen `home`.
            Actor::User(_) if self.reach.is_some() => 0,
            Actor::Unchecked | Actor::User(_) => self.home.len(),
        }
    }

    /// Returns the depth of the outermost directory along `path` whose whole tree is within reach, and whose
    /// snapshots the client may enter. It exceeds that of `path` if there is none.
    pub fn top_depth(&self, path: &[Name]) -> usize {
        self.home.len().max(match &self.reach {
            Some(reach) => reach.depth_of(path).unwrap_or(usize::MAX),
            None => self.limited_to.is_some().into(),
        })
    }

    /// Whether the client may learn the paths that a request with `other` uses in its directory.
    pub(crate) fn includes(&self, other: &Rights) -> bool {
        !self.is_restricted()
            || (&self.actor, self.limited_to, &self.reach) == (&other.actor, other.limited_to, &other.reach)
    }
}
