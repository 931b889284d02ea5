//! The transfer of the placement groups to a client: all of them at first, and then only those that change.
//!
//! Invariant: [`KnownGroups`] has either no groups or [`GROUP_COUNT`] valid ones. The digest is opaque to
//! clients.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use quorumfs_proto::layout::{GROUP_COUNT, Group, Slot};
use tonic::Request;

use crate::messages::{GroupHolders, GroupUpdate};

const DIGEST_KEY: &str = "quorumfs-groups";

/// Returns the digest of the groups that the client of a stream has; 0 if it has none.
pub fn announced_digest<T>(request: &Request<T>) -> u64 {
    let digest = request.metadata().get(DIGEST_KEY);
    digest
        .and_then(|digest| digest.to_str().ok()?.parse().ok())
        .unwrap_or(0)
}

impl GroupUpdate {
    /// Returns the update that turns `known`, which may be empty, into `groups`.
    pub fn between(known: &[Group], groups: &[Group]) -> GroupUpdate {
        // Another build may compute another digest, which costs one transfer.
        let mut hasher = DefaultHasher::new();
        let mut changed: BTreeMap<&Group, Vec<u32>> = BTreeMap::new();
        for (id, group) in groups.iter().enumerate() {
            (&group.slots, group.copies, &group.pinned).hash(&mut hasher);
            if known.get(id) != Some(group) {
                changed.entry(group).or_default().push(id as u32);
            }
        }
        let widened = |slots: &BTreeSet<Slot>| Vec::from_iter(slots.iter().copied().map(u32::from));
        let changes = changed.into_iter().map(|(group, ids)| GroupHolders {
            ids,
            slots: widened(&group.slots),
            copies: group.copies.into(),
            pinned: widened(&group.pinned),
        });
        GroupUpdate {
            digest: hasher.finish(),
            changes: changes.collect(),
        }
    }
}

/// The groups that a client has received.
#[derive(Debug, Default)]
pub struct KnownGroups {
    digest: u64,
    groups: Vec<Group>,
}

impl KnownGroups {
    /// Returns the groups by ID; empty if they are unknown.
    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Makes `request`, which opens a stream of calls, ask for updates of these groups.
    pub fn announce<T>(&self, request: &mut Request<T>) {
        request.metadata_mut().insert(DIGEST_KEY, self.digest.into());
    }

    /// Applies `update`. If the result is invalid, all groups are forgotten, and the next stream brings them
    /// again.
    pub fn apply(&mut self, update: &GroupUpdate) {
        *self = std::mem::take(self).updated(update).unwrap_or_default();
    }

    fn updated(mut self, update: &GroupUpdate) -> Option<KnownGroups> {
        let narrowed = |slots: &[u32]| -> Option<BTreeSet<Slot>> {
            u8::try_from(slots.len()).ok()?;
            slots.iter().map(|slot| Slot::try_from(*slot).ok()).collect()
        };
        self.digest = update.digest;
        self.groups.resize(GROUP_COUNT, Group::listed([]));
        for change in &update.changes {
            let group = Group {
                slots: narrowed(&change.slots)?,
                copies: u8::try_from(change.copies).ok()?,
                pinned: narrowed(&change.pinned)?,
            };
            for id in &change.ids {
                self.groups.get_mut(*id as usize)?.clone_from(&group);
            }
        }
        self.groups.iter().all(Group::is_valid).then_some(self)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    fn groups_of_64_members() -> Vec<Group> {
        let group = |id: Slot| Group::listed([1 + id % 21, 22 + id / 21 % 21, 43 + id % 22]);
        (0..GROUP_COUNT as Slot).map(group).collect()
    }

    fn announced(known: &KnownGroups) -> u64 {
        let mut request = Request::new(());
        assert_eq!(announced_digest(&request), 0);
        known.announce(&mut request);
        announced_digest(&request)
    }

    #[test]
    fn only_changed_groups_are_sent_again() {
        let mut groups = groups_of_64_members();
        let mut known = KnownGroups::default();
        let all = GroupUpdate::between(&[], &groups);
        assert!(all.encoded_len() < 14_000);
        known.apply(&all);
        groups[700] = Group::hashed(1..=5, 3);
        groups[700].pinned.insert(2);
        let one = GroupUpdate::between(known.groups(), &groups);
        assert!(one.encoded_len() < 40 && one.digest != all.digest);
        known.apply(&one);
        assert_eq!(known.groups(), groups);
        assert_eq!(announced(&known), GroupUpdate::between(&[], &groups).digest);
    }

    #[test]
    fn an_invalid_update_leaves_no_groups() {
        for corrupt in [
            (|change| change.ids.clear()) as fn(&mut GroupHolders),
            |change| change.ids.push(1024),
            |change| change.slots.push(1 << 16),
            |change| change.copies = 4,
            |change| change.pinned.push(99),
        ] {
            let mut update = GroupUpdate::between(&[], &groups_of_64_members());
            corrupt(&mut update.changes[0]);
            let mut known = KnownGroups::default();
            known.apply(&update);
            assert_eq!((known.groups().len(), announced(&known)), (0, 0));
        }
    }
}
