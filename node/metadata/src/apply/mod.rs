//! Applies log entries. All changes to the metadata begin here.
//!
//! A [`Batch`](crate::Batch) applies entries in order to a private copy of the layers, and then publishes it atomically. This file
//! assigns each entry its time, and uses session lanes to apply each mutation exactly once. `writer` writes and rolls back rows,
//! `transaction` holds the state of one mutation, and `operations` passes its operations to the features' `apply` modules. `rows`
//! connects to [`quorumfs_proto::rules`], which implements the operations on names and attributes.
//!
//! The effective time of a command is the later of its timestamp and the last effective time plus 1 ns. From level 16, `SetTimeBack`
//! replaces the last effective time by its own timestamp.

mod finish;
mod layout;
mod loaded;
mod operations;
mod rows;
pub(crate) mod transaction;
pub(crate) mod writer;

use quorumfs_proto::durability::WriteBackSettings;
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::limits::LANES_MAX;
use quorumfs_proto::snapshot::SnapshotSettings;
use quorumfs_proto::{Durability, FsError, Outcome, RequestId};

use super::command::{Applied, ApplyResult, Effects, LogBody, LogCommand, TooFragmented};
use super::fault::{Failure, StorageFault};
use super::limits::{check_feature_level, level};
use super::tables::{DefaultDurability, LaneRecord, Lanes, OpenUntilToken, Replicas, Sessions, WriteBack};
use crate::apply::operations::run;
use crate::compaction::apply::relocation::relocate;
use crate::compaction::apply::rewrite::{Replaced, rewrite, step_with_chunk};
use crate::quotas::apply::accounting::count_for_quotas;
use crate::snapshots::apply::catalog::prune_history;
use crate::snapshots::apply::saving::Saving;
use crate::unlinked::apply::orphans::{reclaim_some, reclaim_step};
use writer::{RowWriter, without_effects};

/// The result of running a mutation for which its lane has no stored result.
enum Decision {
    /// The mutation has a final result.
    Made(Result<Outcome, FsError>, Effects),
    /// The mutation was rolled back, and no result is stored: [`ApplyResult::TooFragmented`].
    TooFragmented(TooFragmented),
}

impl RowWriter {
    /// Applies one entry atomically. After a storage fault, the writer must not be used again and the node must stop.
    pub(super) fn apply(&mut self, index: u64, entry: &LogCommand) -> Result<Applied, StorageFault> {
        self.saving = Saving::default();
        let mut applied = self.apply_body(index, entry);
        if let Ok(Applied {
            result: ApplyResult::Outcome(Ok(outcome)),
            effects,
        }) = &mut applied
        {
            // Leases on snapshots are recalled from the sender too.
            for leased in outcome.changed_snapshots() {
                effects.changed.push(ChangedInode::without_names(leased));
                effects.changed_by = None;
            }
        }
        self.saving.fault.take().map_or(applied, Err)
    }

    fn apply_body(&mut self, index: u64, entry: &LogCommand) -> Result<Applied, StorageFault> {
        let now = entry.stamp.max(self.summary.last_stamp.plus_nanoseconds(1));
        self.summary.last_stamp = now;
        self.index = index;
        match &entry.body {
            LogBody::Call(mutation) => self.decide(&mutation.request, |writer, low_water| {
                let mark = writer.mark();
                // Tokens expire by the leader's clock, because `now` stays in the future after a wrong date.
                let run = match writer
                    .summary
                    .scopes
                    .of_session(mutation.request.session, entry.stamp)
                {
                    Ok(confinement) => run(writer, index, now, mutation, low_water, confinement),
                    Err(error) => Err(error.into()),
                };
                let decided = match Failure::split(run)? {
                    Ok((outcome, effects)) => (Ok(outcome), effects),
                    Err(verdict) => {
                        writer.roll_back(mark);
                        if let Some(too_fragmented) = writer.too_fragmented.take() {
                            return Ok(Decision::TooFragmented(too_fragmented));
                        }
                        (Err(verdict), Effects::default())
                    }
                };
                if mutation.chunk_low_water > low_water {
                    writer.raise_low_water(mutation.request.session, mutation.chunk_low_water)?;
                }
                let (outcome, effects) = decided;
                Ok(Decision::Made(outcome, effects))
            }),
            LogBody::Refuse { request, verdict } => self.decide(request, |_, _| {
                Ok(Decision::Made(Err(*verdict), Effects::default()))
            }),
            LogBody::OpenSession { session, .. } | LogBody::OpenSessionWithKey { session, .. }
                if self.summary.scopes.sessions.contains_key(session) =>
            {
                Ok(without_effects(ApplyResult::WrongKey))
            }
            LogBody::OpenSession { session, description } => {
                self.open_session(now, *session, description).map(without_effects)
            }
            LogBody::EndSession { session } => self.end_session(now, *session, false).map(without_effects),
            LogBody::ExpireSession { session } => self.end_session(now, *session, true).map(without_effects),
            LogBody::ForgetSession { session } => self.forget_session(*session).map(without_effects),
            LogBody::ReclaimUnlinked { inode, extents_max } => {
                let effects = reclaim_step(self, index, now, *inode, *extents_max)?;
                Ok(done(effects))
            }
            LogBody::SetReplicas { replicas } => {
                // Below this level some nodes may not support the entry, so all nodes ignore it.
                if self.summary.feature_level >= level::AUDITS {
                    self.summary.replicas = Replicas {
                        count: *replicas,
                        since_index: index,
                    };
                }
                Ok(without_effects(ApplyResult::Done))
            }
            LogBody::RaiseFeatureLevel { level } => {
                check_feature_level(*level)?;
                let before = self.summary.feature_level;
                self.summary.feature_level = before.max(*level);
                // Clients of a cluster that predates tokens must keep working without one. A new cluster is raised from level 1, so it
                // requires tokens from the start.
                if (level::AUDITS..level::TOKENS).contains(&before) && *level >= level::CONDITIONS {
                    self.put::<OpenUntilToken>(&(), &());
                }
                if before == level::FIRST && *level >= level::DURABILITY {
                    self.put::<DefaultDurability>(&(), &Durability::Fsync);
                }
                if before == level::FIRST && *level >= level::WRITE_LEASES {
                    self.put::<WriteBack>(&(), &WriteBackSettings::NEW);
                }
                if before == level::FIRST && *level >= level::SPACE {
                    self.put_snapshot_settings(SnapshotSettings::NEW);
                }
                if before < level::AUDITS && *level >= level::AUDITS {
                    self.initialize_root_times(now)?;
                }
                Ok(without_effects(ApplyResult::Done))
            }
            LogBody::Audit => Ok(without_effects(ApplyResult::Done)),
            LogBody::Rewrite {
                inode,
                from,
                extents,
                digest,
                chunk,
            } => {
                let replaced = Replaced {
                    inode: *inode,
                    from: *from,
                    extents: *extents,
                    digest: *digest,
                };
                step_with_chunk(self, now, chunk, |step| {
                    rewrite(step, &replaced, chunk).map(|()| Vec::new())
                })
            }
            LogBody::Relocate { relocation, chunk } => {
                step_with_chunk(self, now, chunk, |step| relocate(step, relocation, chunk))
            }
            LogBody::Settle {
                inode,
                through_version,
            } => self
                .settle_fragmented(*inode, *through_version)
                .map(|()| without_effects(ApplyResult::Done)),
            LogBody::OpenSessionWithKey {
                session,
                description,
                key,
            } => self
                .open_session_with_key(now, *session, description, key)
                .map(without_effects),
            LogBody::OpenContentSession {
                session,
                description,
                key,
            } => self
                .open_content_session(now, *session, description, key)
                .map(without_effects),
            LogBody::UnlinkedReplies { answers } => {
                self.apply_unlinked_replies(answers)?;
                Ok(without_effects(ApplyResult::Done))
            }
            LogBody::Reclaim { work_max } => Ok(done(reclaim_some(self, index, now, *work_max)?)),
            LogBody::CountForQuotas { entries_max } => {
                Ok(done(count_for_quotas(self, index, now, *entries_max)?))
            }
            LogBody::WalkOmissions { work_max } => {
                self.walk_omissions(*work_max)?;
                Ok(without_effects(ApplyResult::Done))
            }
            LogBody::FinishPurge { index, chunks } => Ok(done(self.finish_purge(*index, chunks)?)),
            LogBody::NoteSilences { silences } => {
                self.note_silences(silences);
                Ok(without_effects(ApplyResult::Done))
            }
            LogBody::SetToken { id, token } => self.set_token(now, *id, token.as_ref()).map(without_effects),
            LogBody::CreateMountToken {
                id,
                token,
                cluster_key,
            } => self
                .create_mount_token(now, *id, token, *cluster_key)
                .map(without_effects),
            LogBody::SetClusterKey(key) => {
                if self.summary.feature_level >= level::OBJECTS {
                    self.ensure_cluster_key(*key);
                }
                Ok(without_effects(ApplyResult::Done))
            }
            LogBody::RemoveMountToken { id } => {
                self.remove_mount_token(*id)?;
                Ok(without_effects(ApplyResult::Done))
            }
            LogBody::OpenScopedSession {
                session,
                description,
                key,
                token,
            } => self
                .open_scoped_session((now, entry.stamp), *session, description, key, *token)
                .map(without_effects),
            LogBody::Snapshot(action) => {
                let outcome = Failure::split(self.change_snapshots(now, action))?.map(|result| Outcome {
                    results: vec![result],
                    touched: Vec::new(),
                    index,
                });
                Ok(without_effects(ApplyResult::Outcome(outcome)))
            }
            LogBody::WriteLeases { session, change } => {
                self.change_write_leases(*session, change).map(without_effects)
            }
            LogBody::ChangeLayout { based_on, change } => {
                Ok(without_effects(self.change_layout(index, *based_on, change)))
            }
            LogBody::ObserveTime { reading, state } => {
                self.observe_time(*reading, state);
                Ok(without_effects(ApplyResult::Done))
            }
            LogBody::SetTimeBack => {
                self.set_time_back(entry.stamp);
                Ok(without_effects(ApplyResult::Done))
            }
            LogBody::PruneHistory { rows } => Ok(done(prune_history(self, index, now, rows)?)),
        }
    }

    /// Applies a mutation exactly once. Returns the result stored in the session's lane if there is one. Otherwise calls `run` with
    /// the session's low-water mark, and stores its result.
    fn decide(
        &mut self,
        request: &RequestId,
        run: impl FnOnce(&mut RowWriter, u64) -> Result<Decision, StorageFault>,
    ) -> Result<Applied, StorageFault> {
        let lane = (request.session, request.lane);
        let decided = self.get::<Lanes>(&lane)?;
        let last_sequence = decided.as_ref().map_or(0, |record| record.sequence);
        if let Some(record) = decided.filter(|record| record.sequence == request.sequence) {
            return Ok(without_effects(ApplyResult::Outcome(record.result)));
        }
        // An ended session can still fetch stored results, but its new mutations are not applied.
        let Some(&low_water) = self.summary.living.get(&request.session) else {
            // The lanes of an ended session stay complete until it is forgotten, and it can never be reopened. This proves that the
            // next mutation of a lane was never applied, however often it was sent.
            let is_next = last_sequence.checked_add(1) == Some(request.sequence);
            let is_remembered = is_next && self.get::<Sessions>(&request.session)?.is_some();
            return Ok(without_effects(match is_remembered {
                true => ApplyResult::NeverDecided,
                false => ApplyResult::UnknownSession,
            }));
        };
        if request.lane.0 >= LANES_MAX {
            let refused = ApplyResult::Outcome(Err(FsError::InvalidArgument));
            return Ok(without_effects(refused));
        }
        if last_sequence.checked_add(1) != Some(request.sequence) {
            return Ok(without_effects(ApplyResult::StaleSequence));
        }

        self.forget_silence(request.session);
        let (outcome, effects) = match run(self, low_water)? {
            Decision::Made(outcome, effects) => (outcome, effects),
            Decision::TooFragmented(place) => return Ok(without_effects(ApplyResult::TooFragmented(place))),
        };
        let record = LaneRecord {
            sequence: request.sequence,
            result: outcome,
        };
        self.put::<Lanes>(&lane, &record);
        Ok(Applied {
            result: ApplyResult::Outcome(record.result),
            effects,
        })
    }
}

/// Returns the result of a maintenance step.
fn done(effects: Effects) -> Applied {
    Applied {
        result: ApplyResult::Done,
        effects,
    }
}
