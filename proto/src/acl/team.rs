//! Reads and changes the entries of an ACL that stand for a team: those of the owning group, and of the
//! team's group by its ID. [`crate::rules::team`] decides when.

use super::{Acl, Entry, Tag, is_named};
use crate::permissions::READ;

impl Acl {
    /// Returns the list that is equivalent to `mode`.
    pub(crate) fn of_mode(mode: u16) -> Acl {
        let entry = |tag| Entry { tag, permissions: 0 };
        Acl([Tag::Owner, Tag::OwningGroup, Tag::Other].map(entry).into()).with_mode(mode)
    }

    /// Whether the mask lets the owning group's entry grant reading.
    pub(crate) fn lets_owning_group_read(&self) -> bool {
        self.lets_read(Tag::OwningGroup)
    }

    /// Whether the mask lets an entry for the group `gid` grant reading.
    pub(crate) fn lets_group_read(&self, gid: u32) -> bool {
        self.lets_read(Tag::Group(gid))
    }

    fn lets_read(&self, tag: Tag) -> bool {
        let grants = |entry: &Entry| entry.tag == tag && entry.permissions & READ != 0;
        self.mask() & READ != 0 && self.0.iter().any(grants)
    }

    fn mask(&self) -> u16 {
        self.mode() >> 3 & 0o7
    }

    /// Returns this list with the owner's permissions for the team `gid`. A higher mask gives nobody else
    /// more.
    pub(crate) fn opened_to(self, gid: u32) -> Acl {
        let own = self.mode() >> 6;
        let added = own & !self.mask();
        let mut entries = self.without_team(gid);
        for entry in entries.iter_mut().filter(|entry| is_named(entry)) {
            entry.permissions &= !added;
        }
        let team = [(Tag::OwningGroup, 0o7), (Tag::Group(gid), 0o7), (Tag::Mask, own)];
        entries.extend(team.map(|(tag, permissions)| Entry { tag, permissions }));
        entries.sort_by_key(|entry| entry.tag);
        Acl(entries)
    }

    /// Returns this list with nothing for the team `gid` and for "other" users, whatever the mask becomes.
    /// Entries that the mask disables entirely are dropped.
    pub(crate) fn closed_to(self, gid: u32) -> Acl {
        let (own, mask) = (self.mode() & 0o700, self.mask());
        let mut entries = self.without_team(gid);
        if mask == 0 || !entries.iter().any(is_named) {
            return Acl::of_mode(own);
        }
        let rest = [(Tag::OwningGroup, 0), (Tag::Mask, mask)];
        entries.extend(rest.map(|(tag, permissions)| Entry { tag, permissions }));
        entries.sort_by_key(|entry| entry.tag);
        Acl(entries).closed()
    }

    fn without_team(mut self, gid: u32) -> Vec<Entry> {
        let team = [Tag::OwningGroup, Tag::Group(gid), Tag::Mask];
        self.0.retain(|entry| !team.contains(&entry.tag));
        self.0
    }
}
