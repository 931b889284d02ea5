//! A backup and a target in memory, each described by a line of words.
//!
//! A word is `DIRECTORY/`, `FILE=DATA`, `LINK@TARGET` or `SOCKET!`. It may end with `:MODE`, and then with
//! `#NUMBER`, which makes it a name of that inode. The root always exists, and `/` describes it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::rc::Rc;

use quorumfs_api::transfer::{Details, SavedSettings, Version};
use quorumfs_local::tree::split;
use quorumfs_proto::FileKind;

use crate::digest::Digest;
use crate::local::{child, shown};
use crate::manifest::Record;
use crate::omissions::{Omissions, rest_of};
use crate::restore::views::{Found, Listing, Live, Report, Saved, Status, Tree};

#[derive(Clone)]
pub(super) struct Inode {
    status: Status,
    details: Details,
    digest: Option<Digest>,
}

impl Inode {
    /// Returns the path and the inode that `word` describes. The inode has `number` unless it names one.
    fn parse(word: &str, number: u64) -> (Vec<u8>, Inode) {
        let (word, named) = word.split_once('#').unwrap_or((word, ""));
        let (word, mode) = word.split_once(':').unwrap_or((word, "755"));
        let (path, kind, content) = if let Some((path, data)) = word.split_once('=') {
            (path, FileKind::File, data)
        } else if let Some((path, target)) = word.split_once('@') {
            (path, FileKind::Symlink, target)
        } else if let Some(path) = word.strip_suffix('!') {
            (path, FileKind::Socket, "")
        } else {
            (word.strip_suffix('/').unwrap(), FileKind::Directory, "")
        };
        let mut details = Details {
            mode: u32::from_str_radix(mode, 8).unwrap(),
            owner: (nix::unistd::geteuid().as_raw(), 0),
            ..Details::default()
        };
        if kind == FileKind::Symlink {
            details.target = content.into();
        }
        let mut digest = [0; 32];
        digest[..content.len()].copy_from_slice(content.as_bytes());
        let status = Status {
            kind,
            inode: named.parse().unwrap_or(number),
            links: 1,
            bytes: content.len() as u64,
            stored_bytes: content.len() as u64,
            mtime: details.mtime,
        };
        let digest = (kind == FileKind::File).then_some(digest);
        (
            path.into(),
            Inode {
                status,
                details,
                digest,
            },
        )
    }
}

impl Found for Inode {
    fn status(&self) -> Status {
        self.status
    }

    fn inode_status(&self) -> io::Result<Status> {
        Ok(self.status)
    }

    fn details(&self) -> io::Result<Details> {
        Ok(self.details.clone())
    }

    fn digest(&self, _: &dyn Report) -> Option<Digest> {
        self.digest.filter(|_| self.details.mode != 0)
    }
}

/// A directory of a disk that ignores case. An entry with the mode 0 cannot be read.
#[derive(Clone)]
pub(super) struct Memory {
    inodes: Rc<BTreeMap<Vec<u8>, Inode>>,
    path: Vec<u8>,
}

impl Memory {
    pub(super) fn parse(line: &str) -> Memory {
        let words = std::iter::once("/").chain(line.split_whitespace());
        let mut inodes: BTreeMap<_, _> = words
            .zip(100..)
            .map(|(word, number)| Inode::parse(word, number))
            .collect();
        let numbers: Vec<u64> = inodes.values().map(|inode| inode.status.inode).collect();
        for Inode { status, .. } in inodes.values_mut() {
            status.links = numbers.iter().filter(|number| **number == status.inode).count() as u64;
        }
        Memory {
            inodes: Rc::new(inodes),
            path: Vec::new(),
        }
    }

    fn find(&self, path: &[u8]) -> Option<(&Vec<u8>, &Inode)> {
        let whole = if path.is_empty() {
            self.path.clone()
        } else {
            child(&self.path, path)
        };
        self.inodes
            .iter()
            .find(|(path, _)| path.eq_ignore_ascii_case(&whole))
    }
}

impl Tree for Memory {
    type Found = Inode;

    fn subdirectory(&self, path: &[u8]) -> io::Result<Memory> {
        let (path, inode) = self.find(path).ok_or(ErrorKind::NotFound)?;
        if !inode.status.is_directory() {
            return Err(ErrorKind::NotADirectory.into());
        }
        Ok(Memory {
            path: path.clone(),
            ..self.clone()
        })
    }

    fn look_up(&self, path: &[u8]) -> io::Result<Option<Inode>> {
        Ok(self.find(path).map(|(_, inode)| inode.clone()))
    }

    fn list(&self) -> io::Result<Vec<Vec<u8>>> {
        if self.inodes[&self.path].details.mode == 0 {
            return Err(ErrorKind::PermissionDenied.into());
        }
        let paths = self
            .inodes
            .keys()
            .filter(|path| !path.is_empty())
            .map(|path| split(path));
        Ok(paths
            .filter(|(parent, _)| *parent == self.path)
            .map(|(_, name)| name.to_vec())
            .collect())
    }

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.list()?.is_empty())
    }

    fn details(&self) -> io::Result<Details> {
        self.inodes[&self.path].details()
    }
}

pub(super) struct Backup {
    top: Vec<u8>,
    /// A record's offset is its index.
    records: Vec<Record>,
    listings: BTreeMap<Vec<u8>, Listing>,
    pub(super) files: Memory,
    pub(super) omissions: Omissions,
    pub(super) settings: SavedSettings,
}

impl Backup {
    pub(super) fn new(files: Memory, top: &[u8]) -> Backup {
        let mut records = Vec::new();
        let mut listings = BTreeMap::<Vec<u8>, Listing>::new();
        for (path, inode) in files.inodes.iter() {
            let offset = records.len() as u64;
            records.push(record_of(path, inode));
            if rest_of(path, top).is_none() {
                continue;
            }
            if inode.status.is_directory() {
                listings.entry(path.clone()).or_default().own = Some(offset);
            } else {
                listings
                    .entry(split(path).0.to_vec())
                    .or_default()
                    .entries
                    .push(offset);
            }
        }
        Backup {
            top: top.to_vec(),
            records,
            listings,
            files,
            omissions: Omissions::default(),
            settings: SavedSettings::default(),
        }
    }

    fn at(&self, path: &[u8]) -> Option<&Record> {
        self.records.iter().find(|record| record.path == path)
    }
}

fn record_of(path: &[u8], inode: &Inode) -> Record {
    Record {
        path: path.to_vec(),
        version: Version {
            inode: inode.status.inode,
            kind: inode.status.kind,
            size: inode.status.bytes,
            is_linked: inode.status.links > 1,
            content_version: 0,
            fingerprint: [1; 8],
        },
        details: inode.details.clone(),
        digest: inode.digest,
        is_stored: true,
    }
}

impl Saved for Backup {
    type Tree = Memory;

    fn top(&self) -> &[u8] {
        &self.top
    }

    fn listings(&self) -> &BTreeMap<Vec<u8>, Listing> {
        &self.listings
    }

    fn record(&self, offset: u64) -> anyhow::Result<Record> {
        Ok(self.records[offset as usize].clone())
    }

    fn contains(&self, path: &[u8]) -> bool {
        rest_of(path, &self.top).is_some() && self.at(path).is_some()
    }

    fn directory(&self, path: &[u8]) -> Option<Details> {
        let record = self
            .at(path)
            .filter(|record| record.version.kind == FileKind::Directory)?;
        Some(record.details.clone())
    }

    fn shared_digest(&self, record: &Record) -> Option<Digest> {
        let equal = self
            .records
            .iter()
            .filter(|other| other.digest == record.digest)
            .count();
        record.digest.filter(|_| equal > 1)
    }

    fn read_digest(&self, _: &[u8]) -> io::Result<Digest> {
        panic!("every record of a file has a digest")
    }

    fn files(&self) -> &Memory {
        &self.files
    }

    fn omissions(&self) -> &Omissions {
        &self.omissions
    }

    fn settings(&self) -> Option<&SavedSettings> {
        Some(&self.settings)
    }
}

/// A local directory, or a cluster that the backup mirrors entirely.
pub(super) struct Destination {
    pub(super) root: Memory,
    pub(super) to: Vec<u8>,
    pub(super) top_bytes: usize,
    pub(super) is_local: bool,
    pub(super) excluded: Vec<Vec<u8>>,
    pub(super) public_buckets: Vec<Vec<u8>>,
}

impl Live for Destination {
    type Found = Inode;
    type Tree = Memory;

    fn root(&self) -> &Memory {
        &self.root
    }

    fn to(&self) -> &[u8] {
        &self.to
    }

    fn top_bytes(&self) -> usize {
        self.top_bytes
    }

    fn in_backup<'p>(&self, path: &'p [u8]) -> Option<&'p [u8]> {
        (!self.is_local).then_some(path)
    }

    fn shown(&self, path: &[u8]) -> String {
        shown(path)
    }

    fn is_excluded(&self, path: &[u8]) -> bool {
        self.excluded.iter().any(|excluded| excluded == path)
    }

    fn public_buckets(&self) -> &[Vec<u8>] {
        &self.public_buckets
    }

    fn shares_data(&self) -> bool {
        !self.is_local
    }

    fn frees_replaced_files(&self) -> bool {
        self.is_local
    }

    fn has_details(&self, found: &Inode, details: &Details) -> io::Result<bool> {
        Ok(found.details == *details)
    }

    fn open_up(&self, _: &[u8], _: &Inode) -> io::Result<()> {
        panic!("a dry run changes nothing")
    }
}

#[derive(Clone, Default)]
pub(super) struct Warnings(pub(super) Rc<RefCell<Vec<String>>>);

impl Report for Warnings {
    fn add(&self, _: u64) {}

    fn warn(&self, text: &str) {
        self.0.borrow_mut().push(text.to_string());
    }
}
