//! Files and directories that the disk cannot read, renamed so that no store uses them.

use std::path::{Path, PathBuf};

use super::error::{ContentError, cannot};
use super::segment::parse_file_name;

/// Prefix of the names of files that were quarantined.
const QUARANTINE_PREFIX: &str = "unreadable-";

/// A segment that could not be opened.
#[derive(Debug)]
pub(super) struct Unreadable {
    pub(super) path: PathBuf,
    pub(super) salt: u64,
    pub(super) error: ContentError,
}

/// Renames `path` so that no store uses it, and returns the new path.
pub(super) fn set_aside(path: &Path) -> Result<PathBuf, ContentError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let aside = path.with_file_name(format!("{QUARANTINE_PREFIX}{name}"));
    std::fs::rename(path, &aside).map_err(cannot("quarantine", path))?;
    Ok(aside)
}

/// Returns the files in `directory` that were quarantined, now or by an earlier process, by name.
pub(super) fn quarantined_files(directory: &Path) -> Vec<PathBuf> {
    let is_quarantined = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default();
        name.to_string_lossy().starts_with(QUARANTINE_PREFIX)
    };
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(is_quarantined).collect();
    files.sort();
    files
}

/// Returns the path and the salt of each quarantined segment of the store in `directory`, also in its
/// quarantined predecessors.
pub(super) fn quarantined_segments(directory: &Path) -> Vec<(PathBuf, u64)> {
    let mut files = quarantined_files(directory);
    for predecessor in directory.parent().map(quarantined_files).unwrap_or_default() {
        let entries = std::fs::read_dir(predecessor).into_iter().flatten().flatten();
        files.extend(entries.map(|entry| entry.path()));
    }
    let with_salt = |path: PathBuf| {
        let name = path.file_name()?.to_str()?;
        let (_, salt) = parse_file_name(name.trim_start_matches(QUARANTINE_PREFIX))?;
        Some((path, salt))
    };
    files.into_iter().filter_map(with_salt).collect()
}

/// Quarantines a directory that cannot be listed, so that the store starts with an empty one. Returns the new
/// path.
pub(super) fn quarantine_directory(directory: &Path) -> Result<PathBuf, ContentError> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let aside = (1..=u32::MAX)
        .map(|number| directory.with_file_name(format!("{QUARANTINE_PREFIX}{name}-{number}")))
        .find(|aside| !aside.exists())
        .expect("a directory has fewer entries");
    std::fs::rename(directory, &aside).map_err(cannot("quarantine the directory", directory))?;
    Ok(aside)
}
