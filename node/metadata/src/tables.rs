//! The tables: their numbers, keys and records.
//!
//! Keys are big-endian, so that they sort like their parts and a scan returns rows in a useful order. Every value is a
//! record in the checked encoding of [`quorumfs_proto::codec`]: its checksum is verified when it is decoded. Table
//! numbers and record layouts are part of the disk and snapshot format ([`FORMAT`]).

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::limits::NAME_BYTES_MAX;
use quorumfs_proto::lock::FileLocks;
use quorumfs_proto::path_lock::PathLock;
use quorumfs_proto::snapshot::Schedule;
use quorumfs_proto::{ChunkId, InodeNumber, Lane, Name, SessionId, SymlinkTarget, XattrName};

use super::command::SessionKey;
use super::tokens::{Token, TokenId};

mod hidden;
mod records;
mod sorted_names;
mod versions;

pub(super) use hidden::HiddenRow;
pub use records::{ChunkRecord, Replicas, SessionRecord};
pub(super) use records::{
    Cut, DirentRecord, ExtentRecord, InodeRecord, LaneRecord, MetaRecord, NO_CHUNK, NumberBlock, OPEN_END,
    OmissionKey, OmissionRecord, OrphanRecord, QuotaRecord, ScopeRecord, SnapshotCounter, SnapshotLock,
    SnapshotSet, UnlinkedRecord, WalkRecord,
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
    type Key;
    type Value: Record;
    fn key(key: &Self::Key) -> RowKey;
    /// Decodes a key; `None` if the bytes are not a key of this table.
    fn parse(key: &[u8]) -> Option<Self::Key>;
}

/// A row of a table.
pub(super) type RowOf<R> = (<R as Rows>::Key, <R as Rows>::Value);

/// Implements [`Rows`] for a table whose key is one number.
macro_rules! rows_by_number {
    ($(#[$doc:meta])* $rows:ident, $key:ident, $value:ty) => {
        $(#[$doc])*
        pub(crate) struct $rows;
        impl Rows for $rows {
            const TABLE: Table = Table::$rows;
            type Key = $key;
            type Value = $value;
            fn key(key: &$key) -> RowKey {
                Arc::new(key.0.to_be_bytes())
            }
            fn parse(key: &[u8]) -> Option<$key> {
                Some($key(u64::from_be_bytes(key.try_into().ok()?)))
            }
        }
    };
}

rows_by_number!(
    /// All inodes, with or without a name.
    Inodes,
    InodeNumber,
    InodeRecord
);
rows_by_number!(
    /// The targets of symbolic links.
    Symlinks,
    InodeNumber,
    SymlinkTarget
);
rows_by_number!(
    /// Inodes unlinked below feature level 3.
    Orphans,
    InodeNumber,
    OrphanRecord
);
rows_by_number!(
    /// Inodes without a name.
    Unlinked,
    InodeNumber,
    UnlinkedRecord
);
rows_by_number!(
    /// Inodes with data to free: orphans that no session holds, and files with truncated extents.
    Reclaimable,
    InodeNumber,
    ()
);

rows_by_number!(
    /// Files that may have many small neighbouring extents, with the content version at which that was last noted.
    Fragmented,
    InodeNumber,
    u64
);

rows_by_number!(
    /// The locks on files that have any.
    Locks,
    InodeNumber,
    FileLocks
);

rows_by_number!(
    /// The quotas, by directory.
    Quotas,
    InodeNumber,
    QuotaRecord
);

rows_by_number!(
    /// The tokens of the REST interface.
    Tokens,
    TokenId,
    Token
);

/// Implements [`Rows`] for one row of `meta`, whose rows have different types.
macro_rules! row_of_meta {
    ($(#[$doc:meta])* $row:ident, $key:literal, $value:ty) => {
        $(#[$doc])*
        pub(crate) struct $row;
        impl Rows for $row {
            const TABLE: Table = Table::Meta;
            type Key = ();
            type Value = $value;
            fn key(_: &()) -> RowKey {
                Arc::from(&$key[..])
            }
            fn parse(key: &[u8]) -> Option<()> {
                (key == $key).then_some(())
            }
        }
    };
}

row_of_meta!(
    /// The version of the tables.
    Format,
    b"format",
    u32
);
row_of_meta!(
    /// The log position and the global counters.
    Meta,
    b"state",
    MetaRecord
);
row_of_meta!(
    /// During a quota recount, the key of the last directory entry examined.
    QuotaCount,
    b"quota_count",
    Bytes
);
row_of_meta!(
    /// Present in a cluster that predates tokens, until its first token is created. The REST API requires no token meanwhile.
    OpenUntilToken,
    b"open_until_token",
    ()
);
row_of_meta!(
    /// The default durability of mounts. If absent, the cluster predates this setting and uses `close`.
    DefaultDurability,
    b"durability",
    quorumfs_proto::Durability
);
row_of_meta!(
    /// The settings for deferred changes. Absent in an upgraded cluster that has not changed them, which means an eviction
    /// time of 15 s and no deferred appends.
    WriteBack,
    b"write_back",
    quorumfs_proto::durability::WriteBackSettings
);
row_of_meta!(
    /// The total bytes reserved by fallocate. Absent if space was never reserved.
    ReservedBytes,
    b"set_aside",
    u64
);
row_of_meta!(
    /// The log index of the last purge, until its data has been freed.
    PendingPurge,
    b"purge",
    u64
);
row_of_meta!(
    /// The next inode number at the time of the pending purge, which cannot have covered later inodes. From level 17.
    PurgeHorizon,
    b"purge_horizon",
    u64
);
row_of_meta!(
    /// Absent until the first snapshot is created.
    SnapshotState,
    b"snapshots",
    SnapshotCounter
);
row_of_meta!(
    /// Absent in an upgraded cluster that has not changed the settings: no daily locks, no cap, and mounts may delete
    /// automatic snapshots.
    SnapshotSettingsRow,
    b"snapshot_settings",
    quorumfs_proto::snapshot::SnapshotSettings
);
row_of_meta!(
    /// Absent while chunks are placed by hashing over the voters.
    LayoutRow,
    b"layout",
    quorumfs_proto::layout::LayoutTable
);
row_of_meta!(
    /// The observed time and the state of the schedule.
    Retention,
    b"retention",
    crate::snapshots::retention::RetentionRecord
);
row_of_meta!(
    /// Absent until a schedule is set.
    SnapshotSchedule,
    b"schedule",
    Schedule
);

pub(super) use {row_of_meta, rows_by_number};

/// Path locks, keyed by the absolute path with a trailing slash, so that a path's key is a prefix of its descendants' keys.
pub(super) struct PathLocks;

impl Rows for PathLocks {
    const TABLE: Table = Table::PathLocks;
    type Key = Vec<Name>;
    type Value = Vec<PathLock>;
    fn key(path: &Vec<Name>) -> RowKey {
        let mut bytes = vec![b'/'];
        bytes.extend(path.iter().flat_map(|name| [name.as_bytes(), b"/"].concat()));
        Arc::from(bytes)
    }
    fn parse(key: &[u8]) -> Option<Vec<Name>> {
        let names = key.strip_prefix(b"/")?.split(|byte| *byte == b'/');
        // Nothing follows the trailing slash.
        let mut names: Vec<&[u8]> = names.collect();
        names.pop().filter(|rest| rest.is_empty())?;
        let names = names
            .into_iter()
            .map(|name| Name::new(Bytes::copy_from_slice(name)).ok());
        names.collect()
    }
}

/// The entries of directories: (directory, cookie, name).
pub(super) struct Dirents;

impl Rows for Dirents {
    const TABLE: Table = Table::Dirents;
    type Key = DirentKey;
    type Value = DirentRecord;
    fn key(key: &DirentKey) -> RowKey {
        let mut bytes = [0; 16 + NAME_BYTES_MAX];
        let name = key.name.as_bytes();
        bytes[..8].copy_from_slice(&key.directory.0.to_be_bytes());
        bytes[8..16].copy_from_slice(&key.cookie.to_be_bytes());
        bytes[16..16 + name.len()].copy_from_slice(name);
        Arc::from(&bytes[..16 + name.len()])
    }
    fn parse(key: &[u8]) -> Option<DirentKey> {
        let (directory, rest) = key.split_first_chunk::<8>()?;
        let (cookie, name) = rest.split_first_chunk::<8>()?;
        Some(DirentKey {
            directory: InodeNumber(u64::from_be_bytes(*directory)),
            cookie: u64::from_be_bytes(*cookie),
            name: Name::new(Bytes::copy_from_slice(name)).ok()?,
        })
    }
}

/// The key of an entry.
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

/// The extents of files: (inode, offset). Rows of one inode never overlap, and a hole has no row.
pub(super) struct Extents;

impl Rows for Extents {
    const TABLE: Table = Table::Extents;
    type Key = (InodeNumber, u64);
    type Value = ExtentRecord;
    fn key((inode, offset): &(InodeNumber, u64)) -> RowKey {
        Arc::new(pair(inode.0, *offset))
    }
    fn parse(key: &[u8]) -> Option<(InodeNumber, u64)> {
        let (inode, offset) = unpair(key)?;
        Some((InodeNumber(inode), offset))
    }
}

/// Extended attributes: (inode, name).
pub(super) struct Xattrs;

impl Rows for Xattrs {
    const TABLE: Table = Table::Xattrs;
    type Key = (InodeNumber, XattrName);
    type Value = Bytes;
    fn key((inode, name): &(InodeNumber, XattrName)) -> RowKey {
        Arc::from([&inode.0.to_be_bytes()[..], name.as_bytes()].concat())
    }
    fn parse(key: &[u8]) -> Option<(InodeNumber, XattrName)> {
        let (inode, name) = key.split_first_chunk::<8>()?;
        let name = XattrName::new(Bytes::copy_from_slice(name)).ok()?;
        Some((InodeNumber(u64::from_be_bytes(*inode)), name))
    }
}

rows_by_number!(
    /// Sessions, live and ended.
    Sessions,
    SessionId,
    SessionRecord
);
rows_by_number!(
    /// For each live session, the log index up to which it has stated which unlinked inodes it holds; see `unlinked::apply::holds`.
    Marks,
    SessionId,
    u64
);
rows_by_number!(
    /// Ended sessions with more pins or holds than a single command can release.
    Departed,
    SessionId,
    ()
);
rows_by_number!(
    /// The keys of sessions whose clients have a secret.
    SessionKeys,
    SessionId,
    SessionKey
);
rows_by_number!(
    /// How long live sessions were silent at the leader's last check, in milliseconds.
    Silences,
    SessionId,
    u64
);

rows_by_number!(
    /// The number of times that each live session was evicted.
    Evictions,
    SessionId,
    u64
);

/// The last mutation of each lane: (session, lane).
pub(super) struct Lanes;

impl Rows for Lanes {
    const TABLE: Table = Table::Lanes;
    type Key = (SessionId, Lane);
    type Value = LaneRecord;
    fn key((session, lane): &(SessionId, Lane)) -> RowKey {
        let mut bytes = [0; 10];
        bytes[..8].copy_from_slice(&session.0.to_be_bytes());
        bytes[8..].copy_from_slice(&lane.0.to_be_bytes());
        Arc::new(bytes)
    }
    fn parse(key: &[u8]) -> Option<(SessionId, Lane)> {
        let (session, lane) = key.split_first_chunk::<8>()?;
        Some((
            SessionId(u64::from_be_bytes(*session)),
            Lane(u16::from_be_bytes(lane.try_into().ok()?)),
        ))
    }
}

/// Implements [`Rows`] for a table without values whose keys are pairs of a session and an inode.
macro_rules! rows_by_session_and_inode {
    ($(#[$doc:meta])* $rows:ident) => {
        $(#[$doc])*
        pub(super) struct $rows;
        impl Rows for $rows {
            const TABLE: Table = Table::$rows;
            type Key = (SessionId, InodeNumber);
            type Value = ();
            fn key((session, inode): &(SessionId, InodeNumber)) -> RowKey {
                Arc::new(pair(session.0, inode.0))
            }
            fn parse(key: &[u8]) -> Option<(SessionId, InodeNumber)> {
                let (session, inode) = unpair(key)?;
                Some((SessionId(session), InodeNumber(inode)))
            }
        }
    };
}

rows_by_session_and_inode!(
    /// The sessions that may hold an orphan open: the inverse of the orphans' `waiting_for`.
    Pins
);
rows_by_session_and_inode!(
    /// The sessions that hold an unlinked inode. [`UnlinkedRecord::holds`] counts them.
    Holds
);
rows_by_session_and_inode!(
    /// An index of the files on which each session holds, requests or manages locks.
    LockSessions
);
rows_by_session_and_inode!(
    /// The sessions that want a lock on a file.
    LockWaits
);

/// Unlinked inodes about which sessions are still queried, in the order of their unlinking: (log index, inode).
pub(super) struct UnlinkedQueue;

impl Rows for UnlinkedQueue {
    const TABLE: Table = Table::UnlinkedQueue;
    type Key = (u64, InodeNumber);
    type Value = ();
    fn key((since, inode): &(u64, InodeNumber)) -> RowKey {
        Arc::new(pair(*since, inode.0))
    }
    fn parse(key: &[u8]) -> Option<(u64, InodeNumber)> {
        let (since, inode) = unpair(key)?;
        Some((since, InodeNumber(inode)))
    }
}

/// The chunks that extents refer to.
pub(super) struct Chunks;

impl Rows for Chunks {
    const TABLE: Table = Table::Chunks;
    type Key = ChunkId;
    type Value = ChunkRecord;
    fn key(key: &ChunkId) -> RowKey {
        Arc::new(pair(key.session.0, key.counter))
    }
    fn parse(key: &[u8]) -> Option<ChunkId> {
        let (session, counter) = unpair(key)?;
        Some(ChunkId {
            session: SessionId(session),
            counter,
        })
    }
}

/// The inodes on which a session may hold write leases: (session, log index at which they were recorded). One row has all leases of
/// one command, so that a burst of new directories costs one row and not one each.
pub(super) struct WriteLeases;

impl Rows for WriteLeases {
    const TABLE: Table = Table::WriteLeases;
    type Key = (SessionId, u64);
    type Value = Vec<InodeNumber>;
    fn key((session, index): &(SessionId, u64)) -> RowKey {
        Arc::new(pair(session.0, *index))
    }
    fn parse(key: &[u8]) -> Option<(SessionId, u64)> {
        let (session, index) = unpair(key)?;
        Some((SessionId(session), index))
    }
}

pub(super) fn pair(first: u64, second: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&first.to_be_bytes());
    bytes[8..].copy_from_slice(&second.to_be_bytes());
    bytes
}

pub(super) fn unpair(key: &[u8]) -> Option<(u64, u64)> {
    let (first, second) = key.split_first_chunk::<8>()?;
    Some((
        u64::from_be_bytes(*first),
        u64::from_be_bytes(second.try_into().ok()?),
    ))
}

#[cfg(test)]
mod tests;
