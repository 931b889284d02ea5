//! The messages with which a backup lists a snapshot and fetches what it lacks.
//! `node/docs/internals/formats.md` describes the exchange.
//!
//! A backup lists millions of entries every night, so these messages are binary [frames](frame). Nodes and
//! backups of different releases exchange them, and manifests store them: append variants, and never change a
//! struct.

use quorumfs_proto::{FileKind, Name, Timestamp, codec};
use serde::{Deserialize, Serialize};

use crate::snapshots::{ScheduleView, SnapshotSettingsView, SnapshotView};

/// The maximum size of a frame, which must hold all extended attributes of a file.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// The maximum size of the body of a fetch request.
pub const REQUEST_BYTES_MAX: usize = 16 << 20;
/// The sizes of the blocks that can be compared.
pub const BLOCK_BYTES: std::ops::RangeInclusive<u64> = 64 << 10..=4 << 20;

/// Returns `message`, preceded by its length in four little-endian bytes.
pub fn frame(message: &impl Serialize) -> Vec<u8> {
    let mut out = vec![0; 4];
    codec::encode_into(message, &mut out);
    let length = u32::try_from(out.len() - 4).unwrap_or(u32::MAX);
    out[..4].copy_from_slice(&length.to_le_bytes());
    out
}

/// A frame of a listing.
#[derive(Debug, Serialize, Deserialize)]
pub enum Listed {
    /// The first frame: an [`Overview`] as JSON.
    Overview(String),
    /// Entries of a directory. The frames of one directory are adjacent, and come after those of its parent.
    Entries {
        /// The names from the top of the backup to the directory.
        path: Vec<Name>,
        /// The directory itself.
        directory: Version,
        /// Whether the snapshot lacks the directory's contents.
        is_excluded: bool,
        /// The entries, without sockets.
        entries: Vec<(Name, Version)>,
    },
    /// The listing is complete.
    End,
    /// The listing has failed for this reason.
    Failed(String),
    /// The paths that were purged from the snapshot; `None` if they have changed during the listing. It
    /// follows `End`, where earlier releases stop reading.
    Purged(Option<Vec<Vec<Name>>>),
}

/// Identifies the state of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The inode's number in the live filesystem.
    pub inode: u64,
    /// The inode's kind.
    pub kind: FileKind,
    /// The size of a regular file.
    pub size: u64,
    /// Whether a file that is not a directory has several names.
    pub is_linked: bool,
    /// Suggests whether the data has changed. It is no proof, because a recovery can reuse inode numbers and
    /// versions.
    pub content_version: u64,
    /// Changes with the inode's data or metadata. It includes the change time in nanoseconds, which a
    /// recovery does not repeat.
    pub fingerprint: [u8; 8],
}

/// The description of a listing.
#[derive(Debug, Serialize, Deserialize)]
pub struct Overview {
    /// The snapshot.
    pub snapshot: SnapshotView,
    /// The ID of the filesystem, which survives a recovery.
    pub filesystem: Option<String>,
    /// The directory that is listed, without a leading slash.
    pub directory: String,
    /// The settings at the time of the listing.
    pub settings: SavedSettings,
    /// Whether the listing has [`Listed::Purged`].
    #[serde(default)]
    pub lists_purged: bool,
    /// The percent-encoded paths, from the top of the backup, whose restore was unfinished when the snapshot
    /// was taken.
    #[serde(default)]
    pub half_restored: Vec<String>,
}

/// The present settings of a cluster, with which a restore compares the saved ones.
#[derive(Debug, Serialize, Deserialize)]
pub struct PresentSettings {
    /// The ID of the filesystem.
    pub filesystem: Option<String>,
    /// The settings, as a backup of the entire filesystem would save them.
    pub settings: SavedSettings,
}

/// The settings that a backup saves. Paths are percent-encoded, and begin at the top of the backup.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedSettings {
    /// The directories with a quota.
    pub quotas: Vec<SavedQuota>,
    /// The directories that are excluded from snapshots.
    pub exclusions: Vec<String>,
    /// The public S3 buckets.
    pub public_buckets: Vec<String>,
    /// Whether a public bucket contains the top of the backup.
    pub is_in_public_bucket: bool,
    /// The schedule of snapshots; only in a backup of the entire filesystem.
    pub schedule: Option<ScheduleView>,
    /// The settings of snapshots; only in a backup of the entire filesystem.
    pub snapshots: Option<SnapshotSettingsView>,
    /// The users and groups, if there are any; only in a backup of the entire filesystem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub people: Option<crate::people::SavedPeople>,
}

/// The quota of a directory.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedQuota {
    /// The directory.
    pub path: String,
    /// The limit on the size of all files.
    pub bytes: Option<u64>,
    /// The limit on the number of inodes.
    pub inodes: Option<u64>,
}

/// A request for one entry. The body of a fetch request is a list of these.
#[derive(Debug, Serialize, Deserialize)]
pub struct Want {
    /// The names from the top of the backup to the entry.
    pub path: Vec<Name>,
    /// The data that the backup has for a regular file.
    pub has: Has,
    /// Send no data, and reply with [`Fetched::Differs`] if there would be any.
    pub only_compare: bool,
}

/// The data that a backup has for a file.
#[derive(Debug, Serialize, Deserialize)]
pub enum Has {
    /// Only zeros.
    Nothing,
    /// The data of this version in the base snapshot.
    Base(Version),
    /// Blocks with these numbers and digests, in ascending order. All other blocks are zeros.
    Blocks {
        /// The size of a block; the last one ends with the file.
        block_bytes: u64,
        /// The first half of the SHA-256 of each block.
        digests: Vec<(u64, [u8; 16])>,
    },
}

/// A frame of the response to a fetch request. The wants are served in order.
#[derive(Debug, Serialize, Deserialize)]
pub enum Fetched {
    /// This many bytes of the file follow the frame. Offsets ascend.
    Data {
        /// The offset in the file.
        offset: u64,
        /// The number of bytes.
        length: u32,
    },
    /// This range of the file is a hole now.
    Hole(std::ops::Range<u64>),
    /// The node is still comparing.
    Working,
    /// Ends a want: the backup now has the entry's data.
    Done(Details),
    /// Ends a want: the data differs, or the base snapshot lacks that version.
    Differs,
    /// Ends a want: the entry cannot be read for this reason.
    Unreadable(String),
    /// Ends the response, which has failed for this reason.
    Failed(String),
}

/// The metadata of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// The low twelve bits of the mode.
    pub mode: u32,
    /// The user and the group.
    pub owner: (u32, u32),
    /// The modification time.
    pub mtime: Timestamp,
    /// The major and the minor number of a device.
    pub device: (u32, u32),
    /// The target of a symbolic link.
    pub target: Vec<u8>,
    /// The names and values of the extended attributes.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The S3 metadata, which only nodes decode.
    pub s3: Option<String>,
}
