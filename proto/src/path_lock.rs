//! WebDAV locks on paths (RFC 4918, section 6), which coordinate users who edit the same document over HTTP.
//!
//! A path lock belongs to the holder of its token and not to a session, so any node can serve its owner. It
//! applies to the path, whichever file is there, and expires automatically. Mounts ignore path locks and use
//! file locks ([`crate::lock`]).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attributes::Timestamp;
use crate::lock::LockMode;
use crate::name::Name;

/// The token that proves ownership of a path lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockToken(pub [u8; 16]);

impl LockToken {
    /// The start of a token that states its user. Other tokens are random throughout.
    const OF_USER: [u8; 4] = *b"user";

    /// Returns the token of a lock that the user `uid` takes. Nodes choose all tokens, and the previous
    /// release stores this one like any other.
    pub fn of_user(uid: u32, random: u64) -> LockToken {
        let mut bytes = (u128::from(uid) << 64 | u128::from(random)).to_be_bytes();
        bytes[..4].copy_from_slice(&LockToken::OF_USER);
        LockToken(bytes)
    }

    /// Reverses [`LockToken::of_user`].
    pub fn user(self) -> Option<u32> {
        let uid = self.0.strip_prefix(&LockToken::OF_USER)?.first_chunk()?;
        Some(u32::from_be_bytes(*uid))
    }
}

/// A lock on a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathLock {
    /// Identifies the lock and its owner.
    pub token: LockToken,
    /// Whether the lock is shared or exclusive.
    pub mode: LockMode,
    /// Whether it covers everything below the path.
    pub covers_below: bool,
    /// The expiry time.
    pub expires: Timestamp,
    /// The owner's description of itself, which other clients can see.
    pub owner: Bytes,
}

/// A change of the locks on a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathLockAction {
    /// Acquires a lock. Fails with [`crate::FsError::WouldBlock`] on a conflict.
    Take(PathLock),
    /// Changes the expiry time of a lock. Fails with [`crate::FsError::NotFound`] if the lock no longer
    /// exists.
    Extend {
        /// The lock.
        token: LockToken,
        /// The new expiry time.
        expires: Timestamp,
    },
    /// Releases a lock. Fails with [`crate::FsError::NotFound`] if the lock no longer exists.
    Release {
        /// The lock.
        token: LockToken,
    },
}

/// The kind of change made to a path, which determines the locks that can block it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathUse {
    /// Modifies the resource. Blocked by locks on the path and by recursive locks on its ancestors.
    Changes,
    /// Creates the name. Also blocked by any lock on the parent directory.
    Adds,
    /// Replaces the resource and its subtree. Also blocked by locks below the path, which are released on
    /// success.
    Replaces,
    /// Removes the resource and its subtree. Like `Replaces`, but also releases the locks on the path itself.
    Removes,
}

/// A path with a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedPath {
    /// The path, as components from the root.
    pub path: Vec<Name>,
    /// The lock.
    pub lock: PathLock,
}
