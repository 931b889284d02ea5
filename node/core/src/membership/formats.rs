//! Whether this program can use a data folder at all.
//!
//! Each store changes its files when it is opened: it cuts torn writes, converts, begins a new file. So all of them are asked
//! before the first is opened, and a folder of a later program stays as it is, to the byte.
//!
//! This module does not know the formats: each store knows its own.

use std::path::Path;

use anyhow::anyhow;
use tracing::warn;

use super::identity::DataDirectory;
use quorumfs_consensus::require_known_log;
use quorumfs_content::ContentStore;
use quorumfs_metadata::MetadataStore;

/// The log. It belongs together with [`METADATA_FILE`]: each has promises that the other completes.
pub const LOG_DIRECTORY: &str = "wal";
/// The database of the metadata.
pub const METADATA_FILE: &str = "metadata.redb";
/// The content store.
pub const CONTENT_DIRECTORY: &str = "content";
/// The version of the program that used the folder last. It is for messages only: the formats decide.
const PROGRAM_FILE: &str = "last-program";

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Refuses the folder `data` if a later program wrote any part of it. Reads the whole log, and blocks.
///
/// # Errors
/// The format that is not known, and the program that knows it.
pub fn require_known_formats(data: &Path) -> anyhow::Result<()> {
    let check = || -> anyhow::Result<()> {
        DataDirectory::require_known_version(data).map_err(anyhow::Error::msg)?;
        ContentStore::require_known_format(&data.join(CONTENT_DIRECTORY))?;
        MetadataStore::require_known_format(&data.join(METADATA_FILE))?;
        Ok(require_known_log(&data.join(LOG_DIRECTORY))?)
    };
    check().map_err(|unknown| {
        let needed = match last_program(data).filter(|last| last != VERSION) {
            Some(last) => format!("quorumfs-node {last} or later"),
            None => "a later quorumfs-node".to_string(),
        };
        anyhow!(
            "data folder {} needs {needed}, and this is {VERSION}: {unknown}. Nothing was changed",
            data.display()
        )
    })
}

/// Notes that this program uses `folder`, so that an earlier one can name it.
pub fn note_program(folder: &DataDirectory) {
    if last_program(folder.path()).is_none_or(|last| last != VERSION)
        && let Err(error) = std::fs::write(folder.path().join(PROGRAM_FILE), format!("{VERSION}\n"))
    {
        warn!(%error, "cannot note the version of this program in the data folder");
    }
}

fn last_program(data: &Path) -> Option<String> {
    let text = std::fs::read_to_string(data.join(PROGRAM_FILE)).ok()?;
    text.split_whitespace().next().map(str::to_string)
}
