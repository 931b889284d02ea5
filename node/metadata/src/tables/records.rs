//! The records stored in the tables, in the form that the state machine uses. The module `versions` defines
//! their encodings.

use bytes::Bytes;
use quorumfs_proto::quota::{QuotaLimits, QuotaUse};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{
    Attributes, ChunkId, Extent, FileKind, FsError, InodeNumber, Name, Outcome, SessionClient, SessionId,
    Sha256, Timestamp,
};
use serde::{Deserialize, Serialize};

use super::places::InodePlace;

/// The number of nodes that hold each chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicas {
    /// The number of replicas, provided that the cluster has enough nodes.
    pub count: u8,
    /// The log index at which the count was set, or 0 for the default.
    pub since_index: u64,
}

impl Replicas {
    /// The number of replicas until it is set.
    pub const DEFAULT: Replicas = Replicas {
        count: 3,
        since_index: 0,
    };
}

/// The log position of a state. The consensus layer's part is stored as opaque bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The index of the last applied entry; 0 if there is none.
    pub index: u64,
    /// The log ID of that entry, encoded by the consensus layer.
    pub log_id: Option<Bytes>,
    /// The last membership up to that entry, encoded by the consensus layer.
    pub membership: Option<Bytes>,
}

/// The log position and the global counters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MetaRecord {
    pub(crate) position: Position,
    /// The effective time of the last command.
    pub(crate) last_stamp: Timestamp,
    pub(crate) feature_level: u32,
    /// The number of nodes that hold each chunk.
    pub(crate) replicas: Replicas,
    /// The number of the next new inode.
    pub(crate) next_inode: u64,
    /// Number of rows of `inodes`.
    pub(crate) inode_count: u64,
}

/// The record of an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InodeRecord {
    pub(crate) attributes: Attributes,
    /// Truncations that left more extents than one step frees, ascending in both fields. The list is usually
    /// empty and always short, because each cut hides thousands of extents written since the previous one.
    pub(crate) cuts: Vec<Cut>,
    /// The file offset at which freeing extents resumes, after a truncation or after the last name was
    /// removed.
    pub(crate) trim_cursor: u64,
    /// The innermost directory above the inode that has a quota or a mount token, or 0 if there is none.
    pub(crate) quota_directory: InodeNumber,
    /// For a removed directory that is being emptied, the cookie at which removing entries resumes.
    pub(crate) removal_cursor: Option<u64>,
    /// The inode's mark: the exclusion from snapshots that it has inherited, which may have ended since.
    pub(crate) exclusion: Option<OmissionKey>,
    /// The last content version that did more than extend the file; 0 if none has since level 42.
    pub(crate) overwritten: u64,
    /// Where one of its names is, or its last one was. `None` if it never had one, and until an older inode
    /// has been filled in.
    pub(crate) place: Option<InodePlace>,
    /// Its last events in the journal, if later changes may be merged into them. It is stored only with a
    /// place.
    pub(crate) stamp: Option<EventStamp>,
}

/// A digest of an actor, a second and the newest snapshot.
pub(crate) type StampDigest = [u8; 6];

/// Describes the last events of an inode; see [`crate::journal::apply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EventStamp {
    pub(crate) digest: StampDigest,
    /// One bit for each kind of change that they cover.
    pub(crate) kinds: u8,
}

/// The permissions and the directory with which an inode was deleted; see [`crate::fates`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastState {
    pub(crate) kind: FileKind,
    pub(crate) mode: u16,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The encoded access ACL.
    pub(crate) acl: Option<Bytes>,
    /// `None` for a file without a place.
    pub(crate) directory: Option<InodeNumber>,
    /// The inode that has succeeded this one; see [`crate::fates::succession`]. The other fields then count
    /// only once that is gone, and describe its end.
    pub(crate) copy: Option<InodeNumber>,
}

/// A truncation whose extents have not been freed yet: those at or above `from` and older than `version` are
/// dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cut {
    pub(crate) from: u64,
    pub(crate) version: u64,
}

impl Cut {
    /// Whether the truncation removed the extent at `offset`.
    pub(crate) fn hides(&self, offset: u64, extent: &ExtentRecord) -> bool {
        offset >= self.from && extent.version < self.version
    }
}

impl InodeRecord {
    /// Creates the record of an inode that is outside all quotas and has nothing to free.
    pub(crate) fn new(attributes: Attributes) -> InodeRecord {
        InodeRecord {
            attributes,
            cuts: Vec::new(),
            trim_cursor: 0,
            quota_directory: InodeNumber(0),
            removal_cursor: None,
            exclusion: None,
            overwritten: 0,
            place: None,
            stamp: None,
        }
    }

    /// Returns the directory that has one of its names, or had the last.
    pub(crate) fn directory(&self) -> Option<InodeNumber> {
        match self.place {
            Some(InodePlace::File { directory, .. }) => Some(directory),
            _ => (self.attributes.kind == FileKind::Directory).then_some(self.attributes.parent),
        }
    }

    /// Rejects an inode that is not a regular file.
    pub(crate) fn require_file(&self) -> Result<(), FsError> {
        match self.attributes.kind {
            FileKind::File => Ok(()),
            FileKind::Directory => Err(FsError::IsDirectory),
            _ => Err(FsError::InvalidArgument),
        }
    }

    /// Whether the extent at `offset` was truncated and is only waiting to be freed.
    pub(crate) fn is_cut_off(&self, offset: u64, extent: &ExtentRecord) -> bool {
        self.cuts.iter().any(|cut| cut.hides(offset, extent))
    }

    /// Returns the attributes as replies carry them. The `parent` of a non-directory is set to its quota
    /// directory, because mounts of an earlier release rely on that to report an exceeded quota on close.
    pub(crate) fn reply(&self) -> Attributes {
        let mut attributes = self.attributes.clone();
        if attributes.kind != FileKind::Directory {
            attributes.parent = self.quota_directory;
        }
        attributes
    }
}

/// An entry of a directory.
pub(crate) use quorumfs_proto::rules::Entry as DirentRecord;

/// The chunk ID of an extent that only reserves space. No session has the ID 0.
pub(crate) const NO_CHUNK: ChunkId = ChunkId {
    session: SessionId(0),
    counter: 0,
};

/// An extent of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExtentRecord {
    pub(crate) length: u32,
    pub(crate) chunk: ChunkId,
    pub(crate) chunk_offset: u32,
    /// The file's content version when the extent was written.
    pub(crate) version: u64,
}

impl ExtentRecord {
    /// Returns an extent that reserves `length` bytes and reads as zeros.
    pub(crate) fn reserved(length: u32, version: u64) -> ExtentRecord {
        ExtentRecord {
            length,
            chunk: NO_CHUNK,
            chunk_offset: 0,
            version,
        }
    }

    /// Returns the extent, given the offset in the key of its row.
    pub(crate) fn at(&self, file_offset: u64) -> Extent {
        Extent {
            file_offset,
            length: self.length,
            chunk: self.chunk,
            chunk_offset: self.chunk_offset,
        }
    }

    /// Whether the extent only reserves space.
    pub(crate) fn is_reserved(&self) -> bool {
        self.chunk == NO_CHUNK
    }
}

/// A chunk that extents refer to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRecord {
    /// Number of extents that refer to it; never 0.
    pub references: u32,
    /// Number of bytes.
    pub length: u32,
    /// SHA-256 of the bytes.
    pub sha256: Sha256,
}

/// The record of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRecord {
    /// What its client has said about itself.
    pub client: SessionClient,
    /// The time at which the session was opened.
    pub opened: Timestamp,
    /// The time at which the session ended; `None` while it is live.
    pub ended: Option<Timestamp>,
    /// Chunks of this session with smaller counters are dead unless a file refers to them.
    pub chunk_low_water: u64,
}

/// The sequence number and result of a lane's last mutation, kept for retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LaneRecord {
    pub(crate) sequence: u64,
    pub(crate) result: Result<Outcome, FsError>,
}

/// An inode without a name, as tracked below feature level 3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OrphanRecord {
    /// Sessions that may have it open.
    pub(crate) waiting_for: Vec<SessionId>,
    /// For an inode that never had a name, the session that created it and may link it into a directory.
    pub(crate) maker: Option<SessionId>,
}

/// An inode without a name, from feature level 3 on. A directory with this record and a nonzero link count is
/// detached: its session is filling it before linking it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnlinkedRecord {
    /// The log index at which the last name was removed, or at which the inode was created without one.
    pub(crate) since: u64,
    /// For an inode that never had a name, the session that created it and may link it into a directory.
    pub(crate) maker: Option<SessionId>,
    /// Number of sessions that hold it.
    pub(crate) holds: u32,
    /// The boundaries around a file's last or destination directory, innermost first; empty if none of them
    /// had a quota.
    pub(crate) quotas: Vec<InodeNumber>,
    /// The bytes that are charged to each of `quotas`: either none or all of the file.
    pub(crate) charged_bytes: u64,
}

/// The end of an exclusion that is still in force.
pub(crate) const OPEN_END: SnapshotId = SnapshotId(u32::MAX);

/// Ascending, inclusive ranges of snapshot numbers. Whether a range covers deleted snapshots is irrelevant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotSet(pub(crate) Vec<(SnapshotId, SnapshotId)>);

impl SnapshotSet {
    pub(crate) fn contains(&self, id: SnapshotId) -> bool {
        let at = self.0.partition_point(|(_, last)| *last < id);
        self.0.get(at).is_some_and(|(first, _)| *first <= id)
    }

    pub(crate) fn add(&mut self, other: &SnapshotSet) {
        self.0.extend(&other.0);
        self.0.sort();
        self.0.dedup_by(|next, kept| {
            let overlaps = next.0 <= kept.1;
            if overlaps {
                kept.1 = kept.1.max(next.1);
            }
            overlaps
        });
    }

    /// Returns the end of the last range.
    pub(crate) fn end(&self) -> SnapshotId {
        self.0.last().map_or(SnapshotId(0), |(_, last)| *last)
    }
}

/// Identifies an exclusion or a purge. A directory that is excluded again gets a new key, so old marks stay
/// without effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct OmissionKey {
    pub(crate) directory: InodeNumber,
    /// The log index of the action.
    pub(crate) index: u64,
}

/// The entries of a directory that some snapshots leave out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OmissionRecord {
    /// The purged name, or `None` for an exclusion, which covers all names.
    pub(crate) name: Option<Name>,
    /// An exclusion has one range, which is empty if no snapshot was taken while it was in force.
    pub(crate) snapshots: SnapshotSet,
    pub(crate) time: Timestamp,
}

/// The progress of a walk in one directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WalkRecord {
    /// The key of the last entry that was visited.
    pub(crate) after: Option<Bytes>,
    /// For a purge, the snapshots from which the entries are removed.
    pub(crate) snapshots: SnapshotSet,
}

/// The quota of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QuotaRecord {
    /// `None` if the directory has only mount tokens, or if it is no longer a boundary but inodes still count
    /// towards it.
    pub(crate) limits: Option<QuotaLimits>,
    /// The usage, including that of nested quotas.
    pub(crate) used: QuotaUse,
    /// The directory of the enclosing quota, or 0 if there is none.
    pub(crate) around: InodeNumber,
}

/// The lock on a snapshot. [`crate::snapshots::locks`] decides when it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotLock {
    /// The observed time at which the lock ends.
    pub(crate) ends_s: i64,
}

/// State shared by all snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotCounter {
    /// The most recently created snapshot, which may have been deleted since.
    pub(crate) last: SnapshotId,
    /// The automatic snapshot since which nothing has changed, if there is one.
    pub(crate) unchanged_since: Option<SnapshotId>,
}

/// A directory that has or had mount tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScopeRecord {
    /// The number of tokens; never 0 below feature level 24.
    pub(crate) tokens: u32,
    /// The last snapshot that was created before the directory's tree had been counted, or `None` while it is
    /// being counted.
    pub(crate) hidden_through: Option<SnapshotId>,
}

/// A set of inode numbers within one aligned block of 1,024.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NumberBlock([u64; 16]);

impl NumberBlock {
    /// The size of a block.
    pub(crate) const NUMBERS: u64 = 1024;

    pub(crate) fn insert(&mut self, number: u64) {
        *self.word(number) |= 1 << (number % 64);
    }

    /// Returns whether the set contained the number.
    pub(crate) fn remove(&mut self, number: u64) -> bool {
        let word = self.word(number);
        let bit = 1u64 << (number % 64);
        let was_set = *word & bit != 0;
        *word &= !bit;
        was_set
    }

    fn word(&mut self, number: u64) -> &mut u64 {
        &mut self.0[(number % NumberBlock::NUMBERS / 64) as usize]
    }
}
