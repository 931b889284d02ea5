//! The first failed flush, or the first file found to be missing, remembered until the process ends.
//!
//! Invariant: after a failure no flush is retried and none is reported as successful. The kernel may have
//! dropped the pages that it could not write, and would report success the second time. The data of an
//! unlinked file is lost when this process ends, so a flush of such a file is not reported as successful
//! either.
//!
//! A store on its own disk also stops when its filesystem becomes read-only, but then only for writing.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::SetOnce;

use super::error::Stopped;
use super::segment::drop_cached;

/// Flushes files, and remembers the first failure. Also counts progress, by which a slow disk differs from a
/// hanging one.
#[derive(Debug)]
pub struct Fault {
    first: SetOnce<Stopped>,
    /// The file for [`Fault::detect_read_only`]; `None` if the store is useless without writes.
    marker: Option<PathBuf>,
    /// Keeps the marker's inode and path in the kernel's memory, so that opening it never wakes a sleeping
    /// disk.
    _pinned_marker: Option<File>,
    is_read_only: AtomicBool,
    steps: AtomicU64,
    /// Set by tests to make flushes fail.
    #[cfg(test)]
    pub fail_flushes: AtomicBool,
}

impl Fault {
    pub fn new(marker: Option<&Path>) -> Fault {
        Fault {
            marker: marker.map(Path::to_path_buf),
            _pinned_marker: marker.and_then(|marker| File::open(marker).ok()),
            is_read_only: AtomicBool::new(false),
            first: SetOnce::new(),
            steps: AtomicU64::new(0),
            #[cfg(test)]
            fail_flushes: AtomicBool::new(false),
        }
    }

    /// Returns an error if a flush has failed or a file was found to be missing.
    pub fn check(&self) -> Result<(), Stopped> {
        match self.first.get() {
            None => Ok(()),
            Some(stopped) => Err(stopped.clone()),
        }
    }

    /// Like [`Fault::check`], for operations that also work in a read-only store.
    pub fn check_readable(&self) -> Result<(), Stopped> {
        match self.check() {
            Err(_) if self.is_read_only() => Ok(()),
            result => result,
        }
    }

    pub fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::SeqCst)
    }

    /// Stops all writing if the filesystem has become read-only. Returns whether the store is read-only.
    /// Blocks, but writes nothing.
    pub fn detect_read_only(&self) -> bool {
        let Some(marker) = &self.marker else {
            return false;
        };
        // After an error, ext4 refuses writes although statvfs(3) and access(2) still report it as writable.
        if let Err(error) = File::options().write(true).open(marker)
            && error.kind() == io::ErrorKind::ReadOnlyFilesystem
        {
            self.is_read_only.store(true, Ordering::SeqCst);
            self.stop(Stopped::because("write to", marker, &error));
            // A filesystem also becomes read-only when its device is gone. The next read of the marker must
            // reveal that.
            if let Ok(file) = File::open(marker) {
                drop_cached(&file, 0, 0);
            }
        }
        self.is_read_only()
    }

    /// Records that the disk has completed a write.
    pub fn count_step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    pub fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }

    /// Waits for the first failure.
    #[quorumfs_macros::compiled_once]
    pub async fn failure(&self) -> Stopped {
        self.first.wait().await.clone()
    }

    /// Flushes `file`.
    pub fn flush(&self, file: &File, path: &Path) -> Result<(), Stopped> {
        self.check()?;
        self.remember("flush", path, self.sync_data(file))?;
        match file.metadata() {
            Ok(metadata) if metadata.nlink() == 0 => Err(self.files_gone(path)),
            _ => Ok(()),
        }
    }

    /// Flushes `file` with its modification time.
    pub fn flush_with_times(&self, file: &File, path: &Path) -> Result<(), Stopped> {
        self.check()?;
        self.remember("flush", path, file.sync_all())
    }

    /// Records that a file in use does not exist any more.
    pub fn files_gone(&self, path: &Path) -> Stopped {
        self.stop(Stopped {
            reason: format!("{} was removed while it was in use", path.display()).into(),
            files_gone: true,
        })
    }

    /// Flushes a directory whose entries have changed.
    pub fn flush_directory(&self, folder: &File, path: &Path) -> Result<(), Stopped> {
        self.check()?;
        self.remember("flush directory", path, folder.sync_all())
    }

    fn remember(&self, action: &str, path: &Path, result: io::Result<()>) -> Result<(), Stopped> {
        self.count_step();
        let Err(source) = result else {
            // Another thread's flush may have failed meanwhile; after that nothing is reported as successful.
            return self.check();
        };
        self.detect_read_only();
        Err(self.stop(Stopped::because(action, path, &source)))
    }

    /// Records `reason` if it is the first, and returns the first one.
    fn stop(&self, reason: Stopped) -> Stopped {
        // An earlier failure stays.
        let _ = self.first.set(reason.clone());
        self.first.get().cloned().unwrap_or(reason)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        #[cfg(test)]
        if self.fail_flushes.load(Ordering::Relaxed) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        file.sync_data()
    }
}
