//! Reads and writes the files of a saved queue. `node/docs/internals/formats.md` describes them.
//!
//! [`Contents`] are written at each save, and the small [`Progress`] before each later command. Each is
//! replaced atomically and flushed. The process that commits the changes holds a lock on the directory. All
//! functions block.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use quorumfs_proto::codec;
use quorumfs_runtime::atomic_file::{self, PRIVATE};
use quorumfs_runtime::directories::{create_private_dirs, if_exists};
use quorumfs_runtime::saved_queues::{CREDENTIAL, MOUNT_POINT, QUEUE, REFUSAL};

use super::queue_file::{self, Reading};
use super::saved::{Contents, Progress, Saving};

const PROGRESS: &str = "progress";
const PROGRESS_FORMAT: u8 = 1;
/// The unit in which a disk loses data.
const SECTOR_BYTES: usize = 4096;

/// The locked directory of a saved queue.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) path: PathBuf,
    locked: File,
}

impl Directory {
    pub(crate) fn create(saving: &Saving, name: &str) -> io::Result<Directory> {
        let path = saving.location.join(name);
        create_private_dirs(&path)?;
        let fill = || {
            let directory = Directory::lock(&path)?;
            directory.replace(CREDENTIAL, saving.credential.as_bytes())?;
            directory.replace(MOUNT_POINT, saving.mount_point.as_os_str().as_bytes())?;
            // Any of them may be new.
            for parent in saving.location.ancestors() {
                let _unreadable = File::open(parent).map_or(Ok(()), |parent| parent.sync_all());
            }
            Ok(directory)
        };
        fill().inspect_err(|_| drop(fs::remove_dir_all(&path)))
    }

    /// Fails with [`io::ErrorKind::WouldBlock`] while another process has the lock.
    pub(crate) fn lock(path: &Path) -> io::Result<Directory> {
        let locked = File::open(path)?;
        locked.try_lock()?;
        Ok(Directory {
            path: path.to_owned(),
            locked,
        })
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let path = self.path.join(name);
        atomic_file::save(&path, bytes, PRIVATE).inspect_err(|_| {
            // The draft would keep a full disk full.
            let _ = fs::remove_file(path.with_added_extension("new"));
        })
    }

    pub(crate) fn write(&self, contents: Contents) -> io::Result<()> {
        self.replace(QUEUE, &queue_file::encode(contents))
    }

    pub(crate) fn write_progress(&self, progress: &Progress) -> io::Result<()> {
        self.replace(PROGRESS, &codec::encode_checked_as(PROGRESS_FORMAT, progress))
    }

    /// Returns the contents with their latest progress, or `None` for debris.
    pub(crate) fn read(&self) -> anyhow::Result<Option<Reading>> {
        let Some(file) = if_exists(read_around_errors(&self.path.join(QUEUE)))? else {
            return Ok(None);
        };
        let mut reading = queue_file::decode(&file.into())?;
        // Older progress is safe, because the cluster then refuses to resume the sessions.
        if let Reading::Intact(contents) | Reading::Damaged(contents, _) = &mut reading
            && let Some(progress) = self.read_progress()
            && progress.save == contents.progress.save
        {
            contents.progress = progress;
        }
        Ok(Some(reading))
    }

    fn read_progress(&self) -> Option<Progress> {
        match codec::open_checked::<Progress>(&fs::read(self.path.join(PROGRESS)).ok()?) {
            Ok((PROGRESS_FORMAT, fields)) => codec::decode_fields(fields).ok(),
            _ => None,
        }
    }

    /// Records and logs that the changes will never be applied in place, for this `reason`.
    pub(crate) fn refuse(&self, reason: &str) {
        tracing::error!(
            directory = %self.path.display(),
            "uncommitted changes stay on this machine, because {reason}; `quorumfs status` shows how to recover their data"
        );
        // Without the file, the cluster refuses the next attempt.
        let _ = self.replace(REFUSAL, reason.as_bytes());
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        if_exists(fs::remove_file(self.path.join(QUEUE)))?;
        self.locked.sync_all()?;
        // What remains is debris.
        let _ = fs::remove_dir_all(&self.path);
        Ok(())
    }
}

/// Reads a file, with zeros for the sectors that the disk cannot read.
fn read_around_errors(path: &Path) -> io::Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.raw_os_error() == Some(libc::EIO) => {}
        read => return read,
    }
    let file = File::open(path)?;
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    for (number, sector) in bytes.chunks_mut(SECTOR_BYTES).enumerate() {
        // The checksums find the zeros.
        let _unreadable = file.read_exact_at(sector, (number * SECTOR_BYTES) as u64);
    }
    Ok(bytes)
}
