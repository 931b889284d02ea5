//! Replays records, and tells for each inode what is left of the actor's changes.
//!
//! Invariants:
//! - An inode that an undo has brought back keeps its *original* number here, also as a directory.
//! - What an undo has reverted is done, so what others do to it afterwards is no conflict.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use quorumfs_proto::journal::EventKind;
use quorumfs_proto::{FileKind, InodeNumber};

use super::record::{Extent, Record, Role, Slot, Spot, Way};

/// The changes to a part of an inode that is reverted on its own.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Aspect {
    /// The log index of the actor's first change.
    pub(super) first: Option<u64>,
    /// That of the last change that must stay; 0 if there is none.
    pub(super) foreign: u64,
    pub(super) progress: Progress,
}

/// What an earlier undo has done since the actor's last change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Progress {
    #[default]
    Nothing,
    /// It has changed the aspect, but may have been interrupted, or have reverted another actor.
    Changed,
    /// It has brought the inode back.
    Copied,
}

impl Aspect {
    /// Whether somebody has made a change after the actor's first one.
    pub(super) fn is_overtaken(&self) -> bool {
        self.first.is_some_and(|first| self.foreign > first)
    }

    fn note(&mut self, record: &Record, role: Role) {
        match role {
            Role::Actor => {
                if self.first.is_none() && record.extent == Extent::RunFromEarlier {
                    self.foreign = record.moment.index;
                }
                self.first.get_or_insert(record.first_index());
                self.progress = Progress::Nothing;
            }
            Role::Undo if self.progress == Progress::Nothing && !self.is_overtaken() => {
                self.progress = Progress::Changed;
            }
            Role::Undo => {}
            Role::Other => {
                if std::mem::take(&mut self.progress) != Progress::Nothing {
                    self.first = None;
                }
                self.foreign = record.moment.index;
            }
        }
    }
}

/// One name of an inode that the actor has added, moved or removed. At least one end exists, and they differ.
#[derive(Clone, Debug)]
pub(super) struct Thread {
    /// Where it was before; `None` if the actor has added it.
    pub(super) origin: Option<Spot>,
    /// Where it is now; `None` if the actor has removed it.
    pub(super) at: Option<Spot>,
    /// The log indexes of the actor's first and last change to it.
    pub(super) first: u64,
    pub(super) last: u64,
    /// Whether it was removed with a tree, whose inodes linger for a while.
    pub(super) is_condemned: bool,
}

/// What has happened to one inode.
#[derive(Debug)]
pub(super) struct Life {
    pub(super) kind: FileKind,
    /// The place of the actor's first event.
    pub(super) spot: Option<Spot>,
    /// Whether the actor has created it, and nobody else has written it.
    pub(super) is_created: bool,
    /// Whether the actor has created it, and somebody else has written it.
    pub(super) is_adopted: bool,
    pub(super) contents: Aspect,
    pub(super) permissions: Aspect,
    pub(super) attributes: Aspect,
    pub(super) threads: Vec<Thread>,
    /// The threads that somebody else has continued.
    pub(super) overtaken: Vec<Thread>,
    /// The log index at which somebody else has last given it a name; 0 if nobody has.
    pub(super) foreign_name: u64,
    pub(super) was_linked: bool,
    /// Its present names, as far as events tell.
    pub(super) names: Vec<Slot>,
    /// Each name that it had, with the index of the last event there.
    pub(super) sightings: Vec<(u64, Slot)>,
    pub(super) ways: Vec<Arc<Way>>,
    /// The second of its newest event.
    pub(super) last_s: i64,
    /// The numbers under which it was brought back, each with the log index.
    copies: Vec<(u64, InodeNumber)>,
}

impl Life {
    fn new(kind: FileKind) -> Life {
        Life {
            kind,
            spot: None,
            is_created: false,
            is_adopted: false,
            contents: Aspect::default(),
            permissions: Aspect::default(),
            attributes: Aspect::default(),
            threads: Vec::new(),
            overtaken: Vec::new(),
            foreign_name: 0,
            was_linked: false,
            names: Vec::new(),
            sightings: Vec::new(),
            ways: Vec::new(),
            last_s: i64::MIN,
            copies: Vec::new(),
        }
    }

    pub(super) fn aspects(&self) -> [&Aspect; 3] {
        [&self.contents, &self.permissions, &self.attributes]
    }

    /// Returns the log index of the actor's first change that only a snapshot can revert.
    pub(super) fn first_loss(&self) -> Option<u64> {
        let removed = self.threads.iter().filter(|thread| thread.at.is_none());
        let changed = self.aspects().into_iter().filter_map(|aspect| aspect.first);
        changed.chain(removed.map(|thread| thread.last)).min()
    }

    fn note_place(&mut self, record: &Record) {
        self.last_s = self.last_s.max(record.moment.time.seconds);
        for spot in record.from.iter().chain([&record.to]) {
            if self.ways.last().is_none_or(|way| !Arc::ptr_eq(way, &spot.way)) {
                self.ways.push(Arc::clone(&spot.way));
            }
            match (self.sightings.last_mut(), spot.slot()) {
                (Some((index, last)), Some(slot)) if *last == slot => *index = record.moment.index,
                (_, slot) => self
                    .sightings
                    .extend(slot.map(|slot| (record.moment.index, slot))),
            }
        }
        let (lost, own) = (record.departure().and_then(Spot::slot), record.to.slot());
        self.names
            .retain(|name| Some(name) != lost.as_ref() && Some(name) != own.as_ref());
        self.names
            .extend(own.filter(|_| record.kind != EventKind::Removed));
    }

    fn note_change(&mut self, record: &Record) {
        // An undo before the actor's first change has reverted something else.
        let is_foreign = record.role == Role::Undo && self.first_loss().is_none();
        let role = if is_foreign { Role::Other } else { record.role };
        if self.is_created && record.role == Role::Other && record.kind == EventKind::Written {
            self.adopt();
        }
        match record.kind {
            EventKind::Written => self.contents.note(record, role),
            EventKind::Permissions => self.permissions.note(record, role),
            EventKind::Attributes => self.attributes.note(record, role),
            EventKind::Created => self.is_created |= role == Role::Actor,
            EventKind::Linked => self.was_linked = true,
            EventKind::Renamed | EventKind::Removed => {}
        }
    }

    /// Makes the actor's file that of its new writer. The actor's changes so far stay, and later ones are
    /// reverted as in any other file, so that a deletion does not take that work with it.
    fn adopt(&mut self) {
        (self.is_created, self.is_adopted) = (false, true);
        self.overtaken.append(&mut self.threads);
        for aspect in [&mut self.contents, &mut self.permissions, &mut self.attributes] {
            aspect.first = None;
        }
    }

    fn note_name(&mut self, record: &Record) {
        let (from, to, index) = (record.departure(), record.arrival(), record.moment.index);
        let position = self
            .threads
            .iter()
            .rposition(|thread| match (&thread.at, from, to) {
                (Some(at), Some(from), _) => at.is_same(from),
                // A removed name returns.
                (None, None, Some(to)) => thread.origin.as_ref().is_some_and(|origin| origin.is_same(to)),
                _ => false,
            });
        if record.role == Role::Other && to.is_some() {
            self.foreign_name = index;
        }
        let before = match position {
            Some(position) => self.threads.remove(position),
            None if record.role == Role::Actor => Thread {
                origin: from.cloned(),
                at: None,
                first: index,
                last: index,
                is_condemned: false,
            },
            None => return,
        };
        let is_back = match (&before.origin, to) {
            (Some(origin), Some(to)) => origin.is_same(to),
            (origin, to) => origin.is_none() && to.is_none(),
        };
        match record.role {
            _ if is_back => {}
            Role::Actor => self.add_thread(Thread {
                at: to.cloned(),
                last: index,
                is_condemned: record.extent == Extent::InTree && to.is_none(),
                ..before
            }),
            // It has stepped aside, and an interruption has left it there.
            Role::Undo if to.is_some() => self.threads.push(Thread {
                at: to.cloned(),
                ..before
            }),
            Role::Undo | Role::Other => self.overtaken.push(before),
        }
    }

    /// Adds `thread`. If it ends where another one began, the inode has kept that name, so they are joined.
    fn add_thread(&mut self, mut thread: Thread) {
        let is_same = |one: &Option<Spot>, other: &Option<Spot>| match (one, other) {
            (Some(one), Some(other)) => one.is_same(other),
            _ => one.is_none() && other.is_none(),
        };
        let continues = |other: &Thread| thread.at.is_some() && is_same(&other.origin, &thread.at);
        if let Some(position) = self.threads.iter().position(continues) {
            let other = self.threads.remove(position);
            thread.first = thread.first.min(other.first);
            (thread.at, thread.is_condemned) = (other.at, other.is_condemned);
        }
        if !is_same(&thread.origin, &thread.at) {
            self.threads.push(thread);
        }
    }

    fn note_copy(&mut self, record: &Record) {
        let first = self.first_loss();
        for aspect in [&mut self.contents, &mut self.permissions, &mut self.attributes] {
            aspect.first = aspect.first.or(first);
            aspect.progress = Progress::Copied;
        }
        for thread in &mut self.threads {
            thread.is_condemned = false;
        }
        self.copies.push((record.moment.index, record.subject.inode));
    }
}

/// The inodes that the actor has changed.
#[derive(Default)]
pub(super) struct History {
    pub(super) lives: BTreeMap<InodeNumber, Life>,
    /// The original number of each copy.
    originals: HashMap<InodeNumber, InodeNumber>,
}

impl History {
    pub(super) fn of(mut records: Vec<Record>) -> History {
        records.sort_by_key(Record::order);
        let mut history = History::default();
        // The inodes that have lost their last name, by each name to which they would return.
        let mut missed: HashMap<Slot, Vec<InodeNumber>> = HashMap::new();
        for mut record in records {
            for spot in record.from.iter_mut().chain([&mut record.to]) {
                spot.directory = history.original(spot.directory);
            }
            if record.role == Role::Undo && record.kind == EventKind::Created {
                let candidates = record.to.slot().and_then(|slot| missed.get(&slot));
                history.match_copy(&record, candidates.map_or(&[][..], Vec::as_slice));
            }
            let inode = history.original(record.subject.inode);
            let life = history
                .lives
                .entry(inode)
                .or_insert_with(|| Life::new(record.subject.kind));
            if record.role == Role::Actor && life.spot.is_none() {
                life.spot = record
                    .from
                    .iter()
                    .chain([&record.to])
                    .find(|spot| spot.is_inside)
                    .cloned();
            }
            life.note_place(&record);
            life.note_change(&record);
            if record.departure().or(record.arrival()).is_some() {
                life.note_name(&record);
            }
            if record.kind == EventKind::Removed
                && let Some(Thread {
                    origin: Some(origin),
                    at: None,
                    ..
                }) = life.threads.last()
                && let Some(slot) = origin.slot()
            {
                missed.entry(slot).or_default().push(inode);
            }
        }
        history.lives.retain(|_, life| life.spot.is_some());
        history
    }

    /// Finds the inode among `candidates` that the `creation` has brought back.
    fn match_copy(&mut self, creation: &Record, candidates: &[InodeNumber]) {
        let returns_there = |thread: &Thread| {
            thread.at.is_none()
                && thread
                    .origin
                    .as_ref()
                    .is_some_and(|origin| origin.is_same(&creation.to))
        };
        for original in candidates.iter().rev() {
            if let Some(life) = self.lives.get_mut(original)
                && life.kind == creation.subject.kind
                && life.threads.iter().any(returns_there)
            {
                life.note_copy(creation);
                self.originals.insert(creation.subject.inode, *original);
                return;
            }
        }
    }

    pub(super) fn original(&self, inode: InodeNumber) -> InodeNumber {
        self.originals.get(&inode).copied().unwrap_or(inode)
    }

    /// Returns the number that the inode `original` had after the log entry `index`.
    pub(super) fn number_at(&self, original: InodeNumber, index: u64) -> InodeNumber {
        let copies = self.lives.get(&original).map_or(&[][..], |life| &life.copies[..]);
        let made = copies.iter().rfind(|(made, _)| *made <= index);
        made.map_or(original, |(_, copy)| *copy)
    }

    /// Returns the number that the inode `original` has today.
    pub(super) fn present(&self, original: InodeNumber) -> InodeNumber {
        self.number_at(original, u64::MAX)
    }
}
