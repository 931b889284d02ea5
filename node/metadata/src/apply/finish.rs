//! Ends a transaction: charges quotas, and writes the inodes and the reference counts of chunks that it has
//! kept in memory.

use std::collections::BTreeSet;
use std::fmt::Display;

use quorumfs_proto::chunk::ChunkBody;
use quorumfs_proto::{ChunkId, FileKind, Outcome, level};

use crate::apply::transaction::{Loaded, LoadedState, Transaction};
use crate::command::{Effects, InlineChunk};
use crate::fault::{Failure, StorageFault};
use crate::places::apply::track_places;
use crate::quotas::apply::accounting::count_changes;
use crate::quotas::apply::links::track_names;
use crate::quotas::apply::unnamed::count_unnamed;
use crate::tables::{ChunkRecord, Chunks, Inodes, ReservedBytes};
use crate::tokens::apply::scopes::note_removed_scopes;

impl Transaction<'_> {
    /// Writes the rows that are still in memory. On success, sets the effects of the entry and returns the
    /// outcome.
    pub(crate) fn finish(&mut self) -> Result<Outcome, Failure> {
        track_places(self)?;
        track_names(self)?;
        note_removed_scopes(self)?;
        count_changes(self)?;
        count_unnamed(self)?;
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
                    self.writer.note_freed(&loaded.record)?;
                    self.writer.end_exclusion(inode);
                    if self.writer.summary.feature_level < level::THEFT {
                        self.writer.end_publication(inode)?;
                    }
                    continue;
                }
            }
            touched.push(loaded.record.reply());
        }
        if let Some(confinement) = &self.confinement {
            touched
                .iter_mut()
                .for_each(|used| self.writer.summary.scopes.hide_parent(confinement, used));
        }
        if self.reserved_change != 0 {
            let before = self.writer.summary.reserved_bytes;
            let bytes = before.saturating_add_signed(self.reserved_change);
            self.writer.view.summary.reserved_bytes = bytes;
            self.writer.put::<ReservedBytes>(&(), &bytes);
        }
        for saved in std::mem::take(&mut self.writer.saved_extents) {
            self.add_reference(&saved);
        }
        for (chunk, change) in std::mem::take(&mut self.references) {
            // Skip chunks whose reference count is unchanged, for example because an extent only moved to the
            // history.
            let is_fresh = self.fresh.contains_key(&chunk);
            if change != 0 || is_fresh {
                self.count(chunk, change, &mut effects)?;
            }
            let is_partial = !is_fresh && effects.dead.last() != Some(&chunk);
            self.writer.view.summary.partial_releases += u64::from(is_partial);
            if is_partial
                && change < 0
                && let Some(file) = self.oldest_reclaimed
            {
                self.writer.note_reclaimed_chunk(file, chunk)?;
            }
        }
        self.writer.effects = effects;
        Ok(Outcome {
            results: std::mem::take(&mut self.results),
            touched,
            index: self.writer.index,
        })
    }

    /// Finishes a maintenance step whose work returned `done`. No filesystem rule can reject such a step, so
    /// a rejection is reported as inconsistent metadata, with `name` describing the step.
    pub(crate) fn finish_step(
        mut self,
        done: Result<(), Failure>,
        name: impl Display,
    ) -> Result<(), StorageFault> {
        // These changes need no recall: sessions cannot see a directory's quota assignment, and cannot query
        // a freed inode.
        let is_unseen = |loaded: &Loaded| {
            let attributes = &loaded.record.attributes;
            loaded.state == LoadedState::Gone
                || (attributes.kind == FileKind::Directory && attributes.links > 0)
        };
        let unseen = self.inodes.iter().filter(|(_, loaded)| is_unseen(loaded));
        let unseen = BTreeSet::from_iter(unseen.map(|(inode, _)| *inode));
        Failure::split(done.and_then(|()| self.finish()))?
            .map_err(|error| StorageFault::inconsistent(format!("{name}: {error}")))?;
        self.writer
            .effects
            .changed
            .retain(|change| !unseen.contains(&change.inode));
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
        let change_of_named = &mut self.writer.view.summary.named_change;
        if record.references == 0 {
            if fresh.is_none() {
                change_of_named.chunks -= 1;
                change_of_named.bytes -= i64::from(record.length);
                self.writer.remove::<Chunks>(&id);
            }
            self.writer.note_dead_chunk(id);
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
