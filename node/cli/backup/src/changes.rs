//! Counts the files of the earlier backup that a new one changes or lacks, so that a mass deletion or
//! encryption shows in the summary of a run.

use std::io;

use quorumfs_proto::FileKind;
use serde::Serialize;

use super::manifest::Backup;
use super::records;
use super::staging::Staging;
use super::survey::{PLAN, Step};

/// What has become of the earlier backup's entries other than directories.
#[derive(Serialize)]
pub struct Changes {
    /// The number of files whose data differs.
    pub changed: u64,
    /// The number of paths that are gone, also by a rename.
    pub disappeared: u64,
}

impl Changes {
    /// Compares the plan, whose entries have been fetched, with `earlier`, which has `files` files.
    pub(super) fn count(earlier: &Backup, files: u64, staging: &Staging) -> io::Result<Changes> {
        let mut present = 0;
        let mut changed = 0;
        for step in records::read_all(&staging.dir.join(PLAN))? {
            match step?.1 {
                Step::Directory(..) | Step::Subdirectory(_) => {}
                Step::Kept(..) => present += 1,
                Step::Staged(path, version) | Step::Unchanged(path, version) => {
                    if let Some(old) = earlier.at_path(&path)
                        && old.version.kind != FileKind::Directory
                        && let Some(new) = staging.record(&version)?
                    {
                        present += 1;
                        changed +=
                            u64::from(old.digest != new.digest || old.details.target != new.details.target);
                    }
                }
            }
        }
        Ok(Changes {
            changed,
            disappeared: files.saturating_sub(present),
        })
    }
}
