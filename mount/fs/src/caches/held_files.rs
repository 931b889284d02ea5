//! Files whose names the cluster does not know yet.
//!
//! A file that a program creates gets an inode that was made before, without a name, and a place here. Its name and its
//! attributes are committed later, in one command.
//!
//! Pure. Invariants: a name refers to at most one file here; an inode is either unnamed, held, or unknown here.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use quorumfs_proto::command::{AttributeChanges, IfExists, NewInode, NewKind, SetTime, Target};
use quorumfs_proto::{Answer, Attributes, FileKind, FsError, InodeNumber, Name, Operation, Query, Timestamp};
use quorumfs_proto::{SessionId, query::ExtentsPage};

use super::attribute_changes::{MODE_BITS, change, is_plain};

/// Most names that are held back; beyond it files are created by the cluster. Programs that keep more new files open than
/// this are rare.
const HELD_MAX: usize = 1024;
/// Inodes without a name that are made at once.
pub const UNNAMED_PER_COMMAND: usize = 256;
/// When fewer are left, more are made: time for some thirty round trips at the highest rate.
const UNNAMED_MIN: usize = 256;
/// Most operations that a name takes.
pub const OPERATIONS_PER_NAME: usize = 4;
/// Most files that are remembered as lost.
const LOST_MAX: usize = 4096;

/// A file whose name is held back.
#[derive(Debug)]
struct HeldFile {
    parent: InodeNumber,
    name: Name,
    /// As it was created.
    new: NewInode,
    attributes: Attributes,
    /// Whether the attributes were changed since.
    is_changed: bool,
    since: Instant,
    /// Counts the creations.
    number: u64,
    /// Held while the name is being committed.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// What the held names change of a directory.
#[derive(Clone, Copy, Debug)]
struct HeldEntries {
    count: u64,
    changed: Timestamp,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub struct HeldFiles {
    files: HashMap<InodeNumber, HeldFile>,
    names: HashMap<(InodeNumber, Name), InodeNumber>,
    /// In the order of their creation.
    order: BTreeMap<u64, InodeNumber>,
    directories: HashMap<InodeNumber, HeldEntries>,
    created: u64,
    /// Inodes of `session` without a name or a use.
    unnamed: VecDeque<InodeNumber>,
    session: Option<SessionId>,
    is_filling: bool,
    /// Files whose names were refused: their handles must fail.
    lost: VecDeque<InodeNumber>,
}

impl HeldFiles {
    /// Whether any name is held back.
    pub fn holds_names(&self) -> bool {
        !self.files.is_empty()
    }

    /// Whether no name is held back, and none was lost.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.lost.is_empty()
    }

    /// Whether more unnamed inodes are needed for `session`; true once, until [`HeldFiles::fill`].
    pub fn begin_filling(&mut self, session: SessionId) -> bool {
        if self.session != Some(session) {
            self.session = Some(session);
            self.unnamed.clear();
        }
        let is_needed = self.unnamed.len() < UNNAMED_MIN && !self.is_filling;
        self.is_filling |= is_needed;
        is_needed
    }

    /// Adds the unnamed inodes that `session` has made.
    pub fn fill(&mut self, session: SessionId, made: impl Iterator<Item = InodeNumber>) {
        self.is_filling = false;
        if self.session == Some(session) {
            self.unnamed.extend(made);
        }
    }

    /// Returns those of `inodes`, which have no name in the cluster, that are not used here. While inodes are being made it
    /// is not known which these are.
    pub fn not_used(&self, inodes: &[InodeNumber]) -> Vec<InodeNumber> {
        if self.is_filling {
            return Vec::new();
        }
        let is_used = |inode: &InodeNumber| self.files.contains_key(inode) || self.unnamed.contains(inode);
        inodes.iter().filter(|inode| !is_used(inode)).copied().collect()
    }

    /// Takes an unnamed inode for another use.
    pub fn take_unnamed(&mut self) -> Option<InodeNumber> {
        self.unnamed.pop_front()
    }

    /// Gives back an inode that was not used.
    pub fn return_unnamed(&mut self, inode: InodeNumber) {
        self.unnamed.push_front(inode);
    }

    /// Creates a file in `directory`, where `name` does not exist.
    pub fn create(
        &mut self,
        directory: &Attributes,
        name: &Name,
        new: &NewInode,
        now: Timestamp,
    ) -> Option<Attributes> {
        let key = (directory.inode, name.clone());
        if new.kind != NewKind::File
            || new.mode & !MODE_BITS != 0
            || self.files.len() >= HELD_MAX
            || self.names.contains_key(&key)
        {
            return None;
        }
        let inode = self.unnamed.pop_front()?;
        let attributes = new.attributes(inode, Some(directory), now);
        self.created += 1;
        self.order.insert(self.created, inode);
        self.names.insert(key, inode);
        let entries = self.directories.entry(directory.inode).or_insert(HeldEntries {
            count: 0,
            changed: now,
        });
        entries.count += 1;
        entries.changed = now;
        let file = HeldFile {
            parent: directory.inode,
            name: name.clone(),
            new: new.clone(),
            attributes: attributes.clone(),
            is_changed: false,
            since: Instant::now(),
            number: self.created,
            turn: Arc::default(),
        };
        self.files.insert(inode, file);
        Some(attributes)
    }

    /// Changes the attributes of a file as the cluster would; `None` if it is not held, if its name is being committed, or
    /// if its size changes.
    pub fn change(
        &mut self,
        inode: InodeNumber,
        changes: &AttributeChanges,
        now: impl FnOnce() -> Timestamp,
    ) -> Option<Attributes> {
        let file = self.files.get_mut(&inode).filter(|_| is_plain(changes))?;
        let _turn = file.turn.try_lock().ok()?;
        change(&mut file.attributes, changes, now());
        file.is_changed = true;
        Some(file.attributes.clone())
    }

    /// Answers a query about a held file. A directory with held names must not be listed before they are committed.
    pub fn answer(&self, query: &Query) -> Option<Result<Answer, FsError>> {
        if self.files.is_empty() {
            return None;
        }
        match query {
            Query::Lookup { parent, name } => {
                let inode = self.names.get(&(*parent, name.clone()))?;
                Some(Ok(Answer::Attributes(self.files.get(inode)?.attributes.clone())))
            }
            Query::Attributes { inode } => {
                Some(Ok(Answer::Attributes(self.files.get(inode)?.attributes.clone())))
            }
            Query::Extents { inode, .. } => Some(Ok(Answer::Extents(ExtentsPage {
                attributes: self.files.get(inode)?.attributes.clone(),
                extents: Vec::new(),
                known_to: u64::MAX,
            }))),
            Query::GetXattr { inode, .. } => self.files.get(inode).map(|_| Err(FsError::NoAttribute)),
            Query::ListXattrs { inode } => self.files.get(inode).map(|_| Ok(Answer::XattrNames(Vec::new()))),
            Query::ReadDirectory { .. }
            | Query::ReadLink { .. }
            | Query::Resolve { .. }
            | Query::Locks { .. }
            | Query::Quotas { .. }
            | Query::PathLocks { .. }
            | Query::Past(_)
            | Query::Space => None,
        }
    }

    /// Returns the files that must have their names before the cluster can answer `query`.
    pub fn needed_for(&self, query: &Query) -> Vec<InodeNumber> {
        match query {
            Query::ReadDirectory { inode, .. } if self.directories.contains_key(inode) => {
                self.in_directory(*inode)
            }
            Query::Resolve { .. } => self.all(),
            _ => Vec::new(),
        }
    }

    /// Adds the effect of the held names to the attributes of directories in an answer, and takes the unnamed inodes out of
    /// the number of those in use.
    pub fn complete(&self, answer: &mut Answer) {
        let complete = |attributes: &mut Attributes| {
            if attributes.kind == FileKind::Directory
                && let Some(entries) = self.directories.get(&attributes.inode)
            {
                attributes.size += entries.count;
                attributes.mtime = attributes.mtime.max(entries.changed);
                attributes.ctime = attributes.ctime.max(entries.changed);
            }
        };
        match answer {
            Answer::Attributes(attributes) => complete(attributes),
            Answer::Entries(page) if !self.directories.is_empty() => page
                .entries
                .iter_mut()
                .filter_map(|entry| entry.attributes.as_mut())
                .for_each(complete),
            Answer::Space(space) => {
                space.inodes = space.inodes.saturating_sub(self.unnamed.len() as u64);
            }
            _ => {}
        }
    }

    /// Returns all files, the oldest first.
    pub fn all(&self) -> Vec<InodeNumber> {
        self.order.values().copied().collect()
    }

    /// Returns the files with a name in `directory`, the oldest first.
    pub fn in_directory(&self, directory: InodeNumber) -> Vec<InodeNumber> {
        let files = self.order.values();
        let is_inside =
            |inode: &&InodeNumber| self.files.get(inode).is_some_and(|file| file.parent == directory);
        files.filter(is_inside).copied().collect()
    }

    /// Returns the files that were created before `time`, the oldest first.
    pub fn created_before(&self, time: Instant) -> Vec<InodeNumber> {
        let files = self.order.values();
        let is_old = |inode: &&InodeNumber| self.files.get(inode).is_some_and(|file| file.since < time);
        files.take_while(is_old).copied().collect()
    }

    /// Returns the file of this name.
    pub fn named(&self, directory: InodeNumber, name: &Name) -> Option<InodeNumber> {
        self.names.get(&(directory, name.clone())).copied()
    }

    /// Whether the name of this file is held back.
    pub fn contains(&self, inode: InodeNumber) -> bool {
        self.files.contains_key(&inode)
    }

    /// Returns the lock under which the name is committed; `None` if it is not held back.
    pub fn turn(&self, inode: InodeNumber) -> Option<Arc<tokio::sync::Mutex<()>>> {
        self.files.get(&inode).map(|file| Arc::clone(&file.turn))
    }

    /// Returns the operations that give the file its name and its attributes, at most [`OPERATIONS_PER_NAME`]; `None` if it
    /// has them.
    pub fn naming(&self, inode: InodeNumber) -> Option<Vec<Operation>> {
        let file = self.files.get(&inode)?;
        let attributes = &file.attributes;
        let held_back = |at| Operation::HeldBack {
            at,
            inode,
            other: None,
        };
        let mut operations = vec![
            held_back(attributes.birth_time),
            Operation::Create {
                parent: Target::Inode(file.parent),
                name: file.name.clone(),
                inode: file.new.clone(),
                existing: IfExists::Refuse,
            },
        ];
        if file.is_changed {
            let changes = AttributeChanges {
                mode: Some(attributes.mode),
                uid: Some(attributes.uid),
                gid: Some(attributes.gid),
                atime: Some(SetTime::At(attributes.atime)),
                mtime: Some(SetTime::At(attributes.mtime)),
                ..AttributeChanges::default()
            };
            let inode = Target::Inode(inode);
            operations.extend([
                held_back(attributes.ctime),
                Operation::SetAttributes { inode, changes },
            ]);
        }
        Some(operations)
    }

    /// Returns the name that is held back.
    pub fn name_of(&self, inode: InodeNumber) -> Option<(InodeNumber, Name)> {
        self.files
            .get(&inode)
            .map(|file| (file.parent, file.name.clone()))
    }

    /// Notes that the file has its name.
    pub fn remove(&mut self, inode: InodeNumber) {
        let Some(file) = self.files.remove(&inode) else {
            return;
        };
        self.order.remove(&file.number);
        self.names.remove(&(file.parent, file.name));
        if let Some(entries) = self.directories.get_mut(&file.parent) {
            entries.count -= 1;
            if entries.count == 0 {
                self.directories.remove(&file.parent);
            }
        }
    }

    /// Notes that the file will never have its name.
    pub fn lose(&mut self, inode: InodeNumber) {
        self.remove(inode);
        if self.lost.len() >= LOST_MAX {
            self.lost.pop_front();
        }
        self.lost.push_back(inode);
    }

    /// Whether the file was lost.
    pub fn is_lost(&self, inode: InodeNumber) -> bool {
        self.lost.contains(&inode)
    }
}

#[cfg(test)]
mod tests;
