//! Changes backup jobs, and the records of restores.
//!
//! Invariants:
//! - A job owns at most two snapshots, because the command that creates or replaces one also deletes its
//!   predecessor.
//! - The base is replaced only by a snapshot that the destination has stored.
//! - A job deletes no snapshot but its own. One that an administrator has locked stays, as an ordinary manual
//!   snapshot.
//! - A mount token with the job's ID ends when a run finishes. Until then, a later run may reuse it.

use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotId, SnapshotKind};
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name, level};

use super::restores::{Attempt, RESTORES_MAX, Restore};
use super::tables::{BackupJobs, Restores};
use super::{JOBS_MAX, Job, JobChange, JobSettings, Run};
use crate::apply::writer::RowWriter;
use crate::fault::Failure;
use crate::tokens::TokenId;

impl RowWriter {
    /// Applies [`crate::LogBody::ChangeBackupJob`]. A rejected change has no effect.
    pub(crate) fn change_backup_job(&mut self, id: TokenId, change: &JobChange) -> Result<(), Failure> {
        self.require_level(level::BACKUP_JOBS)?;
        let job = match (change, self.backup_job(id).cloned()) {
            (JobChange::Add(settings), None) => self.new_job(settings)?,
            (JobChange::Add(_), Some(_)) | (JobChange::Remove, None) => return Ok(()),
            (_, None) => return Err(FsError::NotFound.into()),
            (JobChange::Remove, Some(job)) => {
                self.release_snapshot(job.base)?;
                self.release_snapshot(job.run.map(|run| run.snapshot))?;
                self.remove::<BackupJobs>(&id);
                self.backups_mut().jobs.remove(&id);
                self.drop_unused_provenance(id)?;
                return Ok(self.remove_mount_token(id)?);
            }
            (JobChange::Begin { run, .. }, Some(job)) if job.run.is_some_and(|known| known.id == *run) => {
                return Ok(());
            }
            (JobChange::Begin { run, contact_key }, Some(mut job)) => {
                let run = Run {
                    id: *run,
                    snapshot: self.take_pending_snapshot(&job.settings.name)?,
                    began: self.now,
                };
                self.release_snapshot(job.run.replace(run).map(|abandoned| abandoned.snapshot))?;
                job.contact_key = *contact_key;
                job
            }
            (JobChange::Finish { run, .. }, Some(job)) if job.finished_run == Some(*run) => return Ok(()),
            (
                JobChange::Finish {
                    run,
                    is_stored,
                    error,
                },
                Some(mut job),
            ) => {
                let ended = job.run.take_if(|known| known.id == *run).ok_or(FsError::Stale)?;
                let unneeded = if *is_stored {
                    job.base.replace(ended.snapshot)
                } else {
                    Some(ended.snapshot)
                };
                self.release_snapshot(unneeded)?;
                self.remove_mount_token(id)?;
                job.finished_run = Some(*run);
                job.last_error = error.clone().map(|text| (self.now, text));
                if error.is_none() {
                    job.last_success = Some(self.now);
                    job.waiting_since_s = self.retention().clock.at(self.now);
                }
                job
            }
            (JobChange::Fail(error), Some(job)) => Job {
                last_error: Some((self.now, error.clone())),
                ..job
            },
            (JobChange::Verified, Some(job)) => Job {
                last_verification: Some(self.now),
                ..job
            },
        };
        self.put::<BackupJobs>(&id, &job);
        self.backups_mut().jobs.insert(id, job);
        Ok(())
    }

    fn new_job(&self, settings: &JobSettings) -> Result<Job, Failure> {
        if self
            .backup_jobs()
            .any(|(_, job)| job.settings.name == settings.name)
        {
            return Err(FsError::Exists.into());
        }
        if self.summary.backups.jobs.len() >= JOBS_MAX {
            return Err(FsError::NoSpace.into());
        }
        if self.resolve(InodeNumber::ROOT, &settings.directory)?.kind != FileKind::Directory {
            return Err(FsError::NotDirectory.into());
        }
        Ok(Job {
            settings: settings.clone(),
            created: self.now,
            contact_key: settings.secret,
            base: None,
            run: None,
            finished_run: None,
            last_success: None,
            waiting_since_s: self.retention().clock.at(self.now),
            last_verification: None,
            last_error: None,
        })
    }

    /// Creates a manual snapshot, because older mounts could not decode another kind. Its name has its ID,
    /// and is never used again.
    fn take_pending_snapshot(&mut self, job: &str) -> Result<SnapshotId, Failure> {
        let id = SnapshotId(self.summary.snapshots.last_id().0 + 1);
        // Like a mount, a job must not use up the IDs.
        if id.0 > SnapshotId::LIST.0 / 2 {
            return Err(FsError::Range.into());
        }
        let first = format!("backup-{job}-{}", id.0);
        let numbered = (2..=self.summary.snapshots.count() + 1).map(|number| format!("{first}.{number}"));
        let name = std::iter::once(first.clone())
            .chain(numbered)
            .filter_map(|text| Name::new(text).ok())
            .find(|name| self.snapshot_named(name).is_err())
            .ok_or(FsError::InvalidArgument)?;
        self.change_and_recall(id, &SnapshotAction::Create(name, SnapshotKind::Manual))?;
        Ok(id)
    }

    fn release_snapshot(&mut self, id: Option<SnapshotId>) -> Result<(), Failure> {
        match id.and_then(|id| self.summary.snapshots.get(id)).cloned() {
            Some(snapshot) if self.locked_until(snapshot.id).is_none() => {
                self.change_and_recall(snapshot.id, &SnapshotAction::Delete(snapshot.name))
            }
            _ => Ok(()),
        }
    }

    fn change_and_recall(&mut self, id: SnapshotId, action: &SnapshotAction) -> Result<(), Failure> {
        self.change_snapshots(action)?;
        let changed = [id, SnapshotId::LIST].map(|id| ChangedInode::without_names(id.leased_as()));
        self.effects.changed.extend(changed);
        Ok(())
    }
}

impl RowWriter {
    /// Applies [`crate::LogBody::SetRestore`].
    pub(crate) fn set_restore(&mut self, path: &[Name], attempt: Option<&Attempt>) -> Result<(), Failure> {
        self.require_level(level::RESTORES)?;
        let mut restores = self.restores()?;
        let last = self.summary.snapshots.last_id();
        let unfinished = restores.iter().filter(|known| known.attempt.is_some()).count();
        let known = restores
            .iter_mut()
            .find(|known| known.attempt.is_some() && known.path == path);
        match (known, attempt) {
            (Some(known), Some(attempt)) => known.attempt = Some(attempt.clone()),
            (Some(known), None) => {
                known.attempt = None;
                known.snapshots = *known.snapshots.start()..=last;
            }
            (None, None) => return Ok(()),
            (None, Some(_)) if unfinished >= RESTORES_MAX => return Err(FsError::NoSpace.into()),
            (None, Some(attempt)) => restores.push(Restore {
                path: path.to_vec(),
                attempt: Some(attempt.clone()),
                snapshots: SnapshotId(last.0 + 1)..=SnapshotId(u32::MAX),
            }),
        }
        restores.retain(|known| {
            known.attempt.is_some()
                || self
                    .snapshots()
                    .any(|snapshot| known.snapshots.contains(&snapshot.id))
        });
        if restores.len() > 2 * RESTORES_MAX
            && let Some(oldest) = restores.iter().position(|known| known.attempt.is_none())
        {
            restores.remove(oldest);
        }
        self.put::<Restores>(&(), &restores);
        Ok(())
    }
}
