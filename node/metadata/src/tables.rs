//! The tables: their numbers, keys and records.
//!
//! Keys sort like their parts ([`Key`]), so that a scan returns rows in a useful order. Every value is a
//! record in the checked encoding of [`quorumfs_proto::codec`]: its checksum is verified when it is decoded.
//! Table numbers and record layouts are part of the disk and snapshot format ([`FORMAT`]).

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::lock::FileLocks;
use quorumfs_proto::path_lock::PathLock;
use quorumfs_proto::snapshot::Schedule;
use quorumfs_proto::{ChunkId, InodeNumber, Lane, Name, SessionId, SymlinkTarget, XattrName};

use super::command::SessionKey;
use super::tokens::TokenId;
use super::tokens::layouts::{Stored, Token};

mod hidden;
mod keys;
mod places;
mod records;
mod sorted_names;
mod versions;

pub(super) use hidden::HiddenRow;
pub(super) use keys::{Key, KeyBytes, owner};
pub(super) use places::{InodePlace, PlaceChange};
pub use records::{ChunkRecord, Position, Replicas, SessionRecord};
pub(super) use records::{
    Cut, DirentRecord, EventStamp, ExtentRecord, InodeRecord, LaneRecord, LastState, MetaRecord, NO_CHUNK,
    NumberBlock, OPEN_END, OmissionKey, OmissionRecord, OrphanRecord, QuotaRecord, ScopeRecord,
    SnapshotCounter, SnapshotLock, SnapshotSet, StampDigest, UnlinkedRecord, WalkRecord,
};
pub(super) use sorted_names::{SortedDirectories, SortedEntry, SortedNames, SummarizedFiles, key_segment};
pub(super) use versions::{Record, decode};

/// The version of the tables as a whole; stored in the first row of `meta`.
pub(super) const FORMAT: u32 = 2;

/// A key as stored in a table.
pub(super) type RowKey = Arc<[u8]>;

/// Declares [`Table`] from the number and the redb name of each table.
macro_rules! tables {
    ($($number:literal $table:ident $name:literal,)+) => {
        /// The tables, in the order in which a Raft snapshot sends them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        pub(super) enum Table {
            $($table = $number,)+
        }

        impl Table {
            pub(super) const COUNT: usize = [$($number),+].len();
            pub(super) const ALL: [Table; Table::COUNT] = [$(Table::$table),+];

            pub(super) fn definition(self) -> redb::TableDefinition<'static, &'static [u8], &'static [u8]> {
                redb::TableDefinition::new([$($name),+][self as usize])
            }
        }
    };
}

tables! {
    0 Meta "meta",
    1 Inodes "inodes",
    2 Dirents "dirents",
    3 Extents "extents",
    4 Xattrs "xattrs",
    5 Symlinks "symlinks",
    6 Sessions "sessions",
    7 Lanes "lanes",
    8 Orphans "orphans",
    9 Pins "pins",
    10 Reclaimable "reclaimable",
    11 Chunks "chunks",
    12 Fragmented "fragmented",
    13 Unlinked "unlinked",
    14 UnlinkedQueue "unlinked_queue",
    15 Holds "holds",
    16 Marks "marks",
    17 Departed "departed",
    18 SessionKeys "session_keys",
    19 Silences "silences",
    20 Locks "locks",
    21 LockSessions "lock_sessions",
    22 LockWaits "lock_waits",
    23 Quotas "quotas",
    24 Tokens "tokens",
    25 PathLocks "path_locks",
    26 Snapshots "snapshots",
    27 History "history",
    28 WriteLeases "write_leases",
    29 Evictions "evictions",
    30 SnapshotLocks "snapshot_locks",
    31 Omissions "omissions",
    32 Walks "walks",
    33 PurgedChunks "purged_chunks",
    34 MountTokens "mount_tokens",
    35 Scopes "scopes",
    36 SessionTokens "session_tokens",
    37 Reservations "reservations",
    38 SortedDirectories "sorted_directories",
    39 SortedNames "sorted_names",
    40 SummarizedFiles "summarized_files",
    41 FurtherPlaces "further_places",
    42 LastStates "last_states",
    43 JournalRows "journal_rows",
    44 JournalSegments "journal_segments",
    45 JournalActors "journal_actors",
    46 JournalActs "journal_acts",
    47 JournalGaps "journal_gaps",
}

impl Table {
    pub(super) fn number(self) -> u8 {
        self as u8
    }

    pub(super) fn from_number(number: u8) -> Option<Table> {
        Table::ALL.get(usize::from(number)).copied()
    }
}

/// The key and value types of a table.
pub(super) trait Rows {
    const TABLE: Table;
    /// The bytes before each key, which distinguish the kinds of rows in `meta`.
    const PREFIX: &[u8] = b"";
    type Key: Key;
    type Value: Record;

    fn key(key: &Self::Key) -> RowKey {
        let mut bytes = KeyBytes::from(Self::PREFIX);
        key.write(&mut bytes);
        Arc::from(&bytes[..])
    }

    /// Decodes a key; `None` if the bytes are not a key of this table.
    fn parse(key: &[u8]) -> Option<Self::Key> {
        let mut rest = key.strip_prefix(Self::PREFIX)?;
        let key = Key::read(&mut rest)?;
        rest.is_empty().then_some(key)
    }
}

/// Declares the [`Rows`] of the tables with these names.
macro_rules! rows {
    ($($(#[$doc:meta])* $rows:ident($key:ty, $value:ty),)+) => {$(
        $(#[$doc])*
        pub(crate) struct $rows;

        impl $crate::tables::Rows for $rows {
            const TABLE: $crate::tables::Table = $crate::tables::Table::$rows;
            type Key = $key;
            type Value = $value;
        }
    )+};
}

/// Declares kinds of [`Rows`] in `meta`, each with its own prefix.
macro_rules! rows_of_meta {
    ($($(#[$doc:meta])* $rows:ident($prefix:literal, $key:ty, $value:ty),)+) => {$(
        $(#[$doc])*
        pub(crate) struct $rows;

        impl $crate::tables::Rows for $rows {
            const TABLE: $crate::tables::Table = $crate::tables::Table::Meta;
            const PREFIX: &[u8] = $prefix;
            type Key = $key;
            type Value = $value;
        }
    )+};
}

pub(super) use {rows, rows_of_meta};

/// A row of a table.
pub(super) type RowOf<R> = (<R as Rows>::Key, <R as Rows>::Value);

rows! {
    /// All inodes, with or without a name.
    Inodes(InodeNumber, InodeRecord),
    /// The targets of symbolic links.
    Symlinks(InodeNumber, SymlinkTarget),
    /// Inodes unlinked below feature level 3.
    Orphans(InodeNumber, OrphanRecord),
    /// Inodes without a name.
    Unlinked(InodeNumber, UnlinkedRecord),
    /// Inodes with data to free: orphans that no session holds, and files with truncated extents.
    Reclaimable(InodeNumber, ()),
    /// Files that may have many small neighbouring extents, with the content version at which that was last
    /// noted.
    Fragmented(InodeNumber, u64),
    /// The locks on files that have any.
    Locks(InodeNumber, FileLocks),
    /// The quotas, by directory.
    Quotas(InodeNumber, QuotaRecord),
    /// The tokens of the REST interface.
    Tokens(TokenId, Stored<Token>),
    /// Sessions, live and ended.
    Sessions(SessionId, SessionRecord),
    /// For each live session, the log index up to which it has stated which unlinked inodes it holds; see
    /// `unlinked::apply`.
    Marks(SessionId, u64),
    /// Ended sessions with more pins or holds than a single command can release.
    Departed(SessionId, ()),
    /// The keys of sessions whose clients have a secret.
    SessionKeys(SessionId, SessionKey),
    /// How long live sessions were silent at the leader's last check, in milliseconds.
    Silences(SessionId, u64),
    /// The number of times that each live session was evicted.
    Evictions(SessionId, u64),
    /// The sessions that may hold an orphan open: the inverse of the orphans' `waiting_for`.
    Pins((SessionId, InodeNumber), ()),
    /// The sessions that hold an unlinked inode. [`UnlinkedRecord::holds`] counts them.
    Holds((SessionId, InodeNumber), ()),
    /// An index of the files on which each session holds, requests or manages locks.
    LockSessions((SessionId, InodeNumber), ()),
    /// The sessions that want a lock on a file.
    LockWaits((SessionId, InodeNumber), ()),
    /// Path locks, keyed by the absolute path with a trailing slash, so that a path's key is a prefix of its
    /// descendants' keys.
    PathLocks(Vec<Name>, Vec<PathLock>),
    /// The entries of directories: (directory, cookie, name).
    Dirents(DirentKey, DirentRecord),
    /// The extents of files: (inode, offset). Rows of one inode never overlap, and a hole has no row.
    Extents((InodeNumber, u64), ExtentRecord),
    /// Extended attributes: (inode, name).
    Xattrs((InodeNumber, XattrName), Bytes),
    /// The last mutation of each lane: (session, lane).
    Lanes((SessionId, Lane), LaneRecord),
    /// Unlinked inodes about which sessions are still queried, in the order of their unlinking: (log index,
    /// inode).
    UnlinkedQueue((u64, InodeNumber), ()),
    /// The chunks that extents refer to.
    Chunks(ChunkId, ChunkRecord),
    /// The inodes on which a session may hold write leases: (session, log index at which they were recorded).
    /// One row has all leases of one command, so that a burst of new directories costs one row and not one
    /// each.
    WriteLeases((SessionId, u64), Vec<InodeNumber>),
}

rows_of_meta! {
    /// The version of the tables.
    Format(b"format", (), u32),
    /// The log position and the global counters.
    Meta(b"state", (), MetaRecord),
    /// During a recount of the whole filesystem, the key of the last directory entry examined.
    QuotaCount(b"quota_count", (), Bytes),
    /// Present in a cluster that predates tokens, until its first token is created. The REST API requires no
    /// token meanwhile.
    OpenUntilToken(b"open_until_token", (), ()),
    /// The total bytes reserved by fallocate. Absent if space was never reserved.
    ReservedBytes(b"set_aside", (), u64),
    /// The log index of the last purge, until its data has been freed.
    PendingPurge(b"purge", (), u64),
    /// The next inode number at the time of the pending purge, which cannot have covered later inodes. From
    /// level 17.
    PurgeHorizon(b"purge_horizon", (), u64),
    /// Absent until the first snapshot is created.
    SnapshotState(b"snapshots", (), SnapshotCounter),
    /// Absent in an upgraded cluster that has not changed the settings: no daily locks, no cap, and mounts
    /// may delete automatic snapshots.
    SnapshotSettingsRow(b"snapshot_settings", (), quorumfs_proto::snapshot::SnapshotSettings),
    /// Absent while chunks are placed by hashing over the voters.
    LayoutRow(b"layout", (), quorumfs_proto::layout::LayoutTable),
    /// The observed time and the state of the schedule.
    Retention(b"retention", (), crate::snapshots::retention::RetentionRecord),
    /// Absent until a schedule is set.
    SnapshotSchedule(b"schedule", (), Schedule),
}

/// The key of an entry.
#[derive(Clone)]
pub(super) struct DirentKey {
    pub(super) directory: InodeNumber,
    pub(super) cookie: u64,
    pub(super) name: Name,
}

impl DirentKey {
    pub(super) fn new(directory: InodeNumber, name: &Name) -> DirentKey {
        DirentKey {
            directory,
            cookie: name.cookie(),
            name: name.clone(),
        }
    }
}

#[cfg(test)]
mod tests;
