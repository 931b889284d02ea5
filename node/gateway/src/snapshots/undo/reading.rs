//! Reads the actor's events, and then everybody's events about the same inodes.
//!
//! Invariants:
//! - The second search covers the whole filesystem, because a file may have another name, or have moved.
//! - An event that the caller may not see is never the actor's, and its record has no path.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use quorumfs_proto::journal::{
    ActorName, Door, Event, EventKind, JournalPage, JournalQuery, Location, Moment, NamedActor, Order,
    PAGE_EVENTS_MAX, Position,
};
use quorumfs_proto::permissions::LIST;
use quorumfs_proto::{FileKind, InodeNumber, Name, Timestamp};

use super::record::{Extent, Hole, Record, Role, Slot, Spot, Way};
use crate::files::access::Access;
use crate::files::budget::Reservation;
use crate::files::error::{ApiError, ErrorCode};

/// The maximum number of events, and of entries in removed or linked trees, that one undo works with.
const RECORDS_MAX: usize = 200_000;
/// The memory of one of them, with its share of the plan.
const RECORD_BYTES: usize = 900;

/// Whose changes are reverted.
pub(super) struct Selection {
    pub(super) path: Vec<Name>,
    /// The inode that has the path today.
    pub(super) top: Option<InodeNumber>,
    pub(super) name: ActorName,
    pub(super) since: Timestamp,
}

impl Selection {
    fn selects(&self, named: &NamedActor) -> bool {
        named.actor.door != Door::Undo && named.is_called(&self.name)
    }

    fn contains(&self, path: &[Name], directories: &[InodeNumber]) -> bool {
        path.starts_with(&self.path) || self.top.is_some_and(|top| directories.contains(&top))
    }
}

/// Fails unless the request may keep `count` records in memory.
pub(super) fn make_room(memory: &Reservation, count: usize) -> Result<(), ApiError> {
    if count > RECORDS_MAX {
        return Err(ErrorCode::InvalidParameter
            .because(format!(
                "the undo concerns more than {RECORDS_MAX} changes and entries, so nothing was changed"
            ))
            .hint("undo one subdirectory at a time, or restore the directory from a snapshot with --at"));
    }
    memory.grow_to(count * RECORD_BYTES)
}

/// What the second search looks for.
#[derive(Default)]
pub(super) struct Interest {
    inodes: HashSet<InodeNumber>,
    /// The directories that the actor has created or removed, whose entries must be known at that time.
    trees: HashSet<InodeNumber>,
    /// The directories into which an earlier undo may have put copies.
    parents: HashSet<InodeNumber>,
}

impl Interest {
    /// Adds what `records` are about, and returns whether a search may now find more.
    pub(super) fn add(&mut self, records: &[Record]) -> bool {
        let before = self.inodes.len() + self.trees.len();
        for record in records {
            let inode = record.subject.inode;
            self.inodes.insert(inode);
            self.parents.extend(record.departure().map(|spot| spot.directory));
            if record.subject.kind == FileKind::Directory
                && matches!(record.kind, EventKind::Created | EventKind::Removed)
            {
                self.trees.insert(inode);
            }
        }
        self.inodes.len() + self.trees.len() > before
    }

    /// Whether `event` matters. If it creates an inode, that then matters too.
    fn admits(&mut self, page: &JournalPage, event: &Event) -> bool {
        let change = &event.change;
        let is_in = |directories: &HashSet<InodeNumber>, location: &Location| {
            let past = page.directories.get(location.directory as usize);
            past.is_some_and(|past| directories.contains(&past.then.attributes.inode))
        };
        let is_in_tree = is_in(&self.trees, &change.location)
            || change.from.as_ref().is_some_and(|from| is_in(&self.trees, from));
        let inode = change.subject.inode;
        let is_copy = actor_of(page, change.actor).is_some_and(|named| named.actor.door == Door::Undo)
            && is_in(&self.parents, &change.location);
        if change.kind == EventKind::Created && (is_in_tree || is_copy) {
            self.inodes.insert(inode);
            if change.subject.kind == FileKind::Directory {
                self.trees.insert(inode);
            }
        }
        let is_in_place = matches!(
            change.kind,
            EventKind::Written | EventKind::Permissions | EventKind::Attributes
        );
        self.inodes.contains(&inode)
            || change
                .replaced
                .is_some_and(|lost| self.inodes.contains(&lost.inode))
            || (is_in_tree && !is_in_place)
    }
}

fn actor_of(page: &JournalPage, position: u32) -> Option<&NamedActor> {
    page.actors.get(position as usize)
}

fn directories_of(page: &JournalPage, directory: u32) -> Vec<InodeNumber> {
    Vec::from_iter(page.ancestry(directory).map(|past| past.then.attributes.inode))
}

/// The actor's part of the journal.
#[derive(Default)]
pub(super) struct Own {
    pub(super) records: Vec<Record>,
    /// What it has changed by undos, which no undo reverts.
    pub(super) undone: Vec<Record>,
    pub(super) actors: BTreeSet<NamedActor>,
    /// The directories in which some of its events are missing.
    pub(super) incomplete: BTreeSet<Vec<Name>>,
    /// See [`JournalPage::complete_after`].
    pub(super) complete_after: Option<Moment>,
}

/// The searches of one plan.
pub(super) struct Reader<'a> {
    access: &'a Access,
    selection: &'a Selection,
    memory: &'a Reservation,
    ways: HashSet<Arc<Way>>,
    /// The names within the path of the events that are recorded under a hard link elsewhere.
    relocated: BTreeMap<Position, Spot>,
    /// The actor's events after this log entry are not reverted, because the search may lack their context.
    pub(super) last_index: u64,
    /// How far the last search has come.
    pub(super) end: Position,
    /// The present names of the directories above the events. Removed ones have none.
    pub(super) places: HashMap<InodeNumber, Slot>,
    pub(super) holes: HashSet<Hole>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(access: &'a Access, selection: &'a Selection, memory: &'a Reservation) -> Reader<'a> {
        Reader {
            access,
            selection,
            memory,
            ways: HashSet::new(),
            relocated: BTreeMap::new(),
            last_index: u64::MAX,
            end: Position::default(),
            places: HashMap::new(),
            holes: HashSet::new(),
        }
    }

    /// Returns the actor's events after `beyond`.
    pub(super) async fn own(&mut self, beyond: Option<Position>) -> Result<Own, ApiError> {
        let mut query = JournalQuery {
            path: self.selection.path.clone(),
            since: Some(self.selection.since),
            actor: Some(self.selection.name.clone()),
            with_hard_links: true,
            ..everything(beyond)
        };
        let mut own = Own::default();
        loop {
            let page = self.access.journal_page(query.clone()).await?;
            for event in &page.events {
                if page.relocated.contains(&event.position) {
                    self.note_relocation(&page, event).await?;
                }
                for record in self.records_of(&page, event).await? {
                    if record.role == Role::Actor {
                        own.actors.extend(actor_of(&page, event.change.actor).cloned());
                        own.records.push(record);
                    } else if record.role == Role::Undo
                        && record.to.is_inside
                        && event.time >= self.selection.since
                        && actor_of(&page, event.change.actor)
                            .is_some_and(|named| named.is_called(&self.selection.name))
                    {
                        own.undone.push(record);
                    }
                }
            }
            self.note_own_gaps(&page, &mut own).await?;
            make_room(self.memory, own.records.len() + own.undone.len())?;
            own.complete_after = page.complete_after;
            if page.is_end {
                return Ok(own);
            }
            query.beyond = Some(page.next);
        }
    }

    /// Remembers the name that `event` has in `page`, because the second search finds the recorded one.
    async fn note_relocation(&mut self, page: &JournalPage, event: &Event) -> Result<(), ApiError> {
        let spot = self.spot(page, event, &event.change.location).await?;
        if spot.is_inside {
            self.note_places(page, event);
            self.relocated.insert(event.position, spot);
        }
        Ok(())
    }

    async fn note_own_gaps(&mut self, page: &JournalPage, own: &mut Own) -> Result<(), ApiError> {
        let selection = self.selection;
        for gap in &page.gaps {
            let Some(named) = actor_of(page, gap.actor) else {
                continue;
            };
            // The page also has the gaps that several actors share, and the actor may be one of them.
            if named.actor.door == Door::Undo || gap.last.time < selection.since {
                continue;
            }
            let directories = directories_of(page, gap.directory);
            self.holes.extend(directories.first().map(|directory| Hole {
                directory: *directory,
                last_index: u64::MAX,
            }));
            let visible =
                self.access
                    .visible_directory(page, gap.directory, gap.last.time, LIST, &selection.path);
            let path = match visible.await? {
                Some(path) if selection.contains(&path, &directories) => path,
                None if !self.access.is_above_a_top(page, gap.directory, gap.last.time) => continue,
                _ => selection.path.clone(),
            };
            own.actors.extend(selection.selects(named).then(|| named.clone()));
            own.incomplete.insert(path);
        }
        Ok(())
    }

    /// Returns everybody's events of interest after `beyond`.
    pub(super) async fn all(
        &mut self,
        beyond: Position,
        interest: &mut Interest,
    ) -> Result<Vec<Record>, ApiError> {
        let mut records = Vec::new();
        self.end = beyond;
        loop {
            let page = self.access.journal_page(everything(Some(self.end))).await?;
            for event in &page.events {
                let is_admitted = interest.admits(&page, event);
                if is_admitted || self.places.contains_key(&event.change.subject.inode) {
                    self.note_places(&page, event);
                }
                if is_admitted {
                    records.extend(self.records_of(&page, event).await?);
                }
                if let Some(replaced) = event.change.replaced {
                    self.places.remove(&replaced.inode);
                }
            }
            // What an undo has done without a record is recognized by its result.
            let gaps = page
                .gaps
                .iter()
                .filter(|gap| actor_of(&page, gap.actor).is_none_or(|named| named.actor.door != Door::Undo));
            self.holes.extend(gaps.filter_map(|gap| {
                Some(Hole {
                    directory: *directories_of(&page, gap.directory).first()?,
                    last_index: gap.last.index,
                })
            }));
            make_room(self.memory, records.len())?;
            self.end = page.next;
            if page.is_end {
                return Ok(records);
            }
        }
    }

    fn note_places(&mut self, page: &JournalPage, event: &Event) {
        let change = &event.change;
        let slot_at = |position: u32, name: &Name| {
            Some(Slot {
                directory: page.directories.get(position as usize)?.then.attributes.inode,
                name: name.clone(),
            })
        };
        for location in change.from.iter().chain([&change.location]) {
            for past in page.ancestry(location.directory) {
                if let Some(slot) = past
                    .entry
                    .as_ref()
                    .and_then(|(parent, name)| slot_at(*parent, name))
                {
                    self.places.insert(past.then.attributes.inode, slot);
                }
            }
        }
        let Location { directory, name } = &change.location;
        if change.kind == EventKind::Removed {
            self.places.remove(&change.subject.inode);
        } else if change.subject.kind == FileKind::Directory
            && let Some(slot) = name.as_ref().and_then(|name| slot_at(*directory, name))
        {
            self.places.insert(change.subject.inode, slot);
        }
    }

    async fn records_of(&mut self, page: &JournalPage, event: &Event) -> Result<Vec<Record>, ApiError> {
        let change = &event.change;
        let to = match self.relocated.get(&event.position).cloned() {
            Some(spot) => spot,
            None => self.spot(page, event, &change.location).await?,
        };
        let from = match &change.from {
            Some(from) => Some(self.spot(page, event, from).await?),
            None => None,
        };
        let named = actor_of(page, change.actor);
        let since = self.selection.since;
        let is_selected = named.is_some_and(|named| self.selection.selects(named))
            && event.time >= since
            && event.position.index <= self.last_index;
        let role = |is_inside: bool| match named {
            Some(named) if named.actor.door == Door::Undo => Role::Undo,
            _ if is_selected && is_inside => Role::Actor,
            _ => Role::Other,
        };
        let record = Record {
            moment: Moment {
                index: event.position.index,
                time: event.time,
            },
            role: role(to.is_inside || from.as_ref().is_some_and(|from| from.is_inside)),
            kind: change.kind,
            subject: change.subject,
            to,
            from,
            extent: match change.run_from {
                None => Extent::Single,
                Some(first) if first.time >= since => Extent::RunFrom(first.index),
                Some(_) => Extent::RunFromEarlier,
            },
        };
        let replaced = change.replaced.map(|subject| Record {
            role: role(record.to.is_inside),
            kind: EventKind::Removed,
            subject,
            from: None,
            ..record.clone()
        });
        Ok(Vec::from_iter(replaced.into_iter().chain([record])))
    }

    async fn spot(
        &mut self,
        page: &JournalPage,
        event: &Event,
        location: &Location,
    ) -> Result<Spot, ApiError> {
        let directories = directories_of(page, location.directory);
        let mut path = self
            .access
            .visible_path(page, location, event.time, &self.selection.path)
            .await?;
        let is_top = self.selection.top == Some(event.change.subject.inode);
        let is_inside = path
            .as_ref()
            .is_some_and(|path| is_top || self.selection.contains(path, &directories));
        if let Some(path) = &mut path
            && location.name.is_some()
        {
            path.pop();
        }
        let directory = directories.first().copied().unwrap_or(InodeNumber::ROOT);
        let way = Way { directories, path };
        let way = self.ways.get(&way).cloned().unwrap_or_else(|| Arc::new(way));
        self.ways.insert(Arc::clone(&way));
        Ok(Spot {
            way,
            directory,
            name: location.name.clone(),
            is_inside,
        })
    }
}

fn everything(beyond: Option<Position>) -> JournalQuery {
    JournalQuery {
        path: Vec::new(),
        order: Order::OldestFirst,
        beyond,
        since: None,
        kinds: Vec::new(),
        actor: None,
        with_acts: false,
        with_hard_links: false,
        events_max: PAGE_EVENTS_MAX,
    }
}

/// Returns the position after all events of the log entry `index`.
pub(super) fn after_entry(index: u64) -> Position {
    Position {
        index,
        number: u16::MAX,
    }
}
