//! The state of one atomic mutation. Features are functions over a [`Transaction`], which only loads inodes
//! and counts references.
//!
//! Each inode is loaded once, modified in memory, and written once by `finish`, which also reports it in the
//! outcome. Changes to chunk reference counts are summed first, so a chunk whose extents are only split or
//! moved never drops to zero in between. All other rows are written immediately, and the writer's undo log
//! rolls them back if the mutation is rejected.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use quorumfs_proto::chunk::NewChunk;
use quorumfs_proto::command::Target;
use quorumfs_proto::lease::{ChangedInode, ContentChange, OtherNames};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{
    Attributes, ChunkId, FileKind, FsError, InodeNumber, Name, OperationResult, SessionId, Timestamp,
};

use super::writer::RowWriter;
use crate::command::TooFragmented;
use crate::fault::{Failure, StorageFault};
use crate::limits::level;
use crate::quotas::charges::{Charges, Counted, InodeCharge};
use crate::sessions::deferral::Deferral;
use crate::tables::{Chunks, ExtentRecord, InodeRecord, Inodes, PlaceChange};
use crate::tokens::scope_index::Confinement;
use crate::tokens::tables::DeadChunks;

/// A mutation in progress. Features share the inodes, the time and the budgets. State that belongs to one
/// feature is a type of that feature, with private fields.
pub(crate) struct Transaction<'w> {
    pub(crate) writer: &'w mut RowWriter,
    /// `None` for the cluster's own maintenance.
    pub(super) session: Option<SessionId>,
    /// `None` unless the session was opened with a mount token.
    pub(super) confinement: Option<Confinement>,
    pub(crate) now: Timestamp,
    pub(crate) inodes: BTreeMap<InodeNumber, Loaded>,
    /// The names written so far, by directory.
    pub(super) names: BTreeMap<InodeNumber, Vec<Name>>,
    /// The entries that were added and removed so far, in order.
    pub(crate) place_changes: Vec<PlaceChange>,
    /// The snapshot from which the command restores. A restore may bring back a hard link across a boundary.
    pub(super) restore_source: Option<SnapshotId>,
    /// For each chunk, the change of the number of extents that refer to it.
    pub(super) references: BTreeMap<ChunkId, i64>,
    /// The change in the number of bytes reserved by fallocate.
    pub(super) reserved_change: i64,
    /// The lowest inode whose deleted data this transaction frees. A pending purge may be waiting for that
    /// data.
    pub(super) oldest_reclaimed: Option<InodeNumber>,
    pub(super) fresh: BTreeMap<ChunkId, &'w NewChunk>,
    pub(super) results: Vec<OperationResult>,
    pub(crate) deferral: Deferral,
    pub(crate) charges: Charges,
    /// How many more extents this command may free beyond those it overwrites.
    pub(crate) extents_left: u32,
    /// How many more extents this command may overwrite.
    pub(crate) replaced_left: usize,
    /// How many more directories this command may walk on the way to the root.
    pub(super) ancestors_left: u64,
}

impl<'w> Transaction<'w> {
    /// Creates a transaction without a session, as maintenance steps use it.
    /// [`crate::apply::operations::run`] adds the session of a mutation.
    pub(crate) fn new(writer: &'w mut RowWriter, extents_left: u32) -> Transaction<'w> {
        Transaction {
            now: writer.now,
            writer,
            session: None,
            confinement: None,
            inodes: BTreeMap::new(),
            names: BTreeMap::new(),
            place_changes: Vec::new(),
            restore_source: None,
            references: BTreeMap::new(),
            reserved_change: 0,
            oldest_reclaimed: None,
            fresh: BTreeMap::new(),
            results: Vec::new(),
            deferral: Deferral::default(),
            charges: Charges::default(),
            extents_left,
            replaced_left: usize::MAX,
            ancestors_left: u64::MAX,
        }
    }

    /// Whether the work of every command is bounded.
    pub(crate) fn bounded_work(&self) -> bool {
        self.writer.summary.feature_level >= level::BOUNDED_WORK
    }

    /// Ends a mutation that would replace too many extents: see
    /// [`crate::command::ApplyResult::TooFragmented`].
    pub(crate) fn too_fragmented(&mut self, place: TooFragmented) -> Failure {
        self.writer.too_fragmented = Some(place);
        // This error only unwinds the mutation, and never reaches a client.
        FsError::TooBig.into()
    }

    /// Returns the session of the mutation. Only a client's operations call this.
    pub(crate) fn session(&self) -> Result<SessionId, StorageFault> {
        self.session
            .ok_or_else(|| StorageFault::inconsistent("an operation without a session"))
    }

    /// Like [`Transaction::session`], but `None` for the cluster's own maintenance.
    pub(crate) fn sender(&self) -> Option<SessionId> {
        self.session
    }

    pub(crate) fn confinement(&self) -> Option<Confinement> {
        self.confinement
    }

    pub(crate) fn restore_source(&self) -> Option<SnapshotId> {
        self.restore_source
    }

    pub(crate) fn has_new_chunks(&self) -> bool {
        !self.fresh.is_empty()
    }

    /// Records that the transaction frees deleted data of `inode`.
    pub(crate) fn note_reclaimed(&mut self, inode: InodeNumber) {
        self.oldest_reclaimed = Some(self.oldest_reclaimed.map_or(inode, |oldest| oldest.min(inode)));
    }

    /// Returns the inode number of a target.
    pub(crate) fn resolve(&self, target: Target) -> Result<InodeNumber, FsError> {
        match target {
            Target::Inode(inode) => Ok(inode),
            Target::Created(operation) => match self.results.get(usize::from(operation)) {
                Some(OperationResult::Entry { inode, .. }) => Ok(*inode),
                _ => Err(FsError::InvalidArgument),
            },
        }
    }

    /// Returns the inode for reading. It counts as touched, so the outcome includes its attributes.
    ///
    /// # Errors
    /// [`FsError::Stale`] if the inode does not exist.
    pub(crate) fn inode(&mut self, inode: InodeNumber) -> Result<&InodeRecord, Failure> {
        self.load(inode).map(|loaded| &loaded.record)
    }

    /// Returns the inode for modification, without updating its ctime.
    pub(crate) fn inode_mut(&mut self, inode: InodeNumber) -> Result<&mut InodeRecord, Failure> {
        let loaded = self.load(inode)?;
        loaded.state = LoadedState::Changed;
        Ok(&mut loaded.record)
    }

    /// Updates the inode's ctime, and returns its attributes for modification.
    pub(crate) fn change(&mut self, inode: InodeNumber) -> Result<&mut Attributes, Failure> {
        let now = self.now;
        let loaded = self.load(inode)?;
        loaded.state = LoadedState::Changed;
        let attributes = &mut loaded.record.attributes;
        quorumfs_proto::rules::attributes::stamp(attributes, now, loaded.ctime_before);
        Ok(attributes)
    }

    /// Returns the inode in its current state, without counting it as touched.
    pub(crate) fn peek(&self, inode: InodeNumber) -> Result<Option<InodeRecord>, StorageFault> {
        match self.inodes.get(&inode) {
            Some(loaded) if loaded.state == LoadedState::Gone => Ok(None),
            Some(loaded) => Ok(Some(loaded.record.clone())),
            None => self.writer.get::<Inodes>(&inode),
        }
    }

    /// Takes `count` inode numbers that were never used; returns the first.
    pub(crate) fn take_numbers(&mut self, count: u32) -> Result<InodeNumber, StorageFault> {
        let summary = &mut self.writer.view.summary;
        let first = InodeNumber(summary.next_inode);
        if InodeNumber(first.0 + u64::from(count) - 1).is_past() {
            return Err(StorageFault::inconsistent("inode numbers are used up"));
        }
        summary.next_inode += u64::from(count);
        Ok(first)
    }

    /// Adds an inode with an unused number.
    pub(crate) fn add_record(&mut self, attributes: Attributes) {
        let inode = attributes.inode;
        self.writer.view.summary.inode_count += 1;
        let loaded = Loaded {
            record: InodeRecord::new(attributes),
            state: LoadedState::Changed,
            ctime_before: Timestamp::default(),
            version_before: 0,
            charge: InodeCharge::default(),
        };
        self.inodes.insert(inode, loaded);
    }

    /// Removes the inode. The caller must already have removed all other rows that belong to it.
    pub(crate) fn drop_inode(&mut self, inode: InodeNumber) -> Result<(), Failure> {
        self.load(inode)?.state = LoadedState::Gone;
        self.writer.view.summary.inode_count -= 1;
        Ok(())
    }

    /// Counts an extent that is added.
    pub(crate) fn add_reference(&mut self, extent: &ExtentRecord) {
        self.change_references(extent, 1);
    }

    /// Counts an extent that is removed.
    pub(crate) fn drop_reference(&mut self, extent: &ExtentRecord) {
        self.change_references(extent, -1);
    }

    fn change_references(&mut self, extent: &ExtentRecord, change: i64) {
        if extent.is_reserved() {
            self.reserved_change += change * i64::from(extent.length);
        } else {
            *self.references.entry(extent.chunk).or_insert(0) += change;
        }
    }

    pub(crate) fn load(&mut self, inode: InodeNumber) -> Result<&mut Loaded, Failure> {
        if inode.is_past() && self.writer.summary.feature_level >= level::SNAPSHOTS {
            return Err(FsError::ReadOnly.into());
        }
        let loaded = match self.inodes.entry(inode) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let record = self.writer.load_inode(self.confinement.as_ref(), inode)?;
                entry.insert(Loaded {
                    ctime_before: record.attributes.ctime,
                    version_before: record.attributes.content_version,
                    charge: InodeCharge::of(&record),
                    record,
                    state: LoadedState::AsStored,
                })
            }
        };
        match loaded.state {
            LoadedState::Gone => Err(FsError::Stale.into()),
            _ => Ok(loaded),
        }
    }

    /// Registers a new chunk of the command.
    pub(crate) fn register_chunk(&mut self, chunk: &'w NewChunk, low_water: u64) -> Result<(), Failure> {
        let ChunkId { session, counter } = chunk.id;
        if counter < low_water
            || (self.confinement.is_some() && self.writer.contains::<DeadChunks>(&(session, counter))?)
        {
            return Err(FsError::ChunkDead.into());
        }
        // A chunk ID may be introduced only once, so it always identifies the same data.
        let known = self.writer.contains::<Chunks>(&chunk.id)?;
        if known || self.fresh.insert(chunk.id, chunk).is_some() {
            return Err(FsError::InvalidArgument.into());
        }
        Ok(())
    }
}

/// An inode that the mutation has loaded.
pub(crate) struct Loaded {
    pub(crate) record: InodeRecord,
    pub(super) state: LoadedState,
    /// Its ctime before the mutation.
    pub(crate) ctime_before: Timestamp,
    /// Its content version before the mutation.
    pub(crate) version_before: u64,
    pub(crate) charge: InodeCharge,
}

impl Loaded {
    /// Whether the mutation has created the inode. Content versions begin at 1.
    pub(crate) fn is_new(&self) -> bool {
        self.version_before == 0
    }

    pub(crate) fn kind(&self) -> FileKind {
        self.record.attributes.kind
    }

    pub(super) fn has_new_content(&self) -> bool {
        self.kind() == FileKind::File && self.record.attributes.content_version != self.version_before
    }

    /// Returns the inode's current quota usage.
    pub(crate) fn counted(&self) -> Option<Counted> {
        match self.state {
            LoadedState::Gone => None,
            LoadedState::AsStored | LoadedState::Changed => Counted::of(&self.record),
        }
    }

    /// Describes the inode's change for lease recalls. `names` are the directory entries that were written in
    /// it.
    pub(crate) fn change(&self, names: Vec<Name>) -> Option<ChangedInode> {
        let attributes = &self.record.attributes;
        (self.state != LoadedState::AsStored).then_some(ChangedInode {
            inode: attributes.inode,
            names,
            other_names: match (attributes.kind, attributes.links, self.state) {
                (FileKind::Directory, 1.., LoadedState::Changed) => OtherNames::Kept,
                _ => OtherNames::Gone,
            },
            content: if self.has_new_content() {
                ContentChange::Changed
            } else {
                ContentChange::Same
            },
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadedState {
    AsStored,
    Changed,
    Gone,
}
