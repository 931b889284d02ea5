//! Examines a directory before it becomes the destination of a job.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::ensure;
use quorumfs_local::file_errors::FileContext as _;

use crate::local::{create_private_dirs, remove};

/// Fails unless the filesystem of `dir` can hold generations. The caller has locked `dir`.
pub fn require_suitable(dir: &Path) -> anyhow::Result<()> {
    let scratch = dir.join(".probe");
    let lacking = remove(&scratch).and_then(|()| lacking_features(&scratch));
    let lacking = remove(&scratch).and(lacking).or_cannot("write to", dir)?;
    ensure!(
        lacking.is_empty(),
        "{} cannot hold a backup, because its filesystem, like exFAT and FAT, lacks {}; format the disk with ext4, XFS or \
         Btrfs, which erases it, or let a program write an archive there, as in `quorumfs backup init -- restic ...`",
        dir.display(),
        lacking.join(", ")
    );
    Ok(())
}

fn lacking_features(scratch: &Path) -> io::Result<Vec<&'static str>> {
    create_private_dirs(scratch)?;
    let file = scratch.join("file");
    File::create_new(&file)?;
    let attempts = [
        ("hard links", fs::hard_link(&file, scratch.join("hard"))),
        (
            "symbolic links",
            std::os::unix::fs::symlink("file", scratch.join("symbolic")),
        ),
        (
            "case-sensitive names",
            File::create_new(scratch.join("FILE")).map(drop),
        ),
    ];
    let mut lacking = Vec::new();
    for (feature, attempt) in attempts {
        match attempt {
            Ok(()) => {}
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
                ) =>
            {
                return Err(error);
            }
            Err(_) => lacking.push(feature),
        }
    }
    Ok(lacking)
}

/// Whether the absolute path `dir` is, or would be created, on the filesystem of `/`. So is a mount point
/// whose disk is absent.
pub fn is_on_system_disk(dir: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    dir.ancestors().find_map(device) == device(Path::new("/"))
}
