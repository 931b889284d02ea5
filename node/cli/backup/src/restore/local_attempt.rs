//! Remembers the generation of an unfinished restore to a local path, so that a repetition continues it.
//!
//! The record is a file in the state directory, named after the backup, the selection and the target. It
//! counts only while the target exists, and keeps no generation from being pruned, because nothing would
//! remind the user of it.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::output::say_aside;
use quorumfs_runtime::atomic_file::{self, Flush, PRIVATE};
use ring::digest::{SHA256, digest};

use super::Restore;
use crate::generations::Generation;
use crate::local::create_private_dirs;

const DIRECTORY: &str = ".local-restores";

/// One run of a restore to a local path.
pub struct LocalAttempt {
    directory: PathBuf,
    file: PathBuf,
    pub(super) to: PathBuf,
}

impl LocalAttempt {
    /// Describes the restore from the backup `dir` to the path `to`. `state` is this user's state directory.
    pub fn new(state: &Path, dir: &Path, to: &Path, options: &Restore) -> anyhow::Result<LocalAttempt> {
        let dir = dir.canonicalize().or_cannot("read", dir)?;
        let to = std::path::absolute(to)?;
        let target = PathBuf::from_iter(to.components());
        let key = [&dir, &options.only, &target].map(|path| path.as_os_str().as_bytes());
        let name = BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, &key.join(&0)));
        let directory = state.join(DIRECTORY);
        Ok(LocalAttempt {
            file: directory.join(name),
            directory,
            to,
        })
    }

    /// Returns the name of the generation that an earlier attempt has begun.
    pub fn begun(&self) -> Option<String> {
        self.to.symlink_metadata().ok()?;
        fs::read_to_string(&self.file).ok()
    }

    /// A rescue system without a writable state directory must still be able to restore.
    pub(super) fn begin_writing(&self, generation: &Generation) {
        let name = generation.name.as_bytes();
        let recorded = create_private_dirs(&self.directory)
            .and_then(|()| atomic_file::replace(&self.file, name, PRIVATE, Flush::ContentsAndName));
        if let Err(error) = recorded.or_cannot("write", &self.file) {
            say_aside!(
                "if you have to repeat this restore, add --generation {}: {error:#}",
                generation.name
            );
        }
    }

    pub(super) fn finish(&self) -> anyhow::Result<()> {
        // On a read-only disk, even the removal of a missing file fails.
        if self.file.exists() {
            if_exists(fs::remove_file(&self.file)).or_cannot("remove", &self.file)?;
        }
        Ok(())
    }
}
