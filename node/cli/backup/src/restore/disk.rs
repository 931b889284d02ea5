//! Answers a plan's questions about directories and entries from a disk or a mount.

use std::cell::OnceCell;
use std::fs::{self, File};
use std::io::{self, ErrorKind};

use quorumfs_api::transfer::Details;
use quorumfs_local::tree::{Directory, Entry, Place};

use super::views::{Found, Report, Status, Tree};
use crate::connection::Progress;
use crate::digest::{self, Digest};
use crate::local::open_own;
use crate::metadata;

/// An entry on a disk. It is opened only if its status is not enough.
pub(super) struct OnDisk {
    pub(super) place: Place,
    pub(super) metadata: fs::Metadata,
    entry: OnceCell<Entry>,
}

impl OnDisk {
    pub(super) fn entry(&self) -> io::Result<&Entry> {
        if let Some(entry) = self.entry.get() {
            return Ok(entry);
        }
        let entry = Entry::open(&self.place)?;
        Ok(self.entry.get_or_init(|| entry))
    }

    fn open_for_reading(&self) -> io::Result<File> {
        match File::open(self.entry()?.path()) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => open_own(&self.place),
            opened => opened,
        }
    }
}

impl Found for OnDisk {
    fn status(&self) -> Status {
        Status::of(&self.metadata)
    }

    fn inode_status(&self) -> io::Result<Status> {
        Ok(Status::of(&self.entry()?.file().metadata()?))
    }

    fn details(&self) -> io::Result<Details> {
        metadata::read(self.entry()?)
    }

    fn digest(&self, progress: &dyn Report) -> Option<Digest> {
        let digest = self.open_for_reading().and_then(|file| {
            digest::while_reading(&file, |_, block| {
                progress.add(block.len() as u64);
                Ok(())
            })
        });
        progress.add(0);
        digest.ok()
    }
}

impl Tree for Directory {
    type Found = OnDisk;

    fn subdirectory(&self, path: &[u8]) -> io::Result<Directory> {
        self.below(path)
    }

    fn look_up(&self, path: &[u8]) -> io::Result<Option<OnDisk>> {
        Ok(self.find(path)?.map(|(place, metadata)| OnDisk {
            place,
            metadata,
            entry: OnceCell::new(),
        }))
    }

    fn list(&self) -> io::Result<Vec<Vec<u8>>> {
        self.names()
    }

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.entry().path().read_dir()?.next().is_none())
    }

    fn details(&self) -> io::Result<Details> {
        metadata::read(self.entry())
    }
}

impl Report for Progress {
    fn add(&self, bytes: u64) {
        Progress::add(self, bytes);
    }

    fn warn(&self, text: &str) {
        Progress::warn(self, text);
    }
}
