//! What a request may reach, and as whom.
//!
//! Invariant: [`Rights`] has no default. The authorization layer attaches it to each request, and a handler
//! gets no access to the filesystem without it.

use std::sync::Arc;

use quorumfs_proto::permissions::{Owner, Reader};
use quorumfs_proto::{Name, Timestamp};

/// The rights of a request.
#[derive(Clone, Debug)]
pub struct Rights {
    /// The directory to which the client is restricted; empty if there is none. The directories above it need
    /// no permission, as on a mount of that directory.
    pub home: Arc<[Name]>,
    /// The ID of the token, if that reaches only the top-level directories that are its own.
    pub limited_to: Option<u64>,
    /// Whose permissions apply.
    pub actor: Actor,
    /// The owner of the entries that the client creates. By default, they belong to the owner of their
    /// directory.
    pub owner: Option<Owner>,
    /// The snapshots from before this time are hidden.
    pub horizon: Option<Timestamp>,
}

/// The identity against which modes and ACLs are checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Actor {
    /// None: an administrator, or a service to which one has granted its reach.
    Unchecked,
    /// One user, who is a member of only that group.
    User(Owner),
    /// People without credentials, who only read.
    Guests {
        /// They get what each of these may read: a user, a member of a group, or with neither ID anybody
        /// else.
        like: Arc<[Reader]>,
        /// The number of directories from the root on that need no permission.
        granted_depth: usize,
    },
}

impl Rights {
    /// Returns the rights of an administrator who is restricted to `home`.
    pub fn unchecked(home: &[Name]) -> Rights {
        Rights {
            home: home.into(),
            limited_to: None,
            actor: Actor::Unchecked,
            owner: None,
            horizon: None,
        }
    }

    /// Returns the user whose permissions apply, unless there is none or there are several.
    pub fn user(&self) -> Option<Owner> {
        match self.actor {
            Actor::User(user) => Some(user),
            Actor::Unchecked | Actor::Guests { .. } => None,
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
            Actor::Unchecked | Actor::User(_) => self.home.len(),
        }
    }

    /// Returns the depth of the outermost directory whose snapshots the client may enter.
    pub(crate) fn top_depth(&self) -> usize {
        self.home.len().max(self.limited_to.is_some().into())
    }

    /// Whether the client may learn the paths that a request with `other` uses in its directory.
    pub(crate) fn includes(&self, other: &Rights) -> bool {
        !self.is_restricted() || (&self.actor, self.limited_to) == (&other.actor, other.limited_to)
    }
}
