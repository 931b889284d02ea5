//! Runs the operations of one mutation atomically.
//!
//! Each inode is loaded once, modified in memory, and written once by `finish`, which also reports it in the outcome. Changes to
//! chunk reference counts are summed first, so a chunk whose extents are only split or moved never drops to zero in between. All
//! other rows are written immediately, and the writer's undo log rolls them back if the mutation is rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use quorumfs_proto::call::Mutation;
use quorumfs_proto::chunk::{ChunkBody, NewChunk};
use quorumfs_proto::command::{Operation, Target};
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::{
    Attributes, ChunkId, FileKind, FsError, InodeNumber, Name, OperationResult, Outcome, SessionId, Timestamp,
};

use super::super::command::{Effects, InlineChunk, TooFragmented};
use super::super::fault::{Failure, StorageFault};
use super::super::limits::{COMMAND_FREED_EXTENTS_MAX, level};
use super::super::quotas::Counted;
use super::super::scope_index::Confinement;
use super::super::tables::{
    ChunkRecord, Chunks, DefaultDurability, ExtentRecord, InodeRecord, Inodes, ReservedBytes,
};
use super::loaded::{Loaded, LoadedState};
use super::writer::RowWriter;

/// Maximum number of directories that one command walks on the way to the root. A path of PATH_MAX bytes has far fewer components.
const COMMAND_ANCESTORS_MAX: u64 = if cfg!(test) { 40 } else { 16_384 };

/// The arguments of [`Operation::Deferred`], which apply to the next operation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deferred {
    pub(super) at: Timestamp,
    pub(super) inode: InodeNumber,
    pub(super) other: Option<InodeNumber>,
}

/// A mutation in progress.
pub(super) struct Transaction<'w> {
    pub(super) writer: &'w mut RowWriter,
    /// `None` for the cluster's own maintenance.
    pub(super) session: Option<SessionId>,
    /// `None` unless the session was opened with a mount token.
    pub(super) confinement: Option<Confinement>,
    pub(super) now: Timestamp,
    pub(super) inodes: BTreeMap<InodeNumber, Loaded>,
    /// The names written so far, by directory.
    pub(super) names: BTreeMap<InodeNumber, Vec<Name>>,
    /// For each chunk, the change of the number of extents that refer to it.
    references: BTreeMap<ChunkId, i64>,
    /// The change in the number of bytes reserved by fallocate.
    reserved_change: i64,
    /// The lowest inode whose deleted data this transaction frees. A pending purge may be waiting for that data.
    pub(super) oldest_reclaimed: Option<InodeNumber>,
    pub(super) fresh: BTreeMap<ChunkId, &'w NewChunk>,
    results: Vec<OperationResult>,
    /// Set if the previous operation marked the next one as deferred.
    pub(super) deferred: Option<Deferred>,
    /// Whether applications have already seen the effect of an operation, so that inode quotas and reserved names must not reject it.
    pub(super) has_deferred: bool,
    /// Whether the command's growth was granted with write leases or is a restore's temporary excess, so that quotas do not reject it.
    pub(super) is_within_allowance: bool,
    /// The directory of the multipart upload that the command completes, and the size of its parts.
    pub(super) completed_upload: Option<(InodeNumber, u64)>,
    /// The current tenure of the session, once it has been read. Each deferred removal is compared with it.
    pub(super) tenure: Option<Tenure>,
    /// How many more extents this command may free beyond those it overwrites.
    pub(super) extents_left: u32,
    /// How many more extents this command may overwrite.
    pub(super) replaced_left: usize,
    /// How many more directories this command may walk on the way to the root.
    pub(super) ancestors_left: u64,
}

impl<'w> Transaction<'w> {
    /// Runs the mutation. If it is rejected, the caller must roll back the writer.
    pub(super) fn run(
        writer: &'w mut RowWriter,
        index: u64,
        now: Timestamp,
        mutation: &'w Mutation,
        low_water: u64,
        confinement: Option<Confinement>,
    ) -> Result<(Outcome, Effects), Failure> {
        let session = mutation.request.session;
        let command = &mutation.command;
        command.validate(session)?;
        let mut transaction = Transaction::new(writer, now, COMMAND_FREED_EXTENTS_MAX);
        transaction.session = Some(session);
        transaction.confinement = confinement;
        transaction.require_permitted(command)?;
        transaction.is_within_allowance =
            transaction.writer.summary.feature_level >= level::WRITE_LEASES && command.is_within_allowance();
        let recalled = cfg!(debug_assertions).then(|| transaction.recalled_for(command));
        if transaction.bounded_work() {
            let extents = command
                .operations
                .iter()
                .map(|operation| operation.extents().len());
            // Extend the budget, so that overlaps among the command's own extents never exhaust it.
            transaction.replaced_left = COMMAND_FREED_EXTENTS_MAX as usize + 2 * extents.sum::<usize>();
            transaction.ancestors_left = COMMAND_ANCESTORS_MAX;
        }
        for chunk in &command.chunks {
            transaction.register_chunk(chunk, low_water)?;
        }
        for operation in &command.operations {
            // Some nodes may not support the operation yet.
            if operation.signature().level > transaction.writer.summary.feature_level {
                return Err(FsError::NotSupported.into());
            }
            if let Operation::RecordWriteLeases { inodes, new_kinds } = operation {
                transaction.record_write_leases(inodes, new_kinds)?;
                continue;
            }
            let result = match transaction.deferred.take() {
                Some(deferred) => transaction.operate_deferred(operation, deferred)?,
                None => transaction.operate(operation)?,
            };
            transaction.restrict_privileges(operation)?;
            transaction.keep_customized_directory(operation)?;
            transaction.results.push(result);
        }
        if let Some(recalled) = recalled {
            transaction.assert_recalled(command, &recalled);
        }
        transaction.finish(index)
    }

    /// Creates a transaction without a session, as maintenance steps use it. [`Transaction::run`] adds the session of a mutation.
    pub(super) fn new(writer: &'w mut RowWriter, now: Timestamp, extents_left: u32) -> Transaction<'w> {
        Transaction {
            writer,
            session: None,
            confinement: None,
            now,
            inodes: BTreeMap::new(),
            names: BTreeMap::new(),
            references: BTreeMap::new(),
            reserved_change: 0,
            oldest_reclaimed: None,
            fresh: BTreeMap::new(),
            results: Vec::new(),
            deferred: None,
            has_deferred: false,
            is_within_allowance: false,
            completed_upload: None,
            tenure: None,
            extents_left,
            replaced_left: usize::MAX,
            ancestors_left: u64::MAX,
        }
    }

    /// Whether the work of every command is bounded.
    pub(super) fn bounded_work(&self) -> bool {
        self.writer.summary.feature_level >= level::BOUNDED_WORK
    }

    /// Ends a mutation that would replace too many extents: see [`super::super::command::ApplyResult::TooFragmented`].
    pub(super) fn too_fragmented(&mut self, place: TooFragmented) -> Failure {
        self.writer.too_fragmented = Some(place);
        // This error only unwinds the mutation, and never reaches a client.
        FsError::TooBig.into()
    }

    /// Writes the rows that are still in memory. Returns the outcome and the effects.
    pub(super) fn finish(mut self, index: u64) -> Result<(Outcome, Effects), Failure> {
        self.count_changes()?;
        self.count_unnamed()?;
        let mut touched = Vec::with_capacity(self.inodes.len());
        let mut effects = Effects {
            changed_by: self.session,
            ..Effects::default()
        };
        for (inode, loaded) in std::mem::take(&mut self.inodes) {
            effects
                .changed
                .extend(loaded.change(self.names.remove(&inode).unwrap_or_default()));
            match loaded.state {
                LoadedState::AsStored => {}
                LoadedState::Changed => {
                    let is_excluded = self.writer.current_mark(&loaded.record).is_some();
                    if self.session.is_some() && loaded.record.attributes.links > 0 && !is_excluded {
                        self.writer.note_change();
                    }
                    if self.session.is_some() && loaded.has_new_content() && !loaded.is_new() {
                        self.writer.drop_dormant_locks(inode)?;
                    }
                    self.writer.put::<Inodes>(&inode, &loaded.record);
                }
                LoadedState::Gone => {
                    self.writer.remove::<Inodes>(&inode);
                    self.writer.end_exclusion(inode);
                    continue;
                }
            }
            touched.push(loaded.record.reply());
        }
        if let Some(confinement) = &self.confinement {
            touched.iter_mut().for_each(|used| confinement.hide_parent(used));
        }
        if self.reserved_change != 0 {
            let before = self.writer.summary.reserved_bytes;
            let bytes = before.saturating_add_signed(self.reserved_change);
            self.writer.summary.reserved_bytes = bytes;
            self.writer.put::<ReservedBytes>(&(), &bytes);
        }
        for saved in std::mem::take(&mut self.writer.saving.extents) {
            self.add_reference(&saved);
        }
        for (chunk, change) in std::mem::take(&mut self.references) {
            // Skip chunks whose reference count is unchanged, for example because an extent only moved to the history.
            let is_fresh = self.fresh.contains_key(&chunk);
            if change != 0 || is_fresh {
                self.count(chunk, change, &mut effects)?;
            }
            let is_partial = !is_fresh && effects.dead.last() != Some(&chunk);
            self.writer.summary.partial_releases += u64::from(is_partial);
            if is_partial
                && change < 0
                && let Some(file) = self.oldest_reclaimed
            {
                self.writer.note_reclaimed_chunk(file, chunk)?;
            }
        }
        let outcome = Outcome {
            results: self.results,
            touched,
            index,
        };
        Ok((outcome, effects))
    }

    /// Finishes a maintenance step whose work returned `done`. No filesystem rule can reject such a step, so a rejection is
    /// reported as inconsistent metadata, with `name` describing the step.
    pub(super) fn finish_step(
        self,
        done: Result<(), Failure>,
        index: u64,
        name: impl Display,
    ) -> Result<Effects, StorageFault> {
        // These changes need no recall: sessions cannot see a directory's quota assignment, and cannot query a freed inode.
        let is_unseen = |loaded: &Loaded| {
            let attributes = &loaded.record.attributes;
            loaded.state == LoadedState::Gone
                || (attributes.kind == FileKind::Directory && attributes.links > 0)
        };
        let unseen = self.inodes.iter().filter(|(_, loaded)| is_unseen(loaded));
        let unseen = BTreeSet::from_iter(unseen.map(|(inode, _)| *inode));
        match Failure::split(done.and_then(|()| self.finish(index)))? {
            Ok((_, mut effects)) => {
                effects.changed.retain(|change| !unseen.contains(&change.inode));
                Ok(effects)
            }
            Err(error) => Err(StorageFault::inconsistent(format!("{name}: {error}"))),
        }
    }

    pub(super) fn operate(&mut self, operation: &Operation) -> Result<OperationResult, Failure> {
        if let Some(decided) = quorumfs_rules::apply(self, operation) {
            return decided;
        }
        match operation {
            Operation::CreateUnlinked { inode } => self.create_unlinked(inode),
            Operation::Write {
                inode,
                extents,
                mtime,
                privileges,
            } => self.write(*inode, extents, *mtime, *privileges),
            Operation::Append {
                inode,
                extents,
                privileges,
            } => self.append(*inode, extents, *privileges),
            Operation::SetXattr {
                inode,
                name,
                value,
                mode,
            } => self.set_xattr(*inode, name, value, *mode),
            Operation::RemoveXattr { inode, name } => self.remove_xattr(*inode, name),
            Operation::SetObject { inode, change } => self.set_object(*inode, change),
            Operation::ReleaseUnlinked { inodes } => self.release_unlinked(inodes),
            Operation::Locks { inode, action } => self.change_locks(*inode, action),
            Operation::ReclaimLocks { from, inodes } => self.reclaim_locks(*from, inodes),
            Operation::Deferred { at, inode, other } => self.begin_deferred(*at, *inode, *other),
            Operation::DeferredWriteV1 {
                inode,
                content_version,
            } => self.require_content_version(*inode, *content_version),
            Operation::DeferredPermissions {
                at,
                inode,
                mode,
                uid,
                gid,
            } => self.begin_deferred_permissions(*at, *inode, (*mode, *uid, *gid)),
            Operation::DeferredRemoval {
                at,
                inode,
                other,
                tenure,
                seen,
            } => {
                if self.is_late(*tenure)? {
                    seen.iter().try_for_each(|seen| self.require_unchanged(seen))?;
                }
                self.begin_deferred(*at, *inode, *other)
            }
            Operation::DeferredWrite {
                inode,
                tenure,
                content_version,
                is_named,
            } => self.require_unwritten(*inode, *tenure, *content_version, *is_named),
            Operation::SetWriteBack {
                eviction_s,
                defers_appends,
            } => {
                self.writer.set_write_back(*eviction_s, *defers_appends)?;
                Ok(OperationResult::Done)
            }
            Operation::ReserveInodes { count } => self.reserve_inodes(*count),
            Operation::Allocate {
                inode,
                range,
                clears,
                extends,
                privileges,
            } => self.allocate(*inode, *range, *clears, *extends, *privileges),
            Operation::CopyRange {
                from,
                range,
                to,
                to_offset,
                privileges,
            } => self.copy_range((*from, *range), (*to, *to_offset), *privileges),
            Operation::Accessed { files } => self.note_accesses(files),
            Operation::SetQuota { directory, limits } => self.set_quota(*directory, *limits),
            Operation::Remove { parent, name } => self.remove_tree(*parent, name),
            Operation::CreateDetached { parent, inode } => self.create_detached(*parent, inode),
            Operation::Require(condition) => self.require(condition),
            Operation::LockPath { path, action } => self.change_path_locks(path, action),
            Operation::Snapshot(action) => {
                self.writer.require_allowed_for_mount(action)?;
                self.writer.change_snapshots(self.now, action)
            }
            Operation::AdministerSnapshots(action) => self.writer.change_snapshots(self.now, action),
            Operation::SortNames(directory) => self.writer.sort_names(*directory),
            Operation::SetDurability(durability) => {
                self.writer.put::<DefaultDurability>(&(), durability);
                Ok(OperationResult::Done)
            }
            _ => Err(StorageFault::inconsistent("an operation has no rule").into()),
        }
    }

    /// Returns the session of the mutation. Only a client's operations call this.
    pub(super) fn session(&self) -> Result<SessionId, StorageFault> {
        self.session
            .ok_or_else(|| StorageFault::inconsistent("an operation without a session"))
    }

    /// Returns the inode number of a target.
    pub(super) fn resolve(&self, target: Target) -> Result<InodeNumber, FsError> {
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
    pub(super) fn inode(&mut self, inode: InodeNumber) -> Result<&InodeRecord, Failure> {
        self.load(inode).map(|loaded| &loaded.record)
    }

    /// Returns the inode for modification, without updating its ctime.
    pub(super) fn inode_mut(&mut self, inode: InodeNumber) -> Result<&mut InodeRecord, Failure> {
        let loaded = self.load(inode)?;
        loaded.state = LoadedState::Changed;
        Ok(&mut loaded.record)
    }

    /// Updates the inode's ctime, and returns its attributes for modification.
    pub(super) fn change(&mut self, inode: InodeNumber) -> Result<&mut Attributes, Failure> {
        let now = self.now;
        let loaded = self.load(inode)?;
        loaded.state = LoadedState::Changed;
        let attributes = &mut loaded.record.attributes;
        quorumfs_rules::attributes::stamp(attributes, now, loaded.ctime_before);
        Ok(attributes)
    }

    /// Returns the inode in its current state, without counting it as touched.
    pub(super) fn peek(&self, inode: InodeNumber) -> Result<Option<InodeRecord>, StorageFault> {
        match self.inodes.get(&inode) {
            Some(loaded) if loaded.state == LoadedState::Gone => Ok(None),
            Some(loaded) => Ok(Some(loaded.record.clone())),
            None => self.writer.get::<Inodes>(&inode),
        }
    }

    /// Takes `count` inode numbers that were never used; returns the first.
    pub(super) fn take_numbers(&mut self, count: u32) -> Result<InodeNumber, StorageFault> {
        let summary = &mut self.writer.summary;
        let first = InodeNumber(summary.next_inode);
        if InodeNumber(first.0 + u64::from(count) - 1).is_past() {
            return Err(StorageFault::inconsistent("inode numbers are used up"));
        }
        summary.next_inode += u64::from(count);
        Ok(first)
    }

    /// Adds an inode with an unused number.
    pub(super) fn add_record(&mut self, attributes: Attributes) {
        let inode = attributes.inode;
        self.writer.summary.inode_count += 1;
        let loaded = Loaded {
            record: InodeRecord::new(attributes),
            state: LoadedState::Changed,
            ctime_before: Timestamp::default(),
            version_before: 0,
            bytes_before: 0,
            counted_before: None,
        };
        self.inodes.insert(inode, loaded);
    }

    /// Removes the inode. The caller must already have removed all other rows that belong to it.
    pub(super) fn drop_inode(&mut self, inode: InodeNumber) -> Result<(), Failure> {
        self.load(inode)?.state = LoadedState::Gone;
        self.writer.summary.inode_count -= 1;
        Ok(())
    }

    /// Counts an extent that is added.
    pub(super) fn add_reference(&mut self, extent: &ExtentRecord) {
        self.change_references(extent, 1);
    }

    /// Counts an extent that is removed.
    pub(super) fn drop_reference(&mut self, extent: &ExtentRecord) {
        self.change_references(extent, -1);
    }

    fn change_references(&mut self, extent: &ExtentRecord, change: i64) {
        if extent.is_reserved() {
            self.reserved_change += change * i64::from(extent.length);
        } else {
            *self.references.entry(extent.chunk).or_insert(0) += change;
        }
    }

    pub(super) fn load(&mut self, inode: InodeNumber) -> Result<&mut Loaded, Failure> {
        if inode.is_past() && self.writer.summary.feature_level >= level::SNAPSHOTS {
            return Err(FsError::ReadOnly.into());
        }
        let loaded = match self.inodes.entry(inode) {
            std::collections::btree_map::Entry::Occupied(entry) => entry.into_mut(),
            std::collections::btree_map::Entry::Vacant(entry) => {
                let record = self.writer.load_inode(self.confinement.as_ref(), inode)?;
                entry.insert(Loaded {
                    ctime_before: record.attributes.ctime,
                    version_before: record.attributes.content_version,
                    bytes_before: record.attributes.allocated_bytes,
                    counted_before: Counted::of(&record),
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
    pub(super) fn register_chunk(&mut self, chunk: &'w NewChunk, low_water: u64) -> Result<(), Failure> {
        if chunk.id.counter < low_water {
            return Err(FsError::ChunkDead.into());
        }
        // A chunk ID may be introduced only once, so it always identifies the same data.
        let known = self.writer.layers.contains::<Chunks>(&chunk.id)?;
        if known || self.fresh.insert(chunk.id, chunk).is_some() {
            return Err(FsError::InvalidArgument.into());
        }
        Ok(())
    }

    /// Applies the change of a chunk's number of references.
    fn count(&mut self, id: ChunkId, change: i64, effects: &mut Effects) -> Result<(), Failure> {
        let fresh = self.fresh.get(&id).copied();
        let mut record = match (self.writer.get::<Chunks>(&id)?, fresh) {
            (Some(record), _) => record,
            (None, Some(chunk)) => ChunkRecord {
                references: 0,
                length: chunk.length,
                sha256: chunk.sha256,
            },
            (None, None) => {
                return Err(StorageFault::inconsistent(format!("chunk {id} has extents but no row")).into());
            }
        };
        let references = i64::from(record.references) + change;
        record.references = u32::try_from(references).map_err(|_| {
            StorageFault::inconsistent(format!("chunk {id} would have {references} references"))
        })?;
        let change_of_named = &mut self.writer.summary.named_change;
        if record.references == 0 {
            if fresh.is_none() {
                change_of_named.chunks -= 1;
                change_of_named.bytes -= i64::from(record.length);
                self.writer.remove::<Chunks>(&id);
            }
            effects.dead.push(id);
            return Ok(());
        }
        if fresh.is_some() {
            change_of_named.chunks += 1;
            change_of_named.bytes += i64::from(record.length);
        }
        if change != 0 {
            self.writer.put::<Chunks>(&id, &record);
        }
        match fresh.map(|chunk| &chunk.body) {
            Some(ChunkBody::Inline(payload)) => effects.inline.push(InlineChunk {
                id,
                sha256: record.sha256,
                payload: payload.clone(),
            }),
            Some(ChunkBody::Stored) => effects.named.push(id),
            None => {}
        }
        Ok(())
    }
}
