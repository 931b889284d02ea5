//! The staging directory of a pull: the files that have been fetched but not installed, and a journal that
//! describes them.
//!
//! Files are named by their inode numbers in the cluster, so a later run finds them whichever snapshot it
//! pulls. They are installed by hard links, and so need no second copy. A file without a journal record, such
//! as a partial one, is compared with the cluster by blocks.
//!
//! Invariants: a later run trusts a record only if the filesystem was synced after it. A file that has
//! another name, for example in a published generation, is never opened for writing. On a filesystem that
//! hides link counts, as sshfs does, the journal tells which files have none.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_api::transfer::Version;
use quorumfs_local::file_errors::if_exists;
use quorumfs_local::tree::Directory;
use quorumfs_proto::FileKind;
use serde::{Deserialize, Serialize};

use super::local::{close, copy_sparse, create_private, create_private_dirs, remove, sync};
use super::manifest::Record;
use super::metadata::Abilities;
use super::records;

const JOURNAL: &str = "journal";
const DATA: &str = "data";
/// Files with neighboring inode numbers share a directory, up to this many.
const FILES_PER_DIRECTORY: u64 = 4096;
const SYNC_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Deserialize, Serialize)]
enum Event {
    /// The entry with this inode number is ready. The record has no path.
    Ready(u64, Box<Record>),
    /// The file with this inode number is about to change.
    Forget(u64),
    /// The events before this offset are durable, with their files.
    Synced(u64),
    /// Whether the file with this inode number has no other name.
    Unshared(u64, bool),
}

struct Journal {
    file: File,
    end: u64,
    /// The offsets of the events for inodes that are ready.
    ready: HashMap<u64, u64>,
    /// The files that have no other name, if the filesystem hides link counts.
    unshared: Option<HashSet<u64>>,
    synced_at: Instant,
    is_synced: bool,
}

impl Journal {
    fn append(&mut self, event: &Event) -> io::Result<u64> {
        let offset = self.end;
        let bytes = records::encode(event);
        self.file.write_all_at(&bytes, offset)?;
        self.end += bytes.len() as u64;
        Ok(offset)
    }
}

pub(super) struct Staging {
    pub(super) dir: PathBuf,
    pub(super) abilities: Abilities,
    journal: Mutex<Journal>,
}

impl Staging {
    /// Opens the directory, and removes the files of earlier runs that are not among the sorted `inodes`.
    pub(super) fn open(dir: &Path, inodes: &[u64]) -> io::Result<Staging> {
        let is_listed = |inode: u64| inodes.binary_search(&inode).is_ok();
        create_private_dirs(&dir.join(DATA))?;
        for group in dir.join(DATA).read_dir()? {
            for entry in group?.path().read_dir()? {
                let entry = entry?;
                let inode = entry.file_name().to_str().and_then(|name| name.parse().ok());
                if !inode.is_some_and(is_listed) {
                    remove(&entry.path())?;
                }
            }
        }
        let path = dir.join(JOURNAL);
        if !path.try_exists()? {
            create_private(&path)?;
        }
        let mut unshared = HashSet::new();
        let mut ready = HashMap::new();
        let mut synced = 0;
        let mut end = 0;
        for (offset, event) in records::read_all(&path)?.map_while(Result::ok) {
            end = offset + records::encode(&event).len() as u64;
            match event {
                Event::Ready(inode, _) => drop(ready.insert(inode, offset)),
                Event::Forget(inode) => drop(ready.remove(&inode)),
                Event::Synced(offset) => synced = offset.max(synced),
                Event::Unshared(inode, true) => drop(unshared.insert(inode)),
                Event::Unshared(inode, false) => drop(unshared.remove(&inode)),
            }
        }
        let probe = dir.join("probe");
        remove(&probe)?;
        let hides_links = fs::hard_link(&path, &probe).is_ok() && probe.metadata()?.nlink() == 1;
        remove(&probe)?;
        let file = File::options().read(true).write(true).open(&path)?;
        file.set_len(end)?;
        let outdated =
            Vec::from_iter(ready.extract_if(|inode, offset| *offset >= synced || !is_listed(*inode)));
        let mut journal = Journal {
            file,
            end,
            ready,
            unshared: hides_links.then_some(unshared),
            synced_at: Instant::now(),
            is_synced: true,
        };
        // Otherwise, the next sync would vouch for these records.
        for (inode, _) in outdated {
            journal.append(&Event::Forget(inode))?;
        }
        Ok(Staging {
            dir: dir.to_path_buf(),
            abilities: Abilities::probe(&Directory::open(dir)?),
            journal: Mutex::new(journal),
        })
    }

    /// Returns the place of the regular file `inode`.
    pub(super) fn place(&self, inode: u64) -> PathBuf {
        self.dir
            .join(format!("{DATA}/{}/{inode}", inode / FILES_PER_DIRECTORY))
    }

    /// Returns the record of what is ready for the inode of `version`, which may be an earlier version.
    pub(super) fn record(&self, version: &Version) -> io::Result<Option<Record>> {
        let journal = self.journal.lock();
        let Some(offset) = journal.ready.get(&version.inode) else {
            return Ok(None);
        };
        Ok(match records::read_at(&journal.file, *offset)? {
            Event::Ready(_, record) if record.version.kind == version.kind => Some(*record),
            _ => None,
        })
    }

    /// Whether exactly `version` is ready.
    pub(super) fn has(&self, version: &Version) -> io::Result<bool> {
        let has_data = || {
            self.place(version.inode)
                .metadata()
                .is_ok_and(|found| found.len() == version.size)
        };
        let is_recorded = self
            .record(version)?
            .is_some_and(|record| record.version == *version);
        Ok(is_recorded && (version.kind != FileKind::File || has_data()))
    }

    /// Whether this filesystem allows files of `size`. Linux rejects a seek beyond that limit.
    pub(super) fn allows(&self, size: u64) -> bool {
        let sought = self.journal.lock().file.seek(SeekFrom::Start(size));
        !sought.is_err_and(|error| error.kind() == ErrorKind::InvalidInput)
    }

    pub(super) fn set_ready(&self, inode: u64, mut record: Record) -> io::Result<()> {
        record.path.clear();
        let mut journal = self.journal.lock();
        let offset = journal.append(&Event::Ready(inode, Box::new(record)))?;
        journal.ready.insert(inode, offset);
        journal.is_synced = false;
        Ok(())
    }

    pub(super) fn forget(&self, inode: u64) -> io::Result<()> {
        let mut journal = self.journal.lock();
        if journal.ready.remove(&inode).is_some() {
            journal.append(&Event::Forget(inode))?;
            journal.file.sync_data()?;
        }
        Ok(())
    }

    /// Whether the file `inode`, whose status is `found`, may have another name.
    pub(super) fn is_shared(&self, inode: u64, found: &fs::Metadata) -> bool {
        let journal = self.journal.lock();
        found.nlink() > 1
            || journal
                .unshared
                .as_ref()
                .is_some_and(|known| !known.contains(&inode))
    }

    /// Notes that the file `inode` is new, or that it is about to get another name.
    pub(super) fn set_unshared(&self, inode: u64, is_unshared: bool) -> io::Result<()> {
        let mut journal = self.journal.lock();
        let is_news = match &mut journal.unshared {
            Some(known) if is_unshared => known.insert(inode),
            Some(known) => known.remove(&inode),
            None => false,
        };
        if is_news {
            journal.append(&Event::Unshared(inode, is_unshared))?;
            if !is_unshared {
                journal.file.sync_data()?;
            }
        }
        Ok(())
    }

    /// Replaces the file `inode` with the one that `create` makes.
    fn replace<T>(&self, inode: u64, create: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
        self.forget(inode)?;
        let place = self.place(inode);
        match create(&place) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                create_private_dirs(&place.with_file_name(""))?
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => fs::remove_file(&place)?,
            created => return created,
        }
        create(&place)
    }

    pub(super) fn create(&self, inode: u64) -> io::Result<File> {
        let file = self.replace(inode, create_private)?;
        self.set_unshared(inode, true).map(|()| file)
    }

    /// Makes the existing entry at `source`, which `record` describes, ready as `inode`.
    pub(super) fn adopt(&self, inode: u64, source: &Path, record: Record) -> io::Result<()> {
        let number = |path: &Path| path.symlink_metadata().map(|found| found.ino()).ok();
        if record.version.kind == FileKind::File && number(&self.place(inode)) != number(source) {
            self.set_unshared(inode, false)?;
            self.replace(inode, |place| fs::hard_link(source, place))
                .or_else(|_| self.copy(inode, source))?;
        }
        self.set_ready(inode, record)
    }

    /// Replaces the file `inode` with a copy of `source`, which may be that file. An interruption leaves no
    /// partial copy.
    pub(super) fn copy(&self, inode: u64, source: &Path) -> io::Result<()> {
        let place = self.place(inode);
        let copy = self.place(inode).with_extension("copy");
        create_private_dirs(&place.with_file_name(""))?;
        remove(&copy)?;
        close(copy_sparse(source, &copy)?)?;
        fs::rename(copy, place)?;
        self.set_unshared(inode, true)
    }

    /// Opens the file `inode` for writing, if it exists and has no other name.
    pub(super) fn open_unshared(&self, inode: u64) -> io::Result<Option<File>> {
        self.forget(inode)?;
        let place = self.place(inode);
        if if_exists(place.metadata())?.is_none_or(|found| self.is_shared(inode, &found)) {
            return Ok(None);
        }
        let file = match File::options().read(true).write(true).open(place) {
            // An interrupted run has given it its final mode.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(None),
            opened => opened?,
        };
        Ok((file.metadata()?.nlink() == 1).then_some(file))
    }

    /// Closes the journal. On NFS and FUSE, a directory cannot be removed while a file in it is open.
    pub(super) fn close(&self) -> io::Result<()> {
        let closed = File::open(&self.dir)?;
        close(std::mem::replace(&mut self.journal.lock().file, closed))
    }

    /// Syncs if the last sync is long ago.
    pub(super) fn sync_if_due(&self) -> io::Result<()> {
        let is_due = self.journal.lock().synced_at.elapsed() >= SYNC_INTERVAL;
        if is_due { self.sync() } else { Ok(()) }
    }

    /// Makes everything that is ready durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        let end = {
            let mut journal = self.journal.lock();
            journal.synced_at = Instant::now();
            if std::mem::replace(&mut journal.is_synced, true) {
                return Ok(());
            }
            journal.end
        };
        sync(&File::open(&self.dir)?)?;
        self.journal.lock().append(&Event::Synced(end)).map(drop)
    }
}
