//! What the mount may answer from memory under the leases of its session: attributes, extents, and the names of
//! directories.
//!
//! Pure. The leader tells the mount of every change that another session makes to an inode that is kept here, and waits
//! until the mount has forgotten it ([`LeaseView::recall`]). Changes of this mount arrive as outcomes.
//!
//! Invariants:
//! - What is kept is the newest state of its inode, except for changes of this mount that are not answered yet. Answers and
//!   recalls carry log indices; an answer that shows a state before a known change is not kept.
//! - What was kept under one lease is removed under the next, because other sessions may have changed everything in between.

use std::collections::HashMap;

use quick_cache::unsync::Cache;
use quorumfs_leases::changes::RecentChanges;
use quorumfs_proto::lease::{OtherNames, RecalledInode};
use quorumfs_proto::query::{DirectoryPage, EntryDetail, ExtentsPage};
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Query, Reply};

use super::known_names::{KnownNames, NameState};

/// Most inodes with kept attributes, about 16 MiB.
const ATTRIBUTES_MAX: usize = 64 << 10;
/// Most files with kept extents.
const EXTENTS_MAX: usize = 16 << 10;
/// Most extents kept of one file: as many as an open asks for.
const EXTENTS_OF_FILE_MAX: u32 = 64;
/// Most bytes of names of all directories; beyond it all directories are removed.
const NAMES_BYTES_MAX: usize = 32 << 20;
/// Most directories; beyond it all are removed.
const DIRECTORIES_MAX: usize = 16 << 10;
/// Most changes whose indices are remembered: answers are seldom overtaken by as many.
const CHANGES_MAX: usize = 16 << 10;

/// The number of a lease of this session.
pub type LeaseNumber = u64;

/// What is kept under one lease; see the module documentation.
pub struct LeaseView {
    lease: LeaseNumber,
    attributes: Cache<InodeNumber, Attributes>,
    extents: Cache<InodeNumber, ExtentsPage>,
    directories: HashMap<InodeNumber, KnownNames>,
    names_bytes: usize,
    /// Changes of all sessions.
    changes: RecentChanges,
    /// Changes of other sessions alone.
    recalls: RecentChanges,
    clears: u64,
}

impl Default for LeaseView {
    fn default() -> LeaseView {
        LeaseView {
            lease: 0,
            attributes: Cache::new(ATTRIBUTES_MAX),
            extents: Cache::new(EXTENTS_MAX),
            directories: HashMap::new(),
            names_bytes: 0,
            changes: RecentChanges::new(CHANGES_MAX, 0),
            recalls: RecentChanges::new(CHANGES_MAX, 0),
            clears: 0,
        }
    }
}

impl LeaseView {
    /// Removes everything.
    pub fn clear(&mut self) {
        self.clears += 1;
        self.attributes = Cache::new(ATTRIBUTES_MAX);
        self.extents = Cache::new(EXTENTS_MAX);
        self.forget_directories();
    }

    /// Removes everything unless it is of `lease`. Returns false if `lease` is over.
    fn switch_to(&mut self, lease: LeaseNumber) -> bool {
        if self.lease < lease {
            self.lease = lease;
            self.clear();
        }
        self.lease == lease
    }

    fn forget_directories(&mut self) {
        self.directories = HashMap::new();
        self.names_bytes = 0;
    }

    /// Changes the names of a directory that is kept, or is to be if `is_new`.
    fn with_names(&mut self, directory: InodeNumber, is_new: bool, change: impl FnOnce(&mut KnownNames)) {
        if is_new && self.directories.len() >= DIRECTORIES_MAX {
            self.forget_directories();
        }
        if is_new {
            self.directories.entry(directory).or_default();
        }
        let Some(names) = self.directories.get_mut(&directory) else {
            return;
        };
        let before = names.bytes();
        change(names);
        self.names_bytes = self.names_bytes + names.bytes() - before;
        if self.names_bytes > NAMES_BYTES_MAX {
            self.forget_directories();
        }
    }

    /// Answers `query`, if that is possible under `lease`.
    pub fn answer(&mut self, lease: LeaseNumber, query: &Query) -> Option<Result<Reply, FsError>> {
        if !self.switch_to(lease) {
            return None;
        }
        match query {
            Query::Attributes { inode } => Some(Ok(Reply::Attributes(self.attributes.get(inode)?.clone()))),
            Query::Lookup { parent, name } => match self.directories.get_mut(parent)?.get(name) {
                NameState::Present(inode, _) => {
                    Some(Ok(Reply::Attributes(self.attributes.get(&inode)?.clone())))
                }
                NameState::Absent => Some(Err(FsError::NotFound)),
                NameState::Unknown => None,
            },
            Query::ReadDirectory {
                inode,
                after,
                bytes_max,
                detail,
            } => self
                .page(*inode, *after, *bytes_max as usize, *detail)
                .map(|page| Ok(Reply::Entries(page))),
            Query::Extents {
                inode,
                from: 0,
                extents_max: ..=EXTENTS_OF_FILE_MAX,
                ..
            } => {
                let attributes = self.attributes.get(inode)?;
                let known = self.extents.get(inode)?;
                (known.attributes.content_version == attributes.content_version).then(|| {
                    Ok(Reply::Extents(ExtentsPage {
                        attributes: attributes.clone(),
                        ..known.clone()
                    }))
                })
            }
            // Programs ask for the same few attributes of every file, which has none.
            Query::GetXattr { inode, .. } => {
                let has_none = self.attributes.get(inode)?.xattr_count == 0;
                has_none.then_some(Err(FsError::NoAttribute))
            }
            Query::ListXattrs { inode } => {
                let has_none = self.attributes.get(inode)?.xattr_count == 0;
                has_none.then(|| Ok(Reply::XattrNames(Vec::new())))
            }
            _ => None,
        }
    }

    /// Returns how often everything was removed.
    pub fn clears(&self) -> u64 {
        self.clears
    }

    /// Returns the attributes of `inode`, if they are certain under `lease`.
    pub fn attributes(&mut self, lease: LeaseNumber, inode: InodeNumber) -> Option<Attributes> {
        if self.switch_to(lease) {
            self.attributes.get(&inode).cloned()
        } else {
            None
        }
    }

    /// Returns what is certain of `name` under `lease`.
    pub fn name(&mut self, lease: LeaseNumber, directory: InodeNumber, name: &Name) -> NameState {
        let names = if self.switch_to(lease) {
            self.directories.get_mut(&directory)
        } else {
            None
        };
        names.map_or(NameState::Unknown, |names| names.get(name))
    }

    /// Sets the attributes of an inode that nobody else can change now.
    pub fn set_attributes(&mut self, attributes: &Attributes) {
        self.attributes.insert(attributes.inode, attributes.clone());
    }

    /// Sets a name in a directory that nobody else can change now.
    pub fn set_name(&mut self, directory: InodeNumber, name: &Name, state: NameState) {
        self.with_names(directory, false, |names| names.set(name, state));
    }

    /// Adds an inode that nobody else knows, and that has no content.
    pub fn add_new(&mut self, attributes: &Attributes) {
        self.set_attributes(attributes);
        match attributes.kind {
            FileKind::Directory => self.with_names(attributes.inode, true, |names| {
                *names = KnownNames::of_empty_directory();
            }),
            FileKind::File => self.extents.insert(
                attributes.inode,
                ExtentsPage {
                    attributes: attributes.clone(),
                    extents: Vec::new(),
                    known_to: u64::MAX,
                },
            ),
            _ => {}
        }
    }

    fn page(
        &mut self,
        directory: InodeNumber,
        after: u64,
        bytes_max: usize,
        detail: EntryDetail,
    ) -> Option<DirectoryPage> {
        let attributes = &mut self.attributes;
        let names = self.directories.get_mut(&directory)?;
        names.page(after, bytes_max, detail, |inode| attributes.get(&inode).cloned())
    }

    /// Keeps the answer to `query` under `lease`; it shows the state at the index `as_of`.
    pub fn keep(&mut self, lease: LeaseNumber, as_of: u64, query: &Query, answer: &Result<Reply, FsError>) {
        if !self.switch_to(lease) {
            return;
        }
        match (query, answer) {
            (Query::Lookup { parent, name }, Ok(Reply::Attributes(found))) => {
                self.keep_attributes(as_of, found);
                self.keep_name(*parent, as_of, name, NameState::Present(found.inode, found.kind));
            }
            (Query::Lookup { parent, name }, Err(FsError::NotFound)) => {
                self.keep_name(*parent, as_of, name, NameState::Absent);
            }
            (Query::Extents { inode, from, .. }, Ok(Reply::Extents(page))) => {
                self.keep_attributes(as_of, &page.attributes);
                let is_whole = *from == 0 && page.known_to >= page.attributes.size;
                if is_whole
                    && page.extents.len() <= EXTENTS_OF_FILE_MAX as usize
                    && self.changes.is_current(*inode, as_of)
                {
                    self.extents.insert(*inode, page.clone());
                }
            }
            (Query::ReadDirectory { inode, after, .. }, Ok(Reply::Entries(page))) => {
                let attributes = page.entries.iter().filter_map(|entry| entry.attributes.as_ref());
                attributes.for_each(|attributes| self.keep_attributes(as_of, attributes));
                if self.changes.is_current(*inode, as_of) {
                    self.with_names(*inode, true, |names| names.add_page(*after, page));
                }
            }
            (_, Ok(Reply::Attributes(attributes))) => self.keep_attributes(as_of, attributes),
            _ => {}
        }
    }

    fn keep_attributes(&mut self, as_of: u64, attributes: &Attributes) {
        if self.changes.is_current(attributes.inode, as_of) {
            self.attributes.insert(attributes.inode, attributes.clone());
        }
    }

    fn keep_name(&mut self, directory: InodeNumber, as_of: u64, name: &Name, state: NameState) {
        if self.changes.is_current(directory, as_of) {
            self.with_names(directory, true, |names| names.set(name, state));
        }
    }

    /// Records the attributes after a change of this mount at `index`. Without a `lease` they are only forgotten.
    pub fn changed(&mut self, lease: Option<LeaseNumber>, index: u64, touched: &[Attributes]) {
        let is_kept = lease.is_some_and(|lease| self.switch_to(lease));
        for attributes in touched {
            let inode = attributes.inode;
            self.changes.record(inode, index);
            if !self.changes.is_current(inode, index) {
                // A later change is known already.
                continue;
            }
            if is_kept {
                self.attributes.insert(inode, attributes.clone())
            } else {
                drop(self.attributes.remove(&inode))
            }
        }
    }

    /// Records a name that a change of this mount at `index` has set. Without a `lease` it is only forgotten.
    pub fn renamed(
        &mut self,
        lease: Option<LeaseNumber>,
        index: u64,
        directory: InodeNumber,
        name: &Name,
        state: NameState,
    ) {
        let is_kept =
            lease.is_some_and(|lease| self.switch_to(lease)) && self.recalls.is_current(directory, index);
        let state = if is_kept { state } else { NameState::Unknown };
        self.with_names(directory, false, |names| names.set(name, state));
    }

    /// Records that this mount has just created `directory`, under `lease`: it has no names.
    pub fn add_empty_directory(&mut self, lease: LeaseNumber, index: u64, directory: InodeNumber) {
        if self.switch_to(lease) && self.changes.is_current(directory, index) {
            self.with_names(directory, true, |names| *names = KnownNames::of_empty_directory());
        }
    }

    /// Returns the inode that `name` is known to refer to.
    pub fn inode_of(&self, directory: InodeNumber, name: &Name) -> Option<InodeNumber> {
        match self.directories.get(&directory)?.peek(name) {
            NameState::Present(inode, _) => Some(inode),
            NameState::Absent | NameState::Unknown => None,
        }
    }

    /// Forgets the attributes of an inode, and keeps the names in it.
    pub fn forget_attributes(&mut self, inode: InodeNumber) {
        self.attributes.remove(&inode);
    }

    /// Forgets everything about an inode.
    pub fn forget(&mut self, inode: InodeNumber) {
        self.attributes.remove(&inode);
        self.extents.remove(&inode);
        if let Some(names) = self.directories.remove(&inode) {
            self.names_bytes -= names.bytes();
        }
    }

    /// Forgets a snapshot, or the lists of snapshots, whose lease on `leased` has ended at `index`.
    pub fn forget_past(&mut self, index: u64, leased: InodeNumber) {
        self.changes.record(leased, index);
        self.attributes.retain(|inode, _| inode.leased_as() != leased);
        self.extents.retain(|inode, _| inode.leased_as() != leased);
        let directories = self
            .directories
            .extract_if(|inode, _| inode.leased_as() == leased);
        self.names_bytes -= directories.map(|(_, names)| names.bytes()).sum::<usize>();
    }

    /// Forgets what another session has changed at `index`. Returns the directories that were forgotten as a whole, because nothing of
    /// them was used since the last change: the leader need not tell of further ones.
    pub fn recall(&mut self, index: u64, inodes: &[RecalledInode]) -> Vec<InodeNumber> {
        let mut released = Vec::new();
        for recalled in inodes {
            let inode = recalled.inode;
            if inode.is_past() {
                self.forget_past(index, inode);
                continue;
            }
            self.changes.record(inode, index);
            self.recalls.record(inode, index);
            let is_kept = recalled.other_names == OtherNames::Kept
                && self.directories.get_mut(&inode).is_some_and(KnownNames::take_use);
            if is_kept {
                self.attributes.remove(&inode);
                self.with_names(inode, false, |names| {
                    let changed = recalled.names.iter();
                    changed.for_each(|name| names.set(name, NameState::Unknown));
                });
            } else {
                self.forget(inode);
                if recalled.other_names == OtherNames::Kept {
                    released.push(inode);
                }
            }
        }
        released
    }

    /// Whether `attributes` are the newest state of their inode, or newer than what is kept, under `lease`: then the kernel
    /// may keep them, and is told when they change.
    pub fn covers(&mut self, lease: LeaseNumber, attributes: &Attributes) -> bool {
        let is_current = |kept: &Attributes| kept.ctime <= attributes.ctime;
        self.lease == lease && self.attributes.peek(&attributes.inode).is_some_and(is_current)
    }

    /// Whether it is certain under `lease` that `name` refers to `inode`.
    pub fn covers_name(
        &self,
        lease: LeaseNumber,
        directory: InodeNumber,
        name: &Name,
        (inode, kind): (InodeNumber, FileKind),
    ) -> bool {
        let names = self.directories.get(&directory);
        let state = names.map(|names| names.peek(name));
        self.lease == lease && state == Some(NameState::Present(inode, kind))
    }
}

#[cfg(test)]
mod tests;
