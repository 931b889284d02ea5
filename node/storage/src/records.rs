//! The two files that describe disks: the marker on each disk, and the disk list in the data directory.
//!
//! Invariants: each file is replaced atomically and durably. A file of a newer version is rejected. All
//! functions block.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use quorumfs_runtime::atomic_file::{self, PRIVATE};
use quorumfs_runtime::directories::if_exists;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(super) const MARKER_FILE: &str = "quorumfs-disk.toml";
pub(super) const LIST_FILE: &str = "disks.toml";
/// The version of both formats.
const VERSION: u32 = 1;

/// Names the owner of a disk. It omits the incarnation, so that the chunks survive the loss of the data
/// directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Marker {
    pub cluster: String,
    pub slot: u16,
    /// The random ID of the disk.
    pub disk: String,
}

/// The disks of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiskList {
    /// The directories that should have a marker.
    pub disks: BTreeSet<PathBuf>,
    /// Those among them that are being emptied.
    pub draining: BTreeSet<PathBuf>,
    /// Directories that were forgotten, although the settings still name them.
    pub forgotten: BTreeSet<PathBuf>,
    /// The IDs of all disks that this data directory has used.
    pub ids: BTreeSet<String>,
}

/// Rejects a disk list in the directory `data` that a newer version wrote. Other problems are detected when
/// it is used.
///
/// # Errors
/// [`ErrorKind::Unsupported`].
pub fn require_known_disk_list(data: &Path) -> io::Result<()> {
    match require_intact_disk_list(data) {
        Err(error) if error.kind() == ErrorKind::Unsupported => Err(error),
        _ => Ok(()),
    }
}

/// Fails if the data directory `data` has a disk list that cannot be read.
pub fn require_intact_disk_list(data: &Path) -> io::Result<()> {
    read::<DiskList>(data, LIST_FILE).map(drop)
}

/// Reads the file `name`; returns `None` if it does not exist.
pub(super) fn read<T: DeserializeOwned>(directory: &Path, name: &str) -> io::Result<Option<T>> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u32,
    }
    let Some(text) = if_exists(std::fs::read_to_string(directory.join(name)))? else {
        return Ok(None);
    };
    let corrupt = |error: toml::de::Error| {
        io::Error::new(
            ErrorKind::InvalidData,
            format!("{name} is corrupt: {}", error.message()),
        )
    };
    let Versioned { version } = toml::from_str(&text).map_err(corrupt)?;
    if version > VERSION {
        let reason =
            format!("{name} has format version {version}, which this version cannot read; upgrade QuorumFS");
        return Err(io::Error::new(ErrorKind::Unsupported, reason));
    }
    toml::from_str(&text).map(Some).map_err(corrupt)
}

pub(super) fn write(directory: &Path, name: &str, value: &impl Serialize) -> io::Result<()> {
    let text = format!(
        "version = {VERSION}\n{}",
        toml::to_string(value).map_err(io::Error::other)?
    );
    let path = directory.join(name);
    quorumfs_blocks::disk::within_quota(|| atomic_file::save(&path, text.as_bytes(), PRIVATE))
}
