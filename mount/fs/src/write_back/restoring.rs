//! Turns the contents of a saved queue into queue entries and dirty files again, or into recovered files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Context as _;
use quorumfs_client::{Client, ClusterExt as _};
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::{Command, FsError, InodeNumber, Operation, Outcome, Query};

use super::WriteBack;
use super::completion::Damage;
use super::recovery::{Recovery, Unborn};
use super::saved::Contents;
use crate::handles::InodeState;
use crate::state::flights::Settles;
use crate::state::queue::Entry;
use crate::write::validation::unless_rejected;
use crate::{OpenFlags, OpenInode};

/// A content version that no file has, so that validation finds the file changed.
const NO_VERSION: u64 = u64::MAX;

impl WriteBack {
    /// Finds out what has become of the locks and of the commands in flight, and restores the rest.
    /// `client` is the cluster of this filesystem.
    pub(crate) async fn return_with(&self, client: &Client, mut contents: Contents) -> Result<(), FsError> {
        let progress = &mut contents.progress;
        'claims: for inodes in &progress.claims {
            for &from in &progress.lockers {
                let inodes = inodes.clone();
                let reclaim = Command::single(Operation::ReclaimLocks { from, inodes });
                if unless_rejected(client.mutate(reclaim, &[]).await)?.is_some() {
                    continue 'claims;
                }
            }
            let locked = progress
                .files
                .iter_mut()
                .filter(|(inode, _)| inodes.contains(inode));
            locked.for_each(|(_, file)| file.base.content_version = Some(NO_VERSION));
        }
        let mut results = Vec::new();
        for attempt in &progress.attempts {
            let result = client.outcome_of(attempt.request, attempt.secret).await;
            results.extend(
                result
                    .transpose()
                    .map(|result| (attempt.settles.clone(), result.ok())),
            );
        }
        // No validation may conclude before all files are there.
        let _turn = self.mount.tenures.turn.lock().await;
        self.mount
            .tenures
            .observe(Tenure::ended(contents.progress.lockers[0]), None, || {});
        self.restore(&contents, &results);
        Ok(())
    }

    /// Makes the files of `contents` open and dirty again. Nothing commits them yet.
    fn restore_files(&self, contents: &Contents) -> BTreeMap<InodeNumber, OpenInode> {
        let mut files = BTreeMap::new();
        for (inode, saved) in &contents.progress.files {
            let file = self.mount.open.acquire(*inode);
            file.update_attributes(&saved.committed);
            file.state.lock().base.restore(saved.base);
            if let Some((data, remainder)) = contents.data.get(inode).zip(saved.remainder.as_ref()) {
                self.mount.dirty.restore(&file, data, remainder);
            }
            if let Some((parent, name)) = saved.place.clone() {
                self.recovery.note_name(*inode, parent, name);
            }
            files.insert(*inode, file);
        }
        files
    }

    /// Restores all changes of `contents` except those that the commands in flight have settled. `results`
    /// has the commands that have succeeded, and without an outcome those that may have.
    fn restore(&self, contents: &Contents, results: &[(Settles, Option<Outcome>)]) {
        let (mount, progress) = (&self.mount, &contents.progress);
        let extent = &mut *self.saves.extent.lock();
        let queue = &mut mount.leases.lock().queue;
        let files = self.restore_files(contents);
        for (inode, _) in progress.files.iter().filter(|(_, file)| file.is_removed_here) {
            mount.unlinked.add(*inode, crate::UnlinkedBy::ThisMount);
        }
        for writer in &progress.writers {
            let flags = OpenFlags {
                append: writer.appends,
                // The only flag that makes a handle strict from its start.
                sync: writer.is_strict,
                process: writer.process,
                ..libc::O_WRONLY.into()
            };
            mount.open.add(mount.open.acquire(writer.inode), flags, None);
        }
        let last = contents.before + contents.entries.len() as u64;
        let entries = contents.undecided().iter().map(|entry| match *entry {
            Entry::Change(ref change) => Entry::Change(Arc::clone(change)),
            Entry::Content { file, last, bytes } => Entry::Content {
                file: mount.open.acquire(file),
                last,
                bytes,
            },
        });
        queue.restore(progress.decided.min(last), entries, &progress.versions);
        queue.note_sent(progress.sent.min(last));
        self.incident_rules.lock().clone_from(&progress.incident);
        for (settles, outcome) in results {
            let written = Vec::from_iter(settles.files.iter().map(|data| data.inode));
            let settled = settles
                .files
                .iter()
                .filter_map(|data| Some((data, files.get(&data.inode)?)));
            let Some(outcome) = outcome else {
                queue.note_sent(settles.through.min(last));
                settled.for_each(|(_, file)| file.mark_conflicting());
                continue;
            };
            queue.forget(settles.through.min(last));
            queue.content_changed(&written, outcome);
            for (data, file) in settled {
                let state = &mut *file.state.lock();
                if let Some(after) = outcome.attributes_of(data.inode) {
                    state.content_committed(after, 1);
                }
                if data.appends {
                    mount.dirty.remove_append(file, state);
                }
                mount.dirty.remove_packs_to(file, state, data.last);
            }
        }
        if let Some(extent) = extent {
            let saved = files
                .into_iter()
                .filter_map(|(inode, file)| Some((inode, (file, contents.data.get(&inode)?.bounds()))));
            extent.last = last;
            extent.files = saved.collect();
            extent.unrestored = None;
        }
    }

    /// Stores the new and written files of `contents` in the recovery directory, and returns their paths.
    pub(crate) async fn store_all(
        &self,
        contents: &Contents,
        mut damage: BTreeMap<InodeNumber, Vec<Damage>>,
        is_same_cluster: bool,
    ) -> anyhow::Result<Vec<String>> {
        let mut recovery = Recovery::default();
        for entry in contents.undecided() {
            let Entry::Change(change) = entry else { continue };
            if let (
                Some((inode, _)),
                Operation::Create {
                    parent,
                    name,
                    inode: new,
                    ..
                },
            ) = (change.created, &change.operations[1])
            {
                let place = (parent.number().unwrap_or(contents.root), name.clone());
                let new = new.clone();
                recovery.unborn.insert(inode, Unborn { place, new });
            }
            for (place, named) in change.names.iter().zip(&change.named) {
                let Some(named) = named else { continue };
                self.recovery.note_name(named.inode, place.0, place.1.clone());
                recovery
                    .unborn
                    .entry(named.inode)
                    .and_modify(|unborn| unborn.place = place.clone());
            }
            for after in &change.predicted {
                if let Some(Unborn { new, .. }) = recovery.unborn.get_mut(&after.inode) {
                    // The copy has no ACL, which may have denied what the other bits grant.
                    let mask = if after.xattr_count > 0 { !0o077 } else { !0 };
                    new.mode = after.mode & mask;
                    new.uid = after.uid;
                    new.gid = after.gid;
                }
                if after.links == 0 {
                    recovery.unborn.remove(&after.inode);
                }
            }
        }
        let mut empty = BTreeSet::from_iter(recovery.unborn.keys().copied());
        let mut paths = Vec::new();
        for (inode, file) in self.restore_files(contents) {
            if file.is_clean() {
                continue;
            }
            empty.remove(&inode);
            recovery.damage = placed(damage.remove(&inode).unwrap_or_default(), &file.state.lock());
            self.mount.dirty.seal_for_recovery(&file);
            // In another cluster, the number may be that of somebody else's file.
            let found = unless_rejected(self.mount.cluster.ask(Query::attributes(inode)).await)?;
            let born = contents.progress.files[&inode].committed.birth_time;
            let is_original = is_same_cluster || found.is_some_and(|found| found.birth_time == born);
            let original = if is_original { inode } else { InodeNumber(0) };
            let place = self.recovery.name_of(inode);
            paths.push(
                self.recovery
                    .store_copy(original, Some(&file), place.as_slice(), &mut recovery)
                    .await?,
            );
        }
        for inode in empty {
            paths.push(self.recovery.store_unborn(inode, &mut recovery).await?);
        }
        let paths = Option::from_iter(paths);
        paths.context("the cluster has refused a file; use a mount that may write")
    }
}

/// Moves the `damage` of the held append to where it is about to be sealed, or drops it if that is committed.
fn placed<Put>(mut damage: Vec<Damage>, state: &InodeState<Put>) -> Vec<Damage> {
    let end = state.size_written_over();
    damage.retain(|damage| damage.pack.is_some() || state.pending().held_append().is_some());
    for Damage { range, .. } in damage.iter_mut().filter(|damage| damage.pack.is_none()) {
        *range = end + range.start..end + range.end;
    }
    damage
}
