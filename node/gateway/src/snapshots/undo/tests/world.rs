//! A small filesystem that runs a script, and yields its records and facts.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use quorumfs_api::journal::KeptReason;
use quorumfs_proto::command::{NewInode, NewKind};
use quorumfs_proto::journal::{EventKind, Moment, Subject};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Timestamp};

use crate::snapshots::undo::facts::{Directory, Facts, Live, Past, State};
use crate::snapshots::undo::history::History;
use crate::snapshots::undo::record::{Extent, Hole, Record, Role, Slot, Spot, Way};

type Inodes = HashMap<InodeNumber, Attributes>;

pub(super) fn name(text: &str) -> Name {
    Name::new(text.to_string()).unwrap()
}

/// Everything is within the undo's path, except for the directory `out`.
#[derive(Default)]
pub(super) struct World {
    index: u64,
    entries: BTreeMap<Slot, InodeNumber>,
    inodes: Inodes,
    snapshots: Vec<(u64, Inodes)>,
    holes: Vec<Hole>,
    pub(super) records: Vec<Record>,
}

impl World {
    /// Runs commands that are separated by `;`. `A` marks those of the actor, and `U` those of an undo.
    pub(super) fn after(script: &str) -> World {
        let mut world = World::default();
        for command in script.split(';') {
            world.index += 1;
            let words = Vec::from_iter(command.split_whitespace());
            match words[..] {
                ["A", ref rest @ ..] => world.run(Role::Actor, rest),
                ["U", ref rest @ ..] => world.run(Role::Undo, rest),
                ref all => world.run(Role::Other, all),
            }
        }
        world
    }

    fn run(&mut self, role: Role, words: &[&str]) {
        match *words {
            ["snap"] => self.snapshots.push((self.index, self.inodes.clone())),
            ["gap", path] => self.holes.push(Hole {
                directory: self.inode(path),
                last_index: self.index,
            }),
            ["new", path] => self.create(role, path, NewKind::File),
            ["mkdir", path] => self.create(role, path, NewKind::Directory),
            ["ln", from, to] => self.name(role, EventKind::Linked, self.inode(from), to, None),
            ["mv", from, to] => self.name(role, EventKind::Renamed, self.inode(from), to, Some(from)),
            ["rm", path] => self.remove(role, path),
            [verb, path] => self.change(role, verb, path),
            _ => panic!("unknown command {words:?}"),
        }
    }

    fn change(&mut self, role: Role, verb: &str, path: &str) {
        let (inode, index) = (self.inode(path), self.index);
        let attributes = self.inodes.get_mut(&inode).unwrap();
        let kind = match verb {
            "chmod" => {
                attributes.mode = index as u16;
                EventKind::Permissions
            }
            "touch" => {
                attributes.mtime.nanoseconds = index as u32;
                EventKind::Attributes
            }
            _ => {
                attributes.content_version += 1;
                attributes.mtime.nanoseconds = if verb == "revert" { 0 } else { index as u32 };
                EventKind::Written
            }
        };
        self.record(role, kind, inode, path, None);
    }

    fn create(&mut self, role: Role, path: &str, kind: NewKind) {
        let inode = InodeNumber(100 + self.index);
        let new = NewInode {
            kind,
            mode: 0o700,
            uid: 0,
            gid: 0,
        };
        self.inodes
            .insert(inode, new.attributes(inode, None, Timestamp::default()));
        self.name(role, EventKind::Created, inode, path, None);
    }

    fn name(&mut self, role: Role, kind: EventKind, inode: InodeNumber, to: &str, from: Option<&str>) {
        if self.entries.contains_key(&self.slot(to)) {
            self.remove(role, to);
        }
        self.record(role, kind, inode, to, from);
        if let Some(from) = from {
            self.entries.remove(&self.slot(from));
        }
        self.entries.insert(self.slot(to), inode);
    }

    fn remove(&mut self, role: Role, path: &str) {
        let inode = self.inode(path);
        self.record(role, EventKind::Removed, inode, path, None);
        self.entries.remove(&self.slot(path));
        if self.entries.values().all(|named| *named != inode) {
            self.inodes.remove(&inode);
        }
    }

    fn inode(&self, path: &str) -> InodeNumber {
        self.entries[&self.slot(path)]
    }

    fn slot(&self, path: &str) -> Slot {
        self.spot(path).slot().unwrap()
    }

    fn spot(&self, text: &str) -> Spot {
        let mut path = Vec::from_iter(text.split('/').map(name));
        let last = path.pop();
        let mut directories = vec![InodeNumber::ROOT];
        for name in path.clone() {
            let directory = directories[0];
            directories.insert(0, self.entries[&Slot { directory, name }]);
        }
        Spot {
            directory: directories[0],
            way: Arc::new(Way {
                directories,
                path: Some(path),
            }),
            name: last,
            is_inside: !text.starts_with("out/"),
        }
    }

    fn record(&mut self, role: Role, kind: EventKind, inode: InodeNumber, to: &str, from: Option<&str>) {
        self.records.push(Record {
            moment: Moment {
                index: self.index,
                time: Timestamp::default(),
            },
            role,
            kind,
            subject: Subject {
                inode,
                kind: self.inodes[&inode].kind,
            },
            to: self.spot(to),
            from: from.map(|from| self.spot(from)),
            extent: Extent::Single,
        });
    }

    pub(super) fn facts(&self, history: &History) -> Facts {
        let mut facts = Facts {
            holes: self.holes.clone(),
            may_chown: true,
            ..Facts::default()
        };
        let directory = Directory {
            path: Vec::new(),
            ancestry: Vec::new(),
            is_reached: true,
            may_change: true,
            is_excluded: false,
        };
        facts.directories.insert(InodeNumber::ROOT, directory.clone());
        for (slot, inode) in &self.entries {
            let (original, parent) = (history.original(*inode), history.original(slot.directory));
            let mut now = self.inodes[inode].clone();
            now.links = self.entries.values().filter(|named| *named == inode).count() as u32;
            if now.kind == FileKind::Directory {
                now.size = self
                    .entries
                    .keys()
                    .filter(|below| below.directory == *inode)
                    .count() as u64;
                facts.directories.insert(original, directory.clone());
                facts.parents.insert(original, parent);
            }
            let slot = Slot {
                directory: parent,
                name: slot.name.clone(),
            };
            facts.occupants.insert(slot, (original, now.clone()));
            facts.live.insert(
                original,
                Live {
                    state: state(now),
                    may_write: true,
                    is_own: true,
                },
            );
        }
        for (inode, life) in &history.lives {
            let before = self
                .snapshots
                .iter()
                .rfind(|(index, _)| Some(*index) < life.first_loss());
            let past = before.and_then(|(index, inodes)| {
                let then = inodes.get(&history.number_at(*inode, *index))?;
                Some(Past {
                    index: *index,
                    state: state(then.clone()),
                })
            });
            facts.past.insert(*inode, past.ok_or(KeptReason::NoSnapshot));
        }
        facts
    }
}

fn state(attributes: Attributes) -> State {
    State {
        attributes,
        acls: Default::default(),
        xattrs: 0,
    }
}
