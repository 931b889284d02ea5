//! File helpers for replacing the database atomically: temporary files next to it, and the syncs that make a
//! rename durable.

use std::fs::File;
use std::path::{Path, PathBuf};

use quorumfs_blocks::disk::Disk;

use crate::fault::StorageFault;

/// The file name suffix for a Raft snapshot that is being received, or a smaller copy. A number follows it.
pub(crate) const INSTALLATION: &str = "install-";

/// A file that is removed on drop, unless it has been renamed.
pub(super) struct TemporaryFile(pub(super) PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // A file that cannot be removed now is removed when the store is opened next.
        let _ = remove_leftover(&self.0);
    }
}

pub(crate) fn remove_unfinished_installations(path: &Path) -> Result<(), StorageFault> {
    let prefix = path.with_added_extension(INSTALLATION);
    let doing = "list the metadata directory";
    for entry in std::fs::read_dir(directory_of(path)).map_err(StorageFault::io(doing))? {
        let found = entry.map_err(StorageFault::io(doing))?.path();
        if let (Some(name), Some(prefix)) = (found.file_name(), prefix.file_name())
            && name.as_encoded_bytes().starts_with(prefix.as_encoded_bytes())
        {
            remove_leftover(&found)?;
        }
    }
    Ok(())
}

pub(crate) fn remove_leftover(path: &Path) -> Result<(), StorageFault> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(StorageFault::io("remove an unfinished metadata file")(error))
        }
        _ => Ok(()),
    }
}

pub(crate) fn sync_file(path: &Path) -> Result<(), StorageFault> {
    File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(StorageFault::io("sync a metadata file"))
}

pub(crate) fn sync_directory_of(path: &Path) -> Result<(), StorageFault> {
    File::open(directory_of(path))
        .and_then(|directory| directory.sync_all())
        .map_err(StorageFault::io("sync the metadata directory"))
}

/// Returns the free space on the disk of `path`, for a write that adds about `growth_bytes` and may need up
/// to `needed_bytes`.
pub(crate) fn available_bytes(
    path: &Path,
    growth_bytes: u64,
    needed_bytes: u64,
) -> Result<u64, StorageFault> {
    Disk::of(directory_of(path))
        .and_then(|disk| {
            disk.prepare_growth(growth_bytes);
            disk.available_for(needed_bytes)
        })
        .map_err(StorageFault::io("get the free space of the metadata disk"))
}

/// Fails with [`StorageFault::NoSpace`] unless the [`available_bytes`] suffice.
pub(crate) fn require_space(path: &Path, growth_bytes: u64, needed_bytes: u64) -> Result<(), StorageFault> {
    let available_bytes = available_bytes(path, growth_bytes, needed_bytes)?;
    if available_bytes < needed_bytes {
        return Err(StorageFault::NoSpace {
            needed_bytes,
            available_bytes,
        });
    }
    Ok(())
}

fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}
