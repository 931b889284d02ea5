//! The folders that a person reaches: a home, and those of teams.
//!
//! The nodes derive them from the users and groups for each request. They are not stored.

use crate::attributes::Timestamp;
use crate::ids::InodeNumber;
use crate::name::Name;
use crate::permissions::Owner;

/// The beginning of the extended attribute that makes a top-level directory one of a token's own. The token's
/// ID follows. The value is the name of the directory, so that a copy of it belongs to nobody.
pub const MARK_PREFIX: &str = "trusted.quorumfs.token.";

/// A tree that a person reaches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    /// Its present path.
    pub path: Vec<Name>,
    /// Whose it is.
    pub kind: FolderKind,
    /// Its inode, by which it is recorded.
    pub inode: InodeNumber,
    /// The name under which this person sees it. A rename does not change it.
    pub name: Name,
    /// Whether this person may only read it.
    pub is_read_only: bool,
    /// When this person got it. Earlier snapshots are hidden.
    pub since: Timestamp,
}

/// Whose a folder is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FolderKind {
    /// It is the home of this user.
    Home(Owner),
    /// It is the folder of a team, or a part of that.
    Team {
        /// The team's group ID.
        gid: u32,
    },
}

impl FolderKind {
    /// Returns the group ID of the team, unless the folder is a home.
    pub fn gid(self) -> Option<u32> {
        match self {
            FolderKind::Home(_) => None,
            FolderKind::Team { gid } => Some(gid),
        }
    }
}
