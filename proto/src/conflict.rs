//! The one measure of whether another client has changed an inode under a mount that was absent.
//!
//! A mount records what it last saw as a [`Seen`], and [`Seen::conflicts`] compares that with the present.
//! Nodes apply it to late commands, and mounts to their open files and waiting calls. Nodes replay old log
//! entries with it, so a stricter rule needs a new field.

use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::attributes::{Attributes, Timestamp};
use crate::ids::InodeNumber;

/// What is known of an inode at one time. Log entries store this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// Its number.
    pub inode: InodeNumber,
    /// The version of its data, or of a directory's entries.
    pub content_version: Option<u64>,
    /// Its link count.
    pub links: Option<u32>,
    /// Its mode, owner and ACLs.
    pub access: Option<Access>,
    /// The latest change time that is accounted for. Any later one counts as a change of the parts that are
    /// unknown; without this, they are not compared.
    pub ctime: Option<Timestamp>,
}

/// What a mount is about to do with an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Write to it. That conflicts with a write and with its removal.
    Write,
    /// Remove, replace or move it. That conflicts with a write, and a change of its links or permissions.
    /// A move counts because editors save by moving the old file aside.
    Remove,
    /// Change its permissions. That conflicts only with another such change.
    SetAccess,
}

impl Seen {
    /// Returns a record that says nothing, and therefore conflicts with nothing.
    pub fn unknown(inode: InodeNumber) -> Seen {
        Seen {
            inode,
            content_version: None,
            links: None,
            access: None,
            ctime: None,
        }
    }

    /// Returns all that `attributes` say.
    pub fn of(attributes: &Attributes) -> Seen {
        Seen {
            inode: attributes.inode,
            content_version: Some(attributes.content_version),
            links: Some(attributes.links),
            access: None,
            ctime: Some(attributes.ctime),
        }
    }

    /// Whether carrying out `intent` could undo the work that has turned `self` into `now`. The caller must
    /// supply in `now` the parts that `self` knows and `intent` needs.
    pub fn conflicts(&self, now: &Seen, intent: Intent) -> bool {
        let is_newer = self.ctime.is_some() && now.ctime > self.ctime;
        let is_written = self
            .content_version
            .map_or(is_newer, |seen| now.content_version != Some(seen));
        let is_relinked = self.links.map_or(is_newer, |seen| now.links != Some(seen));
        let is_removed = self.links.is_some_and(|seen| seen > 0) && now.links == Some(0);
        let has_other_access = self.access.map_or(is_newer, |seen| now.access != Some(seen));
        match intent {
            Intent::Write => is_written || is_removed,
            Intent::Remove => is_written || is_relinked || has_other_access,
            Intent::SetAccess => has_other_access,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Intent::{Remove, SetAccess, Write};
    use super::*;

    fn state(content_version: u64, links: u32, mode: u16, ctime_ns: i64) -> Seen {
        let access = Access {
            mode,
            uid: 0,
            gid: 0,
            acls: Default::default(),
        };
        Seen {
            inode: InodeNumber(2),
            content_version: Some(content_version),
            links: Some(links),
            access: Some(access),
            ctime: Some(Timestamp::from_unix_ns(ctime_ns)),
        }
    }

    fn conflicting(seen: Seen, now: Seen) -> Vec<Intent> {
        let all = [Write, Remove, SetAccess].into_iter();
        all.filter(|intent| seen.conflicts(&now, *intent)).collect()
    }

    #[test]
    fn each_change_has_its_conflicts() {
        let seen = state(1, 1, 0o644, 1);
        assert_eq!(conflicting(seen, state(1, 1, 0o644, 2)), []);
        assert_eq!(conflicting(seen, state(2, 1, 0o644, 2)), [Write, Remove]);
        assert_eq!(conflicting(seen, state(1, 0, 0o644, 2)), [Write, Remove]);
        assert_eq!(conflicting(seen, state(1, 2, 0o644, 2)), [Remove]);
        assert_eq!(conflicting(seen, state(1, 1, 0o600, 2)), [Remove, SetAccess]);
    }

    #[test]
    fn change_time_stands_for_unknown_parts() {
        let seen = Seen {
            access: None,
            ..state(1, 1, 0o644, 1)
        };
        assert_eq!(conflicting(seen, state(1, 1, 0o644, 1)), []);
        assert_eq!(conflicting(seen, state(1, 1, 0o644, 2)), [Remove, SetAccess]);
        assert_eq!(conflicting(Seen::unknown(seen.inode), state(2, 0, 0, 2)), []);
    }
}
