//! Applies log entries. All changes to the metadata begin here.
//!
//! A [`Batch`](crate::Batch) applies entries in order to a private copy of the layers, and then publishes it
//! atomically. This file assigns each entry its time, and uses session lanes to apply each mutation exactly
//! once. `writer` writes and rolls back rows, `transaction` holds the state of one mutation, and `operations`
//! passes its operations to the features' `apply` modules. `rows` connects to [`quorumfs_proto::rules`],
//! which implements the operations on names and attributes.
//!
//! The effective time of a command is the later of its timestamp and the last effective time plus 1 ns. From
//! level 16, `SetTimeBack` replaces the last effective time by its own timestamp.

mod finish;
mod operations;
mod rows;
pub(crate) mod transaction;
pub(crate) mod writer;

use std::sync::Arc;

use quorumfs_proto::call::Mutation;
use quorumfs_proto::journal::Attribution;
use quorumfs_proto::layout::{LayoutChange, LayoutTable};
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::limits::LANES_MAX;
use quorumfs_proto::session_client::sentence;
use quorumfs_proto::snapshot::SnapshotSettings;
use quorumfs_proto::{FsError, InodeNumber, Outcome, RequestId, SessionClient, Timestamp};

use self::writer::{KeptFor, RowWriter};
use super::command::{Applied, ApplyResult, LogBody, LogCommand};
use super::fault::{Failure, StorageFault};
use super::limits::{check_feature_level, level};
use super::tables::{Inodes, LaneRecord, Lanes, LayoutRow, OpenUntilToken, Replicas, Sessions};
use crate::apply::operations::run;
use crate::compaction::apply::{relocate, rewrite, step_with_chunk};
use crate::quotas::apply::recount::count_for_quotas;
use crate::sessions::apply::Proof;
use crate::snapshots::apply::catalog::prune_history;
use crate::unlinked::apply::{free_file, free_unlinked, reclaim_some, reclaim_step};

impl RowWriter {
    /// Applies one entry atomically. After a storage fault, the writer must not be used again and the node
    /// must stop.
    pub(super) fn apply(&mut self, index: u64, entry: &LogCommand) -> Result<Applied, StorageFault> {
        self.index = index;
        self.now = entry.stamp.max(self.summary.last_stamp.plus_nanoseconds(1));
        self.view.summary.last_stamp = self.now;
        self.kept_for = KeptFor::All;
        self.saved_extents.clear();
        let result = self.apply_body(entry);
        if let Some(fault) = self.fault.take() {
            return Err(fault);
        }
        let result = Failure::split(result)?.unwrap_or_else(|error| ApplyResult::Outcome(Err(error)));
        let mut effects = std::mem::take(&mut self.effects);
        if let ApplyResult::Outcome(Ok(outcome)) = &result {
            // Leases on snapshots are recalled from the sender too.
            for leased in outcome.changed_snapshots() {
                effects.changed.push(ChangedInode::without_names(leased));
                effects.changed_by = None;
            }
            if let Some(mutation) = entry.body.mutation() {
                let locks = mutation.command.changed_locks().into_iter();
                effects.changed.extend(locks.map(ChangedInode::without_names));
            }
        }
        Ok(Applied { result, effects })
    }

    /// A rejection is returned to the proposer as an outcome.
    fn apply_body(&mut self, entry: &LogCommand) -> Result<ApplyResult, Failure> {
        match &entry.body {
            LogBody::Call(mutation) => return self.call(mutation, None, entry.stamp),
            LogBody::CallBy(mutation, by) => return self.call(mutation, Some(by), entry.stamp),
            LogBody::Refuse { request, verdict } => return self.decide(request, |_, _| Ok(Err(*verdict))),
            LogBody::OpenSession { session, description } => {
                return self.admit(
                    entry.stamp,
                    *session,
                    &sentence::parse(description),
                    Proof::Nothing,
                );
            }
            LogBody::OpenSessionWithKey {
                session,
                description,
                key,
            } => {
                return self.admit(
                    entry.stamp,
                    *session,
                    &sentence::parse(description),
                    Proof::Key(key),
                );
            }
            LogBody::OpenScopedSession {
                session,
                description,
                key,
                token,
            } => {
                let proof = Proof::KeyAndToken(key, *token);
                return self.admit(entry.stamp, *session, &sentence::parse(description), proof);
            }
            LogBody::OpenClientSession {
                session,
                client,
                key,
                token,
            } => {
                self.require_level(level::SESSION_FIELDS)?;
                let proof = token.map_or(Proof::Key(key), |token| Proof::KeyAndToken(key, token));
                return self.admit(entry.stamp, *session, client, proof);
            }
            LogBody::OpenContentSession {
                session,
                description,
                key,
            } => return self.open_content_session(*session, &SessionClient::other(description), key),
            LogBody::EndSession { session } => return self.end_session(*session, false),
            LogBody::ExpireSession { session } => return self.end_session(*session, true),
            LogBody::CloseSession { session } => return self.close_session(*session),
            LogBody::WriteLeases { session, change } => return self.change_write_leases(*session, change),
            LogBody::Rewrite {
                inode,
                from,
                extents,
                digest,
                chunk,
            } => {
                return step_with_chunk(self, chunk, |step| {
                    rewrite(step, *inode, *from, *extents, *digest, chunk).map(|()| Vec::new())
                });
            }
            LogBody::Relocate { relocation, chunk } => {
                return step_with_chunk(self, chunk, |step| relocate(step, relocation, chunk));
            }
            LogBody::Snapshot(action) => {
                return Ok(ApplyResult::Outcome(Ok(Outcome {
                    results: vec![self.change_snapshots(action)?],
                    touched: Vec::new(),
                    index: self.index,
                })));
            }
            // The remaining entries have nothing to return.
            LogBody::FenceMount { session } => self.fence_mount(*session)?,
            LogBody::DropDormantHolds(session) => self.drop_dormant_holds(*session)?,
            LogBody::ForgetSession { session } => self.forget_session(*session)?,
            LogBody::ReclaimUnlinked { inode, extents_max } => reclaim_step(self, *inode, *extents_max)?,
            LogBody::SetReplicas { replicas } => {
                // Below this level some nodes may not support the entry, so all nodes ignore it.
                if self.summary.feature_level >= level::AUDITS {
                    self.view.summary.replicas = Replicas {
                        count: *replicas,
                        since_index: self.index,
                    };
                }
            }
            LogBody::RaiseFeatureLevel { level } => {
                self.raise_feature_level(*level)?;
                self.start_journal(entry.stamp)?;
            }
            LogBody::Audit => {}
            LogBody::Settle {
                inode,
                through_version,
            } => self.settle_fragmented(*inode, *through_version)?,
            LogBody::UnlinkedReplies { answers } => self.apply_unlinked_replies(answers)?,
            LogBody::Reclaim { work_max } => reclaim_some(self, *work_max)?,
            LogBody::FreeUnlinked { work_max } => {
                self.require_level(level::FULL_DISKS)?;
                free_unlinked(self, *work_max)?;
            }
            LogBody::FreeFile { inode, work_max } => {
                self.require_level(level::FULL_DISKS)?;
                free_file(self, *inode, *work_max)?;
            }
            LogBody::CountForQuotas { entries_max } => count_for_quotas(self, *entries_max)?,
            LogBody::FillPlaces { entries_max } => {
                self.fill_places(*entries_max)?;
                self.start_journal(entry.stamp)?;
            }
            LogBody::RecordAct(actor, act) => self.record_act(actor, act, entry.stamp)?,
            LogBody::WalkOmissions { work_max } => self.walk_omissions(*work_max)?,
            LogBody::FinishPurge { index, chunks } => self.finish_purge(*index, chunks)?,
            LogBody::NoteSilences { silences } => self.note_silences(silences),
            LogBody::CreateCredential {
                id,
                credential,
                hold,
                cluster_key,
            } => self.create_credential(*id, credential, *hold, *cluster_key)?,
            LogBody::SetToken { id, token } => self.set_token(*id, token.as_ref())?,
            LogBody::SetLimitedToken { id, token } => self.set_limited_token(*id, token)?,
            LogBody::SetLink { issuer, id, link } => self.set_link((*issuer, *id), link.as_ref())?,
            LogBody::SetTokenWithOwner { id, token, owner } => {
                self.set_token_with_owner(*id, token, *owner)?
            }
            LogBody::CreateMountToken {
                id,
                token,
                cluster_key,
            } => self.create_mount_token(*id, token, *cluster_key)?,
            LogBody::SetClusterKey(key) => {
                if self.summary.feature_level >= level::OBJECTS {
                    self.ensure_cluster_key(*key);
                }
            }
            LogBody::RemoveMountToken { id } => self.remove_mount_token(*id)?,
            LogBody::ChangeLayout { based_on, change } => self.change_layout(*based_on, change)?,
            LogBody::ChangeIdentities(next) => self.change_identities(next)?,
            LogBody::ChangeCredentials {
                identities,
                credentials,
            } => self.change_credentials(identities, credentials)?,
            LogBody::SetProvenance { id, provenance } => self.set_provenance(*id, provenance)?,
            LogBody::NoteMachine { held, machine } => self.note_machine(*held, machine)?,
            LogBody::FenceMachine { machine, is_fenced } => self.fence_machine(machine, *is_fenced)?,
            LogBody::SetContactKey { id, key } => self.set_contact_key(*id, key)?,
            LogBody::EndLogin { account, expires_s } => self.end_login(*account, *expires_s)?,
            LogBody::SetWebhook(url) => self.set_webhook(url.as_ref())?,
            LogBody::ChangeBackupJob { id, change } => self.change_backup_job(*id, change)?,
            LogBody::SetRestore { path, attempt } => self.set_restore(path, attempt.as_ref())?,
            LogBody::ChangePeople(next) => self.change_people(next)?,
            LogBody::EditPeople(edit) => self.edit_people(edit)?,
            LogBody::NoteUse { token, link, bytes } => self.note_use(*token, *link, *bytes)?,
            LogBody::ObserveTime { reading, state } => self.observe_time(*reading, state),
            LogBody::SetTimeBack => {
                if self.summary.feature_level >= level::SPACE {
                    self.view.summary.last_stamp = entry.stamp;
                }
            }
            LogBody::PruneHistory { rows } => prune_history(self, rows)?,
            LogBody::TrimJournal(step) => self.trim_journal(step)?,
        }
        Ok(ApplyResult::Done)
    }

    /// Applies a client's mutation, which the leader proposed at `stamp`.
    fn call(
        &mut self,
        mutation: &Mutation,
        attribution: Option<&Attribution>,
        stamp: Timestamp,
    ) -> Result<ApplyResult, Failure> {
        self.decide(&mutation.request, |writer, low_water| {
            let result = Failure::split(
                writer.atomically(|writer| run(writer, mutation, attribution, low_water, stamp)),
            )?;
            if writer.too_fragmented.is_none() && mutation.chunk_low_water > low_water {
                writer.raise_low_water(mutation.request.session, mutation.chunk_low_water)?;
            }
            Ok(result)
        })
    }

    fn raise_feature_level(&mut self, level: u32) -> Result<(), StorageFault> {
        check_feature_level(level)?;
        let before = self.summary.feature_level;
        self.view.summary.feature_level = before.max(level);
        // Clients of a cluster that predates tokens must keep working without one. A new cluster is raised
        // from level 1, so it requires tokens from the start.
        if (level::AUDITS..level::TOKENS).contains(&before) && level >= level::CONDITIONS {
            self.put::<OpenUntilToken>(&(), &());
        }
        if before == level::FIRST {
            self.initialize_settings(level);
        }
        if before == level::FIRST && level >= level::SPACE {
            self.put_snapshot_settings(SnapshotSettings::NEW);
        }
        // The hard links across the existing boundaries are not known yet. And a tree that was linked below
        // `SUBTREES` may have stale records, which no later recount would visit.
        let reaches = |new: u32| before < new && level >= new;
        if (reaches(level::IDENTITIES) || reaches(level::SUBTREES)) && self.has_quotas() {
            self.begin_recount(InodeNumber::ROOT);
        }
        self.begin_places();
        if reaches(level::LINKED_NAMES) {
            self.anchor_earlier_links()?;
        }
        if reaches(level::FOLDERS) {
            self.anchor_folders()?;
        }
        if before < level::AUDITS && level >= level::AUDITS {
            self.initialize_root_times()?;
        }
        Ok(())
    }

    /// Sets the root directory's timestamps that are still unset. The root is created before any time is
    /// known, so this happens when the feature level first allows it.
    fn initialize_root_times(&mut self) -> Result<(), StorageFault> {
        let Some(mut root) = self.get::<Inodes>(&InodeNumber::ROOT)? else {
            return Err(StorageFault::inconsistent("there is no root directory"));
        };
        let times = [
            &mut root.attributes.atime,
            &mut root.attributes.mtime,
            &mut root.attributes.ctime,
            &mut root.attributes.birth_time,
        ];
        for time in times.into_iter().filter(|time| **time == Timestamp::default()) {
            *time = self.now;
        }
        self.put::<Inodes>(&InodeNumber::ROOT, &root);
        Ok(())
    }

    fn change_layout(&mut self, based_on: u64, change: &LayoutChange) -> Result<(), FsError> {
        let table = self.summary.layout.as_deref();
        self.require_level(change.level())?;
        if table.map_or(0, |table| table.epoch) != based_on {
            return Err(FsError::Stale);
        }
        let next = LayoutTable::changed(table, change, self.index).ok_or(FsError::InvalidArgument)?;
        self.put::<LayoutRow>(&(), &next);
        self.view.summary.layout = Some(Arc::new(next));
        Ok(())
    }

    /// Applies a mutation exactly once. Returns the result stored in the session's lane if there is one.
    /// Otherwise calls `run` with the session's low-water mark, and stores its result.
    fn decide(
        &mut self,
        request: &RequestId,
        run: impl FnOnce(&mut RowWriter, u64) -> Result<Result<Outcome, FsError>, StorageFault>,
    ) -> Result<ApplyResult, Failure> {
        let lane = (request.session, request.lane);
        let decided = self.get::<Lanes>(&lane)?;
        let last_sequence = decided.as_ref().map_or(0, |record| record.sequence);
        let is_next = last_sequence.checked_add(1) == Some(request.sequence);
        if let Some(record) = decided.filter(|record| record.sequence == request.sequence) {
            return Ok(ApplyResult::Outcome(record.result));
        }
        // An ended session can still fetch stored results, but its new mutations are not applied.
        let Some(low_water) = self.summary.sessions.low_water(request.session) else {
            // The lanes of an ended session stay complete until it is forgotten, and it can never be
            // reopened. This proves that the next mutation of a lane was never applied, however often it was
            // sent.
            let is_remembered = is_next && self.get::<Sessions>(&request.session)?.is_some();
            return Ok(match is_remembered {
                true => ApplyResult::NeverDecided,
                false => ApplyResult::UnknownSession,
            });
        };
        if request.lane.0 >= LANES_MAX {
            return Err(FsError::InvalidArgument.into());
        }
        if !is_next {
            return Ok(ApplyResult::StaleSequence);
        }

        self.forget_silence(request.session);
        let result = run(self, low_water)?;
        if let Some(place) = self.too_fragmented.take() {
            // The mutation was rolled back, and no result is stored.
            return Ok(ApplyResult::TooFragmented(place));
        }
        let record = LaneRecord {
            sequence: request.sequence,
            result,
        };
        self.put::<Lanes>(&lane, &record);
        Ok(ApplyResult::Outcome(record.result))
    }
}
