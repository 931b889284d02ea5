//! Builds a [`JournalPage`] from stored rows, and adds today's permissions.
//!
//! Invariants:
//! - A page lists only the directories and actors that its events, acts and gaps refer to, each once.
//! - It fits a message, whatever the depth of its paths and the size of their ACLs.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorumfs_proto::command::{NewInode, NewKind};
use quorumfs_proto::fate::Guard;
use quorumfs_proto::journal::{
    ActEvent, Change, Event, Gap, JournalPage, Location, NamedActor, PastDirectory, Position,
};
use quorumfs_proto::limits::MESSAGE_BYTES_MAX;
use quorumfs_proto::{Attributes, InodeNumber, Name, Timestamp, codec};

use crate::fault::StorageFault;
use crate::journal::purge::ancestry;
use crate::journal::tables::{ActRow, ActorKey, GapRow, JournalActors, RecordedDirectory};
use crate::snapshots::presence::ANCESTORS_MAX;
use crate::tables::Inodes;
use crate::view::View;

/// The size at which a page takes no more events.
const FULL_BYTES: usize = MESSAGE_BYTES_MAX / 4;
/// The size beyond which the last event and the gaps must do without ACLs and further directories.
const CRAMPED_BYTES: usize = MESSAGE_BYTES_MAX / 2;
/// Upper bounds of the encoded sizes, without names and ACLs.
const EVENT_BYTES: usize = 128;
const DIRECTORY_BYTES: usize = 384;
/// The number of ancestors after whose lookup a page takes no more events.
const LOOKUPS_MAX: usize = 8192;

pub(super) struct PageBuilder<'a> {
    view: &'a View,
    page: JournalPage,
    entries_max: usize,
    bytes: usize,
    /// The listed states of each directory, with their parents' and their own positions in the page.
    states: BTreeMap<InodeNumber, Vec<(RecordedDirectory, u32)>>,
    /// Whether each directory that has been looked up leads to the root today.
    rooted: BTreeMap<InodeNumber, bool>,
    /// The positions of the listed actors.
    actors: BTreeMap<ActorKey, u32>,
}

impl<'a> PageBuilder<'a> {
    pub(super) fn new(view: &'a View, entries_max: u32) -> PageBuilder<'a> {
        PageBuilder {
            view,
            page: JournalPage::default(),
            entries_max: entries_max as usize,
            bytes: 0,
            states: BTreeMap::new(),
            rooted: BTreeMap::from([(InodeNumber::ROOT, true)]),
            actors: BTreeMap::new(),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.page.events.len() + self.page.acts.len() >= self.entries_max
            || self.bytes >= FULL_BYTES
            || self.rooted.len() >= LOOKUPS_MAX
    }

    pub(super) fn finish(self) -> JournalPage {
        self.page
    }

    pub(super) fn add_event(
        &mut self,
        position: Position,
        time: Timestamp,
        directories: &[RecordedDirectory],
        actor: ActorKey,
        change: &Change,
    ) -> Result<(), StorageFault> {
        let from = match &change.from {
            Some(from) => Some(self.location(directories, from)?),
            None => None,
        };
        let change = Change {
            actor: self.actor(actor)?,
            location: self.location(directories, &change.location)?,
            from,
            ..*change
        };
        self.bytes += EVENT_BYTES;
        self.page.events.push(Event {
            position,
            time,
            change,
        });
        Ok(())
    }

    pub(super) fn mark_relocated(&mut self, position: Position) {
        self.page.relocated.push(position);
    }

    pub(super) fn add_act(&mut self, position: Position, row: ActRow) -> Result<(), StorageFault> {
        let act = ActEvent {
            position,
            time: row.time,
            actor: self.actor(row.actor)?,
            act: row.act,
        };
        self.bytes += codec::encoded_bytes(&act);
        self.page.acts.push(act);
        Ok(())
    }

    /// A gap is never left out. Without space for its directory, it has the root, which contains that one.
    pub(super) fn add_gap(&mut self, actor: ActorKey, row: &GapRow) -> Result<(), StorageFault> {
        let innermost = match self.bytes < CRAMPED_BYTES {
            true => row.directories.len().saturating_sub(1) as u32,
            false => 0,
        };
        let gap = Gap {
            actor: self.actor(actor)?,
            first: row.first,
            last: row.last,
            directory: self.directory(&row.directories, innermost)?,
            cause: row.cause,
        };
        self.bytes += EVENT_BYTES;
        self.page.gaps.push(gap);
        Ok(())
    }

    fn actor(&mut self, key: ActorKey) -> Result<u32, StorageFault> {
        if let Some(position) = self.actors.get(&key) {
            return Ok(*position);
        }
        let named = named_actor(self.view, key)?;
        let position = self.page.actors.len() as u32;
        self.bytes += codec::encoded_bytes(&named);
        self.page.actors.push(named);
        self.actors.insert(key, position);
        Ok(position)
    }

    fn location(
        &mut self,
        directories: &[RecordedDirectory],
        location: &Location,
    ) -> Result<Location, StorageFault> {
        self.bytes += location.name.as_ref().map_or(0, name_bytes);
        Ok(Location {
            directory: self.directory(directories, location.directory)?,
            name: location.name.clone(),
        })
    }

    /// Lists the directory at `position` in a row after its ancestors, and returns its position in the page.
    fn directory(&mut self, directories: &[RecordedDirectory], position: u32) -> Result<u32, StorageFault> {
        let upwards = Vec::from_iter(ancestry(directories, position));
        let mut parent = None;
        for recorded in upwards.into_iter().rev() {
            let states = self.states.get(&recorded.inode).map_or(&[][..], Vec::as_slice);
            let listed = states.iter().rfind(|(state, _)| is_same(state, recorded, parent));
            parent = Some(match listed.map(|(_, position)| *position) {
                Some(position) => position,
                None => self.list(recorded, parent)?,
            });
        }
        parent.ok_or_else(|| StorageFault::inconsistent("a row of the journal lacks a directory"))
    }

    fn list(&mut self, recorded: &RecordedDirectory, parent: Option<u32>) -> Result<u32, StorageFault> {
        let name = name_of(recorded);
        let state = RecordedDirectory {
            entry: parent.zip(name.cloned()),
            ..recorded.clone()
        };
        self.bytes += DIRECTORY_BYTES + name.map_or(0, name_bytes);
        let past = PastDirectory {
            entry: state.entry.clone(),
            then: self.fit(guard_of(recorded)),
            now: self.guard_today(recorded.inode)?.map(|guard| self.fit(guard)),
            follows_omission: recorded.follows_omission,
        };
        let position = self.page.directories.len() as u32;
        self.page.directories.push(past);
        self.states
            .entry(recorded.inode)
            .or_default()
            .push((state, position));
        Ok(position)
    }

    /// Counts the ACL of `guard`. A directory whose ACL does not fit admits nobody, which reveals nothing.
    fn fit(&mut self, mut guard: Guard) -> Guard {
        if self.bytes >= CRAMPED_BYTES && guard.acl.take().is_some() {
            guard.attributes.mode = 0;
        }
        self.bytes += guard.acl.as_ref().map_or(0, Bytes::len);
        guard
    }

    fn guard_today(&mut self, directory: InodeNumber) -> Result<Option<Guard>, StorageFault> {
        if !self.leads_to_root(directory)? {
            return Ok(None);
        }
        let Some(record) = self.view.get::<Inodes>(&directory)? else {
            return Ok(None);
        };
        Ok(Some(Guard {
            attributes: record.reply(),
            acl: self.view.access_acl(None, &record)?,
        }))
    }

    /// A directory in a removed tree keeps its name until it is freed.
    fn leads_to_root(&mut self, directory: InodeNumber) -> Result<bool, StorageFault> {
        let mut passed = Vec::new();
        let mut at = directory;
        let is_rooted = loop {
            if let Some(known) = self.rooted.get(&at) {
                break *known;
            }
            passed.push(at);
            match self.view.get::<Inodes>(&at)? {
                Some(record) if record.attributes.links > 0 && passed.len() <= ANCESTORS_MAX => {
                    at = record.attributes.parent;
                }
                _ => break false,
            }
        };
        self.rooted
            .extend(passed.into_iter().map(|inode| (inode, is_rooted)));
        Ok(is_rooted)
    }
}

pub(super) fn named_actor(view: &View, key: ActorKey) -> Result<NamedActor, StorageFault> {
    let named = view.get::<JournalActors>(&key)?;
    let mut named =
        named.ok_or_else(|| StorageFault::inconsistent(format!("the journal lacks the actor {key:016x}")))?;
    view.update_names(&mut named);
    Ok(named)
}

/// Whether the page's `listed` directory is a row's `recorded` one, below the page's `parent`.
fn is_same(listed: &RecordedDirectory, recorded: &RecordedDirectory, parent: Option<u32>) -> bool {
    listed.entry.as_ref().map(|(parent, _)| *parent) == parent
        && name_of(listed) == name_of(recorded)
        && (listed.uid, listed.gid, listed.mode) == (recorded.uid, recorded.gid, recorded.mode)
        && listed.acl == recorded.acl
        && listed.follows_omission == recorded.follows_omission
}

fn name_of(directory: &RecordedDirectory) -> Option<&Name> {
    directory.entry.as_ref().map(|(_, name)| name)
}

fn name_bytes(name: &Name) -> usize {
    name.as_bytes().len()
}

fn guard_of(recorded: &RecordedDirectory) -> Guard {
    let permissions = NewInode {
        kind: NewKind::Directory,
        mode: recorded.mode,
        uid: recorded.uid,
        gid: recorded.gid,
    };
    Guard {
        attributes: Attributes {
            // The permission checks look for an ACL only if there are extended attributes.
            xattr_count: recorded.acl.is_some().into(),
            ..permissions.attributes(recorded.inode, None, Timestamp::default())
        },
        acl: recorded.acl.clone(),
    }
}
