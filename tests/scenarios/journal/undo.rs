//! Judges the result of an undo.
//!
//! The changes to undo fall into groups that have no part of the tree in common. A group is *undisputed* if
//! no other change has met it since the last snapshot before its start, and the journal has all of it. It
//! must be reverted exactly. Of a disputed group, any part may be reverted, provided that nobody's work is
//! lost and the rest is reported.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::Value;

use super::cast::{list, text};
use super::ledger::THINNING_S;
use super::tree::{Change, Edit, Footprint, Id, Listing, Part, ROOT, Seen, Slot, Tree, name_of};

pub struct Verdict<'a> {
    pub history: &'a [Change],
    /// The tree before the undo.
    pub tree: &'a Tree,
    pub selected: &'a [usize],
    pub since: Timestamp,
    pub snapshots: &'a [Timestamp],
    /// The nodes that were at or below a purged name at some time.
    pub purged: &'a BTreeSet<Id>,
    pub may_have_gaps: bool,
    pub after: &'a Listing,
    pub reply: &'a Value,
}

struct Group {
    /// The positions of its changes in the history.
    positions: BTreeSet<usize>,
    footprint: Footprint,
}

impl Group {
    fn first(&self) -> usize {
        *self.positions.first().expect("a group has a change")
    }

    fn has_node(&self, id: Id) -> bool {
        self.footprint.changes.contains(&Part::Node(id))
    }
}

impl Verdict<'_> {
    pub fn pass(&self) {
        let (disputed, undisputed): (Vec<Group>, Vec<Group>) = self
            .groups()
            .into_iter()
            .partition(|group| self.is_disputed(group));
        eprintln!(
            "the undo has {} undisputed and {} disputed groups",
            undisputed.len(),
            disputed.len()
        );
        let mut ideal = self.tree.clone();
        for group in &undisputed {
            self.revert(group, &mut ideal);
        }
        if disputed.is_empty() {
            // What is restored may get a new inode.
            for node in &mut ideal.nodes {
                node.inode = None;
            }
            let differences = ideal.differences(self.after);
            assert!(
                differences.is_empty(),
                "the undo had no conflicts, but {differences:#?}"
            );
            assert!(
                self.reply["kept_total"] == 0,
                "the undo had no conflicts, but reports some"
            );
            return;
        }
        self.check_outside_disputes(&ideal, &disputed, &undisputed);
        self.check_work_of_others();
        for group in disputed.iter().filter(|group| !self.is_purged(group)) {
            if let Some(leftover) = self.leftover(group) {
                assert!(
                    self.is_reported(group),
                    "the undo does not report that {leftover}"
                );
            }
        }
    }

    fn is_undone(&self, change: &Change) -> bool {
        self.selected.contains(&change.actor) && change.began >= self.since
    }

    fn others(&self) -> impl Iterator<Item = &Change> {
        self.history.iter().filter(|change| !self.is_undone(change))
    }

    fn own(&self) -> impl Iterator<Item = &Change> {
        self.history.iter().filter(|change| self.is_undone(change))
    }

    fn groups(&self) -> Vec<Group> {
        let mut groups: Vec<Group> = Vec::new();
        for (position, change) in self.history.iter().enumerate() {
            if !self.is_undone(change) {
                continue;
            }
            let footprint = &change.effect.footprint;
            let mut joined = Group {
                positions: BTreeSet::from([position]),
                footprint: footprint.clone(),
            };
            for mut met in groups.extract_if(.., |group| group.footprint.meets(footprint)) {
                joined.positions.append(&mut met.positions);
                joined.footprint.add(&met.footprint);
            }
            groups.push(joined);
        }
        groups
    }

    fn is_purged(&self, group: &Group) -> bool {
        let needs = |id: Id| group.footprint.needs.contains(&Part::Existence(id));
        self.purged.iter().any(|id| group.has_node(*id) || needs(*id))
    }

    fn is_disputed(&self, group: &Group) -> bool {
        let began = self.history[group.first()].began;
        let snapshot = self.snapshots.iter().rfind(|time| **time <= began);
        // Within the second of a snapshot, merging hides whether a write has followed it.
        let base_s = snapshot.map_or(i64::MIN, |time| time.as_second());
        let is_met = self
            .others()
            .any(|other| other.ended.as_second() >= base_s && other.effect.footprint.meets(&group.footprint));
        // A thinned run hides between which writes a snapshot was taken.
        let old_s = Timestamp::now().as_second() - THINNING_S;
        let old_writes = self.history.iter().filter(|change| {
            change.edit.size().is_some()
                && group.has_node(change.effect.subject)
                && change.began.as_second() <= old_s
        });
        is_met || old_writes.count() > 2 || self.may_have_gaps || self.is_purged(group)
    }

    fn revert(&self, group: &Group, tree: &mut Tree) {
        let before = &self.history[group.first()].before;
        for part in &group.footprint.changes {
            match part {
                Part::Slot(slot) => match before.slots.get(slot) {
                    Some(id) => _ = tree.slots.insert(slot.clone(), *id),
                    None => _ = tree.slots.remove(slot),
                },
                Part::Node(id) if *id < before.nodes.len() => tree.nodes[*id] = before.nodes[*id],
                Part::Node(_) | Part::Existence(_) => {}
            }
        }
    }

    /// Returns the path of a slot after the undo. A directory is found by its inode, or if it had been
    /// removed, by its name in `tree`.
    fn locate(&self, tree: &Tree, (directory, name): &Slot) -> Option<String> {
        if *directory == ROOT {
            return Some(name.clone());
        }
        let parent = if self.tree.has_name(*directory) {
            self.with_inode_of(*directory)?.0.clone()
        } else {
            self.locate(tree, tree.slots.iter().find(|(_, id)| *id == directory)?.0)?
        };
        Some(format!("{parent}/{name}"))
    }

    fn with_inode_of(&self, id: Id) -> Option<(&String, &Seen)> {
        let inode = self.tree.nodes[id].inode;
        self.after.iter().find(|(_, seen)| Some(seen.inode) == inode)
    }

    fn has_content(&self, size: u64) -> bool {
        self.after.values().any(|seen| seen.size == Some(size))
    }

    fn check_outside_disputes(&self, ideal: &Tree, disputed: &[Group], undisputed: &[Group]) {
        let is_in_dispute = |part: Part| {
            disputed
                .iter()
                .any(|group| group.footprint.changes.contains(&part))
        };
        let mut slots = BTreeSet::from_iter(ideal.slots.keys());
        for part in undisputed.iter().flat_map(|group| &group.footprint.changes) {
            if let Part::Slot(slot) = part {
                slots.insert(slot);
            }
        }
        for slot in slots {
            let path = self.locate(ideal, slot);
            let seen = path.as_ref().and_then(|path| self.after.get(path));
            let id = ideal.slots.get(slot).copied();
            let is_right = match (id, seen) {
                (Some(id), Some(seen)) => {
                    let node = ideal.nodes[id];
                    is_in_dispute(Part::Node(id)) || (node.size == seen.size && node.mode == Some(seen.mode))
                }
                (id, seen) => id.is_none() && seen.is_none(),
            };
            assert!(
                is_right || is_in_dispute(Part::Slot(slot.clone())),
                "nobody disputes {:?}, now {path:?}, so it should be {:?}, but it is {seen:?}",
                slot.1,
                id.map(|id| ideal.nodes[id])
            );
        }
    }

    /// Whether the node may owe its survival to a hard link that is undone.
    fn has_own_link(&self, id: Id) -> bool {
        self.own()
            .any(|change| matches!(change.edit, Edit::Link(..)) && change.effect.subject == id)
    }

    fn check_work_of_others(&self) {
        for (path, id) in self.tree.paths() {
            if let Some(size) = self.tree.nodes[id].size {
                let is_own = self.own().any(|change| change.edit.size() == Some(size));
                assert!(
                    is_own || self.has_own_link(id) || self.has_content(size),
                    "the undo has lost somebody else's content of {path}, with {size} bytes"
                );
            }
        }
        let versions: BTreeMap<u64, usize> = (0..)
            .zip(self.history)
            .filter_map(|(position, change)| Some((change.edit.size()?, position)))
            .collect();
        for (path, seen) in self.after {
            let version = seen.size.map(|size| {
                *versions
                    .get(&size)
                    .unwrap_or_else(|| panic!("nobody has written {size} bytes, as in {path}"))
            });
            let by_inode = self
                .tree
                .nodes
                .iter()
                .position(|node| node.inode == Some(seen.inode));
            let by_content = version.map(|position| self.history[position].effect.subject);
            if let (Some(position), Some(id)) = (version, by_content) {
                let overwrites = |later: &Change| {
                    !self.is_undone(later) && later.effect.subject == id && later.edit.size().is_some()
                };
                assert!(
                    !self.history[position + 1..].iter().any(overwrites),
                    "{path} has {seen:?}, which somebody else had overwritten"
                );
                let may_return =
                    self.tree.has_name(id) || self.own().any(|change| change.effect.displaced.contains(&id));
                assert!(may_return, "{path} has {seen:?}, which somebody else had removed");
            }
            let mut nodes = by_inode.into_iter().chain(by_content).peekable();
            assert!(
                nodes.peek().is_none() || nodes.any(|id| self.may_have_mode(id, seen.mode)),
                "{path} has {seen:?}, without somebody else's later chmod"
            );
        }
    }

    /// Whether `mode` is not older than the last one that somebody else has set.
    fn may_have_mode(&self, id: Id, mode: u16) -> bool {
        for change in self
            .history
            .iter()
            .rev()
            .filter(|change| change.effect.subject == id)
        {
            if let Edit::Chmod(_, set) = change.edit
                && (set == mode || !self.is_undone(change))
            {
                return set == mode;
            }
        }
        true
    }

    /// Returns the tree before the unbroken run of undone changes with which those that `matter` end.
    fn before_last_run(&self, matter: impl Fn(&Change) -> bool) -> Option<&Tree> {
        let relevant = self.history.iter().rev().filter(|change| matter(change));
        let first = relevant.take_while(|change| self.is_undone(change)).last()?;
        Some(&first.before)
    }

    /// Describes something of this group that is certainly not reverted.
    fn leftover(&self, group: &Group) -> Option<String> {
        let is_met =
            |other: &Change| !self.is_undone(other) && other.effect.footprint.meets(&group.footprint);
        let last_met = self.history.iter().rposition(is_met);
        for position in &group.positions {
            let Change {
                edit, effect, before, ..
            } = &self.history[*position];
            if edit.size().is_some_and(|size| self.has_content(size)) {
                return Some(format!("the content of {edit:?} stays"));
            }
            if last_met.is_some_and(|last| last > *position) {
                continue;
            }
            for id in effect.displaced.iter().chain([&effect.subject]) {
                if let Some(size) = before.nodes.get(*id).and_then(|node| node.size)
                    && !self.has_content(size)
                    && !self.has_own_link(*id)
                    && self.others().any(|other| other.edit.size() == Some(size))
                {
                    return Some(format!("the {size} bytes from before {edit:?} are not back"));
                }
            }
        }
        group
            .footprint
            .changes
            .iter()
            .find(|part| self.stays(part))
            .map(|part| match part {
                Part::Slot(slot) => format!("the name {:?} stays", self.locate(self.tree, slot)),
                Part::Node(id) | Part::Existence(id) => {
                    format!("the mode of {:?} stays", self.with_inode_of(*id))
                }
            })
    }

    /// Whether a name or a mode is still as an undone change has left it.
    fn stays(&self, part: &Part) -> bool {
        match part {
            Part::Slot(slot) => {
                let Some(id) = self.tree.slots.get(slot) else {
                    return false;
                };
                let node = self.tree.nodes[*id];
                let earlier = self.before_last_run(|change| change.effect.footprint.changes.contains(part));
                let seen = self
                    .locate(self.tree, slot)
                    .and_then(|path| self.after.get(&path));
                earlier.is_some_and(|earlier| earlier.slots.get(slot) != Some(id))
                    && seen.is_some_and(|seen| Some(seen.inode) == node.inode && seen.size == node.size)
            }
            Part::Node(id) => {
                let mode = self.tree.nodes[*id].mode;
                let earlier = self.before_last_run(|change| {
                    matches!(change.edit, Edit::Chmod(..)) && change.effect.subject == *id
                });
                earlier.is_some_and(|earlier| earlier.nodes[*id].mode.is_some_and(|old| Some(old) != mode))
                    && self
                        .with_inode_of(*id)
                        .is_some_and(|(_, seen)| Some(seen.mode) == mode)
            }
            Part::Existence(_) => false,
        }
    }

    /// Whether the reply names a gap, or one of the group's entries or directories under a name that it has
    /// had. The rest of the path depends on which renames were reverted.
    fn is_reported(&self, group: &Group) -> bool {
        let mut names = BTreeSet::new();
        for position in &group.positions {
            let effect = &self.history[*position].effect;
            for place in effect.places.iter().chain(&effect.from) {
                names.extend(place.path.split('/'));
            }
        }
        let trees = self.history[group.first()..].iter().map(|change| &change.before);
        for ((_, name), id) in trees.chain([self.tree]).flat_map(|tree| &tree.slots) {
            if group.has_node(*id) {
                names.insert(name.as_str());
            }
        }
        let mut kept = list(self.reply, "kept").iter();
        kept.any(|kept| kept["reason"] == "gap" || names.contains(name_of(text(kept, "path"))))
    }
}
