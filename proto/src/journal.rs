//! The journal of changes: who changed what, where and when. It exists from [`crate::level::JOURNAL`] on.
//!
//! The nodes report facts here, with the permissions of that time. The gateway knows the caller, and decides
//! which of them to show.
//!
//! These types are stored in rows and log entries, so the order of their fields and variants is part of those
//! formats.

mod actor;
mod claims;

use serde::{Deserialize, Serialize};

pub use self::actor::{Actor, ActorName, Attribution, Door, NamedActor, Origin, Person, Principal};
pub use self::claims::Claims;
use crate::attributes::{FileKind, Timestamp};
use crate::fate::Guard;
use crate::ids::InodeNumber;
use crate::name::Name;

/// Maximum number of directories that are recorded above an event. Those nearest to the root are kept, and
/// the event's own directory.
pub const LEVELS_MAX: usize = 128;
/// Maximum number of events in one [`JournalPage`].
pub const PAGE_EVENTS_MAX: u32 = 1000;
/// The time for which events are kept, in seconds of observed time.
pub const RETENTION_S: i64 = 30 * 24 * 3600;

/// The place of an event in the journal's order. It never changes, whatever is trimmed around it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The index of the log entry.
    pub index: u64,
    /// The number of the event among those of that entry.
    pub number: u16,
}

/// When a log entry was proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// The index of the entry, which orders it among snapshots and other events.
    pub index: u64,
    /// The leader's clock. It may run backwards.
    pub time: Timestamp,
}

/// What an event did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum EventKind {
    /// An inode got its first name. A directory may have brought a whole tree.
    Created,
    /// A file got a further name.
    Linked,
    /// A file's data or length changed.
    Written,
    /// A name moved. An exchange is two such events of one entry.
    Renamed,
    /// A name was removed. A directory may have taken a whole tree with it.
    Removed,
    /// The mode, owner, group or an ACL changed.
    Permissions,
    /// The modification time or another extended attribute changed.
    Attributes,
}

/// An inode with its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// The inode number.
    pub inode: InodeNumber,
    /// Its kind.
    pub kind: FileKind,
}

/// A directory as it was at the time of an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastDirectory {
    /// The position of its parent in the same list, and its name there. `None` for the root.
    pub entry: Option<(u32, Name)>,
    /// Its number, owner, mode and access ACL of that time. The other attributes mean nothing.
    pub then: Guard,
    /// Its permissions today; `None` if it no longer has a name.
    pub now: Option<Guard>,
    /// Whether directories between it and its recorded parent are left out; see [`LEVELS_MAX`].
    pub follows_omission: bool,
}

/// A name in one of the directories that a row or a page lists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The position of the directory in that list.
    pub directory: u32,
    /// The name; `None` stands for the root directory itself.
    pub name: Option<Name>,
}

/// One change. The directories and the actor are positions in the lists of its row or its page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// What happened.
    pub kind: EventKind,
    /// The position of the actor.
    pub actor: u32,
    /// The inode to which it happened.
    pub subject: Subject,
    /// The name concerned; after a rename, the new one.
    pub location: Location,
    /// The name before a rename.
    pub from: Option<Location>,
    /// The inode that lost this name to a creation, link or rename.
    pub replaced: Option<Subject>,
    /// For the last write of a thinned run, the first one. Writes between the two are no longer listed.
    pub run_from: Option<Moment>,
}

/// A change with its place in the journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Its place in the order.
    pub position: Position,
    /// The leader's clock.
    pub time: Timestamp,
    /// What happened.
    pub change: Change,
}

/// Why events are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GapCause {
    /// The journal was too large, and this actor had the most events.
    Cap,
    /// The disks were full.
    Space,
}

/// A period in which one actor's events are missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The position of the actor in the page's list.
    pub actor: u32,
    /// The first entry with a missing event.
    pub first: Moment,
    /// The last one.
    pub last: Moment,
    /// The position, in the page's list, of a directory that contained all of them.
    pub directory: u32,
    /// Why they are missing.
    pub cause: GapCause,
}

/// A successful administrative request. Its body is never recorded, because it may have secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Act {
    /// The method and the pattern of the route, such as `DELETE /tokens/{id}`.
    pub route: String,
    /// What the request was about, such as the name of a user; empty if the route says all.
    pub subject: String,
    /// The file or directory that it was about, if any. A purge erases the acts below its path.
    pub path: Option<Vec<Name>>,
}

/// An act with its place in the journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActEvent {
    /// Its place in the order.
    pub position: Position,
    /// The leader's clock.
    pub time: Timestamp,
    /// The position of the actor in the page's list.
    pub actor: u32,
    /// The request.
    pub act: Act,
}

/// The direction in which the journal is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Towards the present.
    OldestFirst,
    /// Towards the past.
    NewestFirst,
}

/// Requests one page of the events at or below a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalQuery {
    /// The path from the root. An event matches if one of its names was at or below this path, or at or below
    /// the inode that has this path today.
    pub path: Vec<Name>,
    /// The direction.
    pub order: Order,
    /// Only events beyond this position, in the direction of `order`.
    pub beyond: Option<Position>,
    /// Only events at or after this time.
    pub since: Option<Timestamp>,
    /// Only events of these kinds; all if it is empty.
    pub kinds: Vec<EventKind>,
    /// Only the events, acts and gaps of actors that [`NamedActor::is_called`] this.
    pub actor: Option<ActorName>,
    /// Whether to list acts too: all of them for the root, and otherwise those at or below the path.
    pub with_acts: bool,
    /// Whether to list a change to a file that is recorded under a hard link elsewhere, if the file has a
    /// name at or below the path today. It is listed under that name. Such a search reads all events of the
    /// period.
    pub with_hard_links: bool,
    /// Maximum number of events and acts; at most [`PAGE_EVENTS_MAX`].
    pub events_max: u32,
}

/// A part of the journal. The search is bounded, so a page may be empty without being the last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPage {
    /// The events, in the requested order.
    pub events: Vec<Event>,
    /// The events that are listed under a present name; see [`JournalQuery::with_hard_links`].
    pub relocated: Vec<Position>,
    /// The acts, in the requested order.
    pub acts: Vec<ActEvent>,
    /// The gaps that overlap the searched period, and whose directory is above, at or below the path.
    pub gaps: Vec<Gap>,
    /// The directories to which events and gaps refer. A parent precedes its children. A directory is listed
    /// again for each state in which it was recorded.
    pub directories: Vec<PastDirectory>,
    /// The actors to which they refer.
    pub actors: Vec<NamedActor>,
    /// How far the search has come, for [`JournalQuery::beyond`].
    pub next: Position,
    /// Whether the search has reached the present, or the oldest requested event.
    pub is_end: bool,
    /// The entry after which all events are known, apart from gaps, purges and merged writes: the beginning
    /// of the journal, or the last expired entry. `None` while an upgraded cluster has no journal yet.
    pub complete_after: Option<Moment>,
    /// The index of the last log entry that the answering node had applied.
    pub applied: u64,
}

impl JournalPage {
    /// Returns the directory at position `directory` and its recorded ancestors, innermost first.
    pub fn ancestry(&self, directory: u32) -> impl Iterator<Item = &PastDirectory> {
        let at = |position: u32| self.directories.get(position as usize);
        std::iter::successors(at(directory), move |child| at(child.entry.as_ref()?.0))
    }

    /// Returns the path that the directory at position `directory` had.
    pub fn path_of_directory(&self, directory: u32) -> Vec<Name> {
        let entries = self.ancestry(directory).filter_map(|past| past.entry.as_ref());
        let mut path: Vec<Name> = entries.map(|(_, name)| name.clone()).collect();
        path.reverse();
        path
    }

    /// Returns the path that `location` had.
    pub fn path_of(&self, location: &Location) -> Vec<Name> {
        let mut path = self.path_of_directory(location.directory);
        path.extend(location.name.clone());
        path
    }
}
