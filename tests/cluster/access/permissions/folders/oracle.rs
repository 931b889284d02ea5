//! What people may expect after a series of changes: of the present, of the snapshots, and of their links.
//!
//! To *withdraw* an entry is to make it private, or to move it where somebody cannot follow. An upload is a
//! new version of its file, and so is an editor's save: earlier versions are withdrawn with the newest one. A
//! backup that an editor keeps is a file of its own. A person who replaces a file by hand with the steps of
//! an editor may have saved it or deleted it.

use std::collections::BTreeMap;

use super::state::{Content, Entry, Id, Person, Place, Seat, State};

/// The sender of a change, as far as links tell senders apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Client {
    Login(Person),
    Key(Person),
    Laptop(Person),
    Guest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    Delivers,
    /// It may have ended, which the next download decides.
    MayDeliver,
    /// This client has renamed the file within its directory, and may be an editor that fills the name again.
    Vacant(Client),
    Ended,
}

pub struct Link {
    pub url: String,
    pub creator: Person,
    pub place: Place,
    pub promise: Promise,
}

impl Link {
    /// Notes something that may or may not have ended the link.
    pub fn doubt(&mut self) {
        if self.promise == Promise::Delivers {
            self.promise = Promise::MayDeliver;
        }
    }
}

pub struct Snapshot {
    pub name: String,
    /// It lacks the memberships that have ended since.
    pub state: State,
}

pub struct Oracle {
    pub now: State,
    pub snapshots: Vec<Snapshot>,
    pub links: Vec<Link>,
    /// Pairs of a deleted file and one that may have succeeded it.
    successors: Vec<(Id, Id)>,
    /// The files that an editor has replaced. Only their successors say who may read them.
    saved: Vec<Id>,
    /// The place that each entry had before its last rename.
    vacated: BTreeMap<Id, Place>,
    pub step: u32,
}

impl Oracle {
    pub fn initial() -> Oracle {
        Oracle {
            now: State::initial(),
            snapshots: Vec::new(),
            links: Vec::new(),
            successors: Vec::new(),
            saved: Vec::new(),
            vacated: BTreeMap::new(),
            step: 1,
        }
    }

    pub fn links_at(&mut self, place: &Place) -> impl Iterator<Item = &mut Link> {
        let place = place.clone();
        self.links.iter_mut().filter(move |link| link.place == place)
    }

    /// Frees `place` for the entry `new`, which `client` brings.
    fn fill(&mut self, place: &Place, new: Id, client: Client) {
        if let Some(replaced) = self.now.at(place) {
            self.successors.push((replaced, new));
            self.now.entries[replaced].is_deleted = true;
        }
        for link in self.links_at(place) {
            link.promise = match link.promise {
                Promise::Vacant(editor) if editor == client => Promise::MayDeliver,
                Promise::Vacant(_) => Promise::Ended,
                unchanged => unchanged,
            };
        }
    }

    pub fn add(&mut self, entry: Entry, client: Client) -> Id {
        self.fill(&entry.place, self.now.entries.len(), client);
        self.now.entries.push(entry);
        self.now.entries.len() - 1
    }

    pub fn remove(&mut self, top: Id) {
        for id in self.now.tree(top) {
            let directory = self.now.entries[id].place.directory;
            let former = self.vacated.get(&id).filter(|place| place.directory == directory);
            if let Some(new) = former.and_then(|place| self.now.at(place)) {
                self.successors.push((id, new));
            }
        }
        for id in self.now.tree(top) {
            self.now.entries[id].is_deleted = true;
            let place = self.now.entries[id].place.clone();
            self.links_at(&place)
                .for_each(|link| link.promise = Promise::Ended);
        }
    }

    pub fn copy(&mut self, original: Id, to: Place, person: Person, client: Client) {
        let content = self.now.entries[original].content.clone();
        let copy = self.add(Entry::new(to, content, Some(person)), client);
        for id in self.now.tree(original) {
            let place = &self.now.entries[id].place;
            if place.directory == Some(original) {
                let to = Place::new(copy, &place.name);
                self.copy(id, to, person, client);
            }
        }
    }

    /// Notes that `mv` has copied `top`, and removed it. It may still have renamed the files and empty
    /// directories in it, and those of colleagues then keep their owners.
    pub fn move_by_copying(&mut self, top: Id, to: &Place, person: Person, client: Client) {
        let entries = &self.now.entries;
        let is_foreign = |id: &Id| *id != top && entries[*id].owner != Some(person);
        let has_foreign_entries = self.now.tree(top).iter().any(is_foreign);
        let below_top = entries.len() + 1;
        self.copy(top, to.clone(), person, client);
        self.remove(top);
        for copy in &mut self.now.entries[below_top..] {
            if has_foreign_entries && !copy.content.is_private {
                copy.owner = None;
            }
        }
    }

    pub fn rename(&mut self, id: Id, to: Place, person: Person, client: Client) {
        let (from, area) = (self.now.entries[id].place.clone(), self.now.area(id));
        for link in self.links_at(&from) {
            let may_return = from.directory == to.directory && link.promise != Promise::Ended;
            link.promise = if may_return {
                Promise::Vacant(client)
            } else {
                Promise::Ended
            };
        }
        // Renaming a file needs no right to read it, so a private one must not be published that way.
        if self.now.entries[id].content.is_private {
            self.links_at(&to).for_each(Link::doubt);
        }
        self.fill(&to, id, client);
        self.vacated.insert(id, from);
        self.now.entries[id].place = to;
        self.now.entries[id].disturbed = self.step;
        if self.now.area(id) == area {
            return;
        }
        let is_at_home = self.now.folder(id) == person.home();
        for moved in self.now.tree(id) {
            let entry = &mut self.now.entries[moved];
            entry.owners.insert(person);
            entry.owner = (is_at_home || entry.owner == Some(person)).then_some(person);
            let inside = self
                .links
                .iter_mut()
                .filter(|link| link.place.directory == Some(moved));
            inside.for_each(Link::doubt);
        }
    }

    /// Notes that an editor has put `new` in the place of `old`, which it has renamed to `backup` or deleted.
    pub fn save(&mut self, old: Id, new: Entry, backup: Option<Place>, client: Client) {
        if let Some(backup) = backup {
            self.fill(&backup, old, client);
            self.now.entries[old].place = backup;
            self.now.entries[old].disturbed = self.step;
            self.vacated.insert(old, new.place.clone());
        } else {
            self.saved.push(old);
        }
        self.add(new, client);
    }

    /// Renames a fixture, and gives its name to a new directory.
    pub fn rename_fixture(&mut self, fixture: Id, name: String) -> Id {
        let place = self.now.entries[fixture].place.clone();
        self.now.entries[fixture].place.name = name;
        self.now.entries[fixture].disturbed = self.step;
        self.add(Entry::new(place, Content::default(), None), Client::Guest)
    }

    pub fn leave(&mut self, seat: Seat) {
        self.now.memberships.remove(&seat);
        for snapshot in &mut self.snapshots {
            snapshot.state.memberships.remove(&seat);
        }
        for link in &mut self.links {
            let seat_of_link = link.place.directory.map(|id| self.now.seat(link.creator, id));
            if seat_of_link == Some(seat) {
                link.promise = Promise::Ended;
            }
        }
    }

    pub fn end_step(&mut self) {
        self.step += 1;
        for link in &mut self.links {
            let file = self.now.at(&link.place);
            if file.is_some_and(|file| !self.now.may_read(link.creator, file)) {
                link.doubt();
            }
        }
    }

    /// Returns the only marker that `link` may deliver.
    pub fn deliverable(&self, link: &Link) -> Option<String> {
        let is_alive = matches!(link.promise, Promise::Delivers | Promise::MayDeliver);
        let file = self.now.at(&link.place)?;
        let marker = self.now.entries[file].content.marker.clone();
        marker.filter(|_| is_alive && self.now.may_read(link.creator, file))
    }

    /// Returns `file`, and then all that may be later versions of it.
    fn lineage(&self, file: Id) -> Vec<Id> {
        let mut all = vec![file];
        while let Some(&(_, new)) = self
            .successors
            .iter()
            .find(|(old, new)| all.contains(old) && !all.contains(new))
        {
            all.push(new);
        }
        all
    }

    /// Whether `person` may get `marker` in any way.
    pub fn may_have(&self, person: Person, marker: &str) -> bool {
        let is_open = |file: Id| {
            (!self.saved.contains(&file) && self.now.may_read(person, file))
                || self.now.entries[file].owners.contains(&person)
        };
        let is_not_withdrawn = |file: Id| self.lineage(file).into_iter().any(is_open);
        let mut states = self
            .snapshots
            .iter()
            .map(|snapshot| &snapshot.state)
            .chain([&self.now]);
        states.any(|then| {
            then.files().any(|file| {
                then.marker(file) == marker && then.may_read(person, file) && is_not_withdrawn(file)
            })
        })
    }

    /// Whether `person` must get `file` from the snapshot with the state `then`.
    pub fn is_owed(&self, person: Person, then: &State, file: Id) -> bool {
        let has_stayed = |id: Id| {
            let entry = &self.now.entries[id];
            let namesakes = self.now.entries.iter().filter(|other| other.place == entry.place);
            entry.disturbed == then.entries[id].disturbed && namesakes.count() == 1
        };
        let is_at_hand = |later: Id| {
            self.now.may_read(person, later)
                && self.now.entries[later].place.directory == then.entries[file].place.directory
        };
        then.may_read(person, file)
            && self.lineage(file).into_iter().skip(1).all(is_at_hand)
            && then.membership(person, file) == self.now.membership(person, file)
            && then.upwards(file).all(has_stayed)
    }
}
