//! The oracle's file tree, and what each edit does to it.
//!
//! Invariant: every content but the empty one has a size of its own, so a listing tells which version a file
//! has. Only inode numbers, owners and the modes of new entries are taken from the cluster.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

/// The position of a file or directory in [`Tree::nodes`].
pub type Id = usize;
/// A name in a directory.
pub type Slot = (Id, String);
/// What an administrator's listing shows, by path.
pub type Listing = BTreeMap<String, Seen>;

pub const ROOT: Id = 0;
/// Two team folders, and a directory that no user reaches.
pub const FOLDERS: [&str; 3] = ["office", "lab", "vault"];

#[derive(Clone, Debug)]
pub enum Edit {
    Mkdir(String),
    /// Creates a file of this size, in place of any other.
    Put(String, u64),
    /// Overwrites a file with a longer content.
    Write(String, u64),
    Truncate(String, u64),
    Chmod(String, u16),
    Link(String, String),
    Rename(String, String),
    /// Removes a name, with any tree below it.
    Remove(String),
}

impl Edit {
    /// Returns the size of the content that it makes.
    pub fn size(&self) -> Option<u64> {
        match self {
            Edit::Put(_, size) | Edit::Write(_, size) | Edit::Truncate(_, size) => Some(*size),
            _ => None,
        }
    }
}

/// Returns the byte that a written content of this size repeats.
pub fn filler(size: u64) -> u8 {
    (size % 251) as u8 + 1
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    pub inode: u64,
    /// `None` for a directory.
    pub size: Option<u64>,
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Node {
    /// `None` for a directory.
    pub size: Option<u64>,
    pub filler: u8,
    pub mode: Option<u16>,
    pub inode: Option<u64>,
    pub uid: u32,
    pub gid: u32,
    /// How often it has been renamed, or given a mode.
    pub revisions: u32,
}

/// A path, with the directories below the root that led to it.
#[derive(Clone, Debug)]
pub struct Place {
    pub path: String,
    pub directories: Vec<Id>,
}

impl Place {
    fn slot(&self) -> Slot {
        let parent = self.directories.last().copied().unwrap_or(ROOT);
        (parent, name_of(&self.path).to_owned())
    }
}

pub fn name_of(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

pub fn folder_of(path: &str) -> &str {
    path.split_once('/').map_or(path, |(folder, _)| folder)
}

/// Whether `path` is `top` or below it. The root is the empty path.
pub fn is_within(path: &str, top: &str) -> bool {
    let rest = path.strip_prefix(top);
    top.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// A part of the tree over which two actors can conflict.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    Slot(Slot),
    /// The content, mode and names of a file or directory.
    Node(Id),
    /// That a directory exists.
    Existence(Id),
}

#[derive(Clone, Debug, Default)]
pub struct Footprint {
    pub changes: BTreeSet<Part>,
    pub needs: BTreeSet<Part>,
}

impl Footprint {
    /// Whether one of the two changes what the other changes or needs.
    pub fn meets(&self, other: &Footprint) -> bool {
        !(self.changes.is_disjoint(&other.changes)
            && self.changes.is_disjoint(&other.needs)
            && self.needs.is_disjoint(&other.changes))
    }

    pub fn add(&mut self, other: &Footprint) {
        self.changes.extend(other.changes.iter().cloned());
        self.needs.extend(other.needs.iter().cloned());
    }
}

#[derive(Clone, Debug, Default)]
pub struct Effect {
    pub subject: Id,
    /// The name concerned. A write or a `chmod` may be reported under any name of its file.
    pub places: Vec<Place>,
    pub from: Option<Place>,
    pub replaced: Option<Id>,
    /// All that have lost a name, also to a rename or with their tree.
    pub displaced: Vec<Id>,
    pub footprint: Footprint,
}

/// An edit that has happened.
pub struct Change {
    /// The position of its author in [`super::cast::ACTORS`].
    pub actor: usize,
    pub edit: Edit,
    pub effect: Effect,
    pub before: Tree,
    /// The period of the whole call, which may have made several edits.
    pub began: Timestamp,
    pub ended: Timestamp,
}

#[derive(Clone, Debug)]
pub struct Tree {
    /// Removed ones stay, with their last attributes.
    pub nodes: Vec<Node>,
    pub slots: BTreeMap<Slot, Id>,
}

impl Tree {
    pub fn new() -> Tree {
        let mut tree = Tree {
            nodes: vec![Node::default()],
            slots: BTreeMap::new(),
        };
        for folder in FOLDERS {
            tree.apply(&Edit::Mkdir(folder.into()));
        }
        tree
    }

    /// Returns all paths, parents first.
    pub fn paths(&self) -> Vec<(String, Id)> {
        let mut paths = Vec::from_iter(self.children(ROOT).map(|((_, name), id)| (name.clone(), *id)));
        let mut next = 0;
        while let Some((path, directory)) = paths.get(next).cloned() {
            let children = self.children(directory);
            paths.extend(children.map(|((_, name), id)| (format!("{path}/{name}"), *id)));
            next += 1;
        }
        paths
    }

    pub fn children(&self, directory: Id) -> impl Iterator<Item = (&Slot, &Id)> {
        let first: Slot = (directory, String::new());
        self.slots.range(first..(directory + 1, String::new()))
    }

    /// Returns `slot` and all slots below it.
    pub fn slots_within(&self, slot: &Slot) -> Vec<Slot> {
        let Some(id) = self.slots.get(slot) else {
            return Vec::new();
        };
        let mut slots = vec![slot.clone()];
        for (child, _) in self.children(*id) {
            slots.extend(self.slots_within(child));
        }
        slots
    }

    pub fn has_name(&self, id: Id) -> bool {
        self.slots.values().any(|named| *named == id)
    }

    pub fn find(&self, path: &str) -> Option<Id> {
        let step = |directory: Id, name: &str| self.slots.get(&(directory, name.to_owned())).copied();
        path.split('/').try_fold(ROOT, step)
    }

    pub fn places_of(&self, id: Id) -> Vec<Place> {
        let paths = self.paths().into_iter().filter(|(_, named)| *named == id);
        paths.map(|(path, _)| self.place(&path)).collect()
    }

    fn place(&self, path: &str) -> Place {
        let ancestors = path.match_indices('/').map(|(end, _)| self.find(&path[..end]));
        Place {
            path: path.to_owned(),
            directories: ancestors.map(|id| id.expect("the parent exists")).collect(),
        }
    }

    pub fn apply(&mut self, edit: &Edit) -> Effect {
        let subject = match edit {
            Edit::Mkdir(_) | Edit::Put(..) => {
                self.nodes.push(Node::default());
                self.nodes.len() - 1
            }
            Edit::Write(path, _)
            | Edit::Truncate(path, _)
            | Edit::Chmod(path, _)
            | Edit::Link(path, _)
            | Edit::Rename(path, _)
            | Edit::Remove(path) => self.find(path).expect("the path exists"),
        };
        let mut effect = Effect {
            subject,
            ..Effect::default()
        };
        effect.footprint.changes.insert(Part::Node(subject));
        let node = &mut self.nodes[subject];
        node.revisions += u32::from(matches!(edit, Edit::Chmod(..) | Edit::Rename(..)));
        match edit {
            Edit::Put(_, size) | Edit::Write(_, size) => {
                node.size = Some(*size);
                node.filler = filler(*size);
            }
            Edit::Truncate(_, size) => node.size = Some(*size),
            Edit::Chmod(_, mode) => node.mode = Some(*mode),
            Edit::Mkdir(_) => _ = effect.footprint.changes.insert(Part::Existence(subject)),
            Edit::Link(..) | Edit::Rename(..) | Edit::Remove(_) => {}
        }
        match edit {
            Edit::Write(..) | Edit::Truncate(..) | Edit::Chmod(..) => effect.places = self.places_of(subject),
            Edit::Mkdir(path) | Edit::Put(path, _) | Edit::Link(_, path) => self.add_name(path, &mut effect),
            Edit::Remove(path) => _ = self.clear(path, &mut effect),
            Edit::Rename(from, to) => self.rename(from, to, &mut effect),
        }
        effect
    }

    fn rename(&mut self, from: &str, to: &str, effect: &mut Effect) {
        let from = self.place(from);
        let slot = from.slot();
        self.slots.remove(&slot);
        effect.displaced.push(effect.subject);
        effect.footprint.needs.insert(Part::Existence(slot.0));
        effect.footprint.changes.insert(Part::Slot(slot));
        self.add_name(to, effect);
        if self.nodes[effect.subject].size.is_none() {
            // After somebody has moved one of these, the way back might lead into the directory itself.
            let above = from.directories.iter().chain(&effect.places[0].directories);
            effect.footprint.needs.extend(above.copied().map(Part::Node));
        }
        effect.from = Some(from);
    }

    fn add_name(&mut self, path: &str, effect: &mut Effect) {
        effect.replaced = self.find(path);
        let slot = self.clear(path, effect);
        self.slots.insert(slot, effect.subject);
    }

    /// Frees the name that `effect` concerns, and returns it.
    fn clear(&mut self, path: &str, effect: &mut Effect) -> Slot {
        let place = self.place(path);
        let slot = place.slot();
        effect.places.push(place);
        effect.footprint.needs.insert(Part::Existence(slot.0));
        effect.footprint.changes.insert(Part::Slot(slot.clone()));
        for gone in self.slots_within(&slot) {
            let id = self.slots.remove(&gone).expect("the slot is in use");
            effect.displaced.push(id);
            let parts = [Part::Slot(gone), Part::Node(id), Part::Existence(id)];
            effect.footprint.changes.extend(parts);
        }
        slot
    }

    /// Says how `listing` differs from all that is known here.
    pub fn differences(&self, listing: &Listing) -> Vec<String> {
        let mut others = listing.clone();
        let mut differences = Vec::new();
        for (path, id) in self.paths() {
            let node = self.nodes[id];
            let seen = others.remove(&path);
            let is_right = seen.is_some_and(|seen| {
                seen.size == node.size
                    && node.mode.is_none_or(|mode| mode == seen.mode)
                    && node.inode.is_none_or(|inode| inode == seen.inode)
            });
            if !is_right {
                differences.push(format!("{path} should be {node:?}, but is {seen:?}"));
            }
        }
        differences.extend(others.keys().map(|path| format!("{path} should not exist")));
        differences
    }

    /// Learns what the cluster has chosen. The listing must have no differences.
    pub fn adopt(&mut self, listing: &Listing) {
        for (path, id) in self.paths() {
            let seen = listing[&path];
            let node = &mut self.nodes[id];
            node.inode = Some(seen.inode);
            node.mode = Some(seen.mode);
            node.uid = seen.uid;
            node.gid = seen.gid;
        }
    }
}
