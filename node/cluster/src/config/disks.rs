//! Validates the paths of disks. It does no I/O, because a disk may be unmounted or hang.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

/// Returns the path by which a node knows the disk at `text`.
///
/// # Errors
/// The problem and its remedy.
pub fn disk_path(text: &str) -> Result<PathBuf, String> {
    let path = Path::new(text);
    if !path.is_absolute()
        || text.contains(char::is_control)
        || path.components().any(|part| part == Component::ParentDir)
    {
        return Err(format!(
            "{text:?} is not an absolute path without `..` and control characters, as in /mnt/disk1"
        ));
    }
    Ok(path.components().collect())
}

/// Returns the paths of the configured disks, each once.
pub(super) fn disk_paths(given: Option<Vec<String>>, data: &Path) -> Result<Vec<PathBuf>, String> {
    let given = given
        .iter()
        .flatten()
        .map(|text| text.trim())
        .filter(|text| !text.is_empty());
    let paths: BTreeSet<PathBuf> = given.map(disk_path).collect::<Result<_, _>>()?;
    if let Some(path) = paths.iter().find(|path| path.starts_with(data)) {
        return Err(format!(
            "{} is part of the data directory; name only further disks, mounted outside it",
            path.display()
        ));
    }
    Ok(Vec::from_iter(paths))
}
