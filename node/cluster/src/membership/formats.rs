//! Checks that this version supports the formats in a data directory.
//!
//! Opening a store modifies it: the store truncates torn writes, converts old formats and starts new files.
//! Every store therefore checks its format before any is opened, so that a directory written by a newer
//! version is left untouched.

use std::path::Path;

use anyhow::anyhow;
use tracing::warn;

use super::identity::DataDirectory;
use quorumfs_consensus::require_known_log;
use quorumfs_content::ContentStore;
use quorumfs_metadata::MetadataStore;
use quorumfs_node_storage::require_known_disk_list;

/// The Raft log. It must be kept or discarded together with [`METADATA_FILE`], because each holds part of the
/// Raft state.
pub const LOG_DIRECTORY: &str = "wal";
/// The database of the metadata.
pub const METADATA_FILE: &str = "metadata.redb";
/// The chunk store.
pub const CONTENT_DIRECTORY: &str = "content";
/// Records the version that last used the directory. It is used only in error messages, not to decide
/// compatibility.
const PROGRAM_FILE: &str = "last-program";

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Checks that no part of the directory `data` has a newer format. Reads the whole log. Blocking.
///
/// # Errors
/// The error names the unsupported format and the version that is required.
pub fn require_known_formats(data: &Path) -> anyhow::Result<()> {
    let check = || -> anyhow::Result<()> {
        DataDirectory::require_known_version(data).map_err(anyhow::Error::msg)?;
        require_known_disk_list(data)?;
        ContentStore::require_known_format(&data.join(CONTENT_DIRECTORY))?;
        MetadataStore::require_known_format(&data.join(METADATA_FILE))?;
        Ok(require_known_log(&data.join(LOG_DIRECTORY))?)
    };
    check().map_err(|unknown| {
        let needed = match last_version(data).filter(|last| last != VERSION) {
            Some(last) => format!("quorumfs-node {last} or later"),
            None => "a newer quorumfs-node".to_string(),
        };
        anyhow!(
            "data directory {} needs {needed}, and this is {VERSION}: {unknown}. Nothing was changed",
            data.display()
        )
    })
}

/// Records this version in the data directory, so that an older version can name it in its error message.
pub fn record_version(directory: &DataDirectory) {
    if last_version(directory.path()).is_none_or(|last| last != VERSION)
        && let Err(error) = std::fs::write(directory.path().join(PROGRAM_FILE), format!("{VERSION}\n"))
    {
        warn!(%error, "cannot record the software version in the data directory");
    }
}

fn last_version(data: &Path) -> Option<String> {
    let text = std::fs::read_to_string(data.join(PROGRAM_FILE)).ok()?;
    text.split_whitespace().next().map(str::to_string)
}
