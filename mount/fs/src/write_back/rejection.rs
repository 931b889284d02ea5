//! Handles changes that the cluster rejects. That happens only if the disks are full, if the mount token is
//! revoked, or if this mount was evicted and another mount made a conflicting change.
//!
//! Applications were told that the entry succeeded and may have acted on that; `gzip`, for example, has
//! removed its input. Therefore:
//! - Later entries in the queue do not remove, replace or overwrite anything.
//! - Data that cannot be stored at its path is saved in the recovery directory. Its entry stays queued until
//!   then.
//! - Data that cannot even be saved there, as after a fence, stays on the local disk ([`super::saving`]).
//! - Later changes to the attributes of such a file go to the saved copy.
//! - If a change of permissions is rejected, the later data of that file is saved there too. For a directory,
//!   that holds for all later names and data, because the mount cannot tell which files are below it.
//! - Syncs of the affected files and directories fail, and the log explains what happened.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use quorumfs_client::{ClusterExt as _, as_author};
use quorumfs_proto::command::{AttributeChanges, NameUse, NewKind, Target};
use quorumfs_proto::conflict::{Intent, Seen};
use quorumfs_proto::rules::xattrs::Access;
use quorumfs_proto::{
    AclKind, Attributes, Command, FileKind, FsError, InodeNumber, Operation, Query, XattrName,
};
use serde::{Deserialize, Serialize};

use super::WriteBack;
use super::recovery::Recovery;
use crate::state::buffer::{Pack, after_truncation, packs_of};
use crate::state::failures::ReportedBy;
use crate::state::pending::Through;
use crate::state::queue::Change;
use crate::write::send::{Entries, Part, Requester, Source};
use crate::write::validation::unless_rejected;
use crate::{Durability, OpenInode};

/// The state from the first rejection until the entries that followed it are decided.
#[derive(Debug, Default)]
pub(super) struct Incident {
    /// Shared, because the queue may be saved while an entry is being committed.
    pub(super) rules: Arc<Mutex<IncidentRules>>,
    recovery: Recovery,
}

/// What an incident means for the later entries. Saved queues store this.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct IncidentRules {
    /// The number of the last queue entry that belongs to the incident; 0 while nothing was rejected.
    pub(super) through: u64,
    /// The new inodes that were created in the recovery directory instead of at their paths.
    diverted: BTreeSet<InodeNumber>,
    /// The files whose data was conflicting.
    conflicting: BTreeSet<InodeNumber>,
    /// Whether a directory did not get the permissions that an application has set.
    is_unprotected: bool,
}

impl Incident {
    /// Whether an earlier entry was rejected.
    pub(super) fn is_open(&self) -> bool {
        self.rules.lock().through > 0
    }

    fn has_diverted(&self, inode: InodeNumber) -> bool {
        self.rules.lock().diverted.contains(&inode)
    }

    /// Ends the incident once all its entries are decided. `decided` is the number of the last decided entry.
    pub(super) fn end_after(&mut self, decided: u64) {
        let rules = &mut *self.rules.lock();
        if (1..=decided).contains(&rules.through) {
            (*rules, self.recovery) = Default::default();
        }
    }

    /// Whether `change` must not be sent, because it is destructive or may put a file below an unprotected
    /// directory.
    pub(super) fn withholds(&self, change: &Change) -> bool {
        let mut names = change.names.iter().zip(&change.named);
        change.removed.is_some()
            || names.any(|((directory, _), entry)| entry.is_some() && self.exposes(*directory))
    }

    /// Whether additions to `inode` may reach users whom the rejected permissions of a directory were to
    /// exclude.
    fn exposes(&self, inode: InodeNumber) -> bool {
        !self.has_diverted(inode) && self.rules.lock().is_unprotected
    }

    /// Whether `packs` must not be written to `file`, because they would destroy committed data or be exposed
    /// during an incident.
    pub(super) fn forbids<Put>(&self, file: &crate::handles::SharedInode<Put>, packs: &[Arc<Pack>]) -> bool {
        self.is_open() && !self.has_diverted(file.inode) && {
            let is_exposed = self.exposes(file.inode);
            let state = file.state.lock();
            // Data whose caller still waits is in the queue only to keep its order, and would otherwise be
            // committed directly.
            let packs = &packs[..packs.partition_point(|pack| state.pending().is_acknowledged(pack))];
            let size = state.committed.as_ref().map_or(0, |committed| committed.size);
            let mut ranges = packs.iter().flat_map(|pack| &pack.ranges);
            ranges.any(|range| is_exposed || range.file_offset < size)
                || (size > 0 && after_truncation(packs).is_some())
        }
    }
}

impl WriteBack {
    /// Whether `change` sets the attributes of a file whose data is conflicting, or will be.
    pub(super) fn belongs_to_conflicting(&self, change: &Change, incident: &Incident) -> bool {
        let was_conflicting = incident.rules.lock().conflicting.contains(&change.subject);
        matches!(
            change.operations[1],
            Operation::SetAttributes { .. } | Operation::SetXattr { .. } | Operation::RemoveXattr { .. }
        ) && (was_conflicting || self.doomed_file(change.subject, incident).is_some())
    }

    /// Returns the file `inode` if it has pending data that must not be committed.
    fn doomed_file(&self, inode: InodeNumber, incident: &Incident) -> Option<OpenInode> {
        let file = self.mount.open.find(inode)?;
        let (is_conflicting, queued) = {
            let state = file.state.lock();
            let pending = state.pending();
            (
                pending.is_conflicting(),
                pending.buffer().packs_through(pending.queued_up_to(u64::MAX)),
            )
        };
        (is_conflicting
            || (incident.forbids(&file, &queued) && !file.state.lock().pending().has_only_appends()))
        .then_some(file)
    }

    /// Handles a change that the cluster rejected with `error`, or that was withheld because it is
    /// destructive. Fails if its data cannot be saved yet; the entry then stays queued.
    pub(super) async fn reject_change(
        &self,
        change: &Change,
        error: Option<FsError>,
        was_sent: bool,
        incident: &mut Incident,
    ) -> Result<(), FsError> {
        let [_, operation] = &change.operations;
        if self.belongs_to_conflicting(change, incident) {
            if let Some(file) = self.doomed_file(change.subject, incident) {
                let _lock = file.lock_after_append().await?;
                self.reject_content(&file, error, was_sent, incident).await?;
                self.mount.open.remove_if_idle(&file);
            }
            self.report([change.subject]);
            return self
                .recovery
                .change_copy(change.subject, operation.clone(), &incident.recovery)
                .await;
        }
        if self.is_in_effect(change, was_sent).await? {
            self.forget_predictions();
            return Ok(());
        }
        self.open_incident(incident);
        if change.access.is_some() && error == Some(FsError::Stale) && !incident.has_diverted(change.subject)
        {
            // What follows may be meant only for those whom the rejected permissions admit.
            incident.rules.lock().is_unprotected |= change
                .predicted
                .iter()
                .any(|after| after.kind == FileKind::Directory);
            self.mount.open.fence_writers(change.subject);
            if let Some(file) = self.mount.open.find(change.subject) {
                file.mark_conflicting();
            }
        }
        let mut new_names = operation
            .signature()
            .names()
            .filter(|(.., used)| matches!(used, NameUse::New | NameUse::Given));
        let place = new_names.find_map(|(parent, name, _)| Some((parent.number()?, name.clone())));
        // With `durability=close`, the queue has only files that are still open, so no application may rely
        // on their data yet. A waiting call is endangered only if another mount has taken the name. On full
        // disks, removals must keep working.
        let is_name_taken = place.is_some() && error != Some(FsError::NoSpace);
        if self.mount.options.durability == Durability::Fsync || is_name_taken {
            self.rejections.fetch_add(1, Relaxed);
        }
        // An application that syncs the name after a rejected replacement opens the file that has it now.
        let occupant = match (&place, operation) {
            (Some((parent, name)), Operation::Rename { .. }) => {
                unless_rejected(self.mount.cluster.ask(Query::lookup(*parent, name.clone())).await)?
            }
            _ => None,
        };
        if let Some(occupant) = &occupant {
            self.protect_replacement(change, occupant).await?;
        }
        let stored_as = match (place, operation) {
            // With `durability=close` the file is not closed yet, and its close fails.
            _ if self.mount.options.durability == Durability::Close => None,
            (Some(place), Operation::Create { .. }) => {
                let path = self
                    .recovery
                    .divert(change, place, &mut incident.recovery)
                    .await?;
                if path.is_some() {
                    self.note_diversion(change, incident);
                }
                path
            }
            (Some(place), _) if !incident.has_diverted(change.subject) => {
                let file = self.mount.open.find(change.subject);
                let _lock = match &file {
                    Some(file) => Some(file.lock_after_append().await?),
                    None => None,
                };
                let _upload = self.uploads.begin();
                let mut places = vec![place];
                places.extend(
                    change
                        .names
                        .iter()
                        .cloned()
                        .chain(self.recovery.name_of(change.subject)),
                );
                self.recovery
                    .store_copy(change.subject, file.as_ref(), &places, &mut incident.recovery)
                    .await?
            }
            _ => None,
        };
        let is_dropped = stored_as.is_none()
            && change.created.is_some()
            && self.mount.options.durability == Durability::Fsync;
        if is_dropped || error == Some(FsError::AccessDenied) {
            self.keep_on_disk().await;
        }
        let change_text = Command::single(operation.clone()).to_string();
        tracing::warn!(
            change = change_text,
            error = error.map(tracing::field::display),
            stored_as,
            "a deferred change did not take effect: {}",
            explain(error)
        );
        if let Some(file) = change.created.and_then(|(inode, _)| self.mount.open.find(inode)) {
            let error = error.filter(|error| *error == FsError::NoSpace);
            let error = error.unwrap_or(FsError::Io);
            file.state.lock().lost_with = stored_as.is_none().then_some(error);
            // The file is either gone, or intact in the recovery directory, from which it may be moved back.
            self.mount
                .open
                .failures
                .record_as(file.inode, error, ReportedBy::Sync);
        }
        if error != Some(FsError::NoSpace) {
            self.report(
                change
                    .inodes
                    .iter()
                    .copied()
                    .filter(|inode| Some(*inode) != change.removed)
                    .chain(occupant.map(|occupant| occupant.inode)),
            );
        }
        Ok(())
    }

    /// Makes the file that `change` was to put in the place of `occupant` private, if the occupant's
    /// permissions may have changed. `sed -i` has copied the old ones to it, and it keeps its old name.
    async fn protect_replacement(&self, change: &Change, occupant: &Attributes) -> Result<(), FsError> {
        let Operation::DeferredRemoval { seen, .. } = &change.operations[0] else {
            return Ok(());
        };
        let Some(seen) = seen.iter().find(|seen| Some(seen.inode) == change.removed) else {
            return Ok(());
        };
        let now = Seen {
            access: Some(self.access_of(occupant).await?),
            ..Seen::of(occupant)
        };
        if seen.conflicts(&now, Intent::SetAccess)
            && let Some(file) =
                unless_rejected(self.mount.cluster.ask(Query::attributes(change.subject)).await)?
            && file.kind == FileKind::File
            // After a recursive change, both have the new permissions.
            && Some(self.access_of(&file).await?) != now.access
        {
            let changes = AttributeChanges {
                mode: Some(file.mode & 0o700),
                ..AttributeChanges::default()
            };
            let inode = Target::Inode(file.inode);
            let protect = Command::single(Operation::SetAttributes { inode, changes });
            unless_rejected(self.mount.leases.send_command(protect, &[], 0).await)?;
        }
        Ok(())
    }

    async fn access_of(&self, found: &Attributes) -> Result<Access, FsError> {
        let acl = async |kind: AclKind| {
            unless_rejected(
                self.mount
                    .cluster
                    .ask(Query::xattr(found.inode, kind.name()))
                    .await,
            )
        };
        Ok(Access::new(
            found,
            &[acl(AclKind::Access).await?, acl(AclKind::Default).await?],
        ))
    }

    /// Reports a committed change if it landed in a diverted directory, and thus not at the path that the
    /// application used.
    pub(super) fn follow_diversion(&self, change: &Change, incident: &mut Incident) {
        if change
            .names
            .iter()
            .any(|(directory, _)| incident.has_diverted(*directory))
        {
            self.note_diversion(change, incident);
            self.report(change.inodes.iter().copied());
            if self.mount.open.find(change.subject).is_some() {
                self.mount
                    .open
                    .failures
                    .record_as(change.subject, FsError::Io, ReportedBy::Sync);
            }
        }
    }

    fn note_diversion(&self, change: &Change, incident: &mut Incident) {
        incident.rules.lock().diverted.insert(change.subject);
        if matches!(&change.operations[1], Operation::Create { inode, .. } if inode.kind == NewKind::Directory)
        {
            self.diverted.add(change.subject);
        }
    }

    /// Like [`Self::reject_change`], for the data of `file`. The caller holds the commit lock.
    pub(super) async fn reject_content(
        &self,
        file: &OpenInode,
        error: Option<FsError>,
        was_sent: bool,
        incident: &mut Incident,
    ) -> Result<(), FsError> {
        // An append whose first outcome is unknown must not be made twice.
        if !was_sent && !incident.exposes(file.inode) && self.append_late(file).await? {
            return Ok(());
        }
        if self.is_freed_temporary(file).await? {
            let state = &mut *file.state.lock();
            let last = self.mount.dirty.seal_locked(file, state);
            // Only handles that are still open can miss the data.
            self.mount
                .open
                .failures
                .record_as(file.inode, FsError::Io, ReportedBy::Sync);
            self.mount.dirty.remove_packs_to(file, state, last);
            return Ok(());
        }
        self.open_incident(incident);
        incident.rules.lock().conflicting.insert(file.inode);
        self.save_content(file, error, &mut incident.recovery).await
    }

    /// Decides the fate of `packs`, or of the held append if there are none, after their commit has failed
    /// with `error`. No close has returned for them. Returns the error for the caller, who holds the commit
    /// lock.
    pub(crate) async fn settle_failure(
        &self,
        file: &OpenInode,
        packs: &[Arc<Pack>],
        mut error: FsError,
    ) -> FsError {
        let was_awaiting_space = file.awaiting_space().is_some();
        if was_awaiting_space && error == FsError::Stale {
            // Another client has changed the file while the data was waiting for space.
            self.mount.open.fence_writers(file.inode);
            file.mark_conflicting();
        }
        let tenure = self.mount.tenures.current();
        if file.is_conflicting() {
            let (since, recovery) = &mut *self.direct_recovery.lock().await;
            if std::mem::replace(since, tenure) != tenure {
                *recovery = Recovery::default();
            }
            match Box::pin(self.save_content(file, Some(error), recovery)).await {
                Ok(()) => return FsError::Io,
                Err(unsaved) => error = unsaved,
            }
        } else if tenure.is_none()
            || !matches!(error, FsError::NoSpace | FsError::QuotaExceeded)
            || file.state.lock().lost_with.is_some()
        {
            if error == FsError::AccessDenied || self.is_saved(file) {
                Box::pin(self.keep_on_disk()).await;
            }
            // Without the leader's reports, nothing would stop further writes. That suits an upload, which
            // fails as a whole. No amount of space helps a file that was never created.
            self.mount.discard_failed(file, packs, error);
            return error;
        }
        self.mount.dirty.keep_awaiting_space(file, error);
        error
    }

    /// Moves all pending data of `file` to the recovery directory, and reports that. The caller holds the
    /// commit lock.
    async fn save_content(
        &self,
        file: &OpenInode,
        error: Option<FsError>,
        recovery: &mut Recovery,
    ) -> Result<(), FsError> {
        if file.awaiting_space().is_none() {
            self.rejections.fetch_add(1, Relaxed);
        }
        let place = self.recovery.name_of(file.inode);
        // Later writes build on the conflicting ones, so they must not reach the file either. After a
        // truncation, that holds for as long as the writers have the file open: they believe it to be empty,
        // and would overwrite its beginning.
        let is_rewrite = file.state.lock().pending().buffer().truncation().is_some();
        if is_rewrite {
            self.mount.open.fence_writers(file.inode);
        }
        let mut last = self.mount.dirty.seal_for_recovery(file);
        let was_deferred = {
            let state = file.state.lock();
            let packs = state.pending().batch(last);
            packs
                .first()
                .is_some_and(|oldest| state.pending().is_acknowledged(oldest))
        };
        let _upload = self.uploads.begin();
        let stored_as = self
            .recovery
            .store_copy(file.inode, Some(file), place.as_slice(), recovery)
            .await?;
        if stored_as.is_none() {
            self.keep_on_disk().await;
        }
        tracing::warn!(
            inode = %file.inode,
            error = error.map(tracing::field::display),
            stored_as,
            "a deferred write did not take effect: {}",
            explain(error)
        );
        if is_rewrite {
            // Writers may have opened the file meanwhile. What they have queued is decided with its own
            // entry.
            self.mount.open.fence_writers(file.inode);
            let state = &mut *file.state.lock();
            if state
                .pending()
                .queued()
                .is_none_or(|queued| queued.through <= Through::Pack(last))
            {
                last = self.mount.dirty.seal_locked(file, state);
            }
        }
        // A handle that is opened later has lost nothing, and must be able to write. If no call has returned
        // before the commit that it stands for, only the open handles need the error, and the application can
        // start again at once.
        let reported_by = if was_deferred {
            ReportedBy::Close
        } else {
            ReportedBy::Sync
        };
        self.mount
            .open
            .failures
            .record_as(file.inode, FsError::Io, reported_by);
        self.mount
            .dirty
            .remove_packs_to(file, &mut file.state.lock(), last);
        self.mount.open.page_versions.forget(file.inode);
        if was_deferred {
            self.report(place.map(|(parent, _)| parent).into_iter().chain([file.inode]));
        } else {
            self.reports
                .lock()
                .add_until([self.mount.options.root], Instant::now());
        }
        Ok(())
    }

    /// Whether `file` had no name when it was written, or was deleted through this mount, and has ended with
    /// the session. No other mount is involved then, and later entries cannot depend on the data.
    async fn is_freed_temporary(&self, file: &OpenInode) -> Result<bool, FsError> {
        let was_named = file
            .state
            .lock()
            .pending()
            .queued()
            .is_none_or(|queued| queued.is_named);
        Ok((!was_named || self.mount.unlinked.holds(file.inode)) && self.is_freed(file.inode).await?)
    }

    async fn is_freed(&self, inode: InodeNumber) -> Result<bool, FsError> {
        match self.mount.cluster.ask(Query::attributes(inode)).await {
            Err(error) if error.is_undecided() => Err(error),
            found => Ok(found.err() == Some(FsError::Stale)),
        }
    }

    /// If all queued data of `file` was appended, appends it at the file's current end. Returns whether it
    /// did.
    async fn append_late(&self, file: &OpenInode) -> Result<bool, FsError> {
        self.queue_appends(file);
        let Some((packs, privileges)) = file.state.lock().pending().queued_appends() else {
            return Ok(false);
        };
        let found = unless_rejected(self.mount.cluster.ask(Query::attributes(file.inode)).await)?;
        let is_named = found.is_some_and(|found| found.links > 0);
        let youngest = match packs.last() {
            Some(youngest) if is_named => youngest,
            _ => return Ok(false),
        };
        // Sort by offset, because a full chunk span is sealed earlier than the bytes that precede it.
        let mut parts = Vec::from_iter(packs.iter().flat_map(|pack| pack.parts()));
        parts.sort_by_key(|part| part.offset);
        let data = Bytes::from(Vec::from_iter(parts.iter().flat_map(|part| &part.bytes).copied()));
        let part = Part {
            open_inode: file,
            packs: &packs_of(0, data),
            source: Source::Append(privileges),
        };
        let entries = Entries {
            appended: youngest.sequence,
            ..Entries::default()
        };
        let sending = async {
            self.mount
                .send_together(&[part], &entries, &|_| {}, Requester::Nobody)
                .await
        };
        match as_author(file.writer_of(&packs), sending).await {
            Err(FsError::NoSpace) => Err(FsError::NoSpace),
            sent => Ok(sent.is_ok()),
        }
    }

    /// Whether the cluster already has the state that `change` would produce: another mount has removed the
    /// same name, or an earlier attempt (`was_sent`) took effect. The attributes of a file without a name no
    /// longer matter once it has been freed.
    async fn is_in_effect(&self, change: &Change, was_sent: bool) -> Result<bool, FsError> {
        let [_, operation] = &change.operations;
        let Some((parent, name, used)) = operation.signature().names().last() else {
            let is_unnamed = change.predicted.iter().all(|after| after.links == 0);
            return Ok((is_unnamed && self.is_freed(change.subject).await?)
                || self.has_attributes_of(change, was_sent).await?);
        };
        let lookup = async {
            let parent = parent.number().ok_or(FsError::NotFound)?;
            self.mount.cluster.ask(Query::lookup(parent, name.clone())).await
        };
        Ok(match used {
            NameUse::New => {
                was_sent
                    && unless_rejected(self.mount.cluster.ask(Query::attributes(change.subject)).await)?
                        .is_some()
            }
            NameUse::Removed => match lookup.await {
                // A mount that has lost its access learns nothing about the name.
                Err(FsError::AccessDenied) => false,
                found => unless_rejected(found)?.is_none(),
            },
            _ => unless_rejected(lookup.await)?.is_some_and(|found| found.inode == change.subject),
        })
    }

    /// Whether the inode has the permissions or the extended attribute that `change` sets. If the change
    /// `was_sent`, later ones may have taken effect with it.
    async fn has_attributes_of(&self, change: &Change, was_sent: bool) -> Result<bool, FsError> {
        let cluster = &self.mount.cluster;
        let inode = change.subject;
        let Some(now) = unless_rejected(cluster.ask(Query::attributes(inode)).await)? else {
            return Ok(false);
        };
        let xattr = async |name: XattrName| unless_rejected(cluster.ask(Query::xattr(inode, name)).await);
        if change.access.is_none() {
            return Ok(match &change.operations[1] {
                Operation::SetXattr { name, value, .. } => xattr(name.clone()).await?.as_ref() == Some(value),
                Operation::RemoveXattr { name, .. } => xattr(name.clone()).await?.is_none(),
                _ => false,
            });
        }
        let access = Some(self.access_of(&now).await?);
        let leads_there = |change: &Change| {
            change.access == access
                && change
                    .predicted
                    .iter()
                    .any(|after| (after.inode, after.mode) == (inode, now.mode))
        };
        let queued = self.mount.leases.lock().queue.queued_changes();
        Ok(leads_there(change) || (was_sent && queued.iter().any(|later| leads_there(later))))
    }

    /// Invalidates all predicted state. The queue accepts no new entries until it is empty.
    fn forget_predictions(&self) {
        {
            let mut leased = self.mount.leases.lock();
            leased.view.clear();
            // A cluster that was recovered manually may have forgotten the reservation.
            self.numbers.lock().free.clear();
        }
        if let Some(kernel) = self.mount.leases.kernel() {
            quorumfs_runtime::spawn(kernel.forget_all());
        }
    }

    fn open_incident(&self, incident: &mut Incident) {
        self.forget_predictions();
        let queue = &mut self.mount.leases.lock().queue;
        let last = self.expose(queue).unwrap_or(0);
        incident.rules.lock().through = last;
    }

    fn report(&self, inodes: impl IntoIterator<Item = InodeNumber>) {
        let inodes = inodes.into_iter().chain([self.mount.options.root]);
        self.reports.lock().add(inodes, Instant::now());
    }
}

fn explain(error: Option<FsError>) -> &'static str {
    match error {
        None => "an earlier change was rejected, so this one must not remove, overwrite or expose anything",
        Some(FsError::NoSpace) => "the disks are full",
        Some(FsError::AccessDenied) => "this mount has lost its access",
        Some(_) => {
            "another client has changed the same files or may be using them, while this mount was evicted or waiting for space"
        }
    }
}
