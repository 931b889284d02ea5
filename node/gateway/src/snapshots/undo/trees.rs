//! Turns the linking or removal of a whole tree into one record for each entry, so that the planner treats it
//! like `cp -r` or `rm -r`.
//!
//! The entries at the time of a removal are those of the last snapshot, with the events since. Those at the
//! time of a creation are today's, without the events since.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use quorumfs_api::journal::KeptReason;
use quorumfs_proto::journal::{EventKind, Subject};
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{FileKind, InodeNumber, Name, Timestamp};

use super::earlier::{NAMES_TRIED_MAX, version_in};
use super::reading::make_room;
use super::record::{Extent, Record, Role, Slot, Spot, Way, snapshot_before};
use crate::files::access::{Access, if_present};
use crate::files::budget::Reservation;
use crate::files::entries::Entries;
use crate::files::error::{ApiError, CallError};

/// An entry of a listing.
pub(super) struct Listed {
    pub(super) name: Name,
    pub(super) subject: Subject,
    pub(super) birth_time: Timestamp,
}

/// An entry's arrival in a directory, or its departure.
pub(super) struct Passage {
    pub(super) index: u64,
    pub(super) name: Name,
    pub(super) subject: Subject,
    pub(super) is_arrival: bool,
    pub(super) is_visible: bool,
}

type Contents = BTreeMap<(Name, InodeNumber), FileKind>;

/// Returns `listed` after `passages`, which took the direction `adds` to add an entry.
fn replay<'a>(
    listed: impl Iterator<Item = &'a Listed>,
    passages: impl Iterator<Item = &'a Passage>,
    adds: impl Fn(&Passage) -> bool,
) -> Contents {
    let mut contents = Contents::from_iter(
        listed.map(|entry| ((entry.name.clone(), entry.subject.inode), entry.subject.kind)),
    );
    for passage in passages {
        let key = (passage.name.clone(), passage.subject.inode);
        if adds(passage) && passage.is_visible {
            contents.insert(key, passage.subject.kind);
        } else {
            contents.remove(&key);
        }
    }
    contents
}

/// Returns the entries of a directory at its `removal`. It was `listed` after the log entry `listed_at`.
pub(super) fn removed_with(
    removal: &Record,
    listed: &[Listed],
    listed_at: u64,
    passages: &[Passage],
) -> Contents {
    let period = listed_at + 1..=removal.moment.index;
    let between = passages.iter().filter(|passage| period.contains(&passage.index));
    replay(listed.iter(), between, |passage| passage.is_arrival)
}

/// Returns the entries that a directory had at its `creation`. It is `listed` today.
pub(super) fn created_with(creation: &Record, listed: &[Listed], passages: &[Passage]) -> Contents {
    // An entry without an event is not the actor's if it is newer than the tree.
    let old = listed
        .iter()
        .filter(|entry| entry.birth_time <= creation.moment.time);
    let since = passages
        .iter()
        .filter(|passage| passage.index >= creation.moment.index);
    let mut contents = replay(old, since.rev(), |passage| !passage.is_arrival);
    contents.retain(|(_, inode), _| *inode > creation.subject.inode);
    contents
}

/// The records of one search, by directory and by inode.
#[derive(Default)]
struct Index {
    passages: HashMap<InodeNumber, Vec<Passage>>,
    /// The names of directories, each with the last log entry before which it held.
    names: HashMap<InodeNumber, Vec<(u64, Slot)>>,
}

impl Index {
    fn add(&mut self, record: &Record) {
        let index = record.moment.index;
        for (spot, is_arrival) in [(record.departure(), false), (record.arrival(), true)] {
            let Some((spot, slot)) = spot.and_then(|spot| Some((spot, spot.slot()?))) else {
                continue;
            };
            self.passages.entry(slot.directory).or_default().push(Passage {
                index,
                name: slot.name.clone(),
                subject: record.subject,
                is_arrival,
                is_visible: spot.way.path.is_some(),
            });
            if record.subject.kind == FileKind::Directory && !is_arrival {
                self.names
                    .entry(record.subject.inode)
                    .or_default()
                    .push((index, slot));
            }
        }
    }

    fn passages(&self, directory: InodeNumber) -> &[Passage] {
        self.passages.get(&directory).map_or(&[][..], Vec::as_slice)
    }

    fn names_after(&self, directory: InodeNumber, index: u64) -> Vec<Slot> {
        let names = self.names.get(&directory).into_iter().flatten();
        let later = names.filter(|(until, _)| *until > index).take(NAMES_TRIED_MAX);
        Vec::from_iter(later.map(|(_, slot)| slot.clone()))
    }
}

/// Lists the directories that the actor has created or removed.
pub(super) struct Trees<'a> {
    access: &'a Access,
    snapshots: &'a [Snapshot],
    memory: &'a Reservation,
    listings: HashMap<InodeNumber, Arc<[Listed]>>,
    listed_total: usize,
    /// The directories that the caller may not list.
    pub(super) hidden: HashSet<InodeNumber>,
}

impl<'a> Trees<'a> {
    pub(super) fn new(access: &'a Access, snapshots: &'a [Snapshot], memory: &'a Reservation) -> Trees<'a> {
        Trees {
            access,
            snapshots,
            memory,
            listings: HashMap::new(),
            listed_total: 0,
            hidden: HashSet::new(),
        }
    }

    /// Returns the records that the actor's among `records` imply.
    pub(super) async fn implied(&mut self, records: &[Record]) -> Result<Vec<Record>, ApiError> {
        let mut index = Index::default();
        for record in records {
            index.add(record);
        }
        self.hidden.clear();
        let mut implied = Vec::new();
        // Removals come first, because they tell what a tree that is gone was created with.
        for kind in [EventKind::Removed, EventKind::Created] {
            let mut left = Vec::from_iter(records.iter().filter(|record| is_tree(record, kind)).cloned());
            let mut visited = HashSet::new();
            while let Some(tree) = left.pop() {
                if !visited.insert(tree.subject.inode) {
                    continue;
                }
                let contents = self.contents(&tree, &index).await?;
                for record in records_below(&tree, contents) {
                    if kind == EventKind::Removed {
                        index.add(&record);
                    }
                    if is_tree(&record, kind) {
                        left.push(record.clone());
                    }
                    implied.push(record);
                }
                make_room(self.memory, records.len() + implied.len())?;
            }
        }
        Ok(implied)
    }

    async fn contents(&mut self, tree: &Record, index: &Index) -> Result<Contents, ApiError> {
        let directory = tree.subject.inode;
        let passages = index.passages(directory);
        if tree.kind == EventKind::Created {
            let listed = self.list(directory).await?;
            return Ok(listed
                .map(|listed| created_with(tree, &listed, passages))
                .unwrap_or_default());
        }
        let Some(snapshot) = snapshot_before(self.snapshots, tree.moment.index) else {
            return Ok(removed_with(tree, &[], 0, passages));
        };
        let names = index.names_after(directory, snapshot.index);
        let listed = match version_in(self.access, snapshot.id, directory, &names).await? {
            Ok(then) => self.list(then.inode).await?,
            Err(KeptReason::NoSnapshot) => Some(Arc::default()),
            Err(_) => None,
        };
        let Some(listed) = listed else {
            self.hidden.insert(directory);
            return Ok(Contents::new());
        };
        Ok(removed_with(tree, &listed, snapshot.index, passages))
    }

    /// Returns `None` if the caller may not list `directory`. One that is gone has no entries.
    async fn list(&mut self, directory: InodeNumber) -> Result<Option<Arc<[Listed]>>, ApiError> {
        if let Some(listed) = self.listings.get(&directory) {
            return Ok(Some(Arc::clone(listed)));
        }
        let mut entries = Entries::of(directory);
        let mut listed = Vec::new();
        loop {
            let page = match if_present(entries.next_page(self.access).await) {
                Err(CallError::Denied(_)) => return Ok(None),
                page => page?.flatten(),
            };
            let Some(page) = page else { break };
            self.listed_total += page.len();
            make_room(self.memory, self.listed_total)?;
            listed.extend(page.into_iter().filter_map(|entry| {
                Some(Listed {
                    birth_time: entry.attributes?.birth_time,
                    subject: Subject {
                        inode: entry.inode.in_present(),
                        kind: entry.kind,
                    },
                    name: entry.name,
                })
            }));
        }
        let listed = Arc::<[Listed]>::from(listed);
        self.listings.insert(directory, Arc::clone(&listed));
        Ok(Some(listed))
    }
}

fn is_tree(record: &Record, kind: EventKind) -> bool {
    record.role == Role::Actor && record.kind == kind && record.subject.kind == FileKind::Directory
}

fn records_below(tree: &Record, contents: Contents) -> Vec<Record> {
    let directory = tree.subject.inode;
    let way = Arc::new(Way {
        directories: [&[directory][..], &tree.to.way.directories[..]].concat(),
        path: tree.to.path(),
    });
    Vec::from_iter(contents.into_iter().map(|((name, inode), kind)| Record {
        subject: Subject { inode, kind },
        to: Spot {
            way: Arc::clone(&way),
            directory,
            name: Some(name),
            is_inside: true,
        },
        extent: Extent::InTree,
        ..tree.clone()
    }))
}
