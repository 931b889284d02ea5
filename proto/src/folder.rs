//! The folders that a person reaches: a home, and those of teams.
//!
//! The nodes derive them from the users and groups for each request. They are not stored.

use crate::name::Name;
use crate::permissions::Owner;

/// A tree that a person reaches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    /// Its present path.
    pub path: Vec<Name>,
    /// Whose it is.
    pub kind: FolderKind,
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
