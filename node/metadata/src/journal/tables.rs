//! The rows of the journal. The order of fields and variants is part of the encoding.

use bytes::Bytes;
use quorumfs_proto::journal::{Act, Change, GapCause, Moment, NamedActor};
use quorumfs_proto::{InodeNumber, Name, Timestamp};
use serde::{Deserialize, Serialize};

use super::topics::Topic;
use crate::tables::{rows, rows_of_meta};

/// The number of consecutive log indexes that form a segment.
pub(crate) const SEGMENT_ENTRIES: u64 = 64;

/// A set of the entries of one segment, with a bit for each.
pub(crate) type EntryBits = u64;

/// A digest of a [`NamedActor`].
pub(crate) type ActorKey = u64;

rows! {
    /// The events of each log entry, by its index.
    JournalRows(u64, EventRow),
    /// The entries of a segment that may have events about a topic. The keys of a row are
    /// [`super::segments::segment_keys`].
    JournalSegments((Topic, u64), EntryBits),
    /// The actors.
    JournalActors(ActorKey, NamedActor),
    /// The administrative requests, by their log index.
    JournalActs(u64, ActRow),
    /// The gaps, by actor and by the index of their first entry.
    JournalGaps((ActorKey, u64), GapRow),
}

rows_of_meta! {
    /// The entry after which the journal is complete. Nothing is recorded until this row exists.
    JournalStart(b"journal_start", (), Moment),
}

/// The events of one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EventRow {
    /// The stamp of the entry.
    pub(crate) time: Timestamp,
    /// The observed time, by which the row ages.
    pub(crate) observed_s: i64,
    /// The actors to which the events refer. They differ only in their user IDs.
    pub(crate) actors: Vec<ActorKey>,
    /// The directories to which the events refer, with their ancestors. A parent precedes its children.
    pub(crate) directories: Vec<RecordedDirectory>,
    /// The events with their numbers, in ascending order. Trimming leaves holes in the numbers.
    pub(crate) events: Vec<(u16, Change)>,
}

/// A directory at the time of an event; see [`quorumfs_proto::journal::PastDirectory`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedDirectory {
    pub(crate) inode: InodeNumber,
    /// The position of its parent in the same list, and its name there. `None` for the root.
    pub(crate) entry: Option<(u32, Name)>,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u16,
    /// The encoded access ACL.
    pub(crate) acl: Option<Bytes>,
    /// Whether directories between it and its recorded parent are left out.
    pub(crate) follows_omission: bool,
}

/// An administrative request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ActRow {
    pub(crate) time: Timestamp,
    pub(crate) observed_s: i64,
    pub(crate) actor: ActorKey,
    pub(crate) act: Act,
}

/// A period in which one actor's events are missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GapRow {
    pub(crate) first: Moment,
    pub(crate) last: Moment,
    /// The observed time of the last entry, by which the gap ages.
    pub(crate) observed_s: i64,
    /// The innermost directory that contained all missing events, after its ancestors from the root on.
    pub(crate) directories: Vec<RecordedDirectory>,
    pub(crate) cause: GapCause,
}
