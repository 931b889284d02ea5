//! The folders, their entries and their members at one moment, as people think of them.
//!
//! It must know neither modes, ACLs, inodes and quota boundaries, nor any code of the product.
//!
//! Invariant: an entry keeps its ID permanently. A deleted one stays, with its last place.

use std::collections::{BTreeMap, BTreeSet};

pub type Id = usize;

pub const RED: Id = 4;
pub const BLUE: Id = 5;
pub const GREEN: Id = 6;
/// The subfolders of `RED` and `BLUE` to which a membership may be limited. They have the same name.
pub const RED_PART: Id = 7;
pub const BLUE_PART: Id = 8;
/// The homes and the directories above are *fixtures*: they outlast a seed, and only an administrator renames
/// them.
pub const FIXTURES: Id = 9;
pub const TEAMS: [Id; 3] = [RED, BLUE, GREEN];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Person {
    Anna,
    Ben,
    Carl,
    Dora,
}

impl Person {
    pub const ALL: [Person; 4] = [Person::Anna, Person::Ben, Person::Carl, Person::Dora];
    /// They begin each seed without a team. The others never change theirs.
    pub const VISITORS: [Person; 2] = [Person::Carl, Person::Dora];

    pub fn name(self) -> &'static str {
        ["anna", "ben", "carl", "dora"][self as usize]
    }

    pub fn home(self) -> Id {
        self as Id
    }
}

/// Returns the name that a folder has at first, which is also that of its user or group.
pub fn label(folder: Id) -> &'static str {
    ["anna", "ben", "carl", "dora", "red", "blue", "green"][folder]
}

/// A person and a home or a team's folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seat {
    pub person: Person,
    pub folder: Id,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The folder, or a part of it.
    pub directory: Id,
    pub may_write: bool,
    /// The step in which it has got these terms.
    pub since: u32,
}

/// A name in a directory. A folder has no directory, and its name is its path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub directory: Option<Id>,
    pub name: String,
}

impl Place {
    pub fn new(directory: Id, name: &str) -> Place {
        Place {
            directory: Some(directory),
            name: name.into(),
        }
    }

    /// Returns another name in the same directory.
    pub fn beside(&self, name: String) -> Place {
        Place {
            directory: self.directory,
            name,
        }
    }
}

/// What an entry keeps when it is copied.
#[derive(Clone, Debug, Default)]
pub struct Content {
    /// A directory has none.
    pub marker: Option<String>,
    pub is_private: bool,
    pub is_read_only: bool,
}

impl Content {
    pub fn file(marker: &str) -> Content {
        Content {
            marker: Some(marker.into()),
            ..Content::default()
        }
    }
}

#[derive(Clone, Debug)]
pub struct Entry {
    pub place: Place,
    pub content: Content,
    /// Unknown after a colleague's move that may have made a copy. A private entry always has one.
    pub owner: Option<Person>,
    /// All who may have owned it at some time.
    pub owners: BTreeSet<Person>,
    pub is_deleted: bool,
    /// The last step that has moved it, closed it or opened it.
    pub disturbed: u32,
}

impl Entry {
    pub fn new(place: Place, content: Content, owner: Option<Person>) -> Entry {
        Entry {
            place,
            content,
            owner,
            owners: owner.into_iter().collect(),
            is_deleted: false,
            disturbed: 0,
        }
    }

    pub fn is_file(&self) -> bool {
        self.content.marker.is_some()
    }
}

#[derive(Clone, Debug)]
pub struct State {
    pub entries: Vec<Entry>,
    pub memberships: BTreeMap<Seat, Membership>,
}

impl State {
    /// Returns the state in which each seed begins.
    pub fn initial() -> State {
        let folders = (0..RED_PART).map(|folder| Place {
            directory: None,
            name: format!(
                "{}/{}",
                if folder < RED { "home" } else { "teams" },
                label(folder)
            ),
        });
        let places = folders.chain([RED, BLUE].map(|team| Place::new(team, "part")));
        let homes = Person::ALL.map(|person| (person, person.home()));
        let teams = TEAMS.map(|team| (Person::Anna, team));
        let seats = [
            &homes[..],
            &teams[..],
            &[(Person::Ben, RED), (Person::Ben, GREEN)][..],
        ]
        .concat();
        let mut memberships = BTreeMap::new();
        for (person, folder) in seats {
            let whole = Membership {
                directory: folder,
                may_write: true,
                since: 0,
            };
            memberships.insert(Seat { person, folder }, whole);
        }
        State {
            entries: Vec::from_iter(places.map(|place| Entry::new(place, Content::default(), None))),
            memberships,
        }
    }

    pub fn live(&self) -> impl Iterator<Item = Id> {
        (0..self.entries.len()).filter(|id| !self.entries[*id].is_deleted)
    }

    pub fn files(&self) -> impl Iterator<Item = Id> {
        self.live().filter(|id| self.entries[*id].is_file())
    }

    pub fn marker(&self, file: Id) -> &str {
        self.entries[file].content.marker.as_deref().expect("a file")
    }

    /// Returns `id`, and then the directories above it up to its folder.
    pub fn upwards(&self, id: Id) -> impl Iterator<Item = Id> {
        std::iter::successors(Some(id), |id| self.entries[*id].place.directory)
    }

    pub fn is_within(&self, id: Id, directory: Id) -> bool {
        self.upwards(id).any(|above| above == directory)
    }

    pub fn folder(&self, id: Id) -> Id {
        self.upwards(id).last().unwrap_or(id)
    }

    /// Returns the nearest fixture around `id`. Between two of them, a move may make a copy.
    pub fn area(&self, id: Id) -> Option<Id> {
        self.upwards(id).find(|above| *above < FIXTURES)
    }

    /// Returns `top` and the live entries below it.
    pub fn tree(&self, top: Id) -> Vec<Id> {
        Vec::from_iter(self.live().filter(|id| self.is_within(*id, top)))
    }

    pub fn at(&self, place: &Place) -> Option<Id> {
        self.live().find(|id| self.entries[*id].place == *place)
    }

    /// Returns the way from `top` down to `id`, with a slash before each name.
    pub fn way(&self, top: Id, id: Id) -> String {
        let steps = Vec::from_iter(self.upwards(id).take_while(|above| *above != top));
        let names = steps
            .iter()
            .rev()
            .map(|step| self.entries[*step].place.name.as_str());
        String::from_iter(names.flat_map(|name| ["/", name]))
    }

    pub fn path(&self, id: Id) -> String {
        let folder = self.folder(id);
        format!("{}{}", self.entries[folder].place.name, self.way(folder, id))
    }

    pub fn seat(&self, person: Person, id: Id) -> Seat {
        Seat {
            person,
            folder: self.folder(id),
        }
    }

    /// Returns the membership through which `person` reaches `id`.
    pub fn membership(&self, person: Person, id: Id) -> Option<Membership> {
        let membership = self.memberships.get(&self.seat(person, id)).copied();
        membership.filter(|membership| self.is_within(id, membership.directory))
    }

    /// Whether `person` may read `id`, or could if it were not deleted.
    pub fn may_read(&self, person: Person, id: Id) -> bool {
        let mut entries = self.upwards(id).map(|above| &self.entries[above]);
        self.membership(person, id).is_some()
            && entries.all(|entry| !entry.content.is_private || entry.owner == Some(person))
    }

    pub fn may_write(&self, person: Person, id: Id) -> bool {
        self.may_read(person, id) && self.membership(person, id).is_some_and(|terms| terms.may_write)
    }

    /// Whether `person` may replace the data of a file, or add to a directory.
    pub fn may_change(&self, person: Person, id: Id) -> bool {
        self.may_write(person, id) && !self.entries[id].content.is_read_only
    }

    pub fn may_copy(&self, person: Person, id: Id) -> bool {
        id >= FIXTURES
            && self
                .tree(id)
                .into_iter()
                .all(|below| self.may_read(person, below))
    }

    /// Whether `person` may move or delete `id`.
    pub fn may_take(&self, person: Person, id: Id) -> bool {
        self.may_write(person, id) && self.may_copy(person, id)
    }
}
