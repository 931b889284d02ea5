//! Which names each user can list.
//!
//! The oracle knows only owners, groups and modes. That suffices here, because a directory's ACL names no
//! other group than its own, and directories never move between teams.

use super::cast::{TEAMS, USERS};
use super::tree::{Id, Place, Tree, folder_of};

/// A path in an entry.
pub struct Name {
    pub place: Place,
    /// Whether each of the [`USERS`] could list it at that time.
    pub was_listable: [bool; 3],
    /// The result of [`revisions`] at that time.
    pub revisions: u32,
}

/// Returns how often the directories above `place` have been renamed, or given a mode.
pub fn revisions(tree: &Tree, place: &Place) -> u32 {
    place.directories.iter().map(|id| tree.nodes[*id].revisions).sum()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sight {
    Never,
    /// A directory has moved or gone since, and its old and new permissions disagree.
    Open,
    Always,
}

/// The present teams of each of the [`USERS`].
pub struct Members(pub [Vec<&'static str>; 3]);

impl Members {
    pub fn new() -> Members {
        Members(USERS.each_ref().map(|user| user.teams.to_vec()))
    }

    /// Notes who can list `place` now.
    pub fn name(&self, tree: &Tree, place: &Place) -> Name {
        Name {
            place: place.clone(),
            revisions: revisions(tree, place),
            was_listable: std::array::from_fn(|user| self.can_list(user, tree, place)),
        }
    }

    fn can_list(&self, user: usize, tree: &Tree, place: &Place) -> bool {
        self.0[user].contains(&folder_of(&place.path))
            && place
                .directories
                .iter()
                .all(|id| self.is_admitted(user, tree, *id))
    }

    pub fn is_admitted(&self, user: usize, tree: &Tree, directory: Id) -> bool {
        let node = tree.nodes[directory];
        let is_own_group = |(team, gid): &(&str, u32)| *gid == node.gid && self.0[user].contains(team);
        let wanted = if node.uid == USERS[user].uid {
            0o500
        } else if TEAMS.iter().any(is_own_group) {
            0o050
        } else {
            0o005
        };
        node.mode.is_some_and(|mode| mode & wanted == wanted)
    }

    pub fn sight(&self, user: usize, tree: &Tree, name: &Name) -> Sight {
        let directories = &name.place.directories;
        let own = *directories.last().expect("an entry is in a folder");
        let is_listable_now = tree
            .places_of(own)
            .first()
            .map(|place| self.can_list(user, tree, place) && self.is_admitted(user, tree, own));
        let closed = Vec::from_iter(
            directories
                .iter()
                .filter(|id| !self.is_admitted(user, tree, **id)),
        );
        let is_closed_now = closed.iter().any(|id| tree.has_name(**id));
        if !name.was_listable[user] || (is_closed_now && is_listable_now != Some(true)) {
            Sight::Never
        } else if closed.is_empty() && is_listable_now != Some(false) {
            Sight::Always
        } else {
            Sight::Open
        }
    }
}
