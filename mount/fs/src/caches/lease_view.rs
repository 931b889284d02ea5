//! The attributes, extras, directory entries and absent locks that the mount caches under its leases. This
//! module does no I/O.
//!
//! When another session changes a cached inode, the leader waits until the mount has invalidated it
//! ([`LeaseView::recall`]). The mount's own changes are applied from their outcomes.
//!
//! Invariants:
//! - A cached entry is the newest state of its inode, apart from this mount's commands in flight. Replies and
//!   recalls carry log indices, and a reply that predates a known change is not cached. A listing loses only
//!   the names that have changed.
//! - The cache is cleared when a new lease begins, because other sessions may have changed anything in
//!   between.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use quick_cache::UnitWeighter;
use quick_cache::unsync::Cache;
use quorumfs_leases::changes::RecentChanges;
use quorumfs_proto::extras::{Extras, InodeExtras};
use quorumfs_proto::lease::{ChangedInode, OtherNames};
use quorumfs_proto::lock::FileLocks;
use quorumfs_proto::query::DirectoryPage;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Query, Reply};

use super::extras::ExtrasCache;
use super::known_names::{KnownNames, NameState};

/// Maximum number of inodes with cached attributes, about 16 MiB.
const ATTRIBUTES_MAX: usize = 64 << 10;
/// Maximum memory for the names of all directories. At the limit, all directories are evicted.
const NAMES_BYTES_MAX: usize = 32 << 20;
/// Maximum number of directories; beyond that, all are removed.
const DIRECTORIES_MAX: usize = 16 << 10;
/// Maximum number of changes whose log indices are remembered. A reply is rarely overtaken by more.
const CHANGES_MAX: usize = 16 << 10;
/// A directory does not yield for this long after a use. That covers an application which lists it every
/// second.
const IN_USE_FOR: Duration = Duration::from_secs(2);
/// A directory whose names change is released at most this long after its last use. Until then, each change
/// waits for this mount.
const KEPT_WHILE_CHANGING: Duration = Duration::from_millis(500);
/// Maximum number of files that are known to have no locks.
const UNLOCKED_MAX: usize = 4 << 10;

/// The number of a lease of this session.
pub type LeaseNumber = u64;

/// The metadata cached under one lease.
pub struct LeaseView {
    lease: LeaseNumber,
    attributes: Cache<InodeNumber, Attributes>,
    extras: ExtrasCache,
    /// [`InodeNumber::of_locks`] of the files without locks.
    unlocked: Cache<InodeNumber, ()>,
    directories: HashMap<InodeNumber, KnownNames>,
    names_bytes: usize,
    /// Changes made by any session.
    changes: RecentChanges,
    /// Only the changes made by other sessions.
    recalls: RecentChanges,
    clears: u64,
    /// The number of lookups that were not answered.
    misses: u64,
}

impl Default for LeaseView {
    fn default() -> LeaseView {
        LeaseView {
            lease: 0,
            attributes: super::by_inode(ATTRIBUTES_MAX, UnitWeighter),
            extras: ExtrasCache::default(),
            unlocked: Cache::new(UNLOCKED_MAX),
            directories: HashMap::new(),
            names_bytes: 0,
            changes: RecentChanges::new(CHANGES_MAX, 0),
            recalls: RecentChanges::new(CHANGES_MAX, 0),
            clears: 0,
            misses: 0,
        }
    }
}

impl LeaseView {
    pub fn clear(&mut self) {
        self.clears += 1;
        self.attributes = super::by_inode(ATTRIBUTES_MAX, UnitWeighter);
        self.extras = ExtrasCache::default();
        self.unlocked.clear();
        self.forget_directories();
    }

    /// Clears the cache if `lease` is new. Returns false if `lease` has been superseded.
    pub fn switch_to(&mut self, lease: LeaseNumber) -> bool {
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

    /// Changes the cached names of a directory. An uncached directory is added if `is_new`, and ignored
    /// otherwise.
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

    /// Returns the cached reply to `query`, if there is one under `lease`.
    pub fn answer(&mut self, lease: LeaseNumber, query: &Query) -> Option<Result<Reply, FsError>> {
        if !self.switch_to(lease) {
            return None;
        }
        let attributes = |inode: InodeNumber| self.attributes.get(&inode).cloned();
        match query {
            Query::Attributes { inode } => attributes(*inode).map(Reply::Attributes).map(Ok),
            Query::Lookup { parent, name } => match self.directories.get_mut(parent)?.get(name) {
                NameState::Present(inode, _) => attributes(inode).map(Reply::Attributes).map(Ok),
                NameState::Absent => Some(Err(FsError::NotFound)),
                NameState::Unknown => None,
            },
            Query::ReadDirectory {
                inode,
                after,
                bytes_max,
                detail,
            } => {
                let page = self.directories.get_mut(inode)?.page(
                    *after,
                    *bytes_max as usize,
                    *detail,
                    attributes,
                )?;
                Some(Ok(Reply::Entries(page)))
            }
            Query::GetXattr { inode, .. } | Query::ListXattrs { inode } | Query::ReadLink { inode } => {
                self.extras.get(self.attributes.get(inode)?)?.answer(query)
            }
            Query::Locks { inode } => self
                .unlocked
                .get(&inode.of_locks())
                .map(|()| Ok(Reply::Locks(FileLocks::default()))),
            _ => None,
        }
    }

    /// Returns how often the cache was cleared.
    pub fn clears(&self) -> u64 {
        self.clears
    }

    /// Returns the attributes of `inode`, if they are cached under `lease`.
    pub fn attributes(&mut self, lease: LeaseNumber, inode: InodeNumber) -> Option<Attributes> {
        if self.switch_to(lease) {
            self.attributes.get(&inode).cloned()
        } else {
            None
        }
    }

    /// Returns the extras of the inode with these cached `attributes`, if they are known.
    pub fn extras(&self, attributes: &Attributes) -> Option<Arc<Extras>> {
        self.extras.get(attributes)
    }

    /// Caches extras from the leader. They are used once attributes with their ctime are cached.
    pub fn keep_extras(&mut self, InodeExtras { inode, ctime, extras }: InodeExtras) {
        self.extras.offer(inode, ctime, extras);
    }

    /// Sets the predicted extras of the inode with these `attributes`.
    pub fn set_extras(&mut self, attributes: &Attributes, extras: Extras) {
        self.extras.set(attributes.inode, attributes.ctime, extras);
    }

    /// Forgets the extras of an inode, because this mount has changed them without a prediction.
    pub fn forget_extras(&mut self, inode: InodeNumber) {
        self.extras.forget(inode);
    }

    /// Returns cached attributes as a hint: their lease may have ended.
    pub fn peek_attributes(&self, inode: InodeNumber) -> Option<&Attributes> {
        self.attributes.peek(&inode)
    }

    /// Like [`LeaseView::peek_attributes`], for the names in a directory.
    pub fn peek_names(&self, directory: InodeNumber) -> Option<&KnownNames> {
        self.directories.get(&directory)
    }

    /// See [`KnownNames::note_miss`]. Misses count only in a directory that is leased.
    pub fn note_miss(&mut self, directory: InodeNumber) -> Option<u64> {
        self.misses += 1;
        self.directories.get_mut(&directory)?.note_miss(self.misses)
    }

    /// Returns the cached state of `name` under `lease`.
    pub fn name(&mut self, lease: LeaseNumber, directory: InodeNumber, name: &Name) -> NameState {
        let names = if self.switch_to(lease) {
            self.directories.get_mut(&directory)
        } else {
            None
        };
        names.map_or(NameState::Unknown, |names| names.get(name))
    }

    /// Sets the attributes after a change by this mount that has left the extras alone.
    pub fn set_attributes(&mut self, attributes: &Attributes) {
        self.extras
            .carry_over(self.attributes.peek(&attributes.inode), attributes);
        self.attributes.insert(attributes.inode, attributes.clone());
    }

    /// Sets a name to a state that is known to be current, for example because nobody else can change the
    /// directory now.
    pub fn set_name(&mut self, directory: InodeNumber, name: &Name, state: NameState) {
        self.with_names(directory, false, |names| names.set(name, state));
    }

    /// Adds an inode that nobody else knows, and that has no data or directory entries.
    pub fn add_new(&mut self, attributes: &Attributes) {
        self.set_attributes(attributes);
        if attributes.kind == FileKind::Directory {
            self.with_names(attributes.inode, true, |names| {
                *names = KnownNames::of_empty_directory()
            });
        }
    }

    /// Caches the reply to `query`, which shows the state at the log index `as_of`.
    pub fn keep(&mut self, lease: LeaseNumber, as_of: u64, query: &Query, answer: &Result<Reply, FsError>) {
        if !self.switch_to(lease) {
            return;
        }
        match (query, answer) {
            (Query::Lookup { parent, name }, Ok(Reply::Attributes(found))) => {
                self.keep_attributes(as_of, found);
                self.keep_name(*parent, as_of, name, NameState::Present(found.inode, found.kind));
                self.with_names(*parent, false, KnownNames::note_use);
            }
            (Query::Lookup { parent, name }, Err(FsError::NotFound)) => {
                self.keep_name(*parent, as_of, name, NameState::Absent);
            }
            (_, Ok(Reply::Extents(page))) => self.keep_attributes(as_of, &page.attributes),
            (Query::ReadDirectory { inode, after, .. }, Ok(Reply::Entries(page))) => {
                self.keep_page(as_of, *inode, *after, page)
            }
            (_, Ok(Reply::Attributes(attributes))) => self.keep_attributes(as_of, attributes),
            (Query::Locks { inode }, Ok(Reply::Locks(locks)))
                if *locks == FileLocks::default() && self.changes.is_current(inode.of_locks(), as_of) =>
            {
                self.unlocked.insert(inode.of_locks(), ())
            }
            _ => {}
        }
    }

    /// Caches a page of `directory` that the current lease covers.
    pub fn keep_page(&mut self, as_of: u64, directory: InodeNumber, after: u64, page: &DirectoryPage) {
        let attributes = page.entries.iter().filter_map(|entry| entry.attributes.as_ref());
        attributes.for_each(|attributes| self.keep_attributes(as_of, attributes));
        let is_current = self.changes.is_current(directory, as_of);
        self.with_names(directory, is_current, |names| {
            let changed = names.take_overtaking().and_then(|changed| changed.after(as_of));
            if is_current || changed.is_some() {
                names.add_page(after, page);
                changed
                    .iter()
                    .flatten()
                    .for_each(|name| names.set(name, NameState::Unknown));
            }
        });
    }

    /// Prepares for a query of the entries of `directory` that follow the cookie `after`. Returns whether the
    /// cache has them, apart from some names that have changed.
    pub fn begin_listing(&mut self, lease: LeaseNumber, directory: InodeNumber, after: u64) -> bool {
        let changed = self.changes.watch_names(directory);
        let mut is_cached = false;
        if self.switch_to(lease) {
            self.with_names(directory, true, |names| {
                names.begin_listing(changed);
                is_cached = names.is_changed_after(after);
            });
        }
        is_cached
    }

    /// Ends the listing of [`LeaseView::begin_listing`], even if it has failed.
    pub fn end_listing(&mut self, directory: InodeNumber) {
        self.with_names(directory, false, |names| {
            names.take_overtaking();
            names.note_use();
        });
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

    /// Caches the attributes after a change by this mount at `index`. Without a `lease`, they are invalidated
    /// instead.
    pub fn changed(&mut self, lease: Option<LeaseNumber>, index: u64, touched: &[Attributes]) {
        let is_kept = lease.is_some_and(|lease| self.switch_to(lease));
        for attributes in touched {
            let inode = attributes.inode;
            self.changes.record(inode, index);
            // A listing in flight may lack this change, whose names are not known here.
            self.with_names(inode, false, |names| drop(names.take_overtaking()));
            if !self.changes.is_current(inode, index) {
                // A later change is known already.
                continue;
            }
            if is_kept {
                self.set_attributes(attributes);
            } else {
                self.forget_attributes(inode);
            }
        }
    }

    /// Records that this mount has changed the locks with this `key` at `index`.
    pub fn locks_changed(&mut self, index: u64, key: InodeNumber) {
        self.changes.record(key, index);
        self.unlocked.remove(&key);
    }

    /// Caches a name that this mount changed at `index`. Without a `lease`, it is invalidated instead.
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
        self.set_name(directory, name, state);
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
        self.extras.forget(inode);
    }

    pub fn forget(&mut self, inode: InodeNumber) {
        self.forget_attributes(inode);
        self.unlocked.remove(&inode);
        if let Some(names) = self.directories.remove(&inode) {
            self.names_bytes -= names.bytes();
        }
    }

    /// Forgets a snapshot, or the lists of snapshots, whose lease on `leased` has ended at `index`.
    pub fn forget_past(&mut self, index: u64, leased: InodeNumber) {
        self.changes.record(leased, index);
        self.attributes.retain(|inode, _| inode.leased_as() != leased);
        let directories = self
            .directories
            .extract_if(|inode, _| inode.leased_as() == leased);
        self.names_bytes -= directories.map(|(_, names)| names.bytes()).sum::<usize>();
    }

    /// Invalidates the inodes that another session changed at `index`. Returns the directories that were
    /// evicted entirely, because they were not in use. The leader need not recall those
    /// again.
    ///
    /// A directory with `updated` attributes stays, and these replace its cached ones.
    pub fn recall(
        &mut self,
        index: u64,
        inodes: &[ChangedInode],
        updated: &[Attributes],
    ) -> Vec<InodeNumber> {
        let mut released = Vec::new();
        for recalled in inodes {
            let inode = recalled.inode;
            if inode.is_past() {
                self.forget_past(index, inode);
                continue;
            }
            self.changes.record(inode, index);
            self.recalls.record(inode, index);
            let update = updated.iter().find(|update| update.inode == inode);
            // A recall without names is mostly another session's request to yield, which it does not repeat.
            let kept_for = if recalled.names.is_empty() {
                IN_USE_FOR
            } else {
                KEPT_WHILE_CHANGING
            };
            let is_in_use = |names: &KnownNames| names.is_in_use(kept_for) || update.is_some();
            let is_kept = recalled.other_names == OtherNames::Kept
                && self.directories.get(&inode).is_some_and(is_in_use);
            if is_kept {
                // Only cached attributes prove that the recall is not older than the lease, so that later
                // changes are recalled too.
                match update.zip(self.attributes.peek(&inode)) {
                    Some((update, cached))
                        if cached.ctime < update.ctime && self.changes.is_current(inode, index) =>
                    {
                        self.attributes.insert(inode, update.clone())
                    }
                    _ => self.forget_attributes(inode),
                }
                self.with_names(inode, false, |names| names.recall(index, &recalled.names));
            } else {
                self.forget(inode);
                if recalled.other_names == OtherNames::Kept {
                    released.push(inode);
                }
            }
        }
        released
    }

    /// Whether `attributes` are at least as new as those cached under `lease`. The kernel may then cache them
    /// until they are recalled.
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
        inode: InodeNumber,
        kind: FileKind,
    ) -> bool {
        let names = self.directories.get(&directory);
        let state = names.map(|names| names.peek(name));
        self.lease == lease && state == Some(NameState::Present(inode, kind))
    }
}

#[cfg(test)]
mod tests;
